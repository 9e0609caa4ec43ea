"""The outline of a text shows what the lexer finds in the whole text, wherever its pieces end."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast.core.sql.commit_settings import HIDES_WARNINGS, SKIPS_WAIT, scan_settings
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.core.sql.lexer import TokenKind, TransactionControl
from holdfast.core.sql.outline import Outline, is_unknown_code
from holdfast.core.sql.script import analyze, classify_controls

ROWS = b",".join(b"(%d,'it''s row %d'::text,E'\\\\\\'',-1.5e3,NULL,now())" % (n, n) for n in range(3000))
INSERT = b'INSERT INTO "Readings" (id, "a, b", temp) VALUES ' + ROWS
PARTS = (
    *(b"'", b"''", b"E'", b"\\", b'"', b" $$ ", b" $a$ ", b" $", b"--", b"\n", b"/*", b"*/", b"U&", b"\xc3\xa9"),
    *(b" ", b",", b"(", b")", b"=", b"1", b" 1.5", b" a ", b" b(", b" c.d", b"; select ", b"; drop ", b"'x'"),
)


def outline(sql: bytes, piece_bytes: int = 10_000) -> bytes:
    result = Outline()
    for start in range(0, len(sql), piece_bytes):
        result.add(sql[start : start + piece_bytes])
    return result.finish().ljust(64 * 1024)


def list_names(sql: bytes) -> set[str]:
    tokens = (token for statement in analyze(sql).possible_statements for token in statement.tokens)
    return {token.text for token in tokens if token.kind in (TokenKind.WORD, TokenKind.QUOTED)}


@settings(max_examples=500, deadline=None)
@given(st.lists(st.sampled_from(PARTS), max_size=12), st.integers(1, 9))
def test_outline_has_the_names_of_the_text_or_is_unknown(parts: list[bytes], piece_bytes: int) -> None:
    beginning = b"select " + b" " * 5000 + b"1, "
    rest = b"".join(parts)
    builder = Outline()
    builder.add(beginning)
    for start in range(0, len(rest), piece_bytes):
        builder.add(rest[start : start + piece_bytes])
    result = builder.finish().ljust(64 * 1024)
    facts = analyze(beginning + rest)
    if is_unknown_code(result):
        assert not analyze(result).is_known
    elif not facts.readings[0].is_malformed:
        assert facts.is_known
        assert list_names(result) - {"unknown"} == list_names(beginning + rest)
        assert not analyze(result).is_known or len(facts.statements) == 1


@pytest.mark.parametrize("piece_bytes", [997, 65536])
def test_bulk_insert_is_one_known_statement_with_its_fingerprint(piece_bytes: int) -> None:
    sql = INSERT + b" RETURNING audit(id);"
    result = outline(sql, piece_bytes)
    assert analyze(result).controls == (TransactionControl.OTHER,)
    assert list_names(result) == list_names(sql)
    assert fingerprint(result) == fingerprint(sql)
    assert len(result.rstrip()) < 5000


@pytest.mark.parametrize(
    "sql", [b"begin; " + INSERT + b"; commit", INSERT + b"; commit", b";" * 100_000 + b"commit"], ids=range(3)
)
def test_script_of_data_statements_has_unknown_transaction_controls(sql: bytes) -> None:
    assert classify_controls(outline(sql)) == [TransactionControl.UNKNOWN]
    assert not is_unknown_code(outline(sql))


UNKNOWN_ENDS = (
    b"; set role other",
    b"; do $$ begin end $$",
    b" returning set_config('a.b', 'c', false)",
    b' returning U&"a"',
    b",('a\\'); set role other; --')",
    b",(E'\x83\\'); set role other; --')",
    b",('unterminated",
    b" /*" + b"x" * 100_000 + b"*/",
    b" returning " + b",".join(b"c%d" % number for number in range(20_000)),
)


@pytest.mark.parametrize("end", UNKNOWN_ENDS, ids=range(len(UNKNOWN_ENDS)))
def test_any_other_text_is_unknown_code(end: bytes) -> None:
    result = outline(INSERT + end)
    assert is_unknown_code(result)
    assert analyze(result).controls == (TransactionControl.UNKNOWN,)
    assert scan_settings(result) == HIDES_WARNINGS


def test_unknown_code_that_names_synchronous_commit_counts_as_lowering_it() -> None:
    assert scan_settings(outline(INSERT + b"; set local SYNCHRONOUS_COMMIT = off", 7)) & SKIPS_WAIT


@pytest.mark.parametrize(
    "constant",
    [
        *(b"E'abc" + b"\\" * count + (b"' x'" if count % 2 else b"'") for count in range(5)),
        *(b"'abc''d x'", b"$tag$ x $ta x $tag$", b"'abc'\n' x'"),
    ],
)
def test_constant_may_be_divided_anywhere(constant: bytes) -> None:
    sql = b"select 1, " + constant + b", f()"
    for position in range(len(sql)):
        builder = Outline()
        builder.add(sql[:position])
        builder.add(sql[position:])
        result = builder.finish()
        assert (analyze(result).is_known, list_names(result)) == (True, {"select", "f"}), position


def test_text_in_utf8_is_known() -> None:
    assert analyze(outline("insert into größe values ('é')".encode())).is_known
