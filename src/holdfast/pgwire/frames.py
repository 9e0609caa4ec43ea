"""Cutting a byte stream into messages of one type byte, a length and a body."""

from __future__ import annotations

import struct
from typing import Final

from holdfast.model.errors import ProtocolViolationError

Frame = tuple[int, int, int]
"""Type byte, start and end of one message in the buffer it was cut from; the body begins at ``start + 5``."""

HEADER_BYTES: Final = 5
CONTINUED: Final = 0
"""The type of a piece that continues a message whose head was handed out before."""

BUFFERED_BYTES_MAX: Final = 256 * 1024
"""A message up to this size is handed out whole, so that what is forwarded never ends inside of one."""

FRAME_BYTES_MAX: Final = 0x3FFFFFFF
"""PostgreSQL's own limit of a message (PQ_LARGE_MESSAGE_LIMIT, MaxAllocSize - 1)."""

_HEADER = struct.Struct("!BI")


class FrameDecoder:
    """Cuts one direction of a connection into messages.

    Types in ``passable`` that are larger than ``WHOLE_BYTES_MAX`` are handed out in pieces (the first with its type,
    the others as ``CONTINUED``); everything else only once it is complete.
    """

    __slots__ = ("_buffer", "_needed_bytes", "_remaining_bytes", "_size_max", "_streamable")

    def __init__(self, streamable: frozenset[int] = frozenset(), size_max: int = FRAME_BYTES_MAX) -> None:
        self._streamable = streamable
        self._size_max = size_max
        self._buffer = bytearray()
        self._needed_bytes = 0
        self._remaining_bytes = 0

    @property
    def inside_frame(self) -> bool:
        """Whether a message was handed out whose end has not come yet."""
        return self._remaining_bytes > 0

    @property
    def is_empty(self) -> bool:
        """Whether nothing is kept and no message is half handed out."""
        return not (self._buffer or self._remaining_bytes)

    @property
    def buffered_bytes(self) -> int:
        """How many bytes wait for more, or to be handed out again."""
        return len(self._buffer)

    def feed(self, data: bytes) -> tuple[bytes, list[Frame]]:
        """Take more bytes; returns a buffer and the messages in it. Raises ProtocolViolation on an absurd length."""
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._needed_bytes:
                return b"", []
            data = bytes(self._buffer)
            self._buffer = bytearray()
        frames: list[Frame] = []
        position = 0
        size = len(data)
        if self._remaining_bytes and size:
            position = min(self._remaining_bytes, size)
            self._remaining_bytes -= position
            frames.append((CONTINUED, 0, position))
        unpack = _HEADER.unpack_from
        while size - position >= HEADER_BYTES:
            kind, length = unpack(data, position)
            if not 4 <= length <= self._size_max:
                raise ProtocolViolationError(
                    f"a message of type {format_message_type(kind)} claims a length of {length} bytes"
                )
            end = position + 1 + length
            if end > size:
                if length > BUFFERED_BYTES_MAX and kind in self._streamable:
                    frames.append((kind, position, size))
                    self._remaining_bytes = end - size
                    return data, frames
                self._buffer_partial(data, position, end - position)
                return data, frames
            frames.append((kind, position, end))
            position = end
        if position < size:
            self._buffer_partial(data, position, HEADER_BYTES)
        return data, frames

    def peek(self, data: bytes) -> tuple[bytes, list[Frame]]:
        """Return what `feed` would return, without consuming anything."""
        if len(self._buffer) + len(data) < self._needed_bytes and self._buffer:
            return b"", []
        copy = FrameDecoder(self._streamable, self._size_max)
        copy._remaining_bytes = self._remaining_bytes
        return copy.feed(bytes(self._buffer) + data)

    def _buffer_partial(self, data: bytes, position: int, needed: int) -> None:
        self._buffer += data[position:]
        self._needed_bytes = needed

    def push_back(self, data: bytes) -> None:
        """Take back what the last `feed` handed out from some message on, up to the end of the last one."""
        self._buffer[:0] = data
        self._needed_bytes = 0
        self._remaining_bytes = 0

    def append(self, data: bytes) -> None:
        """Take more bytes without cutting them; a later ``feed(b"")`` does."""
        self._buffer += data
        self._needed_bytes = 0


def format_message_type(kind: int) -> str:
    """A type byte for a human."""
    return repr(chr(kind)) if 32 < kind < 127 else f"0x{kind:02x}"
