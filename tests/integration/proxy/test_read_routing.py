"""Routing of reads from the read-write port to standbys, with read-your-writes consistency."""

import asyncio
import socket
from typing import Any

import psycopg
import pytest

from holdfast.core.config.policy import Policy, ReadRoute
from holdfast.core.model.cluster_state import NodeState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.sql.readonly import READ_ONLY_FUNCTIONS
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.session.session import Session
from tests.support.proxy.cluster import Pair, fetch, until
from tests.support.proxy.servers import USER, Server
from tests.support.proxy.standby_reads import (
    AUTO,
    CREATE_IS_STANDBY,
    both_pool_modes,
    get_replica,
    pair,
    read_and_locate,
    read_on_standby,
    read_with_fallback,
    wait_for_standby_read,
)

pytestmark = pytest.mark.live


__all__ = ["pair"]
PRIMARY_ONLY = f"{CREATE_IS_STANDBY}; create view primary_only as select 3 / (not is_standby())::int as a"
SERVER_PORT = "select inet_server_port()"


@both_pool_modes
async def test_reads_go_to_the_standby_and_all_else_to_the_primary(pair: Pair, pooling: str) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        assert await read_on_standby(pair, connection, "select balance from ledger") == 0
        assert await read_on_standby(pair, connection, "select balance from ledger where account = %s", 1) == 0
        assert len(pair.proxy.endpoints[EndpointKind.WRITE].pools.status()) == (pooling == "transaction")
        assert await read_and_locate(pair, connection, "select pg_is_in_recovery()") == (False, False)
        assert await read_and_locate(pair, connection, "select 1 from ledger for update") == (1, False)
        async with connection.transaction():
            assert await read_and_locate(pair, connection, "select 1") == (1, False)


@both_pool_modes
async def test_prepared_statements_work_on_primary_and_standby(pair: Pair, pooling: str) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        connection.prepare_threshold = 0
        read_count = 0
        for n in range(20):
            value, was_standby = await read_and_locate(pair, connection, "select %s::int + balance from ledger", n)
            assert value == n
            read_count += was_standby
            if n % 7 == 3:
                await connection.execute("update ledger set balance = balance")
            await asyncio.sleep(0.02)  # client think time
        assert read_count


async def test_session_reads_its_own_writes(pair: Pair) -> None:
    """The primary serves the reads while replay is paused."""
    counters = pair.proxy.replicas.counters
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        for n in range(1, 40):
            if n == 10:
                await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
            if n == 20:
                await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_resume()")
            await connection.execute("update ledger set balance = %s", (n,))
            if n % 3:
                await asyncio.sleep(0.01)  # client think time
            assert await fetch(connection, "select balance from ledger") == n
        await wait_for_standby_read(pair, connection)
        assert await read_on_standby(pair, connection, "select balance from ledger") == 39
    assert counters.on_primary_not_replayed > 0


async def test_token_makes_write_visible_to_another_session(pair: Pair) -> None:
    counters = pair.proxy.replicas.counters
    await pair.cluster.dcs.put(DcsKeys("main").policy, Policy(read_wait_timeout_ms=10_000).to_json())
    async with await pair.cluster.connect() as writer, await pair.cluster.connect(options=AUTO) as reader:
        await wait_for_standby_read(pair, reader)
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
        await writer.execute("update ledger set balance = 7")
        token = await fetch(writer, "show holdfast.lsn")
        assert token.startswith("1:0/")
        assert await read_on_standby(pair, reader, "select balance from ledger") == 0
        await reader.execute(f"set holdfast.wait_for = '{token}'")
        reading = asyncio.create_task(read_and_locate(pair, reader, "select balance from ledger"))
        await until(lambda: counters.waited == 1)
        assert not reading.done()
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_resume()")
        assert (await reading)[0] == 7
        assert counters.wait_timeouts == 0


async def test_token_wait_falls_back_to_primary_after_timeout(pair: Pair) -> None:
    counters = pair.proxy.replicas.counters
    await pair.cluster.dcs.put(DcsKeys("main").policy, Policy(read_wait_timeout_ms=50).to_json())
    async with await pair.cluster.connect() as writer, await pair.cluster.connect(options=AUTO) as reader:
        await wait_for_standby_read(pair, reader)
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
        await writer.execute("update ledger set balance = 8")
        await reader.execute(f"set holdfast.wait_for = '{await fetch(writer, 'show holdfast.lsn')}'")
        assert await read_and_locate(pair, reader, "select balance from ledger") == (8, False)
        assert counters.wait_timeouts == 1
        with pytest.raises(psycopg.errors.InvalidParameterValue, match=r"holdfast\.wait_for"):
            await reader.execute("set holdfast.wait_for = 'yesterday'")
        await reader.execute("reset holdfast.wait_for")
        assert counters.wait_timeouts == 1
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_resume()")


async def test_token_wait_can_be_canceled(pair: Pair) -> None:
    counters = pair.proxy.replicas.counters
    await pair.cluster.dcs.put(DcsKeys("main").policy, Policy(read_wait_timeout_ms=60_000).to_json())
    async with await pair.cluster.connect(options=AUTO) as reader:
        await wait_for_standby_read(pair, reader)
        await reader.execute("set holdfast.wait_for = '1:FF/0'")
        reading = asyncio.create_task(fetch(reader, "select 1"))
        await until(lambda: counters.waited == 1)
        await reader.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await reading
        await reader.execute("set holdfast.wait_for = ''")
        await wait_for_standby_read(pair, reader)


async def test_canceled_read_does_not_report_the_standbys_error(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    track_response = Session._track_response

    def cancel_first(session: Session, data: bytes) -> None:
        if b"C22012" in data:
            session.cancel()
        track_response(session, data)

    monkeypatch.setattr(Session, "_track_response", cancel_first)
    async with await pair.cluster.connect(options=AUTO) as reader:
        await reader.execute(PRIMARY_ONLY)
        await wait_for_standby_read(pair, reader)
        with pytest.raises(psycopg.errors.QueryCanceled):
            await read_on_standby(pair, reader, "select * from primary_only")
        assert await fetch(reader, "select 1") == 1


async def test_a_read_on_a_standby_can_be_cancelled(pair: Pair) -> None:
    async with await pair.cluster.connect(options=AUTO) as reader:
        await wait_for_standby_read(pair, reader)
        slow = "select count(*) from generate_series(1, 10000000000) as many(n)"
        reading = asyncio.create_task(fetch(reader, slow))
        await until(lambda: bool(get_replica(pair).active_reads))
        await reader.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await reading
        assert await fetch(reader, "select 1") == 1


@both_pool_modes
async def test_session_settings_apply_on_standby(pair: Pair, pooling: str) -> None:
    async with await pair.cluster.connect(options=AUTO) as one, await pair.cluster.connect(options=AUTO) as two:
        await one.execute("create schema own")
        await one.execute("create table own.ledger as select 100 as balance")
        for connection in (one, two):
            await wait_for_standby_read(pair, connection)
        await one.execute("set search_path = own, public")
        await wait_for_standby_read(pair, one)
        for _ in range(3):
            assert await read_on_standby(pair, one, "select balance from ledger") == 100
            assert await read_on_standby(pair, two, "select balance from ledger") == 0
        await one.execute("set datestyle = 'German'")
        await wait_for_standby_read(pair, one)
        assert await read_on_standby(pair, one, "select date '2030-02-01'::text") == "01.02.2030"
        assert await read_on_standby(pair, two, "select date '2030-02-01'::text") == "2030-02-01"


async def test_pinned_session_reads_from_primary(pair: Pair) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        await connection.execute("create temp table ledger as select 5 as balance")
        for _ in range(3):
            await asyncio.sleep(0.02)  # enough time for the standby to catch up
            assert await read_and_locate(pair, connection, "select balance from ledger") == (5, False)
        await connection.execute("discard all")
        await wait_for_standby_read(pair, connection)
        assert await read_on_standby(pair, connection, "select balance from ledger") == 0


async def test_read_that_fails_on_standby_is_retried_on_primary(pair: Pair) -> None:
    """The client sees no error, and the statement is not sent to a standby again immediately."""
    counters = pair.proxy.replicas.counters
    async with await pair.cluster.connect(options=AUTO) as connection:
        await connection.execute(PRIMARY_ONLY)
        await connection.execute("create sequence counted")
        await connection.execute("create view hidden as select nextval('counted') as a")
        await wait_for_standby_read(pair, connection)
        assert await read_with_fallback(pair, connection, "select a from primary_only") == 3
        retries = counters.retried_on_primary
        assert await read_and_locate(pair, connection, "select a from primary_only") == (3, False)
        assert counters.retried_on_primary == retries
        first = await read_with_fallback(pair, connection, "select a from hidden")
        retries = counters.retried_on_primary
        assert [await fetch(connection, "select a from hidden") for _ in range(3)] == [first + n for n in (1, 2, 3)]
        assert counters.retried_on_primary == retries
        with pytest.raises(psycopg.errors.UndefinedTable):
            await connection.execute("select * from nowhere")
        assert await fetch(connection, "select 1") == 1


async def test_session_reads_writes_made_through_view(pair: Pair) -> None:
    """The view runs once after the standby's catalog has ruled it out, and once directly on the primary."""
    async with await pair.cluster.connect(options=AUTO) as connection:
        await connection.execute("create table audit (a int)")
        await connection.execute(PRIMARY_ONLY)
        for name, body in (("plain", ""), ("failing", "perform a from primary_only; ")):
            await connection.execute(
                f"create function {name}_noting() returns int language plpgsql as "
                f"$$ begin {body} insert into audit values (1); return 1; end $$".encode()
            )
            await connection.execute(f"create view {name} as select {name}_noting() as a".encode())
        await wait_for_standby_read(pair, connection)
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
        assert await read_with_fallback(pair, connection, "select a from failing") == 1
        assert await fetch(connection, "select count(*) from audit") == 1
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_resume()")
        await wait_for_standby_read(pair, connection)
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
        await connection.execute("set holdfast.route = 'primary'")
        await fetch(connection, "select a from plain")
        await connection.execute("set holdfast.route = 'auto'")
        assert await fetch(connection, "select count(*) from audit") == 2
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_resume()")


async def test_large_results_and_mid_result_errors_are_forwarded(pair: Pair) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        before = pair.proxy.replicas.counters.on_standbys
        cursor = await connection.execute("select repeat('x', 300000), n from generate_series(1, 30) as many(n)")
        assert [row[1] for row in await cursor.fetchall()] == list(range(1, 31))
        assert pair.proxy.replicas.counters.on_standbys == before + 1
        many = "from generate_series(1, 3000) as many(n)"
        with pytest.raises(psycopg.errors.DivisionByZero):
            await connection.execute(f"select repeat('x', 1000), 1 / (2000 - n) {many}".encode())
        assert await fetch(connection, "select 1") == 1


async def test_standby_connection_is_reusable_after_client_backpressure(pair: Pair) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        for _ in range(3):
            assert len(await read_on_standby(pair, connection, "select repeat('x', 5000000)")) == 5_000_000
            assert await read_on_standby(pair, connection, "select balance from ledger") == 0


async def test_standby_loss_is_invisible_to_client(pair: Pair) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        slow = "select count(*) from generate_series(1, 3000000) as many(n)"
        reading = asyncio.create_task(fetch(connection, slow))
        await until(lambda: bool(get_replica(pair).active_reads))
        await asyncio.to_thread(pair.n2.kill)
        assert await reading == 3_000_000
        assert await read_and_locate(pair, connection, "select balance from ledger") == (0, False)


async def test_read_blocked_by_stalled_replay_moves_to_primary(pair: Pair) -> None:
    policy = Policy(max_read_lag_ms=300, standby_readmit_delay_ms=100)
    await pair.cluster.dcs.put(DcsKeys("main").policy, policy.to_json())
    locked = "select exists (select from pg_locks where mode = 'AccessExclusiveLock' and relation::regclass::text = "
    async with await pair.cluster.connect(options=AUTO) as reader, await pair.cluster.connect() as writer:
        await writer.execute("create table flushed as select 1 as a")
        await wait_for_standby_read(pair, reader)
        async with writer.transaction():
            await writer.execute("lock table ledger in access exclusive mode")
            await asyncio.to_thread(pair.n1.query, "update flushed set a = 2", "app")
            await until(lambda: asyncio.to_thread(lambda: bool(pair.n2.query(f"{locked}'ledger')", "app")[0][0])))
            await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
            read_count = get_replica(pair).reads_served
            reading = asyncio.create_task(fetch(reader, "select balance from ledger"))
            await until(lambda: bool(get_replica(pair).active_reads))
        await writer.execute("update ledger set balance = 6")
        assert await reading == 6
        assert get_replica(pair).reads_served == read_count
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_resume()")


async def test_reads_continue_without_primary(pair: Pair) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        await asyncio.to_thread(pair.n1.kill)
        assert await read_on_standby(pair, connection, "select balance from ledger") == 0
        writing = asyncio.create_task(connection.execute("update ledger set balance = 4"))
        await pair.cluster.open_epoch()
        await until(lambda: pair.held() == 1)
        await pair.promote()
        await writing
        assert await fetch(connection, "select balance from ledger") == 4


async def test_session_can_change_route_at_any_time(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        for _ in range(2):
            assert not (await read_and_locate(pair, connection, "select 1"))[1]
        await connection.execute("set holdfast.route = auto")
        (proxy_session,) = pair.proxy._sessions.values()
        assert proxy_session.read_router is not None
        await wait_for_standby_read(pair, connection)
        await connection.execute("begin")
        await connection.execute("set holdfast.route = 'primary'")
        await connection.execute("rollback")
        await wait_for_standby_read(pair, connection)
        await connection.execute("set holdfast.route = 'primary'")
        await asyncio.sleep(0.05)  # enough time for the standby to catch up
        assert await read_and_locate(pair, connection, "select balance from ledger") == (0, False)


async def test_route_overrides_select_by_user_and_database(pair: Pair) -> None:
    policy = Policy(route_overrides={f"{USER}@app": ReadRoute.AUTO})
    await pair.cluster.dcs.put(DcsKeys("main").policy, policy.to_json())
    await until(lambda: pair.proxy.routing.policy == policy)
    async with await pair.cluster.connect() as connection:
        await wait_for_standby_read(pair, connection)
    async with await pair.cluster.connect(options="-c holdfast.route=primary") as connection:
        assert not (await read_and_locate(pair, connection, "select 1"))[1]


async def test_lagging_standby_is_excluded_and_readmitted(pair: Pair) -> None:
    """Sessions on the read-only port use the primary in the meantime."""
    policy = Policy(max_read_lag_ms=300, standby_readmit_delay_ms=100)
    await pair.cluster.dcs.put(DcsKeys("main").policy, policy.to_json())
    async with await pair.cluster.connect(read=True) as reader, await pair.cluster.connect() as writer:
        assert await fetch(reader, SERVER_PORT) == pair.n2.port
        await until(lambda: bool(pair.proxy.replicas._members) and get_replica(pair).lag_state.is_eligible)
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
        await writer.execute("update ledger set balance = 9")
        await until(lambda: not get_replica(pair).lag_state.is_eligible)
        assert await fetch(reader, SERVER_PORT) == pair.n1.port
        assert await fetch(reader, "select balance from ledger") == 9
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            await reader.execute("update ledger set balance = 1")
        async with await pair.cluster.connect(read=True) as late:
            assert await fetch(late, SERVER_PORT) == pair.n1.port
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_resume()")
        await until(lambda: get_replica(pair).lag_state.is_eligible)
        assert await fetch(reader, SERVER_PORT) == pair.n2.port
        status = pair.proxy.status()["reads"]
        assert isinstance(status, dict)
        assert status["standbys"][0]["exclusions"] == 1


@pytest.mark.parametrize("state", ["down", "shutting down"])
async def test_lagging_standby_serves_the_read_only_port_without_the_primary(pair: Pair, state: str) -> None:
    await pair.cluster.dcs.put(DcsKeys("main").policy, Policy(max_read_lag_ms=300).to_json())
    async with await pair.cluster.connect(read=True) as reader:
        assert await fetch(reader, SERVER_PORT) == pair.n2.port
        await until(lambda: bool(pair.proxy.replicas._members) and get_replica(pair).lag_state.is_eligible)
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
        await asyncio.to_thread(pair.n1.query, "update ledger set balance = 9", "app")
        await until(lambda: not get_replica(pair).lag_state.is_eligible)
        with pair.n1.session("app"):  # a smart shutdown waits for it, and rejects logins meanwhile
            if state == "down":
                await asyncio.to_thread(pair.n1.kill)
            else:
                await asyncio.to_thread(pair.n1.begin_smart_shutdown)
            assert await asyncio.wait_for(fetch(reader, SERVER_PORT), 60) == pair.n2.port


@pytest.mark.parametrize("bytes_written", [10, 20_000])
@pytest.mark.extended
async def test_unflushed_wal_of_open_transaction_does_not_exclude_standby(pair: Pair, bytes_written: int) -> None:
    """The WAL is unflushed, or flushed to the middle of a record. Real lag must still exclude the standby."""
    replicas = pair.proxy.replicas
    policy = Policy(max_read_lag_ms=300, standby_readmit_delay_ms=100)
    await pair.cluster.dcs.put(DcsKeys("main").policy, policy.to_json())
    async with await pair.cluster.connect(read=True) as reader, await pair.cluster.connect() as writer:
        await until(lambda: bool(replicas._members) and get_replica(pair).lag_state.is_eligible)
        await asyncio.to_thread(
            pair.n1.query,
            "alter table ledger add noted text; alter table ledger alter noted set storage external",
            "app",
        )
        await asyncio.to_thread(pair.n1.query, "checkpoint")
        await writer.execute("begin")
        await writer.execute("insert into ledger select 3, 0, repeat('x', %s)", (bytes_written,))
        sql = "select pg_current_wal_insert_lsn() - pg_current_wal_flush_lsn() between 1 and 8192"
        await asyncio.to_thread(pair.n1.wait_for, sql)
        samples = replicas.counters.samples
        await until(lambda: replicas.counters.samples > samples + 12)
        assert get_replica(pair).lag_state.exclusion_count == 0
        assert await fetch(reader, SERVER_PORT) == pair.n2.port
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
        async with await pair.cluster.connect() as other:
            await other.execute("update ledger set balance = 9")
        await until(lambda: not get_replica(pair).lag_state.is_eligible)
        assert await fetch(reader, SERVER_PORT) == pair.n1.port
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_resume()")
        await until(lambda: get_replica(pair).lag_state.is_eligible)


async def test_token_at_segment_boundary_is_satisfied_by_standby(pair: Pair) -> None:
    """The primary's insert position is already past the header of the next segment."""
    counters = pair.proxy.replicas.counters
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        await connection.execute("update ledger set balance = 3")
        await asyncio.to_thread(pair.n1.query, "select pg_switch_wal()")
        await connection.execute(f"set holdfast.wait_for = '{await fetch(connection, 'show holdfast.lsn')}'")
        assert await read_on_standby(pair, connection, "select balance from ledger") == 3
        assert counters.wait_timeouts == 0


async def test_read_only_sessions_are_balanced_across_standbys(pair: Pair, make_server: Any) -> None:
    n3: Server = await asyncio.to_thread(make_server, "n3", pair.n1)
    sql = "select count(*) = 2 from pg_stat_replication where state = 'streaming'"
    await asyncio.to_thread(pair.n1.wait_for, sql)
    await pair.cluster.record(n3, NodeState.STANDBY, 1)
    await until(lambda: len(pair.proxy.routing.list_standbys()) == 2)
    ports, connections = [], []
    try:
        for _ in range(6):
            connections.append(await pair.cluster.connect(read=True))
            ports.append(await fetch(connections[-1], SERVER_PORT))
    finally:
        for connection in connections:
            await connection.close()
    assert sorted(ports) == sorted([pair.n2.port, n3.port] * 3)


async def test_positions_are_not_sampled_without_standby_reads(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await connection.execute("update ledger set balance = 0")
        assert next(iter(pair.proxy._sessions.values())).read_router is None
    assert pair.proxy.replicas.counters.samples == 0
    assert pair.proxy.endpoints[EndpointKind.READ].replicas is pair.proxy.endpoints[EndpointKind.WRITE].replicas


async def test_unnamed_statement_parsed_on_standby_works_on_primary(pair: Pair) -> None:
    """The first batch runs on the standby. A later transaction sends Bind and Execute without Parse."""
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        counters = pair.proxy.replicas.counters
        before = counters.on_standbys
        sock = socket.socket(fileno=connection.pgconn.socket)
        try:
            parse = _message(b"P", b"\0select balance + 40 from ledger\0\0\0")
            run = _message(b"B", bytes(8)) + _message(b"E", bytes(5)) + _message(b"S")
            while counters.on_standbys == before:
                assert b"40" in await asyncio.to_thread(_ask, sock, parse + run)
            begin = _message(b"P", b"b\0begin\0\0\0") + _message(b"B", b"\0b\0" + bytes(6)) + _message(b"E", bytes(5))
            await asyncio.to_thread(_ask, sock, begin + _message(b"S"))
            assert b"40" in await asyncio.to_thread(_ask, sock, run)
            assert counters.on_standbys == before + 1
        finally:
            sock.detach()


def _message(kind: bytes, body: bytes = b"") -> bytes:
    return kind + (len(body) + 4).to_bytes(4, "big") + body


def _ask(sock: socket.socket, data: bytes) -> bytes:
    """Send a batch and return the response up to ReadyForQuery."""
    sock.setblocking(True)
    sock.sendall(data)
    got = b""
    while got[-6:-1] != b"Z\0\0\0\x05":
        more = sock.recv(65536)
        assert more
        got += more
    return got


async def test_read_only_functions_are_immutable_or_stable(pair: Pair) -> None:
    """Check every overload in pg_catalog."""
    sql = (
        "select coalesce(string_agg(distinct proname, ' '), '') from pg_proc "
        f"where proname = any('{{{','.join(sorted(READ_ONLY_FUNCTIONS))}}}') "
        "and pronamespace = 'pg_catalog'::regnamespace "
        "and provolatile not in ('i', 's')"
    )
    assert await asyncio.to_thread(pair.n1.query, sql, "app") in ("", [("",)], [""])


async def test_settings_applied_before_failed_read_do_not_leak(pair: Pair) -> None:
    async with await pair.cluster.connect(options=AUTO) as one, await pair.cluster.connect(options=AUTO) as two:
        await one.execute(PRIMARY_ONLY)
        await one.execute("set datestyle = 'German'")
        for connection, expected in ((one, "01.02.2030"), (two, "2030-02-01")):
            assert await read_on_standby(pair, connection, "select date '2030-02-01'::text") == expected
        assert (
            await read_with_fallback(pair, one, "select (date '2030-01-29' + a)::text from primary_only")
            == "01.02.2030"
        )
        for connection, expected in ((two, "2030-02-01"), (one, "01.02.2030"), (two, "2030-02-01")):
            assert await read_on_standby(pair, connection, "select date '2030-02-01'::text") == expected
