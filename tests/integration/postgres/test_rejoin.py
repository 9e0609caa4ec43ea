"""Finding the end of WAL, rewinding and cloning on real servers."""

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import psutil
import psycopg
import pytest

from holdfast.core.model.cluster_state import BARRIER_NAME, NO_QUORUM, Member
from holdfast.core.model.errors import ConfigurationError, CopyFailedError, HostEnvironmentError, PostgresError
from holdfast.core.model.lost_transactions import LostTransactionReport, TupleCounts
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.incident.lost.divergent_wal import read_lost_transaction_reports
from holdfast.postgres import instance, rejoin
from holdfast.postgres.layout import get_free_bytes
from holdfast.postgres.programs import ProgramResult
from holdfast.postgres.server import Server
from holdfast.postgres.wal.control_file import read_control
from holdfast.postgres.wal.timelines import format_segment_name
from holdfast.system.files import make_directory
from tests.support.postgres.lab import DEADLINE_S, PARAMETERS, Lab, ignore_progress, new_incarnation

pytestmark = pytest.mark.live


async def write(lab: Lab, node: str, stop: asyncio.Event) -> None:
    """Insert rows until `stop` is set or the server is killed."""
    session = await lab.connect(node)
    await session.execute("CREATE TABLE IF NOT EXISTS filler AS SELECT 1 AS i, repeat('x', 700) AS filler")
    with contextlib.suppress(psycopg.Error):
        while not stop.is_set():
            await session.execute("INSERT INTO filler SELECT i, repeat('x', 700) FROM generate_series(1, 300) i")


async def diverged_pair(lab: Lab, epoch: int = 3, *, serves: bool = True) -> tuple[Server, Server]:
    """Return a stopped old primary with unreplicated rows, and the new primary (behind the barrier unless `serves`)."""
    old = await lab.primary("a")
    new, _ = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t AS SELECT 1 AS i")
    await lab.until_equal(old, new)
    await new.stop_streaming()
    await lab.execute("a", "INSERT INTO t SELECT generate_series(100, 200)")
    await old.stop("immediate", 5000)
    await new.promote(epoch)
    await lab.until(new, lambda v: v.status is ServerStatus.PRIMARY)
    if serves:
        await new.set_quorum(NO_QUORUM)
    await new.write_epoch_record(epoch)
    return old, new


async def test_diverged_primary_is_rewound_immediately_after_promotion(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    (lab.data_dir("a") / "standby.signal").touch()  # left by an interrupted attempt
    end = await old.find_end_of_wal()
    divergence_lsn = (await new.read_timeline_history(3))[0].switch_lsn
    assert end.timeline == 1
    assert end.lsn > divergence_lsn
    steps: list[str] = []
    stop = asyncio.Event()
    writer = asyncio.create_task(write(lab, "b", stop))  # consistency then requires WAL written during the rewind
    await old.rewind(lab.upstream("b"), end, lambda step, fraction: steps.append(step))
    stop.set()
    await writer
    assert "rewinding" in steps
    assert old.read_incarnation() is None
    view = await old.poll()
    assert (view.status, view.is_rewound) == (ServerStatus.STOPPED, True)
    member = Member("a", new_incarnation())
    await old.set_incarnation(member.incarnation)
    await lab.join(old, "b", member)
    await lab.execute("b", "INSERT INTO t VALUES (2)")
    await lab.until_equal(new, old)
    assert await lab.execute("a", "SELECT i FROM t ORDER BY i") == [(1,), (2,)]
    assert [r.member for r in (await new.poll()).replicas] == [member]
    await lab.until(old, lambda v: not old.instance.layout.rewound_marker.exists())


async def promote_without_checkpoint(lab: Lab, server: Server, epoch: int, *statements: str) -> None:
    node = server.instance.node
    await server.stop_streaming()
    ((checkpointer,),) = await lab.execute(node, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
    psutil.Process(checkpointer).suspend()
    await server.promote(epoch)
    await lab.until(server, lambda v: v.status is ServerStatus.PRIMARY)
    session = await lab.connect(node)
    for statement in ("SET synchronous_commit = local", *statements):
        await session.execute(statement.encode())


@pytest.mark.parametrize("is_cleared", [True, pytest.param(False, marks=pytest.mark.extended)])
async def test_primary_that_crashed_before_its_first_checkpoint_starts_as_standby(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, is_cleared: bool
) -> None:
    first = await lab.primary("a")
    second, _ = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE jobs AS SELECT 1 AS id")
    await first.stop("fast", 30_000)
    await promote_without_checkpoint(lab, second, 2, "INSERT INTO jobs VALUES (2)")  # without a full-page image
    await lab.join(first, "b", Member("a", new_incarnation()))
    await lab.until_equal(second, first)
    await second.kill()
    await promote_without_checkpoint(lab, first, 3, "DELETE FROM jobs", "VACUUM jobs")
    assert await lab.execute("a", "SELECT pg_relation_size('jobs')") == [(0,)]
    await first.kill()
    end = await first.find_end_of_wal()
    if is_cleared:
        await first.start(standby=True)
        assert (await lab.until(first, lambda v: v.status is ServerStatus.STANDBY)).position == end
        assert await lab.execute("a", "TABLE jobs") == []
    else:
        monkeypatch.setattr(instance, "clear_outdated_recovery_point", AsyncMock(return_value=False))
        with contextlib.suppress(PostgresError):
            await first.start(standby=True)
        await lab.until_log("a", "WAL contains references to invalid pages")


@pytest.mark.extended
async def test_rewound_server_that_waits_for_missing_wal_must_stop(lab: Lab) -> None:
    old, _ = await diverged_pair(lab)
    await lab.execute("b", "CHECKPOINT; SELECT pg_switch_wal(); INSERT INTO t VALUES (2)")
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    control = await read_control(old.instance.installation, lab.data_dir("a"), old.instance.user)
    (old.instance.layout.wal_dir / format_segment_name(3, control.min_recovery_lsn, control.segment_bytes)).unlink()
    await old.start(standby=True)
    old.instance.timeouts = old.instance.timeouts.model_copy(update={"start_timeout_ms": 200})
    await lab.until(old, lambda v: v.status is ServerStatus.STARTING and v.restart_reason is not None)
    await old.stop("fast", 5000)
    assert (await old.poll()).is_rewound
    await old.find_end_of_wal()
    await old.clone(lab.upstream("b"), Member("a", new_incarnation()), ignore_progress)
    assert not (await old.poll()).is_rewound


@pytest.mark.extended
async def test_primary_killed_before_first_checkpoint_is_rewound_after_standby_start(lab: Lab) -> None:
    """The control file still names the timeline before the promotion, which pg_rewind trusts up to PostgreSQL 15."""
    old = await lab.primary("a")
    first, _ = await lab.standby("b")
    second, member = await lab.standby("c")
    await lab.execute("a", "CREATE TABLE t AS SELECT 1 AS i")
    await lab.execute("a", "CREATE TABLE filler AS SELECT i, repeat('x', 700) FROM generate_series(1, 5000) i")
    for standby in (first, second):
        await lab.until_equal(old, standby)
        await standby.stop_streaming()
    await old.stop("immediate", 5000)
    await first.promote(2)  # with this many dirty pages, the following checkpoint takes minutes
    await lab.until(first, lambda v: v.status is ServerStatus.PRIMARY)
    await first.set_quorum(NO_QUORUM)
    await lab.make_slots("b")
    await second.follow(lab.upstream("b"), member)
    await lab.until(second, lambda v: v.streaming)
    await lab.until_equal(first, second)
    await second.stop_streaming()
    await lab.execute("b", "INSERT INTO t SELECT generate_series(100, 200)")
    await first.kill()
    await second.promote(3)
    await lab.until(second, lambda v: v.status is ServerStatus.PRIMARY)
    await second.set_quorum(NO_QUORUM)
    await second.write_epoch_record(3)
    await first.start(standby=True)
    await lab.until(first, lambda v: v.status is ServerStatus.STANDBY)
    await first.stop("fast", 10_000)
    end = await first.find_end_of_wal()
    control = await read_control(first.instance.installation, lab.data_dir("b"), first.instance.user)
    assert (end.timeline, control.timeline, control.is_shut_down) == (2, 1, True)
    await first.rewind(lab.upstream("c"), end, ignore_progress)
    await lab.join(first, "c", Member("b", new_incarnation()))
    await lab.until_equal(second, first)
    assert await lab.execute("b", "SELECT i FROM t") == [(1,)]


async def test_rewind_does_not_need_superuser_password_of_source(lab: Lab) -> None:
    """During password rotation, a node may rejoin while its file still has the old password."""
    old, _ = await diverged_pair(lab)
    await lab.execute("b", "ALTER ROLE postgres PASSWORD 'another one'")
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)


async def test_rewind_succeeds_from_candidate_behind_barrier(lab: Lab) -> None:
    old, candidate = await diverged_pair(lab, serves=False)
    assert (await candidate.poll()).synchronous_standby_names == f"ANY 1 ({BARRIER_NAME})"
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    member = Member("a", new_incarnation())
    await old.set_incarnation(member.incarnation)
    await lab.join(old, "b", member)
    record = await candidate.write_epoch_record(3)
    await lab.until(candidate, lambda v: any(r.flush_lsn is not None and r.flush_lsn >= record for r in v.replicas))
    assert [r.member for r in (await candidate.poll()).replicas] == [member]


async def test_rewind_is_skipped_when_wal_has_not_diverged(lab: Lab) -> None:
    old = await lab.primary("a")
    new, _ = await lab.standby("b")
    await old.stop("fast", 10_000)
    end = await old.find_end_of_wal()
    assert await new.stop_streaming() == end
    await new.promote(2)
    await lab.until(new, lambda v: v.status is ServerStatus.PRIMARY)
    await new.set_quorum(NO_QUORUM)
    await old.rewind(lab.upstream("b"), end, ignore_progress)
    assert old.read_incarnation() is not None
    await lab.join(old, "b", Member("a", new_incarnation()))
    await new.write_epoch_record(2)
    await lab.until(old, lambda v: v.position is not None and v.position.timeline == 2)


async def test_no_rewind_required_is_error_for_diverged_wal(lab: Lab) -> None:
    """pg_rewind trusts the source's control file, which shows the old timeline until the first checkpoint."""
    old, _ = await diverged_pair(lab)
    end = await old.find_end_of_wal()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PGPASSWORD", "of another role")  # an agent inherits the environment of the operator's shell
        source = await rejoin.inspect_source(old.instance, lab.upstream("b"))
    outcome = ProgramResult(0, "", "pg_rewind: no rewind required")
    with pytest.raises(PostgresError, match="clone is needed"):
        await rejoin.verify_rewound(old.instance, outcome, source, end)


async def test_empty_node_takes_the_version_of_its_source_instead_of_the_newest(lab: Lab) -> None:
    await lab.primary("a")
    server = lab.server("b", bin_dir=lab.installation.bin_dir)
    server.instance.installation = replace(lab.installation, bin_dir=lab.root / "absent", version=(99, 0))
    member = Member("b", new_incarnation())
    await server.clone(lab.upstream("a"), member, ignore_progress)
    await lab.join(server, "a", member)


async def test_clone_restores_data_directory_after_failed_rewind(lab: Lab) -> None:
    old, _ = await diverged_pair(lab)
    end = await old.find_end_of_wal()
    wal = lab.data_dir("a") / "pg_wal"
    control = await read_control(old.instance.installation, lab.data_dir("a"), old.instance.user)
    assert control.timeline == 1
    for segment in wal.glob("0000000100000000*"):
        segment.unlink()
    with pytest.raises(PostgresError, match="clone is needed"):
        await old.rewind(lab.upstream("b"), end, ignore_progress)
    assert (await old.poll()).status is ServerStatus.ABSENT
    with pytest.raises(PostgresError, match="no complete data directory"):
        await old.start(standby=True)
    member = Member("a", new_incarnation())
    await old.clone(lab.upstream("b"), member, ignore_progress)
    assert old.read_incarnation() == member.incarnation
    await lab.join(old, "b", member)


@pytest.mark.parametrize("is_half_done", [True, False])
async def test_clone_on_full_disk_removes_only_incomplete_data_directory(lab: Lab, is_half_done: bool) -> None:
    old = await lab.primary("a")
    await old.stop("fast", 10_000)
    if is_half_done:
        old.instance.layout.incomplete_marker.touch()
    programs = lab.root / "programs"
    programs.mkdir()
    full = programs / "pg_basebackup"
    full.write_text("#!/bin/sh\necho 'pg_basebackup: error: could not write: No space left on device' >&2\nexit 1\n")
    full.chmod(0o755)
    old.instance.installation = replace(old.instance.installation, bin_dir=programs)
    with pytest.raises(CopyFailedError, match="is full"):
        await old.clone(lab.upstream("b"), Member("a", new_incarnation()), ignore_progress)
    assert (lab.data_dir("a") / "base").exists() is not is_half_done


async def test_rewind_and_clone_reject_directory_of_other_cluster(lab: Lab) -> None:
    await lab.primary("a")
    lab_b = lab.server("b")
    await lab_b.initialize()
    with pytest.raises(ConfigurationError, match="another cluster"):
        await lab_b.rewind(lab.upstream("a"), WalPosition(9, Lsn(1 << 40)), ignore_progress)
    identifier = lab_b.get_system_identifier()
    with pytest.raises(ConfigurationError, match="another cluster"):
        await lab_b.clone(lab.upstream("a"), Member("b", new_incarnation()), ignore_progress)
    assert lab_b.get_system_identifier() == identifier


async def test_rewind_and_clone_report_unreachable_source(lab: Lab) -> None:
    server = await lab.primary("a")
    await server.stop("fast", 10_000)
    end = await server.find_end_of_wal()
    with pytest.raises(PostgresError, match="could not query b"):
        await server.rewind(lab.upstream("b"), end, ignore_progress)
    assert (await server.poll()).status is ServerStatus.STOPPED
    with pytest.raises(PostgresError, match="pg_basebackup from b failed"):
        await server.clone(lab.upstream("b"), Member("a", new_incarnation()), ignore_progress)
    assert (await server.poll()).status is ServerStatus.STOPPED


async def test_copy_beside_a_running_standby_gets_the_wal_that_the_old_files_had(lab: Lab) -> None:
    await lab.primary("a")
    standby, _ = await lab.standby("b")
    member = Member("b", new_incarnation())
    async with standby.stage_clone(lab.upstream("a"), ignore_progress) as install:
        assert (await standby.poll()).streaming
        await lab.execute("a", "CREATE TABLE later AS SELECT 1; SELECT pg_switch_wal()")
        await lab.execute("a", "INSERT INTO later VALUES (2)")
        await standby.stop("immediate", 10_000)
        old_end = await standby.find_end_of_wal()
        await install(member)
    assert standby.read_incarnation() == member.incarnation
    await standby.start(standby=True)
    await lab.until(standby, lambda view: view.status is ServerStatus.STANDBY and (view.replay_lsn or 0) >= old_end.lsn)
    assert await lab.execute("b", "SELECT count(*) FROM later") == [(2,)]


async def test_copy_is_stopped_before_it_fills_the_volume_of_a_running_server(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    await lab.primary("a")
    standby, _ = await lab.standby("b")
    staging_dir = standby.instance.layout.staging_dir
    monkeypatch.setattr("holdfast.postgres.rejoin.get_free_bytes", lambda path: 0 if staging_dir.exists() else 1 << 40)
    with pytest.raises(CopyFailedError, match="before it filled"):
        await standby.stage_clone(lab.upstream("a"), ignore_progress).__aenter__()
    assert not staging_dir.exists()
    assert (await standby.poll()).status is ServerStatus.STANDBY


async def test_old_files_are_put_back_if_one_cannot_be_moved(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    await lab.primary("a")
    standby, member = await lab.standby("b")
    await standby.stop("fast", 10_000)
    rename = Path.rename

    def fail_for_one(path: Path, target: Path) -> Path:
        if path == lab.data_dir("b") / "pg_xact":
            raise PermissionError("immutable")
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", fail_for_one)
    with pytest.raises(CopyFailedError, match="immutable"):
        await standby.clone(lab.upstream("a"), Member("b", new_incarnation()), ignore_progress)
    assert standby.read_incarnation() == member.incarnation
    await lab.join(standby, "a", member)


async def test_checks_before_a_repair_see_the_senders_the_slot_and_the_size(lab: Lab) -> None:
    await lab.primary("a")
    standby, _ = await lab.standby("b")
    source = lab.upstream("a")
    (before,) = (await standby.measure_clone(source)).volumes
    rows = "AS SELECT repeat('x', 1000) FROM generate_series(1, 10000)"
    await lab.execute("a", f"CREATE TABLE copied {rows}; CREATE UNLOGGED TABLE omitted {rows}")
    resources = await standby.measure_clone(source)
    assert 10e6 < resources.volumes[0].needed_bytes - before.needed_bytes < 20e6
    await standby.check_upstream(source, needs_slot=False)

    await lab.execute("b", "SELECT pg_wal_replay_pause()")
    assert not await standby.is_replay_idle()
    await standby.stop("fast", 10_000)
    await standby.check_upstream(source, needs_slot=True)
    await lab.execute("a", "SELECT pg_drop_replication_slot('holdfast_b')")
    with pytest.raises(PostgresError, match="is missing"):
        await standby.check_upstream(source, needs_slot=True)
    await lab.execute("a", "ALTER ROLE holdfast_replication NOREPLICATION")
    with pytest.raises(PostgresError, match="could not connect to a"):
        await standby.check_upstream(source, needs_slot=False)


async def test_cancelled_clone_leaves_no_files_or_processes(lab: Lab) -> None:
    await lab.primary("a")
    await lab.execute("a", "CREATE TABLE t AS SELECT repeat('x', 1000) FROM generate_series(1, 20000)")
    server = lab.server("b")
    copying = asyncio.Event()

    def progress(step: str, fraction: float | None) -> None:
        copying.set()

    task = asyncio.create_task(server.clone(lab.upstream("a"), Member("b", new_incarnation()), progress))
    await copying.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert (await server.poll()).status is ServerStatus.ABSENT
    assert server.read_incarnation() is None
    agent_dir = lab.data_dir("b").with_name("data.holdfast")
    assert not (agent_dir / "staging").exists()
    assert not [p for p in psutil.process_iter() if _works_in(p, str(agent_dir))]
    server = lab.server("b")  # the cancelled call's thread may still occupy the first one's disk executor
    member = Member("b", new_incarnation())
    await server.clone(lab.upstream("a"), member, ignore_progress)
    assert server.read_incarnation() == member.incarnation


async def test_adoption_removes_leftover_staging_and_retired_directories(lab: Lab) -> None:
    """A killed agent can leave a full copy behind: a replaced data directory or an unused clone."""
    await lab.primary("a")
    agent_dir = lab.data_dir("a").with_name("data.holdfast")
    for leftover in ("retired", "staging"):
        (agent_dir / leftover / "base").mkdir(parents=True)
    agent = lab.server("a")
    assert await agent.adopt()
    async with asyncio.timeout(DEADLINE_S):
        while (agent_dir / "retired").exists() or (agent_dir / "staging").exists():  # noqa: ASYNC110 - removed in the background
            await asyncio.sleep(0.01)
    assert (await agent.poll()).status is ServerStatus.PRIMARY


def _works_in(process: psutil.Process, directory: str) -> bool:
    try:
        return process.cwd() == directory
    except psutil.Error:
        return False


async def test_cancelled_initialize_leaves_no_files(lab: Lab) -> None:
    server = lab.server("a")
    task = asyncio.create_task(server.initialize())
    staging = lab.data_dir("a").with_name("data.holdfast") / "staging"
    while not (staging / "PG_VERSION").exists():  # noqa: ASYNC110
        await asyncio.sleep(0.002)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert (await server.poll()).status is ServerStatus.ABSENT
    assert not staging.exists()


async def test_initialize_rejects_nonempty_directory(lab: Lab) -> None:
    server = lab.server("a")
    lab.data_dir("a").mkdir(parents=True)
    (lab.data_dir("a") / "precious").touch()
    with pytest.raises(ConfigurationError, match=r"postgres\.data_dir .* not empty"):
        await server.initialize()
    assert (lab.data_dir("a") / "precious").exists()


async def test_end_of_wal_is_found_at_segment_boundary(lab: Lab) -> None:
    primary = await lab.primary("a")
    ((switched,),) = await lab.execute("a", "SELECT pg_switch_wal()::text")
    assert switched
    flushed = await primary.read_flush_lsn()
    await primary.kill()
    end = await primary.find_end_of_wal()
    assert end >= WalPosition(1, flushed)
    standby = lab.server("a")
    await standby.start(standby=True)
    view = await lab.until(standby, lambda v: v.status is ServerStatus.STANDBY)
    assert view.position == end


async def test_end_of_wal_matches_recovery_after_crash_under_load(lab: Lab) -> None:
    """A partially written record must not make the two positions differ."""
    primary = await lab.primary("a")
    stop = asyncio.Event()

    await lab.execute("a", "CREATE TABLE filler (i int, filler text)")
    writers = [asyncio.create_task(write(lab, "a", stop)) for _ in range(3)]
    start = await primary.read_flush_lsn()
    await lab.until(primary, lambda v: v.position is not None and v.position.lsn > start + 40_000_000)
    await primary.kill()
    stop.set()
    await asyncio.gather(*writers)
    end = await primary.find_end_of_wal()
    await primary.start(standby=True)
    view = await lab.until(primary, lambda v: v.status is ServerStatus.STANDBY)
    assert view.position == end


async def test_rewind_preserves_and_lists_divergent_transactions(lab: Lab) -> None:
    """Covers inserts, updates, deletes, subtransactions, prepared transactions and multiple tables."""
    two_phases = {**PARAMETERS, "max_prepared_transactions": "5"}
    lab.settings_of("b", parameters=two_phases)
    old = await lab.primary("a", parameters=two_phases)
    new, _ = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t (i int PRIMARY KEY, words text)")
    await lab.execute("a", "CREATE TABLE u (i int)")
    await lab.execute("a", "INSERT INTO t SELECT i, repeat('x', 3000) FROM generate_series(1, 10) i")
    await lab.until_equal(old, new)
    await new.stop_streaming()
    session = await lab.connect("a")
    expected: dict[int, dict[str, TupleCounts]] = {}

    async def transaction(wrote: dict[str, TupleCounts], *statements: str) -> None:
        async with session.transaction():
            for statement in statements:
                await session.execute(statement.encode())
            cursor = await session.execute("SELECT pg_current_xact_id()::text::bigint")
            (xid,) = await cursor.fetchone() or (0,)
        expected[int(str(xid))] = wrote

    await transaction({"t": TupleCounts(inserted=3)}, "INSERT INTO t SELECT i, 'y' FROM generate_series(101, 103) i")
    await transaction(
        {"t": TupleCounts(updated=2, deleted=1)}, "UPDATE t SET words = 'z' WHERE i < 3", "DELETE FROM t WHERE i = 5"
    )
    await transaction(
        {"t": TupleCounts(inserted=1), "u": TupleCounts(inserted=2)},
        "INSERT INTO u VALUES (1)",
        "SAVEPOINT s",
        "INSERT INTO t VALUES (200, 'in a subtransaction')",
        "RELEASE s",
        "INSERT INTO u VALUES (2)",
    )
    for statement in ("BEGIN", "INSERT INTO u VALUES (3)", "PREPARE TRANSACTION 'two phases'"):
        await session.execute(statement.encode())
    for statement in ("BEGIN", "INSERT INTO u VALUES (4)", "ROLLBACK"):
        await session.execute(statement.encode())
    await lab.replace(old, new)
    end = await old.find_end_of_wal()
    lost = await old.rewind(lab.upstream("b"), end, ignore_progress)
    assert isinstance(lost, LostTransactionReport)
    assert (lost.divergence_lsn, lost.end_lsn) == ((await new.read_timeline_history(2))[0].switch_lsn, end.lsn)
    names = {"postgres.public.t": "t", "postgres.public.u": "u"}
    plain = {t.xid: {names[n]: w for n, w in t.relations.items() if n in names} for t in lost.client_transactions}
    prepared = [t for t in lost.client_transactions if t.prepared_gid is not None]
    assert [(t.prepared_gid, t.relations) for t in prepared] == [
        ("two phases", {"postgres.public.u": TupleCounts(inserted=1)})
    ]
    assert {xid: wrote for xid, wrote in plain.items() if xid != prepared[0].xid} == expected
    evidence = Path(lost.evidence_dir)
    assert (evidence / "pg_control").exists()
    assert list((evidence / "pg_wal").glob("0000000100000000*"))
    assert read_lost_transaction_reports(evidence.parents[1]) == [lost]


async def test_evidence_has_neither_recycled_segments_nor_passwords(lab: Lab) -> None:
    old = await lab.primary("a")
    new, _ = await lab.standby("b")
    await lab.until_equal(old, new)
    await new.stop_streaming()
    await lab.execute("a", "CREATE TABLE t AS SELECT 1 AS i")
    await lab.execute("a", "ALTER SYSTEM SET archive_cleanup_command = 'clean --password=hunter2'")
    await lab.replace(old, new)
    end, data_dir = await old.find_end_of_wal(), lab.data_dir("a")
    segment_bytes = (await read_control(old.instance.installation, data_dir, old.instance.user)).segment_bytes
    with (data_dir / "pg_wal" / format_segment_name(1, end.lsn + 5 * segment_bytes, segment_bytes)).open("wb") as file:
        file.truncate(get_free_bytes(data_dir))  # sparse, in place of many recycled segments
    lost = await old.rewind(lab.upstream("b"), end, ignore_progress)
    assert isinstance(lost, LostTransactionReport)
    evidence = Path(lost.evidence_dir)
    settings = (evidence / "postgresql.auto.conf").read_text()
    assert (lost.omitted, "archive_cleanup_command" in settings, "hunter2" in settings) == ((), True, False)
    assert max((evidence / "pg_wal").glob("?" * 24)).name == format_segment_name(1, end.lsn, segment_bytes)


@pytest.mark.extended
async def test_lost_transactions_are_listed_despite_very_long_waldump_line(lab: Lab) -> None:
    """pg_waldump prints three characters for each byte of a logical message."""
    old = await lab.primary("a")
    new, _ = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t AS SELECT 1 AS i")
    await lab.until_equal(old, new)
    await new.stop_streaming()
    await lab.execute("a", "SELECT pg_logical_emit_message(false, 'long', repeat('x', 4000000))")
    await lab.execute("a", "INSERT INTO t VALUES (2)")
    await lab.replace(old, new)
    lost = await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    assert isinstance(lost, LostTransactionReport)
    assert [t.relations for t in lost.client_transactions] == [{"postgres.public.t": TupleCounts(inserted=1)}]
    assert lost.read_error == ""


async def test_clone_rejects_nonempty_tablespace_directory(lab: Lab) -> None:
    """The files may belong to another server, so none may be removed."""
    primary = await lab.primary("a")
    space = lab.data_dir("a").parent / "space"
    make_directory(space, primary.instance.user)
    await (await lab.connect("a")).execute(f"CREATE TABLESPACE elsewhere LOCATION '{space}'".encode())
    standby = lab.server("b")
    with pytest.raises(HostEnvironmentError, match=rf'"{space}" exists but is not empty.* tablespace.* empty it'):
        await standby.clone(lab.upstream("a"), Member("b", new_incarnation()), ignore_progress)
    assert list(space.iterdir())
