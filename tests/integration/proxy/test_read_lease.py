"""Read lease: the proxy returns a primary's results only while no other primary can exist."""

import asyncio
import contextlib
from typing import Any
from unittest.mock import AsyncMock

import psycopg
import pytest

from holdfast.core.model.errors import DcsUnavailableError
from holdfast.dcs.interface import KeyDeleted, KeyPut
from holdfast_lab.memory_dcs import DcsFault
from tests.support.proxy.cluster import KEYS, Cluster, Pair, fetch, until, wait_until_active
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


async def wait_for_acknowledgment(cluster: Cluster, epoch: int) -> None:
    """Wait until the proxy has acknowledged the epoch in the DCS."""
    async with contextlib.aclosing(cluster.dcs.watch(KEYS.proxy_epochs)) as changes:  # type: ignore[type-var]
        async for change in changes:
            if isinstance(change, KeyPut) and change.entry.value == str(epoch).encode():
                return
            if not isinstance(change, (KeyPut, KeyDeleted)) and await acknowledged_epochs(cluster) == [epoch]:
                return


async def acknowledged_epochs(cluster: Cluster) -> list[int]:
    return [int(entry.value) for entry in (await cluster.dcs.list(KEYS.proxy_epochs)).entries]


async def test_epoch_is_acknowledged_after_disconnecting_from_old_primary(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await fetch(connection, "select 1")
        await wait_for_acknowledgment(pair.cluster, 1)
        assert pair.proxy.status()["servers"] == {"n1": 1}
        await pair.cluster.open_epoch()
        await wait_for_acknowledgment(pair.cluster, 2)
        assert pair.proxy.status()["servers"] == {}


async def test_proxy_deletes_its_record_at_shutdown(running_cluster: Cluster) -> None:
    await wait_for_acknowledgment(running_cluster, 1)
    assert running_cluster.proxy is not None
    await running_cluster.proxy.stop()
    assert await acknowledged_epochs(running_cluster) == []


async def test_renewal_leaves_a_statement_on_the_fast_path(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(proxy_lease_s=30)
    async with await cluster.connect() as connection:
        (session,) = proxy._sessions.values()
        running = asyncio.create_task(fetch(connection, "select pg_sleep(60)"))
        await wait_until_active(shared_primary, "select pg_sleep(60)")
        await proxy._read_lease._renew()
        assert session.exchange.fast_batch.data
        running.cancel()
        await asyncio.wait((running,))


async def start_and_lose_dcs(cluster: Cluster, shared_primary: Server) -> Any:
    """Start a proxy, run one statement and make the DCS unreachable. Return the proxy and the connection."""
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(proxy_lease_s=1)
    connection = await cluster.connect()
    assert await fetch(connection, "select 1") == 1
    cluster.dcs.set_fault(DcsFault.REFUSED)
    return proxy, connection


async def test_statements_are_held_after_lease_expires(cluster: Cluster, shared_primary: Server) -> None:
    proxy, connection = await start_and_lose_dcs(cluster, shared_primary)
    async with connection:
        await until(lambda: not proxy._read_lease.deadline.is_valid())
        waiting = asyncio.create_task(fetch(connection, "select 2"))
        await until(lambda: bool(proxy.status()["held"]["write"]))
        assert not waiting.done()
        cluster.dcs.set_fault(DcsFault.NONE)
        assert await waiting == 2


async def test_response_is_withheld_after_lease_expires(cluster: Cluster, shared_primary: Server) -> None:
    query = "select pg_advisory_xact_lock(7), 3"
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(proxy_lease_s=1)
    async with await cluster.connect() as connection:
        with shared_primary.session("app") as holder:
            holder.execute("select pg_advisory_lock(7)")
            running = asyncio.create_task(fetch(connection, query))
            await wait_until_active(shared_primary, query)
            cluster.dcs.set_fault(DcsFault.REFUSED)
            await until(lambda: not proxy._read_lease.deadline.is_valid())
        idle = f"select exists (select from pg_stat_activity where state = 'idle' and query = '{query}')"
        await asyncio.to_thread(shared_primary.wait_for, idle)
        done, _ = await asyncio.wait((running,), timeout=0.2)
        assert not done
        cluster.dcs.set_fault(DcsFault.NONE)
        assert await running == ""


async def test_read_only_port_works_after_lease_expires(cluster: Cluster, shared_primary: Server) -> None:
    proxy, connection = await start_and_lose_dcs(cluster, shared_primary)
    async with connection, await cluster.connect(read=True) as reader:
        await until(lambda: not proxy._read_lease.deadline.is_valid())
        assert await fetch(reader, "select 4") == 4
        cluster.dcs.set_fault(DcsFault.NONE)


async def test_retried_renewal_writes_its_record_before_reading_the_cluster_state(
    cluster: Cluster, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a candidate that is chosen between the read and the write would not wait for this proxy."""
    await cluster.serve(shared_primary, 1)
    put = cluster.dcs.put
    written: list[bytes] = []

    async def lose_first_record(key: str, value: bytes, *arguments: Any) -> int:
        if key.startswith(KEYS.proxy_epochs):
            written.append(value)
            if len(written) == 1:
                raise TimeoutError
        return await put(key, value, *arguments)

    monkeypatch.setattr(cluster.dcs, "put", lose_first_record)
    await cluster.start()
    await wait_for_acknowledgment(cluster, 1)
    assert written[:3] == [b"0", b"0", b"1"]


async def test_first_client_is_not_served_on_renewals_that_no_read_has_confirmed(
    cluster: Cluster, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.serve(shared_primary, 1)
    lease = (await cluster.start(proxy_lease_s=1, hold_timeout_ms=100))._read_lease
    await wait_for_acknowledgment(cluster, 1)
    await until(lambda: lease._confirmed_until_s < lease.deadline.now_s() < lease.deadline.expires_s)
    monkeypatch.setattr(cluster.dcs, "get", AsyncMock(side_effect=DcsUnavailableError("no quorum")))
    with pytest.raises(psycopg.OperationalError, match=r"could not confirm .* that the primary has not been replaced"):
        await cluster.connect()


async def test_error_names_the_lease_if_the_primary_may_be_reachable(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(proxy_lease_s=1, hold_timeout_ms=100)
    await until(lambda: proxy.routing.get_primary() is not None)
    cluster.dcs.set_fault(DcsFault.REFUSED)
    await until(lambda: not proxy._read_lease.deadline.is_valid())
    with pytest.raises(psycopg.OperationalError, match=r"could not confirm .* that the primary has not been replaced"):
        await cluster.connect()
