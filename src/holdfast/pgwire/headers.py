"""What is looked at in every message: head and words. The compiled proxy has other bodies for it: `heads.pxd`."""

from __future__ import annotations

import struct

read_header = struct.Struct("!BI").unpack_from
"""``header(data, position)``: type and length of the message that begins there; the length counts itself."""

find = bytes.find
"""``find(data, byte, start, end)``: where that one byte is first; -1: nowhere."""


def slice_bytes(data: bytes, start: int, end: int) -> bytes:
    """What is between the two; the caller knows that they are in order and within it."""
    return data[start:end]


has_prefix_at = bytes.startswith
"""``has(data, word, start)``: whether that word is there."""


def replace_name(data: bytes, message_start: int, name_start: int, name_end: int, name: bytes) -> bytes:
    """A batch in which something in the message at ``message_at`` has another name."""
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
)
"""What a statement may leave behind in its session, or say to the proxy, needs one of these (`flight.is_plain`)."""


def may_contain_keyword(text: bytes) -> bool:
    """Whether one of `KEYWORDS` is in it, in upper or lower case; the compiled body may say so of a text that has none."""
    lowered = text.lower().decode("latin-1")  # to look for bytes in bytes takes ten times as long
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
    )


SHAPE_BUCKETS = 4096


def hash_shape(data: bytes, start: int) -> int:
    """Hash the text from ``start`` on, ignoring the numbers in it, to a value below `SHAPE_BUCKETS`."""
    return hash(data[start:].translate(None, b"\0-./0123456789")) & 4095
