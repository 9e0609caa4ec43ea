"""Shapes of prepared statements: parameter types, and names and types of result columns.

PostgreSQL fixes both when a statement is prepared, and rejects the statement while it would return other columns
(plancache.c, RevalidateCachedQuery). A statement that the proxy prepares again on another connection has no such
history, so the proxy records the original shape and compares it.

A shape is the body of a ParameterDescription followed by a digest of the columns. It is empty if there is nothing
to compare.
"""

from __future__ import annotations

import re
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES
from holdfast.sql.lexer import get_text_after

_DIGEST_BYTES: Final = 16
_NO_PARAMETERS: Final = b"\0\0"
_NOT_REVALIDATED: Final = re.compile(rb"\s*(?:fetch|execute)\b", re.IGNORECASE)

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
    return _NOT_REVALIDATED.match(sql) is None


@lru_cache(maxsize=512)
def compute_shape(parameters: bytes, columns: bytes) -> bytes:
    """Compute a shape from the bodies of ParameterDescription and of RowDescription or NoData.

    Source table and column number are ignored, as in PostgreSQL. Raises `ProtocolViolationError`.
    """
    if not columns and parameters == _NO_PARAMETERS:
        return b""
    digest, position = blake2b(columns[:2], digest_size=_DIGEST_BYTES), 2
    while position < len(columns):
        (name,), position = m.read_strings(columns, 1, position)
        digest.update(name + b"\0" + columns[position + 6 : position + 16])  # type OID, size and modifier
        position += 18
    return parameters + digest.digest()


def build_definition(message: bytes, shape: bytes) -> bytes:
    """Return text and parameter types for a Parse that repeats ``message``, a Parse or a Query with PREPARE.

    The types are those of ``shape``: the client encodes its values for the types that were inferred originally.
    """
    if message[0] == m.QUERY:
        sql, types = get_text_after(message[HEADER_BYTES:-1], "as"), _NO_PARAMETERS
    else:
        _, sql, types = message[HEADER_BYTES:].split(b"\0", 2)
    return sql + b"\0" + (shape[:-_DIGEST_BYTES] or types)
