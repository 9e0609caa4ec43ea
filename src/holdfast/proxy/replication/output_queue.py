"""The output of a walsender that the proxy has received and may not deliver yet. Pure.

A walsender sends only what derives from flushed WAL, so a flush LSN that is sampled after a message has arrived covers
it. The position in its header would not: the rows of a transaction precede its commit record, and some have none.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from holdfast.core.model.replication_progress import QuorumProgress
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import CONTINUED, HEADER_BYTES, Frame, FrameDecoder
from holdfast.core.pgwire.replication import COPY_BOTH, KEEPALIVE

_WITHOUT_NEW_WAL: Final = frozenset((CONTINUED, COPY_BOTH, m.ERROR, m.READY_FOR_QUERY))
"""Frames that wait only for those before them."""
_STREAM_ENDS: Final = frozenset((m.COPY_DONE, m.COMMAND_COMPLETE, m.ERROR))


@dataclass(frozen=True, slots=True)
class StreamState:
    """The protocol state after a part of the output."""

    is_streaming: bool = False
    keepalive_lsn: int = 0
    """Position in the stream's last keepalive message."""


@dataclass(slots=True)
class _Chunk:
    """Consecutive messages. Only the newest chunk can end inside a message."""

    data: bytearray
    state: StreamState
    received_s: float
    lsn: int | None = None
    """End of the WAL from which it can derive; None until that has been sampled."""
    is_sealed: bool = False
    """A sample has been requested, which does not cover later messages."""


class OutputQueue:
    """Queue of one connection's output. Call `seal`, then request a sample, and pass the result to `release`."""

    def __init__(self) -> None:
        self._decoder = FrameDecoder(frozenset((m.COPY_DATA, m.DATA_ROW)), joins_runs=False)
        self._chunks: deque[_Chunk] = deque()
        self._received = StreamState()
        self.delivered = StreamState()
        self.held_bytes = 0
        self.is_reply_requested = False
        """True once a keepalive message has requested a reply, as a walsender's last one does."""
        self.fatal_error: m.ErrorReport | None = None
        """The error with which the server has ended the connection."""

    @property
    def held_since_s(self) -> float | None:
        return self._chunks[0].received_s if self._chunks else None

    @property
    def is_inside_message(self) -> bool:
        """True if the client has received only a part of a message."""
        return self._decoder.inside_frame and not self._chunks

    def receive(self, data: bytes, now_s: float) -> bytes:
        """Queue the server's data, and return what may be delivered at once. Raises `ProtocolViolationError`."""
        buffer, frames = self._decoder.feed(data)
        split = next((i for i, frame in enumerate(frames) if frame[0] not in _WITHOUT_NEW_WAL), len(frames))
        leading = self._track(buffer, frames[:split])
        if self._chunks:
            self._append(leading)
            leading = b""
        else:
            self.delivered = self._received
        if split < len(frames):
            if not self._chunks or self._chunks[-1].is_sealed:
                self._chunks.append(_Chunk(bytearray(), self._received, now_s))
            self._append(self._track(buffer, frames[split:]))
        return leading

    def seal(self) -> None:
        """Mark the messages that the next sample covers."""
        if self._chunks:
            self._chunks[-1].is_sealed = True

    def release(self, progress: QuorumProgress) -> bytes:
        """Return the messages whose WAL the quorum has. ``progress`` must have been requested after the last `seal`."""
        for chunk in reversed(self._chunks):
            if chunk.lsn is not None:
                break
            if chunk.is_sealed:
                chunk.lsn = progress.flush_lsn
        return self._release_while(lambda lsn: lsn is not None and lsn <= progress.quorum_lsn)

    def release_all(self) -> bytes:
        """Return all messages. The quorum must have the final end of the server's WAL."""
        return self._release_while(lambda _: True)

    def _release_while(self, is_covered: Callable[[int | None], bool]) -> bytes:
        released = []
        while self._chunks and is_covered(self._chunks[0].lsn):
            chunk = self._chunks.popleft()
            released.append(chunk.data)
            self.held_bytes -= len(chunk.data)
            self.delivered = chunk.state
        return b"".join(released)

    def _append(self, data: bytes) -> None:
        self._chunks[-1].data += data
        self._chunks[-1].state = self._received
        self.held_bytes += len(data)

    def _track(self, buffer: bytes, frames: list[Frame]) -> bytes:
        """Follow the protocol state through consecutive frames, and return their bytes."""
        for kind, start, end in frames:
            body = start + HEADER_BYTES
            if kind == m.COPY_DATA:
                if body < end and buffer[body] == KEEPALIVE and self._received.is_streaming:
                    self._received = StreamState(True, int.from_bytes(buffer[body + 1 : body + 9]))
                    self.is_reply_requested |= bool(buffer[end - 1])
            elif kind == COPY_BOTH or kind in _STREAM_ENDS:
                self._received = StreamState(is_streaming=kind == COPY_BOTH)
                if kind == m.ERROR and (report := m.read_error_report(buffer[body:end])).is_fatal:
                    self.fatal_error = report
        return buffer[frames[0][1] : frames[-1][2]] if frames else b""
