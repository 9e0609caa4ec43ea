"""SQL lexer: tokens, statement boundaries and transaction control commands, for a given `Syntax`.

It follows the PostgreSQL manual, "Lexical Structure". `scan` alone recognizes comments and quotes. Statement boundaries
need nothing more, and the tokens between them are computed on demand. For a client's text, whose syntax is not certain,
use `script`.

Text is decoded as Latin-1, which preserves the bytes of any client encoding.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple

from holdfast.core.sql.syntax import STANDARD, Encoding, Syntax, depends_on_encoding, mask_second_bytes

LONG_SQL_BYTES: Final = 4096
"""Size above which callers avoid `Statement.tokens`, which takes 1 s and 30 MB of memory per megabyte."""

_NAME_BYTE: Final = rb"[\w$\x80-\xff]"
_OPENING: Final = re.compile(
    rb"""'|"|--[^\n\r]*+|/\*|\$(?<!%b\$)(?:[A-Za-z_\x80-\xff][\w\x80-\xff]*+)?\$""" % _NAME_BYTE
)
_PREFIX: Final = re.compile(rb"""(?<!%b)(?:[uU]&['"]|[eEbBxXnN]')\Z""" % _NAME_BYTE)
_CONTINUATION: Final = rb"'(?>(?:[ \t\f\v]|--[^\n\r]*+)*)[\n\r](?>(?:\s|--[^\n\r]*+[\n\r])*)'"
"""A quote, a new line and a quote, which continue a string constant."""
_NEXT_VALUE: Final = rb"'(?>(?:[\s,\d.]++|\)\s*+,\s*+\(|null|NULL)*)'"
"""The text between two string constants in a list of rows."""
_STRING_REST: Final = {
    (has_escapes, is_joined): re.compile(rb"(?>(?:%b|%b|%b)*)'" % (content, joint, _CONTINUATION), re.DOTALL)
    for has_escapes, content in ((False, rb"[^']++"), (True, rb"[^'\\]++|\\."))
    for is_joined, joint in ((False, b"''"), (True, _NEXT_VALUE))
}
_IDENTIFIER_REST: Final = re.compile(rb'(?>(?:[^"]++|"")*)"')
_COMMENT_DELIMITER: Final = re.compile(rb"/\*|\*/")
_UNQUOTED_TOKEN: Final = re.compile(
    rb"(?P<space>\s++)|(?P<word>[A-Za-z_\x80-\xff]%b*+)|(?P<parameter>\$\d++)" % _NAME_BYTE
    + rb"|(?P<number>0[xXoObB][\da-fA-F_]++|\.?\d[\d_.]*+(?:[eE](?:\d[\d_]*+|(?=[-+]\d)))?)|(?P<symbol>.)"
)
_QUOTE_PAIR: Final = re.compile(rb"''|%b" % _CONTINUATION)
_ESCAPE: Final = re.compile(
    rb"\\(?:x(?P<hex>[\da-fA-F]{1,2})|(?P<octal>[0-7]{1,3})|(?P<point>u[\da-fA-F]{4}|U[\da-fA-F]{8})|(?P<other>.))|"
    + _QUOTE_PAIR.pattern,
    re.DOTALL,
)
_UNICODE_ESCAPE: Final = re.compile(rb"\\(?:(?P<point>[\da-fA-F]{4}|\+[\da-fA-F]{6})|(?P<other>\\))")
_MAX_CODE_POINT: Final = 0x10FFFF
_CONTROL_CHARACTERS: Final = {b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t"}
_TO_NAME: Final = re.sub(rb"\W", b"\x80", bytes(range(256)))
_HEAD: Final = re.compile(rb"\s*+(%b++|\S?)" % _NAME_BYTE * 3)
_ROUTINE: Final = re.compile(rb"\s*+create\s++(?:or\s++replace\s++)?(?:function|procedure)(?!%b)" % _NAME_BYTE)
_BODY_START: Final = re.compile(rb"[()]|(?<![a-z_$\x80-\xff])begin\s++atomic(?!%b)" % _NAME_BYTE)
_BODY_END: Final = re.compile(rb"\s*+end(?!%b)" % _NAME_BYTE)


class SpanKind(Enum):
    """A kind of text in which punctuation has no meaning."""

    COMMENT = auto()
    IDENTIFIER = auto()
    STRING = auto()
    DOLLAR_STRING = auto()


class Span(NamedTuple):
    """A comment, quoted identifier or string constant. The offsets include its delimiters and any prefix."""

    kind: SpanKind
    start: int
    end: int
    content_start: int
    content_end: int
    is_terminated: bool


class TokenKind(StrEnum):
    """The lexical class of a token."""

    WORD = "word"
    QUOTED = "quoted"
    STRING = "string"
    PARAMETER = "parameter"
    NUMBER = "number"
    SYMBOL = "symbol"
    UNKNOWN = "unknown"
    """The only token of a text that cannot be read."""


class SqlToken(NamedTuple):
    """A token. Words are in lower case; strings and quoted identifiers are unquoted."""

    kind: TokenKind
    text: str


_TOKEN_KINDS: Final[dict[str | None, TokenKind]] = {kind.value: kind for kind in TokenKind}


def scan(sql: bytes, syntax: Syntax = STANDARD, *, joins_values: bool = False) -> Iterator[Span]:
    """Yield the comments, quoted identifiers and string constants of a text.

    With ``joins_values``, a run of constants is one span, even across rows. That keeps a large INSERT cheap.
    """
    masked = mask_second_bytes(sql, syntax.encoding)
    position = 0
    while (opening := _OPENING.search(masked, position)) is not None:
        start, content = opening.span()
        delimiter = sql[start:content]
        closing_size = len(delimiter)
        if delimiter in (b"'", b'"'):
            if prefix := _PREFIX.search(masked, max(position, start - 2), content):
                start = prefix.start()
            if delimiter == b"'":
                kind = SpanKind.STRING
                pattern = _STRING_REST[_has_escapes(sql[start:content], syntax), joins_values and not prefix]
            else:
                kind = SpanKind.IDENTIFIER
                pattern = _IDENTIFIER_REST
            rest = pattern.match(masked, content)
            closing = rest.end() - 1 if rest else -1
        elif delimiter.startswith(b"$"):
            kind = SpanKind.DOLLAR_STRING
            closing = sql.find(delimiter, content)
        elif delimiter == b"/*":
            kind = SpanKind.COMMENT
            closing = _find_comment_closing(sql, content)
        else:
            kind = SpanKind.COMMENT
            closing = content
            closing_size = 0
            content = start + len(b"--")
        if closing < 0:
            yield Span(kind, start, len(sql), content, len(sql), False)
            return
        position = closing + closing_size
        yield Span(kind, start, position, content, closing, True)


def _has_escapes(opening: bytes, syntax: Syntax) -> bool:
    """Return whether a backslash is an escape character after the prefix and quote ``opening``."""
    if opening in (b"'", b"n'", b"N'"):
        return not syntax.standard_conforming_strings
    return opening in (b"e'", b"E'")


def _find_comment_closing(sql: bytes, position: int) -> int:
    """Return the offset of the delimiter that closes the block comment that is open at ``position``, or -1."""
    depth = 1
    for delimiter in _COMMENT_DELIMITER.finditer(sql, position):
        depth += 1 if delimiter.group() == b"/*" else -1
        if not depth:
            return delimiter.start()
    return -1


def unquote(sql: bytes, span: Span, syntax: Syntax = STANDARD) -> bytes:
    """Return the value of a string constant or quoted identifier. Unicode escapes become UTF-8; UESCAPE is ignored."""
    value = sql[span.content_start : span.content_end]
    opening = sql[span.start : span.content_start]
    if span.kind is SpanKind.IDENTIFIER:
        value = value.replace(b'""', b'"')
    elif span.kind is SpanKind.STRING:
        value = _replace_escapes(_ESCAPE if _has_escapes(opening, syntax) else _QUOTE_PAIR, value, syntax)
    return _replace_escapes(_UNICODE_ESCAPE, value, syntax) if opening[1:2] == b"&" else value


def _replace_escapes(pattern: re.Pattern[bytes], value: bytes, syntax: Syntax) -> bytes:
    parts: list[bytes] = []
    position = 0
    for match in pattern.finditer(mask_second_bytes(value, syntax.encoding)):
        parts += (value[position : match.start()], _decode_escape(match))
        position = match.end()
    return b"".join(parts) + value[position:]


def _decode_escape(escape: re.Match[bytes]) -> bytes:
    match escape.lastgroup:
        case "hex":
            return bytes((int(escape["hex"], 16),))
        case "octal":
            return bytes((int(escape["octal"], 8) & 0xFF,))
        case "point":
            return chr(min(int(escape["point"].lstrip(b"uU"), 16), _MAX_CODE_POINT)).encode(errors="replace")
        case "other":
            return _CONTROL_CHARACTERS.get(escape["other"], escape["other"])
    return b"'" if escape.group() == b"''" else b""


def tokenize(text: str, syntax: Syntax = STANDARD) -> Iterator[tuple[SqlToken | None, int, int]]:
    """Yield each token with its start and end. White space and comments yield None."""
    sql = text.encode("latin-1")
    masked = mask_second_bytes(sql, syntax.encoding)
    lowered = sql.lower().decode("latin-1")
    position = 0
    for span in (*scan(sql, syntax), None):
        for match in _UNQUOTED_TOKEN.finditer(masked, position, len(sql) if span is None else span.start):
            start, end = match.span()
            kind = _TOKEN_KINDS.get(match.lastgroup)
            yield None if kind is None else SqlToken(kind, lowered[start:end]), start, end
        if span is None:
            return
        position = span.end
        if span.kind is SpanKind.COMMENT:
            yield None, span.start, span.end
        else:
            kind = TokenKind.QUOTED if span.kind is SpanKind.IDENTIFIER else TokenKind.STRING
            yield SqlToken(kind, unquote(sql, span, syntax).decode("latin-1")), span.start, span.end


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


class Statement:
    """One statement without its semicolon. ``code`` is its part of `Reading.code`."""

    __slots__ = ("_tokens", "code", "sql", "syntax")

    def __init__(self, sql: bytes, code: bytes, syntax: Syntax, tokens: tuple[SqlToken, ...] | None = None) -> None:
        self.sql = sql
        self.code = code
        self.syntax = syntax
        self._tokens = tokens

    @property
    def text(self) -> str:
        return self.sql.decode("latin-1")

    @property
    def tokens(self) -> tuple[SqlToken, ...]:
        """The tokens without comments."""
        if self._tokens is None:
            self._tokens = tuple(token for token, _, _ in tokenize(self.text, self.syntax) if token is not None)
        return self._tokens

    @property
    def head(self) -> tuple[bytes, ...]:
        """The first three words or punctuation marks of `code`, padded with empty ones. This needs no `tokens`."""
        match = _HEAD.match(self.code)
        assert match is not None
        return match.groups()

    @property
    def compact_code(self) -> bytes:
        """`code` without quotes, and with one space between words."""
        return b" ".join(self.code.replace(b"'", b" ").replace(b'"', b" ").split())

    @property
    def has_uncertain_strings(self) -> bool:
        """True if the value of a string constant may depend on ``standard_conforming_strings`` or on UESCAPE."""
        if b"uescape" in self.code:
            return True
        strings = (span for span in scan(self.sql, self.syntax) if span.kind is SpanKind.STRING)
        return any(self.sql[span.start] in b"'nN" and b"\\" in self.sql[span.start : span.end] for span in strings)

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

    def get_part_after(self, word: bytes) -> Statement:
        """Return what follows the first unquoted occurrence of a lower-case keyword; empty if there is none."""
        words = re.finditer(rb'"[^"]*+"|%b++' % _NAME_BYTE, self.code)
        end = next((match.end() for match in words if match.group() == word), len(self.sql))
        return Statement(self.sql[end:], self.code[end:], self.syntax)


class Reading:
    """A text as the server reads it with one syntax."""

    __slots__ = ("_has_backslash_quote", "_is_terminated", "code", "has_unicode_names", "sql", "syntax")

    def __init__(self, sql: bytes, syntax: Syntax = STANDARD) -> None:
        self.sql = sql
        self.syntax = syntax
        self.has_unicode_names = False
        """True if an identifier has the prefix ``U&``, so that neither the text nor `code` shows its name."""
        self._is_terminated = True
        self._has_backslash_quote = False  # in a constant to which standard_conforming_strings applies
        masked = mask_second_bytes(sql, syntax.encoding)
        parts: list[bytes] = []
        position = 0
        for span in scan(sql, syntax, joins_values=True):
            size = span.end - span.start
            if span.kind is SpanKind.IDENTIFIER:
                self.has_unicode_names |= span.content_start > span.start + 1
                shown = b'"%b"' % masked[span.content_start : span.content_end].translate(_TO_NAME)
            else:
                shown = b"" if span.kind is SpanKind.COMMENT else b"'"
            if sql[span.start] in b"'nN" and sql.find(b"\\'", span.start, span.end) >= 0:
                self._has_backslash_quote = True
            parts += (masked[position : span.start], shown[:size].ljust(size))
            position = span.end
            self._is_terminated = span.is_terminated
        parts.append(masked[position:])
        self.code = b"".join(parts).lower()
        """The text in lower case, with the same offsets, for searches that must find neither comments nor data.

        Comments are blank. A string constant, or a run of constants, is one quote and blanks. In a quoted identifier,
        0x80 replaces everything but ASCII letters, digits and underscores.
        """

    @property
    def is_malformed(self) -> bool:
        """True if the server certainly reports a syntax error, which it does before it executes any statement."""
        return not self._is_terminated or b"\\" in self.code or _count_open_brackets(self.code) != 0

    def holds_for(self, syntax: Syntax) -> bool:
        """Return True if another syntax certainly gives the same `code`. This is cheaper than a second reading."""
        if self._has_backslash_quote and syntax.standard_conforming_strings != self.syntax.standard_conforming_strings:
            return False
        if syntax.encoding is self.syntax.encoding:
            return True
        return self.syntax.encoding is Encoding.ASCII_SAFE and not depends_on_encoding(self.sql, self.code)

    def split(self) -> tuple[Statement, ...]:
        """Return the non-empty statements, for each of which the server sends CommandComplete."""
        statements: list[Statement] = []
        begin = end = brackets = bodies = 0
        for part in self.code.split(b";"):
            end += len(part)
            if end < len(self.code):
                bodies = _count_open_bodies(part, bodies)
                brackets = max(0, brackets + _count_open_brackets(part))  # CREATE RULE has statements in parentheses
            if end == len(self.code) or brackets + bodies == 0:
                code = self.code[begin:end]
                if code and not code.isspace():
                    statements.append(Statement(self.sql[begin:end], code, self.syntax))
                begin = end + 1
            end += 1
        return tuple(statements)


def _count_open_brackets(code: bytes) -> int:
    return code.count(b"(") + code.count(b"[") - code.count(b")") - code.count(b"]")


def _count_open_bodies(code: bytes, count: int) -> int:
    """Return the nesting of BEGIN ATOMIC after ``code``, which has no semicolon, given the nesting before it.

    All three keywords can also be column labels. A body begins only outside the parentheses of a routine's definition,
    and ends only where a statement could begin.
    """
    position = 0
    while _ROUTINE.match(code, position):
        depth = 0
        for match in _BODY_START.finditer(code, position):
            if match.group() in (b"(", b")"):
                depth += 1 if match.group() == b"(" else -1
            elif not depth:
                count += 1
                position = match.end()
                break
        else:
            break
    return count - 1 if count and _BODY_END.match(code, position) else count


def split_standard(sql: bytes) -> tuple[Statement, ...]:
    """Split a text that is known to have the standard syntax, or whose meaning decides nothing."""
    return Reading(sql).split()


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


_CONTROLS: Final = {
    b"begin": TransactionControl.BEGIN,
    b"commit": TransactionControl.COMMIT,
    b"end": TransactionControl.COMMIT,
    b"rollback": TransactionControl.ROLLBACK,
    b"abort": TransactionControl.ROLLBACK,
    b"savepoint": TransactionControl.SAVEPOINT,
    b"release": TransactionControl.RELEASE,
    b"": TransactionControl.UNKNOWN,
    **dict.fromkeys(
        (b"set", b"show", b"reset", b"prepare", b"deallocate", b"discard", b"listen", b"unlisten", b"close"),
        TransactionControl.NON_WRITING,
    ),
}
"""Controls by first word. DECLARE, FETCH and MOVE are absent because a cursor's query may write."""

CONTROLS_BY_TAG: Final = {
    b"BEGIN": (TransactionControl.BEGIN,),
    b"START TRANSACTION": (TransactionControl.BEGIN,),
    b"COMMIT": (TransactionControl.COMMIT,),
    b"PREPARE TRANSACTION": (TransactionControl.COMMIT,),
    b"ROLLBACK": (TransactionControl.ROLLBACK, TransactionControl.ROLLBACK_TO, TransactionControl.COMMIT),
}
"""The command tags that change the transaction status, and the statements that can complete with each."""


def classify_control(statement: Statement) -> TransactionControl:
    """Return the effect of a statement on the transaction. PREPARE TRANSACTION counts as a commit."""
    first, second, third = statement.head
    if (first, second) == (b"start", b"transaction"):
        return TransactionControl.BEGIN
    if (first, second, third) == (b"prepare", b"transaction", b"'"):
        return TransactionControl.COMMIT
    if first in (b"commit", b"rollback") and second == b"prepared":
        return TransactionControl.OTHER
    if first == b"rollback" and b"to" in (second, third):
        return TransactionControl.ROLLBACK_TO
    return _CONTROLS.get(first, TransactionControl.OTHER)


def is_chained(statement: Statement) -> bool:
    """Return whether the statement ends a transaction and begins the next."""
    is_end = classify_control(statement) in (TransactionControl.COMMIT, TransactionControl.ROLLBACK)
    return is_end and statement.compact_code.endswith(b" and chain")


def get_savepoint_name(statement: Statement) -> str:
    """Return the name in SAVEPOINT, RELEASE or ROLLBACK TO."""
    return statement.name(len(statement.tokens) - 1)
