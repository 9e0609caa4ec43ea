"""Events for changes in this observer's assessment of the primary, with the evidence."""

from __future__ import annotations

from pydantic import JsonValue

from holdfast.core.model.node_report import EvidenceItem, HealthState, HealthStatus
from holdfast.dcs.event_log import EventLog
from holdfast.system.clock import monotonic_ms

MIN_RECORD_INTERVAL_MS = 30_000
"""Minimum interval between events for a primary that alternates between healthy and overloaded."""
_BENIGN_KINDS = {HealthState.HEALTHY, HealthState.OVERLOADED}


class HealthStatusRecorder:
    """The last recorded health status. The state "unknown" is never recorded."""

    def __init__(self, event_log: EventLog) -> None:
        self._event_log = event_log
        self._last: HealthStatus | None = None
        self._recorded_ms: int | None = None

    def record(self, status: HealthStatus | None) -> None:
        """Record a change of state. A new primary's first status is recorded only if it is not healthy."""
        previous = self._last
        if status is None or status.state is HealthState.UNKNOWN:
            return
        same = previous is not None and (previous.member, previous.state) == (status.member, status.state)
        now_ms = monotonic_ms()
        benign = (
            previous is not None
            and previous.member == status.member
            and {previous.state, status.state} <= _BENIGN_KINDS
        )
        if benign and self._recorded_ms is not None and now_ms - self._recorded_ms < MIN_RECORD_INTERVAL_MS:
            return
        self._last = status
        if same or (status.state is HealthState.HEALTHY and (previous is None or previous.member != status.member)):
            return
        self._recorded_ms = now_ms
        self._event_log.record(
            "health_status.changed",
            status.epoch,
            status.rule,
            about=status.member.node,
            state=status.state.value,
            evidence=status.reason,
            readings=[_reading_to_detail(reading) for reading in status.evidence_items],
        )


def _reading_to_detail(reading: EvidenceItem) -> dict[str, JsonValue]:
    entry: dict[str, JsonValue] = {"source": reading.source.value, "age_ms": reading.age_ms, "message": reading.message}
    return {**entry, "measurements": dict(reading.measurements)} if reading.measurements else entry
