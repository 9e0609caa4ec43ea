"""Helpers that commit rows in separate sessions and observe the wait for synchronous replication."""

import asyncio

from holdfast.core.model.cluster_state import Member, Quorum
from tests.support.postgres.environments import Environment, Write
from tests.support.postgres.lab import DEADLINE_S

UNKNOWN_STANDBY = Quorum(frozenset({Member("z", "0000000f")}), 1)


async def write(env: Environment, node: str) -> tuple[int, Write]:
    """Start committing a row in a new session. Return the row's number and the pending commit."""
    number = env.next_number()
    return number, (await env.session(node))(number)


async def start_waiting_commit(env: Environment, node: str) -> tuple[int, Write]:
    """Start a commit that waits for synchronous standbys.

    Retries, because commits do not wait until the checkpointer has processed the configuration reload.
    """
    while True:
        number, commit = await write(env, node)
        if await env.waits(node, commit):
            return number, commit


async def commit_row(env: Environment, node: str) -> int:
    """Commit a row, assert that it is acknowledged, and return its number."""
    number, commit = await write(env, node)
    assert await is_released(env, node, commit)
    return number


async def is_released(env: Environment, node: str, commit: Write) -> bool:
    """Wait for the commit to finish and return True if it was acknowledged.

    After a reload, a walsender releases waiters only on the standby's next reply. Heartbeats trigger that reply.
    """
    async with asyncio.timeout(DEADLINE_S):
        while not commit.is_done():
            await env.servers[node].write_heartbeat(env.epoch)
    return await commit.acknowledged()


async def wait_for_sync_candidates(env: Environment, node: str, *standbys: str) -> None:
    """Wait until exactly these standbys are candidates for synchronous replication."""
    wanted = {env.members[standby] for standby in standbys}
    await env.until(node, lambda view: {r.member for r in view.replicas if r.is_sync_candidate} == wanted)
