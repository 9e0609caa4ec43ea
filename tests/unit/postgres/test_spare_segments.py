"""Removal of recycled WAL segments before a promotion."""

import struct
from pathlib import Path

from holdfast.core.model.lsn import Lsn
from holdfast.postgres.wal.spare_segments import remove_spare_segments
from holdfast.postgres.wal.timelines import format_segment_name

SEGMENT_BYTES = 4 << 20


def test_only_segments_without_wal_beyond_the_end_are_removed(tmp_path: Path) -> None:
    def create(number: int, content_of: int) -> str:
        name = format_segment_name(3, Lsn(number * SEGMENT_BYTES), SEGMENT_BYTES)
        (tmp_path / name).write_bytes(struct.pack("=8xQ", content_of * SEGMENT_BYTES))
        return name

    (tmp_path / "00000003.history").touch()
    kept = {create(1020, 0), create(1022, 1022), create(1023, 7), create(1032, 8), create(1035, 1035)}
    create(1033, 9)
    create(1034, 0)
    remove_spare_segments(tmp_path, Lsn(1022 * SEGMENT_BYTES + 100), SEGMENT_BYTES)
    assert {path.name for path in tmp_path.iterdir()} == kept | {"00000003.history"}
