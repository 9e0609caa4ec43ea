"""Long texts: scripts of thousands of statements, and statements with thousands of rows of data in them.

Everybody else waits while a text is read. So a long one is read once, however many statements of it are completed, and
not token by token: only its statements' ends are looked for, and what is data in it is passed over.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from holdfast.wire.sql import LONG_BYTES, Control, control_of, end_of_comment, split_statements

_EDGE: Final = re.compile(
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
_NO_END: Final = b"; \t\n\r\f\v"
_USUAL: Final = re.compile(rb"\s*+(?:select|insert|update|delete|merge|with)\b", re.IGNORECASE)
"""How nearly all long statements begin; what follows does not matter to their transaction."""
_DATA: Final = ("'", "-", "/")


def _edges(text: str) -> Iterator[tuple[str, int, int]]:
    """First character, start and end of each `_EDGE` outside of the others."""
    position = 0
    while (edge := _EDGE.search(text, position)) is not None:
        start, position = edge.span()
        first = text[start]
        if first == "'":
            if text[start - 1 : start] in ("e", "E") and not _is_in_name(text, start - 1):
                escaped = _ESCAPED.match(text, start)
                position = escaped.end() if escaped is not None else len(text)
        elif first == "/":
            position = end_of_comment(text, position)
        elif first == "$":
            if _is_in_name(text, start):
                position = start + 1
                continue
            closed = text.find(edge.group(), position)
            position = closed + len(edge.group()) if closed >= 0 else len(text)
        yield first, start, position


def _is_in_name(text: str, position: int) -> bool:
    """Whether what stands there goes on with a name that began before it."""
    before = text[position - 1 : position]
    return before.isalnum() or before in ("_", "$") or before >= "\x80"


def texts_of(sql: bytes) -> list[bytes]:
    """The text of each statement, as `split_statements` has them."""
    if len(sql) > LONG_BYTES and b";" not in sql.rstrip(_NO_END):
        return [sql]
    if len(sql) <= LONG_BYTES or _ATOMIC in sql.lower():
        return [statement.text.encode("latin-1") for statement in split_statements(sql)]
    text = sql.decode("latin-1")
    texts: list[bytes] = []
    begin = read = depth = 0
    is_empty = True
    for first, start, end in _edges(text):
        if is_empty and (first not in "-/;" or text[read:start].strip(" \t\n\r\f\v")):
            is_empty = False
        read = end
        if first in "([":
            depth += 1
        elif first in ")]":
            depth -= 1
        elif first == ";" and depth <= 0:
            if not is_empty:
                texts.append(sql[begin:start])
            begin, depth, is_empty = end, 0, True
    if not is_empty or text[read:].strip(" \t\n\r\f\v"):
        texts.append(sql[begin:])
    return texts


def code_of(sql: bytes) -> bytes:
    """A text in lower case; a long one without its strings and comments, but for strings between dollar signs."""
    if len(sql) <= LONG_BYTES:
        return sql.lower()
    text = sql.decode("latin-1")
    parts: list[str] = []
    read = 0
    for first, start, end in _edges(text):
        if first in _DATA:
            parts.append(text[read:start])
            read = end
    parts.append(text[read:])
    return " ".join(parts).encode("latin-1").lower()


def controls_of(sql: bytes) -> list[Control]:
    """What each statement does to the transaction."""
    if len(sql) > LONG_BYTES:
        return [control for text in texts_of(sql) for control in controls_of(_beginning(text))[:1]]
    return [control_of(statement) for statement in split_statements(sql)]


def _beginning(text: bytes) -> bytes:
    """Enough of one statement for `control_of`, however long the comments in front of its first words are."""
    if len(text) <= LONG_BYTES:
        return text
    usual = _USUAL.match(text)
    return b" ".join((usual.group() if usual else code_of(text)).split(maxsplit=3)[:3])[:LONG_BYTES]


class Script:
    """A long text whose statements are completed one after the other."""

    __slots__ = ("_texts", "sql")

    def __init__(self, sql: bytes) -> None:
        self.sql = sql
        self._texts: list[bytes] | None = None

    def text_of(self, index: int) -> bytes:
        """Statement ``index``; empty if there is none."""
        if self._texts is None:
            self._texts = texts_of(self.sql)
        return self._texts[index] if index < len(self._texts) else b""
