"""Traffic class hints in a statement's leading or trailing comment.

The forms are `/* holdfast: class=background */` and, as in sqlcommenter (https://google.github.io/sqlcommenter/spec/),
`/*action='report',holdfast_class='background'*/`.
"""

from __future__ import annotations

import re
from typing import Final

from holdfast.core.sql.lexer import scan
from holdfast.core.sql.script import analyze
from holdfast.core.sql.sqlcommenter import split_tags

TEXT_BYTES_MAX: Final = 64 * 1024

_CLASS_COMMENT: Final = re.compile(rb"holdfast:\s*class\s*=\s*([a-z0-9_-]{1,63})\b|holdfast_class='([a-z0-9_-]{1,63})'")


def parse_traffic_class(text: bytes) -> str:
    """Return the class that the statement names, or an empty string."""
    if len(text) > TEXT_BYTES_MAX or b"holdfast" not in text or not _CLASS_COMMENT.search(text):
        return ""
    text, tags = split_tags(text)
    text = text.strip(b" \t\r\n;")
    spans = scan(text, analyze(text).readings[0].syntax, joins_values=True)
    outermost = (span for span in spans if span.start == 0 or span.end == len(text))
    comments = [text[span.start : span.end] for span in outermost if text.startswith(b"/*", span.start)]
    for comment in (*comments, tags):
        if (match := _CLASS_COMMENT.search(comment)) is not None:
            return (match[1] or match[2]).decode()
    return ""
