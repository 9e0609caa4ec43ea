"""With the default policy, a query that saturates a server is throttled, and sleeps and lock waits are not."""

import asyncio
import os
from contextlib import AsyncExitStack

import pytest

from holdfast.cluster.status import read_status
from holdfast.core.model.server_activity import ACTIVITY_PATH, ServerActivity
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader
from tests.support.installations import oldest_and_newest, version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", oldest_and_newest()[-1:], indirect=True, ids=version_id, scope="module"),
]
EXPENSIVE = "SELECT count(md5(n::text)) FROM generate_series(1, 500000) AS n"
CLIENTS = 3 * len(os.sched_getaffinity(0)) + 2


@pytest.mark.skipif(CLIENTS > 100, reason="not applicable: saturating this machine takes too many connections")
@pytest.mark.parametrize("port", ["write", "read"])
async def test_status_names_the_query_that_saturates_a_server(cluster: LocalCluster, port: str) -> None:
    stop = asyncio.Event()

    async def run_client() -> None:
        async with await connect(cluster.read_dsn if port == "read" else cluster.write_dsn) as connection:
            while not stop.is_set():
                assert await (await connection.execute(EXPENSIVE)).fetchone() == (500_000,)

    async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as clients:
        for _ in range(CLIENTS + 2 * (port == "read")):
            clients.create_task(run_client())
        lines: list[str] = []
        while not any("generate_series" in line for line in lines):
            await asyncio.sleep(0.2)
            lines = [f.message for f in (await read_status(cluster)).proxy_restrictions if "THROTTLED" in f.message]
            lines = [line for line in lines if ("read-only port" in line) == (port == "read")]
        stop.set()
    assert "ms of CPU time per execution" in lines[0]


async def test_sleeps_and_lock_waits_are_no_load(cluster: LocalCluster) -> None:
    agent = cluster.agent_client(await current_leader(cluster))
    async with AsyncExitStack() as stack, asyncio.timeout(TIMEOUT_S):
        holder, *others = [await stack.enter_async_context(await connect(cluster.write_dsn)) for _ in range(3)]
        await holder.execute("SELECT pg_advisory_lock(4711)")
        statements = (b"SELECT pg_sleep(600)", b"SELECT pg_advisory_lock(4711)")
        tasks = [asyncio.create_task(other.execute(sql)) for other, sql in zip(others, statements, strict=True)]
        waiting: list[tuple[object, ...]] = []
        while len(waiting) < 2:
            query = "SELECT pid FROM pg_stat_activity WHERE wait_event IN ('PgSleep', 'advisory')"
            waiting = await (await holder.execute(query)).fetchall()
        activity = await agent.get(ACTIVITY_PATH, ServerActivity.from_json)
        assert activity.cpus > 0
        assert not activity.loads.keys() & {pid for (pid,) in waiting}
        for other in others:
            await other.cancel_safe()
        await asyncio.gather(*tasks, return_exceptions=True)
