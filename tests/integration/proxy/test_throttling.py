"""Throttling in sessions. A table lock keeps the query running, and the test supplies the samples of the load."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any, Literal

import psycopg
import pytest

from holdfast.cluster.proxy_warnings import describe_restrictions
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.server_activity import ServerActivity, ThrottleReport
from holdfast.postgres.session import ClosableConnection
from holdfast.proxy.admission import budget, query_limit
from holdfast.proxy.admission import throttle as throttle_module
from holdfast.proxy.admission.throttle import Throttle
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.pool import requeue
from tests.integration.proxy.test_admission import Connection, set_policy
from tests.support.proxy.cluster import Cluster, fetch, until
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

POOL_SIZE = 5
SLOW = "select count(*) from throttled where note <> '{}'"
SUFFERING = ThrottleReport("other proxy", protected_weight=30, protected_per_s=100, service_ratio=0.1)


@dataclass
class Overload:
    """A proxy, and a direct connection that blocks `SLOW`."""

    cluster: Cluster
    throttle: Throttle
    blocker: Connection
    stack: AsyncExitStack
    tasks: list[asyncio.Task[Any]] = field(default_factory=list)

    async def connect(self) -> Connection:
        return await self.stack.enter_async_context(await self.cluster.connect())

    async def start(self, sql: str, *preamble: str) -> tuple[Connection, asyncio.Task[Any]]:
        connection = await self.connect()
        for statement in preamble:
            await connection.execute(statement.encode())
        self.tasks.append(asyncio.create_task(fetch(connection, sql)))
        return connection, self.tasks[-1]

    async def list_blocked(self) -> list[int]:
        cursor = await self.blocker.execute("select pid from pg_locks where not granted")
        return [pid for (pid,) in await cursor.fetchall()]

    async def wait_until_blocked(self, count: int) -> None:
        async def is_reached() -> bool:
            return len(await self.list_blocked()) == count

        await until(is_reached)

    async def sample_until(self, condition: Any, *reports: ThrottleReport) -> None:
        """Report the blocked backends as runnable on a server with one CPU, beside one that bypasses the proxy."""
        while not condition():
            self.throttle.update(ServerActivity(1, dict.fromkeys([0, *await self.list_blocked()], 1.0), reports))
            await asyncio.sleep(0.02)

    async def begin(self, *preamble: str) -> None:
        """Run the query in two sessions until it is throttled, and in a third, which takes the trial."""
        for word in ("one", "two"):
            await self.start(SLOW.format(word), *preamble)
        await self.wait_until_blocked(2)
        await self.sample_until(lambda: self.count("running") == 2)
        await self.start(SLOW.format("three"), *preamble)
        await self.wait_until_blocked(3)

    def count(self, key: Literal["running", "waiting", "limit"]) -> float:
        return sum(limit[key] for limit in self.throttle.status()["limits"])

    async def wait_until_queued(self, count: int) -> None:
        await until(lambda: self.count("waiting") == count)

    async def finish(self) -> list[Any]:
        await self.blocker.execute("commit")
        return await asyncio.gather(*self.tasks, return_exceptions=True)


@pytest.fixture(params=["session", "transaction"])
async def overload(
    cluster: Cluster, shared_primary: Server, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Overload]:
    # A slow machine must not lift a limit, and pauses would only slow down the tests.
    monkeypatch.setattr(query_limit, "UNNEEDED_MS", math.inf)
    monkeypatch.setattr(budget, "_ALONE_MS", math.inf)
    monkeypatch.setattr(ProxyTimeouts, "burst_wait_timeout_ms", 600_000)
    monkeypatch.setattr(Throttle, "forget_server", lambda *_: None)  # there is no agent
    monkeypatch.setattr(query_limit, "MAX_PAUSE_MS", 0.0)
    monkeypatch.setattr(ProxyTimeouts, "activity_timeout_ms", 600_000)
    monkeypatch.setattr(throttle_module, "_CONTROL_INTERVAL_MS", 200)
    monkeypatch.setattr(throttle_module, "_REQUEUE_AGE_MS", 0)
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode=request.param, default_pool_size=POOL_SIZE)
    await set_policy(cluster, commit_tracking=False)
    async with AsyncExitStack() as stack:
        direct = await ClosableConnection.connect(cluster.dsn(port=str(shared_primary.port)), autocommit=True)
        stack.push_async_callback(direct.close)
        await direct.execute("drop table if exists throttled, written")
        await direct.execute("create table throttled as select 'x' as note; create table written (id int)")
        await direct.execute("begin; lock table throttled")
        overload = Overload(cluster, proxy.endpoints[EndpointKind.WRITE].throttle, direct, stack)
        try:
            yield overload
        finally:
            await direct.close()
            for task in overload.tasks:
                task.cancel()
            await asyncio.gather(*overload.tasks, return_exceptions=True)


@pytest.mark.parametrize("preamble", [(), ("begin", "set local work_mem = '7MB'")], ids=["autocommit", "transaction"])
async def test_waiting_executions_leave_the_pool_to_other_statements(
    overload: Overload, preamble: tuple[str, ...]
) -> None:
    await overload.begin()
    waiting = []
    for number in range(2 * POOL_SIZE):
        waiting.append(await overload.start(SLOW.format(number), *preamble))
        await overload.wait_until_queued(number + 1)
    assert await fetch(await overload.connect(), "select 1") == 1
    assert len(await overload.list_blocked()) == 3
    assert overload.cluster.proxy is not None
    (line,) = (f.message for f in describe_restrictions(overload.cluster.proxy.status()) if "THROTTLED" in f.message)
    assert "(3 running, 10 waiting): it saturated a server" in line
    await overload.blocker.execute("commit")

    async def finish(connection: Connection, task: asyncio.Task[Any]) -> None:
        assert await task == 1
        assert await fetch(connection, "show work_mem") == ("7MB" if preamble else "4MB")
        await connection.execute("commit")

    await asyncio.gather(*(finish(*pair) for pair in waiting))
    await until(lambda: overload.count("running") == 0)


async def test_transaction_with_locks_waits_and_keeps_its_writes(overload: Overload) -> None:
    await overload.begin()
    _, earlier = await overload.start(SLOW.format("earlier"))
    await overload.wait_until_queued(1)
    writer, later = await overload.start(SLOW.format("later"), "begin", "insert into written values (1)")
    await overload.wait_until_queued(2)
    await overload.blocker.execute("commit")
    assert await later == 1
    await writer.execute("commit")
    assert await earlier == await fetch(writer, "select count(*) from written") == 1


async def test_cancel_of_a_waiting_statement_fails_its_transaction(overload: Overload) -> None:
    await overload.begin()
    for preamble in ((), ("begin",), ("begin", "insert into written values (1)")):
        connection, task = await overload.start(SLOW.format("cancelled"), *preamble)
        await overload.wait_until_queued(1)
        await connection.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await task
        if preamble:
            assert (await connection.execute("commit")).statusmessage == "ROLLBACK"
        assert await fetch(connection, "select count(*) from written") == overload.count("waiting") == 0


async def test_full_queue_rejects_with_a_retry_delay(overload: Overload) -> None:
    await set_policy(overload.cluster, commit_tracking=False, classes={"normal": {"max_queue_length": 1}})
    await overload.begin()
    await overload.start(SLOW.format("queued"))
    await overload.wait_until_queued(1)
    connection, task = await overload.start(SLOW.format("rejected"))
    with pytest.raises(psycopg.errors.TooManyConnections, match="is throttled"):
        await task
    assert connection.closed
    connection, task = await overload.start(SLOW.format("rejected"), "set holdfast.survivable_errors = on", "begin")
    with pytest.raises(psycopg.errors.TooManyConnections, match=r"is throttled(.|\n)*retry_after_ms="):
        await task
    await connection.execute("rollback")
    assert await fetch(connection, "select 1") == 1


@pytest.mark.parametrize("preamble", [(), ("begin",)], ids=["autocommit", "transaction"])
async def test_running_reads_are_queued_again_when_another_proxy_suffers(
    overload: Overload, preamble: tuple[str, ...]
) -> None:
    await overload.begin(*preamble)
    await overload.sample_until(lambda: overload.throttle.requeued_count == 2, SUFFERING)
    await overload.wait_until_queued(2)
    await overload.wait_until_blocked(1)
    await set_policy(overload.cluster, commit_tracking=False, throttling="off")
    await overload.wait_until_blocked(3)
    assert await overload.finish() == [1, 1, 1]


async def test_running_read_with_a_lasting_effect_is_not_repeated(
    overload: Overload, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = []
    cancel = requeue._cancel

    async def observe(connection: Any, executions: Any) -> int:
        attempts.append(len(executions))
        return await cancel(connection, executions)

    monkeypatch.setattr(requeue, "_cancel", observe)
    view = "create or replace view emitting as select pg_logical_emit_message(false, 'test', '')"
    shared_primary.query(f"{view}; grant select on emitting to public", "app")
    for _ in range(3):
        await overload.start("select count(*) from emitting, throttled")
    await overload.wait_until_blocked(3)
    await overload.sample_until(lambda: attempts, SUFFERING)
    assert (sum(attempts), await overload.finish()) == (0, [1, 1, 1])
    shared_primary.query("drop view emitting", "app")


async def test_running_writes_are_never_cancelled(overload: Overload) -> None:
    for _ in range(3):
        await overload.start("insert into written select count(*) from throttled returning id")
    await overload.wait_until_blocked(3)
    await overload.sample_until(lambda: 0 < overload.count("limit") < 0.5, SUFFERING)
    assert (overload.throttle.requeued_count, await overload.finish()) == (0, [1, 1, 1])


async def test_long_statements_wait_only_while_there_is_other_work(
    overload: Overload, monkeypatch: pytest.MonkeyPatch
) -> None:
    report = "insert into written select count(*) from throttled returning id"
    for _ in range(3):
        await overload.start(report)
    await overload.wait_until_blocked(3)
    await overload.sample_until(lambda: overload.count("running") == 3, SUFFERING)
    monkeypatch.setattr(budget, "_ALONE_MS", 0)
    await overload.start(report)  # the trial
    await overload.start(report)
    await overload.wait_until_queued(1)
    previous = overload.throttle.report
    await overload.sample_until(lambda: overload.throttle.report is not previous, SUFFERING)
    assert overload.count("waiting") == 1

    await overload.sample_until(lambda: overload.count("waiting") == 0)

    await overload.wait_until_blocked(5)
    assert overload.throttle.has_limits
    assert await overload.finish() == [1] * 5


async def test_statements_that_all_differ_share_one_limit(overload: Overload, monkeypatch: pytest.MonkeyPatch) -> None:
    # An adjustment would find the statements alone, and rightly let as many run as have just completed.
    monkeypatch.setattr(throttle_module, "_CONTROL_INTERVAL_MS", math.inf)
    connections = [(await overload.start(f"select count(*) as c{n} from throttled"))[0] for n in range(4)]
    await overload.wait_until_blocked(4)
    await overload.sample_until(lambda: overload.count("running") == 4)
    assert [limit["query"] for limit in overload.throttle.status()["limits"]] == ["infrequent"]
    await overload.finish()
    await overload.blocker.execute("begin; lock table throttled")
    overload.tasks = [
        asyncio.create_task(fetch(c, f"select 1 as d{n} from throttled")) for n, c in enumerate(connections)
    ]
    await until(lambda: overload.count("waiting") >= 2)
    assert await fetch(await overload.connect(), "select 1 as unrelated") == 1
    assert await overload.finish() == [1] * 4


async def test_observe_mode_reports_the_query_and_delays_nothing(overload: Overload) -> None:
    await set_policy(overload.cluster, commit_tracking=False, throttling="observe")
    for number in range(3):
        await overload.start(SLOW.format(number))
    await overload.sample_until(lambda: overload.throttle.has_limits, SUFFERING)
    await overload.start(SLOW.format("next"))
    await overload.wait_until_blocked(4)
    (event,) = await overload.cluster.wait_for_events("throttle.started")
    assert "from throttled where note" in str(event.detail["subject"])
    assert (event.detail["mode"], overload.throttle.requeued_count) == ("observe", 0)


async def test_statement_that_keeps_deadlocking_runs_one_at_a_time(overload: Overload) -> None:
    failing = "do $$ begin perform from throttled; raise deadlock_detected; end $$"
    await overload.blocker.execute("commit")
    connection = await overload.connect()
    while not overload.throttle.has_limits:
        with pytest.raises(psycopg.errors.DeadlockDetected):
            await connection.execute(failing.encode())
    await overload.blocker.execute("begin; lock table throttled")
    for _ in range(3):
        await overload.start(failing)
    await overload.wait_until_queued(2)
    await overload.wait_until_blocked(1)
    assert all(isinstance(result, psycopg.errors.DeadlockDetected) for result in await overload.finish())


async def test_blocked_executions_of_a_deadlocking_statement_fail_as_deadlocks(overload: Overload) -> None:
    statement = "do $$ begin if {} then raise deadlock_detected; end if; perform from throttled; end $$"
    tasks = [(await overload.start(statement.format("0 = 1")))[1] for _ in range(3)]
    await overload.wait_until_blocked(3)
    connection = await overload.connect()
    while not overload.throttle.has_limits:
        with pytest.raises(psycopg.errors.DeadlockDetected):
            await connection.execute(statement.format("1 = 1").encode())
    await overload.sample_until(lambda: sum(task.done() for task in tasks) == 2, SUFFERING)
    errors = [task.exception() for task in tasks if task.done()]
    assert all(isinstance(e, psycopg.errors.DeadlockDetected) and "keep deadlocking" in str(e) for e in errors)
    await overload.wait_until_blocked(1)


async def test_open_transaction_needs_a_permit_for_each_execution(overload: Overload) -> None:
    await overload.begin("begin")
    assert await overload.finish() == [1, 1, 1]
    await until(lambda: overload.count("running") == 0)


async def test_query_in_one_batch_with_its_begin_is_recognized(overload: Overload) -> None:
    async def run_batch(connection: Connection) -> object:
        async with connection.pipeline():
            await connection.execute("begin")
            cursor = await connection.execute(SLOW.format("pipelined").encode())
        await connection.execute("commit")
        return await cursor.fetchone()

    overload.tasks = [asyncio.create_task(run_batch(await overload.connect())) for _ in range(3)]
    await overload.wait_until_blocked(3)
    await overload.sample_until(lambda: overload.count("running") == 3)
    assert await overload.finish() == [(1,)] * 3


async def test_cheap_transactions_with_the_same_first_statement_stop_waiting(overload: Overload) -> None:
    opening = "insert into written values (1)"
    await overload.begin()
    await overload.finish()
    connection = await overload.connect()
    for statement in [SLOW.format("x")] * 6 + ["select 1"] * 2:
        for sql in ("begin", opening, statement, "commit"):
            await connection.execute(sql.encode())
    await overload.blocker.execute("begin; lock table throttled")
    await overload.start(SLOW.format("running"))
    await overload.wait_until_blocked(1)
    for sql in ("begin", opening, "commit"):
        await connection.execute(sql.encode())


async def test_read_with_rows_in_the_server_buffer_is_queued_again_without_an_error(overload: Overload) -> None:
    await overload.blocker.execute("""
        commit;
        create or replace function throttled_count() returns bigint
            language plpgsql stable as 'begin return (select count(*) from throttled); end';
        create or replace view throttled_rows as select 7::bigint as n union all select throttled_count();
        commit; begin; lock table throttled
    """)
    for _ in range(3):
        await overload.start("select n from throttled_rows")
    await overload.wait_until_blocked(3)
    await overload.sample_until(lambda: overload.throttle.requeued_count == 2, SUFFERING)
    await overload.wait_until_queued(2)
    await set_policy(overload.cluster, commit_tracking=False, throttling="off")
    assert await overload.finish() == [7, 7, 7]


async def start_burst(overload: Overload, sql: str) -> None:
    """Fill the window of a server with one CPU, and start one more execution, which waits."""
    overload.throttle.update(ServerActivity(1, {}))
    for _ in range(3):
        await overload.start(sql)
    await overload.wait_until_blocked(3)
    await overload.start(sql)
    await until(lambda: bool(overload.throttle.bursts.waiting))


async def test_burst_of_expensive_writes_never_reaches_the_server_at_once(overload: Overload) -> None:
    sql = "insert into written select count(*) from throttled returning id"
    await start_burst(overload, sql)
    for _ in range(5):
        await overload.start(sql)
    await overload.sample_until(lambda: overload.count("waiting") == 5)
    await overload.wait_until_blocked(4)
    assert await overload.finish() == [1] * 9
    assert await fetch(overload.blocker, "select count(*) from written") == 9
    await until(lambda: overload.throttle.counter.running_count == 0)


async def test_burst_that_causes_no_load_is_sent_after_one_sample(overload: Overload) -> None:
    await start_burst(overload, SLOW.format("locked"))
    overload.throttle.update(ServerActivity(1, {}))
    await overload.wait_until_blocked(4)


async def test_burst_is_sent_if_the_agent_does_not_answer(overload: Overload, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ProxyTimeouts, "burst_wait_timeout_ms", 10)
    overload.throttle.update(ServerActivity(1, {}))
    for _ in range(4):
        await overload.start(SLOW.format("unknown"))
    await overload.wait_until_blocked(4)
    assert overload.throttle.bursts.wait_count == 1


@pytest.mark.parametrize("is_burst", [True, False], ids=["burst", "limit"])
async def test_one_cancel_ends_a_wait_and_keeps_the_savepoints(overload: Overload, is_burst: bool) -> None:
    connection = await overload.connect()
    await connection.execute("select pg_advisory_lock(5)")
    await connection.execute("begin; insert into written values (1); savepoint s; insert into written values (2)")
    await (start_burst(overload, SLOW.format("x")) if is_burst else overload.begin())
    task = asyncio.create_task(connection.execute(SLOW.format("x").encode(), binary=is_burst))  # covers both protocols
    await until(lambda: len(overload.throttle.bursts.list_sharing()) == 2 or overload.count("waiting") == 1)
    await connection.cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await task
    assert connection.info.transaction_status is psycopg.pq.TransactionStatus.INERROR
    await connection.execute("rollback to s; commit")
    await overload.finish()
    assert await fetch(connection, "select array_agg(id) from written") == [1]
    assert await fetch(connection, "select pg_advisory_unlock(5)")


async def test_cheap_executions_of_a_throttled_query_do_not_wait(overload: Overload) -> None:
    sql = "select query_to_xml('{}', true, true, '') is not null"
    cheap = await overload.connect()
    assert await fetch(cheap, sql.format("select 1"))
    for _ in range(2):
        await overload.start(sql.format("table throttled"))
    await overload.sample_until(lambda: overload.count("running") == 2)
    for _ in range(3):
        await overload.start(sql.format("table throttled"))
    await overload.wait_until_queued(2)

    async def run_cheap() -> None:
        for _ in range(20):
            assert await fetch(cheap, sql.format("select 1"))

    task = asyncio.create_task(run_cheap())
    await overload.sample_until(task.done)
    await task
    assert overload.count("waiting") == 2


async def test_wait_does_not_count_as_idle_in_transaction(overload: Overload) -> None:
    await overload.begin()
    preamble = "begin; insert into written values (1); set local idle_in_transaction_session_timeout = '1s'"
    _, task = await overload.start(SLOW.format("later"), preamble)
    await overload.wait_until_queued(1)
    await overload.blocker.execute("select pg_sleep(1.2)")
    await overload.blocker.execute("commit")
    assert await task == 1


async def test_burst_of_expensive_writes_that_all_differ_is_limited(overload: Overload) -> None:
    overload.throttle.update(ServerActivity(1, {}))
    for number in range(9):
        await overload.start(f"insert into written select count(*) as c{number} from throttled returning id")
        # While these wait for connections, the window is not full, and later ones would take the rest of the pool.
        await overload.wait_until_blocked(min(number + 1, 3))
    await until(lambda: overload.throttle.bursts.wait_count == 6)
    await overload.sample_until(lambda: overload.count("waiting") == 5)
    await overload.wait_until_blocked(4)
    assert await overload.finish() == [1] * 9


async def test_query_is_throttled_although_most_of_it_runs_through_other_proxies(overload: Overload) -> None:
    for number in range(2):
        await overload.start(SLOW.format(number))
    await overload.wait_until_blocked(2)
    loads = dict.fromkeys([*range(-38, 0), *await overload.list_blocked()], 1.0)

    def is_throttled() -> bool:
        overload.throttle.update(ServerActivity(16, loads, (ThrottleReport("other proxy", load=38),)))
        return overload.throttle.has_limits

    await until(is_throttled)
