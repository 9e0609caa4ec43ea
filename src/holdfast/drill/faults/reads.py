"""A standby that falls behind, and one that catches up."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass

import psycopg

from holdfast.drill.scenario import DrillAction, DrillContext, FaultInjectionError, FaultTarget


@dataclass(frozen=True, slots=True)
class PauseStandbyReplay(DrillAction):
    """``pg_wal_replay_pause()`` on one standby, which goes on receiving."""

    role: FaultTarget

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"{self.role} replays nothing any more"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        await _query_text(context, await context.resolve_node(self.role), "SELECT pg_wal_replay_pause()")

    async def verify(self, context: DrillContext) -> str:
        """Its position stands still although the primary's does not."""
        node = await context.resolve_node(self.role)
        state = await _query_text(context, node, "SELECT pg_get_wal_replay_pause_state()")
        before = await _query_text(context, node, "SELECT pg_last_wal_replay_lsn()::text")
        await asyncio.sleep(1.0)
        after = await _query_text(context, node, "SELECT pg_last_wal_replay_lsn()::text")
        if state == "not paused" or before != after:
            raise FaultInjectionError(f"{node} replays on: it was at {before}, then at {after}, and says {state}")
        return f"{node} stays at {after} while it receives more"


@dataclass(frozen=True, slots=True)
class ResumeStandbyReplay(DrillAction):
    """``pg_wal_replay_resume()``."""

    role: FaultTarget

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"{self.role} replays again"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        with contextlib.suppress(psycopg.errors.SerializationFailure):  # what is replayed at once ends the question
            await _query_text(context, await context.resolve_node(self.role), "SELECT pg_wal_replay_resume()")


async def _query_text(context: DrillContext, node: str, statement: str) -> str:
    """The first column of the first row, as text."""
    dsn = await context.cluster.direct_dsn(node)
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        row = await (await connection.execute(statement.encode())).fetchone()
    return str(row[0]) if row is not None else ""
