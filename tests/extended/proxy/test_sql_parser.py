"""The lexer, checked against PostgreSQL's own scanner and parser on the SQL of its regression suite."""

import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import postgast
from postgres_source import fetch_tests

from holdfast.core.sql.lexer import Statement, TokenKind, TransactionControl, classify_control, is_chained, tokenize
from holdfast.core.sql.readonly import is_read_only
from holdfast.core.sql.script import analyze
from holdfast.core.sql.session_effects import find_effects, may_have_effect
from holdfast.proxy.protocol.fast_batch import is_plain
from tests.support.proxy.fixtures import bin_dir, with_oldest_and_newest

__all__ = ["bin_dir"]

PSQL_INPUT = re.compile(r"(?<=from stdin;\n)(?:[^;\n]*\n)*?\\\.$|^\\.*", re.IGNORECASE | re.MULTILINE)
PARTS_MAX = 100
CONTROLS = {
    "BEGIN": TransactionControl.BEGIN,
    "START": TransactionControl.BEGIN,
    "COMMIT": TransactionControl.COMMIT,
    "PREPARE": TransactionControl.COMMIT,
    "ROLLBACK": TransactionControl.ROLLBACK,
    "SAVEPOINT": TransactionControl.SAVEPOINT,
    "RELEASE": TransactionControl.RELEASE,
    "ROLLBACK_TO": TransactionControl.ROLLBACK_TO,
}
NON_WRITING = (
    "variable_",
    "prepare_",
    "deallocate_",
    "discard_",
    "listen_",
    "unlisten_",
    "close_portal_",
    "constraints_set_",
)
DATA_STATEMENTS = ("select_stmt", "insert_stmt", "update_stmt", "delete_stmt", "merge_stmt", "explain_stmt")
WRITING_NODE = re.compile(r"\b(?:(?:insert|update|delete|merge)_stmt|into_clause|locking_clause) \{")


def read_queries(path: Path) -> Iterator[tuple[str, Any]]:
    """Yield each part of a psql script that PostgreSQL's parser accepts, with its statements."""
    parts: list[str] = []
    for part in PSQL_INPUT.sub("", path.read_text(encoding="utf-8", errors="replace")).split(";"):
        parts.append(part)
        text = ";".join(parts)
        try:
            yield text, postgast.parse(text).stmts
        except postgast.PgQueryError as error:
            is_incomplete = "unterminated" in str(error) or "end of input" in str(error)
            if is_incomplete and len(parts) < PARTS_MAX:
                continue
        parts = []


def get_enum_name(message: Any, field: str) -> str:
    return str(message.DESCRIPTOR.fields_by_name[field].enum_type.values_by_number[getattr(message, field)].name)


def check_tokens(text: str) -> None:
    """Compare the positions of string constants, keywords and identifiers."""
    expected = [
        (token.start, name.endswith("CONST"))
        for token in postgast.scan(text).tokens
        if (name := get_enum_name(token, "token")).endswith(("SCONST", "BCONST", "XCONST", "IDENT"))
        or token.keyword_kind
    ]
    found = [
        (start, token.kind is TokenKind.STRING)
        for token, start, _ in tokenize(text.encode().decode("latin-1"))
        if token is not None and token.kind in (TokenKind.STRING, TokenKind.WORD, TokenKind.QUOTED)
    ]
    assert found == expected, text


def check_statement(statement: Statement, node: Any) -> None:
    kind = node.WhichOneof("node")
    control = TransactionControl.NON_WRITING if kind.startswith(NON_WRITING) else TransactionControl.OTHER
    if kind == "transaction_stmt":
        control = CONTROLS.get(get_enum_name(node.transaction_stmt, "kind").removeprefix("TRANS_STMT_"), control)
    assert classify_control(statement) is control, statement.text
    assert is_chained(statement) == node.transaction_stmt.chain, statement.text
    if is_read_only(statement.sql):
        assert kind == "select_stmt", statement.text
        assert not WRITING_NODE.search(str(node)), statement.text
    if kind in DATA_STATEMENTS and find_effects(statement):
        assert not is_plain(statement.sql), statement.text
        assert may_have_effect(b"SELECT", statement.code), statement.text


@with_oldest_and_newest
def test_lexer_agrees_with_postgresql_on_its_regression_suite(bin_dir: Path) -> None:
    counts: Counter[bool] = Counter()
    for path in sorted((fetch_tests(bin_dir) / "regress/sql").glob("*.sql")):
        texts: list[str] = []
        controls: list[TransactionControl] = []
        for text, parsed in read_queries(path):
            check_tokens(text)
            facts = analyze(text.encode())
            counts[facts.is_known] += len(parsed)
            if not facts.is_known:
                continue
            assert len(facts.statements) == len(parsed), text
            for statement, raw in zip(facts.statements, parsed, strict=True):
                check_statement(statement, raw.stmt)
            texts.append(text)
            controls += facts.controls
        script = analyze("\n;".join(texts).encode())
        assert list(map(classify_control, script.readings[0].split())) == controls, path.name
    print(f"{counts[True]} statements agree, and {counts[False]} are unknown")
    assert counts[True] > 25_000
    assert counts[False] < counts[True] / 1000
