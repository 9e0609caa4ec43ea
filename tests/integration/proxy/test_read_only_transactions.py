"""Routing of read-only transactions to standbys with ``route=auto``."""

import asyncio
from typing import Any

import asyncpg
import psycopg
import pytest
import sqlalchemy
from psycopg import errors

from holdfast.core.config.policy import Policy
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.support.proxy.cluster import KEYS, SURVIVABLE, Pair, fetch, until, wait_until_active
from tests.support.proxy.servers import PASSWORD, USER
from tests.support.proxy.standby_reads import APP_KEY, AUTO, Connection, both_pool_modes, get_replica, pair

__all__ = ["pair"]
pytestmark = pytest.mark.live

IS_STANDBY = "select pg_is_in_recovery()"
each_pool_mode_if_extended = pytest.mark.parametrize(
    "pooling", ["session", pytest.param("transaction", marks=pytest.mark.extended)]
)


async def begin_on_standby(pair: Pair, connection: Connection, begin: str = "begin read only") -> None:
    """Begin transactions until a standby has one. Under load, replay positions may arrive late."""
    while True:
        served = pair.proxy.replicas.counters.on_standbys
        await connection.execute(begin.encode(), prepare=False)
        if pair.proxy.replicas.counters.on_standbys > served:
            return
        await connection.commit()


async def get_sqlstate(connection: Connection, sql: str, *, prepare: bool = False) -> str | None:
    with pytest.raises(psycopg.Error) as raised:
        await connection.execute(sql.encode(), prepare=prepare)
    return raised.value.sqlstate


@each_pool_mode_if_extended
async def test_drivers_run_read_only_transactions_on_the_standby(pair: Pair, pooling: str) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        await connection.set_autocommit(False)
        await connection.set_read_only(True)

        async def read_with_psycopg() -> bool:
            async with connection.transaction():
                return bool(await fetch(connection, f"{IS_STANDBY} and %s", True))

        await until(read_with_psycopg)
        await connection.set_isolation_level(psycopg.IsolationLevel.REPEATABLE_READ)
        await until(read_with_psycopg)
        assert connection.info.parameter_status("in_hot_standby") == "off"
        await connection.set_isolation_level(psycopg.IsolationLevel.SERIALIZABLE)
        assert not await read_with_psycopg()

    address = {"host": "127.0.0.1", "port": pair.cluster.write_port, "user": USER, "password": PASSWORD}
    client = await asyncpg.connect(**address, database="app", server_settings={"holdfast.route": "auto"})

    async def read_with_asyncpg() -> bool:
        async with client.transaction(readonly=True, isolation="read_committed"):
            assert [row[0] async for row in client.cursor("select generate_series(1, 3)", prefetch=1)] == [1, 2, 3]
            return bool(await client.fetchval(IS_STANDBY))

    try:
        await until(read_with_asyncpg)
        assert await client.fetchval(IS_STANDBY) is False
    finally:
        await client.close()

    dsn = pair.cluster.dsn(options=AUTO)
    engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(dsn))

    def read_with_sqlalchemy() -> bool:
        with engine.connect().execution_options(postgresql_readonly=True) as session:
            return bool(session.scalar(sqlalchemy.text(IS_STANDBY)))

    try:
        await until(lambda: asyncio.to_thread(read_with_sqlalchemy))
    finally:
        engine.dispose()


@both_pool_modes
async def test_session_state_follows_the_session_in_both_directions(pair: Pair, pooling: str) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        connection.prepare_threshold = 0
        backend = await fetch(connection, "select pg_backend_pid()")
        await connection.execute("set work_mem = '7MB'; set timezone = 'Asia/Tokyo'", prepare=False)
        await begin_on_standby(pair, connection, "start transaction isolation level repeatable read, read only")
        assert await fetch(connection, "select pg_backend_pid()") != backend
        assert await fetch(connection, "show work_mem") == "7MB"
        for sql in ("set timezone = 'Europe/Rome'", "set local lock_timeout = 5000", "reset work_mem"):
            await connection.execute(sql.encode())
        await connection.execute("declare c cursor for select generate_series(1, 3)")
        assert await fetch(connection, "fetch c") == 1
        await connection.execute("commit and chain")
        assert await fetch(connection, IS_STANDBY) is True  # prepared here, and executed on the primary below
        await connection.execute("prepare p as select 42")
        await connection.execute("commit")

        assert await fetch(connection, IS_STANDBY) is False
        assert await fetch(connection, "execute p") == 42
        assert connection.info.parameter_status("TimeZone") == await fetch(connection, "show timezone") == "Europe/Rome"
        assert (
            await fetch(connection, "select current_setting('work_mem') || current_setting('lock_timeout')") == "4MB0"
        )
        assert pooling == "transaction" or await fetch(connection, "select pg_backend_pid()") == backend

    async with await pair.cluster.connect(options=AUTO) as other:
        await begin_on_standby(pair, other)
        assert await fetch(other, "show timezone") != "Europe/Rome"
        assert await get_sqlstate(other, "execute p") == "26000"


async def test_transaction_sees_own_writes_and_the_token(pair: Pair) -> None:
    await pair.cluster.dcs.put(KEYS.policy, Policy(max_read_lag_ms=600_000).to_json())
    counters = pair.proxy.replicas.counters
    read = "select balance from ledger"
    async with await pair.cluster.connect(options=AUTO) as writer, await pair.cluster.connect(options=AUTO) as reader:
        for connection in (writer, reader):
            await begin_on_standby(pair, connection)
            await connection.execute("commit")
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
        await asyncio.to_thread(pair.n2.wait_for, "select pg_get_wal_replay_pause_state() = 'paused'")
        await begin_on_standby(pair, writer)
        await writer.execute("set transaction read write")
        await writer.execute("update ledger set balance = 7")
        await writer.execute("commit")
        token = await fetch(writer, "show holdfast.lsn")
        await writer.execute("begin read only")
        assert await fetch(writer, read) == 7

        await begin_on_standby(pair, reader)
        assert await fetch(reader, read) == 0
        assert await get_sqlstate(reader, f"set holdfast.wait_for = '{token}'") == "0A000"
        await reader.execute("rollback")
        await reader.execute("begin read only; rollback")  # the retry, which the primary runs
        await pair.cluster.dcs.put(KEYS.policy, Policy(max_read_lag_ms=600_000, read_wait_timeout_ms=60_000).to_json())
        await until(lambda: pair.proxy.routing.policy.read_wait_timeout_ms == 60_000)
        await reader.execute(f"set holdfast.wait_for = '{token}'")
        beginning = asyncio.create_task(reader.execute("begin read only"))
        await until(lambda: counters.waited > 0 or beginning.done())
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_resume()")
        await beginning
        assert await fetch(reader, read) == 7


@both_pool_modes
async def test_statement_that_needs_the_primary_moves_the_transaction_or_fails(pair: Pair, pooling: str) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        await connection.execute(
            "create unlogged table scratch as select 1 as n; create view over_scratch as table scratch; "
            "create function take() returns void language plpgsql as 'begin perform pg_advisory_xact_lock(1); end'"
        )
        locks = ("select pg_advisory_xact_lock(1)", "select take()")
        required = (*locks, "table pg_stat_activity", "declare c cursor with hold for select 1")
        preferred = (
            "table scratch",
            "table over_scratch",
            "select pg_notify('a', 'b')",
            "set transaction_read_only = 0",
        )
        for number, sql in enumerate((*required, *preferred, "set transaction isolation level serializable")):
            await begin_on_standby(pair, connection)
            await connection.execute("set local lock_timeout = '9s'")
            await connection.execute(sql.encode(), prepare=number % 2 == 0)
            assert await fetch(connection, "select current_setting('lock_timeout') || pg_is_in_recovery()") == "9sfalse"
            await connection.execute("rollback")
        for number, sql in enumerate((*required, "table scratch")):
            await begin_on_standby(pair, connection)
            assert await fetch(connection, f"{IS_STANDBY} or 'pg_advisory_lock' = ''") is True
            assert await get_sqlstate(connection, sql, prepare=number % 2 == 1) == "0A000"
            assert await get_sqlstate(connection, "select 1") == "25P02"
            await connection.execute("rollback")
            await connection.execute("begin read only")
            assert await fetch(connection, IS_STANDBY) is False
            await connection.execute("commit")

        for setup in ("set default_transaction_isolation = serializable", "create temp table t ()"):
            await connection.execute(setup.encode())
            await connection.execute("begin read only")
            assert await fetch(connection, IS_STANDBY) is False
            await connection.execute("commit; reset all")

    async with await pair.cluster.connect(options=AUTO) as connection:
        await begin_on_standby(pair, connection)
        await connection.execute("select 1")
        await connection.execute("do $$ begin execute 'prepare q as select 1'; end $$")
        await connection.execute("commit")
        with pytest.raises(psycopg.Error):
            await connection.execute("execute q")
        assert connection.closed


@each_pool_mode_if_extended
async def test_pipelined_statements_after_the_transaction_run_on_the_primary(pair: Pair, pooling: str) -> None:
    update = "update ledger set balance = balance + 1 returning pg_is_in_recovery()"
    async with await pair.cluster.connect(options=AUTO) as connection:

        async def locate(*statements: str) -> list[Any]:
            """Send the statements in one batch, as pgjdbc sends BEGIN and the first statement."""
            async with connection.pipeline():
                cursors = [await connection.execute(sql.encode()) for sql in statements]
            return [(await cursor.fetchall())[0][0] for cursor in cursors if cursor.description]

        for last, expected in ((update, [True, False]), ("select 1", [True, 1])):
            while (result := await locate("begin read only", IS_STANDBY, "commit", last)) != expected:
                assert result == [False, expected[1]]
        await begin_on_standby(pair, connection)
        assert await locate("select pg_try_advisory_xact_lock(1)", IS_STANDBY, "commit") == [True, False]
        await begin_on_standby(pair, connection)
        await connection.execute("select 1")
        await connection.execute(f"commit; {update}".encode())
        await connection.execute(f"begin read only; commit; {update}".encode())
    assert not get_replica(pair).active_reads


@each_pool_mode_if_extended
async def test_session_survives_cancellation_conflict_and_loss_of_the_standby(pair: Pair, pooling: str) -> None:
    await asyncio.to_thread(pair.n2.query, "alter system set max_standby_streaming_delay = 0")
    await asyncio.to_thread(pair.n2.query, "select pg_reload_conf()")
    async with await pair.cluster.connect(options=f"{AUTO} {SURVIVABLE}") as connection:
        await begin_on_standby(pair, connection)
        assert pair.proxy.endpoints[EndpointKind.WRITE].admission.limiter.in_flight == 0
        sleeping = asyncio.create_task(get_sqlstate(connection, "select pg_sleep(600)"))
        await wait_until_active(pair.n2, "select pg_sleep(600)")
        await connection.cancel_safe()
        assert await sleeping == "57014"
        await connection.execute("rollback")

        await begin_on_standby(pair, connection)
        await connection.execute("table ledger")
        await asyncio.to_thread(pair.n1.query, "truncate ledger", "app")
        await until(lambda: not get_replica(pair).active_reads)
        with pytest.raises(errors.AdminShutdown, match="conflict with recovery"):
            await connection.execute("table ledger")
        await connection.execute("rollback")

        await begin_on_standby(pair, connection)
        await connection.execute("set work_mem = '7MB'")
        sleeping = asyncio.create_task(get_sqlstate(connection, "select pg_sleep(600); commit"))
        await wait_until_active(pair.n2, "select pg_sleep(600); commit")
        await asyncio.to_thread(pair.n2.kill)
        assert await sleeping == "57P01"
        await connection.rollback()
        assert await fetch(connection, "show work_mem") == "4MB"


@both_pool_modes
async def test_transaction_outlives_the_promotion_of_its_standby_and_cannot_write(pair: Pair, pooling: str) -> None:
    write = "update ledger set balance = 2"
    attempts = {
        write: "25006",
        f"set transaction read write; {write}": "25006",
        f"select 1; commit; {write}": "0A000",
    }
    report, *writers = [await pair.cluster.connect(options=AUTO) for _ in range(1 + len(attempts))]
    for connection in (report, *writers):
        await begin_on_standby(pair, connection, "begin isolation level repeatable read, read only")
        await connection.execute("select 1")
    await pair.lose_primary()
    assert await fetch(report, IS_STANDBY) is True
    await pair.promote()
    pair.n2.query("update ledger set balance = 5", "app")
    assert await fetch(report, "select balance from ledger") == 0
    await report.execute("commit")
    for connection, (sql, sqlstate) in zip(writers, attempts.items(), strict=True):
        assert await get_sqlstate(connection, sql) == sqlstate
        await connection.close()
    assert await fetch(report, "update ledger set balance = balance + 1 returning balance") == 6
    await report.close()


@both_pool_modes
async def test_routed_reads_keep_the_default_isolation_level_of_the_login(pair: Pair, pooling: str) -> None:
    async def check(level: str, options: str = "") -> None:
        query = "select level from isolation_level"
        async with await pair.cluster.connect(options=f"{AUTO} {options}") as connection:
            await connection.execute("set default_transaction_isolation = 'read committed'")
            await begin_on_standby(pair, connection)
            await connection.execute("commit")
            await connection.execute("reset default_transaction_isolation")
            for _ in range(3):
                await connection.execute("begin read only")
                assert await fetch(connection, query) == level
                await connection.execute("commit")
                assert await fetch(connection, query) == level
        assert not pair.proxy.replicas.eligibility_cache.has_failed(APP_KEY, query.encode())

    async def replicate(sql: str) -> None:
        async with await pair.cluster.connect() as connection:
            await connection.execute(sql.encode())
            position = await fetch(connection, "select pg_current_wal_lsn()")
        await asyncio.to_thread(pair.n2.wait_for, f"select pg_last_wal_replay_lsn() >= '{position}'")

    await replicate("create view isolation_level as select current_setting('transaction_isolation') as level")
    await check("read committed")
    await check("serializable", "-c default_transaction_isolation=serializable")
    for number, level in enumerate(("repeatable read", "serializable"), 5):
        await replicate(f"alter role current_user set default_transaction_isolation = '{level}'")
        await check(level, f"-c work_mem={number}MB")  # new pools
        if pooling == "session":
            await check(level)  # the standby's connections are older than the default


async def test_routed_reads_keep_the_role_defaults_of_the_login(pair: Pair) -> None:
    async def replicate(sql: str) -> None:
        async with await pair.cluster.connect() as connection:
            await connection.execute(sql.encode())
            position = await fetch(connection, "select pg_current_wal_lsn()")
        await asyncio.to_thread(pair.n2.wait_for, f"select pg_last_wal_replay_lsn() >= '{position}'")

    query = "select name from tenant"
    await replicate(
        "create schema first; create table first.tenant as select 'first' as name;"
        "create schema second; create table second.tenant as select 'second' as name;"
        "alter role current_user set search_path = first"
    )
    async with await pair.cluster.connect(options=AUTO) as older:
        await begin_on_standby(pair, older)
        await older.execute("commit")
        await replicate("alter role current_user set search_path = second")
        async with await pair.cluster.connect(options=AUTO) as newer:
            await begin_on_standby(pair, newer)
            assert await fetch(newer, query) == "second"
            await newer.execute("commit")
            for _ in range(3):
                assert await fetch(older, query) == "first"
                assert await fetch(newer, query) == "second"
