"""The diagnosis of a running cluster."""

from __future__ import annotations

import asyncio

import pytest

from holdfast.deploy.sandbox.cluster import LocalCluster
from holdfast.health.response.operations import diagnose
from holdfast.health.response.types import Problem
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader
from tests.support.installations import oldest_and_newest, version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", oldest_and_newest(), indirect=True, ids=version_id, scope="module"),
]


async def test_lock_holder_and_paused_standby_are_named(cluster: LocalCluster) -> None:
    primary = await current_leader(cluster)
    standby = next(node for node in cluster.nodes if node != primary)
    async with (
        await connect(cluster.write_dsn) as holder,
        await connect(cluster.write_dsn) as waiter,
        await connect(cluster.superuser_dsn(standby, "postgres")) as operator,
    ):
        await holder.execute("BEGIN")
        row = await (await holder.execute("SELECT pg_backend_pid(), pg_advisory_xact_lock(1), 'secret'")).fetchone()
        assert row is not None
        waiting = asyncio.create_task(waiter.execute("SELECT pg_advisory_xact_lock(1)"))
        problems: dict[tuple[str | None, str], Problem] = {}
        await operator.execute("SELECT pg_wal_replay_pause()")
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not {(primary, "lock_holder"), (standby, "replay_paused")} <= problems.keys():
                    problems = {(p.node, p.cause): p for p in (await diagnose(cluster)).problems}
        finally:
            await operator.execute("SELECT pg_wal_replay_resume()")
            await holder.execute("ROLLBACK")
            await waiting
    message = problems[primary, "lock_holder"].message
    assert f"backend {row[0]}, idle in a transaction" in message
    assert "secret" not in message
