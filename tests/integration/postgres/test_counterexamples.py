"""Counterexamples from docs/internals/protocol.md, reproduced on real PostgreSQL servers.

Each test violates a protocol rule manually and observes the damage, then shows that Holdfast prevents it.
``COUNTEREXAMPLE_TESTS`` lists the tests for each counterexample, including those in other modules.
"""

import ast
import asyncio
import contextlib
import os
import re
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import psycopg
import pytest

from holdfast.core.model.cluster_state import NO_QUORUM, Member, Quorum
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres.config import BARRIER, REPLICATION_ROLE, RuntimeConfig
from holdfast.postgres.programs import build_user_arguments, run_program
from holdfast.postgres.server import Server
from holdfast.postgres.wal.timelines import list_timelines, write_placeholders
from holdfast.system.account import resolve_os_user
from tests.support.postgres.lab import DEADLINE_S, PASSWORD, Lab, new_incarnation
from tests.support.postgres.tcp_relay import Relay

pytestmark = pytest.mark.live

_TESTS = Path(__file__).resolve().parents[2]
COUNTEREXAMPLE_TESTS = {
    "direct writer without barrier": (
        "integration/postgres/test_counterexamples.py::test_barrier_blocks_session_opened_before_promotion",
        "integration/postgres/test_failover.py::test_barrier_holds_commit_of_existing_session_until_quorum_is_set",
        "e2e/shared/test_failover.py::test_no_write_is_acknowledged_before_epoch_is_serving",
    ),
    "standby names not yet applied": (
        "integration/postgres/test_counterexamples.py::test_standby_names_take_effect_only_after_checkpointer_reload",
    ),
    "restart with placeholder histories": (
        "integration/postgres/test_counterexamples.py::test_placeholder_histories_break_standby_start_unless_removed",
        "integration/postgres/test_failover.py::test_standby_restarts_after_abandoned_promotion",
        "integration/postgres/test_failover.py::test_wal_of_later_timeline_survives_restart",
    ),
    "paused replay": (
        "integration/postgres/test_counterexamples.py::test_paused_standby_confirms_commits_until_walreceiver_stops",
        "integration/postgres/test_failover.py::test_detach_succeeds_with_replay_paused",
        "integration/postgres/test_failover.py::test_detach_succeeds_during_recovery_conflict",
    ),
    "cancelled commit wait": (
        "integration/postgres/test_counterexamples.py::test_cancelled_wait_reports_success_without_replication",
        "integration/proxy/test_connection_loss.py::test_canceled_synchronous_replication_wait_reports_unknown_outcome",
        "integration/proxy/test_connection_loss.py::test_waiting_commit_is_not_cancelled",
    ),
    "incomplete clone under a listed name": (
        "integration/postgres/test_counterexamples.py::test_incomplete_clone_does_not_confirm_commits_under_old_name",
    ),
    "one standby counted twice": (
        "integration/postgres/test_counterexamples.py::test_slot_prevents_counting_standby_twice",
        "integration/postgres/test_slots.py::test_slot_manager_terminates_stale_walsender",
    ),
    "independent promotions": (
        "integration/postgres/test_counterexamples.py::test_independent_promotions_reuse_timeline_and_mislead_pg_rewind",
    ),
    "rewind just after promotion": (
        "integration/postgres/test_rejoin.py::test_diverged_primary_is_rewound_immediately_after_promotion",
        "integration/postgres/test_rejoin.py::test_no_rewind_required_is_error_for_diverged_wal",
    ),
}


@pytest.mark.parametrize("counterexample", COUNTEREXAMPLE_TESTS)
def test_counterexample_table_cites_existing_tests(counterexample: str) -> None:
    for path in COUNTEREXAMPLE_TESTS[counterexample]:
        file, _, name = path.partition("::")
        defined = ast.walk(ast.parse((_TESTS / file).read_text()))
        assert name in {n.name for n in defined if isinstance(n, ast.AsyncFunctionDef | ast.FunctionDef)}, path


WAITING = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@contextlib.asynccontextmanager
async def committing(lab: Lab, node: str, statement: str) -> AsyncIterator[asyncio.Task[psycopg.AsyncCursor[object]]]:
    """Run a statement in a direct session, and cancel it on exit."""
    session = await lab.connect(node)
    task = asyncio.ensure_future(session.execute(statement.encode()))
    try:
        yield task
    finally:
        await session.cancel_safe()
        with contextlib.suppress(psycopg.Error):
            await task


async def test_barrier_blocks_session_opened_before_promotion(lab: Lab) -> None:
    """Without the barrier, a promoted server acknowledges an existing session's commit that no standby has."""
    primary = await lab.primary()
    candidate, _ = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t (i int)")
    await lab.until_equal(primary, candidate)
    early = await lab.connect("b")
    await early.execute("SELECT 1")
    await primary.stop("immediate", 5000)
    await candidate.stop_streaming()
    await candidate.set_quorum(NO_QUORUM)
    with pytest.raises(PostgresError, match="is not the barrier"):
        await candidate.promote(2)
    await lab.execute("b", "SELECT pg_promote()")
    await early.execute("INSERT INTO t VALUES (1)")
    assert (await candidate.poll()).replicas == ()

    await candidate.set_quorum(None)  # the rule: the barrier stays until the cluster state is SERVING
    await lab.until(candidate, lambda view: view.standby_names_applied)
    async with committing(lab, "b", "INSERT INTO t VALUES (2)") as commit:
        await lab.until_rows("b", WAITING)
        assert not commit.done()


async def test_standby_names_take_effect_only_after_checkpointer_reload(lab: Lab) -> None:
    """Commits do not wait until the checkpointer, which may be blocked on I/O, has processed the reload."""
    primary = await lab.primary()
    standby, member = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t (i int)")
    await primary.set_quorum(NO_QUORUM)
    await lab.until(primary, lambda view: view.standby_names_applied)
    await standby.stop("fast", 10_000)
    ((checkpointer,),) = await lab.execute("a", "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
    os.kill(checkpointer, signal.SIGSTOP)
    try:
        quorum = Quorum(frozenset({member}), 1)
        await primary.set_quorum(quorum)
        for number in range(10):
            view = await primary.poll()
            assert (view.synchronous_standby_names, view.standby_names_applied) == (str(quorum), False)
            await lab.execute("a", f"INSERT INTO t VALUES ({number})")  # acknowledged without being replicated
    finally:
        os.kill(checkpointer, signal.SIGCONT)
    # The rule: the cluster state records a stricter quorum only after its members have flushed the WAL up to here.
    taken = await lab.until(primary, lambda view: view.standby_names_applied)
    assert taken.position is not None
    assert taken.position.lsn >= view.position.lsn  # type: ignore[union-attr]
    async with committing(lab, "a", "INSERT INTO t VALUES (10)") as commit:
        await lab.until_rows("a", WAITING)
        assert not commit.done()


async def test_placeholder_histories_break_standby_start_unless_removed(lab: Lab) -> None:
    """History files above the end of WAL make a standby target a timeline that does not exist."""
    primary = await lab.primary()
    standby, member = await lab.standby("b")
    await standby.stop("fast", 10_000)
    write_placeholders(lab.data_dir("b") / "pg_wal", 5, resolve_os_user(None), archived=False)
    instance = standby.instance
    exited = asyncio.Event()
    postmaster = await instance.spawn(
        RuntimeConfig(BARRIER, lab.upstream("a"), member.application_name, cancel_conflicts=False), exited, standby=True
    )
    try:
        async with asyncio.timeout(DEADLINE_S):
            while "unexpected timeline ID 1" not in lab.server_log("b"):
                assert not exited.is_set(), lab.server_log("b")[-2000:]
                await asyncio.sleep(0.02)
    finally:
        await postmaster.stop("immediate", 5000)
        await postmaster.wait(5000)
        await standby.kill()

    await lab.join(standby, "a", member)  # the rule: remove history files above the end of WAL before starting
    assert list_timelines(lab.data_dir("b") / "pg_wal") == []
    await lab.execute("a", "CREATE TABLE t (i int)")
    await lab.until_equal(primary, standby)


async def test_paused_standby_confirms_commits_until_walreceiver_stops(lab: Lab) -> None:
    """With replay paused, a standby keeps confirming commits after ``primary_conninfo`` is cleared."""
    primary = await lab.primary()
    standby, member = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t (i int)")
    await lab.until_equal(primary, standby)
    await primary.set_quorum(Quorum(frozenset({member}), 1))
    await lab.execute("b", "SELECT pg_wal_replay_pause()")
    await lab.until_rows("b", "SELECT 1 WHERE pg_get_wal_replay_pause_state() = 'paused'")
    await lab.clear_upstream(standby)
    await lab.until(standby, lambda v: v.upstream_host is None)  # each session processes the reload separately
    await lab.execute("a", "INSERT INTO t VALUES (1)")

    await standby.stop_streaming()  # the rule: the walreceiver must exit before the position is read
    async with committing(lab, "a", "INSERT INTO t VALUES (2)") as commit:
        await lab.until_rows("a", WAITING)
        assert not commit.done()


async def test_cancelled_wait_reports_success_without_replication(lab: Lab) -> None:
    """See tests/integration/proxy/test_connection_loss.py for the proxy's response in this case."""
    primary = await lab.primary()
    standby, _ = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t (i int)")
    await lab.until_equal(primary, standby)
    await primary.set_quorum(Quorum(frozenset({Member("c", new_incarnation())}), 1))
    await standby.stop_streaming()
    session = await lab.connect("a")
    warnings: list[tuple[str | None, str | None]] = []
    session.add_notice_handler(lambda notice: warnings.append((notice.severity, notice.source_function)))
    commit = asyncio.ensure_future(session.execute("INSERT INTO t VALUES (1)"))
    await lab.until_rows("a", WAITING)
    await lab.execute("a", "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
    assert (await commit).statusmessage == "INSERT 0 1"
    assert warnings == [("WARNING", "SyncRepWaitForLSN")]
    assert await lab.execute("a", "SELECT i FROM t") == [(1,)]
    assert await lab.execute("b", "SELECT i FROM t") == []


@contextlib.asynccontextmanager
async def receiving(lab: Lab, source: str, application_name: str) -> AsyncIterator[None]:
    """Run pg_receivewal, which confirms WAL but cannot be promoted."""
    settings = lab.settings_of(source)
    path = lab.root / "received"
    path.mkdir()
    user = resolve_os_user(None)
    if user is not None:
        os.chown(path, user.uid, user.gid)
    conninfo = f"host={settings.host} port={settings.port} user={REPLICATION_ROLE} application_name={application_name}"
    process = await asyncio.create_subprocess_exec(
        *(str(lab.installation.get_program_path("pg_receivewal")), "-D", str(path), "-d", conninfo, "--synchronous"),
        "--no-loop",
        env={"PGPASSWORD": PASSWORD},
        cwd=path,
        stderr=asyncio.subprocess.DEVNULL,
        **build_user_arguments(user),
    )
    try:
        yield
    finally:
        process.kill()
        await process.wait()


async def test_incomplete_clone_does_not_confirm_commits_under_old_name(lab: Lab) -> None:
    """PostgreSQL counts any replication client that uses a listed name, even if it has no usable data directory."""
    primary = await lab.primary()
    standby, listed = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t (i int)")
    await primary.set_quorum(Quorum(frozenset({listed}), 1))
    await standby.kill()
    async with committing(lab, "a", "INSERT INTO t VALUES (1)") as commit:
        await lab.until_rows("a", WAITING)
        assert not commit.done()
        async with receiving(lab, "a", listed.application_name):
            await commit

    # The rule: a new data directory is a new member. Neither pg_basebackup nor the clone uses the old name.
    await lab.execute("a", "ALTER SYSTEM SET log_connections = on")
    await lab.execute("a", "SELECT pg_reload_conf()")
    await lab.until_rows("a", "SELECT 1 WHERE current_setting('log_connections') = 'on'")
    await lab.until_rows("a", "SELECT 1 FROM pg_stat_replication", present=False)
    async with committing(lab, "a", "INSERT INTO t VALUES (2)") as commit:
        await lab.until_rows("a", WAITING)
        renewed = Member("b", new_incarnation())
        await standby.clone(lab.upstream("a"), renewed, lambda step, fraction: None)
        await lab.join(standby, "a", renewed)
        target = await primary.read_flush_lsn()
        view = await lab.until(primary, lambda v: any(r.flush_lsn and r.flush_lsn >= target for r in v.replicas))
        assert [(r.member, r.is_sync_candidate) for r in view.replicas] == [(renewed, False)]
        assert not commit.done()
    names = re.findall(r"replication connection authorized: .*application_name=(\S+)", lab.server_log("a"))
    assert set(names) - {renewed.application_name} == {"holdfast_clone"}


async def test_slot_prevents_counting_standby_twice(lab: Lab) -> None:
    """PostgreSQL counts connections, so a standby's stale connection counts in addition to its new one."""
    primary = await lab.primary()
    other, absent = await lab.standby("c")
    standby, twice = lab.server("b"), Member("b", new_incarnation())
    await lab.make("b", standby)
    await standby.set_incarnation(twice.incarnation)
    senders = f"SELECT 1 FROM pg_stat_replication WHERE application_name = '{twice}' AND state = 'streaming'"
    async with Relay(lab.upstream("a")).running() as relay:
        await lab.join(standby, "a", twice, relay.upstream)
        await lab.execute("a", "CREATE TABLE t (i int)")
        await primary.set_quorum(Quorum(frozenset({twice, absent}), 2))
        await other.stop_streaming()
        await lab.execute("b", "ALTER SYSTEM SET primary_slot_name = ''")
        await lab.execute("b", "SELECT pg_reload_conf()")
        await lab.until_rows("a", "SELECT 1 FROM pg_replication_slots WHERE active", present=False)
        await lab.until_rows("a", senders)
        async with committing(lab, "a", "INSERT INTO t VALUES (1)") as commit:
            await lab.until_rows("a", WAITING)
            await lab.until_rows("a", f"{senders} AND flush_lsn = pg_current_wal_flush_lsn()")
            assert not commit.done()
            relay.sever()
            await commit  # acknowledged although only one standby has it
        assert await lab.execute("a", senders) == [(1,), (1,)]

        await lab.execute("b", "ALTER SYSTEM RESET primary_slot_name")  # the rule: each standby uses its own slot
        await lab.execute("b", "SELECT pg_reload_conf()")
        await lab.execute("a", "SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
        through_slot = f"{senders} AND pid IN (SELECT active_pid FROM pg_replication_slots)"
        await lab.until_rows("a", through_slot)
        # The standby may have reconnected without a slot in the meantime. Wait for that connection to end too.
        await lab.until_rows("a", f"{senders} EXCEPT ALL {through_slot}", present=False)
        async with committing(lab, "a", "INSERT INTO t VALUES (2)") as commit:
            await lab.until_rows("a", WAITING)
            await lab.until_rows("a", f"{senders} AND flush_lsn = pg_current_wal_flush_lsn()")
            relay.sever()
            await lab.until_log("b", "is active for PID")
            assert await lab.execute("a", senders) == [(1,)]
            for node, sender in (await primary.list_walsenders()).items():
                await primary.terminate_walsender(node, sender)
            await lab.until(standby, lambda v: v.streaming)
            await lab.until_rows("a", f"{senders} AND flush_lsn = pg_current_wal_flush_lsn()")
            assert await lab.execute("a", senders) == [(1,)]
            assert not commit.done()
            await lab.make_slots("a")
            await other.follow(lab.upstream("a"), absent)
            await commit


async def make_equal_standbys(lab: Lab) -> tuple[Server, Server]:
    """Return two detached standbys at the same position, with their primary stopped."""
    primary = await lab.primary()
    one, _ = await lab.standby("b")
    other, _ = await lab.standby("c")
    await lab.execute("a", "CREATE TABLE t (i int)")
    await lab.until_equal(primary, one)
    await lab.until_equal(primary, other)
    await primary.stop("fast", 10_000)
    assert await one.stop_streaming() == await other.stop_streaming()
    return one, other


@pytest.mark.extended
async def test_independent_promotions_reuse_timeline_and_mislead_pg_rewind(lab: Lab) -> None:
    """By default both servers choose the same timeline, and pg_rewind detects no divergence."""
    one, other = await make_equal_standbys(lab)
    for node, server in (("b", one), ("c", other)):
        await server.set_quorum(NO_QUORUM)
        await lab.execute(node, "SELECT pg_promote()")
        await lab.execute(node, "CHECKPOINT")
    await lab.execute("b", "INSERT INTO t SELECT generate_series(1, 1000)")
    await lab.execute("c", "INSERT INTO t VALUES (2)")
    histories = [(lab.data_dir(node) / "pg_wal" / "00000002.history").read_bytes() for node in ("b", "c")]
    assert histories[0] == histories[1]
    await one.stop("fast", 10_000)
    settings = lab.settings_of("c")
    source = psycopg.conninfo.make_conninfo(
        host=settings.host, port=settings.port, user="postgres", password=PASSWORD, dbname="postgres"
    )
    dry_run = ["pg_rewind", "--dry-run", "-D", str(lab.data_dir("b")), "--source-server", source]
    outcome = await run_program(lab.installation, dry_run, resolve_os_user(None), working_dir=lab.root / "b" / "run")
    assert "no rewind required" in outcome.combined_output, outcome.combined_output
    with pytest.raises(PostgresError, match="clone is needed"):
        await one.rewind(lab.upstream("c"), await one.find_end_of_wal(), lambda step, fraction: None)


@pytest.mark.extended
async def test_promotions_in_different_epochs_can_be_rewound(lab: Lab) -> None:
    """The rule: the timeline is the epoch, so pg_rewind detects the divergence and removes the old primary's row."""
    one, other = await make_equal_standbys(lab)
    for server, epoch in ((one, 2), (other, 3)):
        await server.promote(epoch)
        await lab.until(server, lambda v: v.status is ServerStatus.PRIMARY)
        await server.set_quorum(NO_QUORUM)
        await server.write_epoch_record(epoch)
    await lab.execute("b", "INSERT INTO t VALUES (1)")
    await lab.execute("c", "INSERT INTO t VALUES (2)")
    await one.stop("fast", 10_000)
    end = await one.find_end_of_wal()
    assert end.timeline == 2
    await one.rewind(lab.upstream("c"), end, lambda step, fraction: None)
    member = Member("b", new_incarnation())
    await one.set_incarnation(member.incarnation)
    await lab.join(one, "c", member)
    await lab.until_equal(other, one)
    assert await lab.execute("b", "SELECT i FROM t") == [(2,)]
