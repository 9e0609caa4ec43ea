"""Admission control: limits, traffic classes, rejections, and the ramp after a promotion."""

import asyncio
import math
import os
import re
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import psycopg
import pytest

from holdfast.cluster.proxy_warnings import describe_restrictions
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.ramp import RULES, RampAction, RampRequest
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.limiter import LONG_RUNNING_MS, ConcurrencyLimiter
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.session.session import Session
from tests.support.proxy.cluster import KEYS, SURVIVABLE, Cluster, Pair, fetch, until, wait_until_active
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

Connection = psycopg.AsyncConnection[tuple[Any, ...]]


def admission(cluster: Cluster) -> Admission:
    assert cluster.proxy is not None
    return cluster.proxy.endpoints[EndpointKind.WRITE].admission


@pytest.fixture(params=["session", "transaction"])
async def running_cluster(cluster: Cluster, shared_primary: Server, request: pytest.FixtureRequest) -> Cluster:
    """Start a proxy in each pool mode. In transaction mode, sessions wait for admission without a task."""
    await cluster.serve(shared_primary, 1)
    await cluster.start(pool_mode=request.param)
    return cluster


async def set_policy(cluster: Cluster, *, long_ms: float = math.inf, **changes: Any) -> None:
    """Apply a policy. By default no statement counts as long-running, so a slow machine cannot free up slots."""
    admission(cluster).limiter.long_running_ms = long_ms
    policy = DEFAULT_POLICY.with_changes(changes)
    await cluster.dcs.put(KEYS.policy, policy.to_json())
    await until(lambda: cluster.proxy is not None and cluster.proxy.routing.policy == policy)


@asynccontextmanager
async def connections(
    cluster: Cluster, count: int, application_name: str = "app", options: str = ""
) -> AsyncIterator[list[Connection]]:
    made = [await cluster.connect(application_name=application_name, options=options) for _ in range(count)]
    try:
        yield made
    finally:
        for connection in made:
            await connection.close()


def waiting(cluster: Cluster) -> int:
    return admission(cluster).limiter.waiting


def in_flight(cluster: Cluster) -> int:
    return admission(cluster).limiter.in_flight


async def test_limit_holds_on_server_and_all_statements_complete(
    running_cluster: Cluster, shared_primary: Server
) -> None:
    await set_policy(running_cluster, max_concurrent_statements=2)
    active = "select count(*) from pg_stat_activity where state = 'active' and query like 'select pg_sleep(0.05)%'"
    async with connections(running_cluster, 12) as made:
        # Two transactions fill the limit, so that the others queue however slowly they arrive.
        for holder in made[:2]:
            await holder.execute("begin")
        tasks = [asyncio.create_task(c.execute("select pg_sleep(0.05)")) for c in made[2:]]
        await until(lambda: waiting(running_cluster) == 10)
        tasks += [asyncio.create_task(holder.execute("commit")) for holder in made[:2]]
        seen = []
        while not all(task.done() for task in tasks):
            ((count,),) = await asyncio.to_thread(shared_primary.query, active)
            seen.append(count)
        await asyncio.gather(*tasks)
        assert max(seen) <= 4  # pg_stat_activity is not an atomic snapshot
        assert in_flight(running_cluster) == waiting(running_cluster) == 0
        assert admission(running_cluster).limiter.queued_total >= 8


async def test_transaction_keeps_its_slot_until_it_ends(running_cluster: Cluster) -> None:
    await set_policy(running_cluster, max_concurrent_statements=1)
    async with connections(running_cluster, 2) as (first, second):
        await first.execute("begin")
        blocked = asyncio.create_task(fetch(second, "select %s::int", 7))
        await until(lambda: waiting(running_cluster) == 1)
        await first.execute("select 1")
        assert not blocked.done()
        await first.execute("commit")
        assert await blocked == 7
        async with first.pipeline():
            await first.execute("select 1")
            await first.execute("select 2")
        assert await fetch(second, "select 8") == 8
        with pytest.raises(psycopg.errors.DivisionByZero):
            await first.execute("select 1/0")
        assert await fetch(second, "select 9") == 9


async def test_full_queue_and_queue_timeout_reject_with_retry_delay(running_cluster: Cluster) -> None:
    await set_policy(
        running_cluster,
        max_concurrent_statements=1,
        classes={"normal": {"max_queue_length": 1, "queue_timeout_ms": 600_000}},
    )
    async with connections(running_cluster, 3, options=SURVIVABLE) as (first, second, third):
        await first.execute("begin")
        late = asyncio.create_task(second.execute("select 1"))
        await until(lambda: waiting(running_cluster) == 1)
        for prepare in (False, True):
            with pytest.raises(
                psycopg.errors.TooManyConnections, match="1 statements of class normal are already"
            ) as caught:
                await third.execute("select %s", [1], prepare=prepare)
            match = re.fullmatch(r"class=normal retry_after_ms=(\d+)", caught.value.diag.message_detail or "")
            assert match is not None
            assert f"Try again in {match[1]} ms" in (caught.value.diag.message_hint or "")
            assert third.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
        await set_policy(
            running_cluster,
            max_concurrent_statements=1,
            classes={"normal": {"max_queue_length": 1, "queue_timeout_ms": 300}},
        )
        with pytest.raises(psycopg.errors.ConfigurationLimitExceeded, match=r"waited \d+ ms, the queue timeout"):
            await late
        await first.execute("rollback")
        assert await fetch(second, "select 1") == await fetch(third, "select 1") == 1
        assert running_cluster.proxy is not None
        assert running_cluster.proxy.endpoints[EndpointKind.WRITE].counters.statements_shed == 3
        assert admission(running_cluster).status()["classes"]["normal"]["refused"] == 3


async def test_per_user_quota_queues_and_rejects_excess_statements(running_cluster: Cluster) -> None:
    quota = {"databases": ["app"], "quota_scope": "user", "max_concurrent_statements": 1, "queue_timeout_ms": 600_000}
    await set_policy(running_cluster, classes={"tenants": quota})
    async with connections(running_cluster, 3) as (first, second, third):
        name = first.info.user
        await first.execute("begin")
        blocked = asyncio.create_task(fetch(second, "select 7"))
        await until(lambda: waiting(running_cluster) == 1)
        status = admission(running_cluster).status()["classes"]["tenants"]
        assert (status["in_flight"], status["waiting"], status["over_quota"]) == (1, 1, 1)
        await set_policy(running_cluster, classes={"tenants": {**quota, "max_queue_length": 0}})
        with pytest.raises(
            psycopg.errors.TooManyConnections, match=rf"user {name} is limited to 1 concurrent statement"
        ):
            await third.execute("select 1")
        await first.execute("commit")
        assert await blocked == 7


async def test_rate_limit_delays_statements_beyond_burst(running_cluster: Cluster) -> None:
    await set_policy(running_cluster, classes={"normal": {"max_statements_per_s": 20}})
    async with connections(running_cluster, 1) as (connection,):
        began = asyncio.get_running_loop().time()
        for _ in range(30):
            await connection.execute("select 1")
        assert asyncio.get_running_loop().time() - began >= 10 / 20 - 0.01  # the first 20 are the burst


async def test_cancel_or_disconnect_while_queued_leaks_no_slot(running_cluster: Cluster) -> None:
    await set_policy(running_cluster, max_concurrent_statements=1)
    async with connections(running_cluster, 3) as (first, second, third):
        await first.execute("begin")
        impatient = asyncio.create_task(second.execute("select 1"))
        await until(lambda: waiting(running_cluster) == 1)
        await second.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await impatient
        gone = asyncio.create_task(third.execute("select 1"))
        await until(lambda: waiting(running_cluster) == 1)
        await third.close()
        with pytest.raises(psycopg.OperationalError):
            await gone
        await until(lambda: waiting(running_cluster) == 0)
        await first.execute("commit")
        assert await fetch(second, "select 2") == 2
        assert in_flight(running_cluster) == 0


async def test_disconnected_client_keeps_slot_until_statement_ends(
    running_cluster: Cluster, shared_primary: Server
) -> None:
    """Otherwise clients that time out and reconnect could exceed the limit on the server."""
    await set_policy(running_cluster, max_concurrent_statements=1)
    assert running_cluster.proxy is not None
    orphans = running_cluster.proxy.endpoints[EndpointKind.WRITE].orphans
    sql = "do 'begin perform pg_advisory_xact_lock(7); raise notice ''half''; perform pg_advisory_xact_lock(8); end'"
    with shared_primary.session("app") as holder:
        holder.execute("select pg_advisory_lock(7), pg_advisory_lock(8)")
        async with connections(running_cluster, 2) as (impatient, patient):
            running = asyncio.create_task(impatient.execute(sql))
            await wait_until_active(shared_primary, sql.replace("'", "''"))
            gone = socket.socket(fileno=os.dup(impatient.fileno()))
            gone.shutdown(socket.SHUT_RDWR)
            gone.close()
            with pytest.raises(psycopg.OperationalError):
                await running
            await until(lambda: len(orphans) == 1)
            next_one = asyncio.create_task(fetch(patient, "select 1"))
            await until(lambda: waiting(running_cluster) == 1)
            holder.execute("select pg_advisory_unlock(7)")  # a notice does not end the statement
            waits = "select exists (select from pg_locks where locktype = 'advisory' and objid = 8 and not granted)"
            await asyncio.to_thread(shared_primary.wait_for, waits)
            assert (in_flight(running_cluster), len(orphans), next_one.done()) == (1, 1, False)
            holder.execute("select pg_advisory_unlock(8)")
            assert await next_one == 1
            assert (in_flight(running_cluster), len(orphans)) == (0, 0)


async def test_statement_canceled_at_admission_is_not_executed(
    running_cluster: Cluster, shared_primary: Server
) -> None:
    await set_policy(running_cluster, max_concurrent_statements=1)
    assert running_cluster.proxy is not None
    async with connections(running_cluster, 2) as (first, second):
        await first.execute("create table if not exists crossed (n int)")
        await first.execute("begin")
        crossing = asyncio.create_task(second.execute("insert into crossed values (1)"))
        await until(lambda: waiting(running_cluster) == 1)
        admitted, queued = (session_of(running_cluster, c) for c in (first, second))
        running_cluster.proxy.endpoints[EndpointKind.WRITE].admission.release_unused(admitted.permit)
        assert queued.cancel() is None  # before its task has run
        with pytest.raises(psycopg.errors.QueryCanceled):
            await crossing
        assert in_flight(running_cluster) == 0
        await first.execute("commit")
        assert await fetch(second, "select count(*) from crossed") == 0
        await second.execute("drop table crossed")
        assert in_flight(running_cluster) == 0


def session_of(cluster: Cluster, connection: Connection) -> Session:
    assert cluster.proxy is not None
    return next(s for s in cluster.proxy._sessions.values() if s.process_id == connection.info.backend_pid)


async def test_rejection_does_not_overtake_earlier_response(running_cluster: Cluster) -> None:
    await set_policy(running_cluster, max_concurrent_statements=1, classes={"normal": {"max_queue_length": 0}})
    async with connections(running_cluster, 2, options=SURVIVABLE) as (first, second):
        await first.execute("begin")
        with pytest.raises(psycopg.errors.TooManyConnections):
            await sync_and_execute(second)
        await first.execute("commit")
        assert await fetch(second, "select 2") == 2


async def sync_and_execute(connection: Connection) -> None:
    async with connection.pipeline() as pipeline:
        await pipeline.sync()
        await connection.execute("select 1")


async def test_advisory_lock_holder_bypasses_limit(running_cluster: Cluster) -> None:
    await set_policy(running_cluster, max_concurrent_statements=1)
    async with connections(running_cluster, 2) as (owner, other):
        await owner.execute("select pg_advisory_lock(11)")
        waits = asyncio.create_task(other.execute("select pg_advisory_lock(11)"))
        await until(lambda: in_flight(running_cluster) == 1)
        assert await fetch(owner, "select pg_advisory_unlock(11)") is True
        await waits
        assert in_flight(running_cluster) == 0


async def test_rollback_of_lost_transaction_needs_no_slot(pair: Pair) -> None:
    cluster = pair.cluster
    await set_policy(
        cluster, max_concurrent_statements=1, ramp_start_percent=100, classes={"normal": {"max_queue_length": 0}}
    )
    async with connections(cluster, 2, options=SURVIVABLE) as (unlucky, other):
        await unlucky.execute("begin")
        await unlucky.execute("select 1")
        await pair.fail_over()
        await other.execute("begin")
        with pytest.raises(psycopg.OperationalError):
            await unlucky.execute("select 2")
        await unlucky.execute("rollback")
        with pytest.raises(psycopg.errors.TooManyConnections):
            await unlucky.execute("select 3")
        await other.execute("commit")
        assert await fetch(unlucky, "select 4") == 4


async def test_class_at_its_share_does_not_block_other_classes(running_cluster: Cluster) -> None:
    reports = {"application_names": ["reports"], "max_concurrency_percent": 50}
    await set_policy(
        running_cluster,
        max_concurrent_statements=2,
        classes={"background": reports, "critical": {"application_names": ["pay"]}},
    )
    async with (
        connections(running_cluster, 3, application_name="reports") as slow,
        connections(running_cluster, 1, application_name="pay") as (pay,),
    ):
        await slow[0].execute("begin")
        blocked = [asyncio.create_task(c.execute("select 1")) for c in slow[1:]]
        await until(lambda: waiting(running_cluster) == 2)
        for number in range(20):
            assert await fetch(pay, "select %s::int", number) == number
        assert not any(task.done() for task in blocked)
        # A policy change applies immediately to queued sessions, and drops none of them.
        await set_policy(
            running_cluster,
            max_concurrent_statements=2,
            classes={"background": {**reports, "max_concurrency_percent": 100}},
        )
        await asyncio.gather(*blocked)
        await slow[0].execute("commit")
        assert admission(running_cluster).status()["classes"]["background"]["in_flight"] == 0


async def test_disabled_admission_applies_no_limits(running_cluster: Cluster) -> None:
    classes = {
        "critical": {"application_names": ["pay"]},
        "normal": {"max_concurrent_statements": 1},
    }
    await set_policy(running_cluster, max_concurrent_statements=1, admission=False, classes=classes)
    async with (
        connections(running_cluster, 1, application_name="pay") as important,
        connections(running_cluster, 2) as others,
    ):
        made = [*important, *others]
        for connection in made:
            await connection.execute("begin")
        assert in_flight(running_cluster) == 3
        for connection in made:
            await connection.execute("commit")


async def load(connections: list[Connection], stop: asyncio.Event) -> int:
    """Run statements continuously on every connection, and return the number that succeeded."""

    async def one(connection: Connection) -> int:
        done = 0
        while not stop.is_set():
            try:
                await connection.execute("select pg_sleep(0.02)")
                done += 1
            except psycopg.OperationalError:
                assert not connection.closed
                continue  # in flight when the primary was killed
        return done

    return sum(await asyncio.gather(*(one(connection) for connection in connections)))


def allowed(limiter: ConcurrencyLimiter) -> int:
    """Return the permitted number of statements in flight: the limit plus the long-running ones."""
    return (60 if limiter.limit is None else limiter.limit) + sum(
        len(queue.long_running) for queue in limiter.queues.values()
    )


ACTIVE = "select count(*) from pg_stat_activity where state = 'active' and query = 'select pg_sleep(0.02)'"


@pytest.mark.extended
async def test_ramp_admits_backlog_gradually_after_failover(pair: Pair) -> None:
    cluster, stop = pair.cluster, asyncio.Event()
    await set_policy(
        cluster, long_ms=LONG_RUNNING_MS, ramp_window_s=4
    )  # the short window bounds the run time on a slow machine
    async with connections(cluster, 60, options=SURVIVABLE) as made:
        loading = asyncio.create_task(load(made, stop))
        await until(lambda: admission(cluster).status()["baseline"] >= 40)
        await pair.fail_over()
        limiter, seen = admission(cluster).limiter, []
        with pair.n2.session("postgres") as server:
            while admission(cluster).ramp is not None:
                # Compare the server's count with the limits before and after the query.
                before = allowed(limiter)
                ((active,),) = await asyncio.to_thread(lambda: server.execute(ACTIVE).fetchall())
                seen.append((active, max(before, allowed(limiter))))
        assert limiter.limit is None
        stop.set()
        assert await loading > 0
    assert len(seen) > 20
    # pg_stat_activity is not an atomic snapshot: it may count both a finished statement and its successor.
    assert sum(active > limit for active, limit in seen) < len(seen) / 10
    assert [(active, limit) for active, limit in seen if active > 2 * limit] == []
    assert min(limit for _, limit in seen) <= 8
    ramp_events = await cluster.wait_for_events("ramp.", lambda events: events and events[-1].kind == "ramp.ended")
    assert (ramp_events[0].kind, ramp_events[0].detail["percent"], ramp_events[-1].kind) == (
        "ramp.started",
        10,
        "ramp.ended",
    )
    assert {e.kind for e in ramp_events[1:-1]} == {"ramp.step"}
    assert {e.rule for e in ramp_events[1:]} <= RULES.keys()


async def test_server_counts_as_unavailable_until_primary_serves(cluster: Cluster, shared_primary: Server) -> None:
    """This holds even without waiting clients. Otherwise the next primary would get the entire backlog at once."""
    await cluster.start()
    assert admission(cluster).is_server_unavailable()
    await cluster.serve(shared_primary, 1)
    await until(lambda: not admission(cluster).is_server_unavailable())


@pytest.mark.extended
async def test_operator_can_hold_and_end_ramp(pair: Pair) -> None:
    cluster, stop = pair.cluster, asyncio.Event()
    await set_policy(cluster, long_ms=LONG_RUNNING_MS, ramp_start_percent=1)  # many steps leave time for the request
    async with connections(cluster, 60, options=SURVIVABLE) as made:
        loading = asyncio.create_task(load(made, stop))
        await until(lambda: admission(cluster).status()["baseline"] >= 40)
        await pair.fail_over()
        for wrong in (b"{}", RampRequest(1, RampAction.END).to_json()):  # malformed; wrong epoch
            await cluster.dcs.put(KEYS.ramp_request, wrong)
        await cluster.dcs.put(KEYS.ramp_request, RampRequest(2, RampAction.HOLD).to_json())
        await until(lambda: (now := admission(cluster).ramp) is not None and now.is_held)
        limit = admission(cluster).limiter.limit
        assert limit is not None
        await asyncio.sleep(1.5)  # long enough for another step
        assert admission(cluster).limiter.limit == limit
        assert any(
            "RAMP of epoch 2" in f.message and "HELD" in f.message for f in describe_restrictions(pair.proxy.status())
        )
        await cluster.dcs.put(KEYS.ramp_request, RampRequest(2, RampAction.END).to_json())
        await until(lambda: admission(cluster).ramp is None)
        stop.set()
        await loading


async def test_queued_statements_are_held_when_primary_is_lost(pair: Pair) -> None:
    cluster = pair.cluster
    await set_policy(cluster, max_concurrent_statements=1, ramp_start_percent=100)
    async with connections(cluster, 4) as made:
        running = asyncio.create_task(made[0].execute("select pg_sleep(60)"))
        await wait_until_active(pair.n1, "select pg_sleep(60)")
        tasks = [asyncio.create_task(fetch(c, "select inet_server_port()")) for c in made[1:]]
        await until(lambda: waiting(cluster) == 3)
        await pair.lose_primary()
        with pytest.raises(psycopg.OperationalError):
            await running
        # A statement admitted between the loss of two server connections fails instead of being held.
        await until(lambda: pair.held() == sum(not task.done() for task in tasks))
        assert in_flight(cluster) == 0
        await pair.promote()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            assert result == pair.n2.port or isinstance(result, psycopg.OperationalError)
        assert in_flight(cluster) == waiting(cluster) == 0


@pytest.mark.parametrize(
    "text", ["/* holdfast: class=background */ {}", "{} /*action='report',holdfast_class='background'*/"]
)
async def test_comment_selects_traffic_class(running_cluster: Cluster, shared_primary: Server, text: str) -> None:
    await set_policy(running_cluster, classes={"background": {"max_concurrent_statements": 1}})
    async with connections(running_cluster, 3) as (first, second, third):
        await first.execute(text.format("begin").encode())
        reading = asyncio.create_task(fetch(second, text.format("select 1")))
        await until(lambda: waiting(running_cluster) == 1)
        assert await fetch(third, "select 2") == 2  # uses the session's class
        assert await fetch(first, "select 3") == 3  # its transaction is already admitted
        await first.execute("commit")
        assert await reading == 1
        assert await fetch(second, "select 4") == 4
        assert admission(running_cluster).limiter.in_flight == 0


async def test_class_comment_is_ignored_if_policy_forbids_it(running_cluster: Cluster) -> None:
    await set_policy(
        running_cluster, classes={"background": {"max_concurrent_statements": 1}}, allow_client_class=False
    )
    async with connections(running_cluster, 2) as (first, second):
        await first.execute("/* holdfast: class=background */ begin")
        assert await fetch(second, "/* holdfast: class=background */ select 1") == 1
        await first.execute("commit")


async def effective_class(cluster: Cluster, session: Connection, comment: str = "") -> str:
    await session.execute(f"{comment} begin".encode())
    (name,) = (name for name, queue in admission(cluster).limiter.queues.items() if queue.in_flight)
    await session.execute("commit")
    return name


async def test_startup_option_selects_class_unless_forbidden(running_cluster: Cluster) -> None:
    async with await running_cluster.connect(options="-c holdfast.class=background") as session:
        assert await effective_class(running_cluster, session) == "background"
        assert await effective_class(running_cluster, session, "/* holdfast: class=critical */") == "critical"
        assert await effective_class(running_cluster, session, "/* holdfast: class=unknown */") == "background"
        with pytest.raises(psycopg.errors.InvalidParameterValue, match="after connection start"):
            await session.execute("set holdfast.class = critical")
        await set_policy(running_cluster, allow_client_class=False)
        assert await effective_class(running_cluster, session) == "normal"


async def test_unknown_class_at_login_produces_warning(running_cluster: Cluster, shared_primary: Server) -> None:
    command = [
        f"{shared_primary.bin_dir}/psql",
        "-Xc",
        "select 1",
        running_cluster.dsn(options="-c holdfast.class=backgruond"),
    ]
    stderr = (await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=True)).stderr
    assert 'holdfast.class "backgruond" is ignored: using class normal' in stderr
    assert "Available classes: background, critical, normal." in stderr
