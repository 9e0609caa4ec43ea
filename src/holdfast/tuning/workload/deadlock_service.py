"""The primary's agent names both sides of a deadlock: the server tells only the one that lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

import structlog

from holdfast.config.timeouts import Timeouts
from holdfast.dcs.event_log import EventLog
from holdfast.model.errors import PostgresError
from holdfast.tuning.workload.session_labels import describe_session, normalize_statement
from holdfast.tuning.workload.types import Deadlock

log = structlog.get_logger(__name__)


class DeadlockSource(Protocol):
    """`holdfast.postgres.server.Server` says what the call does and raises."""

    async def read_new_deadlocks(self) -> tuple[Deadlock, ...]: ...  # noqa: D102


class DeadlockMonitor:
    """Looks again and again, while the node ``serves`` as primary."""

    def __init__(
        self,
        server: DeadlockSource,
        event_log: EventLog,
        timeouts: Timeouts,
        serves_writes: Callable[[], bool],
        epoch: Callable[[], int],
    ) -> None:
        self._server = server
        self._event_log = event_log
        self._timeouts = timeouts
        self._serves_writes = serves_writes
        self._epoch = epoch

    async def run(self) -> None:
        """Look, for ever."""
        while True:
            await asyncio.sleep(self._timeouts.deadlock_check_interval_ms / 1000)
            if not self._serves_writes():
                continue
            try:
                deadlocks = await self._server.read_new_deadlocks()
            except (PostgresError, OSError) as error:
                log.debug("deadlocks.poll_failed", error=str(error))
                continue
            for deadlock in deadlocks:
                self._record_deadlock(deadlock)

    def _record_deadlock(self, deadlock: Deadlock) -> None:
        victim = deadlock.victim
        self._event_log.record(
            "session.deadlock",
            self._epoch(),
            user=victim.user,
            database=victim.database,
            application=victim.application_name,
            statement=normalize_statement(victim.statement),
            others="; ".join(
                describe_session(other.user, other.database, other.application_name, other.statement)
                for other in deadlock.others
            ),
        )
