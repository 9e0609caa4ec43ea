"""Statements that are stopped again and again: whose plans are worth a look, and when."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

STOPS_MIN: Final = 2
"""Stopped once may have been bad luck."""
RETENTION_MS: Final = 86_400_000
"""Since it was last stopped."""
EXPLAIN_INTERVAL_MS: Final = 3_600_000
"""Between two looks at one plan: it changes with the statistics."""
STATEMENTS_MAX: Final = 500


@dataclass(slots=True)
class _StopRecord:
    stops: int
    last_stopped_ms: int
    last_explained_ms: int | None = None


class StoppedStatementTracker:
    """What one primary has stopped lately. Times are milliseconds of the caller's clock."""

    def __init__(self) -> None:
        self._records: dict[str, _StopRecord] = {}

    def record_stop(self, key: str, now_ms: int) -> int | None:
        """A statement of this fingerprint was stopped: how often by now, if its plan is to be looked at, else None."""
        record = self._records.pop(key, None)
        if record is None or now_ms - record.last_stopped_ms > RETENTION_MS:
            record = _StopRecord(0, now_ms)
        record.stops, record.last_stopped_ms = record.stops + 1, now_ms
        self._records[key] = record
        if len(self._records) > STATEMENTS_MAX:
            del self._records[next(iter(self._records))]
        if record.stops < STOPS_MIN or (
            record.last_explained_ms is not None and now_ms - record.last_explained_ms < EXPLAIN_INTERVAL_MS
        ):
            return None
        record.last_explained_ms = now_ms
        return record.stops
