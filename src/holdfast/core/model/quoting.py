"""Quoting of names and values that database users choose, for SQL, psql scripts and terminals.

No result contains a control character, so each stays on one line. The SQL forms do not depend on
``standard_conforming_strings``.
"""

import re
from typing import Final

_CONTROLS: Final = r"\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069"
"""C0 and C1 controls except tab and newline, line separators, and characters that reorder bidirectional text."""
_CONTROL: Final = re.compile(rf"[\t\n{_CONTROLS}]")
_TERMINAL_CONTROL: Final = re.compile(rf"[{_CONTROLS}\ud800-\udfff]")
_SHORT_ESCAPES: Final = {"\n": r"\n", "\r": r"\r", "\t": r"\t"}


def quote_identifier(*parts: str) -> str:
    """Return an SQL identifier, qualified if there are several parts."""
    return ".".join(map(_quote_part, parts))


def quote_literal(value: str | None) -> str:
    """Return an SQL string constant, or NULL."""
    if value is None:
        return "NULL"
    text = value.replace("'", "''")
    escaped = _CONTROL.sub(_escape, text.replace("\\", "\\\\"))
    return f"'{text}'" if escaped == text else f"E'{escaped}'"


def quote_regclass(*parts: str) -> str:
    """Return a string constant with a relation's name for ``regclass``, which does not accept ``U&`` identifiers."""
    return quote_literal(".".join('"' + part.replace('"', '""') + '"' for part in parts))


def build_text_expression(expression: str) -> str:
    """Return SQL for a value as its type's output function prints it. A cast to text could be the user's own."""
    return f'CASE WHEN pg_catalog.num_nulls({expression}) = 0 THEN pg_catalog.concat({expression}) END COLLATE "C"'


def format_comment(text: str) -> str:
    """Return an SQL comment of one line."""
    return f"-- {_CONTROL.sub(_escape, text)}"


def format_name(*parts: str) -> str:
    """Return a dotted name for reports and options. Only parts that would make it ambiguous are quoted."""
    return ".".join(_quote_part(p) if "." in p or '"' in p or _CONTROL.search(p) else p for p in parts)


def escape_for_terminal(text: str) -> str:
    """Replace everything but tab and newline that a terminal would interpret."""
    return _TERMINAL_CONTROL.sub(_escape, text)


def replace_controls(text: str) -> str:
    """Replace what `escape_for_terminal` escapes by spaces, which is fast however many there are."""
    return _TERMINAL_CONTROL.sub(" ", text)


def _quote_part(name: str) -> str:
    text = name.replace('"', '""')
    if _CONTROL.search(text) is None:
        return f'"{text}"'
    return 'U&"' + _CONTROL.sub(lambda match: f"\\{ord(match[0]):04x}", text.replace("\\", "\\\\")) + '"'


def _escape(match: re.Match[str]) -> str:
    return _SHORT_ESCAPES.get(match[0]) or f"\\u{ord(match[0]):04x}"


def shorten(text: str, length_max: int) -> str:
    """Return a text of at most ``length_max`` characters, which ends with ``...`` if it was cut."""
    return text if len(text) <= length_max else f"{text[: length_max - 3]}..."
