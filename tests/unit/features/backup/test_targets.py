"""Resolution of restore targets by searches of the archived WAL."""

from dataclasses import replace

import pytest

from holdfast.core.model.errors import BackupError, RepositoryDamageError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.archived_wal import open_archived_wal
from holdfast.features.backup.planning import Archive, RestorePlan, RestoreTarget, StopPoint
from holdfast.features.backup.repository import CommittedHistory
from holdfast.features.backup.targets import plan_restore
from tests.support.features.backup.history import ARCHIVE, Record, at, name, remove, second
from tests.support.features.backup.simulation import Simulation, simulation

__all__ = ["simulation"]

LAST = StopPoint(at(10.5))


async def plan(simulation: Simulation, target: RestoreTarget, archive: Archive = ARCHIVE) -> RestorePlan:
    fetch = simulation.engine.fetch_wal
    async with open_archived_wal(archive, fetch, simulation.installation, simulation.root / "wal") as wal:
        return await plan_restore(wal, target, simulation.progress)


async def test_target_determines_backup_and_stop_point(simulation: Simulation) -> None:
    for target, label, stop in [
        (RestoreTarget(), "second", LAST),
        (RestoreTarget(xid=701), "first", StopPoint(at(3))),
        (RestoreTarget(xid=701, epoch=1, inclusive=False), "first", StopPoint(at(3), inclusive=False)),
        (RestoreTarget(xid=703, epoch=3), "second", StopPoint(at(9.5))),
        (RestoreTarget(name="release"), "second", StopPoint(at(9))),
        (RestoreTarget(lsn=at(4)), "first", StopPoint(at(4), inclusive=False)),
        (RestoreTarget(lsn=at(10.5)), "second", StopPoint(at(10.5), inclusive=False)),
        (RestoreTarget(lsn=Lsn(at(10.5) + 1)), "second", LAST),
        (RestoreTarget(time=second(4)), "first", StopPoint(second(4))),
        (RestoreTarget(time=second(9.499)), "second", StopPoint(second(9.499))),
        # PostgreSQL would not reach these times, because no later transaction ends.
        (RestoreTarget(time=second(9.5)), "second", LAST),
        (RestoreTarget(time=second(11)), "second", LAST),
    ]:
        result = await plan(simulation, target)
        assert (result.backup.label, result.stop, result.end_lsn) == (label, stop, at(11)), target


async def test_unreachable_target_is_refused(simulation: Simulation) -> None:
    for target, archive, reason in [
        (RestoreTarget(xid=702), ARCHIVE, r"no commit with that ID is in a recoverable window\. "),
        (RestoreTarget(xid=703, epoch=1), ARCHIVE, "committed in epoch 3"),
        (RestoreTarget(xid=701), replace(ARCHIVE, backups=()), "no physical backup"),
        (RestoreTarget(xid=701), remove(name(1, 3)), f"no commit .* {name(1, 3)} is missing"),
        (RestoreTarget(name="rel"), ARCHIVE, r"no such point.*\(found: release\)\. "),
        (RestoreTarget(time=second(11.001)), ARCHIVE, "later than the end"),
        (RestoreTarget(time=second(9.501)), replace(ARCHIVE, mark=None), "later than the end"),
        (RestoreTarget(time=second(6)), remove(name(3, 5)), f"{name(3, 5)} is missing"),
    ]:
        with pytest.raises(BackupError, match=reason):
            await plan(simulation, target, archive)


async def test_without_a_mark_time_is_reached_up_to_the_last_commit_or_the_end_of_the_backup(
    simulation: Simulation,
) -> None:
    archive = replace(ARCHIVE, mark=None)
    assert (await plan(simulation, RestoreTarget(time=second(9.5)), archive)).stop == LAST
    simulation.records = [record for record in simulation.records if record.manager != "Transaction"]
    assert (await plan(simulation, RestoreTarget(time=second(8)), archive)).stop == LAST
    with pytest.raises(BackupError, match="later than the end"):
        await plan(simulation, RestoreTarget(time=second(8.001)), archive)


async def test_search_continues_before_a_gap(simulation: Simulation) -> None:
    result = await plan(simulation, RestoreTarget(xid=701), remove(name(3, 5)))
    assert (result.backup.label, result.stop, result.end_lsn) == ("first", StopPoint(at(3)), at(5))


async def test_commit_at_the_start_of_a_timeline_belongs_to_its_epoch(simulation: Simulation) -> None:
    for switch_lsn, epoch in ((at(8.5), 3), (at(8.5) + 1, 1)):
        simulation.engine.segments = {name(3 if number >= 8 else 1, number) for number in range(1, 11)}
        history = CommittedHistory(3, f"1\t{Lsn(switch_lsn)}\n")
        archive = replace(ARCHIVE, history=history, segments=frozenset(simulation.engine.segments))
        assert (await plan(simulation, RestoreTarget(xid=704, epoch=epoch), archive)).stop == StopPoint(at(8.5))


async def test_nearest_checkpoint_tells_apart_the_commits_that_share_32_bits(simulation: Simulation) -> None:
    simulation.records += [
        Record(at(7.5), "XLOG", "CHECKPOINT_ONLINE redo 0/0; xid 1:4294967000; oid 1"),
        Record(at(9.7), "Transaction", "COMMIT 1970-01-01 00:00:09.7 UTC", 701),
    ]
    assert (await plan(simulation, RestoreTarget(xid=701))).stop == StopPoint(at(3))
    assert (await plan(simulation, RestoreTarget(xid=2 * 2**32 + 701))).stop == StopPoint(at(9.7))
    with pytest.raises(BackupError, match="no commit with that ID"):
        await plan(simulation, RestoreTarget(xid=2**32 + 701))


@pytest.mark.parametrize(("next_xid", "is_found"), [(2**31 + 703, True), (2**31 + 704, False)])
async def test_commit_is_less_than_half_of_all_ids_away_from_its_checkpoint(
    simulation: Simulation, next_xid: int, is_found: bool
) -> None:
    simulation.records.append(Record(at(7.5), "XLOG", f"CHECKPOINT_ONLINE redo 0/0; xid 0:{next_xid}; oid 1"))
    if is_found:
        assert (await plan(simulation, RestoreTarget(xid=704))).stop == StopPoint(at(8.5))
    else:
        with pytest.raises(BackupError, match="no commit with that ID"):
            await plan(simulation, RestoreTarget(xid=704))


async def test_refusal_lists_at_most_twenty_restore_points(simulation: Simulation) -> None:
    simulation.records += [Record(at(10.3 + n / 500), "XLOG", f"RESTORE_POINT point-{n}") for n in range(30)]
    with pytest.raises(BackupError) as caught:
        await plan(simulation, RestoreTarget(name="other"))
    assert str(caught.value).count("point-") == 20


async def test_wal_without_a_valid_record_is_refused(simulation: Simulation) -> None:
    backup = replace(ARCHIVE.backups[-1], start_lsn=at(10.6), stop_lsn=at(10.7))
    with pytest.raises(BackupError, match="no valid record"):
        await plan(simulation, RestoreTarget(), replace(ARCHIVE, backups=(backup,)))


async def test_unreadable_end_does_not_prevent_a_restore_to_an_earlier_time_or_lsn(simulation: Simulation) -> None:
    simulation.engine.faults[name(3, 10)] = RepositoryDamageError("bad checksum")
    assert (await plan(simulation, RestoreTarget(time=second(8.2)))).stop == StopPoint(second(8.2))
    assert (await plan(simulation, RestoreTarget(lsn=at(10)))).stop == StopPoint(at(10), inclusive=False)
    with pytest.raises(RepositoryDamageError, match=name(3, 10)):
        await plan(simulation, RestoreTarget(lsn=Lsn(at(10) + 1)))


async def test_segment_that_a_test_found_damaged_is_used_only_if_the_target_may_need_it(simulation: Simulation) -> None:
    archive = replace(ARCHIVE, damaged=frozenset({name(3, 9), "second"}))
    assert (await plan(simulation, RestoreTarget(xid=704), archive)).end_lsn == at(9)
    for target in (RestoreTarget(), RestoreTarget(xid=703), RestoreTarget(name="release")):
        assert (await plan(simulation, target, archive)).end_lsn == at(11)
    simulation.engine.faults[name(3, 9)] = RepositoryDamageError("bad checksum")
    assert (await plan(simulation, RestoreTarget(name="release"), archive)).stop == StopPoint(at(3.5))
