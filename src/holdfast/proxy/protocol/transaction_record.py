"""The record of a session's open transaction, from which it can be replayed. It is compiled for the fast path."""

from __future__ import annotations

from holdfast.proxy.protocol.replay_rules import IneligibleReason

# C constants in the compiled module, hence without annotations.
_RECORD_BYTES_MAX = 64 * 1024
_PART_OVERHEAD_BYTES = 48
"""Memory of a bytes object and its list entry, apart from the data."""


class RecordMemory:
    """The memory that the records of all sessions share."""

    def __init__(self) -> None:
        self.limit_bytes = 64 * 1024 * 1024
        self.used_bytes = 0


class TransactionRecord:
    """The bytes that client and server have exchanged since the session was last idle. They are not copied or parsed.

    Messages that the proxy injects, or answers itself, are not recorded. Times are monotonic.
    """

    __slots__ = (
        "_memory",
        "_response_s",
        "_size_bytes",
        "_started_s",
        "discard_reason",
        "execution_s",
        "requests",
        "responses",
    )

    def __init__(self, memory: RecordMemory) -> None:
        self._memory = memory
        self._size_bytes = 0
        self._response_s = 0.0
        self._started_s = 0.0
        self.requests: list[bytes] = []
        self.responses: list[bytes] = []
        self.execution_s = 0.0
        """Time for which a response was pending."""
        self.discard_reason: IneligibleReason | None = None
        """If set, nothing is recorded until `clear`."""

    def add_request(self, data: bytes, is_idle: bool) -> bool:
        """Record messages sent to the server, and return whether they begin the record.

        ``is_idle`` tells whether the last ReadyForQuery reported no open transaction.
        """
        if not (self.requests or is_idle):
            self.discard(IneligibleReason.SESSION_STATE)  # the start of the transaction is missing
        if self._reserve(len(data)):
            self.requests.append(data)
        return len(self.requests) == 1

    def add_response(self, data: bytes, sent_s: float, now_s: float) -> None:
        """Record messages sent to the client in response to a request of the time ``sent_s``."""
        if self.requests and self._reserve(len(data)):
            if not self.responses:
                self._started_s = sent_s
            self.responses.append(data)
            self.execution_s += now_s - max(sent_s, self._response_s)
            self._response_s = now_s

    def _reserve(self, size_bytes: int) -> bool:
        size_bytes += _PART_OVERHEAD_BYTES
        if self._size_bytes + size_bytes > _RECORD_BYTES_MAX:
            self.discard(IneligibleReason.SIZE)
        elif self._memory.used_bytes + size_bytes > self._memory.limit_bytes:
            self.discard(IneligibleReason.MEMORY)
        if self.discard_reason is not None:
            return False
        self._size_bytes += size_bytes
        self._memory.used_bytes += size_bytes
        return True

    def is_half_full(self, started_before_s: float) -> bool:
        """Return whether a transaction that began before the given time has used half of its record."""
        return self._size_bytes > _RECORD_BYTES_MAX // 2 and self._started_s <= started_before_s

    def discard(self, reason: IneligibleReason) -> None:
        """Rule out a replay of the transaction. The first reason is kept."""
        if self.discard_reason is None:
            self.clear()
            self.discard_reason = reason

    def clear(self) -> None:
        self._memory.used_bytes -= self._size_bytes
        self._size_bytes = 0
        self.execution_s = 0.0
        self.discard_reason = None
        del self.requests[:]
        del self.responses[:]
