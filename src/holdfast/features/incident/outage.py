"""The outage of an incident: the time from the old primary's last acknowledged commit to the new primary's first.

Each proxy measures both commits on its monotonic clock, relative to the moment at which it saw the new primary. That
moment can be seconds late, as when the proxy's etcd member has failed too. Wall clocks therefore relate the proxies to
each other, within the limits that a single proxy's measurement sets.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from holdfast.cluster.failover_history import FailoverHistory
from holdfast.core.model.dcs_keys import PROXY_SOURCE_PREFIX
from holdfast.core.model.event import Event
from holdfast.core.model.formatting import format_duration
from holdfast.core.model.node_report import HealthState

MAX_COMMIT_INTERVAL_MS: Final = 250
"""Longest mean interval between commits at which the last commit marks the time of the failure."""
_MAX_SLOW_COMMIT_INTERVAL_MS: Final = 800
"""The same for a long outage. The proxies count each interval as at most 1 s, so a mean near that proves no traffic."""
DETECTION_MARGIN_MS: Final = 2000
"""Time by which a failure may precede the agents' first evidence of it, which comes from periodic probes.

Whatever makes a failover take longer than this also delays the probes, so the margin is then its duration.
"""
_MAX_CORRECTION_INTERVALS: Final = 8
"""Number of a proxy's commit intervals by which the commits of other proxies may shorten the pause that it measured."""
_MIN_MISSED_COMMITS: Final = 8
"""Number of commits that would have fallen into a pause, from which the pause is not one of the clients' own."""
_CONTACT_INTERVAL_MS: Final = 500
"""Time for which a primary may have worked after a voter's last contact with it."""
_PROMPT_DELAY_MS: Final = 500
"""Time within which a working proxy normally sees a new primary."""
_OLD_SYMPTOM_DURATION: Final = re.compile(r"\bfor (\d+) ms")
"""Events of release 0.3 lack ``symptom_ms``, and have it only in text such as "no answer on any path for 1500 ms"."""


class OutageBasis(StrEnum):
    """The evidence from which an outage was determined."""

    COMMITS = "commits"
    """The commits that the proxies acknowledged."""
    FEW_COMMITS = "few-commits"
    """The agents' observations, because the commits were too infrequent."""
    NO_COMMITS = "no-commits"
    """The agents' observations, because no proxy has reported a commit."""
    LOST_PROXY = "lost-proxy"
    """The last replicated commit and the first acknowledged one, because the clients' proxy was lost."""
    OTHER_REGION = "other-region"
    """The last commit that was replicated from the former primary region, on that region's clock."""


_ESTIMATE_REASONS: Final = {
    OutageBasis.FEW_COMMITS: "too few commits passed through the proxies to measure it",
    OutageBasis.NO_COMMITS: "no proxy has reported a commit",
    OutageBasis.LOST_PROXY: "a proxy was lost, so this is the time from the failure until a client committed again",
}


@dataclass(frozen=True, slots=True)
class LostProxy:
    """A proxy that stopped or was cut off during an incident, and the number of clients that it last published."""

    name: str
    clients: int


@dataclass(frozen=True, slots=True)
class _CommitGap:
    """One proxy's report. Times are relative to ``epoch.serving``; ``last_ms`` and ``first_ms`` may be infinite."""

    source: str
    seen_ms: int
    last_ms: float
    first_ms: float
    interval_ms: float


@dataclass(frozen=True, slots=True)
class Outage:
    """The time during which clients could not commit.

    ``began_ms`` is relative to the start of the incident, and is usually negative. ``min_ms`` is the time without a
    primary in the cluster state. ``max_ms`` is the time between the two commits, or None if either is unknown.
    """

    ms: int
    basis: OutageBasis
    began_ms: int
    min_ms: int
    max_ms: int | None

    @property
    def description(self) -> str:
        """One sentence with the duration, its basis and, for an estimate, its bounds."""
        duration = format_duration(self.ms)
        if self.basis is OutageBasis.COMMITS:
            return f"The outage lasted {duration}, from the last commit acknowledged to a client until the next."
        if self.basis is OutageBasis.OTHER_REGION:
            if self.max_ms is None:
                return f"The promotion took {duration}. The outage began earlier, in the other region."
            return f"The outage lasted up to {duration}, from the last commit replicated from the other region."
        at_most = "" if self.max_ms is None else f", at most {format_duration(self.max_ms)}"
        reason = _ESTIMATE_REASONS[self.basis]
        return f"The outage lasted about {duration} (at least {format_duration(self.min_ms)}{at_most}): {reason}."


def measure_outage(history: FailoverHistory, events: Sequence[Event], longest_hold_ms: int) -> Outage | None:
    """Return the outage, or None while the incident is ongoing. ``events`` is the entire event log."""
    serving_ms = history.serving_ms
    if serving_ms is None:
        return None
    if history.former_region is not None:
        commits = (e for e in events if e.kind == "region.last_commit" and e.epoch == history.epoch)
        at = next((e.detail.get("committed_ms") for e in commits), None)
        began_ms = min(0, round(at - history.began_at_ms)) if isinstance(at, int) else 0
        ms = serving_ms - began_ms
        return Outage(ms, OutageBasis.OTHER_REGION, began_ms, serving_ms, ms if at else None)
    gaps = _list_commit_gaps(history, events)
    last_ms = max((gap.last_ms for gap in gaps), default=-math.inf)
    first_ms = min((gap.first_ms for gap in gaps), default=math.inf)
    observed_ms = serving_ms - _find_failure_ms(history, events)
    # Clients keep working during the first part of a switchover.
    estimate_ms = (longest_hold_ms or observed_ms) if history.switchover else max(longest_hold_ms, observed_ms)
    # The rate of a proxy whose clients had stopped writing says nothing about the time of the failure.
    recent = [gap for gap in gaps if -gap.last_ms <= estimate_ms + max(DETECTION_MARGIN_MS, estimate_ms)]
    is_busy = _has_steady_commits(recent, first_ms - last_ms)
    if not history.switchover:
        # A proxy that is short of CPU time reads the last responses of a primary long after its failure.
        last_ms = min(last_ms, _find_latest_failure_ms(history, events) - serving_ms)
    if is_busy and first_ms < math.inf:
        basis = OutageBasis.COMMITS
        last_ms = min(last_ms, first_ms - _compute_min_pause_ms(recent, first_ms))
        start_ms = last_ms
        end_ms = first_ms
    elif first_ms < math.inf and any(proxy.clients for proxy in find_lost_proxies(history, events)):
        basis = OutageBasis.LOST_PROXY
        start_ms = max(last_ms, -observed_ms)
        end_ms = first_ms
    else:
        basis = OutageBasis.FEW_COMMITS if gaps else OutageBasis.NO_COMMITS
        start_ms = last_ms if is_busy else max(last_ms, -estimate_ms)
        end_ms = min((gap.seen_ms for gap in recent), default=0)  # until then, their clients could not commit
    ms = max(0, round(end_ms - start_ms))
    max_ms = max(ms, round(first_ms - last_ms)) if first_ms - last_ms < math.inf else None
    min_ms = max(0, min(ms, serving_ms - (history.opened_ms or 0)))
    return Outage(ms, basis, serving_ms + round(start_ms), min_ms, max_ms)


def find_lost_proxies(history: FailoverHistory, events: Sequence[Event]) -> tuple[LostProxy, ...]:
    """Return the proxies whose leases expired, except those that served the new primary from the start."""
    gaps = _list_commit_gaps(history, events)
    working = {gap.source for gap in gaps if gap.seen_ms <= _PROMPT_DELAY_MS and gap.first_ms - gap.last_ms < math.inf}
    losses = _list_events(history, events, "proxy.lost")
    proxies = (LostProxy(str(e.detail.get("proxy")), round(_get_value(e, "clients", 0))) for e in losses)
    return tuple(proxy for proxy in proxies if PROXY_SOURCE_PREFIX + proxy.name not in working)


def _has_steady_commits(recent: Sequence[_CommitGap], pause_ms: float) -> bool:
    """Return whether commits were frequent, either absolutely or, as on a saturated host, compared with the pause."""
    if sum(MAX_COMMIT_INTERVAL_MS / gap.interval_ms for gap in recent) >= 1:
        return True
    missed = sum(pause_ms / gap.interval_ms for gap in recent if gap.interval_ms <= _MAX_SLOW_COMMIT_INTERVAL_MS)
    return missed >= _MIN_MISSED_COMMITS


def _find_latest_failure_ms(history: FailoverHistory, events: Sequence[Event]) -> float:
    """Return a time, relative to the start of the incident, by which the voters agree that the primary was gone.

    It is infinite after other failures, such as a hang, during which single commits can still succeed.
    """
    times_ms = []
    for event in events:
        offset_ms = round(event.time_ms) - round(history.began_at_ms)
        if event.kind != "health_status.changed" or not 0 <= offset_ms <= (history.opened_ms or 0):
            continue
        silent_ms = _get_symptom_ms(event)
        if event.detail.get("state") == HealthState.DEAD:
            times_ms.append(offset_ms)
        elif event.detail.get("state") == HealthState.UNREACHABLE and silent_ms is not None:
            times_ms.append(offset_ms - silent_ms + _CONTACT_INTERVAL_MS)
    return max(times_ms, default=math.inf)


def _compute_min_pause_ms(recent: Sequence[_CommitGap], first_ms: float) -> float:
    """Return the shortest outage that is credible whatever the clocks; 0 if the clients moved to another proxy."""
    if all(gap.first_ms > first_ms for gap in recent):
        return 0
    return min(
        gap.first_ms - gap.last_ms - _MAX_CORRECTION_INTERVALS * gap.interval_ms
        for gap in recent
        if gap.first_ms < math.inf
    )


def _list_commit_gaps(history: FailoverHistory, events: Sequence[Event]) -> list[_CommitGap]:
    serving_at_ms = history.began_at_ms + (history.serving_ms or 0)
    gaps = []
    for event in _list_events(history, events, "writes.resumed"):
        before_ms = _get_value(event, "before_ms", math.inf)
        seen_ms = round(_get_value(event, "seen_at_ms", serving_at_ms) - serving_at_ms)
        if not 0 <= seen_ms <= before_ms:
            seen_ms = 0  # its clock is wrong: the new primary began to serve between these two moments
        first_ms = seen_ms + _get_value(event, "after_ms", math.inf)
        interval_ms = max(1, _get_value(event, "interval_ms", math.inf))
        gaps.append(_CommitGap(event.source, seen_ms, seen_ms - before_ms, first_ms, interval_ms))
    return gaps


def _list_events(history: FailoverHistory, events: Sequence[Event], kind: str) -> list[Event]:
    return [e for e in events if e.kind == kind and e.epoch == history.epoch]


def _get_value(event: Event, name: str, default: float) -> float:
    value = event.detail.get(name)
    return max(0, value) if isinstance(value, int) else default


def _get_symptom_ms(event: Event) -> int | None:
    """Return the `HealthStatus.symptom_ms` that a ``health_status.changed`` event has recorded."""
    if "symptom_ms" not in event.detail:
        match = _OLD_SYMPTOM_DURATION.search(str(event.detail.get("evidence")))
        return None if match is None else int(match[1])
    value = event.detail["symptom_ms"]
    return value if isinstance(value, int) else None


def _find_failure_ms(history: FailoverHistory, events: Sequence[Event]) -> int:
    """Return the time at which the primary failed according to the agents, relative to the start of the incident."""
    times_ms = [
        round(e.time_ms) - round(history.began_at_ms) - (_get_symptom_ms(e) or 0)
        for e in events
        if e.kind == "health_status.changed"
        and 0 <= round(e.time_ms) - round(history.began_at_ms) <= (history.opened_ms or 0)
    ]
    observed_ms = min([0, *times_ms])
    for event in _list_events(history, events, "proxy.lost"):
        # The last replicated commit is more precise than periodic probes, unless the former primary's clock was wrong.
        committed_ms = _get_value(event, "committed_ms", math.inf) - history.began_at_ms
        if observed_ms - DETECTION_MARGIN_MS <= committed_ms <= (history.opened_ms or 0):
            return round(committed_ms)
    return observed_ms
