"""The segments that a new primary passes to the operator's ``archive_command``."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.archive_command import find_archived_lsn, queue_inherited_segments


def make_wal(directory: Path, switch_lsn: int) -> Mock:
    """Return WAL up to LSN 55 in segments of 10 bytes, named by LSN and marked as archived. Segment 20 is missing."""
    (directory / "archive_status").mkdir()
    for lsn in (0, 10, 30, 40, 50):
        (directory / str(lsn)).touch()
        (directory / f"archive_status/{lsn}.done").touch()
    history = [Mock(switch_lsn=5), Mock(switch_lsn=switch_lsn)]
    return Mock(directory=directory, history=history, segment_bytes=10, name_segment=str, end=Mock(lsn=55))


@pytest.mark.parametrize("switch_lsn", [40, 49])
def test_complete_segments_of_earlier_timelines_are_queued_again(tmp_path: Path, switch_lsn: int) -> None:
    assert queue_inherited_segments(make_wal(tmp_path, switch_lsn), Lsn(10), None) == (["10", "30"], ["20"])
    names = {path.name for path in (tmp_path / "archive_status").iterdir()}
    assert names == {"0.done", "10.ready", "30.ready", "40.done", "50.done"}


def test_archived_position_stops_at_an_incomplete_or_unarchived_segment(tmp_path: Path) -> None:
    wal = make_wal(tmp_path, 40)
    assert find_archived_lsn(wal, Lsn(0)) == Lsn(50)
    (tmp_path / "archive_status/30.done").unlink()
    assert find_archived_lsn(wal, Lsn(0)) == Lsn(30)
