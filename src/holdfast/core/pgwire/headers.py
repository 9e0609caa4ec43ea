"""Byte-level primitives of the fast path. Compiled modules use the C versions in `headers.pxd` instead.

The hashes are the same in every process, unlike those of `hash`, so the effects of a collision can be reproduced.
"""

from __future__ import annotations

import re
import struct
from zlib import crc32

read_header = struct.Struct("!BI").unpack_from
"""`read_header(data, position)` returns a message's type and length. The length excludes the type byte."""

find = bytes.find
"""`find(data, byte, start, end)`. The C version supports only a single byte."""


def slice_bytes(data: bytes, start: int, end: int) -> bytes:
    """Return `data[start:end]`. The C version does not check bounds."""
    return data[start:end]


has_prefix_at = bytes.startswith


def replace_name(data: bytes, message_start: int, name_start: int, name_end: int, name: bytes) -> bytes:
    """Replace `data[name_start:name_end]` with `name`, and adjust the length of the enclosing message."""
    _, length = read_header(data, message_start)
    new_length = struct.pack("!I", length + len(name) - (name_end - name_start))
    return data[: message_start + 1] + new_length + data[message_start + 5 : name_start] + name + data[name_end:]


KEYWORDS = (
    "advisory",
    "set_config",
    "deallocate",
    "database",
    "holdfast",
    "execute",
    "temp",
    "snapshot",
    "setseed",
    "currval",
    "lastval",
    "terminate_backend",
    'u&"',
)
"""Words without which a statement always satisfies `fast_batch.is_plain`."""


def may_contain_keyword(text: bytes) -> bool:
    """Return whether the text contains one of `KEYWORDS`, ignoring case. The C version has false positives."""
    lowered = text.lower().decode("latin-1")  # `in` is ten times slower on bytes
    return (
        "temp" in lowered
        or "execute" in lowered
        or "advisory" in lowered
        or "set_config" in lowered
        or "deallocate" in lowered
        or "database" in lowered
        or "holdfast" in lowered
        or "snapshot" in lowered
        or "setseed" in lowered
        or "currval" in lowered
        or "lastval" in lowered
        or "terminate_backend" in lowered
        or 'u&"' in lowered
    )


SHAPE_BUCKETS = 4096
_BLOCK_COMMENT = re.compile(rb"/\*.*?(?:\*/|\Z)", re.DOTALL)


def hash_shape(data: bytes, start: int) -> int:
    """Hash the text from ``start`` on, ignoring numbers and block comments, to a value below `SHAPE_BUCKETS`."""
    return crc32(_BLOCK_COMMENT.sub(b"", data[start:]).translate(None, b"\0-./0123456789")) & 4095


_NOT_HASHED = re.compile(rb"'[^']*'|/\*.*?\*/|--.*?(?:\n|$)|\b\d+", re.DOTALL)
_PUNCTUATION = bytes(byte for byte in range(128) if not chr(byte).isalnum() and chr(byte) not in "_<=>")


def hash_statement(data: bytes, start: int) -> int:
    """Hash the words and comparison operators from ``start`` on to 30 bits, ignoring literals and comments."""
    return crc32(_NOT_HASHED.sub(b"", data[start:]).translate(None, _PUNCTUATION).lower()) & 0x3FFFFFFF
