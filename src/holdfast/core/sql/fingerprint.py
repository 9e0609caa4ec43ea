"""Fingerprints, which identify statements that differ only in their literals.

White space, comments, letter case, literals, parameters and the lengths of value lists are ignored. Without a parser,
TRUE, FALSE, NULL and DEFAULT count as literals only in lists, and a sign counts as part of a number only where it
cannot be a binary operator.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from holdfast.core.model.quarantine import FINGERPRINT_DIGITS
from holdfast.core.sql.lexer import SqlToken, TokenKind, TransactionControl, classify_control, split_standard
from holdfast.core.sql.script import analyze
from holdfast.core.sql.sqlcommenter import strip_tags

READ_BYTES_MAX: Final = 4096
"""Statements that differ only after this many bytes have the same fingerprint."""
TEXT_LENGTH_MAX: Final = 200
"""Limit for the display text. It does not affect the ID."""

_LITERALS: Final = (TokenKind.STRING, TokenKind.NUMBER, TokenKind.PARAMETER)
_NOT_DATA_COMMANDS: Final = (b"commit", b"rollback", b"fetch")
_WORD_LITERALS: Final = ("true", "false", "null", "default")
_BEFORE_LITERAL: Final = ("", "(", ",", "[")
_BEFORE_SIGN: Final = frozenset(
    (
        *("", "(", ",", "[", "=", "<", ">", "+", "-", "*", "/", "%", "|", ";"),
        *("select", "where", "and", "or", "not", "in", "between", "like", "limit", "offset", "when", "then", "else"),
        *("returning", "set", "by", "on", "values", "return", "is", "from", "to"),
    )
)
"""Tokens after which a sign is unary."""
_MANTISSA: Final = re.compile(r"[\d._]+e\Z")
_LIST: Final = re.compile(r"\?(?: , \?)+")
_ROWS: Final = re.compile(r"\( \? \)(?: , \( \? \))+")
_TRUNCATED_LIST: Final = re.compile(r"(?: ,)?(?: \((?: \?)?)?(?: ,)?\Z")
_REDUNDANT_SPACE: Final = re.compile(r" (?=[,);.\]])|(?<=[(.\[]) |(?<=:) (?=:)|(?<=[^:]) (?=: :)|(?<=: :) ")


class Fingerprint(NamedTuple):
    """A hexadecimal ID and the normalized text for display."""

    id: str
    text: str


def fingerprint(sql: bytes) -> Fingerprint:
    """Return the fingerprint of a client's text. Only its first `READ_BYTES_MAX` bytes count."""
    return _fingerprint(strip_tags(sql)[: READ_BYTES_MAX + 1])


@lru_cache(maxsize=512)
def _fingerprint(sql: bytes) -> Fingerprint:
    normalized = _normalize(sql)
    text = _REDUNDANT_SPACE.sub("", normalized)
    if len(text) > TEXT_LENGTH_MAX:
        text = text[: TEXT_LENGTH_MAX - 1] + "…"
    return Fingerprint(hashlib.sha256(normalized.encode("latin-1")).hexdigest()[:FINGERPRINT_DIGITS], text)


@lru_cache(maxsize=512)
def has_data_statement(sql: bytes) -> bool:
    """Return whether `sql` contains anything other than transaction control and session commands."""
    return any(
        classify_control(statement) is TransactionControl.OTHER and statement.head[0] not in _NOT_DATA_COMMANDS
        for statement in analyze(sql[:READ_BYTES_MAX]).possible_statements
    )


def _normalize(sql: bytes) -> str:
    is_truncated = len(sql) > READ_BYTES_MAX
    is_readable = not is_truncated and analyze(sql).is_known
    statements = analyze(sql).statements if is_readable else split_standard(sql[:READ_BYTES_MAX])
    words = [word for statement in statements for word in (*_normalize_tokens(statement.tokens), ";")][:-1]
    if is_truncated:
        words = words[:-1]  # the last token may be incomplete
    joined = _ROWS.sub("( ? )", _LIST.sub("?", " ".join(words)))
    return _TRUNCATED_LIST.sub("", joined) if is_truncated else joined


def _normalize_tokens(tokens: tuple[SqlToken, ...]) -> Iterator[str]:
    previous = ""
    sign = ""
    before_sign = ""
    in_exponent = False
    for index, token in enumerate(tokens):
        if index and token.kind is tokens[index - 1].kind is TokenKind.STRING:
            continue  # with a new line between them, they would be one token
        word = token.text
        if in_exponent:
            in_exponent = token.kind is TokenKind.SYMBOL and word in "+-"
            if in_exponent or token.kind is TokenKind.NUMBER:
                continue
        is_literal = token.kind in _LITERALS or (
            token.kind is TokenKind.WORD and word in _WORD_LITERALS and previous in _BEFORE_LITERAL
        )
        if sign:
            if not is_literal or before_sign not in _BEFORE_SIGN:
                yield sign
            sign = ""
        if is_literal:
            in_exponent = token.kind is TokenKind.NUMBER and _MANTISSA.match(word) is not None
            word = "?"
        elif token.kind is TokenKind.QUOTED:
            word = f'"{word}"'
        elif token.kind is TokenKind.SYMBOL and word in "+-":
            sign = word
            before_sign = previous
            previous = word
            continue
        yield word
        previous = word
    if sign:
        yield sign


def has_proxy_mark(sql: str) -> bool:
    """Return whether a statement has the comment with which a proxy marks its own. A client can imitate it."""
    return re.match(r"\s*+\w++ /\* holdfast \*/", sql) is not None
