"""Publication of the primary's `StatefulCodeReport`."""

from __future__ import annotations

import math
import time

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.stateful_code import StatefulCodeReport
from holdfast.dcs.interface import Dcs


class StatefulCodePublisher:
    """Writer of the report, which leaves an unchanged one alone."""

    def __init__(self, dcs: Dcs, cluster: str) -> None:
        self._dcs = dcs
        self._key = DcsKeys(cluster).stateful_code
        self._published: tuple[int, StatefulCodeReport] | None = None
        self._compare_at_s = -math.inf

    async def publish(self, report: StatefulCodeReport, epoch: int, *, is_complete: bool) -> None:
        """Store the report. Unless it covers all databases, keep the stored entries. Raises `HoldfastError`."""
        if (epoch, report) == self._published and time.monotonic() < self._compare_at_s:
            return
        entry = await self._dcs.get(self._key)
        if entry is not None and not is_complete:
            stored = StatefulCodeReport.from_json(entry.value)
            report = StatefulCodeReport(stored.versions | report.versions, report.hides_warnings)
        if entry is None or entry.value != report.to_json():
            await self._dcs.put(self._key, report.to_json())
        self._published = epoch, report
        self._compare_at_s = time.monotonic() + Timeouts.stateful_code_compare_interval_ms / 1000
