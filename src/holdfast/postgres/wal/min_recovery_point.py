"""Removal of the outdated minimum recovery point from the control file of a crashed primary.

A promoted server keeps the value that it had as a standby until its first checkpoint ends (xlog.c, CreateCheckPoint).
Started as a standby after a crash in that time, it would consider itself consistent at the point of its promotion,
although its files are newer. It then shows inconsistent data, or fails with "WAL contains references to invalid pages".
Without the value, it first replays all of ``pg_wal``, like any crashed primary (xlogrecovery.c, InitWalRecovery).
"""

import asyncio
import os
import struct
from pathlib import Path
from typing import Final

from holdfast.core.model.errors import RecoveryError
from holdfast.postgres.installation import Installation
from holdfast.postgres.wal.control_file import ControlFile, read_control
from holdfast.postgres.wal.shutdown_checkpoint import compute_crc32c, was_interrupted_as_primary
from holdfast.system.account import OsUser
from holdfast.system.file_status import path_exists

_ATOMIC_BYTES: Final = 512
"""``PG_CONTROL_MAX_SAFE_SIZE``: the contents fit into one sector, so that a write cannot be torn."""
_FIRST_OFFSET: Final = 128
"""The fields before this offset describe the last checkpoint, and can have the same values."""
_POINT: Final = struct.Struct("=QI")
_CRC: Final = struct.Struct("=I")


async def clear_outdated_recovery_point(installation: Installation, data_dir: Path, user: OsUser | None) -> bool:
    """Prepare a stopped server for a start as a standby, and return whether its control file was changed.

    Raises `PostgresError` and `OSError`.
    """
    if not await asyncio.to_thread(_is_crashed_primary, data_dir):
        return False
    control = await read_control(installation, data_dir, user)
    if not control.min_recovery_lsn:
        return False
    await asyncio.to_thread(_clear, data_dir / "global" / "pg_control", control)
    return True


def _is_crashed_primary(data_dir: Path) -> bool:
    return was_interrupted_as_primary(data_dir) and not path_exists(data_dir / "backup_label")


def is_control_file_intact(data_dir: Path) -> bool:
    """Return whether the control file has a valid checksum. Raises `OSError`."""
    return _find_crc_offset((data_dir / "global" / "pg_control").read_bytes()[:_ATOMIC_BYTES]) is not None


def _find_crc_offset(raw: bytes) -> int | None:
    offsets = range(_FIRST_OFFSET, len(raw) - _CRC.size, _CRC.size)
    return next((end for end in offsets if _CRC.unpack_from(raw, end)[0] == compute_crc32c(raw[:end])), None)


def _clear(path: Path, control: ControlFile) -> None:
    """Zero the LSN and keep its timeline. Offsets differ between versions, so the fields are found by their values."""
    with path.open("r+b", buffering=0) as file:
        raw = file.read(_ATOMIC_BYTES)
        point = _POINT.pack(control.min_recovery_lsn, control.min_recovery_timeline)
        crc_offset = _find_crc_offset(raw)
        if crc_offset is None or raw.count(point, _FIRST_OFFSET, crc_offset) != 1:
            raise RecoveryError(f"{path} is damaged or has an unknown layout")
        cleared = _POINT.pack(0, control.min_recovery_timeline)
        fields = raw[:_FIRST_OFFSET] + raw[_FIRST_OFFSET:crc_offset].replace(point, cleared)
        os.pwrite(file.fileno(), fields + _CRC.pack(compute_crc32c(fields)), 0)
        os.fsync(file.fileno())
