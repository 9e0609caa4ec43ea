"""The minimum times for shedding and the ramp after a failover, and classes that prefer standbys."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import psycopg
import pytest
from psycopg.errors import TooManyConnections

from holdfast.cluster.proxy_warnings import describe_restrictions
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_state import NO_QUORUM, DeposedLeader, NodeState
from holdfast.core.model.event import Event
from holdfast.core.model.ramp import RampAction, RampRequest
from holdfast.dcs.interface import WatchDisconnected
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.failover_progress import FailoverProgress
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast_lab.memory_dcs import DcsFault
from tests.support.proxy.cluster import KEYS, SURVIVABLE, Cluster, Pair, fetch, until
from tests.support.proxy.servers import Server
from tests.support.proxy.standby_reads import AUTO, Connection, both_pool_modes, pair, read_and_locate, read_on_standby

pytestmark = pytest.mark.live
__all__ = ["pair"]

Connect = Callable[..., Awaitable[Connection]]
BALANCE = "select balance from ledger"
DEPOSIT = "update ledger set balance = balance + 1"


@pytest.fixture
async def connect(cluster: Cluster) -> AsyncIterator[Connect]:
    """Set both minimum times, and provide connections, by default of the class ``background``."""
    classes = {"background": {"application_names": ["job"]}}
    await cluster.change_policy(shed_min_duration_s=300, ramp_min_duration_s=900, classes=classes)
    async with AsyncExitStack() as stack:

        async def open_connection(name: str = "job", options: str = SURVIVABLE) -> Connection:
            connection = await cluster.connect(application_name=name, options=options)
            stack.push_async_callback(connection.close)
            return connection

        yield open_connection


def get_admission(cluster: Cluster) -> Admission:
    assert cluster.proxy is not None
    return cluster.proxy.endpoints[EndpointKind.WRITE].admission


async def start(cluster: Cluster, server: Server, pooling: str = "session") -> Admission:
    await cluster.serve(server, 1)
    await cluster.start(pool_mode=pooling)
    await until(lambda: get_admission(cluster).epoch == 1)
    return get_admission(cluster)


async def publish_promotion(cluster: Cluster, *, is_failover: bool) -> None:
    """Publish the next epoch without promoting a server."""
    assert cluster.state is not None
    leader = cluster.state.committed.leader
    state = cluster.state.open_epoch().with_leader(leader, NO_QUORUM)
    await cluster.write(replace(state, deposed_leaders=(DeposedLeader("n3", state.epoch),) if is_failover else ()))
    await until(lambda: get_admission(cluster).epoch == state.epoch)


@both_pool_modes
async def test_failover_sheds_background_work_until_the_operator_ends_it(
    pair: Pair, connect: Connect, pooling: str
) -> None:
    await pair.cluster.change_policy(stale_cache_mib=1)
    job = await connect()
    script = await connect(options="")
    shop = await connect("shop")
    stale = f"/* holdfast: stale=300 */ {BALANCE}"
    assert await fetch(job, stale) == 0
    await script.execute(BALANCE)
    await pair.lose_primary()
    held = asyncio.create_task(script.execute(DEPOSIT))
    await pair.wait_until_held(1)
    await pair.promote()
    with pytest.raises(TooManyConnections, match="shed after a failover"):
        await held
    assert script.closed
    await shop.execute(DEPOSIT)
    assert await fetch(job, stale) == 0
    for sql in ("", "set work_mem = '5MB'", "show work_mem", "rollback", "end"):
        await job.execute(sql.encode())
    for sql in (DEPOSIT, f"set jit = off; {DEPOSIT}", "begin"):
        with pytest.raises(TooManyConnections):
            await job.execute(sql.encode())
    with pytest.raises(psycopg.errors.InFailedSqlTransaction):
        await job.execute(DEPOSIT)
    await job.execute("rollback")
    with pytest.raises(TooManyConnections):
        await fetch(shop, "/* holdfast: class=background */ select %s::int", 1)
    assert await fetch(shop, BALANCE) == 1
    shed, ramp = (f.message for f in describe_restrictions(pair.proxy.status()) if f.code == "admission_limited")
    assert shed.endswith("of at least 5 min 0 s; 6 rejected")
    assert "of at least 15 min" in ramp
    await pair.cluster.dcs.put(KEYS.ramp_request, RampRequest(2, RampAction.END).to_json())
    await until(lambda: get_admission(pair.cluster).limit is None)
    assert await fetch(job, stale) == 1


@both_pool_modes
async def test_sessions_that_join_a_shed_class_can_release_their_locks(
    cluster: Cluster, shared_primary: Server, connect: Connect, pooling: str
) -> None:
    admission = await start(cluster, shared_primary, pooling)
    admission.on_failover(FailoverProgress(1))
    in_block, locker, idle = [await connect("etl") for _ in range(3)]
    await in_block.execute("begin")
    await locker.execute("select pg_advisory_lock(81)")
    for _ in range(3):  # enter the fast path
        await idle.execute("select 1")
    await cluster.change_policy(classes={"background": {"application_names": ["etl"]}})
    assert await fetch(locker, "select pg_advisory_unlock(81)")
    assert await fetch(in_block, "select 1") == 1
    await in_block.execute("commit")
    for connection in (in_block, idle):
        with pytest.raises(TooManyConnections):
            await connection.execute("select 1")
    await cluster.change_policy(shed_min_duration_s=1)
    await until(lambda: not admission.shedding.classes)
    await cluster.change_policy(shed_min_duration_s=300)
    assert await fetch(idle, "select 1") == 1


@pytest.mark.usefixtures("connect")
async def test_only_failovers_start_the_times_and_a_restart_continues_them(
    cluster: Cluster, shared_primary: Server
) -> None:
    admission = await start(cluster, shared_primary)
    await publish_promotion(cluster, is_failover=False)
    assert (admission.status()["shed"], admission.status()["ramp"]) == (None, None)
    await publish_promotion(cluster, is_failover=True)
    first_ends_ms = admission.shedding.ends_ms
    await publish_promotion(cluster, is_failover=True)
    ends_ms = admission.shedding.ends_ms
    assert ends_ms > first_ends_ms
    ramp = admission.ramp
    await publish_promotion(cluster, is_failover=False)
    assert (admission.shedding.ends_ms, admission.ramp) == (ends_ms, ramp)
    await cluster.dcs.append_event(Event(1000 * (time.time() - 230), "n1", "epoch.serving", 4))
    for is_ended in (False, True):
        assert cluster.proxy is not None
        await cluster.proxy.stop()
        if is_ended:
            await cluster.dcs.put(KEYS.ramp_request, RampRequest(5, RampAction.END).to_json())
        await cluster.start()
        await until(lambda: get_admission(cluster).failover_epoch == 4)
        admission = get_admission(cluster)
        assert (admission.shedding.classes, admission.limit) == (((), None) if is_ended else (("background",), 16))


@pytest.mark.usefixtures("connect")
async def test_proxy_that_was_cut_off_does_not_shed_for_an_old_failover(
    cluster: Cluster, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ProxyTimeouts, "late_failover_ms", 300)
    admission = await start(cluster, shared_primary)
    assert cluster.proxy is not None
    routing = cluster.proxy.routing
    routing.apply(WatchDisconnected("partition"))
    await until(lambda: (routing.dcs_outage_ms or 0) > 300)
    await cluster.dcs.append_event(Event(1000 * (time.time() - 500), "n1", "epoch.serving", 2))
    await publish_promotion(cluster, is_failover=True)
    await until(lambda: admission.failover_epoch == 2)
    assert (admission.shedding.classes, admission.limit) == ((), 32)


async def test_transactions_that_wait_for_a_queued_statement_do_not_block_the_ramp(
    cluster: Cluster, shared_primary: Server, connect: Connect
) -> None:
    admission = await start(cluster, shared_primary)
    inner, *outer = [await connect("shop") for _ in range(17)]
    for connection in outer:
        await connection.execute("begin")
    admission.on_failover(FailoverProgress(1))
    assert await fetch(inner, "select 1") == 1
    assert admission.limiter.queued_total == 1
    for connection in outer:
        await connection.execute("commit")
    await until(lambda: admission.limiter.limit == 9)


@both_pool_modes
async def test_class_reads_current_data_from_a_standby_also_while_it_is_shed(
    pair: Pair, connect: Connect, pooling: str
) -> None:
    cluster = pair.cluster
    await cluster.change_policy(classes={"background": {"prefer_standbys": True}}, read_wait_timeout_ms=30_000)
    job = await connect()
    shop = await connect("shop")
    located = []
    for balance in range(1, 11):  # psycopg prepares the statement on its way
        await shop.execute(DEPOSIT)
        value, was_standby = await read_and_locate(pair, job, BALANCE)
        assert value == balance
        located.append(was_standby)
    assert sum(located) >= 8  # the primary answers if a background process has left unflushed WAL
    opted_out = await connect(options="-c holdfast.route=primary")
    for connection in (shop, opted_out):
        assert await read_and_locate(pair, connection, BALANCE) == (10, False)

    # Only a session that has chosen route=auto receives older data.
    tolerant = await connect(options=AUTO)
    await shop.execute("update ledger set balance = 10")
    assert await read_on_standby(pair, tolerant, BALANCE) == 10
    await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
    await asyncio.to_thread(pair.n2.wait_for, "select pg_get_wal_replay_pause_state() = 'paused'")
    await cluster.change_policy(read_wait_timeout_ms=100)
    await shop.execute(DEPOSIT)
    assert await read_and_locate(pair, job, BALANCE) == (11, False)
    await job.execute("begin read only")
    assert await fetch(job, BALANCE) == 11
    await job.execute("commit")
    assert await read_and_locate(pair, tolerant, BALANCE) == (10, True)
    await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_resume()")

    await cluster.change_policy(read_wait_timeout_ms=3000)
    get_admission(cluster).on_failover(FailoverProgress(1))
    async with shop.transaction(force_rollback=True):  # its WAL is not flushed, so no standby can catch up
        await shop.execute(DEPOSIT)
        assert await fetch(job, BALANCE) == 11
    await shop.execute(DEPOSIT)
    await job.execute("begin read only")
    assert await fetch(job, "select balance from ledger where pg_is_in_recovery()") == 12
    await job.execute("commit")
    job.prepare_threshold = 0
    assert await read_on_standby(pair, job, "select balance + %s from ledger", 1) == 13
    with pytest.raises(psycopg.errors.DivisionByZero):
        await job.execute("select balance / 0 from ledger")
    with pytest.raises(TooManyConnections):
        await job.execute(DEPOSIT)
    await cluster.record(pair.n2, NodeState.STOPPED, 1)
    await cluster.change_policy(classes={"background": {"queue_timeout_ms": 100}}, read_wait_timeout_ms=100)
    for sql in (BALANCE, "begin read only"):
        with pytest.raises(TooManyConnections):
            await job.execute(sql.encode(), prepare=False)


async def connect_reader(pair: Pair, connect: Connect) -> Connection:
    await pair.cluster.change_policy(classes={"background": {"prefer_standbys": True}})
    job = await connect()
    await (await connect("shop")).execute("update ledger set balance = 0")  # flushes the WAL
    await read_on_standby(pair, job, BALANCE)
    return job


async def begin_on_standby(pair: Pair, job: Connection, begin: bytes = b"begin read only") -> None:
    counters = pair.proxy.replicas.counters
    before = counters.on_standbys
    while counters.on_standbys == before:
        await job.execute("rollback")
        await job.execute(begin)


@asynccontextmanager
async def pause_replay(pair: Pair) -> AsyncIterator[None]:
    await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
    await asyncio.to_thread(pair.n2.wait_for, "select pg_get_wal_replay_pause_state() = 'paused'")
    yield
    await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_resume()")


async def start_waiting_read(pair: Pair, job: Connection) -> asyncio.Task[object]:
    read = asyncio.create_task(fetch(job, "select balance + %s from ledger", 0))
    await until(lambda: read.done() or bool(pair.proxy.replicas._sample_waiters))
    return read


@both_pool_modes
async def test_transaction_on_a_standby_sees_the_commits_that_it_would_see_on_the_primary(
    pair: Pair, connect: Connect, pooling: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = await connect_reader(pair, connect)
    shop = await connect("shop")
    on_primary = await connect("shop")
    for begin in (b"begin isolation level repeatable read read only", b"begin read only"):
        await begin_on_standby(pair, job, begin)
        await on_primary.execute(begin)
        for has_snapshot in (False, b"repeatable" in begin):
            async with pause_replay(pair):
                await shop.execute(DEPOSIT)
                read = await start_waiting_read(pair, job)
                assert read.done() == has_snapshot
            assert await read == await fetch(on_primary, BALANCE)
        await on_primary.execute("commit")
    async with job.pipeline():
        cursors = [await job.execute(BALANCE) for _ in range(3)]
    assert [await cursor.fetchall() for cursor in cursors] == [[(4,)]] * 3
    async with shop.transaction(force_rollback=True):  # leaves WAL that is not flushed
        await shop.execute(DEPOSIT)
        assert await fetch(job, BALANCE) == 4

    await job.execute("savepoint s")
    async with pause_replay(pair):
        await shop.execute(DEPOSIT)
        read = await start_waiting_read(pair, job)
        await job.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await read
        with monkeypatch.context() as patch:
            patch.setattr(ProxyTimeouts, "standby_statement_wait_ms", 50)
            for is_prepared in (False, True):
                await job.execute("rollback to s")
                with pytest.raises(psycopg.errors.SerializationFailure):
                    await job.execute(BALANCE, prepare=is_prepared)
        await job.execute("rollback")

    await begin_on_standby(pair, job)
    assert await fetch(job, BALANCE) == 5
    await pair.lose_primary()
    read = await start_waiting_read(pair, job)
    await pair.promote()
    assert await read == 5
    await job.execute("commit")


async def test_read_that_a_failover_has_held_does_not_reach_the_new_primary(pair: Pair, connect: Connect) -> None:
    job = await connect_reader(pair, connect)
    await pair.lose_primary()
    held = asyncio.create_task(job.execute(BALANCE, prepare=False))
    await pair.wait_until_held(1)
    await pair.promote()
    with pytest.raises(TooManyConnections):
        await held


async def test_standby_is_not_current_while_a_newer_primary_may_exist(pair: Pair, connect: Connect) -> None:
    await pair.proxy.stop()
    pair.proxy = await pair.cluster.start(proxy_lease_s=1)
    job = await connect_reader(pair, connect)
    pair.cluster.dcs.set_fault(DcsFault.REFUSED)
    await until(pair.proxy.endpoints[EndpointKind.WRITE].is_lease_expired)
    read = asyncio.create_task(job.execute(BALANCE, prepare=False))
    await until(lambda: read.done() or bool(pair.proxy.status()["held"]["write"]))
    pair.cluster.dcs.set_fault(DcsFault.NONE)
    assert not read.done()
    await read


async def test_view_that_tests_an_advisory_lock_is_read_on_the_primary(pair: Pair, connect: Connect) -> None:
    shop = await connect("shop")
    await shop.execute("create view is_free as select pg_try_advisory_xact_lock(82)")
    await shop.execute("select pg_advisory_lock(82)")
    job = await connect_reader(pair, connect)
    for _ in range(3):
        assert await fetch(job, "table is_free") is False


async def test_session_survives_a_shed_batch_that_begins_with_close(
    cluster: Cluster, shared_primary: Server, connect: Connect
) -> None:
    admission = await start(cluster, shared_primary)
    job = await connect()
    admission.on_failover(FailoverProgress(1))
    connection = job.pgconn
    connection.enter_pipeline_mode()
    connection.send_close_prepared(b"unused")
    connection.send_query_params(b"select 1", [])
    connection.pipeline_sync()

    def has_result() -> bool:
        connection.consume_input()
        return not connection.is_busy()

    await until(has_result)
    result = connection.get_result()
    assert result is not None
    assert result.error_message.startswith(b"ERROR:  work of class background is shed")
