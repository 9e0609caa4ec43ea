"""Attempts of an ordinary role to disturb the logins, statements and commits of another one."""

import asyncio
import os
import re
import signal
from collections.abc import AsyncIterator
from typing import Any

import psycopg
import pytest

from holdfast.core.model.crash import BackendEvidence, CrashReport
from holdfast.core.model.quarantine import QuarantineState
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.net.limits import CONCURRENT_CONNECTS_MAX
from holdfast.system.tasks import cancel_and_wait
from tests.integration.proxy.test_quarantine import find_backend, report_crash
from tests.support.proxy.cluster import Cluster, fetch, until
from tests.support.proxy.servers import PASSWORD, USER, Server

pytestmark = pytest.mark.live

MALLORY: dict[str, Any] = {"user": "mallory", "password": "pw"}


@pytest.fixture
async def server(cluster: Cluster, make_server: Any) -> Server:
    made: Server = await asyncio.to_thread(make_server, "n1")
    made.query("create role mallory login password 'pw'")
    await cluster.serve(made, 1)
    return made


async def start(cluster: Cluster, **settings: Any) -> Endpoint:
    proxy = await cluster.start(users=f'{USER} "{PASSWORD}"\nmallory pw\n', **settings)
    return proxy.endpoints[EndpointKind.WRITE]


@pytest.fixture
async def logins() -> AsyncIterator[list[asyncio.Task[Any]]]:
    tasks: list[asyncio.Task[Any]] = []
    yield tasks
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_stalled_logins_leave_a_slot_for_another_role(
    cluster: Cluster, server: Server, logins: list[asyncio.Task[Any]]
) -> None:
    endpoint = await start(cluster, server_connect_timeout_ms=60_000, hold_timeout_ms=600_000)
    for _ in range(CONCURRENT_CONNECTS_MAX + 1):
        logins.append(asyncio.create_task(cluster.connect(**MALLORY, options="-c post_auth_delay=600")))
    locks = "select count(*) from pg_locks where classid = 'pg_database'::regclass"
    await until(lambda: server.query(locks) == [(CONCURRENT_CONNECTS_MAX,)])
    async with await cluster.connect() as other:
        assert await fetch(other, "select 1") == 1
    assert endpoint.can_serve()


async def test_failing_logins_of_a_role_are_no_failure_of_the_server(
    cluster: Cluster, server: Server, logins: list[asyncio.Task[Any]]
) -> None:
    endpoint = await start(cluster, server_connect_timeout_ms=100, hold_timeout_ms=600_000)
    await cluster.change_policy(breaker_failure_threshold=1)
    await (await cluster.connect()).close()
    await until(endpoint.can_serve)
    refused_count = endpoint.counters.servers_refused
    opened_count = endpoint.breakers.opened_count
    logins.append(asyncio.create_task(cluster.connect(**MALLORY, options="-c post_auth_delay=600")))
    await until(lambda: endpoint.counters.servers_refused > refused_count)
    assert endpoint.can_serve()
    assert endpoint.breakers.opened_count == opened_count
    await until(lambda: endpoint.counters.servers_refused > refused_count + 1)
    assert not endpoint.held_count
    assert not endpoint.admission.is_server_unavailable()


async def test_statement_at_the_connection_limit_of_its_role_is_no_outage(
    cluster: Cluster, server: Server, logins: list[asyncio.Task[Any]]
) -> None:
    endpoint = await start(cluster, pool_mode="transaction")
    async with await cluster.connect(**MALLORY) as first, await cluster.connect(**MALLORY) as second:
        await first.execute("begin")
        await until(lambda: server.query("select count(*) from pg_stat_activity where usename = 'mallory'") == [(1,)])
        server.query("alter role mallory connection limit 1")
        refused_count = endpoint.counters.servers_refused
        logins.append(asyncio.create_task(fetch(second, "select 1")))
        await until(lambda: endpoint.counters.servers_refused > refused_count + 1)
        assert not endpoint.held_count
        await first.execute("commit")
        assert await logins[0] == 1


@pytest.mark.parametrize("sqlstate", ["57P01", "57P02", "57P03", "53300", "25006", "08006", "XX000"])
async def test_chosen_error_of_a_statement_is_no_failure_of_the_server(
    cluster: Cluster, server: Server, sqlstate: str
) -> None:
    endpoint = await start(cluster, pool_mode="transaction")
    async with await cluster.connect() as other, await cluster.connect(**MALLORY) as mallory:
        pid = await fetch(other, "select pg_backend_pid()")
        for _ in range(10):
            with pytest.raises(psycopg.Error) as raised:
                await mallory.execute(f"do $$ begin raise sqlstate '{sqlstate}'; end $$".encode())
            assert raised.value.sqlstate == sqlstate
        assert endpoint.can_serve()
        assert not endpoint.breakers.opened_count
        assert await fetch(other, "select pg_backend_pid()") == pid


async def test_forged_deadlocks_do_not_serialize_the_statement_of_another_role(
    cluster: Cluster, server: Server
) -> None:
    endpoint = await start(cluster)
    statement = (
        "do $$ begin if {} then raise deadlock_detected; end if; perform pg_advisory_xact_lock_shared(1); end $$"
    )
    async with await cluster.connect(**MALLORY) as mallory:
        while not endpoint.throttle.has_limits:
            with pytest.raises(psycopg.errors.DeadlockDetected):
                await mallory.execute(statement.format("1 = 1").encode())
    clients = [await cluster.connect() for _ in range(3)]
    await clients[0].execute("select pg_advisory_lock(1)")
    tasks = [asyncio.create_task(client.execute(statement.format("0 = 1").encode())) for client in clients[1:]]

    def count_queued() -> int:
        return sum(limit["waiting"] for limit in endpoint.throttle.status()["limits"])

    await until(lambda: count_queued() > 0 or server.query("select count(*) from pg_locks where not granted") == [(2,)])
    assert not count_queued()
    await cancel_and_wait(*tasks)
    for client in clients:
        await client.close()


async def test_crash_of_a_look_alike_does_not_ban_the_statement_of_another_role(
    cluster: Cluster, server: Server
) -> None:
    endpoint = await start(cluster)
    await cluster.change_policy(quarantine=QuarantineState.REFUSED.value)
    slow = "select pg_sleep(600)"
    async with await cluster.connect(**MALLORY) as mallory:
        running = asyncio.create_task(fetch(mallory, slow))
        pid = await find_backend(server, slow)
        server.query(f"select pg_terminate_backend({pid})")
        await report_crash(cluster, server, pid)
        with pytest.raises(psycopg.Error):
            await running
    await until(lambda: [entry["id"] for entry in endpoint.quarantine.status()] == [fingerprint(slow.encode()).id])
    async with await cluster.connect() as other, await cluster.connect(**MALLORY) as mallory:
        await other.execute("select pg_sleep(0)")
        with pytest.raises(psycopg.errors.ConfigurationLimitExceeded):
            await mallory.execute("select pg_sleep(0)")


@pytest.mark.parametrize("is_guilty", [False, True])
async def test_report_of_a_crash_does_not_apply_to_a_backend_that_the_postmaster_ended(
    cluster: Cluster, server: Server, is_guilty: bool
) -> None:
    endpoint = await start(cluster)
    statements = ["select pg_sleep(600)", "select pg_sleep(600), 1"]
    clients = [await cluster.connect(), await cluster.connect(**MALLORY)]
    await clients[1].execute("do $$ begin raise warning sqlstate '57P02' using message = 'Rquickdie'; end $$")
    running = [asyncio.create_task(fetch(client, sql)) for client, sql in zip(clients, statements, strict=True)]
    pids = [await find_backend(server, sql) for sql in statements]
    os.kill(pids[1], signal.SIGKILL)
    await until(lambda: endpoint.counters.servers_lost >= 2)
    evidence = BackendEvidence(pids[is_guilty], "quarantine.crashed", "")
    endpoint.quarantine.on_crash_report(CrashReport("crash", server.name, evidence))
    assert len(endpoint.quarantine.status()) == is_guilty
    await cancel_and_wait(*running)
    for client in clients:
        await client.close()


async def test_own_commit_token_does_not_reveal_that_of_another_role(cluster: Cluster, server: Server) -> None:
    await start(cluster)
    server.query("create table notes (n int); grant all on notes to public", "app")
    server.query("create extension pg_walinspect")
    ((lsn,),) = server.query("select pg_current_wal_insert_lsn()::text")
    for login in (MALLORY, {}):
        async with await cluster.connect(**login) as client, client.transaction():
            await client.execute("insert into notes values (1)")
    rows = server.query(
        f"select description from pg_get_wal_records_info('{lsn}', pg_current_wal_flush_lsn()) "
        "where resource_manager = 'LogicalMessage'"
    )
    payloads = [bytes.fromhex(str(description).rpartition(":")[2]) for (description,) in rows]
    first, second = (re.split(rb'["-]', payload)[1] for payload in payloads)
    assert first != second
