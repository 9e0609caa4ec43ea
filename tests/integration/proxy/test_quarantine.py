"""Quarantine of queries that may have crashed a server."""

import asyncio
import math
import os
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import psycopg
import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.crash import BackendEvidence, CrashReport
from holdfast.core.model.proxy_status import QuarantineStatus
from holdfast.core.model.quarantine import QuarantineDecision, QuarantinedQuery, QuarantineState
from holdfast.core.pgwire import messages as m
from holdfast.core.quarantine_rules import apply_operator_decision
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.proxy.admission.quarantine import PROMPT_REFUSALS_MAX, RETRY_MS, Quarantine
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.support.proxy.cluster import KEYS, SURVIVABLE, Cluster, Pair, fetch, until, wait_until_active
from tests.support.proxy.servers import Server
from tests.support.proxy.standby_reads import AUTO, wait_for_standby_read

pytestmark = pytest.mark.live

Connection = psycopg.AsyncConnection[tuple[Any, ...]]

CRASH_QUERY = "select pg_sleep(60), 'death'"
ID = fingerprint(CRASH_QUERY.encode()).id
QUICK = "select pg_sleep(0.001), 'death'"
"""The same fingerprint with different literals."""
NORMAL = "select pg_sleep(0.02)"
LONG = "select count(*) from generate_series(1, 9999) a, generate_series(1, 9999) b, generate_series(1, 9999) c"
"""A read-only query that does not finish within any test."""


def quarantine(cluster: Cluster) -> Quarantine:
    assert cluster.proxy is not None
    return cluster.proxy.quarantine


def entries(cluster: Cluster) -> dict[str, QuarantineStatus]:
    return {entry["id"]: entry for entry in quarantine(cluster).status()}


async def record(cluster: Cluster) -> QuarantinedQuery | None:
    entry = await cluster.dcs.get(KEYS.quarantined_queries + ID)
    return None if entry is None else QuarantinedQuery.from_json(entry.value)


async def add_to_quarantine(
    cluster: Cluster,
    state: QuarantineState = QuarantineState.PROBATION,
    sessions: int = 1,
    sql: str = CRASH_QUERY,
    memory_bytes: int | None = None,
) -> QuarantinedQuery:
    """Write a quarantine record to the DCS, as another proxy would."""
    key = fingerprint(sql.encode()).id
    quarantined = QuarantinedQuery(
        key, "select …", (1,), state, "quarantine.crashed", sessions, 1, 4e12, memory_bytes=memory_bytes
    )
    await cluster.dcs.put(KEYS.quarantined_queries + key, quarantined.to_json())
    await until(lambda: (key in entries(cluster)) is quarantined.is_restricted)
    return quarantined


@asynccontextmanager
async def busy(cluster: Cluster, sessions: int = 4) -> AsyncIterator[None]:
    """Run ordinary work in the background."""

    async def work(connection: Connection) -> None:
        with suppress(psycopg.OperationalError):
            while True:
                await connection.execute(NORMAL)

    made = [await cluster.connect() for _ in range(sessions)]
    working = [asyncio.create_task(work(connection)) for connection in made]
    try:
        yield
    finally:
        for task in working:
            task.cancel()
        await asyncio.gather(*working, return_exceptions=True)
        for connection in made:
            await connection.close()


async def report_crash(cluster: Cluster, server: Server, pid: int) -> None:
    """Attribute a crash to a backend, as the agent does."""
    report = CrashReport("crash", server.name, BackendEvidence(pid, "quarantine.crashed", f"backend {pid} crashed"))
    await cluster.dcs.put(KEYS.crashes + server.name, report.to_json())


async def find_backend(server: Server, sql: str) -> int:
    """Wait until a backend executes the statement, and return its process ID."""
    quoted = sql.replace("'", "''")
    await wait_until_active(server, quoted)
    ((pid,),) = await asyncio.to_thread(server.query, f"select pid from pg_stat_activity where query = '{quoted}'")
    return int(str(pid))


async def expect_connection_error(running: asyncio.Task[Any]) -> None:
    with pytest.raises(psycopg.OperationalError):
        await running


async def test_statement_of_the_crashed_backend_is_put_on_probation_and_others_are_not(pair: Pair) -> None:
    cluster = pair.cluster
    async with busy(cluster):
        clients = [await cluster.connect(options=SURVIVABLE) for _ in range(3)]
        running = asyncio.create_task(clients[0].execute(CRASH_QUERY))
        pid = await find_backend(pair.n1, CRASH_QUERY)
        await pair.lose_primary()
        await expect_connection_error(running)
        await report_crash(cluster, pair.n1, pid)
        await pair.promote()
        assert list(entries(cluster)) == [ID]
        known = await until_recorded(cluster)
        assert (known.state, known.epochs, known.rule) == (QuarantineState.PROBATION, (1,), "quarantine.crashed")
        assert "death" not in known.text
        running = asyncio.create_task(clients[0].execute(CRASH_QUERY))
        await wait_until_active(pair.n2, CRASH_QUERY.replace("'", "''"))
        waiting = [asyncio.create_task(client.execute(QUICK)) for client in clients[1:]]
        await until(lambda: entries(cluster)[ID]["waiting"] == 2)
        other = await cluster.connect()
        assert await fetch(other, "select 1") == 1
        await other.execute(NORMAL)
        assert entries(cluster)[ID]["in_flight"] == 1
        await other.execute("begin")
        with pytest.raises(psycopg.errors.ConfigurationLimitExceeded, match="on probation") as rejection:
            await other.execute(QUICK)  # a transaction may hold locks, so it is not queued
        assert f"holdfast traffic quarantine release {ID}" in str(rejection.value.diag.message_hint)
        assert other.closed  # otherwise the transaction could commit without the rejected statement
        other = await cluster.connect()
        await clients[0].cancel_safe()  # a canceled run does not count toward probation
        with pytest.raises(psycopg.errors.QueryCanceled):
            await running
        await asyncio.gather(*waiting)
        assert entries(cluster)[ID]["limit"] <= 2
        for connection in (*clients, other):
            await connection.close()


async def until_recorded(cluster: Cluster) -> QuarantinedQuery:
    await until(partial(_has, cluster, None))
    known = await record(cluster)
    assert known is not None
    return known


async def test_second_crash_during_probation_bans_query(pair: Pair) -> None:
    cluster = pair.cluster
    client = await cluster.connect(options=SURVIVABLE)
    await add_to_quarantine(cluster)
    running = asyncio.create_task(client.execute(CRASH_QUERY))
    await report_crash(cluster, pair.n1, await find_backend(pair.n1, CRASH_QUERY))  # the report may precede the loss
    await pair.fail_over()
    await expect_connection_error(running)
    known = await until_changed(cluster, QuarantineState.REFUSED)
    assert (known.rule, known.state) == ("quarantine.repeat-crash", QuarantineState.REFUSED)
    with pytest.raises(psycopg.errors.ConfigurationLimitExceeded, match="is refused"):
        await client.execute(CRASH_QUERY)
    assert await fetch(client, "select 1") == 1
    ((count,),) = await asyncio.to_thread(
        pair.n2.query, "select count(*) from pg_stat_activity where query like '%death%' and pid <> pg_backend_pid()"
    )
    assert count == 0
    await cluster.dcs.put(
        KEYS.quarantined_queries + ID, apply_operator_decision(known, QuarantineDecision.RELEASE, 5e12).to_json()
    )
    await until(lambda: ID not in entries(cluster))
    await client.execute(QUICK)
    events = await cluster.wait_for_events("quarantine.added")
    assert [(e.rule, e.epoch, e.detail["state"]) for e in events] == [("quarantine.repeat-crash", 1, "refused")]
    await client.close()


@pytest.mark.parametrize("is_refused", [True, pytest.param(False, marks=pytest.mark.extended)])
async def test_retry_after_termination_on_probation_waits_for_the_agents_evidence(
    cluster: Cluster, shared_primary: Server, is_refused: bool
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start()
    policy = DEFAULT_POLICY.with_changes({"classes": {"normal": {"queue_timeout_ms": 30_000}}})
    await cluster.dcs.put(KEYS.policy, policy.to_json())
    await until(lambda: proxy.routing.policy == policy)
    await add_to_quarantine(cluster, memory_bytes=256 << 20)
    async with await cluster.connect(options=SURVIVABLE) as first, await cluster.connect(options=SURVIVABLE) as second:
        running = asyncio.create_task(first.execute(CRASH_QUERY))
        pid = await find_backend(shared_primary, CRASH_QUERY)
        await asyncio.to_thread(shared_primary.query, f"select pg_terminate_backend({pid})")
        await expect_connection_error(running)
        retry = asyncio.create_task(second.execute(QUICK))
        await until(lambda: entries(cluster)[ID]["waiting"] == 1 or retry.done())
        assert not retry.done()
        if is_refused:
            await add_to_quarantine(cluster, QuarantineState.REFUSED)
            with pytest.raises(psycopg.errors.ConfigurationLimitExceeded, match="is refused"):
                await retry
        else:
            await retry


async def test_query_with_a_memory_limit_waits_at_the_start_of_its_probation(
    cluster: Cluster, shared_primary: Server
) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start()
    async with await cluster.connect() as client, await cluster.connect() as other:
        await add_to_quarantine(cluster, memory_bytes=256 << 20)
        retry = asyncio.create_task(client.execute(QUICK))
        await until(lambda: entries(cluster)[ID]["waiting"] == 1 or retry.done())
        await other.execute(NORMAL)
        assert not retry.done()
        await retry


async def until_changed(cluster: Cluster, state: QuarantineState) -> QuarantinedQuery:
    await until(partial(_has, cluster, state))
    known = await record(cluster)
    assert known is not None
    return known


async def _has(cluster: Cluster, state: QuarantineState | None) -> bool:
    known = await record(cluster)
    return known is not None and state in (None, known.state)


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_harmless_query_passes_probation_and_is_released(
    cluster: Cluster, shared_primary: Server, pooling: str
) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(pool_mode=pooling)
    await add_to_quarantine(cluster, sessions=2)
    made = [await cluster.connect() for _ in range(12)]
    peak = 0

    async def run(connection: Connection) -> None:
        nonlocal peak
        while quarantine(cluster).is_enabled:
            await connection.execute(QUICK, prepare=True)
            if quarantine(cluster).is_enabled:
                peak = max(peak, entries(cluster)[ID]["in_flight"])

    await asyncio.gather(*(run(connection) for connection in made))
    assert peak <= 8
    known = await until_changed(cluster, QuarantineState.RELEASED)
    assert known.rule == "quarantine.probation-passed"
    for connection in made:
        await connection.close()


@pytest.mark.extended
async def test_admission_wait_does_not_count_against_probation(cluster: Cluster, shared_primary: Server) -> None:
    """Probation typically follows a promotion, when all statements wait for admission."""
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start()
    policy = DEFAULT_POLICY.with_changes({"max_concurrent_statements": 1})
    await cluster.dcs.put(KEYS.policy, policy.to_json())
    await until(lambda: proxy.routing.policy == policy)
    limiter = proxy.endpoints[EndpointKind.WRITE].admission.limiter
    limiter.long_running_ms = math.inf
    await add_to_quarantine(cluster)
    quarantined, other = await cluster.connect(), await cluster.connect()
    slow = CRASH_QUERY.replace("60", "0.2")
    await quarantined.execute(slow)
    await other.execute("begin")
    running = asyncio.create_task(quarantined.execute(slow))
    await until(lambda: limiter.waiting == 1)
    await asyncio.sleep(1.5)  # much longer than the query itself
    await other.execute("commit")
    await running
    assert entries(cluster)[ID]["limit"] == 2
    for connection in (quarantined, other):
        await connection.close()


async def test_probation_wait_ends_on_cancel_disconnect_or_timeout(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start()
    policy = DEFAULT_POLICY.with_changes({"classes": {"background": {"users": [], "application_names": ["short"]}}})
    policy = policy.with_changes({"classes": {"background": {"queue_timeout_ms": 50}}})
    await cluster.dcs.put(KEYS.policy, policy.to_json())
    await until(lambda: proxy.routing.policy == policy)
    await add_to_quarantine(cluster)
    first, cancelled, gone = [await cluster.connect() for _ in range(3)]
    short = await cluster.connect(application_name="short")
    running = asyncio.create_task(first.execute(CRASH_QUERY))
    await wait_until_active(shared_primary, CRASH_QUERY.replace("'", "''"))
    waiting = [asyncio.create_task(connection.execute(QUICK)) for connection in (cancelled, gone)]
    await until(lambda: entries(cluster)[ID]["waiting"] == 2)
    with pytest.raises(psycopg.errors.ConfigurationLimitExceeded, match="on probation"):
        await short.execute(QUICK)
    await cancelled.cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await waiting[0]
    assert await fetch(cancelled, "select 1") == 1
    waiting[1].cancel()
    await asyncio.gather(waiting[1], return_exceptions=True)
    await gone.close()
    await until(lambda: entries(cluster)[ID]["waiting"] == 0)
    assert entries(cluster)[ID]["in_flight"] == 1
    await first.cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await running
    await cancelled.execute(QUICK)  # the slot is free again
    await until(lambda: entries(cluster)[ID]["in_flight"] == 0)
    for connection in (first, cancelled, short):
        await connection.close()


async def test_disconnected_client_keeps_probation_slot_until_query_ends(
    cluster: Cluster, shared_primary: Server
) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start()
    await add_to_quarantine(cluster)
    leaver, waiter = await cluster.connect(), await cluster.connect()
    running = asyncio.create_task(leaver.execute(CRASH_QUERY))
    await wait_until_active(shared_primary, CRASH_QUERY.replace("'", "''"))
    gone = socket.socket(fileno=os.dup(leaver.fileno()))
    gone.shutdown(socket.SHUT_RDWR)
    gone.close()
    await expect_connection_error(running)
    assert cluster.proxy is not None
    await until(lambda: len(cluster.proxy.endpoints[EndpointKind.WRITE].orphans) == 1)  # type: ignore[union-attr]
    waiting = asyncio.create_task(waiter.execute(QUICK))
    await until(lambda: entries(cluster)[ID]["waiting"] == 1)
    assert entries(cluster)[ID]["in_flight"] == 1
    ended = "select pg_cancel_backend(pid) from pg_stat_activity where query like '%pg_sleep(60)%' and usename = 'app'"
    await asyncio.to_thread(shared_primary.query, ended)
    await waiting
    await waiter.close()


async def test_rejection_mid_batch_terminates_session(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start()
    await add_to_quarantine(cluster, QuarantineState.REFUSED)
    connection = await cluster.connect()

    async def run() -> None:
        async with connection.pipeline():
            await connection.execute("select 1")
            await connection.execute(QUICK)

    with pytest.raises(psycopg.OperationalError):
        await run()
    assert connection.closed
    assert entries(cluster)[ID]["refused"] == 1


async def test_policy_can_disable_quarantine(pair: Pair) -> None:
    cluster = pair.cluster
    await cluster.dcs.put(KEYS.policy, DEFAULT_POLICY.with_changes({"quarantine": "off"}).to_json())
    await until(lambda: pair.proxy.routing.policy.quarantine.value == "off")
    quarantined = QuarantinedQuery(ID, "select …", (1,), QuarantineState.REFUSED, "quarantine.repeat-crash", 1, 1, 4e12)
    await cluster.dcs.put(KEYS.quarantined_queries + ID, quarantined.to_json())
    client = await cluster.connect()
    await client.execute(QUICK)
    running = asyncio.create_task(client.execute(CRASH_QUERY))
    await report_crash(cluster, pair.n1, await find_backend(pair.n1, CRASH_QUERY))
    await pair.fail_over()
    await expect_connection_error(running)
    assert entries(cluster) == {}
    assert (await record(cluster)) == quarantined
    await client.close()


async def test_automatic_ban_expires_and_ban_by_the_operator_remains(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start()
    kept = apply_operator_decision(await add_to_quarantine(cluster, sql=LONG), QuarantineDecision.KEEP, 0)
    await cluster.dcs.put(KEYS.quarantined_queries + kept.id, kept.to_json())
    recent = await add_to_quarantine(cluster, sql=NORMAL)
    banned = await add_to_quarantine(cluster, QuarantineState.REFUSED)
    await cluster.dcs.put(KEYS.quarantined_queries + ID, replace(banned, at_ms=0).to_json())
    (released,) = await cluster.wait_for_events("quarantine.released")
    assert (released.rule, released.detail["query"]) == ("quarantine.expired", ID)
    assert set(entries(cluster)) == {kept.id, recent.id}
    assert await record(cluster) is None
    async with await cluster.connect() as connection:
        await connection.execute(QUICK)


async def test_statement_running_during_an_unrelated_crash_is_neither_quarantined_nor_banned(pair: Pair) -> None:
    cluster = pair.cluster
    await add_to_quarantine(cluster)
    async with await cluster.connect() as on_probation, await cluster.connect() as harmless:
        pid = await fetch(harmless, "select pg_backend_pid()")
        running = [asyncio.create_task(on_probation.execute(CRASH_QUERY))]
        running.append(asyncio.create_task(harmless.execute("select pg_sleep(60)")))
        await wait_until_active(pair.n1, CRASH_QUERY.replace("'", "''"))
        await wait_until_active(pair.n1, "select pg_sleep(60)")
        await pair.lose_primary()
        await report_crash(cluster, pair.n1, 1)
        await report_crash(cluster, pair.n2, pid)
        await pair.promote()
        await asyncio.gather(*map(expect_connection_error, running))
        assert {key: entry["state"] for key, entry in entries(cluster).items()} == {ID: "probation"}


async def test_quarantine_applies_to_both_ports(pair: Pair) -> None:
    cluster = pair.cluster
    await cluster.dcs.put(KEYS.quarantined_queries + "x", b"{}")  # a malformed record is ignored
    await add_to_quarantine(cluster)
    writer, reader = await cluster.connect(options=AUTO), await cluster.connect(read=True, options=SURVIVABLE)
    await wait_for_standby_read(pair, writer)
    running = asyncio.create_task(writer.execute(CRASH_QUERY))
    await wait_until_active(pair.n1, CRASH_QUERY.replace("'", "''"))
    waiting = asyncio.create_task(reader.execute(QUICK))
    await until(lambda: entries(cluster)[ID]["waiting"] == 1)
    await writer.cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await running
    await waiting
    await add_to_quarantine(cluster, QuarantineState.REFUSED)
    await until(lambda: entries(cluster)[ID]["state"] == "refused")
    with pytest.raises(psycopg.errors.ConfigurationLimitExceeded, match="is refused"):
        await reader.execute(QUICK)
    assert await fetch(reader, "select inet_server_port()") == pair.n2.port
    for connection in (writer, reader):
        await connection.close()


async def test_quarantined_query_is_not_routed_to_standby(pair: Pair) -> None:
    await add_to_quarantine(pair.cluster, sql=LONG)
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        running = asyncio.create_task(connection.execute(LONG))
        await wait_until_active(pair.n1, LONG)
        await connection.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await running


async def test_quarantined_query_that_crashes_standby_is_not_retried(pair: Pair) -> None:
    """A retry would run it on the primary."""
    cluster = pair.cluster
    await add_to_quarantine(cluster, sql=LONG)
    async with await cluster.connect(read=True, options=SURVIVABLE) as reader:
        running = asyncio.create_task(reader.execute(LONG))
        pid = await find_backend(pair.n2, LONG)
        await asyncio.to_thread(pair.n2.kill)
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
            await running
        await report_crash(cluster, pair.n2, pid)
        await cluster.wait_for_events("quarantine.added")
        with pytest.raises(psycopg.errors.ConfigurationLimitExceeded, match="is refused"):
            await reader.execute(LONG)
        assert await fetch(reader, "select inet_server_port()") == pair.n1.port
    (event,) = await cluster.wait_for_events("quarantine.added")
    assert (event.rule, event.detail["state"]) == ("quarantine.repeat-crash", "refused")


@pytest.mark.parametrize("is_stopped", [True, False])
async def test_stopped_or_excluded_standby_does_not_ban_query(pair: Pair, is_stopped: bool) -> None:
    cluster = pair.cluster
    await add_to_quarantine(cluster)
    async with await cluster.connect(read=True, options=SURVIVABLE) as reader:
        running = asyncio.create_task(reader.execute(CRASH_QUERY))
        await wait_until_active(pair.n2, CRASH_QUERY.replace("'", "''"))
        if is_stopped:
            await asyncio.to_thread(pair.n2.stop)
        else:
            policy = DEFAULT_POLICY.with_changes({"nodes": {"n2": {"readable": False}}})
            await cluster.dcs.put(KEYS.policy, policy.to_json())
        # The error of a server that shuts down proves that the statement was rolled back.
        expected = psycopg.errors.AdminShutdown if is_stopped else psycopg.errors.TransactionResolutionUnknown
        with pytest.raises(expected):
            await running
        assert entries(cluster)[ID]["state"] == "probation"
        await reader.execute(QUICK)


async def test_disconnect_mid_batch_does_not_ban_query(pair: Pair) -> None:
    """Without a Sync, the server closes the connection without any response, as it would in a crash."""
    cluster = pair.cluster
    await add_to_quarantine(cluster)
    reader = await cluster.connect(read=True)
    os.write(reader.fileno(), m.message(m.PARSE, b"\0" + QUICK.encode() + b"\0\0\0"))
    await until(lambda: entries(cluster)[ID]["in_flight"] == 1)
    await reader.close()
    await until(lambda: entries(cluster)[ID]["in_flight"] == 0)
    assert entries(cluster)[ID]["state"] == "probation"


async def test_query_stays_refused_without_admission_control(running_cluster: Cluster) -> None:
    proxy = running_cluster.proxy
    assert proxy is not None
    await add_to_quarantine(running_cluster, QuarantineState.REFUSED)
    await running_cluster.dcs.put(KEYS.policy, DEFAULT_POLICY.with_changes({"admission": False}).to_json())
    await until(lambda: not proxy.routing.policy.admission)
    async with await running_cluster.connect() as connection:
        with pytest.raises(psycopg.Error, match="quarantine"):
            await connection.execute(QUICK)


async def test_client_that_keeps_retrying_a_refused_query_is_slowed_down(running_cluster: Cluster) -> None:
    await add_to_quarantine(running_cluster, QuarantineState.REFUSED)
    started_s = time.monotonic()
    for _ in range(PROMPT_REFUSALS_MAX + 2):
        async with await running_cluster.connect() as connection:
            with pytest.raises(psycopg.errors.ConfigurationLimitExceeded, match="state=refused"):
                await connection.execute(QUICK)
    assert time.monotonic() - started_s >= RETRY_MS / 1000
