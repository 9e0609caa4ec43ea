"""The resources of a running migration, and its loop of batches."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from holdfast.api.client import ClusterClient
from holdfast.config.timeouts import MIGRATION_REPORT_INTERVAL_S
from holdfast.migrate.pacing import Pacer
from holdfast.migrate.pacing_rules import FIRST_BATCH_ROWS, choose_batch_rows
from holdfast.migrate.progress import ProgressTable
from holdfast.migrate.session import MigrationSession


@dataclass(frozen=True, slots=True)
class Batch:
    """The result of a batch: the JSON position after which the next one starts, or None after the last one."""

    position: Any
    rows: int


class MigrationContext:
    """A session with its progress table and pacer. ``cluster`` is None for a server outside a cluster."""

    def __init__(self, session: MigrationSession, cluster: ClusterClient | None = None) -> None:
        self.session = session
        self.cluster = cluster
        self.report = session.report
        self.progress = ProgressTable(session)
        self.pacer = Pacer(cluster, session)

    async def run_batches(self, key: str, label: str, run_batch: Callable[[Any, int], Awaitable[Batch]]) -> int:
        """Call ``run_batch(position, max_rows)`` in paced transactions, from the position None, and return the rows.

        Each transaction stores its position under ``key``, so each batch is committed exactly once.
        """
        max_rows, reported_at, started_at = FIRST_BATCH_ROWS, time.monotonic(), 0.0

        async def work() -> dict[str, Any]:
            nonlocal max_rows, started_at
            if started_at:  # this is a retry, and a smaller batch meets fewer locked rows
                max_rows = max(1, max_rows // 2)
            started_at = time.monotonic()
            state: dict[str, Any] = await self.progress.get(key) or {"position": None, "rows": 0, "done": False}
            if not state["done"]:
                batch = await run_batch(state["position"], max_rows)
                state = {"position": batch.position, "rows": state["rows"] + batch.rows, "done": batch.position is None}
                await self.progress.put(key, state)
            return state

        while not (state := await self.session.transaction(work, exclusive=False))["done"]:
            duration_s, started_at = time.monotonic() - started_at, 0.0
            max_rows = choose_batch_rows(max_rows, duration_s, self.session.limits.lock_timeout_ms / 1000)
            if time.monotonic() - reported_at >= MIGRATION_REPORT_INTERVAL_S:
                self.report(f"{label}: {state['rows']:,} rows")
                reported_at = time.monotonic()
            await self.pacer.pause(duration_s)
        return int(state["rows"])
