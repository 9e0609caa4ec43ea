"""Isolation between clients that share pooled connections."""

import asyncio
import struct
from collections.abc import AsyncIterator
from typing import Any

import asyncpg
import psycopg
import pytest
import pytest_asyncio

from holdfast.core.model.cluster_state import NodeRecord, NodeState
from holdfast.core.pgwire import messages as m
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.net.limits import CONCURRENT_CONNECTS_MAX
from holdfast.proxy.pool import server_connection as server
from tests.integration.proxy.test_pooling import Pooled
from tests.support.proxy.cluster import KEYS, Cluster, fetch, member, until
from tests.support.proxy.fixtures import with_oldest_and_newest
from tests.support.proxy.servers import PASSWORD, USER, Server

pytestmark = pytest.mark.live

_CANCEL = (1234 << 16) | 5678


class RawClient:
    """A protocol-level client."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.writer = writer
        self.key = b""
        self.parameters: dict[str, str] = {}

    @classmethod
    async def open(cls, pooled: Pooled) -> RawClient:
        raw = cls(*await asyncio.open_connection("127.0.0.1", pooled.cluster.write_port))
        raw.writer.write(m.startup_message({"user": USER, "database": "app"}))
        for kind, body in await raw.until(m.READY_FOR_QUERY):
            if kind == m.BACKEND_KEY_DATA:
                raw.key = body
            elif kind == m.PARAMETER_STATUS:
                name, value = m.read_parameter_status(body)
                raw.parameters[name] = value
        return raw

    async def until(self, kind: int) -> list[tuple[int, bytes]]:
        seen: list[tuple[int, bytes]] = []
        async with asyncio.timeout(20):
            while not seen or seen[-1][0] != kind:
                head = await self._reader.readexactly(5)
                seen.append((head[0], await self._reader.readexactly(int.from_bytes(head[1:], "big") - 4)))
        return seen

    async def ask(self, sql: str) -> list[tuple[int, bytes]]:
        return await self.send(m.query(sql))

    async def send(self, *messages: bytes) -> list[tuple[int, bytes]]:
        self.writer.write(b"".join(messages))
        return await self.until(m.READY_FOR_QUERY)


def parse(name: str, sql: str) -> bytes:
    return m.message(m.PARSE, f"{name}\0{sql}\0\0\0".encode())


def run(name: str) -> bytes:
    """Build Bind and Execute."""
    return m.message(m.BIND, f"\0{name}\0".encode() + bytes(6)) + m.message(m.EXECUTE, bytes(5))


@pytest_asyncio.fixture
async def pooled(cluster: Cluster, shared_primary: Server) -> AsyncIterator[Pooled]:
    made = Pooled(cluster, shared_primary)
    yield made
    await made.close()


async def copying(pooled: Pooled) -> RawClient:
    """Return a client that has started COPY FROM."""
    raw = await RawClient.open(pooled)
    await raw.ask("create table if not exists copied (a int)")
    raw.writer.write(m.query("copy copied from stdin"))
    await raw.until(m.COPY_IN)
    return raw


async def test_copy_failure_mid_message_does_not_affect_other_clients(pooled: Pooled) -> None:
    await pooled.start(1, auth_type="trust")
    first, second = await copying(pooled), await RawClient.open(pooled)
    half = m.message(m.COPY_DATA, b"x" * 600_000)[:300_000]
    first.writer.write(m.message(m.COPY_DATA, b"no number\n" * 20_000) + half)
    assert m.ERROR in [kind for kind, _ in await first.until(m.READY_FOR_QUERY)]
    assert m.DATA_ROW in [kind for kind, _ in await second.ask("select 42")]
    first.writer.write(b"x" * 300_005)
    assert m.DATA_ROW in [kind for kind, _ in await first.ask("select 43")]
    for raw in (first, second):
        raw.writer.close()


async def test_disconnect_mid_copy_message_releases_resources(pooled: Pooled) -> None:
    await pooled.start(1, auth_type="trust")
    raw = await copying(pooled)
    raw.writer.write(m.message(m.COPY_DATA, b"1\n" * 300_000)[:400_000])
    await raw.writer.drain()
    raw.writer.close()
    await until(lambda: all(pool["open"] == 0 for pool in pooled.pools()))
    assert pooled.in_flight() == 0


async def test_disconnect_between_copy_messages_releases_resources(pooled: Pooled) -> None:
    await pooled.start(1, auth_type="trust")
    raw = await copying(pooled)
    raw.writer.write(m.message(m.COPY_DATA, b"1\n"))
    await raw.writer.drain()
    raw.writer.close()
    await until(lambda: all(pool["open"] == 0 for pool in pooled.pools()) and pooled.in_flight() == 0)
    assert pooled.server.query("select count(*) from copied", "app") == [(0,)]


async def test_client_under_backpressure_resumes_after_copy_failure(pooled: Pooled) -> None:
    await pooled.start(1, auth_type="trust")
    raw = await copying(pooled)
    raw.writer.write(m.message(m.COPY_DATA, b"no number\n") + m.message(m.COPY_DATA, b"1\n" * 30_000) * 400)
    await raw.until(m.READY_FOR_QUERY)
    raw.writer.write(m.message(m.COPY_FAIL, b"\0"))
    assert m.DATA_ROW in [kind for kind, _ in await raw.ask("select 43")]
    raw.writer.close()


async def test_settings_are_replayed_in_order(pooled: Pooled) -> None:
    await pooled.start(1)
    first, second = await pooled.connect(), await pooled.connect()
    await first.execute("set role pg_signal_backend")
    await first.execute("set session authorization app")
    await second.execute("set session authorization app")
    await second.execute("set role pg_signal_backend")
    for _ in range(2):
        assert await fetch(first, "select current_user") == "app"
        assert await fetch(second, "select current_user") == "pg_signal_backend"


async def test_session_characteristics_accumulate(pooled: Pooled) -> None:
    await pooled.start(1)
    first, second = await pooled.connect(), await pooled.connect()
    await first.execute("set session characteristics as transaction isolation level serializable")
    await first.execute("set session characteristics as transaction read write")
    await second.execute("set work_mem = '5MB'")
    assert await fetch(first, "show default_transaction_isolation") == "serializable"


async def test_login_does_not_report_settings_of_other_clients(pooled: Pooled) -> None:
    await pooled.start(2, auth_type="trust")
    first = await RawClient.open(pooled)
    await first.ask("set client_encoding = 'latin1'; set timezone = 'Asia/Tokyo'")
    second = await RawClient.open(pooled)
    assert second.parameters["client_encoding"] == "UTF8"
    assert second.parameters["TimeZone"] != "Asia/Tokyo"
    for raw in (first, second):
        raw.writer.close()


async def test_locks_and_settings_are_tracked_for_partly_fetched_results(pooled: Pooled) -> None:
    """asyncpg fetches one row, so the portal is suspended instead of completed."""
    await pooled.start(2)
    options: dict[str, Any] = {"user": USER, "password": PASSWORD, "database": "app", "ssl": False}
    port = pooled.cluster.write_port
    first, second = [await asyncpg.connect(host="127.0.0.1", port=port, **options) for _ in range(2)]
    try:
        assert await first.fetchval("select set_config('work_mem', '9MB', false)") == "9MB"
        assert await second.fetchval("show work_mem") == "4MB"
        assert await first.fetchval("show work_mem") == "9MB"
        assert await first.fetchval("select pg_try_advisory_lock(77)") is True
        assert await second.fetchval("select pg_try_advisory_lock(77)") is False
    finally:
        await first.close()
        await second.close()


async def test_lock_taken_by_failed_statement_pins_connection(pooled: Pooled) -> None:
    await pooled.start(1)
    owner = await pooled.connect()
    with pytest.raises(psycopg.errors.DivisionByZero):
        await owner.execute("select pg_advisory_lock(78), 1 / (random() * 0)::int")
    assert pooled.pools()[0]["idle"] == 0
    await owner.execute("select pg_advisory_unlock_all()")
    await owner.execute("discard all")
    assert pooled.pools()[0]["idle"] == 1


async def test_same_text_is_prepared_separately_for_different_settings(pooled: Pooled) -> None:
    await pooled.start(1)
    first, second = await pooled.connect(), await pooled.connect()
    await first.execute("set timezone = 'UTC'")
    await second.execute("set timezone = 'Asia/Tokyo'")
    sql = "select extract(epoch from timestamptz '2020-01-01 00:00')::bigint + %s::int"

    async def ask(connection: psycopg.AsyncConnection[tuple[Any, ...]]) -> tuple[Any, ...] | None:
        return await (await connection.execute(sql, [0], prepare=True)).fetchone()

    assert [await ask(first), await ask(second)] == [(1577836800,), (1577804400,)]
    assert [await ask(first), await ask(second)] == [(1577836800,), (1577804400,)]
    async with first.transaction():
        await first.execute("set local timezone = 'Asia/Tokyo'")
        assert await (await first.execute(f"{sql} + 0", [0], prepare=True)).fetchone() == (1577804400,)
    third = await pooled.connect()
    await third.execute("set timezone = 'UTC'")
    assert await (await third.execute(f"{sql} + 0", [0], prepare=True)).fetchone() == (1577836800,)


@with_oldest_and_newest
async def test_changed_columns_fail_for_earlier_clients_only(pooled: Pooled) -> None:
    await pooled.start(2)
    clients = [await pooled.connect() for _ in range(3)]
    holder, *others = clients
    await holder.execute("create table altered (a int)")
    sql = "select * from altered"

    async def ask() -> list[int]:
        """Return the column count that each other client gets on each of the two connections."""
        columns = []
        for is_held in (False, True):
            if is_held:
                await holder.execute("begin")
                await holder.execute("select 1")
            for client in others:
                columns.append(len((await client.execute(sql, prepare=True)).description or ()))
            if is_held:
                await holder.execute("commit")
        return columns

    try:
        assert await ask() == await ask() == [1] * 4
        await holder.execute("alter table altered add b int")
        for client in others:
            with pytest.raises(psycopg.errors.FeatureNotSupported, match="cached plan"):
                await client.execute(sql, prepare=True)
        others = [await pooled.connect(), await pooled.connect()]
        assert await ask() == await ask() == [2] * 4
    finally:
        await holder.execute("drop table altered")


async def test_prepared_statement_respects_search_path_of_each_client(pooled: Pooled) -> None:
    await pooled.start(1)
    first, second = await pooled.connect(), await pooled.connect()
    await first.execute("create schema one; create schema two; create table one.t (a int); create table two.t (a text)")
    try:
        await first.execute("set search_path = one")
        await second.execute("set search_path = two")
        for _ in range(2):
            await first.execute("select * from t", prepare=True)
            await second.execute("select * from t", prepare=True)
    finally:
        await first.execute("drop schema one, two cascade")


async def test_cancel_is_forwarded_if_sender_disconnects(pooled: Pooled) -> None:
    await pooled.start(1, auth_type="trust")
    raw = await RawClient.open(pooled)
    raw.writer.write(m.query("select pg_sleep(60)"))
    await until(lambda: bool(pooled.pools()) and pooled.pools()[0]["open"] > pooled.pools()[0]["idle"])
    asleep = "select exists (select from pg_stat_activity where query = 'select pg_sleep(60)' and state = 'active')"
    await asyncio.to_thread(pooled.server.wait_for, asleep)
    _, canceller = await asyncio.open_connection("127.0.0.1", pooled.cluster.write_port)
    canceller.write(struct.pack("!II", 8 + len(raw.key), _CANCEL) + raw.key)
    canceller.close()
    assert m.ERROR in [kind for kind, _ in await raw.until(m.READY_FOR_QUERY)]
    raw.writer.close()


async def test_pinned_session_survives_change_of_agent_url(pooled: Pooled) -> None:
    await pooled.start(2)
    owner = await pooled.connect()
    await owner.execute("create temp table mine as select 7 as kept")
    cluster_state = pooled.cluster.state
    assert cluster_state is not None
    await pooled.cluster.write(cluster_state.with_switchover_target("n2"))
    waiting = asyncio.create_task(fetch(owner, "select kept from mine"))
    await until(lambda: pooled.held() == 1)
    server = pooled.server
    moved = NodeRecord(member(server.name), NodeState.PRIMARY, 1, "127.0.0.1", server.port, "http://127.0.0.1:2")
    await pooled.cluster.dcs.put(KEYS.node(server.name), moved.to_json())
    await pooled.cluster.write(cluster_state.with_switchover_target("n2").with_switchover_target(None))
    assert await waiting == 7


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_query_sent_together_with_terminate_is_executed(pooled: Pooled, pooling: str) -> None:
    await pooled.cluster.serve(pooled.server, 1)
    await pooled.cluster.start(pool_mode=pooling, auth_type="trust")
    raw = await RawClient.open(pooled)
    await raw.ask(f"create table terminate_{pooling} (a int)")
    raw.writer.write(m.query(f"insert into terminate_{pooling} values (1)") + m.TERMINATE_MESSAGE)
    count = f"select count(*) = 1 from terminate_{pooling}"
    await until(lambda: pooled.server.query(count, "app") == [(True,)])
    raw.writer.close()


async def test_client_uses_released_connection_if_new_one_is_rejected(pooled: Pooled) -> None:
    await pooled.start(2)
    first, second = await pooled.connect(), await pooled.connect()
    pooled.server.query(f"alter role {USER} connection limit 1")
    try:
        async with first.transaction():
            pid = await pooled.backend(first)
            waiting = asyncio.create_task(pooled.backend(second))
            await until(lambda: pooled.refused() > 0)
        async with asyncio.timeout(10):  # half the hold timeout
            assert await waiting == pid
    finally:
        pooled.server.query(f"alter role {USER} connection limit -1")
    assert [(p["open"], p["idle"], p["waiting"]) for p in pooled.pools()] == [(1, 1, 0)]


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_user_at_connection_limit_does_not_block_other_users(pooled: Pooled, pooling: str) -> None:
    await pooled.cluster.serve(pooled.server, 1)
    users = f'other "other password"\n{USER} "{PASSWORD}"'
    size = 2 * CONCURRENT_CONNECTS_MAX
    proxy = await pooled.cluster.start(
        users=users, pool_mode=pooling, default_pool_size=size, auth_type="trust", hold_timeout_ms=120_000
    )
    clients = [
        await asyncio.open_connection("127.0.0.1", pooled.cluster.write_port) for _ in range(CONCURRENT_CONNECTS_MAX)
    ]
    for reader, writer in clients:
        writer.write(m.startup_message({"user": "other", "database": "postgres"}))
        await reader.readuntil(m.ready_for_query(m.IDLE))
    pooled.server.query("alter role other connection limit 0")
    try:
        assert all(proxy_session.move.release_idle_server() for proxy_session in proxy._sessions.values())
        proxy.endpoints[EndpointKind.WRITE].pools.close()
        await until(lambda: not any(pool["open"] for pool in pooled.pools()))
        for _, writer in clients:
            writer.write(m.query("select 1"))
        await until(lambda: all(session.waiting_since_s is not None for session in proxy._sessions.values()))
        await until(lambda: pooled.refused() >= CONCURRENT_CONNECTS_MAX)
        async with asyncio.timeout(60):  # half the hold timeout
            assert await fetch(await pooled.connect(), "select 1") == 1
    finally:
        pooled.server.query("alter role other connection limit -1")
    for reader, writer in clients:
        async with asyncio.timeout(60):
            await reader.readuntil(m.ready_for_query(m.IDLE))
        writer.close()


async def test_pipelined_set_applies_to_following_parse(pooled: Pooled) -> None:
    """Otherwise other clients would share a statement whose literals were parsed under that setting."""
    await pooled.start(1, auth_type="trust")
    first, second = await RawClient.open(pooled), await RawClient.open(pooled)
    sql = "select extract(epoch from timestamptz '2020-01-01 00:00')::bigint"
    await second.send(parse("s", sql), m.SYNC_MESSAGE)
    expected = await second.send(run("s"), m.SYNC_MESSAGE)
    await first.send(parse("", "set timezone = 'Asia/Tokyo'"), run(""), parse("s", sql), run("s"), m.SYNC_MESSAGE)
    assert await second.send(run("s"), m.SYNC_MESSAGE) == expected
    for raw in (first, second):
        raw.writer.close()


async def test_query_instead_of_sync_releases_connection(pooled: Pooled) -> None:
    await pooled.start(1, auth_type="trust")
    raw = await RawClient.open(pooled)
    await raw.send(parse("s", "select 1"), m.message(m.FLUSH), m.query("select 2"))
    assert [pool["idle"] for pool in pooled.pools()] == [1]
    raw.writer.close()


async def test_statements_deallocated_in_do_block_are_prepared_again(pooled: Pooled) -> None:
    """Only the first use fails; the connection remains usable."""
    await pooled.start(1, auth_type="trust")
    first, second = await RawClient.open(pooled), await RawClient.open(pooled)
    for name, number in (("s", 7), ("t", 8)):
        await second.send(parse(name, f"select {number}"), m.SYNC_MESSAGE)
    await first.ask("do $$ begin execute 'deallocate all'; end $$")
    answers = [await second.send(run(name), m.SYNC_MESSAGE) for name in ("s", "s", "t")]
    assert [m.ERROR in [kind for kind, _ in answer] for answer in answers] == [True, False, False]
    for raw in (first, second):
        raw.writer.close()


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_deallocated_and_failed_statements_leave_no_state(pooled: Pooled, pooling: str) -> None:
    """Drivers use a new name for each statement, so leftovers would grow for the life of the session."""
    await pooled.cluster.serve(pooled.server, 1)
    proxy = await pooled.cluster.start(pool_mode=pooling, auth_type="trust")
    raw = await RawClient.open(pooled)
    for number in range(10):
        await raw.send(parse(f"s{number}", f"select {number}"), m.SYNC_MESSAGE)
        await raw.ask(f"deallocate s{number}")
        await raw.send(parse(f"wrong{number}", f"select {number} wrong wrong"), m.SYNC_MESSAGE)
    (proxy_session,) = proxy._sessions.values()
    assert proxy_session.exchange.requests.texts == {}
    assert proxy_session.exchange.state._dropped is None
    raw.writer.close()


@pytest.mark.extended
async def test_busy_server_that_does_not_read_is_not_considered_dead(
    pooled: Pooled, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client sends more data than the socket buffers hold."""
    monkeypatch.setattr(server, "DEAD_PEER_TIMEOUT_MS", 500)
    await pooled.start(1, auth_type="trust")
    raw = await RawClient.open(pooled)
    long = m.query(f"select 1 /* {'x' * 200_000} */")
    raw.writer.write(m.query("select pg_sleep(3)") + long * 100)
    for _ in range(101):
        assert m.ERROR not in [kind for kind, _ in await raw.until(m.READY_FOR_QUERY)]
    raw.writer.close()


async def test_duplicate_statement_name_is_rejected(pooled: Pooled) -> None:
    await pooled.start(1, auth_type="trust")
    raw = await RawClient.open(pooled)
    await raw.send(parse("s", "select 1"), m.SYNC_MESSAGE)
    (refused, body), *_ = await raw.send(parse("s", "select 2"), m.SYNC_MESSAGE)
    report = m.read_error_report(body)
    assert (refused, report.sqlstate, report.text) == (m.ERROR, "42P05", 'prepared statement "s" already exists')
    assert (m.DATA_ROW, b"\0\1\0\0\0\x011") in await raw.send(run("s"), m.SYNC_MESSAGE)
    await raw.ask("deallocate all")
    await raw.send(parse("s", "select 2"), m.SYNC_MESSAGE)
    assert (m.DATA_ROW, b"\0\1\0\0\0\x012") in await raw.send(run("s"), m.SYNC_MESSAGE)
    raw.writer.close()


async def test_skipped_close_and_parse_keep_existing_statement(pooled: Pooled) -> None:
    await pooled.start(1, auth_type="trust")
    raw = await RawClient.open(pooled)
    await raw.ask("begin; savepoint a")
    await raw.send(parse("s", "select 1"), m.SYNC_MESSAGE)
    await raw.send(parse("", "wrong"), m.message(m.CLOSE, b"Ss\0"), parse("s", "select 2"), m.SYNC_MESSAGE)
    await raw.ask("rollback to a")
    assert (m.DATA_ROW, b"\0\1\0\0\0\x011") in await raw.send(run("s"), m.SYNC_MESSAGE)
    raw.writer.close()


async def test_deallocate_in_failed_transaction_returns_one_error(pooled: Pooled) -> None:
    await pooled.start(1, auth_type="trust")
    raw = await RawClient.open(pooled)
    await raw.send(parse("s1", "select 1"), m.SYNC_MESSAGE)
    await raw.ask("do $$ begin execute 'deallocate all'; end $$")
    await raw.send(run("s1"), m.SYNC_MESSAGE)  # fails, which tells the proxy that the statement is gone
    await raw.ask("begin; select 1/0")
    assert [kind for kind, _ in await raw.ask("deallocate s1")] == [m.ERROR, m.READY_FOR_QUERY]
    await raw.ask("rollback")
    assert m.DATA_ROW in [kind for kind, _ in await raw.send(run("s1"), m.SYNC_MESSAGE)]
    assert m.ERROR not in [kind for kind, _ in await raw.ask("deallocate s1")]
    raw.writer.close()
