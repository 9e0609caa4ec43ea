"""Direct reading of the control file and the shutdown checkpoint, and the removal of an outdated recovery point."""

import struct
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from holdfast.core.model.errors import RecoveryError
from holdfast.core.model.lsn import Lsn
from holdfast.postgres.wal import min_recovery_point
from holdfast.postgres.wal.min_recovery_point import clear_outdated_recovery_point, is_control_file_intact
from holdfast.postgres.wal.shutdown_checkpoint import (
    CleanShutdown,
    compute_crc32c,
    is_in_recovery,
    read_clean_shutdown,
    was_interrupted_as_primary,
)
from tests.support.postgres.files import (
    IN_ARCHIVE_RECOVERY,
    IN_PRODUCTION,
    SEGMENT_BYTES,
    SHUT_DOWN,
    build_control,
    name_segment,
    pack_control,
    write_tree,
)

PAGE = 5 * SEGMENT_BYTES + 8192
NO_INSTALLATION: Any = None


def write_shutdown(
    data_dir: Path,
    lsn: int = PAGE + 64,
    *,
    length: int = 114,
    info: int = 0,
    manager: int = 0,
    timeline: int = 3,
    next_previous: int = 0,
    size_bytes: int = SEGMENT_BYTES,
    damaged: int | None = None,
) -> None:
    """Write a server that was shut down on timeline 3 (access/xlogrecord.h). ``damaged`` is an offset in the record."""
    data = struct.pack("=BBQI", 255, length - 26, lsn, timeline).ljust(length - 24, b"x")
    header = struct.pack("=IIQBB2x", length, 0, lsn - 64, info, manager)
    record = bytearray(header + struct.pack("=I", compute_crc32c(data + header)) + data + bytes(-length % 8))
    if damaged is not None:
        record[damaged] ^= 0x10
    control = pack_control(SHUT_DOWN, lsn, lsn, 3)
    write_tree(data_dir, {"global/pg_control": control, "pg_wal/00000003.history": "", f"pg_wal/{'d' * 24}/": ""})
    with (data_dir / "pg_wal" / name_segment(3, 5)).open("wb") as segment:
        segment.seek(lsn % SEGMENT_BYTES)
        segment.write(record + struct.pack("=IIQ", 50, 0, next_previous))
        segment.truncate(size_bytes)


def test_checksum_is_crc32c() -> None:
    assert compute_crc32c(b"123456789") == 0xE3069283


@pytest.mark.parametrize(
    ("lsn", "changes", "end"),
    [
        (PAGE + 64, {}, PAGE + 184),
        (PAGE + 64, {"length": 120}, PAGE + 184),
        (PAGE + 64, {"length": 121}, PAGE + 192),
        (PAGE + 64, {"length": 38}, PAGE + 104),
        (PAGE + 64, {"info": 0x02}, PAGE + 184),  # the low bits are flags
        (PAGE + 64, {"next_previous": PAGE + 56}, PAGE + 184),  # stale data in a recycled segment
        (PAGE - 144, {}, PAGE - 24),
    ],
)
def test_last_record_that_matches_the_control_file_ends_the_wal(
    tmp_path: Path, lsn: int, changes: dict[str, int], end: int
) -> None:
    write_shutdown(tmp_path, lsn, **changes)
    assert read_clean_shutdown(tmp_path) == CleanShutdown(3, Lsn(lsn), Lsn(end), SEGMENT_BYTES)


@pytest.mark.parametrize(
    "changes",
    [
        {"info": 0x10},  # an online checkpoint
        {"manager": 1},
        {"timeline": 2},
        {"next_previous": PAGE + 64},  # a starting server was killed before it updated the control file
        *({"lsn": PAGE - rest_bytes} for rest_bytes in (136, 112, 32, 8)),
        *({"size_bytes": size} for size in (0, SEGMENT_BYTES // 2, SEGMENT_BYTES - 1, SEGMENT_BYTES + 1)),
        *({"damaged": offset} for offset in (0, 1, 4, 8, 20, 24, 25, 26, 113)),
    ],
    ids=str,
)
def test_any_doubt_about_the_record_yields_no_result(tmp_path: Path, changes: dict[str, int]) -> None:
    write_shutdown(tmp_path, **changes)
    assert read_clean_shutdown(tmp_path) is None


@pytest.mark.parametrize(
    "control",
    [
        pack_control(IN_PRODUCTION, PAGE + 64, PAGE + 64, 3),
        pack_control(SHUT_DOWN, PAGE + 64, PAGE, 3),
        pack_control(SHUT_DOWN, PAGE + 64, PAGE + 64, 2),
        pack_control(SHUT_DOWN, PAGE + 64, PAGE + 64, 3)[:-1],
    ],
    ids=["running", "online checkpoint", "missing segment", "truncated"],
)
def test_any_doubt_about_the_control_file_yields_no_result(tmp_path: Path, control: bytes) -> None:
    write_shutdown(tmp_path)
    write_tree(tmp_path, {"global/pg_control": control})
    assert read_clean_shutdown(tmp_path) is None


@pytest.mark.parametrize("state", range(7))
def test_state_tells_a_standby_from_an_interrupted_primary(tmp_path: Path, state: int) -> None:
    write_tree(tmp_path, {"global/pg_control": pack_control(state)})
    assert (is_in_recovery(tmp_path), was_interrupted_as_primary(tmp_path)) == (state in (2, 5), state in (3, 4, 6))
    write_tree(tmp_path, {"global/pg_control": pack_control(state)[:-1]})
    assert (is_in_recovery(tmp_path), was_interrupted_as_primary(tmp_path)) == (False, False)


def pack_recovery_point(state: int, *points: int) -> bytes:
    """Return a control file with these LSNs of timeline 3 after its checkpoint, which is at the same position."""
    fields = pack_control(state, 900, 900, 3).ljust(136, b"\1") + b"".join(struct.pack("=QI", p, 3) for p in points)
    fields = fields.ljust(288, b"\1")
    return (fields + struct.pack("=I", compute_crc32c(fields))).ljust(8192, b"\0")


async def clear(data_dir: Path, lsn: int, monkeypatch: pytest.MonkeyPatch) -> bool:
    control = build_control(min_recovery_lsn=Lsn(lsn), min_recovery_timeline=3)
    monkeypatch.setattr(min_recovery_point, "read_control", AsyncMock(return_value=control))
    return await clear_outdated_recovery_point(NO_INSTALLATION, data_dir, None)


@pytest.mark.parametrize(
    ("state", "lsn", "other_file", "is_cleared"),
    [
        (IN_PRODUCTION, 900, "other", True),
        (IN_PRODUCTION, 0, "other", False),
        (IN_PRODUCTION, 900, "backup_label", False),
        (IN_ARCHIVE_RECOVERY, 900, "other", False),
    ],
)
async def test_recovery_point_is_cleared_only_for_a_crashed_primary(
    tmp_path: Path, state: int, lsn: int, other_file: str, is_cleared: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_tree(tmp_path, {"global/pg_control": pack_recovery_point(state, lsn), other_file: ""})
    assert await clear(tmp_path, lsn, monkeypatch) is is_cleared
    assert (tmp_path / "global/pg_control").read_bytes() == pack_recovery_point(state, 0 if is_cleared else lsn)
    assert is_control_file_intact(tmp_path)


@pytest.mark.parametrize(("points", "is_intact"), [([800], True), ([900, 900], True), ([900], False)])
async def test_damaged_or_ambiguous_control_file_is_not_changed(
    tmp_path: Path, points: list[int], is_intact: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    control = bytearray(pack_recovery_point(IN_PRODUCTION, *points))
    control[200] ^= not is_intact
    write_tree(tmp_path, {"global/pg_control": bytes(control)})
    assert is_control_file_intact(tmp_path) is is_intact
    with pytest.raises(RecoveryError):
        await clear(tmp_path, 900, monkeypatch)
    assert (tmp_path / "global/pg_control").read_bytes() == control
