"""Shapes of prepared statements: parameter types, and names and types of result columns.

PostgreSQL fixes both when a statement is prepared, and rejects the statement while it would return other columns
(plancache.c, RevalidateCachedQuery). A statement that the proxy prepares again on another connection has no such
history, so the proxy records the original shape and compares it.

A shape is the body of a ParameterDescription followed by two digests of the columns: one of their types, and one of
their text formats. It is empty if there is nothing to compare.
"""

from __future__ import annotations

from enum import Enum, auto
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.script import analyze

_DIGEST_BYTES: Final = 16
_TEXT_DIGEST_BYTES: Final = 8
_TEXT_FORMATS: Final = {21: 20, 23: 20, 700: 701, 1043: 25}
"""Type OIDs that have the text format of another type: int2 and int4 of int8, float4 of float8, varchar of text."""
_NO_PARAMETERS: Final = b"\0\0"

UNMATCHABLE: Final = _NO_PARAMETERS + bytes(_DIGEST_BYTES)
"""Shape of a statement that had already changed when it was first described."""
CHANGED_MARKER: Final = b"holdfast: cached plan must not change result type"
"""Text in the error that the proxy provokes to abort the transaction. The client receives `CHANGED_ERROR` instead."""
CHANGED_ERROR: Final = m.message(
    m.ERROR,
    b"SERROR\0VERROR\0C0A000\0Mcached plan must not change result type\0Fplancache.c\0RRevalidateCachedQuery\0\0",
)
PLACEHOLDER: Final = b"SELECT '" + CHANGED_MARKER + b"'::pg_catalog.text::pg_catalog.int4\0" + _NO_PARAMETERS
"""Definition that reserves the name of a stale statement, and fails when it is planned."""


def is_result_type_changed(report: m.ErrorReport) -> bool:
    """Return whether an error is "cached plan must not change result type", in any language."""
    return (report.sqlstate, report.routine) == ("0A000", "RevalidateCachedQuery")


def has_fixed_shape(sql: bytes) -> bool:
    """Return whether PostgreSQL enforces a statement's shape. FETCH and EXECUTE take theirs from another object."""
    lowered = sql.lower()
    if b"fetch" not in lowered and b"execute" not in lowered:
        return True
    return analyze(sql).command not in (b"fetch", b"execute")


@lru_cache(maxsize=512)
def compute_shape(parameters: bytes, columns: bytes) -> bytes:
    """Compute a shape from the bodies of ParameterDescription and of RowDescription or NoData.

    Source table and column number are ignored, as in PostgreSQL. Raises `ProtocolViolationError`.
    """
    if not columns and parameters == _NO_PARAMETERS:
        return b""
    digest = blake2b(columns[:2], digest_size=_DIGEST_BYTES - _TEXT_DIGEST_BYTES)
    position = 2
    text_digest = blake2b(digest_size=_TEXT_DIGEST_BYTES)
    while position < len(columns):
        (name,), position = m.read_strings(columns, 1, position)
        digest.update(name + b"\0" + columns[position + 6 : position + 16])  # type OID, size and modifier
        oid = int.from_bytes(columns[position + 6 : position + 10], "big")
        text_digest.update(b"%s\0%d\0" % (name, _TEXT_FORMATS.get(oid, oid)))
        position += 18
    return parameters + digest.digest() + text_digest.digest()


def make_unmatchable(shape: bytes) -> bytes:
    """Return a shape that has the same parameter types, and that no statement has."""
    return shape[:-_DIGEST_BYTES] + bytes(_DIGEST_BYTES) if shape else UNMATCHABLE


class ShapeChange(Enum):
    """The effect on a client of a statement's new shape."""

    KNOWN = auto()
    """The shape is unchanged, or the client is about to receive its description."""
    HARMLESS = auto()
    """The client keeps the old description, which is adequate for this execution."""
    UNSAFE = auto()
    """The client could misread the result, so the statement must fail."""


def rate_shape_change(old: bytes, new: bytes, message: bytes, buffer: bytes, end: int) -> ShapeChange:
    """Rate a message that uses a statement. The client's next message, if any, is at ``buffer[end:]``.

    Raises `ProtocolViolationError`.
    """
    if old == new or message[0] == m.QUERY or (message[0] == m.DESCRIBE and message.startswith(b"S", HEADER_BYTES)):
        return ShapeChange.KNOWN
    if message[0] != m.BIND:
        return ShapeChange.UNSAFE
    bind = m.read_bind(message[HEADER_BYTES:])
    is_same_text = old[-_TEXT_DIGEST_BYTES:] == new[-_TEXT_DIGEST_BYTES:]
    # A client that gives a format for each column has chosen them for the old columns.
    if buffer.startswith(m.message(m.DESCRIBE, b"P" + bind.portal + b"\0"), end):
        return ShapeChange.KNOWN if is_same_text or len(bind.result_formats) <= 1 else ShapeChange.UNSAFE
    return ShapeChange.HARMLESS if is_same_text and not any(bind.result_formats) else ShapeChange.UNSAFE


def build_definition(message: bytes, shape: bytes) -> bytes:
    """Return text and parameter types for a Parse that repeats ``message``, a Parse or a Query with PREPARE.

    The types are those of ``shape``: the client encodes its values for the types that were inferred originally.
    """
    if message[0] == m.QUERY:
        sql = analyze(message[HEADER_BYTES:-1]).statements[0].get_part_after(b"as").sql
        types = _NO_PARAMETERS
    else:
        _, sql, types = message[HEADER_BYTES:].split(b"\0", 2)
    return sql + b"\0" + (shape[:-_DIGEST_BYTES] or types)
