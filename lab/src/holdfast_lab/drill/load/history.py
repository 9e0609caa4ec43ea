"""Record of everything that the clients of a drill observed. It is the history checker's input."""

import bisect
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum


class WriteOutcome(IntEnum):
    """Outcome of a write as known to the client."""

    ACKNOWLEDGED = 0

    ERROR = 1
    """Definitely not committed: the SQLSTATE proves it, or the write was never sent."""

    UNKNOWN = 2
    """Sent, but without a response that determines the outcome. This is normal during a failover."""


@dataclass(frozen=True, slots=True)
class ServerIdentity:
    """Address and timeline that a server reported when it acknowledged a write."""

    address: str
    timeline: int


@dataclass(frozen=True, slots=True)
class PrimaryRead:
    """Read of a writer's latest sequence number (0 if none) on the read-write port."""

    start_ms: float
    end_ms: float
    writer: int
    sequence: int


@dataclass(frozen=True, slots=True)
class WriteAttempt:
    """One write, which is never retried. Times are Unix milliseconds from a monotonic clock."""

    writer: int
    sequence: int
    outcome: WriteOutcome
    start_ms: float
    end_ms: float
    sqlstate: str | None = None
    server: ServerIdentity | None = None


@dataclass(frozen=True, slots=True)
class WrittenRow:
    """Row found in the table at the end of a run."""

    writer: int
    sequence: int
    payload: str


class ClientHistory:
    """All write attempts and reads, stored in columns (about 30 bytes per write).

    `observed` holds the IDs of rows that readers saw. The ``read_*`` arrays describe reads on the read-only port.
    """

    def __init__(self, attempts: Iterable[WriteAttempt] = ()) -> None:
        self._writer = array("H")
        self._sequence = array("Q")
        self._outcome = array("B")
        self._start_ms = array("d")
        self._end_ms = array("d")
        self._sqlstate: dict[int, str] = {}
        self._server = array("h")
        self._servers: list[ServerIdentity] = []
        self.primary_reads: list[PrimaryRead] = []
        self.counts = [0, 0, 0]
        self.observed: set[tuple[int, int]] = set()
        self.read_end_ms = array("d")
        self.read_latency_ms = array("d")
        self.read_error_ms = array("d")
        for attempt in attempts:
            self.record(attempt)

    def record(self, attempt: WriteAttempt) -> None:
        if attempt.sqlstate is not None:
            self._sqlstate[len(self._writer)] = attempt.sqlstate
        self._writer.append(attempt.writer)
        self._sequence.append(attempt.sequence)
        self._outcome.append(attempt.outcome)
        self._start_ms.append(attempt.start_ms)
        self._end_ms.append(attempt.end_ms)
        self._server.append(self._server_index(attempt.server))
        self.counts[attempt.outcome] += 1

    def _server_index(self, server: ServerIdentity | None) -> int:
        if server is None:
            return -1
        if server not in self._servers:
            self._servers.append(server)
        return self._servers.index(server)

    def record_read(self, start_ms: float, end_ms: float, row_id: tuple[int, int] | None) -> None:
        """Record a successful read. `row_id` identifies the row that it returned, if any."""
        self.read_end_ms.append(end_ms)
        self.read_latency_ms.append(end_ms - start_ms)
        if row_id is not None:
            self.observed.add(row_id)

    def record_read_error(self, end_ms: float) -> None:
        self.read_error_ms.append(end_ms)

    def __len__(self) -> int:
        return len(self._writer)

    def __iter__(self) -> Iterator[WriteAttempt]:
        return self._iter_from(0)

    def iter_since(self, at_ms: float) -> Iterator[WriteAttempt]:
        """Yield the attempts that ended at or after `at_ms`. They must have been recorded in time order."""
        return self._iter_from(bisect.bisect_left(self._end_ms, at_ms))

    def _iter_from(self, first: int) -> Iterator[WriteAttempt]:
        for i in range(first, len(self._writer)):
            yield WriteAttempt(
                self._writer[i],
                self._sequence[i],
                WriteOutcome(self._outcome[i]),
                self._start_ms[i],
                self._end_ms[i],
                self._sqlstate.get(i),
                self._servers[self._server[i]] if self._server[i] >= 0 else None,
            )

    @property
    def acknowledged(self) -> int:
        return self.counts[WriteOutcome.ACKNOWLEDGED]

    @property
    def errors(self) -> int:
        return self.counts[WriteOutcome.ERROR]

    @property
    def unknown(self) -> int:
        return self.counts[WriteOutcome.UNKNOWN]

    def acknowledged_at_ms(self, before_writer: int | None = None) -> array[float]:
        """Return the sorted acknowledgment times, optionally only of writers numbered below `before_writer`."""
        limit = 1 << 16 if before_writer is None else before_writer
        columns = zip(self._end_ms, self._outcome, self._writer, strict=True)
        return array("d", sorted(e for e, o, w in columns if o == WriteOutcome.ACKNOWLEDGED and w < limit))

    def first_acknowledged_from(self, at_ms: float) -> float | None:
        """Return the first acknowledgment time at or after `at_ms`. Attempts must have been recorded in time order."""
        first = bisect.bisect_left(self._end_ms, at_ms)
        return next(
            (self._end_ms[i] for i in range(first, len(self._end_ms)) if self._outcome[i] == WriteOutcome.ACKNOWLEDGED),
            None,
        )

    def count_sqlstates(self) -> dict[str, int]:
        """Count failed writes by SQLSTATE. Those without one are counted as ``connection lost``."""
        counts = Counter(self._sqlstate.values())
        without_sqlstate = len(self) - self.acknowledged - counts.total()
        if without_sqlstate:
            counts["connection lost"] = without_sqlstate
        return dict(counts.most_common())
