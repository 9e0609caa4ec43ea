"""The statements and startup parameters with which a connection may be reused."""

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.reuse_rules import has_plain_startup, scan_input


@pytest.mark.parametrize(
    "sql",
    [
        "select 1; load 'library'",
        "set work_mem.x = 1",
        'set "role" /**/ . x = 1',
        "set local.role = 1",
        "set session authorization other",
        "set temp_buffers = 100",
        r"select e'\'', setseed(0), e'\''",
        "select $$'$$, setseed(0), $$'$$",
        "select /* /* */ ' */ setseed(0) -- '",
        """select 1 "'", setseed(0) "'" """,
        """select u&"setseez0064" uescape 'z' (0)""",
        'table "a""b"',
        "table a$1",
        "table größe",
    ],
)
def test_unknown_command_or_syntax_prevents_reuse(sql: str) -> None:
    assert scan_input(m.query("select 1") + m.message(m.QUERY, sql.encode() + b"\0")) is None


def test_function_call_message_and_user_defined_parameter_type_prevent_reuse() -> None:
    def parse(oid: int) -> bytes:
        return m.message(m.PARSE, b"\0select $1\0\0\1" + oid.to_bytes(4, "big"))

    assert scan_input(parse(23)) is not None
    assert scan_input(parse(20_000)) is None
    assert scan_input(m.message(m.FUNCTION_CALL, bytes(10))) is None


def test_names_exclude_strings_and_comments() -> None:
    names = scan_input(m.query("""SELECT "F" /* it's */ ('a''; --') -- b\r|| g"""))
    assert names is not None
    assert (names.words, names.calls, names.operators) == ({b"select", b"f", b"g"}, {b"f"}, {b"||"})


@pytest.mark.parametrize(
    ("sql", "objects"),
    [
        ("select x, y from a t, s.b join only (c) on f(x, y), (d join e on x) order by x, y", "abcde"),
        ('with w as (delete from a using b, "c") insert into d (x, y) select x, y::e from w', "abcde"),
        ("update only a set x = (table b); merge into c using (select x, y from d) t on x", "abcd"),
    ],
)
def test_relations_and_types_are_found(sql: str, objects: str) -> None:
    names = scan_input(m.query(sql))
    assert names is not None
    assert b"".join(sorted(names.objects)).decode() == objects


def test_startup_parameters_must_be_known() -> None:
    assert has_plain_startup({"user": "app", "DateStyle": "ISO", "options": "-c search_path=a,b --holdfast.x=1"})
    assert not has_plain_startup({"user": "app", "role": "other"})
    assert not has_plain_startup({"options": "-c jit=off -c local_preload_libraries=library"})
    assert not has_plain_startup({"options": "-c pg_stat_statements.track=none"})
