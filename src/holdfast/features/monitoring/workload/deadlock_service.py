"""Agent service that records all participants of each deadlock on the primary in the event log."""

from __future__ import annotations

import structlog

from holdfast.api.service import AgentContext
from holdfast.core.model.errors import PostgresError
from holdfast.features.monitoring.workload.deadlock_log import DeadlockLogReader
from holdfast.features.monitoring.workload.session_labels import describe_session, normalize_statement
from holdfast.features.monitoring.workload.types import Deadlock
from holdfast.postgres.instance import Instance
from holdfast.system import pacing

log = structlog.get_logger(__name__)

DEADLOCK_CHECK_INTERVAL_MS = 2000
"""Interval at which the primary's agent checks for new deadlocks."""


class DeadlockMonitor:
    """Polling loop over the primary's server log."""

    def __init__(self, agent: AgentContext, instance: Instance) -> None:
        self._agent = agent
        self._reader = DeadlockLogReader(instance)

    async def run(self) -> None:
        while True:
            await pacing.pause(DEADLOCK_CHECK_INTERVAL_MS)
            if not self._agent.serves_writes():
                continue
            try:
                deadlocks = await self._reader.read_new()
            except (PostgresError, OSError) as error:
                log.debug("deadlocks.poll_failed", error=str(error))
                continue
            for deadlock in deadlocks:
                self._record_deadlock(deadlock)

    def _record_deadlock(self, deadlock: Deadlock) -> None:
        victim = deadlock.victim
        self._agent.event_log.record(
            "session.deadlock",
            self._agent.epoch,
            user=victim.user,
            database=victim.database,
            application=victim.application_name,
            statement=normalize_statement(victim.statement),
            others="; ".join(
                describe_session(other.user, other.database, other.application_name, other.statement)
                for other in deadlock.others
            ),
        )
