"""The ramp after a change of the primary hears what the new one says of itself."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from holdfast.api.proxy_status import read_admission
from holdfast.api.requests import send_request
from holdfast.ops.switchover import switch_over
from holdfast.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import WHOLE_S, connect
from tests.support.installations import oldest_and_newest, version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", oldest_and_newest()[-1:], indirect=True, ids=version_id, scope="module"),
]
CLIENTS = 12


async def until_told(cluster: LocalCluster, wanted: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """What the proxy says of its writable port, once it is as wanted."""
    async with asyncio.timeout(WHOLE_S):
        while True:
            now: dict[str, Any] = (await read_admission(cluster))["write"]
            if wanted(now):
                return now
            await asyncio.sleep(0.05)  # the proxy is asked, not watched


async def work(dsn: str) -> None:
    """Statements without a pause that read something; one that is lost with its server is none."""
    async with await connect(dsn) as connection:
        while True:
            with contextlib.suppress(psycopg.OperationalError):
                await connection.execute("SELECT count(*), pg_sleep(0.1) FROM pg_attribute")


async def test_readings_of_the_new_primary_reach_the_ramp_and_who_looks_at_it(cluster: LocalCluster) -> None:
    await send_request(cluster, "/policy", {"ramp_start_percent": 1, "ramp_window_s": 600})
    clients = [asyncio.create_task(work(cluster.write_dsn)) for _ in range(CLIENTS)]
    try:
        await until_told(cluster, lambda now: now["baseline"] >= CLIENTS - 2)
        await switch_over(cluster, None)
        await until_told(cluster, lambda now: now["ramp"] is not None)
        await send_request(cluster, "/ramp", {"action": "hold"})
        now = await until_told(cluster, lambda now: None not in now["ramp"]["server"].values())
        load = now["ramp"]["server"]
        assert load["sync_wait_ms"] >= 0
        assert 0 <= load["io_wait_percent"] <= 100
        assert 0 <= load["cache_miss_percent"] <= 100
        shown = await asyncio.to_thread(holdfast, "ramp", "show", "--dir", cluster.layout.root)
        assert "primary load: commits wait" in shown.stdout
        await send_request(cluster, "/ramp", {"action": "end"})
    finally:
        for client in clients:
            client.cancel()
        await asyncio.gather(*clients, return_exceptions=True)
        await send_request(cluster, "/policy", {"ramp_start_percent": None, "ramp_window_s": None})
