"""The outage of an incident: the time from the old primary's last acknowledged commit to the new primary's first.

Each proxy measures both commits on its monotonic clock, relative to the moment at which it saw the new primary. That
moment is common to all proxies and to the event ``epoch.serving``, so their wall clocks need not agree.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from holdfast.incident.failover_history import FailoverHistory
from holdfast.model.event import Event
from holdfast.model.formatting import format_duration

MAX_COMMIT_INTERVAL_MS: Final = 250
"""Longest mean interval between commits at which the last commit marks the time of the failure."""
DETECTION_MARGIN_MS: Final = 2000
"""Time by which a failure may precede the agents' first evidence of it, which comes from periodic probes."""
_SYMPTOM_DURATION: Final = re.compile(r"\bfor (\d+) ms")
"""The duration in the reason of a health status, as in "no answer on any path for 1500 ms"."""


class OutageBasis(StrEnum):
    """The evidence from which an outage was determined."""

    COMMITS = "commits"
    """The commits that the proxies acknowledged."""
    FEW_COMMITS = "few-commits"
    """The agents' observations, because the commits were too infrequent."""
    NO_COMMITS = "no-commits"
    """The agents' observations, because no proxy has reported a commit."""
    OTHER_REGION = "other-region"
    """The last commit that was replicated from the former primary region, on that region's clock."""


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
        reason = (
            "too few commits passed through the proxies to measure it"
            if self.basis is OutageBasis.FEW_COMMITS
            else "no proxy has reported a commit"
        )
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
    reports = [e for e in events if e.kind == "writes.resumed" and e.epoch == history.epoch]
    before_ms, after_ms = (min(_list_values(reports, name), default=None) for name in ("before_ms", "after_ms"))
    observed_ms = serving_ms - _find_failure_ms(history, events)
    # Clients keep working during the first part of a switchover.
    ms = (longest_hold_ms or observed_ms) if history.switchover else max(longest_hold_ms, observed_ms)
    basis, late_ms = OutageBasis.FEW_COMMITS if reports else OutageBasis.NO_COMMITS, 0
    if before_ms is not None:
        # The rate of a proxy whose clients had stopped writing says nothing about the time of the failure.
        recent = [e for e in reports if any(v <= ms + DETECTION_MARGIN_MS for v in _list_values([e], "before_ms"))]
        is_busy = sum(MAX_COMMIT_INTERVAL_MS / max(1, v) for v in _list_values(recent, "interval_ms")) >= 1
        ms = before_ms if is_busy else min(ms, before_ms)
        if is_busy and after_ms is not None:
            basis, late_ms = OutageBasis.COMMITS, after_ms
    max_ms = None if before_ms is None or after_ms is None else before_ms + after_ms
    min_ms = max(0, min(ms, serving_ms - (history.opened_ms or 0)))
    return Outage(ms + late_ms, basis, serving_ms - ms, min_ms, max_ms)


def _list_values(events: Sequence[Event], name: str) -> list[int]:
    return [max(0, value) for e in events if isinstance(value := e.detail.get(name), int)]


def _find_failure_ms(history: FailoverHistory, events: Sequence[Event]) -> int:
    """Return the time since which an agent had seen the primary fail, relative to the start of the incident."""
    times_ms = [
        round(e.time_ms) - round(history.began_at_ms) - int(match[1])
        for e in events
        if e.kind == "health_status.changed"
        and 0 <= round(e.time_ms) - round(history.began_at_ms) <= (history.opened_ms or 0)
        and (match := _SYMPTOM_DURATION.search(str(e.detail.get("evidence"))))
    ]
    return min([0, *times_ms])
