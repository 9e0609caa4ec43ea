"""Changes of mind about the primary, noted in the journal with the evidence."""

from __future__ import annotations

from pydantic import JsonValue

from holdfast.dcs.event_log import EventLog
from holdfast.model.node_report import EvidenceItem, HealthState, HealthStatus
from holdfast.system.clock import monotonic_ms

MIN_RECORD_INTERVAL_MS = 30_000
"""A primary that is slow, and well, and slow again is noted at most this often: the journal has an end."""
_BENIGN_KINDS = {HealthState.HEALTHY, HealthState.OVERLOADED}


class HealthStatusRecorder:
    """What this observer last noted. What it thinks while it has not seen enough is not worth an entry."""

    def __init__(self, event_log: EventLog) -> None:
        self._event_log = event_log
        self._last: HealthStatus | None = None
        self._recorded_ms: int | None = None

    def record(self, health_status: HealthStatus | None) -> None:
        """Note a verdict of another kind than the last, or the first one that is not good."""
        previous = self._last
        if health_status is None or health_status.state is HealthState.UNKNOWN:
            return
        same = previous is not None and (previous.member, previous.state) == (health_status.member, health_status.state)
        now_ms = monotonic_ms()
        benign = (
            previous is not None
            and previous.member == health_status.member
            and {previous.state, health_status.state} <= _BENIGN_KINDS
        )
        if benign and self._recorded_ms is not None and now_ms - self._recorded_ms < MIN_RECORD_INTERVAL_MS:
            return
        self._last = health_status
        if same or (
            health_status.state is HealthState.HEALTHY and (previous is None or previous.member != health_status.member)
        ):
            return
        self._recorded_ms = now_ms
        self._event_log.record(
            "health_status.changed",
            health_status.epoch,
            health_status.rule,
            about=health_status.member.node,
            verdict=health_status.state.value,
            evidence=health_status.reason,
            readings=[_reading_to_detail(reading) for reading in health_status.evidence_items],
        )


def _reading_to_detail(reading: EvidenceItem) -> dict[str, JsonValue]:
    entry: dict[str, JsonValue] = {"source": reading.source.value, "age_ms": reading.age_ms, "message": reading.message}
    return {**entry, "measurements": dict(reading.measurements)} if reading.measurements else entry
