"""Holding statements while no primary is available."""

import asyncio
from dataclasses import replace
from typing import Any

import asyncpg
import psycopg
import pytest

from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.pool.server_connection import log_in
from holdfast.proxy.routing.router import ServerTarget
from tests.support.proxy.cluster import SURVIVABLE, Cluster, Pair, fetch, until
from tests.support.proxy.servers import PASSWORD, USER, Server

pytestmark = pytest.mark.live


async def test_idle_clients_survive_failover(pair: Pair) -> None:
    connections = [await pair.cluster.connect() for _ in range(30)]
    assert {await fetch(c, "select timeline_id from pg_control_checkpoint()") for c in connections} == {1}
    await pair.fail_over()
    waiting = [asyncio.create_task(fetch(c, "select pg_is_in_recovery()")) for c in connections]
    assert await asyncio.gather(*waiting) == [False] * 30
    assert pair.n2.query("select count(*) from pg_stat_activity where usename = 'app'") == [(30,)]
    for connection in connections:
        await connection.close()


async def test_held_statements_resume_in_order(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Check the order of the proxy's logins. The kernel may hand concurrent ones to the server in another order."""
    names = [f"client{number}" for number in range(60)]
    connections = [await pair.cluster.connect(application_name=name) for name in names]
    await pair.lose_primary()
    logins: list[str] = []

    async def record_login(reactor: Any, target: ServerTarget, parameters: dict[str, str], *more: Any) -> Any:
        if target.node == "n2":
            logins.append(parameters["application_name"])
        return await log_in(reactor, target, parameters, *more)

    monkeypatch.setattr("holdfast.proxy.endpoint.endpoint.log_in", record_login)
    tasks = []
    for count, connection in enumerate(connections, 1):
        tasks.append(asyncio.create_task(fetch(connection, "show application_name")))
        await pair.wait_until_held(count)
    await pair.promote()
    assert await asyncio.gather(*tasks) == names
    assert list(dict.fromkeys(logins)) == names
    assert pair.held() == 0
    for connection in connections:
        await connection.close()


async def test_statement_is_held_before_cluster_state_changes(pair: Pair) -> None:
    """The primary is dead but still published, so the proxy keeps retrying."""
    async with await pair.cluster.connect() as connection:
        await asyncio.to_thread(pair.n1.kill)
        await until(lambda: pair.proxy.endpoints[EndpointKind.WRITE].counters.servers_lost == 1)
        running = asyncio.create_task(fetch(connection, "select 1"))
        await pair.wait_until_held(1)
        await pair.cluster.open_epoch()
        await pair.promote()
        assert await running == 1


async def test_hold_times_out_with_retry_hint(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(hold_timeout_ms=1500)  # also limits logins
    async with await cluster.connect(options=SURVIVABLE) as connection:
        await cluster.open_epoch()
        for _ in range(2):
            with pytest.raises(psycopg.errors.CannotConnectNow) as caught:
                await connection.execute("select 1")
            assert "Try again in" in (caught.value.diag.message_hint or "")
        with pytest.raises(psycopg.errors.CannotConnectNow):
            await connection.execute("select %s", [1], prepare=True)
        assert connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
        assert cluster.state is not None
        await cluster.write(cluster.state.open_epoch())
        # A server on timeline 1 must not serve epoch 4, so this statement fails too.
        await cluster.serve(shared_primary, 4)
        with pytest.raises(psycopg.errors.CannotConnectNow):
            await connection.execute("select 1")


async def test_statement_is_rejected_above_max_held_clients(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(max_held_clients=1)
    first, second = await cluster.connect(), await cluster.connect()
    await cluster.open_epoch()
    held = asyncio.create_task(first.execute("select 1"))
    await until(lambda: proxy.endpoints[EndpointKind.WRITE].held_count == 1)
    with pytest.raises(psycopg.errors.CannotConnectNow, match="limit of 1 waiting clients"):
        await second.execute("select 1")
    await first.cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await held
    await first.close()
    await second.close()


async def test_canceled_switchover_releases_held_statements(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection, await pair.cluster.connect() as in_transaction:
        pid = await fetch(in_transaction, "select pg_backend_pid()")
        await in_transaction.execute("begin")
        assert pair.cluster.state is not None
        before = pair.cluster.state
        await pair.cluster.write(replace(before, switchover_target="n2"))
        await until(
            lambda: pair.proxy.endpoints[EndpointKind.WRITE].counters.idle_servers_closed == 1
        )  # the idle session's connection
        running = asyncio.create_task(fetch(connection, "select 3"))
        await pair.wait_until_held(1)
        assert await fetch(in_transaction, "select pg_backend_pid()") == pid
        await in_transaction.execute("commit")  # an open transaction may finish
        await pair.cluster.write(before)
        assert await running == 3


async def test_clients_can_connect_during_hold(pair: Pair) -> None:
    options: dict[str, Any] = {"options": "-c work_mem=6MB"}
    async with await pair.cluster.connect(application_name="early", **options):
        pass
    await pair.lose_primary()
    async with await pair.cluster.connect(application_name="late", **options) as known:
        assert known.info.parameter_status("application_name") == "late"
        uncached_login = asyncio.create_task(pair.cluster.connect(dbname="postgres"))
        running = asyncio.create_task(fetch(known, "show work_mem"))
        await pair.wait_until_held(2)
        await pair.promote()
        assert await running == "6MB"
        async with await uncached_login as connection:
            assert await fetch(connection, "select current_database()") == "postgres"


async def test_proxy_keeps_serving_after_dcs_connection_closes(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await pair.cluster.dcs.close()
        assert await fetch(connection, "select 1") == 1
        async with await pair.cluster.connect() as other:
            assert await fetch(other, "select 2") == 2


async def test_session_state_is_replayed_after_failover(pair: Pair) -> None:
    async with await pair.cluster.connect(options="-c statement_timeout=77s") as connection:
        await connection.execute("set search_path to pg_catalog")
        await connection.execute("begin; set work_mem = '7MB'; commit")
        await connection.execute("begin; set maintenance_work_mem = '7MB'; rollback")
        await connection.execute("select set_config('app.tenant', 'O''Brien', false)")
        await connection.execute("prepare by_sql (int) as select $1 + 1")
        await connection.execute("set timezone to 'Asia/Tokyo'")
        assert await fetch(connection, "select %s::int", 1) == 1
        cursor = await connection.execute("select %s::int * 2", [21], prepare=True)
        default = pair.n1.query("show maintenance_work_mem")[0][0]
        await pair.fail_over()
        cursor = await connection.execute("select %s::int * 2", [21], prepare=True)
        assert await cursor.fetchone() == (42,)
        assert await fetch(connection, "show search_path") == "pg_catalog"
        assert await fetch(connection, "show work_mem") == "7MB"
        assert await fetch(connection, "show maintenance_work_mem") == default
        assert await fetch(connection, "show app.tenant") == "O'Brien"
        assert await fetch(connection, "show statement_timeout") == "77s"
        assert await fetch(connection, "execute by_sql (41)") == 42
        assert connection.info.parameter_status("TimeZone") == "Asia/Tokyo"
        assert await fetch(connection, "select pg_is_in_recovery()") is False


async def test_asyncpg_prepared_statements_survive_failover(pair: Pair) -> None:
    connection = await asyncpg.connect(
        host="127.0.0.1", port=pair.cluster.write_port, user=USER, password=PASSWORD, database="app"
    )
    try:
        statement = await connection.prepare("select $1::int + 1")
        assert await statement.fetchval(1) == 2
        assert await connection.fetchval("select array['a']::text[]") == ["a"]
        await pair.fail_over()
        assert await statement.fetchval(2) == 3
        async with connection.transaction():
            assert await connection.fetchval("select pg_is_in_recovery()") is False
    finally:
        await connection.close()


async def test_listening_session_is_terminated_by_failover(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await connection.execute("listen news")
        await pair.fail_over()
        with pytest.raises(psycopg.OperationalError, match="LISTEN"):
            await connection.execute("select 1")
        assert connection.closed


async def test_session_with_temporary_table_is_terminated_unless_discarded(pair: Pair) -> None:
    kept, discarded = await pair.cluster.connect(), await pair.cluster.connect()
    for connection in (kept, discarded):
        await connection.execute("create temp table t (n int)")
    await discarded.execute("discard all")
    await pair.fail_over()
    with pytest.raises(psycopg.OperationalError, match="temporary tables"):
        await kept.execute("select 1")
    assert await fetch(discarded, "select 1") == 1
    await discarded.close()
