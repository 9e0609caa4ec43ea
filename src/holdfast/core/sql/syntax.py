"""The settings that change where PostgreSQL ends a token: ``client_encoding`` and ``standard_conforming_strings``.

The server converts a text to the database encoding before it reads it. In some client encodings, the second byte of a
character can have the value of a backslash or a bracket (PostgreSQL manual, "Character Set Support").
"""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import Final, NamedTuple


class Encoding(Enum):
    """A group of client encodings in which the same bytes stand for ASCII characters."""

    ASCII_SAFE = auto()
    """UTF8, and every other encoding that a database can have."""
    SHIFT_JIS = auto()
    """SJIS and SHIFT_JIS_2004, in which the bytes 0xA1 to 0xDF are whole characters."""
    DOUBLE_BYTE = auto()
    """BIG5, GBK, UHC, JOHAB and GB18030, whose characters of four bytes are read as two pairs."""


class Syntax(NamedTuple):
    """The settings with which a text is read."""

    encoding: Encoding = Encoding.ASCII_SAFE
    standard_conforming_strings: bool = True


STANDARD: Final = Syntax()
SYNTAX_PARAMETERS: Final = ("client_encoding", "standard_conforming_strings")

_PUNCTUATION: Final = rb"[:-@\[-^`{-~]"
"""The possible second bytes that would not continue an identifier."""
_AFFECTED_BY_ENCODING: Final = re.compile(rb"%b(?<=[\x80-\xff].)" % _PUNCTUATION)
_UP_TO_FIRST_BYTE: Final = {
    Encoding.SHIFT_JIS: rb"(?<![\x80-\xff])(?>(?:[\xa1-\xdf]|[\x80-\xff]{2})*)[\x80-\xff]",
    Encoding.DOUBLE_BYTE: rb"(?<![\x80-\xff])(?>(?:[\x80-\xff]{2})*)[\x80-\xff]",
}
"""A run of non-ASCII bytes that ends in the middle of a character."""
_SECOND_BYTE: Final = {
    Encoding.SHIFT_JIS: rb"[@-~]",
    Encoding.DOUBLE_BYTE: rb"[0-9@-~]|(?<=[\xd8-\xf9])[:-?]",  # digits in GB18030; the last range in JOHAB
}
_INVALID: Final = {key: re.compile(rb"%b(?!%b)" % (run, _SECOND_BYTE[key])) for key, run in _UP_TO_FIRST_BYTE.items()}
_MASKED: Final = {key: re.compile(rb"(%b)%b" % (run, _PUNCTUATION)) for key, run in _UP_TO_FIRST_BYTE.items()}
_UNCERTAIN_ESCAPE: Final = re.compile(rb"\\(?<=[\x80-\xff].)\\*+'")
_CONVERTED_TO_ASCII: Final = re.compile(rb"\x81(?:\x5f\\*+'|\xb0(?:[eEbBxX]'|[uU]&|\$))")


def list_syntaxes(sql: bytes) -> list[Syntax]:
    """Return `STANDARD`, followed by each syntax in which the tokens of the text may end elsewhere."""
    syntaxes = [STANDARD]
    if not sql.isascii() and _AFFECTED_BY_ENCODING.search(sql):
        syntaxes += [Syntax(encoding) for encoding, invalid in _INVALID.items() if not invalid.search(sql)]
    if b"\\'" in sql:
        syntaxes += [Syntax(syntax.encoding, standard_conforming_strings=False) for syntax in syntaxes]
    return syntaxes


def depends_on_encoding(sql: bytes, code: bytes) -> bool:
    """Return whether another encoding may change ``code``, the unquoted part of ``sql`` in an ASCII-safe encoding."""
    return bool(_AFFECTED_BY_ENCODING.search(code) or _UNCERTAIN_ESCAPE.search(sql))


def may_depend_on_encoding(piece: bytes, code: bytes) -> bool:
    """Like `depends_on_encoding` and `depends_on_conversion`, for a piece of a text, which rules out no encoding."""
    return not piece.isascii() and (depends_on_encoding(piece, code) or _CONVERTED_TO_ASCII.search(piece) is not None)


def depends_on_conversion(sql: bytes) -> bool:
    """Return whether a quote follows one of two characters of SHIFT_JIS_2004 that are ASCII only in a UTF8 database.

    0x815F becomes a backslash, and 0x81B0 a tilde.
    """
    return _CONVERTED_TO_ASCII.search(sql) is not None and not _INVALID[Encoding.SHIFT_JIS].search(sql)


def mask_second_bytes(sql: bytes, encoding: Encoding) -> bytes:
    """Return a text of the same length in which no part of a multibyte character looks like punctuation."""
    return sql if encoding is Encoding.ASCII_SAFE else _MASKED[encoding].sub(b"\\1\x80", sql)


def depends_on_setting(sql: bytes, name: str) -> bool:
    """Return whether the parameter ``name`` may change the value of a constant or an identifier in the text."""
    if name == "standard_conforming_strings":
        return b"\\" in sql
    return name == "client_encoding" and not sql.isascii()
