"""The description of a client message, which all stages of the statement path share."""

from __future__ import annotations

from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.response_queue import EXTENDED_MESSAGES

STREAMED_CLIENT_MESSAGES: Final = frozenset((m.COPY_DATA,))
IGNORED_WHEN_IDLE: Final = frozenset((m.FLUSH, m.COPY_DATA, m.COPY_DONE, m.COPY_FAIL))
SELF_CONTAINED_MESSAGES: Final = frozenset((m.QUERY, m.FUNCTION_CALL))
WORK_STARTING_MESSAGES: Final = SELF_CONTAINED_MESSAGES | EXTENDED_MESSAGES
BATCH_ENDING_MESSAGES: Final = SELF_CONTAINED_MESSAGES | {m.SYNC}
EXECUTING_MESSAGES: Final = frozenset((m.QUERY, m.EXECUTE))


class Request:
    """The client message of type ``kind`` at ``buffer[start:end]``. Messages that arrived with it follow it there."""

    __slots__ = ("_sql", "_tracker", "buffer", "end", "kind", "message", "start")

    def __init__(self, kind: int, buffer: bytes, start: int, end: int, tracker: RequestTracker) -> None:
        self.kind = kind
        self.buffer = buffer
        self.start = start
        self.end = end
        self.message = buffer[start:end]
        self._tracker = tracker
        self._sql: bytes | None = None

    @property
    def sql(self) -> bytes | None:
        """The text that the message contains, binds or executes, if any. Raises `ProtocolViolationError`."""
        if self._sql is None:
            self._sql = self._tracker.get_sql(self.kind, self.buffer, self.start, self.end)
        return self._sql

    @property
    def parses_unnamed(self) -> bool:
        return self.kind == m.PARSE and self.message.startswith(b"\0", HEADER_BYTES)

    @property
    def uses_fresh_unnamed(self) -> bool:
        """True for a Query, and for a Parse of the unnamed statement that a Bind follows at once."""
        return self.kind == m.QUERY or (self.parses_unnamed and self.buffer.startswith(b"B", self.end))

    @property
    def with_following(self) -> bytes:
        """The message and all input that has arrived after it."""
        return self.buffer[self.start :]
