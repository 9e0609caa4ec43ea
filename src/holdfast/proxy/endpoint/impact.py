"""Measurement of the impact of an outage on clients, recorded in the event log when the outage ends."""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from pydantic import JsonValue

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.traffic_series import TrafficSample, TrafficSeries, build_traffic_series
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.endpoint.token_source import TokenSource
from holdfast.system import pacing, schedule

SAMPLE_INTERVAL_S = 0.1
QUIET_SAMPLES = 10
"""Number of unchanged samples after which an outage is considered over."""
SAMPLES_MAX = 1200
"""Two minutes of samples. The traffic series of a longer outage covers only its end."""
MIN_REPORTED_WAIT_MS = 100
"""Shorter waits are not recorded unless a statement failed or a transaction was interrupted."""


@dataclass(frozen=True, slots=True)
class ImpactCounters:
    """Counts of held and refused statements, and of interrupted transactions by outcome."""

    held: int = 0
    refused: int = 0
    unknown: int = 0
    rolled_back: int = 0
    classes: Mapping[str, ImpactCounters] = field(default_factory=dict)
    transactions: Counter[str] = field(default_factory=Counter)
    """See `ReplayTracker.count_outcomes`."""

    @classmethod
    def from_endpoints(cls, endpoints: Collection[Endpoint]) -> ImpactCounters:
        classes: dict[str, ImpactCounters] = {}
        for endpoint in endpoints:
            for name, counts in endpoint.counters.classes.items():
                increment = cls(counts.held, counts.refused, counts.unknown, counts.rolled_back)
                classes[name] = classes.get(name, cls())._add_signed(increment, 1)
        transactions = sum((endpoint.replays.count_outcomes() for endpoint in endpoints), Counter[str]())
        return replace(_sum_counters(classes.values()), classes=classes, transactions=transactions)

    def subtract(self, previous: ImpactCounters) -> ImpactCounters:
        classes = {
            name: counters.subtract(previous.classes.get(name, ImpactCounters()))
            for name, counters in self.classes.items()
        }
        affected = {name: counters for name, counters in classes.items() if counters != ImpactCounters()}
        transactions = self.transactions - previous.transactions
        return replace(self._add_signed(previous, -1), classes=affected, transactions=transactions)

    def _add_signed(self, other: ImpactCounters, sign: int) -> ImpactCounters:
        return ImpactCounters(
            self.held + sign * other.held,
            self.refused + sign * other.refused,
            self.unknown + sign * other.unknown,
            self.rolled_back + sign * other.rolled_back,
        )

    @property
    def failed(self) -> int:
        return self.refused + self.unknown + self.rolled_back

    def to_detail(self, max_wait_ms: Mapping[str, int], traffic_series: TrafficSeries | None) -> dict[str, JsonValue]:
        """Return the event detail. ``max_wait_ms`` is the longest wait of one statement, by traffic class."""
        classes: dict[str, JsonValue] = {
            name: {**_format_counters(counters), "longest_ms": max_wait_ms.get(name, 0)}
            for name, counters in self.classes.items()
        }
        overall_max_ms = max(max_wait_ms.values(), default=0)
        detail: dict[str, JsonValue] = {"longest_ms": overall_max_ms, **_format_counters(self), "classes": classes}
        if self.transactions:
            detail["transactions"] = dict[str, JsonValue](self.transactions)
        return detail if traffic_series is None else {**detail, "traffic": traffic_series.to_detail()}


def _count_impact(endpoint: Endpoint) -> int:
    """Return a number that grows with each of the `ImpactCounters`, which are too costly to build for every sample."""
    statements = sum(c.held + c.refused + c.unknown + c.rolled_back for c in endpoint.counters.classes.values())
    return statements + endpoint.replays.results.total() + endpoint.replays.confirmed_commits


def _format_counters(counters: ImpactCounters) -> dict[str, JsonValue]:
    return {
        "held": counters.held,
        "refused": counters.refused,
        "unknown": counters.unknown,
        "rolled_back": counters.rolled_back,
    }


def _sum_counters(all_counters: Iterable[ImpactCounters]) -> ImpactCounters:
    total = ImpactCounters()
    for counters in all_counters:
        total = total._add_signed(counters, 1)
    return total


RecordImpact = Callable[[dict[str, JsonValue]], None]
"""Callback that receives the detail of a ``clients.held`` event.

Besides `ImpactCounters.to_detail`, it has ``duration_ms``, the time since the impact began, and ``resumed_epoch`` if a
new primary began to serve in that time.
"""


class CommitGapMonitor:
    """Measurement of the pause in commits around each change of primary, for the event ``writes.resumed``.

    The event has the time from the last commit until the proxy saw the new primary (``before_ms``), the mean interval
    between the commits before that (``interval_ms``), and the time until the next commit (``after_ms``).
    ``seen_at_ms`` is the Unix time to which they refer.
    """

    def __init__(self, commits: TokenSource, record: Callable[[int, dict[str, JsonValue]], None]) -> None:
        self._commits = commits
        self._record = record
        self._epoch = 0
        self._serving_s = 0.0
        self._detail: dict[str, JsonValue] | None = None

    @property
    def is_measuring(self) -> bool:
        return self._detail is not None

    def on_primary_serving(self, epoch: int) -> None:
        """Start a measurement if ``epoch`` is new. Call this before any statement is sent to its primary."""
        if epoch == self._epoch:
            return
        self.report(is_final=True)
        commits = self._commits
        self._serving_s = time.monotonic()
        if self._epoch:
            self._detail = {}
            commits.first_commit_s = 0.0
            if commits.last_commit_s:
                self._detail["before_ms"] = round(1000 * (self._serving_s - commits.last_commit_s))
                self._detail["interval_ms"] = round(1000 * commits.commit_interval_s)
        self._epoch = epoch

    def report(self, *, is_final: bool = False) -> None:
        """Record the measurement if a client has committed again, the wait for that is over, or ``is_final``."""
        if self._detail is None:
            return
        if self._commits.first_commit_s:
            self._detail["after_ms"] = round(1000 * (self._commits.first_commit_s - self._serving_s))
        elif not is_final and 1000 * (time.monotonic() - self._serving_s) < ProxyTimeouts.first_commit_wait_ms:
            return
        if self._detail:
            self._detail["seen_at_ms"] = round(1000 * (time.time() - (time.monotonic() - self._serving_s)))
            self._record(self._epoch, self._detail)
        self._detail = None


class ImpactMonitor:
    """Background task that samples the counters of all endpoints and reports each outage."""

    def __init__(self, endpoints: Collection[Endpoint], record_impact: RecordImpact, gap: CommitGapMonitor) -> None:
        self.commit_gap = gap
        self._endpoints = endpoints
        self._record_impact = record_impact
        self._reported = ImpactCounters()
        self._latest = ImpactCounters()
        self._total = -1
        self._samples: deque[TrafficSample] = deque(maxlen=SAMPLES_MAX)
        self._began_s: float | None = None
        self._serving_epoch = 0
        self._resumed_epoch: int | None = None
        self._has_recovered = False

    def on_primary_serving(self, epoch: int) -> None:
        """Note the current primary's epoch. Call this before any statement is sent to it."""
        self.commit_gap.on_primary_serving(epoch)
        if self._serving_epoch not in (0, epoch):
            if self._has_recovered:
                self._report(lead_in_samples=1)
            if ImpactCounters.from_endpoints(self._endpoints) != self._reported:
                self._resumed_epoch = epoch
        self._serving_epoch = epoch

    async def run(self) -> None:
        quiet_samples = 0
        async for _ in schedule.every(SAMPLE_INTERVAL_S):
            self.commit_gap.report()
            quiet_samples = quiet_samples + 1 if self.sample() else 0
            if quiet_samples >= QUIET_SAMPLES:
                quiet_samples = 0
                self.flush()
            if pacing.is_idle() and self._began_s is None and not self.commit_gap.is_measuring:
                await self._skip_samples()

    async def _skip_samples(self) -> None:
        """Wait while there are no clients, and repeat the last sample for that time: a series needs even steps."""
        started_s = time.monotonic()
        await pacing.wait_if_idle()
        for _ in range(min(SAMPLES_MAX, int((time.monotonic() - started_s) / SAMPLE_INTERVAL_S))):
            last = self._samples[-1]
            self._samples.append(last._replace(at_ms=last.at_ms + 1000 * SAMPLE_INTERVAL_S))

    def sample(self) -> bool:
        """Take a sample. Return whether the counters are unchanged and no statement is held."""
        total = sum(map(_count_impact, self._endpoints))
        current = self._latest if total == self._total else ImpactCounters.from_endpoints(self._endpoints)
        self._total = total
        has_changed = current != self._latest
        if has_changed and self._has_recovered:
            self._report(lead_in_samples=1)  # the new impact may have another cause than the change of primary
        if has_changed and self._began_s is None:
            self._began_s = time.monotonic()
        self._latest = current
        held = sum(endpoint.held_count for endpoint in self._endpoints)
        done = sum(endpoint.admission.limiter.completed for endpoint in self._endpoints)
        self._samples.append(TrafficSample(time.time() * 1000, done, self._latest.failed, held))
        is_quiet = not has_changed and not held
        self._has_recovered = is_quiet and self._resumed_epoch is not None
        return is_quiet

    def flush(self) -> None:
        """Report the impact since the last report, even if the outage continues."""
        self.sample()
        self._report(lead_in_samples=QUIET_SAMPLES)

    def _report(self, *, lead_in_samples: int) -> None:
        if self._began_s is None:
            return
        counters = self._latest.subtract(self._reported)
        self._reported = self._latest
        max_wait_ms: dict[str, int] = {}
        for endpoint in self._endpoints:
            for name, waited_ms in endpoint.counters.pop_max_wait_ms().items():
                max_wait_ms[name] = max(waited_ms, max_wait_ms.get(name, 0))
        if counters.failed or counters.transactions or max(max_wait_ms.values(), default=0) >= MIN_REPORTED_WAIT_MS:
            detail = counters.to_detail(max_wait_ms, build_traffic_series(self._samples))
            detail["duration_ms"] = round(1000 * (time.monotonic() - self._began_s))
            if self._resumed_epoch is not None:
                detail["resumed_epoch"] = self._resumed_epoch
            self._record_impact(detail)
        self._began_s = None
        self._resumed_epoch = None
        self._has_recovered = False
        # Keep the quiet samples as the lead-in of the next series.
        self._samples = deque(list(self._samples)[-lead_in_samples:], SAMPLES_MAX)
