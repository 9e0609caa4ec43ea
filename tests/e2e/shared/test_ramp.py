"""The ramp and the shedding of non-essential work after a change of primary."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from holdfast.api.proxy_status import read_proxy_status
from holdfast.api.requests import send_request
from holdfast.cluster.switchover import switch_over
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import TIMEOUT_S, connect, read_cluster_state, wait_until_healthy
from tests.support.e2e.scenarios import force_failover, restore_default_policy
from tests.support.installations import oldest_and_newest, version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", oldest_and_newest()[-1:], indirect=True, ids=version_id, scope="module"),
]
CLIENTS = 12


async def wait_for_admission(cluster: LocalCluster, wanted: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Wait until the admission status of the read-write port satisfies ``wanted``, and return it."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            now: dict[str, Any] = dict((await read_proxy_status(cluster))["admission"]["write"])
            if wanted(now):
                return now
            await asyncio.sleep(0.05)


async def work(dsn: str) -> None:
    """Run read queries continuously, and reconnect if the switchover interrupts one."""
    while True:
        with contextlib.suppress(psycopg.OperationalError):
            async with await connect(dsn) as connection:
                while True:
                    await connection.execute("SELECT count(*), pg_sleep(0.1) FROM pg_attribute")


async def test_ramp_receives_and_shows_load_of_new_primary(cluster: LocalCluster) -> None:
    await send_request(cluster, "/policy", {"ramp_start_percent": 1, "ramp_window_s": 600})
    clients = [asyncio.create_task(work(cluster.write_dsn)) for _ in range(CLIENTS)]
    try:
        await wait_for_admission(cluster, lambda now: now["baseline"] >= CLIENTS - 2)
        await switch_over(cluster, None)
        await wait_for_admission(cluster, lambda now: now["ramp"] is not None)
        await send_request(cluster, "/ramp", {"action": "hold"})
        now = await wait_for_admission(cluster, lambda now: None not in now["ramp"]["server"].values())
        load = now["ramp"]["server"]
        assert load["sync_wait_ms"] >= 0
        assert 0 <= load["io_wait_percent"] <= 100
        assert 0 <= load["cache_miss_percent"] <= 100
        shown = await asyncio.to_thread(holdfast, "traffic", "ramp", "show", "--dir", cluster.layout.root)
        assert "primary load: commits wait" in shown.stdout
        await send_request(cluster, "/ramp", {"action": "end"})
    finally:
        for client in clients:
            client.cancel()
        await asyncio.gather(*clients, return_exceptions=True)
        await send_request(cluster, "/policy", {"ramp_start_percent": None, "ramp_window_s": None})


@pytest.mark.extended
async def test_failover_but_no_switchover_sheds_until_one_command_ends_it(cluster: LocalCluster) -> None:
    async def run(command: str) -> str:
        return (await asyncio.to_thread(holdfast, *command.split(), "--dir", cluster.layout.root)).stdout

    await run(
        "config policy set shed_min_duration_s=300 ramp_min_duration_s=900 "
        "classes.background.application_names=reports classes.background.prefer_standbys=true"
    )
    dsn = psycopg.conninfo.make_conninfo(cluster.write_dsn, application_name="reports")
    try:
        await switch_over(cluster, None)
        await wait_until_healthy(cluster)
        async with await connect(dsn) as job:
            await job.execute("CREATE TABLE totals AS SELECT 7 AS total")
            await force_failover(cluster, await read_cluster_state(cluster))
            await wait_for_admission(cluster, lambda now: now["shed"] is not None)
            assert await (await job.execute("TABLE totals")).fetchall() == [(7,)]
            with pytest.raises(psycopg.errors.TooManyConnections):
                await job.execute("DROP TABLE totals")
        await wait_until_healthy(cluster)
        assert "shedding background" in await run("traffic ramp show")
        assert "SHEDDING background" in await run("status")
        await run("traffic ramp end")
        await wait_for_admission(cluster, lambda now: now["shed"] is None and now["ramp"] is None)
        async with await connect(dsn) as job:
            await job.execute("DROP TABLE totals")
    finally:
        await restore_default_policy(cluster)
