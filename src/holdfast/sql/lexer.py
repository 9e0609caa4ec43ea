"""SQL lexer: tokens, statement boundaries and transaction control commands.

Text is decoded as Latin-1, which preserves the bytes of any client encoding.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple

from holdfast.sql.sqlcommenter import strip_tags

_STRING_CONTINUATION: Final = (
    r"'(?>(?:[ \t\f\v]|--[^\n\r]*+)*)[\n\r](?>(?:[ \t\n\r\f\v]|--[^\n\r]*+[\n\r])*)'"  # quote, a new line, quote
)
"""Separator that continues a string constant on the next line (PostgreSQL manual, section 4.1.2.1)."""
_TOKEN = re.compile(
    rf"""
    (?P<space>[ \t\n\r\f\v]+|--[^\n\r]*)
  | (?P<comment>/\*)
  | (?P<escaped>[eE]'(?:[^'\\]|\\.|''|{_STRING_CONTINUATION})*(?:'|\Z))
  | (?P<string>(?:[bBxXnN]|[uU]&)?'(?:[^']|'')*(?:'|\Z))
  | (?P<quoted>(?:[uU]&)?"(?:[^"]|"")*(?:"|\Z))
  | (?P<dollar>\$(?P<tag>[A-Za-z_\x80-\xff][A-Za-z_0-9\x80-\xff]*)?\$)
  | (?P<parameter>\$\d+)
  | (?P<word>[A-Za-z_\x80-\xff][A-Za-z_0-9$\x80-\xff]*)
  | (?P<number>\.?\d[\w.]*)
  | (?P<symbol>.)
    """,
    re.VERBOSE | re.DOTALL,
)
_ESCAPE = re.compile(
    rf"\\(?:x([0-9a-fA-F]{{1,2}})|([0-7]{{1,3}})|u([0-9a-fA-F]{{4}})|U([0-9a-fA-F]{{8}})|(.))|''|{_STRING_CONTINUATION}",
    re.DOTALL,
)
_MAX_CODE_POINT: Final = 0x10FFFF
_CONTROL_CHARACTERS: Final = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t"}
_COMMENT_DELIMITER = re.compile(r"/\*|\*/")

LONG_SQL_BYTES: Final = 4096
"""Size above which callers use `script` instead. Tokenizing takes 1 s and 30 MB of memory per megabyte."""


class TokenKind(StrEnum):
    """The lexical class of a token."""

    WORD = "word"
    QUOTED = "quoted"
    STRING = "string"
    PARAMETER = "parameter"
    NUMBER = "number"
    SYMBOL = "symbol"


class SqlToken(NamedTuple):
    """A token. Words are in lower case; strings and quoted identifiers are unquoted."""

    kind: TokenKind
    text: str


@dataclass(frozen=True, slots=True)
class Statement:
    """One statement: its text without the semicolon, and its tokens without comments."""

    text: str
    tokens: tuple[SqlToken, ...]

    def word(self, index: int) -> str:
        """Return the unquoted word at `index`, or an empty string."""
        if index < len(self.tokens) and self.tokens[index].kind is TokenKind.WORD:
            return self.tokens[index].text
        return ""

    def name(self, index: int) -> str:
        """Return the quoted or unquoted identifier at `index`, or an empty string."""
        if index < len(self.tokens) and self.tokens[index].kind in (TokenKind.WORD, TokenKind.QUOTED):
            return self.tokens[index].text
        return ""

    def has_word(self, *words: str) -> bool:
        return any(token.kind is TokenKind.WORD and token.text in words for token in self.tokens)


def tokenize(sql: str) -> Iterator[tuple[SqlToken | None, int, int]]:
    """Yield each token with its start and end. White space and comments yield None."""
    position = 0
    while position < len(sql):
        match = _TOKEN.match(sql, position)
        if match is None:  # the last alternative takes any character
            return
        kind, text, start = match.lastgroup, match.group(), position
        position = match.end()
        if match["tag"] is not None or kind == "dollar":
            end = sql.find(text, position)
            value = sql[position : end if end >= 0 else len(sql)]
            position = end + len(text) if end >= 0 else len(sql)
            yield SqlToken(TokenKind.STRING, value), start, position
        elif kind == "space":
            yield None, start, position
        elif kind == "comment":
            position = find_comment_end(sql, position)
            yield None, start, position
        elif kind == "escaped":
            yield SqlToken(TokenKind.STRING, _ESCAPE.sub(_unescape, text[2:-1])), start, position
        elif kind == "string":
            yield SqlToken(TokenKind.STRING, text[text.index("'") + 1 : -1].replace("''", "'")), start, position
        elif kind == "quoted":
            yield SqlToken(TokenKind.QUOTED, text[text.index('"') + 1 : -1].replace('""', '"')), start, position
        else:
            yield SqlToken(TokenKind(kind or "symbol"), text.lower()), start, position


def _unescape(match: re.Match[str]) -> str:
    hexadecimal, octal, short, long, other = match.groups()
    if hexadecimal or octal:
        return chr(int(hexadecimal, 16) if hexadecimal else int(octal, 8) & 0xFF)
    if short or long:
        return chr(min(int(short or long, 16), _MAX_CODE_POINT)).encode(errors="replace").decode("latin-1")
    if other is not None:
        return _CONTROL_CHARACTERS.get(other, other)
    return "'" if match.group() == "''" else ""


def find_comment_end(sql: str, position: int) -> int:
    """Return the end of the possibly nested block comment that is open at `position`."""
    depth = 1
    while depth:
        delimiter = _COMMENT_DELIMITER.search(sql, position)
        if delimiter is None:
            return len(sql)
        depth += 1 if delimiter.group() == "/*" else -1
        position = delimiter.end()
    return position


def get_text_after(sql: bytes, word: str) -> bytes:
    """Return the text after the first unquoted occurrence of a lower-case keyword; empty if there is none."""
    return next(
        (sql[end:] for token, _, end in tokenize(sql.decode("latin-1")) if token == (TokenKind.WORD, word)), b""
    )


def remove_literals(sql: str) -> str:
    """Return a statement on one line, without comments and with ``?`` for each constant. It may be truncated.

    The result ends at a backslash before a quote, whose meaning depends on ``standard_conforming_strings``.
    """
    text = re.split(r"\\(?:'|\Z)", sql, maxsplit=1)[0].rstrip("\\").encode(errors="replace").decode("latin-1")
    parts = (
        " " if token is None else "?" if token.kind in (TokenKind.STRING, TokenKind.NUMBER) else text[start:end]
        for token, start, end in tokenize(text)
    )
    return " ".join("".join(parts).encode("latin-1").decode(errors="replace").split())


def split_statements(sql: bytes) -> tuple[Statement, ...]:
    """Split a simple query into the non-empty statements for which the server sends CommandComplete."""
    return _split_cached(strip_tags(sql)) if len(sql) <= LONG_SQL_BYTES else _split(sql)


def _split(sql: bytes) -> tuple[Statement, ...]:
    text = sql.decode("latin-1")
    statements: list[Statement] = []
    tokens: list[SqlToken] = []
    begin, depth, atomic = 0, 0, 0
    for token, start, end in tokenize(text):
        if token is None:
            continue
        if token == (TokenKind.SYMBOL, ";") and depth <= 0 and not atomic:
            if tokens:
                statements.append(Statement(text[begin:start], tuple(tokens)))
            tokens, begin, depth = [], end, 0
            continue
        if token.kind is TokenKind.SYMBOL:
            depth += (token.text in "([") - (token.text in ")]")
        elif token.kind is TokenKind.WORD:
            atomic = _update_atomic_depth(atomic, token.text, tokens)
        tokens.append(token)
    if tokens:
        statements.append(Statement(text[begin:], tuple(tokens)))
    return tuple(statements)


_split_cached = lru_cache(maxsize=512)(_split)


def _update_atomic_depth(depth: int, word: str, preceding: Sequence[SqlToken]) -> int:
    """Track nesting in `BEGIN ATOMIC ... END`, where a semicolon does not end the statement."""
    if word == "atomic" and preceding and preceding[-1] == (TokenKind.WORD, "begin"):
        return depth + 1
    if depth and word == "case":
        return depth + 1
    return depth - 1 if depth and word == "end" else depth


class TransactionControl(StrEnum):
    """The effect of a statement on the transaction."""

    BEGIN = "begin"
    COMMIT = "commit"
    ROLLBACK = "rollback"
    SAVEPOINT = "savepoint"
    ROLLBACK_TO = "rollback to"
    RELEASE = "release"
    NON_WRITING = "non_writing"
    OTHER = "other"
    UNKNOWN = "unknown"
    """Any number of statements of any kind, which may begin, commit or roll back transactions."""


_NON_WRITING: Final = frozenset(
    ("set", "show", "reset", "deallocate", "discard", "listen", "unlisten", "close", "fetch")
)
"""DECLARE is excluded because a cursor's query may write."""


def classify_control(statement: Statement) -> TransactionControl:
    first, second = statement.word(0), statement.word(1)
    if first == "begin" or (first == "start" and second == "transaction"):
        return TransactionControl.BEGIN
    if first in ("commit", "end"):
        return TransactionControl.OTHER if second == "prepared" else TransactionControl.COMMIT
    if first == "prepare":
        return TransactionControl.COMMIT if second == "transaction" else TransactionControl.NON_WRITING
    if first in ("rollback", "abort"):
        if second == "prepared":
            return TransactionControl.OTHER
        to = statement.word(2) if second in ("work", "transaction") else second
        return TransactionControl.ROLLBACK_TO if to == "to" else TransactionControl.ROLLBACK
    if first == "savepoint":
        return TransactionControl.SAVEPOINT
    if first == "release":
        return TransactionControl.RELEASE
    return TransactionControl.NON_WRITING if first in _NON_WRITING else TransactionControl.OTHER


def get_savepoint_name(statement: Statement) -> str:
    """Return the name in SAVEPOINT, RELEASE or ROLLBACK TO."""
    return statement.name(len(statement.tokens) - 1)
