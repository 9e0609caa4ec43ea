"""Detaching standbys, promoting behind the barrier, and following timeline switches on real servers."""

import asyncio
import os
import signal
import threading

import psycopg
import pytest

from holdfast.core.model.cluster_state import Member, Quorum
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import is_on_history
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres.config import BARRIER
from holdfast.postgres.wal.timelines import is_placeholder, list_timelines, write_placeholders
from tests.support.postgres.lab import DEADLINE_S, Lab, accepts_connections, new_incarnation

pytestmark = pytest.mark.live


async def test_promotion_uses_epoch_as_timeline_and_keeps_downstream_walreceiver(lab: Lab) -> None:
    primary = await lab.primary()
    candidate, _ = await lab.standby("b")
    follower, member = await lab.standby("c")
    await primary.stop("immediate", 5000)
    await candidate.stop_streaming()
    await follower.stop_streaming()
    await lab.make_slots("b")
    await follower.follow(lab.upstream("b"), member)
    await lab.until(follower, lambda v: v.streaming)
    [(receiver,)] = await lab.execute("c", "SELECT pid FROM pg_stat_wal_receiver")
    await candidate.promote(7)
    await candidate.promote(7)
    view = await lab.until(candidate, lambda v: v.status is ServerStatus.PRIMARY)
    assert view.position is not None
    assert view.position.timeline == 7
    assert [s.timeline for s in view.history] == [1]
    assert await candidate.read_timeline_history(7) == view.history
    with pytest.raises(PostgresError, match="no history file"):
        await candidate.read_timeline_history(5)
    await candidate.set_quorum(Quorum(frozenset({member}), 1))
    record = await candidate.write_epoch_record(7)
    assert await candidate.write_epoch_record(7) >= record
    await lab.until(candidate, lambda v: any(r.flush_lsn and r.flush_lsn >= record for r in v.replicas))
    followed = await lab.until(follower, lambda v: v.position is not None and v.position.timeline == 7)
    assert [s.timeline for s in followed.history] == [1]
    assert await lab.execute("c", "SELECT pid FROM pg_stat_wal_receiver") == [(receiver,)]
    assert await lab.execute("b", "SELECT epoch, divergence_lsn::text FROM holdfast.epochs WHERE epoch = 7") == [
        (7, str(view.history[0].switch_lsn))
    ]


async def test_slow_promotion_is_reported_until_recovery_ends(lab: Lab) -> None:
    """After a partial record, the standby's position is on the new timeline as soon as its history file exists."""
    primary = await lab.primary()
    candidate, _ = await lab.standby("b")
    await lab.execute("b", "ALTER SYSTEM SET recovery_end_command = 'until [ -e resume ]; do sleep 0.1; done'")
    writer = await lab.connect("a")
    # The WAL writer flushes only the full pages of an open transaction.
    await writer.execute("BEGIN; SELECT pg_logical_emit_message(true, 'x', repeat('x', 100000))")
    await lab.until_rows("b", "SELECT 1 WHERE pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn() > 50000")
    await primary.stop("immediate", 5000)
    await candidate.stop_streaming()
    assert not (await candidate.poll()).is_promoting
    try:
        await candidate.promote(2)
        view = await lab.until(candidate, lambda v: v.position is not None and v.position.timeline == 2)
        assert view.status is ServerStatus.STANDBY
        assert view.is_promoting
        await candidate.promote(2)
    finally:
        (lab.data_dir("b") / "resume").touch()
    view = await lab.until(candidate, lambda v: v.status is ServerStatus.PRIMARY)
    assert not view.is_promoting


async def test_standby_restarts_after_abandoned_promotion(lab: Lab) -> None:
    primary = await lab.primary()
    standby, member = await lab.standby("b")
    await standby.stop_streaming()
    wal_dir = lab.data_dir("b") / "pg_wal"
    write_placeholders(wal_dir, 5, None, archived=False)
    assert is_placeholder(wal_dir, 4)
    await standby.stop("immediate", 5000)
    await lab.join(standby, "a", member)
    assert list_timelines(wal_dir) == []
    await lab.execute("a", "CREATE TABLE t (i int)")
    await lab.until_equal(primary, standby)


async def test_wal_of_later_timeline_survives_restart(lab: Lab) -> None:
    """The control file still names timeline 1, so the placeholders below the new timeline must be kept."""
    primary = await lab.primary()
    candidate, _ = await lab.standby("b")
    follower, member = await lab.standby("c")
    await primary.stop("fast", 10_000)
    await candidate.stop_streaming()
    await lab.make_slots("b")
    await follower.follow(lab.upstream("b"), member)
    await candidate.promote(4)
    await lab.until(candidate, lambda v: v.status is ServerStatus.PRIMARY)
    await candidate.set_quorum(Quorum(frozenset({member}), 1))
    await lab.execute("b", "CREATE TABLE acknowledged AS SELECT 1 AS i")
    before = (await lab.until(follower, lambda v: v.position is not None and v.position.timeline == 4)).position
    await follower.kill()
    end = await follower.find_end_of_wal()
    await follower.start(standby=True)
    after = (await lab.until(follower, lambda v: v.status is ServerStatus.STANDBY)).position
    assert before is not None
    assert after is not None
    assert before <= end
    assert end == after


async def test_standby_start_ignores_history_file_of_unreached_timeline(lab: Lab) -> None:
    """The candidate of a superseded epoch has a real history file, but must follow the next leader."""
    primary = await lab.primary()
    other, _ = await lab.standby("b")
    abandoned, member = await lab.standby("c")
    await primary.stop("fast", 10_000)
    await abandoned.stop_streaming()
    position = await other.stop_streaming()
    await abandoned.stop("fast", 10_000)
    name = lab.data_dir("c") / "pg_wal" / "00000003.history"
    name.write_text(f"1\t{position.lsn}\tno recovery target specified\n")
    await other.promote(4)
    await lab.until(other, lambda v: v.status is ServerStatus.PRIMARY)
    await other.set_quorum(None)
    await lab.join(abandoned, "b", member)
    await other.write_epoch_record(4)
    await lab.until(abandoned, lambda v: v.position is not None and v.position.timeline == 4)


async def test_detach_succeeds_with_replay_paused(lab: Lab) -> None:
    primary = await lab.primary()
    standby, member = await lab.standby("b")
    await lab.execute("b", "SELECT pg_wal_replay_pause()")
    await lab.until_rows("b", "SELECT 1 WHERE pg_get_wal_replay_pause_state() = 'paused'")
    await lab.execute("a", "CREATE TABLE t AS SELECT generate_series(1, 1000) AS i")
    flushed = await primary.read_flush_lsn()
    await lab.until(standby, lambda v: v.position is not None and v.position.lsn >= flushed)
    position = await standby.stop_streaming()
    assert position.lsn >= flushed
    assert (await standby.poll()).upstream_host is None
    await _assert_revoked(lab, member.application_name)
    again = await standby.stop_streaming()
    assert again == position
    await lab.until(standby, lambda v: v.replay_lsn is not None and v.replay_lsn >= flushed)


async def test_detach_succeeds_during_recovery_conflict(lab: Lab) -> None:
    primary = await lab.primary()
    standby, member = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t AS SELECT generate_series(1, 1000) AS i")
    await lab.until_equal(primary, standby)
    reader = await lab.connect("b")
    await reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
    await reader.execute("SELECT count(*) FROM t")
    await lab.execute("a", "DELETE FROM t")
    await lab.execute("a", "VACUUM t")
    conflict = "SELECT 1 FROM pg_stat_activity WHERE backend_type = 'startup' AND wait_event LIKE 'RecoveryConflict%'"
    await lab.until_rows("b", conflict)
    flushed = await primary.read_flush_lsn()
    began = asyncio.get_running_loop().time()
    position = await standby.stop_streaming()
    assert position.lsn >= flushed
    await _assert_revoked(lab, member.application_name)
    await lab.until(standby, lambda v: v.replay_lsn is not None and v.replay_lsn >= flushed)
    assert asyncio.get_running_loop().time() - began < 25  # max_standby_streaming_delay is 30 s
    with pytest.raises(psycopg.Error):  # the conflicting session was cancelled
        await reader.execute("SELECT count(*) FROM t")


async def test_detach_cancels_agent_query_that_blocks_replay(lab: Lab) -> None:
    primary = await lab.primary()
    standby, _ = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t AS SELECT generate_series(1, 1000) AS i")
    await lab.until_equal(primary, standby)
    agent_query = asyncio.create_task(
        standby.instance.get_session("caches").fetch("SELECT pg_sleep(60)", deadline_ms=None)
    )
    await lab.until_rows("b", "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
    await lab.execute("a", "DELETE FROM t")
    await lab.execute("a", "VACUUM t")
    conflict = "SELECT 1 FROM pg_stat_activity WHERE backend_type = 'startup' AND wait_event LIKE 'RecoveryConflict%'"
    await lab.until_rows("b", conflict)
    await standby.stop_streaming()
    with pytest.raises(PostgresError, match="due to user request"):  # not by max_standby_streaming_delay
        await agent_query


async def test_detach_succeeds_when_startup_process_hangs(lab: Lab) -> None:
    """The agent must terminate the walreceiver itself, and the position must include all confirmed WAL."""
    primary = await lab.primary()
    standby, member = await lab.standby("b")
    [(startup,)] = await lab.execute("b", "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'")
    os.kill(startup, signal.SIGSTOP)
    try:
        await lab.execute("a", "CREATE TABLE t AS SELECT generate_series(1, 1000) AS i")
        flushed = await primary.read_flush_lsn()
        await lab.until(standby, lambda v: v.position is not None and v.position.lsn >= flushed)
        position = await standby.stop_streaming()
        assert position.lsn >= flushed
        await _assert_revoked(lab, member.application_name)
    finally:
        os.kill(startup, signal.SIGCONT)
    await lab.until(standby, lambda v: v.replay_lsn is not None and v.replay_lsn >= flushed)
    assert not (await standby.poll()).has_walreceiver


async def test_detach_succeeds_while_walreceiver_connects(lab: Lab) -> None:
    primary = await lab.primary()
    standby, member = await lab.standby("b")
    await standby.stop_streaming()
    assert primary.pid is not None
    os.kill(primary.pid, signal.SIGSTOP)
    try:
        await standby.follow(lab.upstream("a"), member)
        view = await lab.until(standby, lambda v: v.has_walreceiver)
        assert not view.streaming
        await standby.stop_streaming()
        assert not (await standby.poll()).has_walreceiver
    finally:
        os.kill(primary.pid, signal.SIGCONT)
    await lab.until_rows("a", "SELECT 1 FROM pg_stat_replication", present=False)


async def _assert_revoked(lab: Lab, application_name: str) -> None:
    """Assert that the former upstream has no walsender for the standby, and that the standby has not panicked."""
    query = f"SELECT 1 FROM pg_stat_replication WHERE application_name = '{application_name}'"
    await lab.until_rows("a", query, present=False)
    log = lab.server_log("b")
    assert "PANIC" not in log


async def test_barrier_holds_commit_of_existing_session_until_quorum_is_set(lab: Lab) -> None:
    primary = await lab.primary()
    candidate, _ = await lab.standby("b")
    follower, member = await lab.standby("c")
    await lab.execute("a", "CREATE TABLE t (i int)")
    await lab.until_equal(primary, candidate)
    early = await lab.connect("b")
    await early.execute("SELECT 1")
    await primary.stop("immediate", 5000)
    await candidate.stop_streaming()
    await follower.stop_streaming()
    await lab.make_slots("b")
    await follower.follow(lab.upstream("b"), member)
    await candidate.promote(2)
    view = await lab.until(candidate, lambda v: v.status is ServerStatus.PRIMARY)
    assert view.synchronous_standby_names == BARRIER
    commit = asyncio.create_task(early.execute("INSERT INTO t VALUES (1)"))
    waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    await lab.until_rows("b", waiting)
    record = await candidate.write_epoch_record(2)
    await lab.until(candidate, lambda v: any(r.flush_lsn and r.flush_lsn >= record for r in v.replicas))
    assert not commit.done()
    quorum = Quorum(frozenset({member}), 1)
    await candidate.set_quorum(quorum)
    await commit
    view = await candidate.poll()
    assert view.synchronous_standby_names == str(quorum)
    assert [(r.member, r.is_sync_candidate) for r in view.replicas] == [(member, True)]
    await candidate.set_quorum(None)
    assert (await candidate.poll()).synchronous_standby_names == BARRIER


async def test_promote_rejects_primary_and_existing_timeline(lab: Lab) -> None:
    primary = await lab.primary()
    with pytest.raises(PostgresError, match="already primary on timeline 1"):
        await primary.promote(2)
    with pytest.raises(PostgresError, match="primary"):
        await primary.stop_streaming()
    standby, _ = await lab.standby("b")
    (lab.data_dir("b") / "pg_wal" / "00000009.history").write_text("1\t0/3000000\tx\n")
    with pytest.raises(PostgresError, match="timeline 9 already exists"):
        await standby.promote(9)
    await standby.start(standby=True)
    await lab.until(standby, lambda view: view.status is ServerStatus.STANDBY)
    await standby.promote(9)
    assert (await lab.until(standby, lambda view: view.status is ServerStatus.PRIMARY)).history[-1].timeline == 1


async def test_poll_reports_each_lifecycle_state(lab: Lab) -> None:
    server = lab.server("a")
    assert (await server.poll()).status is ServerStatus.ABSENT
    assert server.get_system_identifier() is None
    lab.servers.remove(server)
    primary = await lab.primary()
    assert primary.get_system_identifier() is not None
    view = await primary.poll()
    assert view.position is not None
    assert view.position.timeline == 1
    assert view.synchronous_standby_names == ""
    standby, member = await lab.standby("b")
    seen = await standby.poll()
    assert seen.upstream_host == f"127.0.0.1:{lab.settings_of('a').port}"
    assert seen.has_walreceiver
    assert seen.position is not None
    assert is_on_history(seen.position, 1, ())
    assert [r.member for r in (await primary.poll()).replicas] == [member]
    await primary.stop("fast", 10_000)
    assert (await primary.poll()).status is ServerStatus.STOPPED
    await lab.until(standby, lambda v: not v.streaming)
    # A restarted standby reports its position only once it knows its end of WAL.
    await standby.stop("fast", 10_000)
    await standby.start(standby=True)
    again = await lab.until(standby, lambda v: v.status is ServerStatus.STANDBY)
    assert again.upstream_host is None
    await standby.stop("fast", 10_000)
    assert again.position == await standby.find_end_of_wal()


async def test_refused_connection_is_not_reported_as_streaming(lab: Lab) -> None:
    await lab.primary()
    foreign = lab.server("b")
    await foreign.initialize()  # another cluster
    await foreign.start(standby=True)
    await lab.until(foreign, lambda v: v.status is ServerStatus.STANDBY)
    await foreign.follow(lab.upstream("a"), Member("b", new_incarnation()))
    seen = [await foreign.poll() for _ in range(200)]
    assert not any(v.streaming for v in seen)
    async with asyncio.timeout(DEADLINE_S):
        while "identifier differs" not in str(foreign.find_exit_error()):  # noqa: ASYNC110 - polls a log file
            await asyncio.sleep(0.02)
    await lab.until(foreign, lambda v: v.has_walreceiver)


async def test_alter_system_cannot_override_managed_settings(lab: Lab) -> None:
    primary = await lab.primary(quorum=None)
    await lab.execute("a", "ALTER SYSTEM SET synchronous_standby_names = ''")
    await lab.execute("a", "ALTER SYSTEM SET restart_after_crash = on")
    await lab.execute("a", "ALTER SYSTEM SET work_mem = '5MB'")
    await primary.set_quorum(None)
    assert (await primary.poll()).synchronous_standby_names == BARRIER
    await primary.stop("fast", 10_000)
    auto = lab.data_dir("a") / "postgresql.auto.conf"
    with auto.open("a") as stream:
        stream.write("primary_conninfo = 'host=elsewhere'\nsynchronous_standby_names = '*'\n")
    await primary.start(standby=False)
    view = await lab.until(primary, lambda v: v.status is ServerStatus.PRIMARY)
    assert view.synchronous_standby_names == BARRIER
    shown = "SELECT current_setting('restart_after_crash'), current_setting('work_mem')"
    assert await lab.execute("a", shown) == [("off", "5MB")]


async def test_transaction_count_heartbeat_and_checkpoint(lab: Lab) -> None:
    primary = await lab.primary()
    assert await primary.count_active_transactions() == 0
    session = await lab.connect("a")
    await session.execute("BEGIN")
    await session.execute("SELECT 1")
    assert await primary.count_active_transactions() == 1
    await primary.write_heartbeat(1)
    await primary.write_heartbeat(3)
    assert await lab.execute("a", "SELECT id, epoch FROM holdfast.heartbeat") == [(1, 3)]
    await primary.checkpoint()
    assert await accepts_connections(primary, 5000)


async def test_standby_stops_streaming_while_a_poll_reads_wal_files(lab: Lab) -> None:
    await lab.primary()
    standby, _ = await lab.standby("b")
    release = threading.Event()
    reading = asyncio.create_task(standby.instance.disk.call("wal", release.wait, None))
    try:
        await standby.stop_streaming()
    finally:
        release.set()
        await reading
