"""An overloaded primary causes no failover, and a statement that crashes the primary causes only one."""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest

from holdfast.api.quarantine import read_quarantined_queries
from holdfast.api.requests import send_request
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.sql.fingerprint import fingerprint
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import remove_cluster
from holdfast_lab.sandbox.prerequisites import find_server_user, make_temporary_root
from tests.support.e2e.fixtures import connect, current_leader, read_cluster_state, wait_until_healthy
from tests.support.e2e.health import wait_for_health_state
from tests.support.ports import next_window

pytestmark = pytest.mark.live

CONNECTIONS = 40


@pytest.fixture(scope="module")
def small() -> Iterator[Path]:
    """Directory of a cluster with a low ``max_connections``, whose agents can identify long statements."""
    parameters = {"max_connections": str(CONNECTIONS), "track_activity_query_size": "8kB"}
    next_window()
    cluster = LocalCluster.create(
        make_temporary_root(3, find_server_user()), nodes=3, temporary=True, parameters=parameters
    )

    async def serve() -> None:
        await cluster.wait_until_serving(lambda step: None)
        await cluster.close()

    try:
        cluster.start()
        asyncio.run(serve())
        yield cluster.layout.root
    finally:
        asyncio.run(cluster.stop())
        remove_cluster(cluster.layout)


async def test_primary_at_max_connections_is_overloaded_and_not_replaced(small: Path) -> None:
    cluster = LocalCluster.open(small)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close)
        await wait_until_healthy(cluster)
        before, leader = await read_cluster_state(cluster), await current_leader(cluster)
        dsn = await cluster.direct_dsn(leader)
        sessions: list[psycopg.AsyncConnection[tuple[object, ...]]] = []

        async def take_free_slots() -> None:
            with contextlib.suppress(psycopg.OperationalError):
                while len(sessions) < CONNECTIONS:
                    sessions.append(await stack.enter_async_context(await connect(dsn)))
            assert len(sessions) < CONNECTIONS, "the server should have refused a connection"

        # The agents' short sessions leave free slots when they end, and two of those are below the threshold.
        overload = asyncio.create_task(wait_for_health_state(cluster, HealthState.OVERLOADED, 3))
        while not overload.done():
            await take_free_slots()
            await asyncio.wait([overload], timeout=0.5)
        await overload
        await asyncio.sleep(2 * Timeouts().hang_timeout_ms / 1000)
        after = await read_cluster_state(cluster)
        assert (after.epoch, after.leader) == (before.epoch, before.leader)
        await sessions[0].execute("CREATE TABLE still_written AS SELECT 1 AS id")
        await stack.aclose()
    reopened = LocalCluster.open(small)
    try:
        await wait_for_health_state(reopened, HealthState.HEALTHY, 3)
    finally:
        await reopened.close()


KILL = "COPY (SELECT 1) TO PROGRAM 'cat; kill -SEGV $PPID'"
"""Statement that crashes the backend that executes it."""


@pytest.mark.parametrize("columns", [1, 400], ids=["short", "long"])
async def test_query_on_probation_is_terminated_and_refused_at_its_memory_limit(small: Path, columns: int) -> None:
    def allocate(function: str, sleep_s: float) -> str:
        """Return a statement that holds 100 MB while it sleeps."""
        padding = ", now()" * columns
        return f"SELECT {function}(repeat('x', 100000000 + 0 * pg_backend_pid())), pg_sleep({sleep_s}){padding}"

    cluster, sql = LocalCluster.open(small), allocate("length", 600)
    query_id, text = fingerprint(sql.encode())
    key = DcsKeys(cluster.name).quarantined_queries + query_id
    query = QuarantinedQuery(
        query_id, text, (1,), QuarantineState.PROBATION, "quarantine.memory", 1, 1, time.time() * 1000
    )
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close)
        await wait_until_healthy(cluster)
        await cluster.dcs().put(key, replace(query, memory_bytes=256 << 20).to_json())
        stack.push_async_callback(cluster.dcs().delete, key)
        other, client = [await stack.enter_async_context(await connect(cluster.write_dsn)) for _ in range(2)]
        await other.execute(allocate("octet_length", 0.3).encode())
        async with asyncio.timeout(60):
            with pytest.raises(psycopg.OperationalError):
                await client.execute(sql.encode())
            while (query := (await read_quarantined_queries(cluster))[0]).state is QuarantineState.PROBATION:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert (query.state, query.rule) == (QuarantineState.REFUSED, "quarantine.memory-limit")
        await other.execute("SELECT 1")


async def test_retried_crashing_statement_is_quarantined_after_one_failover(small: Path) -> None:
    cluster = LocalCluster.open(small)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close)
        await wait_until_healthy(cluster)
        before = await read_cluster_state(cluster)
        direct = await stack.enter_async_context(await connect(await cluster.direct_dsn(await current_leader(cluster))))
        await direct.execute("GRANT pg_execute_server_program TO app")
        await send_request(cluster, "/policy", {"quarantine": "refused"})
        done = [0, 0, 0]

        async def work(number: int) -> None:
            while True:
                with contextlib.suppress(psycopg.OperationalError):
                    async with await connect(cluster.write_dsn) as session:
                        while True:
                            await session.execute("SELECT pg_sleep(0.02)")
                            done[number] += 1

        async with asyncio.TaskGroup() as group:
            working = [group.create_task(work(number)) for number in range(len(done))]
            killer, refused = await connect(cluster.write_dsn), 0
            while refused < 20:
                try:
                    await killer.execute(KILL)
                except psycopg.OperationalError as error:
                    refused += isinstance(error, psycopg.errors.ConfigurationLimitExceeded)
                    await killer.close()
                    killer = await connect(cluster.write_dsn)
            await killer.close()
            then = sum(done)
            while sum(done) < then + 20:  # noqa: ASYNC110  # polling
                await asyncio.sleep(0.05)
            for task in working:
                task.cancel()
        after = await read_cluster_state(cluster)
        assert after.epoch == before.epoch + 1
        (query,) = await read_quarantined_queries(cluster)
        assert query.text == "copy (select ?) to program ?"
        assert (query.state, query.rule, query.sessions) == (QuarantineState.REFUSED, "quarantine.crashed", 1)
        assert "released" in await send_request(cluster, "/quarantine", {"query": query.id, "decision": "release"})
        await send_request(cluster, "/policy", {"quarantine": "probation"})
