"""Tracking of repeatedly stopped statements, to decide when to analyze their plans."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

STOPS_MIN: Final = 2
RETENTION_MS: Final = 86_400_000
"""Time after the last stop at which a statement's count is reset."""
EXPLAIN_INTERVAL_MS: Final = 3_600_000
"""Minimum interval between analyses of one statement, whose plan may change with the statistics."""
STATEMENTS_MAX: Final = 500


@dataclass(slots=True)
class _StopRecord:
    stops: int
    last_stopped_ms: int
    last_explained_ms: int | None = None


class StoppedStatementTracker:
    """Stop counts by statement fingerprint."""

    def __init__(self) -> None:
        self._records: dict[str, _StopRecord] = {}

    def record_stop(self, key: str, now_ms: int) -> int | None:
        """Count a stop. Return the total if the statement should be analyzed now, else None."""
        record = self._records.pop(key, None)
        if record is None or now_ms - record.last_stopped_ms > RETENTION_MS:
            record = _StopRecord(0, now_ms)
        record.stops = record.stops + 1
        record.last_stopped_ms = now_ms
        self._records[key] = record
        if len(self._records) > STATEMENTS_MAX:
            del self._records[next(iter(self._records))]
        if record.stops < STOPS_MIN or (
            record.last_explained_ms is not None and now_ms - record.last_explained_ms < EXPLAIN_INTERVAL_MS
        ):
            return None
        record.last_explained_ms = now_ms
        return record.stops
