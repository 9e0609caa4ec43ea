"""The changes of a prepared statement's shape that a client can bear."""

import struct

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.statement_descriptions import (
    UNMATCHABLE,
    ShapeChange,
    build_definition,
    compute_shape,
    has_fixed_shape,
    make_unmatchable,
    rate_shape_change,
)

KNOWN, HARMLESS, UNSAFE = ShapeChange
INT4_PARAMETER = b"\0\1\0\0\0\x17"
DESCRIBE_PORTAL = m.message(m.DESCRIBE, b"Pp\0")
COLUMN = {"table": 1, "number": 1, "oid": 23, "size": 4, "modifier": -1, "format": 0}


def shape(name: bytes = b"b", **changes: int) -> bytes:
    """Return the shape of two columns, of which the second has ``changes``."""
    first, second = (struct.pack("!ihihih", *column.values()) for column in (COLUMN, COLUMN | changes))
    return compute_shape(INT4_PARAMETER, b"\0\2a\0%b%b\0%b" % (first, name, second))


def bind(*formats: int) -> bytes:
    return m.message(m.BIND, b"p\0s\0" + struct.pack(f"!hhh{len(formats)}h", 0, 0, len(formats), *formats))


@pytest.mark.parametrize(
    ("new", "message", "following", "expected"),
    [
        (shape(table=-1, number=-1, format=-1), bind(1), b"", KNOWN),
        (shape(oid=20, size=8, number=2), bind(), b"", HARMLESS),
        (shape(modifier=-2), bind(0, 0), b"", HARMLESS),
        (shape(size=-1), bind(), b"", HARMLESS),
        (shape(oid=20), bind(0, 1), b"", UNSAFE),
        (shape(oid=25), bind(), b"", UNSAFE),
        (shape(oid=23 + (1 << 24)), bind(), b"", UNSAFE),
        (shape(b"c"), bind(), b"", UNSAFE),
        (shape(oid=25), bind(1), DESCRIBE_PORTAL, KNOWN),
        (shape(oid=25), bind(1, 0), DESCRIBE_PORTAL, UNSAFE),
        (shape(oid=20), bind(1, 0), DESCRIBE_PORTAL, KNOWN),
        (shape(oid=25), bind(), m.message(m.DESCRIBE, b"Pother\0"), UNSAFE),
        (shape(oid=25), m.query("execute s"), b"", KNOWN),
        (shape(oid=25), m.describe_statement(b"s"), b"", KNOWN),
        (shape(oid=20), DESCRIBE_PORTAL, b"", UNSAFE),
        (shape(oid=20), m.parse(b"S", b"execute s\0\0\0"), b"", UNSAFE),
        (make_unmatchable(shape()), bind(), b"", UNSAFE),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_change_is_safe_if_it_is_described_or_keeps_the_text_format(
    new: bytes, message: bytes, following: bytes, expected: ShapeChange
) -> None:
    assert rate_shape_change(shape(), new, message, message + following, len(message)) is expected


def test_statement_is_prepared_again_with_its_original_parameter_types() -> None:
    declared = b"select $1\0\0\1\0\0\0\0"
    for known in (shape(), make_unmatchable(shape()), compute_shape(INT4_PARAMETER, b"")):
        assert build_definition(m.parse(b"s", declared), known) == b"select $1\0" + INT4_PARAMETER
    assert build_definition(m.parse(b"s", declared), b"") == declared
    assert build_definition(m.query("prepare s as select 1"), b"") == b" select 1\0\0\0"
    assert (compute_shape(b"\0\0", b""), make_unmatchable(b"")) == (b"", UNMATCHABLE)


def test_only_fetch_and_execute_have_no_fixed_shape() -> None:
    texts = b"FETCH c", b"execute s", b"table t fetch first row only", b"select 1"
    assert [has_fixed_shape(sql) for sql in texts] == [False, False, True, True]
