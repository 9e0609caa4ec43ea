"""Facts about a client's SQL text, which hold whatever syntax the server reads it with.

The server reports ``client_encoding`` and ``standard_conforming_strings`` only after it has used them: an earlier
message of a pipeline or a configuration reload can change them at any time. A text is therefore read with every syntax
that makes a difference. A reading that is a syntax error is dismissed, because it would execute nothing. Unless the
other readings agree, the text is unknown.
"""

from __future__ import annotations

import re
from functools import cached_property, lru_cache
from typing import Final

from holdfast.core.sql.lexer import (
    LONG_SQL_BYTES,
    Reading,
    SpanKind,
    SqlToken,
    Statement,
    TokenKind,
    TransactionControl,
    classify_control,
    scan,
)
from holdfast.core.sql.sqlcommenter import strip_tags
from holdfast.core.sql.syntax import STANDARD, Syntax, depends_on_conversion, list_syntaxes

QUOTE_DEPTH_MAX: Final = 8
"""Limit for the analysis of code in string constants."""

_CACHED_BYTES_MAX: Final = 4 * 1024 * 1024
_NUMBER: Final = re.compile(rb"(?<![\w$.\x80-\xff])\d++(?:\.\d++)?\b")


class StatementFacts:
    """The analysis of the text of a Query or Parse message. Each fact is computed when it is first used."""

    def __init__(self, sql: bytes) -> None:
        self.sql = sql

    @cached_property
    def readings(self) -> tuple[Reading, ...]:
        """The different readings that the server may execute; if there is none, those that it rejects."""
        readings: list[Reading] = []
        for syntax in list_syntaxes(self.sql):
            if not any(reading.holds_for(syntax) for reading in readings):
                readings.append(Reading(self.sql, syntax))
        if len(readings) == 1:
            return tuple(readings)
        by_code: dict[bytes, Reading] = {}
        for reading in readings:
            if not reading.is_malformed:
                by_code.setdefault(reading.code, reading)
        return tuple(by_code.values() or readings)

    @cached_property
    def is_known(self) -> bool:
        """True if the statements, and the names in them, are certain."""
        if len(self.readings) > 1 or depends_on_conversion(self.sql):
            return False
        return not self.readings[0].has_unicode_names

    @cached_property
    def possible_statements(self) -> tuple[Statement, ...]:
        """The statements of all readings, for a caller that overestimates."""
        return tuple(statement for reading in self.readings for statement in reading.split())

    @cached_property
    def statements(self) -> tuple[Statement, ...]:
        """The statements. An unknown text has one, without code or words, which therefore passes no allowlist."""
        if self.is_known:
            return self.possible_statements
        return (Statement(self.sql, b"", STANDARD, (SqlToken(TokenKind.UNKNOWN, ""),)),)

    @cached_property
    def controls(self) -> tuple[TransactionControl, ...]:
        """The effect of each of `statements` on the transaction."""
        return tuple(map(classify_control, self.statements))

    @cached_property
    def command(self) -> bytes:
        """The first word in lower case; empty unless the text is known to be a single statement."""
        return self.statements[0].head[0] if len(self.statements) == 1 else b""

    @cached_property
    def template(self) -> bytes:
        """The text with ``?`` for each constant; the text itself if it is unknown."""
        if not self.is_known:
            return self.sql
        parts: list[bytes] = []
        position = 0
        for span in scan(self.sql, self.readings[0].syntax):
            parts.append(_NUMBER.sub(b"?", self.sql[position : span.start]))
            is_constant = span.kind in (SpanKind.STRING, SpanKind.DOLLAR_STRING)
            parts.append(b"?" if is_constant else self.sql[span.start : span.end])
            position = span.end
        return b"".join(parts) + _NUMBER.sub(b"?", self.sql[position:])


_analyze_short = lru_cache(maxsize=512)(StatementFacts)
_analyze_long = lru_cache(maxsize=2)(StatementFacts)


def analyze(sql: bytes) -> StatementFacts:
    """Return the facts about a complete text, which are shared with other callers. They omit sqlcommenter tags."""
    sql = strip_tags(sql)
    if len(sql) <= LONG_SQL_BYTES:
        return _analyze_short(sql)
    return _analyze_long(sql) if len(sql) <= _CACHED_BYTES_MAX else StatementFacts(sql)


def split_statements(sql: bytes) -> tuple[Statement, ...]:
    """Return `StatementFacts.statements`."""
    return analyze(sql).statements


def classify_controls(sql: bytes) -> list[TransactionControl]:
    """Return the effect of each statement on the transaction; only `TransactionControl.UNKNOWN` for an unknown text."""
    return list(analyze(sql).controls)


def extract_code(sql: bytes) -> bytes:
    """Return lower-case SQL in which to search for words. A long text loses its comments and data."""
    if len(sql) <= LONG_SQL_BYTES:
        return sql.lower()
    facts = analyze(sql)
    if not facts.is_known:
        return sql.lower()
    return b";".join(item.sql.lower() if has_body(item) else item.code for item in facts.statements)


def has_body(statement: Statement) -> bool:
    """Return whether the string constants of a statement may be the code of a routine."""
    return statement.head[0] in (b"do", b"create")


def strip_comments(body: bytes) -> bytes:
    """Return the body of a routine with a space for each comment; once for each reading, if they differ."""
    if b"--" not in body and b"/*" not in body:
        return body
    texts = (_strip_comments(body, reading.syntax, 0) for reading in StatementFacts(body).readings)
    return b";".join(dict.fromkeys(texts))


def _strip_comments(body: bytes, syntax: Syntax, depth: int) -> bytes:
    parts: list[bytes] = []
    position = 0
    for span in scan(body, syntax):
        if span.kind is SpanKind.COMMENT:
            parts += (body[position : span.start], b" ")
            position = span.end
        elif span.kind is SpanKind.DOLLAR_STRING and depth < QUOTE_DEPTH_MAX:  # it may be code as well
            content = _strip_comments(body[span.content_start : span.content_end], syntax, depth + 1)
            parts += (body[position : span.content_start], content)
            position = span.content_end
    return b"".join(parts) + body[position:]
