"""Comments in the sqlcommenter format (https://google.github.io/sqlcommenter/spec/).

An application's framework adds them to each statement, with values that differ for each of its requests. They must
therefore be removed from any text that is the key of a cache.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

_TAG: Final = rb"""[\w%.-]+='[^'"*$\\\r\n]*+'"""
_COMMENT: Final = re.compile(rb"/\* ?%b(?>(?:, ?%b)*) ?\*/" % (_TAG, _TAG))
"""No value can end a constant, an identifier or a comment, so in a valid statement a match at its end is a comment."""
_TRACEPARENT: Final = re.compile(rb"[*, ]traceparent='00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})'")
_SPACE: Final = b" \t\r\n"


class TraceParent(NamedTuple):
    """The application's span (W3C Trace Context, section 3.2)."""

    trace_id: int
    span_id: int
    is_sampled: bool


def split_tags(sql: bytes) -> tuple[bytes, bytes]:
    """Return the text without its trailing or leading sqlcommenter comment, and that comment, which may be empty."""
    start = sql.rfind(b"/*")
    if start < 0:
        return sql, b""
    match = _COMMENT.match(sql, start)
    if match is not None and b"--" not in match[0] and not sql[match.end() :].strip(_SPACE + b";"):
        return sql[:start].rstrip(_SPACE) + sql[match.end() :], match[0]
    match = _COMMENT.match(sql)
    return (sql, b"") if match is None else (sql[match.end() :].lstrip(_SPACE), match[0])


def strip_tags(sql: bytes) -> bytes:
    """Return the text without its sqlcommenter comment."""
    return split_tags(sql)[0] if sql.find(b"/*") >= 0 else sql


def parse_traceparent(sql: bytes) -> TraceParent | None:
    """Return the trace context in the statement's comment; None if there is none or it is invalid."""
    match = _TRACEPARENT.search(split_tags(sql)[1])
    if match is None:
        return None
    trace_id, span_id, flags = (int(part, 16) for part in match.groups())
    return TraceParent(trace_id, span_id, bool(flags & 1)) if trace_id and span_id else None
