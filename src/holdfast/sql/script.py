"""Long texts: scripts of thousands of statements, and statements with thousands of rows of data in them.

Everybody else waits while a text is read. So a long one is read once, however many statements of it are completed, and
not token by token: only its statements' ends are looked for, and what is data in it is passed over.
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
"""A sign that may end a statement or keep another from it, or all of a quoted name or comment, or a string with what
data follows it, also in the next row."""
_ESCAPED: Final = re.compile(r"'(?>(?:[^'\\]++|\\.?+|'')*)(?:'|\Z)", re.DOTALL)
_ATOMIC: Final = b"atomic"
"""Only with this word in a text there may be statements inside of a statement."""
_TRAILING_CHARACTERS: Final = b"; \t\n\r\f\v"
_DML_PREFIX: Final = re.compile(rb"\s*+(?:select|insert|update|delete|merge|with)\b", re.IGNORECASE)
"""How nearly all long statements begin; what follows does not matter to their transaction."""
_LITERAL_OR_COMMENT_STARTS: Final = ("'", "-", "/")


def _scan_delimiters(text: str) -> Iterator[tuple[str, int, int]]:
    """First character, start and end of each `_DELIMITER` outside of the others."""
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
    """Whether what stands there goes on with a name that began before it."""
    previous = text[position - 1 : position]
    return previous.isalnum() or previous in ("_", "$") or previous >= "\x80"


def split_statement_texts(sql: bytes) -> list[bytes]:
    """The text of each statement, as `split_statements` has them."""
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
    """A text in lower case; a long one without its strings and comments, but for strings between dollar signs."""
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
    """What each statement does to the transaction."""
    if len(sql) > LONG_SQL_BYTES:
        return [
            control
            for text in split_statement_texts(sql)
            for control in classify_controls(_get_statement_prefix(text))[:1]
        ]
    return [classify_control(statement) for statement in split_statements(sql)]


def _get_statement_prefix(text: bytes) -> bytes:
    """Enough of one statement for `classify_control`, however long the comments in front of its first words are."""
    if len(text) <= LONG_SQL_BYTES:
        return text
    match = _DML_PREFIX.match(text)
    return b" ".join((match.group() if match else extract_code(text)).split(maxsplit=3)[:3])[:LONG_SQL_BYTES]


class Script:
    """A long text whose statements are completed one after the other."""

    __slots__ = ("_texts", "sql")

    def __init__(self, sql: bytes) -> None:
        self.sql = sql
        self._texts: list[bytes] | None = None

    def get_statement(self, index: int) -> bytes:
        """Statement ``index``; empty if there is none."""
        if self._texts is None:
            self._texts = split_statement_texts(self.sql)
        return self._texts[index] if index < len(self._texts) else b""
