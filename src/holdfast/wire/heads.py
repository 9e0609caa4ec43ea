"""What is looked at in every message: head and words. The compiled proxy has other bodies for it: `heads.pxd`."""

from __future__ import annotations

import struct

header = struct.Struct("!BI").unpack_from
"""``header(data, position)``: type and length of the message that begins there; the length counts itself."""

find = bytes.find
"""``find(data, byte, start, end)``: where that one byte is first; -1: nowhere."""


def cut(data: bytes, start: int, end: int) -> bytes:
    """What is between the two; the caller knows that they are in order and within it."""
    return data[start:end]


has = bytes.startswith
"""``has(data, word, start)``: whether that word is there."""


def renamed(data: bytes, message_at: int, name_at: int, name_end: int, name: bytes) -> bytes:
    """A batch in which something in the message at ``message_at`` has another name."""
    _, length = header(data, message_at)
    told = struct.pack("!I", length + len(name) - (name_end - name_at))
    return data[: message_at + 1] + told + data[message_at + 5 : name_at] + name + data[name_end:]


WORDS = (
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


def may_have_word(text: bytes) -> bool:
    """Whether one of `WORDS` is in it, in upper or lower case; the compiled body may say so of a text that has none."""
    words = text.lower().decode("latin-1")  # to look for bytes in bytes takes ten times as long
    return (
        "temp" in words
        or "execute" in words
        or "advisory" in words
        or "set_config" in words
        or "deallocate" in words
        or "database" in words
        or "holdfast" in words
        or "snapshot" in words
        or "setseed" in words
        or "currval" in words
        or "lastval" in words
    )


SHAPES = 4096


def hash_shape(data: bytes, start: int) -> int:
    """Hash the text from ``start`` on, ignoring the numbers in it, to a value below `SHAPES`."""
    return hash(data[start:].translate(None, b"\0-./0123456789")) & 4095
