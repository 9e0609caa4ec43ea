"""Holds that a command requests, and prepared statements after an announced change of result types."""

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import asyncpg
import pytest

from holdfast.api.procedure.hold import ClientHold, HoldError, hold_clients
from holdfast.core.pgwire import messages as m
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.support.dcs.cluster_client import create_client
from tests.support.proxy.cluster import KEYS, fetch, until
from tests.support.proxy.differential import (
    SYNC,
    RawClient,
    Response,
    ThreeNodeCluster,
    parse,
    servers,
    sqlstates,
    trio,
    values,
)

__all__ = ["servers", "trio"]
pytestmark = pytest.mark.live

TABLE = "drop table if exists t; create table t as select 1 as id, 'x'::varchar(5) as note; grant all on t to public"
WIDEN = "alter table t alter id type bigint, alter note type varchar(9)"
PREPARE = parse("s", "select * from t") + SYNC


def hold(trio: ThreeNodeCluster, **options: Any) -> AbstractAsyncContextManager[ClientHold]:
    options = {"drain_timeout_ms": 60_000, "max_duration_ms": 120_000, "exempt_application": "command", **options}
    return hold_clients(create_client(trio.cluster.dcs), "the test", **options)


async def send_until_held(trio: ThreeNodeCluster, client: RawClient, *batches: bytes | str) -> asyncio.Task[Response]:
    def count_waiting() -> int:
        return sum(s.is_held and s.waiting_since_s is not None for s in trio.proxy._sessions.values())

    before, task = count_waiting(), asyncio.create_task(client.send(*batches))
    await until(lambda: count_waiting() > before or task.done())
    assert not task.done()
    return task


def run(*formats: int, describe: bool = False, name: str = "s") -> bytes:
    bind = f"\0{name}\0".encode() + struct.pack(f"!{3 + len(formats)}H", 0, 0, len(formats), *formats)
    description = m.message(m.DESCRIBE, b"P\0") if describe else b""
    return m.message(m.BIND, bind) + description + m.message(m.EXECUTE, bytes(5)) + SYNC


@asynccontextmanager
async def announce_change(trio: ThreeNodeCluster) -> AsyncIterator[None]:
    async with hold(trio, reprepare=True):
        await until(lambda: bool(trio.proxy.databases.holds.result_changes))
        yield
    await until(lambda: not trio.proxy.databases.holds.result_changes)


@pytest.mark.usefixtures("confirmed_wal")
async def test_hold_awaits_open_transactions_and_delays_only_new_ones(trio: ThreeNodeCluster) -> None:
    open_, idle, pinned = [await trio.connect() for _ in range(3)]
    unaffected = [
        await trio.connect(application_name="command"),
        await trio.connect(database="postgres"),
        await trio.connect(trio.cluster.read_port),
    ]
    await pinned.send("create temp table own as select 7")
    await open_.send("begin")
    await unaffected[0].send("begin")
    holding = hold(trio, database="app")
    entering = asyncio.create_task(holding.__aenter__())
    await until(lambda: bool(trio.proxy.databases.holds.requests))
    held = [await send_until_held(trio, idle, "select 7"), await send_until_held(trio, pinned, "table own")]
    assert values(await open_.send("select 1")) == ["1"]
    assert not entering.done()
    held.append(await send_until_held(trio, open_, "commit", "select 7"))
    await entering
    held.append(await send_until_held(trio, await trio.connect(), "select 7"))
    for client in unaffected:
        assert values(await client.send("select 2")) == ["2"]
    assert (await trio.connect(replication="database")).greeting[-1][0] == "Z"
    assert not any(task.done() for task in held)
    assert trio.proxy.endpoints[EndpointKind.WRITE].held_count == 0  # which would indicate an outage
    await holding.__aexit__(None, None, None)
    assert [values(await task) for task in held] == [["7"]] * 4
    assert not [e.key for e in (await trio.cluster.dcs.list(KEYS.prefix)).entries if "/hold" in e.key[1:]]


async def test_open_transaction_fails_the_hold_and_is_not_disturbed(trio: ThreeNodeCluster) -> None:
    blocker, other = await trio.connect(application_name="report"), await trio.connect()
    await blocker.send("begin")
    while True:  # a loaded machine may answer too late
        with pytest.raises(HoldError) as raised:
            async with hold(trio, drain_timeout_ms=5):
                pass
        if "in time" not in str(raised.value):
            break
    assert "report (user trusted, backend " in str(raised.value)
    assert values(await other.send("select 1") + await blocker.send("select 2", "commit")) == ["1", "2"]


async def test_proxy_ends_the_hold_of_a_dead_command(trio: ThreeNodeCluster) -> None:
    client = await trio.connect()
    async with hold(trio):
        (entry,) = (await trio.cluster.dcs.list(KEYS.holds)).entries
    await trio.cluster.dcs.put(entry.key, entry.value.replace(b":120000", b":30"))
    await until(lambda: entry.key in trio.proxy._holds._is_withdrawn)
    assert values(await client.send("select 1")) == ["1"]


async def test_hold_fails_if_a_proxy_does_not_answer_and_binds_one_that_starts(trio: ThreeNodeCluster) -> None:
    await trio.cluster.dcs.put(KEYS.proxy_epoch("frozen"), b"1")
    with pytest.raises(HoldError, match="did not answer"):
        async with hold(trio, drain_timeout_ms=0):
            pass
    await trio.cluster.dcs.delete(KEYS.proxy_epoch("frozen"))
    await trio.proxy.stop()
    async with hold(trio):
        trio.proxy = await trio.cluster.start(auth_type="trust")
        await trio.proxy.dcs_synced.wait()
        task = await send_until_held(trio, await trio.connect(), "select 1")
    assert values(await task) == ["1"]


async def test_held_statement_can_be_cancelled(trio: ThreeNodeCluster) -> None:
    client = await trio.connect()
    async with hold(trio):
        task = await send_until_held(trio, client, "select 1")
        (session,) = trio.proxy._sessions.values()
        session.cancel()
        assert sqlstates(await task) == ["57014"]


async def test_client_receives_only_rows_that_it_can_read(trio: ThreeNodeCluster) -> None:
    trio.run(TABLE)
    describing, text, binary, by_sql = clients = [await trio.connect() for _ in range(4)]
    for client in clients:
        await client.send(PREPARE, run())
    await by_sql.send("prepare p as select * from t")
    await text.send(parse("", "select id from t") + SYNC)
    async with announce_change(trio):
        trio.run(WIDEN)
    assert values(await text.send(run(name=""))) == ["1"]
    for _ in range(2):
        assert values(await describing.send("begin", run(1, 0, describe=True), "commit")) == ["\0" * 7 + "\1"]
        assert values(await by_sql.send("execute p")) == ["1"]
        assert values(await text.send("begin", run(), run(0, 0))) == ["1", "1"]
        assert sqlstates(await text.send(run(1, 0), run(), "rollback")) == ["0A000", "25P02"]
        assert sqlstates(await binary.send(run(1))) == ["0A000"]
        await trio.replace_connections()
    assert values(await binary.send("deallocate s", PREPARE, run(0, 1))) == ["1"]
    async with announce_change(trio):
        trio.run("alter table t add extra int")
    assert sqlstates(await text.send(run()) + await describing.send(run(1, 0, describe=True))) == ["0A000"] * 2
    assert values(await describing.send(run(describe=True))) == ["1"]
    trio.run("alter table t drop extra")
    assert sqlstates(await describing.send(run(describe=True))) == ["0A000"]  # this change was not announced


async def test_psycopg_gets_no_error_and_asyncpg_prepares_again(trio: ThreeNodeCluster) -> None:
    trio.run(TABLE)
    address = {"host": "127.0.0.1", "port": trio.cluster.write_port, "user": "trusted", "database": "app"}
    outside, inside = [await asyncpg.connect(**address) for _ in range(2)]
    connection = await trio.cluster.connect(user="trusted")

    async def read() -> None:
        async with connection.transaction():
            for is_binary in (False, True):
                cursor = await connection.execute("select * from t where id = %s", [1], prepare=True, binary=is_binary)
                assert await cursor.fetchall() == [(1, "x")]
        assert await outside.fetchval("select id from t") == 1

    try:
        await read()
        await inside.fetchval("select id from t")
        async with announce_change(trio):
            trio.run(WIDEN)
        await read()
        with pytest.raises(asyncpg.InvalidCachedStatementError):
            async with inside.transaction():
                await inside.fetchval("select id from t")
        async with inside.transaction():
            assert await inside.fetchval("select id from t") == 1
        assert await fetch(connection, "select 1") == 1
    finally:
        await asyncio.gather(outside.close(), inside.close(), connection.close())


async def test_statements_follow_a_standby_that_replays_the_change_late(trio: ThreeNodeCluster) -> None:
    trio.run(TABLE)
    policy = trio.proxy.routing.policy.with_changes({"max_read_lag_ms": 60_000})
    await trio.cluster.dcs.put(KEYS.policy, policy.to_json())
    reader, routed = await trio.connect(trio.cluster.read_port), await trio.connect(options="-c holdfast.route=auto")
    await reader.send(PREPARE)
    await routed.send(PREPARE)
    await until(lambda: len(trio.proxy.replicas.list_readable()) == 2)

    async def read_width() -> int:
        (value,) = values(await reader.send(run(1, describe=True)))
        return len(value)

    async def read_on_standby() -> bool:
        served = trio.proxy.replicas.counters.on_standbys
        assert len(values(await routed.send("begin read only") + await routed.send(run(describe=True), "end"))) == 1
        return trio.proxy.replicas.counters.on_standbys > served

    try:
        for standby in trio.servers[1:]:
            standby.query("select pg_wal_replay_pause()")
            standby.wait_for("select pg_get_wal_replay_pause_state() = 'paused'")
        async with hold(trio, reprepare=True):
            trio.servers[0].query(WIDEN, "app")
        assert [await read_width(), await read_width()] == [4, 4]
    finally:
        for standby in trio.servers[1:]:
            standby.query("select pg_wal_replay_resume()")
    await until(lambda: not trio.proxy.databases.holds.result_changes)
    assert await read_width() == 8
    await until(read_on_standby)
    assert values(await routed.send("begin", run(describe=True), "end")) == ["1"]
