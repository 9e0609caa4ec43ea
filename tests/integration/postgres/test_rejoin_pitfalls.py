"""Rejoin pitfalls from docs/internals/rejoin.md. Each is reproduced on PostgreSQL, then shown to be avoided."""

import asyncio
import hashlib
import os
from pathlib import Path
from unittest.mock import Mock

import psycopg.conninfo
import pytest

from holdfast.core.model.cluster_state import NO_QUORUM, Member
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lost_transactions import LostTransactionReport, TupleCounts
from holdfast.core.model.lsn import WalPosition, is_on_history
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres import rejoin
from holdfast.postgres.programs import ProgramResult, run_program
from holdfast.postgres.server import Server
from holdfast.postgres.wal.control_file import ControlFile, read_control
from holdfast.postgres.wal.retention import REWIND_SLOT
from holdfast.postgres.wal.timelines import format_segment_name
from holdfast.system.account import resolve_os_user
from tests.integration.postgres.test_rejoin import diverged_pair
from tests.support.postgres.lab import PARAMETERS, PASSWORD, Lab, ignore_progress, new_incarnation

pytestmark = pytest.mark.live


async def pg_rewind(lab: Lab, target: str, source: str, *options: str) -> ProgramResult:
    """Run pg_rewind directly, as an operator would."""
    settings = lab.settings_of(source)
    conninfo = psycopg.conninfo.make_conninfo(
        host=settings.host, port=settings.port, user="postgres", password=PASSWORD, dbname="postgres"
    )
    command = ["pg_rewind", "-D", str(lab.data_dir(target)), "--source-server", conninfo, *options]
    return await run_program(lab.installation, command, resolve_os_user(None), working_dir=lab.root / target / "run")


async def single_user(lab: Lab, node: str, *options: str) -> ProgramResult:
    """Start the server in single-user mode with empty input."""
    command = ["postgres", "--single", *options, "-D", str(lab.data_dir(node)), "template1"]
    run_dir = lab.root / node / "run"
    return await run_program(lab.installation, command, resolve_os_user(None), stdin="", working_dir=run_dir)


async def read_node_control(lab: Lab, node: str) -> ControlFile:
    return await read_control(lab.installation, lab.data_dir(node), resolve_os_user(None))


async def assert_rejoins(lab: Lab, old: Server, new: Server) -> None:
    """Assert that ``old`` can stream from ``new`` and ends up with the same rows."""
    member = Member("a", old.read_incarnation() or new_incarnation())
    await old.set_incarnation(member.incarnation)
    await lab.join(old, "b", member)
    await lab.execute("b", "INSERT INTO t VALUES (2)")
    await lab.until_equal(new, old)
    assert await lab.execute("a", "SELECT i FROM t ORDER BY i") == [(1,), (2,)]


def digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


async def test_diverged_standby_stalls_and_returns_lost_rows_until_rewound(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    end = await old.find_end_of_wal()
    await old.start(standby=True)
    await lab.until(old, lambda v: v.status is ServerStatus.STANDBY)
    await lab.make_slots("b")
    await old.follow(lab.upstream("b"), Member("a", new_incarnation()))
    await lab.until_log("a", "forked off current database system timeline")
    lost = await lab.execute("a", "SELECT count(*) FROM t WHERE i >= 100")
    assert lost == [(101,)], "readers see rows that the new primary does not have"
    stuck = (await old.poll()).position
    assert stuck is not None
    assert stuck.timeline == 1, "it may report streaming, but never reaches the new timeline"
    # The rule (rejoin.rewind): a node with divergent WAL is rewound before it is started.
    assert not is_on_history(end, 3, await new.read_timeline_history(3))
    await old.stop("immediate", 5000)
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    await assert_rejoins(lab, old, new)


@pytest.mark.extended
async def test_preserved_wal_is_copied_because_recovery_modifies_hard_links(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    end = await old.find_end_of_wal()
    segment = (
        lab.data_dir("a")
        / "pg_wal"
        / format_segment_name(1, end.lsn, (await read_node_control(lab, "a")).segment_bytes)
    )
    linked, before = lab.root / "a" / "linked", digest(segment)
    os.link(segment, linked)
    lost = await old.rewind(lab.upstream("b"), end, ignore_progress)
    assert digest(linked) != before, "recovery modifies the hard-linked segment"
    assert isinstance(lost, LostTransactionReport)
    assert digest(Path(lost.evidence_dir) / "pg_wal" / segment.name) == before
    await assert_rejoins(lab, old, new)


@pytest.mark.extended
async def test_directory_without_checksums_or_hint_logging_needs_clone(lab: Lab) -> None:
    """An adopted server may have neither. Crash recovery with Holdfast's settings must not hide this from pg_rewind."""
    old, new = await diverged_pair(lab)
    await old.start(standby=False)
    await lab.until(old, lambda v: v.status is ServerStatus.PRIMARY)
    await old.stop("fast", 10_000)
    command = ["pg_checksums", "--disable", "-D", str(lab.data_dir("a"))]
    outcome = await run_program(lab.installation, command, resolve_os_user(None), working_dir=lab.root / "a" / "run")
    assert outcome.status == 0, outcome.combined_output
    assert (await single_user(lab, "a", "-c", "wal_log_hints=off")).status == 0
    outcome = await pg_rewind(lab, "a", "b", "--dry-run")
    assert "needs to use either data checksums or" in outcome.combined_output, outcome.combined_output
    run_dir = lab.root / "a" / "run"
    for action in (["start", "-l", str(run_dir / "log"), "-o", "-c wal_log_hints=off"], ["stop", "-m", "immediate"]):
        command = ["pg_ctl", "-D", str(lab.data_dir("a")), *action]
        assert (await run_program(lab.installation, command, resolve_os_user(None), working_dir=run_dir)).status == 0
    with pytest.raises(PostgresError, match="clone is needed"):
        await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    assert (await old.poll()).status is ServerStatus.ABSENT
    await old.clone(lab.upstream("b"), Member("a", new_incarnation()), ignore_progress)
    await assert_rejoins(lab, old, new)


@pytest.mark.extended
async def test_rewind_handles_leftover_standby_signal(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    (lab.data_dir("a") / "standby.signal").touch()
    outcome = await pg_rewind(lab, "a", "b")
    assert outcome.status != 0
    assert "standby mode is not supported by single-user servers" in outcome.combined_output, outcome.combined_output
    assert (lab.data_dir("a") / "standby.signal").exists()
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    await assert_rejoins(lab, old, new)


async def promoted_without_a_checkpoint(lab: Lab) -> tuple[Server, Server]:
    """Return a diverged pair whose new primary has so many dirty pages that its first checkpoint takes minutes."""
    old = await lab.primary("a")
    new, _ = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t AS SELECT 1 AS i")
    await lab.execute("a", "CREATE TABLE filler AS SELECT i, repeat('x', 700) FROM generate_series(1, 8000) i")
    await lab.until_equal(old, new)
    await new.stop_streaming()
    await lab.execute("a", "INSERT INTO t SELECT generate_series(100, 200)")
    await old.stop("fast", 10_000)
    await new.promote(2)
    await lab.until(new, lambda v: v.status is ServerStatus.PRIMARY)
    await new.set_quorum(NO_QUORUM)
    await new.write_epoch_record(2)
    return old, new


@pytest.mark.extended
async def test_rewind_requests_checkpoint_on_newly_promoted_source(lab: Lab) -> None:
    old, new = await promoted_without_a_checkpoint(lab)
    assert (await read_node_control(lab, "b")).timeline == 1, "the control file must predate the promotion"
    outcome = await pg_rewind(lab, "a", "b", "--dry-run")
    # Since PostgreSQL 16, pg_rewind does not rely on the last checkpoint alone.
    assert ("no rewind required" in outcome.combined_output) is (lab.installation.major < 16), outcome.combined_output
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    assert (await read_node_control(lab, "b")).timeline == 2, "the rewind must request a checkpoint"
    await assert_rejoins(lab, old, new)


async def test_verify_rewound_rejects_real_pg_rewind_that_misses_divergence(lab: Lab) -> None:
    """Uses the actual output of pg_rewind for a source that has not checkpointed since its promotion."""
    if lab.installation.major >= 16:
        pytest.skip("not applicable: pg_rewind of PostgreSQL 16 and later is not misled")
    old, new = await promoted_without_a_checkpoint(lab)
    outcome = await pg_rewind(lab, "a", "b", "--dry-run")
    assert outcome.status == 0
    end = await old.find_end_of_wal()
    source = rejoin.RewindSource(
        str(old.get_system_identifier()), 2, await new.read_timeline_history(2), await new.read_flush_lsn()
    )
    with pytest.raises(PostgresError, match="found nothing to rewind although the WAL has diverged"):
        await rejoin.verify_rewound(old.instance, outcome, source, end)


async def diverge_with_checkpoints(lab: Lab, *, retain_wal: bool) -> tuple[Server, Server]:
    """Return a pair whose old primary checkpointed after the divergence point and removes WAL as early as possible."""
    old = await lab.primary("a", parameters={**PARAMETERS, "wal_keep_size": "0", "min_wal_size": "32MB"})
    new, _ = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t AS SELECT 1 AS i")
    await lab.execute("a", "CREATE TABLE filler (words text)")
    await lab.execute("a", "CHECKPOINT")
    await old.ensure_slots(["a", "b"])
    await lab.execute("a", FILLER)  # puts the checkpoint several segments before the divergence point
    flushed = await old.read_flush_lsn()
    await lab.until_equal(old, new)
    has_all = f"SELECT 1 FROM pg_replication_slots WHERE slot_name = 'holdfast_b' AND restart_lsn >= '{flushed}'"
    await lab.until_rows("a", has_all)
    await old.ensure_slots(["a", "b"])
    if not retain_wal:
        await lab.execute("a", f"SELECT pg_drop_replication_slot('{REWIND_SLOT}')")
    await new.stop_streaming()
    await lab.execute("a", "INSERT INTO t SELECT generate_series(100, 200)")
    for _ in range(3):
        await lab.execute("a", FILLER)
        await lab.execute("a", "CHECKPOINT")
    await lab.replace(old, new)
    return old, new


FILLER = "INSERT INTO filler SELECT repeat('x', 1000) FROM generate_series(1, 9000)"


@pytest.mark.extended
async def test_rewind_fails_without_wal_retention_slot(lab: Lab) -> None:
    old, _ = await diverge_with_checkpoints(lab, retain_wal=False)
    with pytest.raises(PostgresError, match=r"could not find previous WAL record|could not open file"):
        await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)


@pytest.mark.extended
async def test_retention_slot_keeps_wal_needed_for_rewind(lab: Lab) -> None:
    old, new = await diverge_with_checkpoints(lab, retain_wal=True)
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    await assert_rejoins(lab, old, new)


@pytest.mark.extended
@pytest.mark.parametrize("can_link", [True, False])
async def test_rewind_keeps_common_wal_that_source_has_removed(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, can_link: bool
) -> None:
    """Replay begins at the redo point of the last common checkpoint, which can be segments before its record."""
    old = await lab.primary("a")
    new, _ = await lab.standby("b", parameters={**PARAMETERS, "wal_keep_size": "0"})
    await lab.execute("a", "CREATE TABLE t AS SELECT 1 AS i")
    await lab.execute("a", "CREATE TABLE filler AS SELECT i, repeat('x', 700) FROM generate_series(1, 5000) i")
    session = await lab.connect("a")
    start = "pg_backup_start('spread')" if old.instance.installation.major >= 15 else "pg_start_backup('s', 'f', 'f')"
    backup = asyncio.create_task(session.execute(f"SELECT {start}".encode()))
    await lab.until_rows("a", "SELECT FROM pg_stat_activity WHERE wait_event = 'CheckpointWriteDelay'")
    await lab.execute("a", "UPDATE t SET i = 1; SELECT pg_switch_wal(); UPDATE t SET i = 1; SELECT pg_switch_wal()")
    await lab.execute("a", "ALTER SYSTEM SET checkpoint_completion_target = 0")
    await lab.execute("a", "SELECT pg_reload_conf()")
    await backup
    await lab.until_equal(old, new)
    await new.stop_streaming()
    await lab.execute("a", "INSERT INTO t SELECT generate_series(100, 200)")
    await lab.replace(old, new)
    await lab.execute("b", "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
    await lab.execute("b", "CHECKPOINT")
    if not can_link:  # as with a separate WAL volume
        monkeypatch.setattr("os.link", Mock(side_effect=OSError))
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    redo_segment = (lab.data_dir("a") / "backup_label").read_text().partition("(file ")[2][:24]
    assert not (new.instance.layout.wal_dir / redo_segment).exists()
    assert (old.instance.layout.wal_dir / redo_segment).exists()
    await assert_rejoins(lab, old, new)


async def test_pg_rewind_retry_without_standby_signal_runs_crash_recovery(lab: Lab) -> None:
    await diverged_pair(lab)
    await lab.execute("b", "CHECKPOINT")
    first = await pg_rewind(lab, "a", "b")
    assert first.status == 0, first.combined_output
    assert not (lab.data_dir("a") / "standby.signal").exists()
    assert (lab.data_dir("a") / "backup_label").exists()
    await pg_rewind(lab, "a", "b")
    assert not (lab.data_dir("a") / "backup_label").exists(), "the retry runs recovery as a primary"


@pytest.mark.extended
async def test_rewind_writes_standby_signal_to_prevent_crash_recovery(lab: Lab) -> None:
    old, new = await diverged_pair(lab)
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    assert (lab.data_dir("a") / "standby.signal").exists()
    assert (await single_user(lab, "a")).status != 0, "single-user recovery must be refused"
    await assert_rejoins(lab, old, new)


async def test_transaction_spanning_divergence_point_is_listed_as_lost(lab: Lab) -> None:
    """Both servers have the rows, but only the old primary has the commit record."""
    old = await lab.primary("a")
    new, _ = await lab.standby("b")
    await lab.execute("a", "CREATE TABLE t AS SELECT 1 AS i")
    session = await lab.connect("a")
    await session.execute("BEGIN")
    await session.execute("INSERT INTO t SELECT generate_series(100, 102)")
    await lab.execute("a", "CREATE TABLE u AS SELECT 1 AS i")  # flushes the open transaction's WAL to the standby
    await lab.until_equal(old, new)
    await new.stop_streaming()
    await session.execute("COMMIT")
    await lab.replace(old, new)
    end = await old.find_end_of_wal()
    divergence_lsn = (await new.read_timeline_history(2))[0].switch_lsn
    assert end > WalPosition(1, divergence_lsn)
    lost = await old.rewind(lab.upstream("b"), end, ignore_progress)
    assert isinstance(lost, LostTransactionReport)
    assert [t.relations for t in lost.client_transactions] == [{"postgres.public.t": TupleCounts(inserted=3)}]
    assert lost.salvage is not None
    assert lost.salvage.rows == 3
    await assert_rejoins(lab, old, new)
