"""The recoverable windows that ``backup list`` and ``status`` show."""

from dataclasses import replace

from holdfast.core.model.archive import ArchiveState, WalGap
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.catalog import list_window_bounds
from holdfast.features.backup.planning import Archive
from holdfast.features.backup.repository import CommittedHistory
from holdfast.features.backup.summary import BackupSummary, WindowBounds, build_status
from holdfast.features.backup.types import BackupKind, BackupRecord

SIZE = 16 * 1024**2
BACKUP = BackupRecord("b", BackupKind.FULL, 1, 2, 1, Lsn(SIZE), Lsn(SIZE + 8), 1, 1)


def test_segment_that_is_still_being_sent_does_not_end_the_window() -> None:
    def list_missing(archived_segments: int) -> list[str | None]:
        names, mark = frozenset(f"{1:08X}{n:016X}" for n in (1, 2, 4)), ArchiveState(1, Lsn(archived_segments * SIZE))
        archive = Archive(CommittedHistory(1, ""), SIZE, names, (BACKUP,), mark)
        return [window.missing_segment for window in list_window_bounds(archive)]

    assert list_missing(3) == [None]
    assert list_missing(5) == ["000000010000000000000003"]


def test_status_extends_the_window_with_the_archive_but_not_across_a_gap() -> None:
    summary = BackupSummary(windows=(WindowBounds(2, Lsn(100), 3, Lsn(200), None),))
    archive = ArchiveState(1, Lsn(900), 50)
    status = build_status(summary, archive, 1000, (), 70)
    assert (status.windows[0].end_ms, status.archive_lag_bytes, status.archive_lag_ms) == (50, 100, 20)
    (window,) = build_status(summary, replace(archive, gaps=(WalGap(Lsn(300), Lsn(400)),)), None, (), 70).windows
    assert (window.end_ms, window.end_lsn) == (None, 300)
