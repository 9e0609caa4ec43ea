"""Fitting of text and tables to the terminal.

Nothing is shortened, and neither a word nor a backquoted command is divided, so that it still works when copied.
"""

import os
import re
import sys
from collections.abc import Collection, Iterator, Sequence

UNLIMITED = sys.maxsize
_WORD = re.compile(r"( *)((?:`[^`]*`|[^ ])+)")
_COLUMN_GAP = re.compile(r"(?<=\S)  +")
_HANGING_INDENT = 4


def get_width(*, err: bool = False) -> int:
    """Return ``COLUMNS``, or else the width of the terminal, or `UNLIMITED` if the output is redirected."""
    columns = os.environ.get("COLUMNS", "")
    if columns.isdecimal() and int(columns):
        return int(columns)
    try:
        return os.get_terminal_size((sys.stderr if err else sys.stdout).fileno()).columns or UNLIMITED
    except OSError, ValueError:
        return UNLIMITED


def wrap_text(text: str, width: int) -> str:
    """Break long lines. They continue under their last column, if that leaves enough space, or else indented."""
    return "\n".join(part for line in text.split("\n") for part in _wrap_line(line, width))


def _wrap_line(line: str, width: int) -> Iterator[str]:
    if len(line) <= width:
        yield line
        return
    columns = [gap.end() for gap in _COLUMN_GAP.finditer(line) if gap.end() <= width // 2]
    indent = max(columns, default=len(line) - len(line.lstrip(" ")) + _HANGING_INDENT)
    current = ""
    for space, word in _WORD.findall(line):
        if len(current + space + word) <= width or len(current + space) <= indent:
            current += space + word
            continue
        yield current
        current = " " * max(2, min(indent, width - len(word))) + word
    yield current


def format_table(rows: Sequence[Sequence[str]], *, right: Collection[int] = (), indent: str = "") -> list[str]:
    """Return the lines of a table whose first row has the headings. ``right`` has the right-aligned columns.

    The columns that do not fit follow in further blocks of ``len(rows)`` lines, which repeat the first column.
    """
    available = get_width() - len(indent)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    gaps = len(widths) - 1
    gap = " " if gaps <= available - sum(widths) < 2 * gaps else "  "
    blocks = [[0]]
    for column in range(1, len(widths)):
        used = sum(widths[earlier] + len(gap) for earlier in blocks[-1])
        if column > 1 and used + widths[column] > available:
            blocks.append([0])
        blocks[-1].append(column)
    return [
        indent + gap.join(row[c].rjust(widths[c]) if c in right else row[c].ljust(widths[c]) for c in block).rstrip()
        for block in blocks
        for row in rows
    ]
