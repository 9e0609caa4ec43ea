"""History checker, which relies only on the clients' observations and the final table contents.

It performs no I/O, so it can be tested with synthetic histories. Times are Unix milliseconds.
"""

import bisect
import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from holdfast_lab.drill.load.history import (
    ClientHistory,
    PrimaryRead,
    ServerIdentity,
    WriteAttempt,
    WriteOutcome,
    WrittenRow,
)

WriteId = tuple[int, int]
"""Writer number and sequence number."""

STALL_MS = 100.0
"""Shortest gap between acknowledgments that counts as downtime. A slow fsync can cause shorter ones."""

IN_FLIGHT_GRACE_MS = 50.0
"""Time after the injection during which a new statement still counts as in flight on the failed server."""


@dataclass(frozen=True, slots=True)
class HistoryCheckResult:
    """Classification of all writes. The tuples of write IDs are sorted."""

    acknowledged: int
    errors: int
    unknown: int
    lost: tuple[WriteId, ...]
    """Acknowledged but missing."""
    duplicated: tuple[WriteId, ...]
    altered: tuple[WriteId, ...]
    """Present with a different payload."""
    false_errors: tuple[WriteId, ...]
    """Present although the client received a definite error."""
    unexpected_rows: tuple[WriteId, ...]
    """Present although no client wrote them."""
    read_then_lost: tuple[WriteId, ...]
    """Seen by a reader but missing at the end."""
    unknown_committed: tuple[WriteId, ...]
    unknown_absent: tuple[WriteId, ...]
    failed_in_flight: int
    """Errors and unknown outcomes of statements sent up to `IN_FLIGHT_GRACE_MS` after the injection."""
    failed_later: int
    """Errors and unknown outcomes of later statements, which the proxy should have held."""
    rto_ms: float
    availability: float
    recovered: bool
    """True if a write was acknowledged after the longest stall."""
    stale_reads: tuple[PrimaryRead, ...] = ()
    lost_async: tuple[WriteId, ...] = ()
    """Missing writes of sessions with a lowered synchronous_commit."""
    split_brain_writes: tuple[WriteAttempt, ...] = ()

    @property
    def is_clean(self) -> bool:
        violations = self.lost or self.duplicated or self.altered or self.false_errors or self.unexpected_rows
        return not (violations or self.stale_reads or self.split_brain_writes)


def check_history(
    history: ClientHistory,
    rows: Iterable[WrittenRow],
    *,
    fault_at_ms: float,
    stopped_at_ms: float,
    injection_ms: float = 0.0,
    expected_payload: Callable[[int, int], str] | None = None,
    first_async_writer: int | None = None,
    may_lose: bool = False,
) -> HistoryCheckResult:
    """Check a run. Raises `ValueError` if the history is invalid: a repeated write ID or a negative duration.

    `fault_at_ms` is the start of the injection and `injection_ms` its duration. Losses of writers numbered
    `first_async_writer` or higher are counted separately. With `may_lose`, a read that misses a lost write is not
    stale.
    """
    attempts = _index_attempts(history)
    copies: Counter[WriteId] = Counter()
    altered: list[WriteId] = []
    for row in rows:
        key = (row.writer, row.sequence)
        copies[key] += 1
        if expected_payload is not None and row.payload != expected_payload(*key):
            altered.append(key)

    def which(outcome: WriteOutcome, present: bool) -> tuple[WriteId, ...]:
        return tuple(sorted(k for k, a in attempts.items() if a.outcome is outcome and (k in copies) is present))

    failed = [a for a in attempts.values() if a.outcome is not WriteOutcome.ACKNOWLEDGED]
    later = sum(a.start_ms > fault_at_ms + injection_ms + IN_FLIGHT_GRACE_MS for a in failed)
    missing = which(WriteOutcome.ACKNOWLEDGED, present=False)
    discarded = missing + which(WriteOutcome.UNKNOWN, present=False)  # a commit in doubt may have been read too
    lost_async = tuple(k for k in missing if first_async_writer is not None and k[0] >= first_async_writer)
    synchronous = [a for a in attempts.values() if first_async_writer is None or a.writer < first_async_writer]
    acknowledged_at_ms = _list_progress_ms(synchronous, fault_at_ms + injection_ms)
    rto_ms, recovered = longest_gap_ms(acknowledged_at_ms, fault_at_ms, stopped_at_ms)
    return HistoryCheckResult(
        acknowledged=history.acknowledged,
        errors=history.errors,
        unknown=history.unknown,
        lost=tuple(k for k in missing if k not in set(lost_async)),
        lost_async=lost_async,
        duplicated=tuple(sorted(k for k, n in copies.items() if n > 1)),
        altered=tuple(sorted(set(altered))),
        false_errors=which(WriteOutcome.ERROR, present=True),
        unexpected_rows=tuple(sorted(k for k in copies if k not in attempts)),
        read_then_lost=tuple(sorted(k for k in history.observed if k not in copies)),
        unknown_committed=which(WriteOutcome.UNKNOWN, present=True),
        unknown_absent=which(WriteOutcome.UNKNOWN, present=False),
        failed_in_flight=sum(a.end_ms >= fault_at_ms for a in failed) - later,
        failed_later=later,
        rto_ms=rto_ms,
        availability=compute_availability(acknowledged_at_ms, stopped_at_ms),
        recovered=recovered,
        stale_reads=find_stale_reads(history, lost_ids=frozenset(discarded if may_lose else ())),
        split_brain_writes=find_split_brain_writes(synchronous),
    )


def _list_progress_ms(attempts: Iterable[WriteAttempt], injected_ms: float) -> list[float]:
    """Return the sorted times of the acknowledgments that show that a primary was working.

    A proxy can deliver the last responses of a replaced primary long after the fault. They would divide the stall.
    A response that does not name its server may be one of them.
    """
    acknowledged = [a for a in attempts if a.outcome is WriteOutcome.ACKNOWLEDGED]
    timelines = {a.server.timeline for a in acknowledged if a.server}
    if len(timelines) <= 1:
        return sorted(a.end_ms for a in acknowledged)
    replaced = min(timelines)
    return sorted(
        a.end_ms
        for a in acknowledged
        if not ((a.server is None or a.server.timeline == replaced) and a.start_ms <= injected_ms < a.end_ms)
    )


def find_slowest_client_ms(
    history: ClientHistory, writers: int, *, fault_at_ms: float, stopped_at_ms: float, injection_ms: float = 0.0
) -> float:
    """Return the longest time after the fault for which one of the first ``writers`` had no write acknowledged.

    It includes the time that a client needs to notice the loss of its proxy, and to reconnect.
    """
    attempts: defaultdict[int, list[WriteAttempt]] = defaultdict(list)
    for attempt in history:
        attempts[attempt.writer].append(attempt)
    slowest_ms = 0.0
    for writer in range(writers):
        acknowledged_at_ms = _list_progress_ms(attempts[writer], fault_at_ms + injection_ms)
        gap_ms, _ = longest_gap_ms(acknowledged_at_ms, fault_at_ms, stopped_at_ms)
        slowest_ms = max(slowest_ms, gap_ms)
    return slowest_ms


def find_stale_reads(history: ClientHistory, lost_ids: frozenset[WriteId] = frozenset()) -> tuple[PrimaryRead, ...]:
    """Return the reads on the read-write port that missed a write acknowledged or read before they started.

    Writes in `lost_ids` are ignored.
    """
    known: defaultdict[int, list[tuple[float, int]]] = defaultdict(list)
    for attempt in history:
        if attempt.outcome is WriteOutcome.ACKNOWLEDGED and (attempt.writer, attempt.sequence) not in lost_ids:
            known[attempt.writer].append((attempt.end_ms, attempt.sequence))
    for read in history.primary_reads:
        if (read.writer, read.sequence) not in lost_ids:
            known[read.writer].append((read.end_ms, read.sequence))
    times: dict[int, list[float]] = {}
    newest: dict[int, list[int]] = {}
    for writer, observations in known.items():
        observations.sort()
        times[writer] = [at_ms for at_ms, _ in observations]
        newest[writer] = list(itertools.accumulate((sequence for _, sequence in observations), max))
    stale = []
    for read in history.primary_reads:
        before = bisect.bisect_left(times.get(read.writer, ()), read.start_ms)
        if before and newest[read.writer][before - 1] > read.sequence:
            stale.append(read)
    return tuple(stale)


def find_split_brain_writes(attempts: Iterable[WriteAttempt]) -> tuple[WriteAttempt, ...]:
    """Return the acknowledged writes that prove that two primaries were active at once.

    A timeline identifies an epoch and must belong to one server. A write sent after a later timeline acknowledged a
    write must not be acknowledged on an earlier timeline.
    """
    acknowledged = [a for a in attempts if a.outcome is WriteOutcome.ACKNOWLEDGED and a.server is not None]
    timeline_servers: dict[int, ServerIdentity] = {}
    first_ms: dict[int, float] = {}
    for attempt in sorted(acknowledged, key=lambda a: a.end_ms):
        assert attempt.server is not None
        timeline_servers.setdefault(attempt.server.timeline, attempt.server)
        first_ms.setdefault(attempt.server.timeline, attempt.end_ms)

    def overlaps(attempt: WriteAttempt) -> bool:
        assert attempt.server is not None
        timeline = attempt.server.timeline
        later_ms = min((at_ms for other, at_ms in first_ms.items() if other > timeline), default=float("inf"))
        return timeline_servers[timeline] != attempt.server or attempt.start_ms > later_ms

    return tuple(attempt for attempt in acknowledged if overlaps(attempt))


def longest_gap_ms(acknowledged_at_ms: Sequence[float], fault_at_ms: float, stopped_at_ms: float) -> tuple[float, bool]:
    """Return the longest interval after the fault without an acknowledged write, and whether a write ended it.

    `acknowledged_at_ms` must be sorted. The first interval starts at the fault, and the last ends when the load was
    stopped. If the flag is False, writes had not resumed and the duration is a lower bound.
    """
    longest_ms = 0.0
    recovered = True
    begin_ms = fault_at_ms
    for at_ms in acknowledged_at_ms:
        if at_ms <= fault_at_ms:
            continue
        longest_ms = max(longest_ms, at_ms - begin_ms)
        begin_ms = at_ms
    if stopped_at_ms - begin_ms > longest_ms:
        longest_ms = stopped_at_ms - begin_ms
        recovered = False
    return longest_ms, recovered


def compute_availability(acknowledged_at_ms: Sequence[float], stopped_at_ms: float) -> float:
    """Return the fraction of time from the first acknowledgment to the stop that is outside gaps above `STALL_MS`."""
    if not acknowledged_at_ms or stopped_at_ms <= acknowledged_at_ms[0]:
        return 0.0
    ends_ms = [*acknowledged_at_ms[1:], max(stopped_at_ms, acknowledged_at_ms[-1])]
    gaps_ms = (end - begin for begin, end in zip(acknowledged_at_ms, ends_ms, strict=True))
    stalled_ms = sum(gap for gap in gaps_ms if gap > STALL_MS)
    return 1.0 - stalled_ms / (ends_ms[-1] - acknowledged_at_ms[0])


def _index_attempts(history: ClientHistory) -> dict[WriteId, WriteAttempt]:
    attempts: dict[WriteId, WriteAttempt] = {}
    for attempt in history:
        key = (attempt.writer, attempt.sequence)
        if key in attempts:
            raise ValueError(f"writer {key[0]} used sequence {key[1]} twice")
        if attempt.end_ms < attempt.start_ms:
            raise ValueError(f"writer {key[0]}, sequence {key[1]} ended before it started")
        attempts[key] = attempt
    return attempts
