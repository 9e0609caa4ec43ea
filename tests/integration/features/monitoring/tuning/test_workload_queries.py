"""Listing, measuring and stopping client sessions on a real server."""

import asyncio
import threading

import psycopg
import pytest

from holdfast.core.config.traffic_classes import TrafficClass
from holdfast.core.model.client_sessions import ActiveSession
from holdfast.features.monitoring.workload.resource_usage import ResourceUsageTracker
from holdfast.features.monitoring.workload.rules import find_violations
from holdfast.postgres.client_sessions import list_client_sessions, stop_statement
from holdfast.postgres.server import Server
from holdfast.system.disk import DiskTimeoutError
from tests.support.postgres.lab import DEADLINE_S, Lab

pytestmark = pytest.mark.live


async def wait_for_session(server: Server, pid: int, *, blocked: bool = False) -> ActiveSession:
    """Return the session once it is listed and its lock wait state matches `blocked`."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            for session in await list_client_sessions(server.instance):
                if session.id[0] == pid and bool(session.blocked_by) is blocked:
                    return session
            await asyncio.sleep(0.01)


async def test_cancelling_read_only_statement_keeps_session(lab: Lab) -> None:
    primary = await lab.primary("a")
    client = await lab.connect("a")
    reading = asyncio.create_task(client.execute("SELECT pg_sleep(600)"))
    session = await wait_for_session(primary, client.info.backend_pid)
    assert (session.is_active, session.has_written, session.query) == (True, False, "SELECT pg_sleep(600)")
    pid, began, _ = session.id
    assert not await stop_statement(primary.instance, (pid, began, "2000-01-01 00:00:00+00"), terminate=True)
    assert await stop_statement(primary.instance, session.id, terminate=False)
    with pytest.raises(psycopg.errors.QueryCanceled):
        await reading
    await client.execute("SELECT 1")
    assert not await stop_statement(primary.instance, session.id, terminate=True)


async def test_writer_cannot_be_cancelled_but_termination_releases_waiters(lab: Lab) -> None:
    primary = await lab.primary("a")
    await lab.execute("a", "CREATE TABLE rows_of_all AS SELECT 1 AS id")
    holder, other = await lab.connect("a"), await lab.connect("a")
    await holder.execute("BEGIN")
    await holder.execute("UPDATE rows_of_all SET id = 2")
    waiting = asyncio.create_task(other.execute("UPDATE rows_of_all SET id = 3"))
    blocked = await wait_for_session(primary, other.info.backend_pid, blocked=True)
    assert blocked.blocked_by == (holder.info.backend_pid,)
    session = await wait_for_session(primary, holder.info.backend_pid)
    assert (session.is_active, session.has_written) == (False, True)
    assert not await stop_statement(primary.instance, session.id, terminate=False)
    assert await stop_statement(primary.instance, session.id, terminate=True)
    await waiting
    with pytest.raises(psycopg.OperationalError):
        await holder.execute("COMMIT")
    assert await lab.execute("a", "SELECT id FROM rows_of_all") == [(3,)]


async def test_standby_read_blocked_by_replay_is_no_violation_and_can_be_cancelled(lab: Lab) -> None:
    classes = {"normal": TrafficClass(max_blocking_ms=100)}
    await lab.primary("a")
    await lab.execute("a", "CREATE TABLE rows_of_all AS SELECT 1 AS id")
    standby, _ = await lab.standby("b")
    await lab.until_rows("b", "SELECT FROM pg_class WHERE relname = 'rows_of_all'")
    reader, other, locking = await lab.connect("b"), await lab.connect("b"), await lab.connect("a")
    await reader.execute("BEGIN")
    await reader.execute("SELECT * FROM rows_of_all")
    await locking.execute("BEGIN")
    await locking.execute("LOCK TABLE rows_of_all")
    await lab.execute("a", "CREATE TABLE another ()")  # this commit flushes the lock record to the standby
    await lab.until_rows("b", "SELECT FROM pg_locks WHERE mode = 'AccessExclusiveLock' AND NOT granted")
    waiting = asyncio.create_task(other.execute("SELECT * FROM rows_of_all"))
    async with asyncio.timeout(DEADLINE_S):
        while (blocked := await wait_for_session(standby, other.info.backend_pid, blocked=True)).blocked_ms <= 100:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert not list(find_violations(await list_client_sessions(standby.instance), classes, {}, 3000))
    assert await stop_statement(standby.instance, blocked.id, terminate=False)
    with pytest.raises(psycopg.errors.QueryCanceled):
        await waiting


async def test_resource_usage_includes_parallel_workers(lab: Lab) -> None:
    primary = await lab.primary("a")
    await lab.execute(
        "a", "CREATE TABLE large AS SELECT i, repeat('x', 500) AS filler FROM generate_series(1, 50000) i"
    )
    sorting, idle = await lab.connect("a"), await lab.connect("a")
    usage = ResourceUsageTracker(primary.instance)
    settings = {
        "work_mem": "64kB",
        "min_parallel_table_scan_size": "0",
        "parallel_setup_cost": "0",
        "parallel_tuple_cost": "0",
        "parallel_leader_participation": "off",
    }
    for name, value in settings.items():
        await sorting.execute(f"SET {name} = '{value}'")
    sleeping = asyncio.create_task(idle.execute("SELECT pg_sleep(600)"))
    working = asyncio.create_task(
        sorting.execute(
            "SELECT count(*) FROM (SELECT l.i FROM large l, generate_series(1, 2000) ORDER BY l.filler, l.i OFFSET 0) s"
        )
    )
    async with asyncio.timeout(DEADLINE_S):
        while True:
            sessions = {
                session.id[0]: session for session in await usage.measure(await list_client_sessions(primary.instance))
            }
            busy = sessions.get(sorting.info.backend_pid)
            if busy is not None and busy.cpu_ms > 500 and busy.temp_bytes > 1 << 20:
                break
            assert not working.done()
            await asyncio.sleep(0.05)
    assert (sessions[idle.info.backend_pid].cpu_ms, sessions[idle.info.backend_pid].temp_bytes) == (0, 0)
    assert all(session.cpu_ms == session.temp_bytes == 0 for session in await list_client_sessions(primary.instance))
    for session in (sessions[idle.info.backend_pid], busy):
        assert await stop_statement(primary.instance, session.id, terminate=False)
    for task in (sleeping, working):
        with pytest.raises(psycopg.errors.QueryCanceled):
            await task


async def test_sessions_are_listed_when_disk_hangs(lab: Lab) -> None:
    primary, unblocked = await lab.primary("a"), threading.Event()
    idle = await lab.connect("a")
    await idle.execute("BEGIN")
    try:
        with pytest.raises(DiskTimeoutError):
            await primary.instance.disk.call("temporary files", unblocked.wait, 1)
        assert idle.info.backend_pid in [
            session.id[0]
            for session in await ResourceUsageTracker(primary.instance).measure(
                await list_client_sessions(primary.instance)
            )
        ]
    finally:
        unblocked.set()
