"""Replication lag: pausing and resuming WAL replay on one standby."""

import asyncio
import contextlib
from dataclasses import dataclass

import psycopg

from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.scenario import DrillAction, DrillContext, FaultTarget


@dataclass(frozen=True, slots=True)
class PauseStandbyReplay(DrillAction):
    """``pg_wal_replay_pause()`` on one standby, which keeps receiving WAL."""

    role: FaultTarget

    @property
    def description(self) -> str:
        return f"pause of WAL replay on {self.role}"

    async def perform(self, context: DrillContext) -> None:
        await _query_text(context, await context.resolve_node(self.role), "SELECT pg_wal_replay_pause()")

    async def verify(self, context: DrillContext) -> str:
        node = await context.resolve_node(self.role)
        state = await _query_text(context, node, "SELECT pg_get_wal_replay_pause_state()")
        before = await _query_text(context, node, "SELECT pg_last_wal_replay_lsn()::text")
        await asyncio.sleep(1.0)
        after = await _query_text(context, node, "SELECT pg_last_wal_replay_lsn()::text")
        if state == "not paused" or before != after:
            raise FaultInjectionError(f"{node} is still replaying: LSN {before}, then {after}; pause state: {state}")
        return f"the replay LSN of {node} stays at {after}"


@dataclass(frozen=True, slots=True)
class ResumeStandbyReplay(DrillAction):
    """Repair of `PauseStandbyReplay`."""

    role: FaultTarget

    @property
    def description(self) -> str:
        return f"resumption of WAL replay on {self.role}"

    async def perform(self, context: DrillContext) -> None:
        with contextlib.suppress(psycopg.errors.SerializationFailure):  # replay may cancel this very query
            await _query_text(context, await context.resolve_node(self.role), "SELECT pg_wal_replay_resume()")


async def _query_text(context: DrillContext, node: str, statement: str) -> str:
    dsn = await context.cluster.direct_dsn(node)
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        row = await (await connection.execute(statement.encode())).fetchone()
    return str(row[0]) if row is not None else ""
