"""Errors that clients receive when their server connection is lost."""

import asyncio
from typing import Any

import psycopg
import pytest
from psycopg.generators import execute
from psycopg.pq import DiagnosticField, TransactionStatus

from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.support.proxy.cluster import SURVIVABLE, Cluster, Pair, fetch, until, wait_until_active
from tests.support.proxy.fixtures import with_oldest_and_newest
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


async def test_loss_during_statement_reports_unknown_outcome(pair: Pair) -> None:
    query = "select pg_sleep(60)"
    async with await pair.cluster.connect(options=SURVIVABLE) as connection:
        running = asyncio.create_task(connection.execute(query))
        await wait_until_active(pair.n1, query)
        await pair.lose_primary()
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown) as caught:
            await running
        assert caught.value.diag.message_hint
        after = asyncio.create_task(fetch(connection, "select 42"))
        await pair.promote()
        assert await after == 42


async def test_loss_during_result_reports_error_after_received_rows(pair: Pair) -> None:
    query = b"select n, pg_sleep(case when n = 5000 then 60 else 0 end) from generate_series(1, 6000) n"
    async with await pair.cluster.connect(options=SURVIVABLE) as connection:
        connection.pgconn.send_query(query)
        connection.pgconn.set_single_row_mode()
        results: list[psycopg.pq.abc.PGresult] = []
        loop = asyncio.get_running_loop()
        readable = asyncio.Event()
        loop.add_reader(connection.pgconn.socket, readable.set)
        killed = False
        while True:
            while not connection.pgconn.is_busy():
                result = connection.pgconn.get_result()
                if result is None:
                    break
                results.append(result)
            else:
                if len(results) > 10 and not killed:
                    killed = True
                    await pair.lose_primary()
                readable.clear()
                await readable.wait()
                connection.pgconn.consume_input()
                continue
            break
        loop.remove_reader(connection.pgconn.socket)
        assert results[-1].error_field(psycopg.pq.DiagnosticField.SQLSTATE) == b"08007"
        assert 10 < len(results) < 6000
        await pair.promote()
        assert await fetch(connection, "select 1") == 1


async def test_open_transaction_is_lost(pair: Pair) -> None:
    async with await pair.cluster.connect(options=SURVIVABLE) as connection:
        await connection.execute("begin")
        await connection.execute("update ledger set balance = 7")
        await pair.fail_over()
        with pytest.raises(psycopg.errors.AdminShutdown, match="the transaction was not committed"):
            await connection.execute("update ledger set balance = 8")
        with pytest.raises(psycopg.errors.InFailedSqlTransaction):
            await connection.execute("update ledger set balance = 9")
        cursor = await connection.execute("commit")
        assert cursor.statusmessage == "ROLLBACK"
        assert await fetch(connection, "select balance from ledger") == 0


async def test_commit_of_lost_transaction_fails(pair: Pair) -> None:
    simple, drivers = await pair.cluster.connect(options=SURVIVABLE), await pair.cluster.connect(options=SURVIVABLE)
    rolled_back = await pair.cluster.connect(options=SURVIVABLE)
    for connection in (simple, drivers, rolled_back):
        await connection.execute("begin")
        await connection.execute("select count(*) from ledger")
    await pair.fail_over()
    with pytest.raises(psycopg.errors.AdminShutdown):
        await simple.execute("commit")
    with pytest.raises(psycopg.errors.AdminShutdown):
        await drivers.execute("commit", prepare=True)
    # Only the Parse was sent. As on PostgreSQL, its failure does not end the block.
    assert drivers.info.transaction_status == TransactionStatus.INERROR
    await drivers.execute("rollback")
    await rolled_back.execute("rollback")
    for connection in (simple, drivers, rolled_back):
        assert connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
        assert await fetch(connection, "select 1") == 1
        await connection.close()


@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_extended_rollback_of_lost_transaction_succeeds_but_commit_fails(
    cluster: Cluster, shared_primary: Server, pool_mode: str
) -> None:
    await cluster.serve(shared_primary, 1)
    counters = (await cluster.start(pool_mode=pool_mode)).endpoints[EndpointKind.WRITE].counters

    async def lose_server() -> None:
        before = counters.servers_lost
        sql = "select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'lost'"
        await asyncio.to_thread(shared_primary.query, sql + " and state like 'idle in transaction%'")
        await until(lambda: counters.servers_lost > before)

    async def call(method: str, *arguments: object) -> bytes | None:
        """Call a libpq function, and return the SQLSTATE of its result."""
        getattr(connection.pgconn, method)(*arguments)
        result: psycopg.pq.abc.PGresult = (await connection.wait(execute(connection.pgconn)))[0]
        return result.error_field(DiagnosticField.SQLSTATE)

    prepare = ("send_prepare", b"", b"rollback")
    scenarios: list[tuple[list[tuple[Any, ...]], bytes | None]] = [
        ([("send_query_params", b"rollback", [])], None),
        ([("send_query_prepared", b"earlier", [])], None),
        (
            [
                ("send_prepare", b"later", b"abort"),
                ("send_describe_prepared", b"later"),
                ("send_query_prepared", b"later", []),
            ],
            None,
        ),
        ([prepare, ("send_query", b"commit")], b"57P01"),
        ([prepare, ("send_query_params", b"commit", [])], b"57P01"),
        ([prepare, (), ("send_query", b"commit")], b"57P01"),  # () loses the second server too
    ]
    async with await cluster.connect(application_name="lost", options=SURVIVABLE) as connection:
        assert await call("send_prepare", b"earlier", b"rollback") is None
        for steps, sqlstate in scenarios:
            await connection.execute("begin")
            await lose_server()
            results = [await (call(*step) if step else lose_server()) for step in steps]
            assert results == [*[None] * (len(steps) - 1), sqlstate], steps
            assert connection.info.transaction_status == TransactionStatus.IDLE
            assert await fetch(connection, "select 1") == 1


async def test_loss_inside_transaction_reports_rollback(pair: Pair) -> None:
    query = "select pg_sleep(60)"
    async with await pair.cluster.connect(options=SURVIVABLE) as connection:
        await connection.execute("begin")
        running = asyncio.create_task(connection.execute(query))
        await wait_until_active(pair.n1, query)
        await pair.lose_primary()
        with pytest.raises(psycopg.errors.AdminShutdown):
            await running
        assert connection.info.transaction_status == psycopg.pq.TransactionStatus.INERROR
        await pair.promote()
        await connection.execute("rollback")
        assert await fetch(connection, "select 1") == 1


async def test_loss_during_pipeline_reports_unknown_outcome(pair: Pair) -> None:
    async with await pair.cluster.connect(options=SURVIVABLE) as connection:

        async def run_pipeline() -> None:
            async with connection.pipeline() as pipeline:
                await connection.execute("select 1")
                await connection.execute("select pg_sleep(60)")
                await connection.execute("select 2")
                await pipeline.sync()

        running = asyncio.create_task(run_pipeline())
        await wait_until_active(pair.n1, "select pg_sleep(60)")
        await pair.lose_primary()
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
            await running
        await pair.promote()
        assert await fetch(connection, "select 1") == 1


async def test_loss_during_copy_in_reports_unknown_outcome(pair: Pair) -> None:
    async with await pair.cluster.connect(options=SURVIVABLE) as connection:
        await connection.execute("create table t (n int)")

        async def run_copy() -> None:
            async with connection.cursor().copy("copy t from stdin") as copy:
                await copy.write(b"1\n" * 1000)
                await pair.lose_primary()
                await copy.write(b"2\n" * 1000)

        with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
            await run_copy()
        await pair.promote()
        assert await fetch(connection, "select count(*) from t") == 0


async def count_rows(server: Server, table: str) -> Any:
    return (await asyncio.to_thread(server.query, f"select count(*) from {table}"))[0][0]


@with_oldest_and_newest
async def test_canceled_synchronous_replication_wait_reports_unknown_outcome(pair: Pair) -> None:
    """PostgreSQL returns INSERT 0 1 with a warning, although the row exists only on the primary."""
    await pair.cluster.disable_commit_tracking()
    async with await pair.cluster.connect() as connection, await pair.cluster.connect() as extended:
        await connection.execute("create table t (n int)")
        await asyncio.to_thread(pair.n1.set_standby_names, "absent")
        waiting = "select count(*) = 1 from pg_stat_activity where wait_event = 'SyncRep'"
        for victim, values in ((connection, None), (extended, [])):
            running = asyncio.create_task(victim.execute("insert into t values (1)", values, prepare=values == []))
            await asyncio.to_thread(pair.n1.wait_for, waiting)
            await asyncio.to_thread(pair.n1.query, waiting.replace("count(*) = 1", "pg_cancel_backend(pid)"))
            with pytest.raises(psycopg.errors.TransactionResolutionUnknown) as caught:
                await running
            assert "synchronous replication" in (caught.value.diag.message_detail or "")
            assert victim.closed


@with_oldest_and_newest
async def test_waiting_commit_is_not_cancelled(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await connection.execute("create table t (n int)")
        await asyncio.to_thread(pair.n1.set_standby_names, "absent")
        await connection.execute("begin")
        await connection.execute("insert into t values (1)")
        running = asyncio.create_task(connection.execute("commit"))
        await asyncio.to_thread(
            pair.n1.wait_for, "select exists (select from pg_stat_activity where wait_event = 'SyncRep')"
        )
        await connection.cancel_safe()
        assert not running.done()
        await asyncio.to_thread(pair.n1.set_standby_names, None)
        cursor = await running
        assert cursor.statusmessage == "COMMIT"


async def test_failover_under_load_loses_no_acknowledged_write(pair: Pair) -> None:
    await pair.cluster.disable_commit_tracking()
    await asyncio.to_thread(pair.n1.set_standby_names, "n2")
    await asyncio.to_thread(pair.n1.wait_for, "select sync_state = 'sync' from pg_stat_replication")
    outcome: dict[int, str] = {}
    goal = asyncio.Event()

    async def write(connection: psycopg.AsyncConnection[Any], writer: int, prepared: bool) -> None:
        after_failover = 0
        number = writer * 1_000_000
        while after_failover < 20:
            number += 1
            try:
                await connection.execute("insert into written values (%s::int)", [number], prepare=prepared)
                outcome[number] = "acknowledged"
                after_failover += pair.proxy.routing.epoch == 2
            except psycopg.errors.TransactionResolutionUnknown:
                outcome[number] = "unknown"
            except psycopg.errors.AdminShutdown:  # the backend has noticed the crash before it read the statement
                outcome[number] = "not committed"
            if len(outcome) > 200:
                goal.set()

    connections = [await pair.cluster.connect(options=SURVIVABLE) for _ in range(8)]
    await connections[0].execute("create table written (n int)")
    tasks = [asyncio.create_task(write(c, n, bool(n % 2))) for n, c in enumerate(connections)]
    await goal.wait()
    await pair.fail_over()
    await asyncio.gather(*tasks)
    rows = [row[0] for row in pair.n2.query("select n from written", "app")]
    assert len(rows) == len(set(rows))
    acknowledged = {number for number, result in outcome.items() if result == "acknowledged"}
    assert acknowledged <= set(rows)
    assert set(rows) <= {number for number, result in outcome.items() if result != "not committed"}
    assert len(outcome) - len(acknowledged) <= 8
    for connection in connections:
        await connection.close()


async def test_pinned_session_reports_unknown_outcome_for_lost_write(pair: Pair) -> None:
    async with await pair.cluster.connect() as session:
        await session.execute("create temporary table mine ()")
        await asyncio.to_thread(pair.n1.set_standby_names, "absent")
        writing = asyncio.create_task(session.execute("insert into ledger values (7, 7)"))
        await until(lambda: bool(pair.n2.query("select 1 from ledger where account = 7", "app")))
        await pair.fail_over()
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown, match="cannot be moved"):
            await writing
