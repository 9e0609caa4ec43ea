"""The restore of a backup's files, and the replay of the archive."""

import os
import shutil
import stat
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from datetime import UTC, timedelta, timezone
from pathlib import Path

import psycopg
import pytest

from holdfast.core.model.errors import BackupError, ConfigurationError, HostEnvironmentError, RepositoryDamageError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.node_report import DEFAULT_DISK_LOW_BYTES
from holdfast.features.backup.configuration import StoredConfiguration
from holdfast.features.backup.planning import RestorePlan, RestoreTarget, StopPoint
from holdfast.features.backup.recovery import RecoveredPosition, Recovery, find_programs, open_recovery
from holdfast.features.backup.repository import CommittedHistory
from holdfast.postgres.config import read_settings
from holdfast.postgres.config_files import ServerFiles
from holdfast.postgres.layout import WORK_DIR
from holdfast.postgres.volumes import read_tablespace_links
from holdfast.system.account import OsUser
from tests.support.features.backup.history import (
    ARCHIVE,
    FIRST,
    PAGE_BYTES,
    SECOND,
    Record,
    at,
    create_tablespace,
    name,
    second,
)
from tests.support.features.backup.simulation import UNUSABLE, Simulation, list_tree, simulation, write_files

__all__ = ["simulation"]

END = RestoreTarget()


def start(simulation: Simulation, data_dir: Path | None = None) -> AbstractAsyncContextManager[Recovery]:
    work_dir = simulation.root / "work dir%"
    return open_recovery(simulation.repository, simulation.installation, None, work_dir, simulation.progress, data_dir)


async def copy_files(simulation: Simulation, target: RestoreTarget = END) -> ServerFiles:
    """Restore the files into ``data``, and tablespaces into ``spaces``."""
    async with start(simulation, simulation.root / "data") as recovery:
        return await recovery.restore_files(await recovery.plan(target), simulation.root / "spaces")


async def recover(
    simulation: Simulation, target: RestoreTarget = END, locations: Mapping[str, Path] | None = None
) -> RecoveredPosition:
    async with start(simulation, simulation.root / "data") as recovery:
        recovery.locations = locations or {}
        plan = await recovery.plan(target)
        await recovery.restore_files(plan, simulation.root / "spaces")
        return await recovery.replay(plan)


def read_histories(simulation: Simulation) -> dict[str, str]:
    return {path.name[7]: path.read_text() for path in simulation.root.glob("data/pg_wal/*.history")}


@pytest.mark.parametrize(
    ("target", "timeline", "end_lsn", "commit_s"),
    [
        (END, 3, at(10.5) + 32, 9.5),
        (RestoreTarget(time=second(9).astimezone(timezone(timedelta(hours=2)))), 3, at(9.5), 8.5),
        (RestoreTarget(xid=704), 3, at(8.5) + 32, 8.5),
        (RestoreTarget(xid=704, inclusive=False), 3, at(8.5), None),
        (RestoreTarget(lsn=at(4)), 1, at(4), 3),
    ],
)
async def test_replay_ends_at_the_target_with_a_history_that_standbys_can_follow(
    simulation: Simulation, target: RestoreTarget, timeline: int, end_lsn: int, commit_s: float | None
) -> None:
    simulation.engine.files |= dict.fromkeys(("postmaster.pid", "standby.signal", "tablespace_map"), "")
    last_commit = None if commit_s is None else second(commit_s)
    assert await recover(simulation, target) == RecoveredPosition(WalPosition(timeline, Lsn(end_lsn)), 4, last_commit)
    text = ARCHIVE.history.text
    expected = {"3": text, "4": f"{text}\n3\t{Lsn(end_lsn)}\tno reason\n"}
    assert read_histories(simulation) == (expected if timeline == 3 else {"4": f"1\t{Lsn(end_lsn)}\trestored\n"})
    assert not (simulation.root / "work dir%").exists()


async def test_history_keeps_the_ancestors_of_the_timeline_on_which_replay_ended(simulation: Simulation) -> None:
    history = CommittedHistory(7, f"{ARCHIVE.history.text}\n3\t{at(11)}\tfailover\n\n5\t{at(12)}\tfailover\n")
    await simulation.set_archive(replace(ARCHIVE, history=history))
    assert (await recover(simulation, RestoreTarget(lsn=at(9)))).timeline == 8
    assert read_histories(simulation) == {"8": f"{ARCHIVE.history.text}\n3\t{at(9)}\trestored\n"}


@pytest.mark.parametrize(("history", "timeline"), [("", 1), ("1\t0/10\tfailover\n", 2)])
async def test_archive_of_one_timeline_is_replayed(simulation: Simulation, history: str, timeline: int) -> None:
    segments = frozenset(name(timeline, number) for number in (1, 2))
    backups = (replace(FIRST, timeline=timeline),)
    history_record = CommittedHistory(timeline, history)
    await simulation.set_archive(
        replace(ARCHIVE, history=history_record, segments=segments, backups=backups, mark=None)
    )
    end = WalPosition(timeline, Lsn(at(2.2) + 32))
    assert await recover(simulation) == RecoveredPosition(end, timeline + 1, None)


async def test_replay_fetches_ahead_up_to_its_target_and_keeps_few_segments(simulation: Simulation) -> None:
    simulation.engine.segments |= {name(3, number) for number in range(11, 30)}
    simulation.records = [Record(at(number + 0.2), "Heap", "INSERT") for number in range(7, 30)]
    cached = set()
    simulation.on_step = lambda: cached.add(len(list(simulation.root.glob("work*/wal/*"))))
    await recover(simulation, RestoreTarget(lsn=at(18.9)))
    assert sorted(simulation.engine.reads) == [*(name(3, number) for number in range(7, 20)), "second"]
    assert max(cached) <= 10
    assert simulation.stages == {"Restoring backup second": [0, 1], "Replaying WAL": [n / 12 for n in range(13)]}


@pytest.mark.parametrize(
    ("target", "fractions"),
    [
        (RestoreTarget(time=second(9)), [0, 1 / 3, 2 / 3]),
        (RestoreTarget(lsn=at(10.9)), [0, 1 / 3, 2 / 3, 1]),
        (RestoreTarget(xid=704), [0, 1]),
    ],
)
async def test_progress_of_replay_ends_at_the_target_or_else_at_the_end_of_the_archive(
    simulation: Simulation, target: RestoreTarget, fractions: list[float]
) -> None:
    simulation.records += [
        Record(at(9.6), "XLOG", "SWITCH"),
        create_tablespace(at(10.3), 1),
        Record(at(10.95), "Heap", "INSERT"),
    ]
    await recover(simulation, target)
    assert simulation.stages["Replaying WAL"] == fractions
    assert name(3, 11) not in simulation.engine.reads


async def test_replay_reads_beyond_its_target_to_find_the_next_record(simulation: Simulation) -> None:
    await simulation.set_archive(replace(ARCHIVE, backups=(replace(SECOND, start_lsn=at(8)),)))
    assert (await recover(simulation, RestoreTarget(lsn=at(8.6)))).end.lsn == at(9)
    assert simulation.stages["Replaying WAL"] == [0, 1]
    assert simulation.engine.reads == ["second", name(3, 8), name(3, 9)]
    shutil.rmtree(simulation.root / "data")
    await simulation.set_archive(ARCHIVE)
    await recover(simulation, RestoreTarget(lsn=at(8.6)))
    assert simulation.stages["Replaying WAL"][2:] == [0, 1, 1]


async def test_replay_does_not_wait_for_a_segment_that_it_does_not_need(simulation: Simulation) -> None:
    async with start(simulation) as recovery:
        plan = RestorePlan(ARCHIVE, SECOND, StopPoint(second(8.2)), at(11))
        simulation.engine.delays[name(3, 10)] = 10_000
        await recovery.restore_files(plan)
        await recovery.replay(plan)
    assert name(3, 10) not in simulation.engine.reads


async def test_restored_files_are_given_to_the_servers_user(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    owned = set()
    monkeypatch.setattr(os, "lchown", lambda path, *_: owned.add(path))
    simulation.engine.tablespaces = {"1": "/source/1"}
    async with start(simulation) as recovery:
        recovery.server.user = OsUser("", os.getuid(), os.getgid())
        await recovery.restore_files(await recovery.plan(END))
        assert owned >= {recovery.server.data_dir / "PG_VERSION", recovery.server.work_dir / "tablespaces/1/PG_17"}


async def test_damage_beyond_the_target_does_not_matter(simulation: Simulation) -> None:
    simulation.engine.faults[name(3, 9)] = RepositoryDamageError("bad checksum")
    assert (await recover(simulation, RestoreTarget(time=second(8.2)))).end.lsn == at(8.5)


async def test_segment_that_cannot_be_read_is_not_taken_for_the_end_of_the_archive(simulation: Simulation) -> None:
    simulation.engine.faults[name(3, 8)] = BackupError("timeout")
    with pytest.raises(BackupError, match=f"^could not fetch WAL segment {name(3, 8)}"):
        await recover(simulation)
    assert read_histories(simulation).keys() == {"3"}


@pytest.mark.parametrize(
    ("log", "fatal_error", "error_type"),
    [
        (["invalid magic", "incorrect checksum"], "recovery ended before the target", RepositoryDamageError),
        ([], "invalid page in block 1", RepositoryDamageError),
        ([], "recovery ended before the target", BackupError),
        (["incorrect checksum"], "out of memory", BackupError),
    ],
)
async def test_failed_replay_is_damage_only_with_evidence(
    simulation: Simulation, log: list[str], fatal_error: str, error_type: type[BackupError]
) -> None:
    simulation.fatal_error = fatal_error
    async with start(simulation) as recovery:
        plan = await recovery.plan(END)
        await recovery.restore_files(plan)
        recovery.server.log_file.write_text("".join(f"LOG:  {line}\n" for line in log))
        cause = r" \(incorrect checksum\)" if log else ""
        with pytest.raises(BackupError, match=rf"second .*: {fatal_error}{cause}\. ") as caught:
            await recovery.replay(plan)
        assert (caught.type, simulation.server.is_running) == (error_type, False)


@pytest.mark.parametrize(
    ("target", "attribute", "value"),
    [
        (RestoreTarget(xid=704), "shortfall_bytes", 32),
        (RestoreTarget(xid=704, inclusive=False), "shortfall_bytes", 1),
        (RestoreTarget(time=second(8.2)), "stop_message", "archive recovery complete"),
        (RestoreTarget(time=second(8.2)), "is_promoted", False),
    ],
)
async def test_promotion_before_the_target_is_detected(
    simulation: Simulation, target: RestoreTarget, attribute: str, value: object
) -> None:
    setattr(simulation, attribute, value)
    with pytest.raises(BackupError, match="ended before the target"):
        await recover(simulation, target)


@pytest.mark.parametrize(("source", "expected"), [(0, "1000"), (1001, "1001")])
async def test_replay_has_room_for_the_prepared_transactions_of_the_source(
    simulation: Simulation, source: int, expected: str
) -> None:
    simulation.engine.files["global/pg_control"] += f"max_prepared_xacts setting: {source}\n"
    await recover(simulation, RestoreTarget(xid=704))
    assert simulation.server.settings["max_prepared_transactions"] == expected


async def test_tablespaces_are_redirected_wherever_their_records_lie(simulation: Simulation) -> None:
    spaces = simulation.root / "spaces"
    mapped = {oid: simulation.root / "volume" / f"for-{oid}" for oid in ("2", "4", "8")}
    for location in mapped.values():
        write_files(location, {"other": ""})
    simulation.engine.tablespaces = {"1": "/source/1", "2": "/source/2"}
    simulation.engine.delays[name(3, 9)] = 100
    simulation.records = [record for record in simulation.records if record.lsn != at(9)]
    simulation.records += [
        create_tablespace(at(7.5), 1),  # during the backup
        Record(at(7.6), "Tablespace", "DROP 9"),
        Record(at(7.7), "XLOG", "SWITCH"),
        create_tablespace(at(8) + 40, 3),
        create_tablespace(at(9) - PAGE_BYTES + 64, 4),  # both searches of that page find it
        create_tablespace(at(9) - 24, 5),
        create_tablespace(at(9.6), 6),
        create_tablespace(at(9.7), 7),
        create_tablespace(at(9.8), 8),
    ]
    await recover(simulation, RestoreTarget(lsn=at(9.7)), mapped)
    expected = {oid: mapped.get(oid, spaces / oid) for oid in "123456"}
    assert read_tablespace_links(simulation.root / "data") == expected
    assert sorted(os.listdir(spaces)) == ["1", "3", "5", "6"]
    assert list_tree(mapped["8"]) == {"other"}


async def test_empty_or_shared_location_of_a_later_tablespace_remains(simulation: Simulation) -> None:
    mapped = {"1": simulation.root / "empty", "2": simulation.root / "2"}
    mapped["1"].mkdir()
    write_files(mapped["2"], {"other": ""})
    simulation.records += [create_tablespace(at(8.6), 1), create_tablespace(at(8.7), 2)]
    await recover(simulation, RestoreTarget(xid=704), mapped)
    assert read_tablespace_links(simulation.root / "data") == {}
    assert all(location.is_dir() for location in mapped.values())


async def test_link_to_a_tablespace_of_the_source_prevents_the_start(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.features.backup.recovery.read_tablespace_links", lambda _: {"1": Path("/source")})
    with pytest.raises(BackupError, match="tablespace 1 still points to /source"):
        await copy_files(simulation)


@pytest.mark.parametrize("directory", ["data", "spaces"])
async def test_files_are_restored_only_into_empty_directories(simulation: Simulation, directory: str) -> None:
    harmless = ("lost+found/1", "holdfast-restore-1", f"{WORK_DIR}/stale")
    write_files(simulation.root / directory, dict.fromkeys(("other", *harmless), ""))
    with pytest.raises(ConfigurationError, match=f"{directory} is not empty"):
        await copy_files(simulation)
    (simulation.root / directory / "other").unlink()
    await copy_files(simulation)
    assert list_tree(simulation.root / "data") >= simulation.engine.files.keys()
    assert not (simulation.root / "data" / WORK_DIR).exists()


async def test_backup_must_fit_and_each_volume_counts_once(simulation: Simulation) -> None:
    simulation.free_bytes = SECOND.size_bytes - 1
    with pytest.raises(HostEnvironmentError, match="5,000 bytes needed, 4,999 free"):
        await copy_files(simulation)
    simulation.free_bytes += 1
    await recover(simulation)


async def test_temporary_copy_does_not_use_the_last_free_space(simulation: Simulation) -> None:
    async def replay() -> None:
        async with start(simulation) as recovery:
            plan = await recovery.plan(RestoreTarget(xid=704))
            await recovery.restore_files(plan)
            await recovery.replay(plan)

    simulation.free_bytes = DEFAULT_DISK_LOW_BYTES
    await replay()
    simulation.free_bytes -= 1
    with pytest.raises(HostEnvironmentError, match=r"postgres\.salvage_dir"):
        await replay()


@pytest.mark.parametrize("error_type", [BackupError, RepositoryDamageError])
async def test_unreadable_backup_is_told_from_one_that_has_expired(
    simulation: Simulation, error_type: type[BackupError]
) -> None:
    simulation.engine.faults["second"] = error_type("no file.")
    async with start(simulation) as recovery:
        plan = await recovery.plan(END)
        assert await simulation.repository.list_pinned() == {"second"}
        with pytest.raises(BackupError, match=r"^no file\. .* second ") as caught:
            await recovery.restore_files(plan)
        assert caught.type is error_type
        await simulation.repository.store.delete("backups/second.json")
        with pytest.raises(BackupError, match="second has expired"):
            await recovery.restore_files(plan)
    assert await simulation.repository.list_pinned() == set()


@pytest.mark.parametrize(
    ("target", "is_damaged", "work_mem"),
    [(END, False, "4MB"), (RestoreTarget(time=second(9)), False, "3MB"), (END, True, "2MB")],
)
async def test_replay_uses_those_parameters_of_its_target_that_work_on_this_host(
    simulation: Simulation, target: RestoreTarget, is_damaged: bool, work_mem: str
) -> None:
    base = {"work_mem": "2MB", "port": "1", "reserved_connections": "99", "lc_time": UNUSABLE}
    libraries = {"shared_preload_libraries": f"first,{UNUSABLE},last"}
    write_files(simulation.root, {"outside.conf": "geqo = off"})
    simulation.engine.files |= {
        "postgresql.conf": "".join(f"{n} = {v}\n" for n, v in base.items()) + "include '../outside.conf'",
        "postgresql.auto.conf": f"shared_preload_libraries = 'first,{UNUSABLE},last'",
        "pg_ident.conf": "map a b",
    }
    for segments, value in ((8.7, "3MB"), (9.2, "4MB"), (10.7, "5MB")):
        stored = await simulation.store_configuration(segments, StoredConfiguration(ServerFiles({"work_mem": value})))
        if is_damaged:
            await simulation.repository.store.delete(stored)
    assert await copy_files(simulation, target) == ServerFiles(
        base, libraries, ident=("map a b",), unreadable=("../outside.conf",)
    )
    data_dir = simulation.root / "data"
    assert dict(read_settings(data_dir / "postgresql.conf")) == {
        "work_mem": work_mem,
        "shared_preload_libraries": "first,last",
    }
    assert [(data_dir / file).read_text() for file in ("postgresql.auto.conf", "pg_ident.conf")] == ["", ""]


async def test_pipes_of_the_restore_command_are_private_and_closed_afterwards(simulation: Simulation) -> None:
    modes: set[int] = set()
    async with start(simulation) as recovery:
        plan = await recovery.plan(RestoreTarget(xid=704))
        await recovery.restore_files(plan)
        work_dir = recovery.server.work_dir
        simulation.on_step = lambda: modes.update(p.stat().st_mode for p in work_dir.iterdir() if p.is_fifo())
        await recovery.replay(plan)
        assert modes == {stat.S_IFIFO | 0o600}
        assert not any(path.is_fifo() for path in work_dir.iterdir())


async def test_time_of_the_heartbeat_is_optional(simulation: Simulation) -> None:
    local_time = second(9).astimezone(timezone(timedelta(hours=2)))
    async with start(simulation) as recovery:
        recovery.server.spawn({})
        assert await recovery.read_heartbeat() is None
        simulation.answers["max(at)"] = [(None,)]
        assert await recovery.read_heartbeat() is None
        simulation.answers["max(at)"] = [(local_time,)]
        assert str(await recovery.read_heartbeat()) == str(local_time.astimezone(UTC))
        simulation.answers["max(at)"] = psycopg.errors.UndefinedTable()
        assert await recovery.read_heartbeat() is None


@pytest.mark.parametrize(
    ("cluster_id", "target", "has_hint"),
    [("0a", RestoreTarget(lsn=at(1)), False), ("0a.17", RestoreTarget(lsn=at(1)), True), ("0a.17", END, False)],
)
async def test_unreachable_target_of_an_upgraded_cluster_suggests_the_earlier_version(
    simulation: Simulation, cluster_id: str, target: RestoreTarget, has_hint: bool
) -> None:
    simulation.set_cluster(cluster_id, 17)
    await simulation.set_archive(ARCHIVE)
    simulation.engine.faults[name(3, 10)] = RepositoryDamageError("bad checksum")
    with pytest.raises(BackupError) as caught:
        await recover(simulation, target)
    assert ("--cluster-id 0a.VERSION" in str(caught.value)) is has_hint


async def test_restore_needs_the_programs_of_the_backups_version(simulation: Simulation) -> None:
    own = simulation.installation
    simulation.installation = replace(own, version=(18, 0))
    instance = simulation.build_instance()
    with pytest.raises(HostEnvironmentError, match="need PostgreSQL 17"):
        await recover(simulation)
    simulation.installation = own
    assert await find_programs(simulation.repository, instance) == own
    simulation.set_cluster("0a.18", 18)
    simulation.installation = own
    assert await find_programs(simulation.repository, instance) is instance.installation
