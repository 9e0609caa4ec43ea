"""The test of a backup, and of all else that a restore would need."""

import stat
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from holdfast.core.model.archive import ArchiveState, WalGap
from holdfast.core.model.errors import BackupError, HostEnvironmentError, RepositoryDamageError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.configuration import StoredConfiguration
from holdfast.features.backup.data_checks import check_data
from holdfast.features.backup.planning import Archive
from holdfast.features.backup.types import BackupRecord, VerificationRecord
from holdfast.features.backup.verification import find_lost_segments, verify_backup
from holdfast.postgres.config_files import ServerFiles
from holdfast.postgres.programs import ProgramResult
from tests.support.features.backup.history import ARCHIVE, FIRST, SECOND, Record, at, make_backup, name, remove
from tests.support.features.backup.simulation import COPY_S, START_S, Server, Simulation, simulation

__all__ = ["simulation"]

DAMAGE = RepositoryDamageError("bad checksum.")
QUERY = ("shop", "SELECT the operator's")


@pytest.fixture(autouse=True)
def _intact_cluster(simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(time=lambda: simulation.now_s, monotonic=lambda: simulation.now_s)
    monkeypatch.setattr("holdfast.features.backup.verification.time", clock)
    simulation.engine.contents = {
        "00000002.history": b"# placeholder",
        "00000003.history": ARCHIVE.history.text.encode(),
    }
    simulation.answers = {
        "SELECT datname": [("shop",)],
        "pg_prepared_xacts": [],
        "pg_available_extensions": [()],
        "SELECT FROM holdfast.heartbeat": [()],
        "pg_am": [(1, "orders", "heap"), (2, "orders_pkey", "btree")],
        "SELECT bt_index_check": [("",)],
        QUERY[1]: [(True,)],
    }


async def verify(simulation: Simulation, backup: BackupRecord = SECOND) -> VerificationRecord:
    scratch_dir = simulation.root / "scratch"
    arguments = simulation.repository, backup, simulation.installation, scratch_dir, simulation.progress
    try:
        return await verify_backup(*arguments, user=None, queries=[QUERY])
    finally:
        assert not scratch_dir.exists()


@pytest.mark.parametrize(("major", "backup", "last", "triggers"), [(16, SECOND, 10.5, None), (17, FIRST, 7.2, "off")])
async def test_intact_backup_is_restored_up_to_the_next_one(
    simulation: Simulation, major: int, backup: BackupRecord, last: float, triggers: str | None
) -> None:
    simulation.set_cluster("0a", major)
    copy_ms = 1000 * COPY_S
    expected = VerificationRecord(backup.label, 1000 * START_S + copy_ms, copy_ms, restore_ms=copy_ms)
    assert await verify(simulation, backup) == expected
    assert simulation.server.replayed[-1].lsn == at(last)
    assert simulation.server.settings.get("event_triggers") == triggers
    assert {stage: done for stage, done in simulation.stages.items() if stage.startswith(("Reading", "Checking"))} == {
        "Reading all backups and WAL": [0],
        "Checking database shop": [0, 0.5],
        "Checking page checksums": [0],
    }


@pytest.mark.parametrize(
    ("fault", "damaged", "last"),
    [
        ("first", ("first",), 10.5),
        ("second", ("second",), None),
        (name(1, 1), (name(1, 1),), 10.5),
        (name(3, 8), (name(3, 8), "second"), None),
        (name(3, 10), (name(3, 10),), 9.5),
    ],
)
async def test_each_damaged_file_is_named_and_the_backup_is_restored_as_far_as_possible(
    simulation: Simulation, fault: str, damaged: tuple[str, ...], last: float | None
) -> None:
    simulation.engine.faults[fault] = DAMAGE
    test = await verify(simulation)
    assert (test.damaged, test.has_failed) == (damaged, last is None)
    assert "bad checksum" in str(test.error)
    assert last is None or simulation.server.replayed[-1].lsn == at(last)


async def test_all_wal_is_read_if_pgbackrest_doubts_any_and_three_faults_are_described(simulation: Simulation) -> None:
    await simulation.set_archive(remove(name(1, 4)))
    faults = [name(1, 1), name(1, 2), name(3, 7), name(3, 10)]
    simulation.engine.faults = dict.fromkeys(faults, DAMAGE)
    test = await verify(simulation)
    assert test.damaged == (name(1, 4), *faults, "second")
    assert simulation.stages["Reading the WAL"] == [0, 1 / 3, 2 / 3, 0, 1 / 4, 2 / 4, 3 / 4]
    assert str(test.error).count("WAL segment") == 3
    assert str(test.error).endswith("; 3 more files are damaged")


async def test_every_invalid_record_since_the_last_faultless_test_is_found(simulation: Simulation) -> None:
    simulation.records.append(Record(at(9.7), "Tablespace", "DROP 1"))
    simulation.invalid_lsns = {at(1.5), at(3.5), at(10.5)}
    await simulation.repository.add_verification(VerificationRecord("second", 1, 1, "an error"))
    assert (await verify(simulation)).damaged == (name(3, 10), name(1, 3), name(1, 1))
    await simulation.repository.add_verification(VerificationRecord("second", 1, 1))
    assert (await verify(simulation)).damaged == (name(3, 10),)


async def test_damaged_records_of_the_repository_are_found(simulation: Simulation) -> None:
    simulation.engine.backups[0] = replace(FIRST, size_bytes=1)
    await simulation.repository.store.delete(
        await simulation.store_configuration(7, StoredConfiguration(ServerFiles()))
    )
    simulation.engine.contents["00000003.history"] = b"other"
    test = await verify(simulation)
    assert (test.damaged, test.has_failed) == (("first", "configuration", "history"), False)
    assert str(test.error).endswith("Compare them with the primary's")


@pytest.mark.parametrize(
    ("missing", "changes", "is_damage"),
    [
        (2, {}, True),
        (3, {}, True),
        (3, {"backups": (SECOND,)}, False),
        (3, {"mark": ArchiveState(1, at(5))}, False),
        (3, {"mark": None}, False),
        (3, {"history": replace(ARCHIVE.history, superseded=2)}, False),
    ],
)
async def test_history_file_is_required_once_it_is_archived_and_a_backup_needs_it(
    simulation: Simulation, missing: int, changes: dict[str, Any], is_damage: bool
) -> None:
    await simulation.set_archive(replace(ARCHIVE, **changes))
    del simulation.engine.contents[f"{missing:08}.history"]
    simulation.engine.faults["second"] = DAMAGE  # which ends the test early
    assert ("history" in (await verify(simulation)).damaged) is is_damage


async def test_failure_without_evidence_of_damage_yields_no_record(simulation: Simulation) -> None:
    simulation.engine.faults["second"] = BackupError("timeout")
    with pytest.raises(HostEnvironmentError, match=r"second .*timeout"):
        await verify(simulation)
    simulation.engine.faults["first"] = DAMAGE
    with pytest.raises(BackupError, match=r"timeout.*bad checksum$"):
        await verify(simulation)


async def test_files_of_a_missing_volume_are_no_damage(simulation: Simulation) -> None:
    simulation.engine.faults["second"] = DAMAGE
    await simulation.repository.store.delete("repository.json")
    with pytest.raises(BackupError, match="is mounted"):
        await verify(simulation)


async def test_doubted_backup_is_read_only_if_twice_its_size_is_free(simulation: Simulation) -> None:
    modes: set[int] = set()
    simulation.on_step = lambda: modes.update(
        path.stat().st_mode for path in simulation.root.glob("scratch/first/data")
    )
    simulation.engine.faults = {"first": DAMAGE, "second": DAMAGE}
    simulation.free_bytes = 2 * FIRST.size_bytes
    assert (await verify(simulation)).damaged == ("first", "second")
    assert modes == {stat.S_IFDIR | 0o700}
    simulation.free_bytes -= 1
    with pytest.raises(HostEnvironmentError, match=r"first.*10,000 bytes"):
        await verify(simulation)


def test_lost_segments_are_the_holes_that_neither_the_archiver_nor_expiry_explains() -> None:
    def mark(archive: Archive, segments: int, *gaps: WalGap) -> Archive:
        return replace(archive, mark=ArchiveState(3, at(segments), gaps=gaps))

    holes = remove(name(1, 3), name(1, 4), name(3, 6))
    gap = WalGap(at(3), at(5))
    cases: list[tuple[Archive, list[WalGap], list[int]]] = [
        (ARCHIVE, [], []),
        (holes, [], [3, 6]),
        (holes, [gap], [6]),
        (holes, [WalGap(at(3), at(4))], [4, 6]),
        (replace(holes, backups=(SECOND,)), [], []),
        (replace(holes, backups=()), [], []),
        (mark(holes, 11, gap), [], [6]),
        (replace(mark(holes, 11, gap), backups=(FIRST, replace(SECOND, start_lsn=at(5)))), [], [6]),
        (replace(mark(holes, 11, gap), backups=(FIRST, replace(SECOND, start_lsn=Lsn(at(5) - 1)))), [], [3, 6]),
        (replace(mark(holes, 11, gap), backups=(FIRST, make_backup("middle", 1, 2, 2), SECOND)), [], [6]),
        (remove(name(3, 10)), [], [10]),
        (mark(remove(name(3, 9)), 9), [], []),
        (replace(remove(name(3, 9)), mark=None), [], [9]),
        (mark(remove(name(3, 8)), 7), [], [8]),
    ]
    for archive, closed_gaps, numbers in cases:
        assert find_lost_segments(archive, closed_gaps) == numbers, archive


async def check(simulation: Simulation) -> None:
    server = Server("restore", simulation.installation, None, simulation.root, simulation.root, simulation.root)
    server.spawn({})
    await check_data(server, [QUERY], simulation.progress)


async def test_code_of_users_runs_without_privileges_and_after_prepared_transactions_have_ended(
    simulation: Simulation,
) -> None:
    simulation.answers["pg_prepared_xacts"] = [("shop", "it's")]
    await check(simulation)
    assert simulation.statements[1] == ("shop", "postgres", "ROLLBACK PREPARED 'it''s'")
    checks = [s for s in simulation.statements if s[2].startswith((QUERY[1], "SELECT format(", "SELECT bt_index"))]
    assert [(database, role.rpartition("_")[0]) for database, role, _ in checks] == 3 * [("shop", "holdfast_copy")]


async def test_data_is_checked_without_amcheck_and_without_checksums(simulation: Simulation) -> None:
    simulation.answers |= {"pg_available_extensions": [], "CREATE EXTENSION": psycopg.errors.UndefinedFile()}
    simulation.results["pg_checksums"] = ProgramResult(1, "", "error: data checksums are not enabled in cluster")
    await check(simulation)


@pytest.mark.parametrize(
    ("source", "result", "error_type", "detail"),
    [
        ("SELECT FROM holdfast.heartbeat", [], RepositoryDamageError, "holdfast.heartbeat"),
        (QUERY[1], [], RepositoryDamageError, "operator's.* shop"),
        (QUERY[1], [(1,)], RepositoryDamageError, "operator's.* shop"),
        (QUERY[1], psycopg.errors.SyntaxError("near\n  x"), BackupError, "operator's.* shop: near x"),
        ("SELECT datname", psycopg.errors.DataCorrupted("bad page"), RepositoryDamageError, "catalog.*bad page"),
        ("FROM verify_heapam", [("x" * 600,)], RepositoryDamageError, r"orders in .*: x{500}\."),
        ("SELECT bt_index_check", psycopg.errors.IndexCorrupted("order"), RepositoryDamageError, "orders_pkey"),
        (
            "FROM verify_heapam",
            psycopg.errors.UndefinedFile('could not open file "base/5/1": No such file'),
            RepositoryDamageError,
            "base/5/1",
        ),
        ("FROM verify_heapam", psycopg.errors.OutOfMemory("no memory"), BackupError, "no memory"),
        ("pg_checksums", ProgramResult(1, "", "checksum verification failed in 7"), RepositoryDamageError, "in 7"),
        ("pg_checksums", ProgramResult(1, "", "no memory"), BackupError, "no memory"),
    ],
)
async def test_wrong_data_is_told_from_a_check_that_could_not_be_made(
    simulation: Simulation, source: str, result: Any, error_type: type[BackupError], detail: str
) -> None:
    if isinstance(result, ProgramResult):
        simulation.results[source] = result
    else:
        simulation.answers[source] = result
    with pytest.raises(BackupError, match=detail) as caught:
        await check(simulation)
    assert caught.type is error_type
