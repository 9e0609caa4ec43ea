"""Restores of an archive that spans a failover with a discarded commit."""

import asyncio
import json
import shutil
import signal
import subprocess
import threading
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from holdfast.cli.exit_status import EXIT_BAD_INPUT, EXIT_INTERRUPTED
from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.errors import BackupError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.planning import RestoreTarget
from holdfast.features.backup.repository import CommittedHistory
from holdfast.features.backup.types import BackupRecord
from holdfast.features.backup.verification import verify_backup
from holdfast.features.incident.capture.inventory import CaptureWalRange
from holdfast.features.incident.capture.repository import verify_capture
from holdfast.features.incident.capture.worker import CaptureJob, CaptureWorker
from holdfast.features.incident.manifest import CaptureRequest
from holdfast.features.incident.settings import CaptureSettings
from holdfast.postgres.volumes import read_tablespace_links
from holdfast.postgres.wal.control_file import skip_page_header
from holdfast.system.files import change_owner, make_directory
from holdfast_lab.drill.hosts import probes
from tests.support.backup.plain import list_files
from tests.support.backup.source import Source, ignore, start_restore
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab
from tests.support.volumes import private_mounts

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live


@pytest.mark.extended
async def test_each_kind_of_target_restores_exactly_the_committed_history(lab: Lab) -> None:
    source = await Source.start(lab)
    standby, _ = await lab.standby("b")
    first = await source.back_up()
    await source.insert(1)
    await source.query("SELECT pg_create_restore_point('before 2')")
    second_xid = await source.insert(2)
    after_two = Lsn.parse(await source.query("SELECT pg_current_wal_lsn()::text"))
    await source.insert(3)
    await source.archive()
    await lab.until_equal(source.server, standby)
    await standby.stop_streaming()
    divergence = source.archived_lsn
    discarded_xid = await source.insert(-1)
    discarded = await source.back_up()
    await lab.replace(source.server, standby)
    source = replace(source, server=standby, timeline=2, archived_lsn=divergence)
    await source.repository.write_history(
        CommittedHistory(2, (standby.instance.layout.wal_dir / "00000002.history").read_text())
    )
    await source.insert(4)
    await wait_until_after(first.finished_ms)
    after_four = datetime.now(UTC)
    await source.insert(5)
    after_all = datetime.now(UTC)
    await source.archive()

    assert await source.restore(RestoreTarget()) == [1, 2, 3, 4, 5]
    assert await source.restore(RestoreTarget(time=after_four)) == [1, 2, 3, 4]
    assert await source.restore(RestoreTarget(time=after_all)) == [1, 2, 3, 4, 5]
    assert await source.restore(RestoreTarget(lsn=after_two)) == [1, 2]
    await source.query("CHECKPOINT")
    await source.back_up()  # later than the following targets
    assert await source.restore(RestoreTarget(name="before 2")) == [1]
    assert await source.restore(RestoreTarget(xid=second_xid)) == [1, 2]
    assert await source.restore(RestoreTarget(xid=second_xid, inclusive=False)) == [1]
    async with source.open() as recovery:
        for target, message in (
            (RestoreTarget(xid=second_xid + 2**32), "no commit with that ID"),
            (RestoreTarget(xid=discarded_xid, epoch=1), "committed in epoch 2"),
            (RestoreTarget(name="unknown"), "no such point"),
            (RestoreTarget(time=after_all + timedelta(hours=1)), "later than the end of the archive"),
        ):
            with pytest.raises(BackupError, match=message):
                await recovery.plan(target)
        with pytest.raises(BackupError, match="committed history has no physical backup"):
            await recovery.plan(RestoreTarget(), discarded.label)


async def test_replay_stops_before_the_first_record_of_a_page(lab: Lab) -> None:
    """The new timeline then begins at the page's header, which precedes the target."""
    source = await Source.start(lab)
    await source.back_up()
    await source.insert(1)
    await source.archive()
    first_record = skip_page_header(Lsn(source.archived_lsn), source.segment_bytes)
    await source.insert(2)
    await source.archive()
    assert await source.restore(RestoreTarget(lsn=first_record)) == [1]


async def wait_until_after(time_ms: int) -> None:
    await asyncio.sleep(max(0, time_ms / 1000 - time.time()))


async def test_bad_record_with_a_valid_file_checksum_fails_instead_of_ending_replay(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = await Source.start(lab)
    await source.back_up()
    await source.query("SELECT pg_logical_emit_message(true, 'test', 'needle')")
    await source.archive()
    await source.insert(1)
    await source.archive()

    async def fetch_and_damage(_: object, name: str, target: Path) -> bool:
        exists = await fetch(name, target)
        target.write_bytes(target.read_bytes().replace(b"needle", b"noodle"))  # noqa: ASYNC240
        return exists

    fetch = source.repository.engine.fetch_wal
    monkeypatch.setattr(type(source.repository.engine), "fetch_wal", fetch_and_damage)
    with pytest.raises(BackupError, match=r"did not reach the target.*incorrect resource manager data checksum"):
        await source.restore(RestoreTarget())
    assert not (lab.root / "work dir%").exists()


@pytest.mark.extended
async def test_tablespaces_of_the_source_are_never_written(lab: Lab) -> None:
    source = await Source.start(lab)
    for name in ("early", "late"):
        (lab.root / name).mkdir()
        change_owner(lab.root / name, source.server.instance.user)
    await source.query(f"CREATE TABLESPACE early LOCATION '{lab.root / 'early'}'")
    await source.query("ALTER TABLE t SET TABLESPACE early")
    await source.back_up()
    await source.insert(1)
    await source.archive()
    end = Lsn(source.archived_lsn)
    # Padding, so that the record begins in one segment and ends in the next.
    remaining = f"({source.segment_bytes} - (pg_current_wal_insert_lsn() - '0/0') % {source.segment_bytes})::int"
    location = lab.root.joinpath("late", *["x" * 200] * 4)
    make_directory(location, source.server.instance.user)
    await source.query("ALTER TABLESPACE early RENAME TO first")  # full-page images
    while (missing := await source.query(f"SELECT {remaining}")) > 800:
        await source.query(f"SELECT pg_logical_emit_message(false, '', repeat('x', {(missing - 800) * 9 // 10}))")
    await source.query(f"CREATE TABLESPACE late LOCATION '{location}'")
    assert await source.query(f"SELECT {remaining}") > source.segment_bytes - 900
    await source.query("ALTER TABLE t SET TABLESPACE late")
    await source.insert(2)
    await source.archive()
    await source.query("CHECKPOINT")
    before = list_files(location)
    assert await source.restore(RestoreTarget(lsn=end)) == [1]
    assert await source.restore(RestoreTarget()) == [1, 2]
    assert list_files(location) == before
    await source.query("CHECKPOINT")
    assert await source.query("SELECT count(*) FROM t") == 2


@pytest.mark.extended
async def test_verification_reports_a_failed_query_and_a_page_that_was_damaged_before_the_backup(lab: Lab) -> None:
    source = await Source.start(lab)

    async def verify(backup: BackupRecord, query: str) -> str | None:
        arguments = source.repository, backup, lab.installation, lab.root / "scratch", ignore
        return (await verify_backup(*arguments, user=source.server.instance.user, queries=[("postgres", query)])).error

    await source.insert(1)
    intact = await source.back_up()
    assert await verify(intact, "SELECT count(*) = 1 FROM t") is None
    assert "did not return true" in str(await verify(intact, "SELECT count(*) = 2 FROM t"))
    with (lab.data_dir("a") / await source.query("SELECT pg_relation_filepath('t')")).open("r+b") as file:
        file.seek(4096)
        file.write(b"damage")
    assert "found damage" in str(await verify(await source.back_up(), "SELECT true"))
    assert not (lab.root / "scratch").exists()


@pytest.mark.extended
@pytest.mark.parametrize("include_data_files", [False, True])
async def test_capture_starts_with_its_unarchived_commits_and_stays_unchanged(
    lab: Lab, include_data_files: bool
) -> None:
    source = await Source.start(lab)
    await source.back_up()
    await source.insert(1)
    await source.archive()
    await source.insert(2)
    await source.server.stop("immediate", 60_000)
    end, layout = await source.server.find_end_of_wal(), source.server.instance.layout
    settings = CaptureSettings(include_data_files=include_data_files, wal_before_divergence_bytes=0)
    wal_range = CaptureWalRange(1, end.lsn, Lsn(source.archived_lsn), source.segment_bytes)
    request = CaptureRequest(2, CaptureTrigger.REWIND, end, None, 300)
    job = CaptureJob("a", "00000001", "0", request, layout, lab.root / "captures", settings, None, wal_range, b"{}", {})
    capture = Path(CaptureWorker(job, threading.Event(), ignore).run().directory)

    change_owner(lab.root, layout.owner)
    arguments = "--capture", capture, "--from", lab.root / "repository", "--work-dir", lab.root, "--json"
    async with start_restore(lab, *arguments, user=layout.owner) as process:
        assert process.stdout is not None
        dsn = json.loads(await process.stdout.readline())["dsn"]
        assert await probes.fetch(dsn, "SELECT n FROM t ORDER BY n") == [(1,), (2,)]
        process.send_signal(signal.SIGINT)
        assert await process.wait() == EXIT_INTERRUPTED
    assert verify_capture(capture)[1] == []
    assert list(lab.root.glob("holdfast-scratch-*")) == []


@pytest.mark.extended
async def test_read_only_snapshot_starts_without_touching_the_files_that_it_names(lab: Lab) -> None:
    source = await Source.start(lab)
    await source.insert(1)
    await source.server.stop("immediate", 60_000)
    layout = source.server.instance.layout
    pid_file = layout.agent_dir / "external.pid"
    with (layout.data_dir / "postgresql.auto.conf").open("a") as file:
        file.write(f"external_pid_file = '{pid_file}'\n")
    snapshot = lab.root / "snapshot"
    arguments = "--snapshot", snapshot, "--work-dir", lab.root, "--json"
    copy = shutil.copytree(layout.data_dir, lab.root / "copy")
    change_owner(lab.root, layout.owner)
    with private_mounts():
        subprocess.run(["mount", "--mkdir", "--bind", "-r", copy, snapshot], check=True)  # noqa: ASYNC221
        async with start_restore(lab, *arguments, user=layout.owner) as process:
            assert process.stdout is not None
            dsn = json.loads(await process.stdout.readline())["dsn"]
            assert await probes.fetch(dsn, "SELECT n FROM t") == [(1,)]
            assert not pid_file.exists()
        assert list(lab.root.glob("holdfast-scratch-*")) == []
        small = lab.root / "small"
        subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "-o", "size=200M", "tmpfs", small], check=True)  # noqa: ASYNC221
        async with start_restore(
            lab, "--snapshot", snapshot, "--work-dir", small, "--json", user=layout.owner
        ) as process:
            assert process.stdout is not None
            assert "dsn" in json.loads(await process.stdout.readline())
            (small / "ballast").write_bytes(bytes(shutil.disk_usage(small).free - 40 * 1024**2))
            assert await process.wait() == 2
        assert list(small.iterdir()) == [small / "ballast"]
        (copy / "pg_tblspc/16384").symlink_to(layout.agent_dir)
        async with start_restore(lab, *arguments, user=layout.owner) as process:
            assert await process.wait() == 2


@pytest.mark.extended
async def test_command_needs_a_time_zone_and_a_choice_between_clusters_and_prints_its_report(lab: Lab) -> None:
    source = await Source.start(lab)
    await source.back_up()
    xid = await source.insert(1)
    await source.archive()
    shutil.copytree(lab.root / "repository" / "main-0a", lab.root / "repository" / "main-0b")
    for record in (lab.root / "repository" / "main-0b").glob("*.json"):
        record.write_text(record.read_text().replace('"0a"', '"0b"'))

    async def run(*options: object) -> tuple[int | None, str]:
        async with start_restore(
            lab, "--from", lab.root / "repository", "--dir", lab.root / "new", *options
        ) as process:
            output, _ = await process.communicate()
        return process.returncode, output.decode()

    assert await run() == (EXIT_BAD_INPUT, "")
    shutil.rmtree(lab.root / "repository" / "main-0b")
    assert await run("--to-time", "2026-03-01 14:30") == (EXIT_BAD_INPUT, "")
    status, output = await run("--cluster-id", "0a", "--to-xid", f"1:{xid}")
    assert status == 0
    assert all(text in output for text in (f"transaction {xid}", "RPO", "RTO", f"up --dir {lab.root / 'new'}"))


async def test_tablespaces_go_to_the_given_locations_beside_other_files(lab: Lab) -> None:
    source = await Source.start(lab)
    locations = {}
    for name in ("early", "late", "too_late"):
        for directory in (lab.root / name, lab.root / f"new-{name}" / "former"):
            make_directory(directory, source.server.instance.user)
        change_owner(lab.root / f"new-{name}", source.server.instance.user)
        await source.query(f"CREATE TABLESPACE {name} LOCATION '{lab.root / name}'")
        await source.query(f"CREATE TABLE {name} TABLESPACE {name} AS SELECT 1")
        oid = await source.query(f"SELECT oid::text FROM pg_tablespace WHERE spcname = '{name}'")
        locations[oid] = lab.root / f"new-{name}"
        if name == "early":
            backup = await source.back_up()
            assert await source.repository.engine.read_tablespaces(backup.label) == {oid: str(lab.root / name)}
        elif name == "late":
            await source.archive()
            end = Lsn(source.archived_lsn)
    await source.archive()
    async with source.open() as recovery:
        recovery.locations = locations
        plan = await recovery.plan(RestoreTarget(lsn=end))
        await recovery.restore_files(plan)
        await recovery.replay(plan)
        assert read_tablespace_links(recovery.server.data_dir) == dict(list(locations.items())[:2])
    assert [len(list(location.glob("PG_*"))) for location in locations.values()] == [1, 1, 0]
    assert all((location / "former").is_dir() for location in locations.values())
