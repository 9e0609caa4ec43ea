"""The choice of a delayed standby's backup, and when the standby must be replaced."""

from dataclasses import replace

import pytest

from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.planning import Archive
from holdfast.features.backup.repository import CommittedHistory
from holdfast.features.backup.rescue.delayed import can_continue, choose_seed
from holdfast.features.backup.types import BackupKind, BackupRecord
from holdfast.postgres.wal.control_file import ControlFile

SIZE = 0x1000000
FORK = 5 * SIZE + 800


def build_archive(missing: int | None = None) -> Archive:
    """Return segments 1 to 9 with a failover in 5, and backups that are named and timed after segments 2, 4 and 7."""
    backups = tuple(
        BackupRecord(str(n), BackupKind.FULL, n, n, 1 + (n > 5), Lsn(n * SIZE + 40), Lsn(n * SIZE + 400), 0, 0)
        for n in (2, 4, 7)
    )
    archive = Archive(CommittedHistory(2, f"1\t{Lsn(FORK)}\tfailover\n"), SIZE, frozenset(), backups)
    return replace(archive, segments=frozenset(archive.get_segment_name(n) for n in range(1, 10) if n != missing))


@pytest.mark.parametrize(
    ("missing", "before_ms", "label"), [(None, 6, "4"), (None, 9, "7"), (None, 0, "2"), (5, 6, "7"), (8, 9, None)]
)
def test_seed_is_old_enough_unless_a_gap_follows_it(missing: int | None, before_ms: int, label: str | None) -> None:
    seed = choose_seed(build_archive(missing), before_ms)
    assert (seed.label if seed else None) == label


@pytest.mark.parametrize(
    ("missing", "lsn", "expected"), [(None, FORK, True), (None, FORK + 8, False), (3, FORK, True), (4, FORK, False)]
)
def test_standby_continues_only_on_the_committed_history_and_with_its_wal(
    missing: int | None, lsn: int, expected: bool
) -> None:
    archive, redo = build_archive(missing), Lsn(4 * SIZE + 40)
    control = ControlFile("in archive recovery", 1, redo, redo, 1, Lsn(lsn), SIZE, logs_hint_bits=True)
    assert can_continue(archive, control, archive.backups[-1]) is expected
