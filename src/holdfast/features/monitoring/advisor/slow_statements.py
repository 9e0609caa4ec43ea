"""Tracking of statements that are stopped repeatedly or cause sustained load, to decide when to analyze their plans."""

from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final

STOPS_MIN: Final = 2
RETENTION_MS: Final = 86_400_000
"""Time after the last stop at which a statement's count is reset."""
EXPLAIN_INTERVAL_MS: Final = 3_600_000
"""Minimum interval between analyses of one statement, whose plan may change with the statistics."""
STATEMENTS_MAX: Final = 500
LOAD_SAMPLES_MIN: Final = 10
LOAD_WINDOW_MS: Final = 60_000
"""With a sample each second, sustained load is at least a sixth of one session's time."""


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


class SustainedLoadTracker:
    """Counts of the samples in which each statement was at work."""

    def __init__(self) -> None:
        self._window_end_ms = 0
        self._samples: dict[Hashable, Counter[str]] = {}
        self._explained_ms: dict[Hashable, int] = {}

    def record_sample(self, key: Hashable, execution: str, now_ms: int) -> bool:
        """Count a sample, and return whether to analyze the statement now. A single execution never needs that."""
        if now_ms >= self._window_end_ms:
            self._window_end_ms = now_ms + LOAD_WINDOW_MS
            self._samples.clear()
            self._explained_ms = {k: ms for k, ms in self._explained_ms.items() if now_ms - ms < EXPLAIN_INTERVAL_MS}
        if key in self._explained_ms:
            return False
        executions = self._samples.setdefault(key, Counter())
        executions[execution] += 1
        if len(executions) < 2 or executions.total() < LOAD_SAMPLES_MIN:
            return False
        self._explained_ms[key] = now_ms
        return True
