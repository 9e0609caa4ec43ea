"""The listing of an archive, the cache of its segments, and searches in them."""

import os
import stat
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.errors import BackupError, RepositoryDamageError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.archived_wal import (
    ArchivedWal,
    InvalidWalError,
    WalRecord,
    open_archived_wal,
    read_archive,
)
from holdfast.features.backup.repository import CommittedHistory
from holdfast.features.backup.types import VerificationRecord
from holdfast.postgres.programs import ProgramResult
from tests.support.features.backup.history import ARCHIVE, SIZE, Record, at, name
from tests.support.features.backup.simulation import Simulation, simulation, write_files

__all__ = ["simulation"]


@pytest.fixture
async def wal(simulation: Simulation) -> AsyncIterator[ArchivedWal]:
    directory = simulation.root / "work" / "wal"
    async with open_archived_wal(ARCHIVE, simulation.engine.fetch_wal, simulation.installation, directory) as wal:
        yield wal


async def test_listing_has_the_damage_and_no_time_that_includes_discarded_commits(simulation: Simulation) -> None:
    assert await read_archive(simulation.repository) == ARCHIVE
    await simulation.repository.add_verification(VerificationRecord("first", 1, 1, "error", 1, (name(1, 3),)))
    await simulation.set_archive(replace(ARCHIVE, mark=ArchiveState(1, at(7), 7000)))
    expected = replace(ARCHIVE, mark=ArchiveState(1, at(7)), damaged=frozenset({name(1, 3)}))
    assert await read_archive(simulation.repository) == expected


async def test_repository_without_a_history_is_on_the_first_timeline(simulation: Simulation) -> None:
    await simulation.repository.store.delete_directory("timelines")
    with pytest.raises(RepositoryDamageError, match="00000003"):
        await read_archive(simulation.repository)
    await simulation.repository.store.delete_directory("progress")
    simulation.engine.segments = {name(1, 1)}
    assert (await read_archive(simulation.repository)).history == CommittedHistory(1, "")


async def test_cache_is_private_has_only_the_retained_segments_and_is_removed(simulation: Simulation) -> None:
    directory = simulation.root / "wal"
    write_files(directory, {"stale": ""})
    async with open_archived_wal(ARCHIVE, simulation.engine.fetch_wal, simulation.installation, directory) as wal:
        assert stat.S_IMODE(directory.stat().st_mode) == 0o700
        for number, timeline in ((4, 1), (5, 3), (4, 1)):
            assert (await wal.get(number)).read_bytes().startswith(name(timeline, number).encode())
        wal.prefetch(range(8, 10))
        await wal.retain(range(5, 6))
        assert os.listdir(directory) == [name(3, 5)]
        wal.prefetch(range(2))
    assert simulation.engine.reads == [name(1, 4), name(3, 5)]
    assert not directory.exists()


async def test_failed_download_names_the_segment_and_tells_damage_from_an_outage(
    simulation: Simulation, wal: ArchivedWal
) -> None:
    simulation.engine.faults = {name(1, 1): BackupError("timeout."), name(1, 2): RepositoryDamageError("checksum")}
    simulation.engine.segments.remove(name(1, 3))
    simulation.engine.contents[name(1, 4)] = bytes(SIZE - 1)
    for number, error_type, detail in [
        (1, BackupError, f"timeout.*{at(1)}$"),
        (2, RepositoryDamageError, f"checksum.*{at(2)}$"),
        (3, RepositoryDamageError, "missing"),
        (4, RepositoryDamageError, "size"),
    ]:
        with pytest.raises(BackupError, match=f"{name(1, number)}.*{detail}") as caught:
            await wal.get(number)
        assert caught.type is error_type


async def test_scan_reads_exactly_the_segments_of_its_range(simulation: Simulation, wal: ArchivedWal) -> None:
    records: list[WalRecord] = []
    assert await wal.scan(at(3), at(4), "Transaction", records.append) is None
    assert (records, simulation.engine.reads) == (
        [WalRecord(at(3), 701, "COMMIT 1970-01-01 00:00:03.0 UTC")],
        [name(1, 3)],
    )
    assert await wal.scan(at(3.3), at(4) + 1, None, records.append) is None
    assert (records[1:], simulation.engine.reads[1:]) == (
        [WalRecord(at(3.5), 0, "RESTORE_POINT release")],
        [name(1, 4)],
    )


async def test_scan_tells_invalid_wal_from_a_failure_of_pg_waldump(simulation: Simulation, wal: ArchivedWal) -> None:
    async def scan(status: int, errors: str) -> str | None:
        simulation.results["pg_waldump"] = ProgramResult(status, "", errors)
        return await wal.scan(at(3), at(4), None, lambda _: None)

    assert await scan(0, "first record is after 0/1") is None
    assert await scan(1, "error in WAL record at 0/1: missing contrecord at 0/2") is None
    for error in ("error in WAL record at 0/1", "could not find a valid record after 0/1"):
        assert await scan(1, f"a\nb\n{error}") == error
    for status, errors, detail in ((-9, "", "status -9"), (1, "out of memory", "out of memory")):
        with pytest.raises(BackupError, match=detail) as caught:
            await scan(status, errors)
        assert caught.type is BackupError


async def test_search_finds_every_record_also_across_a_boundary(simulation: Simulation, wal: ArchivedWal) -> None:
    simulation.records = [record for record in simulation.records if record.lsn % SIZE]
    simulation.records += [Record(Lsn(at(number) - 8), "Heap", "UPDATE") for number in range(2, 11)]
    for record in simulation.list_records(at(1.1)):
        found = await wal.find_last(at(1.1), at(11), None, lambda r: r.lsn <= record.lsn, simulation.progress)  # noqa: B023
        assert found == WalRecord(record.lsn, record.xid, record.description)


async def test_search_reads_backward_in_growing_steps_of_bounded_size(simulation: Simulation, wal: ArchivedWal) -> None:
    simulation.engine.segments |= {name(3, number) for number in range(11, 65)}
    simulation.records += [Record(at(number + 0.2), "Heap", "INSERT") for number in range(11, 65)]
    cached: set[int] = set()

    def is_wanted(record: WalRecord) -> bool:
        cached.add(len(os.listdir(simulation.root / "work" / "wal")))
        return False

    assert await wal.find_last(at(1), at(65), "Heap", is_wanted, simulation.progress) is None
    assert list(simulation.stages.values()) == [[done / 64 for done in (0, 1, 3, 7, 15, 31, 47, 63)]]
    assert cached == {1, 3, 5, 9, 17, 2}
    assert len(simulation.engine.reads) == 64


async def test_search_passes_segments_that_lie_within_one_record(simulation: Simulation, wal: ArchivedWal) -> None:
    simulation.records = [Record(at(6.5), "Heap", "INSERT"), Record(at(7.5), "Heap", "UPDATE", content=bytes(3 * SIZE))]
    found = await wal.find_last(at(6), at(11), None, lambda _: True, simulation.progress)
    assert found == WalRecord(at(7.5), 0, "UPDATE")
    assert await wal.find_last(at(9), at(10), None, lambda _: True, simulation.progress) is None
    with pytest.raises(InvalidWalError) as caught:
        await wal.find_last(at(9) - 1, at(10), None, lambda _: True, simulation.progress)
    assert caught.value.lsn == at(9) - 1


@pytest.mark.parametrize(
    ("errors", "lsn"),
    [
        (f"error in WAL record at {at(10.2)}: bad checksum at {at(10.5)}", at(10.5)),
        (f"error in WAL record at {at(10.2)}: invalid length at {at(11)}", at(11) - 1),
        ("error in WAL record at 0/0: invalid length", at(10)),
    ],
)
async def test_search_reports_the_position_of_an_invalid_record_within_its_range(
    simulation: Simulation, wal: ArchivedWal, errors: str, lsn: int
) -> None:
    simulation.results["pg_waldump"] = ProgramResult(1, "", errors)
    with pytest.raises(InvalidWalError) as caught:
        await wal.find_last(at(1), at(11), None, lambda _: True, simulation.progress)
    assert caught.value.lsn == lsn
