"""Separate connection pools and wait timeouts for each traffic class."""

import asyncio
import math
import time
from contextlib import AsyncExitStack
from typing import Any

import psutil
import psycopg
import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from tests.integration.proxy.test_admission import connections, set_policy
from tests.support.proxy.cluster import KEYS, Cluster, Pair, fetch, until
from tests.support.proxy.fixtures import ServerMaker
from tests.support.proxy.servers import USER, Server, frozen

pytestmark = pytest.mark.live

REPORTS = {"application_names": ["reports"], "queue_timeout_ms": 1000}
BUSY = "all 1 server connections"


def endpoint(cluster: Cluster) -> Endpoint:
    assert cluster.proxy is not None
    return cluster.proxy.endpoints[EndpointKind.WRITE]


async def set_classes(cluster: Cluster, **classes: Any) -> None:
    policy = DEFAULT_POLICY.with_changes({"classes": classes})
    await cluster.dcs.put(KEYS.policy, policy.to_json())
    await until(lambda: endpoint(cluster).admission.version > 0 and endpoint(cluster).routing.policy == policy)


@pytest.fixture
async def small_pools(cluster: Cluster, shared_primary: Server) -> Cluster:
    """Start a proxy with one connection per pool."""
    await cluster.serve(shared_primary, 1)
    await cluster.start(pool_mode="transaction", default_pool_size=1)
    return cluster


async def test_class_cannot_exhaust_pool_of_another_class(small_pools: Cluster) -> None:
    await set_classes(small_pools, background=REPORTS)
    async with AsyncExitStack() as opened:
        report, other, shop = [
            await opened.enter_async_context(await small_pools.connect(application_name=name))
            for name in ("reports", "reports", "shop")
        ]
        async with report.transaction():
            pid = await fetch(report, "select pg_backend_pid()")
            assert await fetch(shop, "select pg_backend_pid()") != pid
            waiting = asyncio.create_task(other.execute("select 1"))
            await until(lambda: any(pool["waiting"] for pool in endpoint(small_pools).pools.status()))
            assert await fetch(shop, "select 1") == 1
        await waiting
        assert {pool["class"] for pool in endpoint(small_pools).pools.status()} == {"background", "normal"}


@pytest.mark.parametrize("prepare", [False, True])
async def test_session_uses_pool_of_its_current_class(small_pools: Cluster, prepare: bool) -> None:
    """The class can change through the policy, or for one statement through a comment."""
    async with await small_pools.connect(application_name="reports") as report, await small_pools.connect() as shop:
        ask = "select pg_backend_pid(), 'of all'"

        async def backend(text: str = ask) -> int:
            ((pid, _),) = await (await report.execute(text, prepare=prepare)).fetchall()
            return int(pid)

        first = await backend()
        assert await fetch(shop, "select pg_backend_pid()") == first
        await set_classes(small_pools, background=REPORTS)
        second = await backend()
        assert second != first
        assert await backend() == second
        assert await backend(f"/* holdfast: class=normal */ {ask}") == first
        assert await backend() == second
        assert await fetch(shop, "select pg_backend_pid()") == first


async def test_table_change_is_detected_in_pools_of_all_classes(small_pools: Cluster) -> None:
    text = "select * from of_all_classes"
    await set_classes(small_pools, background=REPORTS)
    async with await small_pools.connect() as shop, await small_pools.connect(application_name="reports") as report:
        await shop.execute("create table of_all_classes (one int)")
        for session in (shop, report):
            await session.execute(text, prepare=True)
        async with await small_pools.connect() as owner:  # psycopg drops its prepared statements after ALTER
            await owner.execute("alter table of_all_classes add two int")
        for session in (shop, report):
            with pytest.raises(psycopg.errors.FeatureNotSupported, match="cached plan"):
                await session.execute(text, prepare=True)
        async with await small_pools.connect(application_name="reports") as later:
            cursor = await later.execute(text, prepare=True)
        assert cursor.description is not None
        assert len(cursor.description) == 2


@pytest.mark.parametrize("begin", ["select 1", "begin; select 1"], ids=["fast-path", "general-path"])
async def test_pool_wait_uses_queue_timeout_of_class(small_pools: Cluster, begin: str) -> None:
    await set_classes(small_pools, background=REPORTS)
    names = ("reports", "reports", "shop", "shop")
    async with AsyncExitStack() as opened:
        report, other, shop, patient = [
            await opened.enter_async_context(await small_pools.connect(application_name=name)) for name in names
        ]
        async with report.transaction(), shop.transaction():
            await report.execute("select 1")
            await shop.execute("select 1")
            waiting = asyncio.create_task(patient.execute("select 1"))
            began_s = time.monotonic()
            with pytest.raises(psycopg.errors.TooManyConnections, match=f"{BUSY} .* for 1000 ms"):
                await other.execute(begin.encode())
            assert time.monotonic() - began_s >= 1.0
            assert not waiting.done()
        await waiting
        assert other.closed


@pytest.mark.extended
async def test_time_without_primary_does_not_count_toward_queue_timeout(pair: Pair) -> None:
    cluster = pair.cluster
    pair.proxy.configure(cluster.settings(pool_mode="transaction", default_pool_size=1))
    await set_classes(cluster, background={**REPORTS, "queue_timeout_ms": 0})
    async with AsyncExitStack() as opened:
        reports = [await opened.enter_async_context(await cluster.connect(application_name="reports")) for _ in "123"]
        await pair.lose_primary()
        waiting = [asyncio.create_task(fetch(report, "select 1")) for report in reports]
        await pair.wait_until_held(len(reports))
        began_s = time.monotonic()
        await until(lambda: time.monotonic() - began_s > 2.5)  # more than two timeout checks
        await pair.promote()
        assert await asyncio.gather(*waiting) == [1, 1, 1]


async def test_idle_connection_of_another_class_is_closed_when_server_is_full(
    small_pools: Cluster, shared_primary: Server
) -> None:
    await set_classes(small_pools, background=REPORTS)
    async with await small_pools.connect(application_name="reports") as report:
        await report.execute("select 1")
        shared_primary.query(f"alter role {USER} connection limit 1")
        try:
            async with await small_pools.connect() as shop:
                assert await fetch(shop, "select 1") == 1
        finally:
            shared_primary.query(f"alter role {USER} connection limit -1")


async def test_session_reclassified_while_waiting_leaves_former_pool(small_pools: Cluster) -> None:
    async with await small_pools.connect(application_name="reports") as report, await small_pools.connect() as shop:
        async with shop.transaction():
            pid = await fetch(shop, "select pg_backend_pid()")
            waiting = asyncio.create_task(report.execute("begin"))
            await until(lambda: any(pool["waiting"] for pool in endpoint(small_pools).pools.status()))
            await set_classes(small_pools, background=REPORTS)
        await waiting
        await report.execute("commit")
        assert await fetch(report, "select pg_backend_pid()") != pid


@pytest.mark.parametrize("is_taken", [False, True], ids=["kept", "taken"])
async def test_slow_server_login_does_not_bypass_concurrency_limit(small_pools: Cluster, is_taken: bool) -> None:
    """In-flight time starts once connected. If the slot was taken meanwhile, the statement waits again."""
    await set_policy(
        small_pools, max_concurrent_statements=1, classes={"background": {**REPORTS, "queue_timeout_ms": 60_000}}
    )
    limiter = endpoint(small_pools).admission.limiter
    async with await small_pools.connect() as shop, await small_pools.connect(application_name="reports") as report:
        await shop.execute("begin")
        late = asyncio.create_task(report.execute("begin"))
        await until(lambda: limiter.waiting == 1)
        endpoint(small_pools).pools.close()
        with frozen(psutil.Process(await fetch(shop, "select pg_backend_pid()")).ppid()):
            await shop.execute("commit")
            if is_taken:
                limiter.long_running_ms = 0
                await shop.execute("begin")
                limiter.long_running_ms = math.inf
            thawed_ms = time.monotonic() * 1000
        if is_taken:
            await until(lambda: late.done() or limiter.waiting == 1)
            assert limiter.in_flight == 1
            await shop.execute("commit")
        await late
        assert limiter.queues["background"].short_running.first.since_ms >= thawed_ms


async def test_sessions_waiting_for_quota_open_no_connections(small_pools: Cluster) -> None:
    assert small_pools.proxy is not None
    small_pools.proxy.configure(small_pools.settings(pool_mode="transaction", default_pool_size=20))
    await set_classes(small_pools, normal={"max_concurrent_statements": 1, "queue_timeout_ms": 60_000})
    async with connections(small_pools, 12) as sessions:
        for number, session in enumerate(sessions):  # no session matches the open connection's settings
            await session.execute(f"set work_mem = {100 + number}")
        await asyncio.gather(*(session.execute("select pg_sleep(0.01)") for session in sessions))
        assert endpoint(small_pools).counters.servers_opened == 1


async def test_session_without_connection_uses_no_quota(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(pool_mode="transaction", hold_timeout_ms=120_000)
    await set_policy(cluster, classes={"normal": {"max_concurrent_statements": 1}})
    async with await cluster.connect() as stuck, await cluster.connect(dbname="postgres") as other:
        try:
            shared_primary.query("alter database app connection limit 0")
            endpoint(cluster).pools.close_idle_in_database("app")
            await until(
                lambda: not any(pool.open_count for pool in endpoint(cluster).pools if pool.key.database == "app")
            )
            held = asyncio.create_task(fetch(stuck, "select 2"))
            limit_errors = endpoint(cluster).databases.get("app").connection_limit_errors
            await until(lambda: bool(limit_errors))
            assert await fetch(other, "select 1") == 1
        finally:
            shared_primary.query("alter database app connection limit -1")
        assert await held == 2


async def test_held_statement_counts_once_toward_rate_limit(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode="transaction", hold_timeout_ms=120_000)
    await set_policy(cluster, classes={"normal": {"max_statements_per_s": 0.01, "queue_timeout_ms": 1000}})
    async with await cluster.connect() as session:
        proxy.set_switching(True)
        proxy.reconnector.reconnect()
        held = asyncio.create_task(fetch(session, "select 2"))
        await until(lambda: endpoint(cluster).held_count == 1)
        proxy.set_switching(False)
        assert await held == 2
        with pytest.raises(psycopg.OperationalError, match=r"0\.01 statements per second"):
            await session.execute("select 3")


async def test_class_selected_at_login_releases_idle_connection(cluster: Cluster, make_server: ServerMaker) -> None:
    server = make_server("n1")
    server.query(f"alter role {USER} connection limit 1")
    await cluster.serve(server, 1)
    await cluster.start(pool_mode="transaction", default_pool_size=1)
    async with await cluster.connect(options="-c holdfast.class=background") as report:
        await report.execute("select 1")
        async with await cluster.connect() as shop:
            assert await fetch(shop, "select 1") == 1
