"""Session settings that hide an interrupted wait for synchronous replication, or skip the wait.

The findings are bit flags, so that the fast path can test them as C integers.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from holdfast.core.sql.lexer import SpanKind, Statement, scan, unquote
from holdfast.core.sql.script import QUOTE_DEPTH_MAX, analyze
from holdfast.core.sql.syntax import Syntax

HIDES_WARNINGS: Final = 1
"""The server may not send warnings to the client."""
HIDES_FROM_LOG: Final = 2
"""The server may not log warnings, or not in English."""
SKIPS_WAIT: Final = 4
"""Commits do not wait until the synchronous standbys have flushed them."""

_ASSIGNED: Final = rb"""["']?\s*(?:=|to\b|,)\s*["']?"""
_SETS_COMMIT: Final = (
    rb"""(?:set_config"?\s*\([^,;]{0,80}'synchronous_commit'[^,;]{0,80},|synchronous_commit"?\s*(?:=|to\b))"""
    rb"""\s*+["']*+"""
)
_PATTERNS: Final = (
    (HIDES_WARNINGS, re.compile(rb"client_min_messages(?!%b(?:warning|notice|log|info|debug|default))" % _ASSIGNED)),
    (HIDES_FROM_LOG, re.compile(rb"log_min_messages(?!%b(?:warning|notice|info|debug|default))" % _ASSIGNED)),
    (HIDES_FROM_LOG, re.compile(rb"lc_messages(?!%b(?:c\b|posix|en_|default))" % _ASSIGNED)),
    (SKIPS_WAIT, re.compile(rb"%b(?!(?:on|true|yes|1|remote_apply|default|null)\b)" % _SETS_COMMIT)),
)
_HARMLESS: Final = re.compile(rb"\b(?:show\s+|reset\s+|current_setting\(')\w+")
_SETTING_LIST: Final = re.compile(rb"[\w.]++=")
_DATA_COMMANDS: Final = frozenset((b"select", b"with", b"values", b"insert", b"update", b"delete", b"merge"))
_SETS: Final = re.compile(rb"\bset(?:_config)?\b|pg_settings", re.IGNORECASE)
_ESCAPED_NAME: Final = re.compile(rb"\\|uescape|'\s*+--|'[ \t\f\v]*+[\n\r]")
"""Signs of a string constant whose value does not appear in the text."""
_PARAMETER: Final = re.compile(rb"\$\d+")


def scan_settings(text: bytes, values: Sequence[bytes | None] = ()) -> int:
    """Return the flags for SQL text and the ``values`` of its parameters, or for a list of ``name=value`` items.

    A setting counts as changed unless its new value is known to be harmless.
    """
    is_in_values = bool(values) and _may_name_setting(b" ".join(filter(None, values)))
    if not is_in_values and not _may_name_setting(text):
        return 0
    if _SETTING_LIST.match(text):  # not SQL: its values are not quoted
        return _find_flags(text)
    flags = 0
    for statement in analyze(text).possible_statements:
        if is_in_values or _may_name_setting(statement.sql):
            flags |= _scan_statement(statement, values)
    return flags


def _may_name_setting(text: bytes) -> bool:
    lowered = text.lower()
    if b"synchronous_commit" in lowered or b'u&"' in lowered:
        return True
    if b"min_messages" in lowered or b"lc_messages" in lowered:
        return True
    return b"set_config" in lowered and _ESCAPED_NAME.search(lowered) is not None


def _scan_statement(statement: Statement, values: Sequence[bytes | None]) -> int:
    is_setting = statement.head[0] == b"set" or b"set_config" in statement.code
    if is_setting and b"uescape" in statement.code:
        return HIDES_WARNINGS | HIDES_FROM_LOG | SKIPS_WAIT
    code = _normalize(statement.sql, statement.syntax, omits_data=statement.head[0] in _DATA_COMMANDS)
    if b"set_config" in code or b"pg_settings" in code:  # their arguments are not data
        code = _normalize(statement.sql, statement.syntax)
    if is_setting and statement.has_uncertain_strings:
        code += b";" + _normalize(statement.sql, statement.syntax._replace(standard_conforming_strings=False))
    literals = {b"$%d" % number: b"'%b'" % value for number, value in enumerate(values, 1) if value is not None}
    return _find_flags(_PARAMETER.sub(lambda match: literals.get(match[0], match[0]), code))


def _normalize(sql: bytes, syntax: Syntax, depth: int = 0, *, omits_data: bool = False) -> bytes:
    """Return lower-case text without comments and escapes, also within string constants, which may be code."""
    parts: list[bytes] = []
    position = 0
    for span in scan(sql, syntax):
        parts.append(sql[position : span.start])
        position = span.end
        value = unquote(sql, span, syntax)
        if span.kind is SpanKind.COMMENT:
            parts.append(b" ")
        elif span.kind is SpanKind.IDENTIFIER:
            parts.append(b'"%b"' % value)
        elif omits_data and not _SETS.search(value):
            parts.append(b"''")
        else:
            parts.append(b"'%b'" % (_normalize(value, syntax, depth + 1) if depth < QUOTE_DEPTH_MAX else value))
    parts.append(sql[position:])
    return b"".join(parts).lower()


def _find_flags(code: bytes) -> int:
    code = _HARMLESS.sub(b"", code.lower())
    return sum({flag for flag, pattern in _PATTERNS if pattern.search(code)})
