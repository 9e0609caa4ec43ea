"""A proxy's part of the error budget ledger in the DCS (docs/internals/first-response.md#the-error-budget)."""

import secrets
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import Any, Final

import structlog

from holdfast.api.monitoring.error_budget import (
    DAY_MS,
    HOUR_MS,
    BudgetRecord,
    RequestCounts,
    RequestDifferences,
    sum_counts,
)
from holdfast.core.config.policy import MAX_OBJECTIVE_WINDOW_DAYS, Policy
from holdfast.core.model.dcs_keys import DcsKeys, split_scope
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.proxy_status import BudgetStatus
from holdfast.dcs.interface import Dcs
from holdfast.system import schedule

log = structlog.get_logger(__name__)

BUDGET_SAVE_INTERVAL_S = 60
"""Interval at which a proxy saves its request counts in the DCS, and thus the most that its crash loses."""
BUDGET_IDLE_SAVE_INTERVAL_S = 600


MAX_PRUNED_RECORDS: Final = 3
"""Deletions per new record. The ledger still shrinks, but a proxy whose clock is far ahead cannot erase it."""


class BudgetLedger:
    """The records of one process. Each has a key of its own and holds totals, so a repeated write changes nothing."""

    def __init__(
        self,
        dcs: Dcs,
        keys: DcsKeys,
        read_latency: Callable[[], Mapping[str, Any]],
        get_policy: Callable[[], Policy],
        scope: str = "",
    ) -> None:
        """``read_latency`` returns the ``latency`` part of the proxy's status."""
        self._dcs = dcs
        self._prefix = keys.error_budget + scope
        self._read_latency = read_latency
        self._get_policy = get_policy
        self._differences = RequestDifferences()
        self._records = [_create_record(self._now_ms)]
        """The current record, preceded by those whose final state has not been saved."""
        self._requests = self._saved_requests = 0
        self._bad_requests = Counter[str]()
        self._saved_ms = self._now_ms
        self._pruned_id: str | None = None

    @property
    def _now_ms(self) -> int:
        return round(self._dcs.clock.wall_ms)

    def status(self) -> BudgetStatus:
        """Return the totals since the process started, and the records of which the DCS lacks the latest state."""
        self._count()
        records = [asdict(record) for record in self._records]
        return {"requests": self._requests, "bad_requests": dict(self._bad_requests), "records": records}

    def _count(self) -> None:
        policy = self._get_policy()
        now_ms = self._now_ms
        record = self._records[-1]
        if abs(now_ms - record.until_ms) > 3000 * BUDGET_SAVE_INTERVAL_S:  # suspended, or the clock was set
            self._records.append(record := _create_record(now_ms))
        elif now_ms - record.from_ms > DAY_MS:
            self._records.append(record := _create_record(record.until_ms))
        added = self._differences.take(self._read_latency(), policy.objective_excluded_classes)
        record.until_ms = max(record.until_ms, now_ms)
        hour = now_ms // HOUR_MS
        if added.requests:
            record.hours[hour] = sum_counts((record.hours.get(hour, RequestCounts()), added))
        self._requests += added.requests
        self._bad_requests.update(added.count_bad(policy))

    async def run(self) -> None:
        """Save the records until cancelled. An idle proxy does so rarely, only to show that it was running."""
        async for _ in schedule.every(BUDGET_SAVE_INTERVAL_S):
            await self.save(is_forced=abs(self._now_ms - self._saved_ms) >= 1000 * BUDGET_IDLE_SAVE_INTERVAL_S)

    async def close(self) -> None:
        """Save the final state, unless the process ends without having saved or counted anything."""
        await self.save(is_forced=self._pruned_id is not None)

    async def save(self, *, is_forced: bool = False) -> None:
        """Write the records if there are new requests. While the DCS is unavailable, they stay in memory."""
        self._count()
        requests = self._requests
        records = list(self._records)
        if requests == self._saved_requests and not is_forced:
            return
        try:
            for record in records:
                await self._dcs.put(self._prefix + record.id, record.to_json())
            del self._records[: len(records) - 1]
            self._saved_requests = requests
            self._saved_ms = self._now_ms
            if self._pruned_id != records[-1].id:
                await self._prune(records[-1].from_ms)
                self._pruned_id = records[-1].id
        except DcsUnavailableError as error:
            log.warning("error_budget.save_failed", error=str(error))

    async def _prune(self, now_ms: int) -> None:
        """Delete some records of any proxy, including removed ones, that are older than the longest window."""
        oldest = _format_time(now_ms - (MAX_OBJECTIVE_WINDOW_DAYS + 2) * DAY_MS)
        entries = (await self._dcs.list(self._prefix)).entries
        keys = sorted(entry.key for entry in entries if split_scope(entry.key.removeprefix(self._prefix))[1] < oldest)
        for key in keys[:MAX_PRUNED_RECORDS]:
            await self._dcs.delete(key)


def _create_record(from_ms: int) -> BudgetRecord:
    return BudgetRecord(f"{_format_time(from_ms)}-{secrets.token_hex(4)}", from_ms, from_ms)


def _format_time(at_ms: int) -> str:
    return f"{at_ms:013d}"
