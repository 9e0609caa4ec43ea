"""Splitting of a byte stream into protocol messages: a type byte, a length and a body."""

from __future__ import annotations

import struct
from typing import Final

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire import headers

Frame = tuple[int, int, int]
"""Type byte, start offset and end offset of a message or a run in a buffer. The body begins at `start + 5`."""

HEADER_BYTES: Final = 5
CONTINUED: Final = 0
"""Pseudo-type of a frame that continues a streamed message."""

BUFFERED_BYTES_MAX: Final = 256 * 1024
"""Messages up to this size are never streamed, so that a lost connection cannot truncate them."""

FRAME_BYTES_MAX: Final = 0x3FFFFFFF
"""PostgreSQL's message size limit (PQ_LARGE_MESSAGE_LIMIT)."""

_HEADER = struct.Struct("!BI")


class FrameDecoder:
    """Decoder for one direction of a connection.

    Messages are returned only when complete, except for `streamable` types larger than `BUFFERED_BYTES_MAX`. These are
    returned in pieces: the first with its type, the rest as `CONTINUED`.

    Consecutive complete messages of one `streamable` type form a *run*, which is returned as one frame, so that bulk
    traffic needs no object for each row. A caller that reads the bodies of such messages must disable `joins_runs`.
    """

    __slots__ = ("_buffer", "_joins_runs", "_needed_bytes", "_remaining_bytes", "_size_max", "_streamable")

    def __init__(
        self, streamable: frozenset[int] = frozenset(), size_max: int = FRAME_BYTES_MAX, *, joins_runs: bool = True
    ) -> None:
        self._joins_runs = joins_runs
        self._streamable = streamable
        self._size_max = size_max
        self._buffer = bytearray()
        self._needed_bytes = 0
        self._remaining_bytes = 0

    @property
    def inside_frame(self) -> bool:
        """True if `feed` has returned the first part of a message and the remaining bytes have not arrived yet."""
        return self._remaining_bytes > 0

    @property
    def is_empty(self) -> bool:
        return not (self._buffer or self._remaining_bytes)

    @property
    def buffered_bytes(self) -> int:
        return len(self._buffer)

    @property
    def incomplete_size_bytes(self) -> int:
        """The size of the message whose beginning `feed` has buffered; 0 if there is none or more was added since."""
        return self._needed_bytes if self._buffer else 0

    @property
    def next_kind(self) -> int | None:
        """The type of the message with which the buffered data begins, if any."""
        return self._buffer[0] if self._buffer and not self._remaining_bytes else None

    def feed(self, data: bytes) -> tuple[bytes, list[Frame]]:
        """Add data, and return a buffer and its frames. Raises `ProtocolViolationError` for an invalid length."""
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
                raise ProtocolViolationError(f"invalid length {length} for message type {format_message_type(kind)}")
            end = position + 1 + length
            if end > size:
                if length > BUFFERED_BYTES_MAX and kind in self._streamable:
                    frames.append((kind, position, size))
                    self._remaining_bytes = end - size
                    return data, frames
                self._buffer_partial(data, position, end - position)
                return data, frames
            if kind in self._streamable and self._joins_runs:
                end = _find_run_end(data, end, kind, self._size_max)
            frames.append((kind, position, end))
            position = end
        if position < size:
            self._buffer_partial(data, position, HEADER_BYTES)
        return data, frames

    def peek(self, data: bytes) -> tuple[bytes, list[Frame]]:
        """Return what `feed` would return, without consuming anything."""
        if len(self._buffer) + len(data) < self._needed_bytes and self._buffer:
            return b"", []
        copy = FrameDecoder(self._streamable, self._size_max, joins_runs=self._joins_runs)
        copy._remaining_bytes = self._remaining_bytes
        return copy.feed(bytes(self._buffer) + data)

    def _buffer_partial(self, data: bytes, position: int, needed: int) -> None:
        self._buffer += data[position:]
        self._needed_bytes = needed

    def push_back(self, data: bytes) -> None:
        """Return the unprocessed trailing frames of the last `feed` to the buffer."""
        self._buffer[:0] = data
        self._needed_bytes = 0
        self._remaining_bytes = 0

    def get_buffered(self) -> bytes:
        return bytes(self._buffer)

    def drop_incomplete(self) -> None:
        """Remove an incomplete message from the end of the buffer, which must begin with a message."""
        position = 0
        while len(self._buffer) - position >= HEADER_BYTES:
            end = position + 1 + _HEADER.unpack_from(self._buffer, position)[1]
            if end > len(self._buffer):
                break
            position = end
        del self._buffer[position:]

    def take(self) -> bytes:
        """Remove and return the buffered data."""
        data = bytes(self._buffer)
        self._buffer = bytearray()
        return data

    def append(self, data: bytes) -> None:
        """Buffer data without decoding it. A later `feed(b"")` decodes it."""
        self._buffer += data
        self._needed_bytes = 0


def _find_run_end(data: bytes, position: int, run_kind: int, size_max: int) -> int:
    """Return the end of the complete and valid messages of type ``run_kind`` that begin at ``position``."""
    size = len(data)
    while size - position >= 5:  # a literal, which is compared in C
        kind, length = headers.read_header(data, position)
        if kind != run_kind or not 4 <= length <= size_max or length >= size - position:
            break
        position += 1 + length
    return position


def format_message_type(kind: int) -> str:
    return repr(chr(kind)) if 32 < kind < 127 else f"0x{kind:02x}"
