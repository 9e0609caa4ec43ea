"""The outline of a long SQL text: a short text that stands for it in every analysis.

Most of a long text is data. Its outline consists of its beginning, and of each distinct *fragment* of code between
constants and commas. An analysis therefore sees all names, calls and operators, and nothing of the values, as in a
statement with parameters. That describes a single query or data-modifying statement. The outline of any other text
contains a name that cannot be read, and so counts as unknown (`script`). If the text may have code in its constants,
or its fragments are not certain, the outline stands for *unknown code*, which may do anything.

The text is read in pieces, with work in proportion to each piece. No server can execute an outline.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from holdfast.core.sql.fingerprint import READ_BYTES_MAX
from holdfast.core.sql.lexer import Span, SpanKind, scan
from holdfast.core.sql.syntax import may_depend_on_encoding

FRAGMENTS_BYTES_MAX: Final = 48 * 1024

_UNREAD_BYTES_MAX: Final = 32 * 1024
"""Limit for a comment, an identifier or a fragment that continues in the next piece."""
_KEPT_BYTES: Final = READ_BYTES_MAX + 256
"""The beginning that the outline repeats, so that it has the fingerprint of the text."""
_CONSTANTS: Final = (SpanKind.STRING, SpanKind.DOLLAR_STRING)
_FRAGMENT: Final = re.compile(
    rb"(?>(?:[\s,;()]++|\$?\d[\d.]*+(?:[eE][-+]?\d++)?)*)"
    rb"""((?>(?:[A-Za-z_\x80-\xff][\w$\x80-\xff]*+|"[^"]*+"|[^\d,;$"]|\$(?!\d))*))"""
)
_COMMAND: Final = re.compile(rb";[\s(]*+([\w$\x80-\xff]++|[^;])")
_UP_TO_LAST_BOUNDARY: Final = re.compile(rb".*(?=[,;]|(?<=[\s=])\d)", re.DOTALL)
_DATA_COMMANDS: Final = frozenset((b"select", b"with", b"values", b"insert", b"update", b"delete", b"merge"))
_SCRIPT_COMMANDS: Final = _DATA_COMMANDS | {
    *(b"begin", b"start", b"commit", b"end", b"call", b"copy", b"declare", b"execute", b"explain", b"lock", b"truncate")
}
"""Commands whose constants are data, and whose effects on the session the server can report."""
_READS_CONSTANTS: Final = re.compile(rb"set_config|pg_settings|query_to_xml|ts_stat|ts_rewrite")
_SYNTAX_DEPENDENT: Final = re.compile(rb"[\\\x80-\xff]")
_SEARCHED: Final = {
    b"synchronous_commit": b"set synchronous_commit = unknown",
    b"log_min_messages": b"set log_min_messages = unknown",
    b"lc_messages": b"set lc_messages = unknown",
    b"currval": b"select currval(unknown)",
    b"lastval": b"select lastval()",
}
"""Words that a text of unknown meaning may use anywhere, even in a constant, and the statement that each may be."""
_OVERLAP_BYTES: Final = max(map(len, _SEARCHED))
_UNKNOWN_STATEMENTS: Final = b';U&"unknown"'
UNKNOWN_QUERY: Final = b"""select U&"unknown" UESCAPE '!' """
"""A query that may use any object."""
_UNKNOWN_CODE: Final = b"set client_min_messages = unknown; " + UNKNOWN_QUERY


def is_unknown_code(sql: bytes) -> bool:
    """Return whether ``sql`` is the outline of a text that may use objects and settings that it does not name."""
    return len(sql) > FRAGMENTS_BYTES_MAX and _UNKNOWN_CODE in sql


class Outline:
    """The outline of the pieces that have been added so far."""

    def __init__(self) -> None:
        self._beginning = b""
        self._unread = b";"
        self._overlap = b""
        self._fragments: dict[bytes, None] = {}  # in order, so that equal texts have equal outlines
        self._commands: set[bytes] = set()
        self._statement_count = 0
        self._found: set[bytes] = set()
        self._is_known = True

    def add(self, piece: bytes) -> None:
        """Read the next piece of the text. A piece may end anywhere."""
        self._beginning += piece[: _KEPT_BYTES - len(self._beginning)]
        lowered = self._overlap + piece.lower()
        self._overlap = lowered[-_OVERLAP_BYTES:]
        self._found.update(word for word in _SEARCHED if word in lowered)
        if self._is_known:
            self._read(self._unread + piece)

    def finish(self) -> bytes:
        """Return the outline of the complete text. It is shorter than 63 KiB."""
        self.add(b"\n,")
        fragments = b",".join(self._fragments)[:FRAGMENTS_BYTES_MAX]
        if self._is_known and self._unread == b"," and not _READS_CONSTANTS.search(fragments.lower()):
            is_single = self._statement_count == 1 and self._commands <= _DATA_COMMANDS
            return _close(self._beginning) + b",," + fragments + (b"" if is_single else _UNKNOWN_STATEMENTS)
        beginning = _close(_SYNTAX_DEPENDENT.sub(b"_", self._beginning))
        closing = b")" * (beginning.count(b"(") + beginning.count(b"["))
        return b";".join((beginning + b",," + closing, *map(_SEARCHED.__getitem__, sorted(self._found)), _UNKNOWN_CODE))

    def _read(self, text: bytes) -> None:
        spans = list(scan(text, joins_values=True))
        end, self._unread = _split_unread(text, spans)
        parts: list[bytes] = []
        position = 0
        for span in spans:
            self._is_known &= _is_certain(text, span)
            if span.start < end:
                parts.append(text[position : span.start])
                parts.append(_show(text, span))
                position = span.end
        parts.append(text[position:end])
        code = b"".join(parts)
        commands = _COMMAND.findall(code.lower())
        self._statement_count += len(commands)
        self._commands.update(commands)
        self._fragments.update(dict.fromkeys(_FRAGMENT.findall(code)))
        self._is_known &= self._commands <= _SCRIPT_COMMANDS and not may_depend_on_encoding(text, code)
        self._is_known &= len(self._unread) <= _UNREAD_BYTES_MAX
        self._is_known &= len(self._fragments) + sum(map(len, self._fragments)) <= FRAGMENTS_BYTES_MAX


def _show(text: bytes, span: Span) -> bytes:
    if span.kind is SpanKind.IDENTIFIER:
        return text[span.start : span.end]
    return b" " if span.kind is SpanKind.COMMENT else b","


def _is_certain(text: bytes, span: Span) -> bool:
    """Return whether the span ends here whatever ``standard_conforming_strings`` is, and shows any name that it is."""
    if span.kind is SpanKind.IDENTIFIER:
        return span.content_start == span.start + 1
    return text[span.start] not in b"'nN" or text.find(b"\\'", span.start, span.end) < 0


def _split_unread(text: bytes, spans: Sequence[Span]) -> tuple[int, bytes]:
    """Return the offset up to which no further piece can change the tokens, and a text that stands for the rest."""
    end = len(text)
    for span in reversed(spans):
        if boundary := _UP_TO_LAST_BOUNDARY.match(text, span.end, end):
            return boundary.end(), text[boundary.end() :]
        if span.kind in _CONSTANTS:
            opening = text[span.start : span.content_start]
            return span.start, opening + _shorten_content(text, span) + text[span.content_end :]
        end = span.start
    boundary = _UP_TO_LAST_BOUNDARY.match(text, 0, end)
    end = boundary.end() if boundary else 0
    return end, text[end:]


def _shorten_content(text: bytes, span: Span) -> bytes:
    """Return the end of a constant's content, as far as it may determine where the constant ends."""
    content = text[span.content_start : span.content_end]
    if span.kind is SpanKind.DOLLAR_STRING:
        return content[span.start - span.content_start :]
    before_escapes = content.rstrip(b"\\")
    escape_count = len(content) - len(before_escapes)
    return re.sub(rb"['\\]", b" ", before_escapes[-2:]) + b"\\" * min(escape_count, 2 - escape_count % 2)


def _close(beginning: bytes) -> bytes:
    """Return the beginning of a text, followed by the end of the constant, identifier or comment that is open."""
    last = next((span for span in scan(beginning) if not span.is_terminated), None)
    if last is None:
        return beginning + b"\n"
    opening = beginning[last.start : last.content_start]
    if last.kind is SpanKind.COMMENT:
        return beginning[: last.content_start] + b" " * (len(beginning) - last.content_start) + b"*/"
    return beginning + b" " + (opening if last.kind is SpanKind.DOLLAR_STRING else opening[-1:])
