"""Evaluation of the evidence of a region drill. It performs no I/O. Times are Unix milliseconds."""

import bisect
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from holdfast.core.model.event import Event
from holdfast_lab.drill.checks.history_checker import HistoryCheckResult, find_split_brain_writes
from holdfast_lab.drill.load.history import ClientHistory, WriteAttempt

_REBUILD_EVENTS = ("rewind.started", "clone.started")


@dataclass(slots=True)
class RegionExpectation:
    """The outcomes that a scenario permits. Regions are identified by the names of their clusters."""

    regions: Mapping[str, str]
    """The region of each server, by ``host:port``."""
    writable: dict[str, tuple[float, float]]
    """The interval in which a region may acknowledge writes."""
    may_lose: tuple[str, float] | None = None
    """The region that must lose writes, and the time up to which its writes are known to be replicated."""
    is_forced: bool = False
    """True if a region was promoted while the other one was writable."""
    allow_errors: bool = True
    never_rebuilt: list[str] = field(default_factory=list)
    """The regions in which no node may be rewound or cloned."""


def check_writes(history: ClientHistory, checked: HistoryCheckResult, expect: RegionExpectation) -> list[str]:
    """Return a problem for each kind of violation in the clients' history."""
    lost = set(checked.lost)
    by_region: dict[str, list[WriteAttempt]] = {}
    for attempt in history:
        if attempt.server is not None:
            by_region.setdefault(expect.regions[attempt.server.address], []).append(attempt)
    forbidden = []
    lost_wrongly = []
    for region, writes in by_region.items():
        first_ms, last_ms = expect.writable.get(region, (math.inf, math.inf))
        forbidden += [a for a in writes if a.end_ms < first_ms or a.start_ms > last_ms]
        safe_ms = expect.may_lose[1] if expect.may_lose and expect.may_lose[0] == region else math.inf
        lost_wrongly += [a for a in writes if (a.writer, a.sequence) in lost and a.end_ms < safe_ms]
    timelines = [{a.server.timeline for a in writes if a.server} for writes in by_region.values()]
    split_brain = checked.split_brain_writes
    if expect.is_forced:  # the operator has accepted two primaries, but only one in each region
        split_brain = tuple(a for writes in by_region.values() for a in find_split_brain_writes(writes))
    violations = {
        "{} acknowledged writes are lost": len(lost_wrongly),
        "{} rows are duplicated": len(checked.duplicated),
        "{} rows differ from what the client wrote": len(checked.altered),
        "{} rows were committed although the client received an error": len(checked.false_errors),
        "{} rows exist that no client wrote": len(checked.unexpected_rows),
        "{} rows that were read in the standby region were discarded": len(checked.read_then_lost),
        f"{{}} reads on the read-write port were stale: {checked.stale_reads[:3]}": len(checked.stale_reads),
        "{} writes were acknowledged by a server after another had been promoted": len(split_brain),
        "{} writes were acknowledged by a region that must not be writable": len(forbidden),
        "{} timelines were used by both regions": len(timelines[0] & timelines[1]) if len(timelines) > 1 else 0,
        "{} writes failed or have an unknown outcome": 0 if expect.allow_errors else checked.errors + checked.unknown,
        "no write was lost, so the list of lost transactions was not tested": bool(expect.may_lose and not lost),
    }
    return [text.format(count) for text, count in violations.items() if count]


def check_not_rebuilt(region: str, events: Iterable[Event], since_ms: float) -> list[str]:
    """Return a problem for each rewind or clone in a region's event log."""
    rebuilds = (event for event in events if event.kind in _REBUILD_EVENTS and event.at_ms >= since_ms)
    return [f"{event.source} in region {region} was rebuilt ({event.kind})" for event in rebuilds]


def compute_rpo_ms(history: ClientHistory, lost: Iterable[tuple[int, int]], until_ms: float) -> float:
    """Return the time from the first to the last acknowledgment of a lost write, up to ``until_ms``."""
    missing = set(lost)
    ends_ms = [a.end_ms for a in history if (a.writer, a.sequence) in missing and a.end_ms <= until_ms]
    return max(ends_ms, default=0.0) - min(ends_ms, default=0.0)


def check_stated_rpo(stated_ms: float | None, actual_ms: float) -> list[str]:
    """Return a problem unless the RPO that the operator was shown is an upper bound of the actual one."""
    if stated_ms is None:
        return ["the promotion stated no RPO"]
    return [] if stated_ms >= actual_ms else [f"the stated RPO of {stated_ms:.0f} ms is below {actual_ms:.0f} ms"]


def compute_lags_ms(writes: Iterable[WriteAttempt], samples: Sequence[tuple[float, Sequence[int]]]) -> list[float]:
    """Return the sorted times from the acknowledgment of each write to the first sample that contains it.

    A sample is its time and the highest visible sequence number of each writer. A write that no sample contains has
    an infinite lag.
    """

    def find_lag_ms(write: WriteAttempt) -> float:
        first = bisect.bisect_left(samples, write.sequence, key=lambda sample: sample[1][write.writer])
        return max(0.0, samples[first][0] - write.end_ms) if first < len(samples) else math.inf

    return sorted(map(find_lag_ms, writes))
