"""Transaction pooling with more clients than server connections."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import asyncpg
import psycopg
import pytest
import pytest_asyncio
from pydantic import ValidationError

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import NodeState
from holdfast.core.model.proxy_status import PoolStatus
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from tests.support.proxy.cluster import KEYS, Cluster, Pair, fetch, until
from tests.support.proxy.fixtures import ServerMaker, with_oldest_and_newest
from tests.support.proxy.servers import PASSWORD, USER, Server

pytestmark = pytest.mark.live

Connection = psycopg.AsyncConnection[tuple[Any, ...]]


class Pooled:
    """A proxy with a small pool in front of the shared primary."""

    def __init__(self, cluster: Cluster, server: Server) -> None:
        self.cluster = cluster
        self.server = server
        self._connections: list[Connection] = []

    async def start(self, size: int, **more: Any) -> None:
        await self.cluster.serve(self.server, 1)
        await self.cluster.start(pool_mode="transaction", default_pool_size=size, **more)

    async def connect(self, **more: Any) -> Connection:
        connection = await self.cluster.connect(**more)
        self._connections.append(connection)
        return connection

    async def backend(self, connection: Connection) -> int:
        return int(await fetch(connection, "select pg_backend_pid()"))

    @property
    def _endpoint(self) -> Endpoint:
        assert self.cluster.proxy is not None
        return self.cluster.proxy.endpoints[EndpointKind.WRITE]

    def pools(self) -> list[PoolStatus]:
        return self._endpoint.pools.status()

    def held(self) -> int:
        return self._endpoint.held_count

    def refused(self) -> int:
        return self._endpoint.counters.servers_refused

    def in_flight(self) -> int:
        return self._endpoint.admission.limiter.in_flight

    def opened(self) -> int:
        """Return the number of server connections opened so far."""
        return self._endpoint.counters.servers_opened

    async def close(self) -> None:
        for connection in self._connections:
            await connection.close()


@pytest_asyncio.fixture
async def pooled(cluster: Cluster, shared_primary: Server) -> AsyncIterator[Pooled]:
    made = Pooled(cluster, shared_primary)
    yield made
    await made.close()


async def test_many_clients_share_one_connection(pooled: Pooled) -> None:
    await pooled.start(1)
    clients = [await pooled.connect(application_name=f"client {n}") for n in range(20)]
    answers = await asyncio.gather(*(pooled.backend(c) for c in clients))
    assert len(set(answers)) == 1
    names = await asyncio.gather(*(fetch(c, "show application_name") for c in clients))
    assert names == [f"client {n}" for n in range(20)]
    assert [(p["open"], p["idle"], p["waiting"], p["size"]) for p in pooled.pools()] == [(1, 1, 0, 1)]
    assert pooled.opened() == 1


@pytest.mark.parametrize("prepare", [False, True])
async def test_client_prefers_connection_with_its_application_name(pooled: Pooled, prepare: bool) -> None:
    """Changing application_name costs a round trip."""
    await pooled.start(2)
    clients = [await pooled.connect(application_name=name) for name in ("one", "two", "one", "two")]
    async with clients[0].transaction(), clients[1].transaction():
        pids = [await pooled.backend(client) for client in clients[:2]]
    assert pids[0] != pids[1]
    for number in (0, 1, 2, 3, 1, 0, 2):
        cursor = await clients[number].execute("select pg_backend_pid()", prepare=prepare)
        assert await cursor.fetchone() == (pids[number % 2],)


async def test_transaction_keeps_connection_while_others_wait(pooled: Pooled) -> None:
    await pooled.start(1)
    first, second = await pooled.connect(), await pooled.connect()
    async with first.transaction():
        pid = await pooled.backend(first)
        waiting = asyncio.create_task(pooled.backend(second))
        await until(lambda: pooled.pools()[0]["waiting"] == 1)
        assert await pooled.backend(first) == pid
        assert not waiting.done()
    assert await waiting == pid


async def test_pool_wait_timeout_names_pool_size(pooled: Pooled) -> None:
    await pooled.start(1, hold_timeout_ms=1500)
    first, second = await pooled.connect(), await pooled.connect()
    async with first.transaction():
        await first.execute("select 1")
        with pytest.raises(psycopg.errors.TooManyConnections, match="all 1 server connections") as refused:
            await second.execute("select 1")
        assert "proxy.default_pool_size" in str(refused.value.diag.message_hint)
    assert second.closed


async def test_waiting_clients_are_served_in_arrival_order(pooled: Pooled) -> None:
    await pooled.start(1)
    holder = await pooled.connect()
    clients = [await pooled.connect() for _ in range(10)]
    order: list[int] = []

    async def ask(number: int) -> None:
        await clients[number].execute("select 1")
        order.append(number)

    async with holder.transaction():
        await holder.execute("select 1")
        tasks = []
        for number in range(10):
            tasks.append(asyncio.create_task(ask(number)))
            await until(lambda: pooled.pools()[0]["waiting"] == len(tasks))
    await asyncio.gather(*tasks)
    assert order == sorted(order)


async def test_settings_follow_their_client_only(pooled: Pooled) -> None:
    await pooled.start(1)
    plain, other = await pooled.connect(), await pooled.connect()
    await plain.execute("set search_path = 'one'; set work_mem = '5MB'")
    await other.execute("set search_path = 'two'; set timezone = 'Asia/Tokyo'")
    for _ in range(3):
        assert await fetch(plain, "show search_path") == "one"
        assert await fetch(other, "show search_path") == "two"
        assert await fetch(plain, "show work_mem") == "5MB"
        assert await fetch(other, "show work_mem") == "4MB"
        assert plain.info.parameter_status("TimeZone") != "Asia/Tokyo"
        assert other.info.parameter_status("TimeZone") == "Asia/Tokyo"
    await plain.execute("reset all")
    assert await fetch(plain, "show work_mem") == "4MB"
    await other.execute("set role pg_signal_backend")
    assert await fetch(plain, "select current_user") == USER
    assert await fetch(other, "select current_user") == "pg_signal_backend"
    async with plain.transaction():
        await plain.execute("set local work_mem = '7MB'")
    assert await fetch(other, "show work_mem") == "4MB"
    assert pooled.opened() == 1, "the clients must share one connection"


async def test_application_name_does_not_leak_between_clients(pooled: Pooled) -> None:
    await pooled.start(1)
    first, second = await pooled.connect(application_name="it's one"), await pooled.connect(application_name="two")
    await first.execute("set application_name = 'renamed'")
    assert await fetch(second, "show application_name") == "two"
    assert await fetch(first, "show application_name") == "renamed"
    for reset in ("reset application_name", "reset all", "discard all"):
        await first.execute(reset.encode())
        assert await fetch(second, "show application_name") == "two"
        await second.execute(reset.encode())
        assert await fetch(first, "show application_name") == "it's one"


@with_oldest_and_newest
async def test_prepared_statements_with_same_name_do_not_collide(pooled: Pooled) -> None:
    await pooled.start(1)
    first, second = await pooled.connect(), await pooled.connect()
    for number in range(12):  # psycopg prepares after five executions, with the same name in both sessions
        assert await fetch(first, "select %s::int + 1", number) == number + 1
        assert await fetch(second, "select %s::int * 2", number) == number * 2
    for connection in (first, second):
        assert connection.pgconn.socket >= 0
        assert await fetch(connection, "select count(*) from pg_prepared_statements") >= 2


async def test_deallocate_affects_only_own_statements(pooled: Pooled) -> None:
    await pooled.start(1)
    first, second = await pooled.connect(), await pooled.connect()
    for connection in (first, second):
        for _ in range(7):
            assert await fetch(connection, "select %s::int", 7) == 7
    await first.execute("deallocate _pg3_0")
    assert await fetch(second, "select %s::int", 8) == 8
    with pytest.raises(psycopg.errors.InvalidSqlStatementName):
        await first.execute("select %s::int", [9], prepare=True)
    await second.execute("deallocate all")
    second.prepare_threshold = None
    assert await fetch(second, "select %s::int", 10) == 10
    third = await pooled.connect()
    for number in range(7):
        assert await fetch(third, "select %s::int", number) == number


async def test_prepared_statements_work_on_every_pooled_connection(pooled: Pooled) -> None:
    await pooled.start(3)

    async def work(number: int) -> None:
        connection = await pooled.connect()
        for iteration in range(15):
            async with connection.transaction():
                assert await fetch(connection, f"select {number} + %s::int", iteration) == number + iteration
                await asyncio.sleep(0)
                assert await fetch(connection, "select %s::text", f"{number}/{iteration}") == f"{number}/{iteration}"

    await asyncio.gather(*(work(number) for number in range(12)))
    assert pooled.pools()[0]["open"] == 3


async def test_asyncpg_statement_cache_works_with_pooling(pooled: Pooled) -> None:
    await pooled.start(2)
    port = pooled.cluster.write_port
    options: dict[str, Any] = {"user": USER, "password": PASSWORD, "database": "app", "ssl": False}
    clients = [await asyncpg.connect(host="127.0.0.1", port=port, **options) for _ in range(6)]
    try:
        for iteration in range(10):
            running = [c.fetchval(f"select $1::int + {n}", iteration) for n, c in enumerate(clients)]
            assert await asyncio.gather(*running) == [iteration + n for n in range(6)]
        async with clients[0].transaction():
            rows = [row async for row in clients[0].cursor("select generate_series(1, 200)")]
        assert len(rows) == 200
        copied = await clients[1].copy_from_query("select generate_series(1, 1000)", output=_Sink())
        assert copied == "COPY 1000"
    finally:
        for client in clients:
            await client.close()


class _Sink:
    def write(self, data: bytes) -> None:
        pass


async def test_pipelines_receive_only_their_own_responses(pooled: Pooled) -> None:
    await pooled.start(1)
    first, second = await pooled.connect(), await pooled.connect()
    for round_ in range(4):
        for connection in (first, second):
            async with connection.pipeline():
                cursors = [await connection.execute("select %s::int", [n], prepare=True) for n in range(round_, 20)]
                assert [(await c.fetchone()) for c in cursors] == [(n,) for n in range(round_, 20)]


async def test_pipeline_error_does_not_affect_next_batch(pooled: Pooled) -> None:
    await pooled.start(1)
    first, second = await pooled.connect(), await pooled.connect()
    await first.execute("select %s::int as kept", [1], prepare=True)
    await second.execute("deallocate all")  # also removes the first client's statement from the shared connection

    async def run_failing_pipeline() -> None:
        async with first.pipeline():
            await first.execute("select 1 / %s::int", [0], prepare=True)
            await first.execute("select %s::int as kept", [1], prepare=True)

    with pytest.raises(psycopg.errors.DivisionByZero):
        await run_failing_pipeline()
    assert (await (await first.execute("select %s::int as kept", [2], prepare=True)).fetchone()) == (2,)


@pytest.mark.parametrize(
    "pinning",
    ["listen news", "create temp table mine (a int)", "select pg_advisory_lock(7)", "prepare p as select 1"],
)
async def test_unshareable_state_pins_connection(pooled: Pooled, pinning: str) -> None:
    await pooled.start(2)
    owner, other = await pooled.connect(), await pooled.connect()
    await owner.execute(pinning.encode())
    pid = await pooled.backend(owner)
    pids = {await pooled.backend(other) for _ in range(3)}
    assert pid not in pids
    assert await pooled.backend(owner) == pid
    await owner.execute("discard all")
    await pooled.backend(owner)
    assert pooled.pools()[0]["idle"] == 2


async def test_canceled_switchover_keeps_pinned_session_state(pooled: Pooled) -> None:
    await pooled.start(2)
    owner = await pooled.connect()
    await owner.execute("create temp table mine as select 7 as kept")
    cluster_state = pooled.cluster.state
    assert cluster_state is not None
    await pooled.cluster.write(cluster_state.with_switchover_target("n2"))
    waiting = asyncio.create_task(fetch(owner, "select kept from mine"))
    await until(lambda: pooled.held() == 1)
    await pooled.cluster.write(cluster_state.with_switchover_target("n2").with_switchover_target(None))
    assert await waiting == 7


async def test_pool_smaller_than_concurrency_limit_starves_no_client(pooled: Pooled) -> None:
    await pooled.start(2)
    await pooled.cluster.dcs.put(KEYS.policy, DEFAULT_POLICY.with_changes({"max_concurrent_statements": "3"}).to_json())
    clients = [await pooled.connect() for _ in range(12)]

    async def work(client: Connection) -> None:
        for _ in range(10):
            await client.execute("select pg_sleep(0.002)")

    async with asyncio.timeout(30):
        await asyncio.gather(*(work(client) for client in clients))
    assert pooled.opened() == 2
    assert pooled.in_flight() == 0


async def test_notifications_reach_listening_client(pooled: Pooled) -> None:
    await pooled.start(2)
    listener, speaker = await pooled.connect(), await pooled.connect()
    await listener.execute("listen news")
    notifications = listener.notifies(timeout=10, stop_after=1)
    await speaker.execute("notify news, 'fresh'")
    assert [n.payload async for n in notifications] == ["fresh"]


async def test_own_notification_carries_client_backend_pid(pooled: Pooled) -> None:
    await pooled.start(2)
    listener, speaker = await pooled.connect(), await pooled.connect()
    await listener.execute("listen news")
    await speaker.execute("notify news, 'of another'")
    await listener.execute("notify news, 'own'")
    notifications = [n async for n in listener.notifies(timeout=10, stop_after=2)]
    assert {n.payload: n.pid == listener.info.backend_pid for n in notifications} == {"of another": False, "own": True}


async def test_reported_backend_pid_matches_no_process(pooled: Pooled) -> None:
    await pooled.start(2)
    client = await pooled.connect()
    assert client.info.backend_pid > 1 << 22  # above the Linux PID limit
    assert await fetch(client, f"select pg_terminate_backend({client.info.backend_pid})") is False


async def test_holdable_cursor_pins_connection_until_closed(pooled: Pooled) -> None:
    await pooled.start(1)
    reader, other = await pooled.connect(), await pooled.connect()
    async with reader.cursor("rows", withhold=True) as cursor:
        await cursor.execute("select generate_series(1, 3)")
        assert await cursor.fetchone() == (1,)
        waiting = asyncio.create_task(pooled.backend(other))
        await until(lambda: pooled.pools()[0]["waiting"] == 1)
        assert await cursor.fetchall() == [(2,), (3,)]
        assert not waiting.done()
    await waiting


async def test_idle_pooled_connections_do_not_block_drop_database(pooled: Pooled) -> None:
    await pooled.start(2)
    owner = await pooled.connect(user="trusted", password="anything", dbname="postgres")
    await owner.execute("create database passing")
    visitor = await pooled.connect(user="trusted", password="anything", dbname="passing")
    await visitor.execute("select 1")
    await owner.execute("alter database passing rename to gone")  # PostgreSQL waits five seconds for other sessions
    await owner.execute("drop database gone")


async def test_cancel_does_not_affect_next_client(pooled: Pooled) -> None:
    await pooled.start(1)
    victim, other = await pooled.connect(), await pooled.connect()
    for _ in range(20):
        sleeping = asyncio.create_task(victim.execute("select pg_sleep(30)"))
        await until(lambda: pooled.pools()[0]["idle"] == 0)
        asking = asyncio.create_task(pooled.backend(other))
        await victim.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await sleeping
        await asking


async def test_disconnect_rolls_back_open_transaction(pooled: Pooled) -> None:
    await pooled.start(1)
    leaver, other = await pooled.connect(), await pooled.connect()
    await leaver.set_autocommit(False)
    await leaver.execute("update ledger set balance = 99")
    leaver.pgconn.finish()
    async with asyncio.timeout(20):
        assert await fetch(other, "select balance from ledger") == 0


async def test_connections_never_exceed_pool_size(pooled: Pooled) -> None:
    await pooled.start(4)
    clients = [await pooled.connect() for _ in range(40)]
    for _ in range(3):
        await asyncio.gather(*(fetch(c, "select pg_sleep(0.01)") for c in clients))
    assert pooled.opened() == 4
    count = "select count(*) from pg_stat_activity where usename = 'app'"
    assert pooled.server.query(count) == [(4,)]


async def test_idle_connections_are_closed_after_timeout(pooled: Pooled) -> None:
    await pooled.start(4, server_idle_timeout_s=0.1)
    client = await pooled.connect()
    await client.execute("select 1")
    await until(lambda: all(p["open"] == 0 for p in pooled.pools()))
    assert await fetch(client, "select 1") == 1


def test_most_specific_pool_mode_override_applies(cluster: Cluster) -> None:
    by = {"app": "transaction", "@reports": "transaction", "app@reports": "session"}
    proxy = cluster.settings(pool_mode_overrides=by).proxy
    logins = [("app", "reports"), ("app", "app"), ("etl", "reports"), ("etl", "app")]
    assert [proxy.get_pool_mode(*login) for login in logins] == ["session", "transaction", "transaction", "session"]
    with pytest.raises(ValidationError, match="'@' names no user or database: use `user`"):
        cluster.settings(pool_mode_overrides={"@": "session"})


async def test_pool_mode_can_differ_between_databases(pooled: Pooled) -> None:
    await pooled.cluster.serve(pooled.server, 1)
    await pooled.cluster.start(pool_mode="transaction", pool_mode_overrides={"app@postgres": "session"})
    alone, shared = await pooled.connect(dbname="postgres"), await pooled.connect()
    await alone.execute("select 1")
    await shared.execute("select 1")
    assert [p["database"] for p in pooled.pools()] == ["app"]


async def test_a_lost_idle_connection_is_replaced(pooled: Pooled) -> None:
    await pooled.start(1)
    client = await pooled.connect()
    pid = await pooled.backend(client)
    pooled.server.query(f"select pg_terminate_backend({pid})")
    await until(lambda: pooled.pools()[0]["open"] == 0)
    assert await pooled.backend(client) != pid


async def test_failover_preserves_idle_sessions_and_fails_open_transactions(
    cluster: Cluster, make_server: ServerMaker
) -> None:
    n1 = await asyncio.to_thread(make_server, "n1")
    n2 = await asyncio.to_thread(make_server, "n2", n1)
    await asyncio.to_thread(n1.wait_for, "select exists (select from pg_stat_replication where state = 'streaming')")
    await cluster.serve(n1, 1)
    await cluster.record(n2, NodeState.STANDBY, 1)
    pair = Pair(cluster, n1, n2, await cluster.start(pool_mode="transaction", default_pool_size=3))
    clients = [await cluster.connect() for _ in range(30)]
    for _ in range(7):
        await asyncio.gather(*(fetch(c, "select %s::int", 1) for c in clients))
    await clients[0].set_autocommit(False)
    await clients[0].execute("select 1")
    await clients[1].execute("set work_mem = '9MB'")
    await pair.fail_over()
    waiting = [asyncio.create_task(fetch(c, "select %s::int", n)) for n, c in enumerate(clients[2:])]
    assert await asyncio.gather(*waiting) == list(range(28))
    with pytest.raises(psycopg.errors.AdminShutdown):
        await clients[0].execute("select 1")
    assert clients[0].closed
    assert await fetch(clients[1], "show work_mem") == "9MB"
    assert n2.query("select count(*) from pg_stat_activity where usename = 'app'") == [(3,)]
    for connection in clients:
        await connection.close()
