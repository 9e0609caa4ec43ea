"""Fast scanning of long SQL texts, such as scripts and multi-row inserts.

Scanning blocks the proxy's event loop. Long texts are therefore not tokenized: only statement boundaries are found, and
literal data is skipped.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from holdfast.sql.lexer import LONG_SQL_BYTES, TransactionControl, classify_control, find_comment_end, split_statements

_DELIMITER: Final = re.compile(
    r"""
    ; | \( | \) | \[ | \] | /\* | --[^\n\r]*+ | "[^"]*+(?:"|\Z)
  | '[^']*+(?>(?:' (?>(?:[\s,\d.]++|\)\s*+,\s*+\(|null|NULL)*) '[^']*+)*) (?:'|\Z)
  | \$(?:[A-Za-z_\x80-\xff][A-Za-z_0-9\x80-\xff]*+)?\$
    """,
    re.VERBOSE | re.ASCII,
)
"""A semicolon, bracket, comment, quoted identifier, or run of string and numeric literals across rows."""
_ESCAPED: Final = re.compile(r"'(?>(?:[^'\\]++|\\.?+|'')*)(?:'|\Z)", re.DOTALL)
_ATOMIC: Final = b"atomic"
"""BEGIN ATOMIC bodies contain semicolons and need the full lexer."""
_TRAILING_CHARACTERS: Final = b"; \t\n\r\f\v"
_DML_PREFIX: Final = re.compile(rb"\s*+(?:select|insert|update|delete|merge|with)\b", re.IGNORECASE)
_LITERAL_OR_COMMENT_STARTS: Final = ("'", "-", "/")


def _scan_delimiters(text: str) -> Iterator[tuple[str, int, int]]:
    """Yield the first character, start and end of each top-level `_DELIMITER`."""
    position = 0
    while (match := _DELIMITER.search(text, position)) is not None:
        start, position = match.span()
        first = text[start]
        if first == "'":
            if text[start - 1 : start] in ("e", "E") and not _is_in_name(text, start - 1):
                escaped = _ESCAPED.match(text, start)
                position = escaped.end() if escaped is not None else len(text)
        elif first == "/":
            position = find_comment_end(text, position)
        elif first == "$":
            if _is_in_name(text, start):
                position = start + 1
                continue
            closing = text.find(match.group(), position)
            position = closing + len(match.group()) if closing >= 0 else len(text)
        yield first, start, position


def _is_in_name(text: str, position: int) -> bool:
    """Return whether the character at `position` continues an identifier."""
    previous = text[position - 1 : position]
    return previous.isalnum() or previous in ("_", "$") or previous >= "\x80"


def split_statement_texts(sql: bytes) -> list[bytes]:
    """Return the text of each statement, with the same boundaries as `split_statements`."""
    if len(sql) > LONG_SQL_BYTES and b";" not in sql.rstrip(_TRAILING_CHARACTERS):
        return [sql]
    if len(sql) <= LONG_SQL_BYTES or _ATOMIC in sql.lower():
        return [statement.text.encode("latin-1") for statement in split_statements(sql)]
    text = sql.decode("latin-1")
    texts: list[bytes] = []
    begin = consumed = depth = 0
    is_empty = True
    for first, start, end in _scan_delimiters(text):
        if is_empty and (first not in "-/;" or text[consumed:start].strip(" \t\n\r\f\v")):
            is_empty = False
        consumed = end
        if first in "([":
            depth += 1
        elif first in ")]":
            depth -= 1
        elif first == ";" and depth <= 0:
            if not is_empty:
                texts.append(sql[begin:start])
            begin, depth, is_empty = end, 0, True
    if not is_empty or text[consumed:].strip(" \t\n\r\f\v"):
        texts.append(sql[begin:])
    return texts


def extract_code(sql: bytes) -> bytes:
    """Return lower-case SQL. Comments and strings, except dollar-quoted ones, are removed from a long text."""
    if len(sql) <= LONG_SQL_BYTES:
        return sql.lower()
    text = sql.decode("latin-1")
    parts: list[str] = []
    consumed = 0
    for first, start, end in _scan_delimiters(text):
        if first in _LITERAL_OR_COMMENT_STARTS:
            parts.append(text[consumed:start])
            consumed = end
    parts.append(text[consumed:])
    return " ".join(parts).encode("latin-1").lower()


def classify_controls(sql: bytes) -> list[TransactionControl]:
    """Return the effect of each statement on the transaction."""
    if len(sql) > LONG_SQL_BYTES:
        return [
            control
            for text in split_statement_texts(sql)
            for control in classify_controls(_get_statement_prefix(text))[:1]
        ]
    return [classify_control(statement) for statement in split_statements(sql)]


def _get_statement_prefix(text: bytes) -> bytes:
    """Return enough of a statement for `classify_control`: all of a short one, the first words of a long one."""
    if len(text) <= LONG_SQL_BYTES:
        return text
    match = _DML_PREFIX.match(text)
    return b" ".join((match.group() if match else extract_code(text)).split(maxsplit=3)[:3])[:LONG_SQL_BYTES]


class Script:
    """A long multi-statement query, which is split at most once."""

    __slots__ = ("_texts", "sql")

    def __init__(self, sql: bytes) -> None:
        self.sql = sql
        self._texts: list[bytes] | None = None

    def get_statement(self, index: int) -> bytes:
        """Return the text of statement number `index`, or `b""`."""
        if self._texts is None:
            self._texts = split_statement_texts(self.sql)
        return self._texts[index] if index < len(self._texts) else b""
