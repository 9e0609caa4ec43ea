"""Events for changes in this observer's assessment of the primary, with the evidence."""

import math

from pydantic import JsonValue

from holdfast.core.model.node_report import EvidenceItem, HealthState, HealthStatus
from holdfast.dcs.event_log import EventLog
from holdfast.system.clock import monotonic_ms

MIN_RECORD_INTERVAL_MS = 30_000
"""Minimum interval between events for a primary that alternates between healthy and overloaded."""
REPEATED_OVERLOAD_WINDOW_MS = 600_000
"""Time after a recorded overload in which another is recorded only if it lasts for `MIN_RECORD_INTERVAL_MS`.

Otherwise, a saturated primary displaces the failovers and audit events from the event log within two days. The window
is shorter than the period that an incident report examines before a failure.
"""
_BENIGN_KINDS = {HealthState.HEALTHY, HealthState.OVERLOADED}


class HealthStatusRecorder:
    """The last recorded health status. The state "unknown" is never recorded."""

    def __init__(self, event_log: EventLog) -> None:
        self._event_log = event_log
        self._last: HealthStatus | None = None
        self._recorded_ms = -math.inf
        self._overload_recorded_ms = -math.inf
        self._healthy_ms = -math.inf

    def record(self, status: HealthStatus | None) -> None:
        """Record a change of state. A new primary's first status is recorded only if it is not healthy."""
        if status is None or status.state is HealthState.UNKNOWN:
            return
        now_ms = monotonic_ms()
        if status.state is HealthState.HEALTHY:
            self._healthy_ms = now_ms
        previous = HealthState.HEALTHY
        if self._last is not None and self._last.member == status.member:
            previous = self._last.state
            if {previous, status.state} <= _BENIGN_KINDS and self._is_too_soon(status.state, now_ms):
                return
        else:
            self._overload_recorded_ms = -math.inf
        self._last = status
        if status.state is previous:
            return
        self._recorded_ms = now_ms
        if status.state is HealthState.OVERLOADED:
            self._overload_recorded_ms = now_ms
        self._event_log.record(
            "health_status.changed",
            status.epoch,
            status.rule,
            about=status.member.node,
            state=status.state.value,
            evidence=status.reason,
            symptom_ms=status.symptom_ms,
            readings=[_reading_to_detail(reading) for reading in status.evidence_items],
        )

    def _is_too_soon(self, state: HealthState, now_ms: int) -> bool:
        """Delay a recovery only briefly, because an incident is dated from the last healthy status."""
        if now_ms - self._recorded_ms < MIN_RECORD_INTERVAL_MS:
            return True
        is_repeated = now_ms - self._overload_recorded_ms < REPEATED_OVERLOAD_WINDOW_MS
        is_brief = now_ms - self._healthy_ms < MIN_RECORD_INTERVAL_MS
        return state is HealthState.OVERLOADED and is_repeated and is_brief


def _reading_to_detail(reading: EvidenceItem) -> dict[str, JsonValue]:
    entry: dict[str, JsonValue] = {"source": reading.source.value, "age_ms": reading.age_ms, "message": reading.message}
    return {**entry, "measurements": dict(reading.measurements)} if reading.measurements else entry
