"""Resolution of restore targets against a fixed list of WAL records."""

from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest

from holdfast.core.model.errors import BackupError
from holdfast.features.backup.archived_wal import WalRecord
from holdfast.features.backup.planning import Archive, RestorePlan, RestoreTarget, StopPoint
from holdfast.features.backup.targets import plan_restore
from tests.unit.features.backup.test_planning import ARCHIVE, at, name, remove

RECORDS = (
    WalRecord(at(1.5), 0, "CHECKPOINT_ONLINE redo 0/0; xid 0:700; oid 1"),
    WalRecord(at(3), 701, "COMMIT 1970-01-01 00:00:03.0 UTC"),
    WalRecord(at(3.5), 0, "RESTORE_POINT release"),
    WalRecord(at(4), 702, "ABORT 1970-01-01 00:00:04.0 UTC"),
    WalRecord(at(9), 0, "RESTORE_POINT release"),
    WalRecord(at(9.5), 0, "COMMIT_PREPARED 703: 1970-01-01 00:00:09.5 UTC"),
    WalRecord(at(10.5), 0, "SWITCH"),
)


def second(number: int) -> datetime:
    return datetime.fromtimestamp(number, UTC)


async def plan(target: RestoreTarget, archive: Archive = ARCHIVE) -> RestorePlan:
    async def find_last(
        start: int, end: int, manager: str | None, is_wanted: Callable[[WalRecord], bool], progress: object
    ) -> WalRecord | None:
        return next((r for r in reversed(RECORDS) if start <= r.lsn < end and is_wanted(r)), None)

    return await plan_restore(Mock(archive=archive, find_last=find_last), target, Mock())


@pytest.mark.parametrize(
    ("target", "label", "stop"),
    [
        (RestoreTarget(), "second", StopPoint(at(10.5))),
        (RestoreTarget(xid=701), "first", StopPoint(at(3))),
        (RestoreTarget(xid=701, inclusive=False), "first", StopPoint(at(3), inclusive=False)),
        (RestoreTarget(xid=703, epoch=3), "second", StopPoint(at(9.5))),
        (RestoreTarget(name="release"), "second", StopPoint(at(9))),
        (RestoreTarget(lsn=at(4)), "first", StopPoint(at(4), inclusive=False)),
        (RestoreTarget(lsn=at(10.5)), "second", StopPoint(at(10.5), inclusive=False)),
        (RestoreTarget(lsn=at(10.75)), "second", StopPoint(at(10.5))),
        (RestoreTarget(time=second(4)), "first", StopPoint(second(4))),
        (RestoreTarget(time=second(11)), "second", StopPoint(at(10.5))),
    ],
)
async def test_target_determines_backup_and_stop_point(target: RestoreTarget, label: str, stop: StopPoint) -> None:
    result = await plan(target)
    assert (result.backup.label, result.stop) == (label, stop)


@pytest.mark.parametrize(
    ("target", "message"),
    [
        (RestoreTarget(xid=702), "no commit with that ID"),
        (RestoreTarget(xid=2**32 + 701), "no commit with that ID"),
        (RestoreTarget(xid=703, epoch=1), "committed in epoch 3"),
        (RestoreTarget(name="rel"), "no such point.*found: release"),
        (RestoreTarget(time=second(12)), "later than the end"),
    ],
)
async def test_unreachable_target_is_refused(target: RestoreTarget, message: str) -> None:
    with pytest.raises(BackupError, match=message):
        await plan(target)


async def test_time_in_a_gap_is_refused() -> None:
    with pytest.raises(BackupError, match=f"{name(3, 5)} is missing"):
        await plan(RestoreTarget(time=second(6)), remove(name(3, 5)))


async def test_damaged_segment_is_used_only_if_the_target_needs_it() -> None:
    archive = replace(ARCHIVE, damaged=frozenset({name(3, 9)}))
    assert (await plan(RestoreTarget(xid=701), archive)).end_lsn == at(9)
    for target in (RestoreTarget(), RestoreTarget(xid=703), RestoreTarget(name="release")):
        assert (await plan(target, archive)).end_lsn == at(11)
