"""Verification passes only if every point in the recoverable window can be restored."""

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from holdfast.core.model.errors import BackupError, HoldfastError, HostEnvironmentError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.features.backup import catalog, rules
from holdfast.features.backup.configuration import ConfigurationVersion, StoredConfiguration, write_configuration
from holdfast.features.backup.planning import RestoreTarget
from holdfast.features.backup.repository import CommittedHistory, Repository, open_repository
from holdfast.features.backup.types import BackupKind, VerificationRecord
from holdfast.features.backup.verification import verify_backup
from holdfast.postgres.config_files import ServerFiles
from holdfast_lab.sandbox.connection import remove_check
from tests.support.backup.source import Source, describe, ignore
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import PARAMETERS, Lab

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live

EVENT_TRIGGER = """
CREATE TABLE ddl_log (tag text);
CREATE FUNCTION log_ddl() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO ddl_log VALUES (tg_tag); END';
CREATE EVENT TRIGGER log_ddl ON ddl_command_end EXECUTE FUNCTION log_ddl();
ALTER EVENT TRIGGER log_ddl ENABLE ALWAYS
"""
TRIALS = 25


async def reopen(source: Source) -> Repository:
    return await open_repository(source.repository.engine.settings, "main", "0a", source.lab.root / "engine")


async def verify(source: Source, *queries: str) -> VerificationRecord:
    """Test the newest backup and store the result, as the agent does."""
    lab = source.lab
    repository = await reopen(source)
    backup = rules.find_backup(await catalog.read_backups(repository), None).backup
    test = await verify_backup(
        repository,
        backup,
        lab.installation,
        lab.root / "scratch",
        ignore,
        user=source.server.instance.user,
        queries=[("postgres", query) for query in queries],
    )
    await repository.add_verification(test)
    return test


async def add_row(source: Source, number: int) -> Lsn:
    """Insert and archive a row, and return the LSN after its commit."""
    await source.insert(number)
    lsn = Lsn.parse(await source.query("SELECT pg_current_wal_lsn()::text"))
    await source.archive()
    return lsn


def list_files(source: Source, pattern: str) -> list[Path]:
    return sorted(path for path in (source.lab.root / "repository").rglob(pattern) if path.is_file())


async def find_segment(source: Source, lsn: Lsn) -> Path:
    (path,) = list_files(source, await source.query(f"SELECT pg_walfile_name('{lsn}') || '-*'"))
    return path


@contextmanager
def damage(path: Path, method: str, fraction: float = 0.5) -> Iterator[None]:
    original = path.read_bytes()
    offset = int(fraction * len(original))
    flipped = bytes(byte ^ 1 for byte in original[offset : offset + 1])
    contents = {
        "empty": b"",
        "truncate": original[:offset],
        "flip": original[:offset] + flipped + original[offset + 1 :],
    }
    if method == "remove":
        path.unlink()
    else:
        path.write_bytes(contents[method])
    yield
    path.write_bytes(original)


async def test_damaged_last_segment_is_found_but_an_event_trigger_is_no_damage(lab: Lab) -> None:
    source = await Source.start(lab)
    await source.query(EVENT_TRIGGER)
    await source.back_up()
    await add_row(source, 1)
    segment = await find_segment(source, await add_row(source, 2))
    with damage(segment, "empty"):
        test = await verify(source, "SELECT max(n) = 1 FROM t")
        assert test.damaged == (segment.name[:24],)
        listing = await catalog.read_listing(source.repository)
        assert [window.missing_segment for window in listing.windows] == [segment.name[:24]]
    assert (await verify(source, "SELECT max(n) = 2 FROM t")).error is None
    assert (await catalog.read_listing(source.repository)).windows[0].missing_segment is None


@pytest.mark.extended
async def test_damage_before_the_newest_backup_is_found_and_avoided_by_a_restore(lab: Lab) -> None:
    source = await Source.start(lab)
    await source.back_up()
    segment = await find_segment(source, await add_row(source, 1))
    middle = await source.back_up(BackupKind.INCREMENTAL)
    lsn = await add_row(source, 2)
    await source.back_up()
    with damage(segment, "remove"):
        assert (await verify(source)).damaged == (segment.name[:24],)
    with damage(list_files(source, f"{middle.label}/bundle/*")[0], "truncate"):
        assert (await verify(source)).damaged == (middle.label,)
        states = [entry.state for entry in await catalog.read_backups(source.repository)]
        assert states == ["unverified", "failed", "intact"]
        assert await source.restore(RestoreTarget(lsn=lsn)) == [1, 2]


@pytest.mark.extended
async def test_each_kind_of_target_before_a_damaged_segment_is_restored(lab: Lab) -> None:
    source = await Source.start(lab)
    backup = await source.back_up()
    await source.wait_until_after(backup)
    xid = await source.insert(1)
    await source.query("SELECT pg_create_restore_point('before')")
    moment = await source.query("SELECT clock_timestamp()")
    await add_row(source, 2)
    end_lsn = Lsn(source.archived_lsn)
    await source.insert(3)
    await source.query("SELECT pg_create_restore_point('after')")
    damaged_lsn = await add_row(source, 4)
    await add_row(source, 5)
    with damage(await find_segment(source, damaged_lsn), "truncate"):
        assert (await verify(source)).damaged
        assert [window.end_lsn for window in (await catalog.read_listing(source.repository)).windows] == [end_lsn]
        assert await source.restore(RestoreTarget(lsn=end_lsn)) == [1, 2]
        for target in (RestoreTarget(xid=xid), RestoreTarget(name="before"), RestoreTarget(time=moment)):
            assert await source.restore(target) == [1]
        with pytest.raises(BackupError):
            await source.restore(RestoreTarget())
    # The repaired segment is used without another test.
    assert await source.restore(RestoreTarget(name="after")) == [1, 2, 3]
    assert await source.restore(RestoreTarget(lsn=damaged_lsn)) == [1, 2, 3, 4]


@pytest.mark.extended
async def test_fault_of_the_host_or_the_test_is_not_damage(lab: Lab) -> None:
    source = await Source.start(lab)
    await source.back_up()
    with pytest.raises(HostEnvironmentError, match=r"could not be tested.*syntax error"):
        await verify(source, "SELEC true")
    (lab.root / "scratch").touch()
    with pytest.raises(HostEnvironmentError, match=r"could not be tested.*space and permissions"):
        await verify(source)
    assert {entry.state for entry in await catalog.read_backups(source.repository)} == {"unverified"}


@pytest.mark.extended
async def test_wal_that_was_damaged_before_it_was_archived_ends_the_window(lab: Lab) -> None:
    source = await Source.start(lab)
    await source.back_up()
    await add_row(source, 1)
    assert (await verify(source)).error is None
    name = await source.query("SELECT pg_walfile_name(pg_logical_emit_message(true, 'test', 'payload'))")
    await source.query("SELECT pg_switch_wal()")
    path = source.server.instance.layout.wal_dir / name
    path.write_bytes(path.read_bytes().replace(b"payload", b"damaged"))
    await add_row(source, 2)
    await source.back_up(BackupKind.INCREMENTAL)
    for _ in range(2):  # the first result must not exempt the WAL from the next test
        assert (await verify(source)).damaged == (name,)
    windows = (await catalog.read_listing(source.repository)).windows
    assert [window.missing_segment for window in windows] == [name, None]
    assert await source.restore(RestoreTarget(lsn=windows[0].end_lsn)) == [1]


@pytest.mark.extended
async def test_prepared_transaction_and_reserved_connections_do_not_prevent_a_test(lab: Lab) -> None:
    lab.settings_of("a", parameters={**PARAMETERS, "max_prepared_transactions": "1", "max_connections": "100"})
    source = await Source.start(lab)
    if lab.installation.major >= 16:
        await source.query("ALTER SYSTEM SET reserved_connections = 50")
    await source.insert(1)
    await source.query("BEGIN; TRUNCATE t; PREPARE TRANSACTION 'it''s open'")
    await source.back_up()
    assert (await verify(source, "SELECT n = 1 FROM t")).error is None


@pytest.mark.extended
async def test_verbose_log_of_the_source_does_not_prevent_a_restore(lab: Lab) -> None:
    source = await Source.start(lab)
    await source.query("ALTER SYSTEM SET log_error_verbosity = verbose")
    await source.back_up()
    await add_row(source, 1)
    assert await source.restore(RestoreTarget()) == [1]


@pytest.mark.extended
async def test_defaults_of_the_database_do_not_prevent_a_backup(lab: Lab) -> None:
    source = await Source.start(lab)
    settings = ["role = pg_read_all_data", "statement_timeout = 1", "idle_session_timeout = 1"]
    if lab.installation.major >= 17:
        settings.append("transaction_timeout = 1")
    await source.query("; ".join(f"ALTER DATABASE postgres SET {setting}" for setting in settings))
    backup = await source.repository.engine.backup(describe(source.server), BackupKind.FULL, ignore)
    assert await source.repository.engine.list_backups() == [backup]


@pytest.mark.extended
async def test_stray_and_local_files_are_no_damage(lab: Lab) -> None:
    source = await Source.start(lab)
    await source.repository.write_history(CommittedHistory(1, ""))
    await source.back_up()
    assert await source.restore(RestoreTarget()) == []
    (control_file,) = (lab.root / "engine").rglob("pg_control")
    control_file.write_bytes(b"")  # as after a power failure
    assert (await verify(source)).error is None
    for path in (*list_files(source, "timelines/*"), *list_files(source, "progress/*")):
        path.with_name(f"{path.name}.damaged").touch()
    assert (await verify(source)).error is None


@pytest.mark.extended
async def test_replay_stops_unless_the_wal_was_searched_for_tablespaces(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = await Source.start(lab)
    await source.back_up()
    async with source.open() as recovery:
        plan = await recovery.plan(RestoreTarget())
        await recovery.restore_files(plan)
        monkeypatch.setattr("holdfast.features.backup.archived_wal.run_waldump", AsyncMock(return_value=(-9, "")))
        with pytest.raises(BackupError, match="pg_waldump exited with status -9"):
            await recovery.replay(plan)


@pytest.mark.extended
async def test_restore_can_be_cancelled_while_the_repository_hangs(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    async def restore() -> None:
        async with asyncio.timeout(None) as timeout, source.repository.pin("label"):
            timeout.reschedule(0)
            await hang()

    source = await Source.start(lab)
    monkeypatch.setattr("holdfast.features.backup.store.ObjectStore.delete", hang)
    with pytest.raises(TimeoutError):
        await restore()


@pytest.mark.extended
async def test_expiry_spares_a_backup_that_is_being_restored(lab: Lab) -> None:
    source = await Source.start(lab)
    old = await source.back_up()
    lsn = await add_row(source, 1)
    newest = await source.back_up()

    async def expire() -> tuple[str, ...]:
        listing = await catalog.read_listing(source.repository)
        plan = rules.plan_expiry(listing, 0, newest.finished_ms)
        await catalog.remove_backups(source.repository, listing, plan)
        return plan.expired

    async with source.open() as recovery:
        plan = await recovery.plan(RestoreTarget(lsn=lsn))
        assert await expire() == ()
        await recovery.restore_files(plan)
        assert await expire() == ()
        await recovery.replay(plan)
        assert await (await remove_check(await recovery.server.connect()).execute("TABLE public.t")).fetchall() == [
            (1,)
        ]
    async with source.open() as recovery:  # without a pin, as on a host that can only read the repository
        assert await expire() == (old.label,)
        with pytest.raises(BackupError, match="has expired during the restore"):
            await recovery.restore_files(plan)


@pytest.mark.extended
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("key_command", [(), ("echo", "passphrase")], ids=["plain", "encrypted"])
async def test_random_damage_never_passes_if_a_restore_fails(lab: Lab, key_command: tuple[str, ...]) -> None:
    source = await Source.start(lab, key_command=key_command)
    standby, _ = await lab.standby("b")
    stored = StoredConfiguration(ServerFiles(parameters={"work_mem": "7MB"}))
    await write_configuration(source.repository, ConfigurationVersion.build(stored, WalPosition(1, Lsn(1)), 1), stored)
    await source.back_up()
    points = [await add_row(source, 0)]
    await source.back_up(BackupKind.INCREMENTAL)
    await source.query("SELECT pg_logical_emit_message(true, 'test', '')")
    await lab.until_equal(source.server, standby)
    await standby.stop_streaming()
    await lab.replace(source.server, standby)
    source = replace(source, server=standby, timeline=2)
    history = standby.instance.layout.wal_dir / "00000002.history"
    await source.repository.write_history(CommittedHistory(2, history.read_text()))
    await source.repository.engine.push_wal(history)
    points.append(await add_row(source, 1))
    await source.query("CHECKPOINT")
    await source.back_up()
    points.append(await add_row(source, 2))
    assert (await verify(source)).error is None

    generator = random.Random(len(key_command))
    for path in generator.sample(list_files(source, "*"), TRIALS):
        method = generator.choice(["remove", "empty", "truncate", "flip"])
        with damage(path, method, generator.random()):
            try:
                error = (await verify(source)).error
            except HoldfastError as failure:
                error = f"{type(failure).__name__}: {failure}"
            print(method, path.relative_to(source.repository.store.url), error or "passed")
            if error is None:
                await restore_reported_points(replace(source, repository=await reopen(source)), points)
    assert (await verify(source)).error is None


async def restore_reported_points(source: Source, points: list[Lsn]) -> None:
    """Restore the end, and a point after each earlier backup."""
    (window,) = (await catalog.read_listing(source.repository)).windows
    assert await source.restore(RestoreTarget()) == list(range(len(points)))
    for number, lsn in enumerate(points[:-1]):
        if lsn >= window.start_lsn:
            assert await source.restore(RestoreTarget(lsn=lsn)) == list(range(number + 1))
