"""Direct reading of the shutdown checkpoint, which is faster than `pg_waldump` and shortens a switchover.

The control file is trusted only if the checkpoint record matches it, has a valid CRC, and is the last record. A server
that is killed during startup can write WAL before it updates the control file.
"""

import os
import struct
from dataclasses import dataclass
from pathlib import Path

from holdfast.core.model.lsn import Lsn
from holdfast.postgres.wal.timelines import format_segment_name
from holdfast.system.file_status import is_regular_file

_PAGE_BYTES = 8192
_SHUT_DOWN = 1
"""`DB_SHUTDOWNED` in catalog/pg_control.h, which applies only to a primary."""
_RECOVERY_STATES = (2, 5)
"""``DB_SHUTDOWNED_IN_RECOVERY`` and ``DB_IN_ARCHIVE_RECOVERY``."""
_INTERRUPTED_STATES = (3, 4, 6)
"""``DB_SHUTDOWNING``, ``DB_IN_CRASH_RECOVERY`` and ``DB_IN_PRODUCTION``."""
_CONTROL = struct.Struct("=QIIi4xqQQI")
"""Start of `ControlFileData` since PostgreSQL 11: identifier, two versions, state, time, checkpoint, redo, timeline."""
_RECORD_HEADER = struct.Struct("=IIQBB2xI")
"""``XLogRecord`` (access/xlogrecord.h): length, xid, previous, info, resource manager, CRC."""
_CRC_OFFSET = 20
_MAIN_DATA = struct.Struct("=BBQI")
"""``XLR_BLOCK_ID_DATA_SHORT``, length, and the beginning of ``CheckPoint``: redo location, timeline."""
_DATA_SHORT = 255
_XLOG_MANAGER = 0
_CHECKPOINT_SHUTDOWN = 0x00
_INFO_MASK = 0xF0
_SEGMENT_NAME_LENGTH = 24
_MIN_SEGMENT_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class CleanShutdown:
    """The shutdown checkpoint record, which ends the WAL at `end`."""

    timeline: int
    checkpoint: Lsn
    end: Lsn
    segment_bytes: int


def read_clean_shutdown(data_dir: Path) -> CleanShutdown | None:
    """Return the shutdown checkpoint of a cleanly stopped primary, or None if there is any doubt."""
    try:
        raw = (data_dir / "global" / "pg_control").read_bytes()
        if len(raw) < _CONTROL.size:
            return None
        _, _, _, state, _, checkpoint, redo, timeline = _CONTROL.unpack_from(raw)
        if state != _SHUT_DOWN or redo != checkpoint:
            return None
        segment_bytes = _read_segment_size(data_dir / "pg_wal")
        if segment_bytes is None:
            return None
        page = _read_page_remainder(data_dir / "pg_wal", timeline, checkpoint, segment_bytes)
    except OSError:
        return None
    length = _validate_checkpoint_record(page, checkpoint, timeline)
    if length is None or _may_have_next_record(page[length:], checkpoint):
        return None
    return CleanShutdown(timeline, Lsn(checkpoint), Lsn(checkpoint + length), segment_bytes)


def is_in_recovery(data_dir: Path) -> bool:
    """Return whether the control file is that of a running or stopped standby. Raises OSError."""
    return _read_state(data_dir) in _RECOVERY_STATES


def was_interrupted_as_primary(data_dir: Path) -> bool:
    """Return whether the control file of a stopped server calls for crash recovery. Raises OSError."""
    return _read_state(data_dir) in _INTERRUPTED_STATES


def _read_state(data_dir: Path) -> int | None:
    raw = (data_dir / "global" / "pg_control").read_bytes()
    return _CONTROL.unpack_from(raw)[3] if len(raw) >= _CONTROL.size else None


def _read_segment_size(wal_dir: Path) -> int | None:
    for path in wal_dir.iterdir():
        if len(path.name) == _SEGMENT_NAME_LENGTH and is_regular_file(path):
            size = path.stat().st_size
            return size if size >= _MIN_SEGMENT_BYTES and size & (size - 1) == 0 else None
    return None


def _read_page_remainder(wal_dir: Path, timeline: int, lsn: int, segment_bytes: int) -> bytes:
    with (wal_dir / format_segment_name(timeline, Lsn(lsn), segment_bytes)).open("rb") as segment:
        if os.fstat(segment.fileno()).st_size != segment_bytes:
            return b""  # truncated segment
        segment.seek(lsn % segment_bytes)
        return segment.read(_PAGE_BYTES - lsn % _PAGE_BYTES)


def _validate_checkpoint_record(page: bytes, checkpoint: int, timeline: int) -> int | None:
    """Return the aligned length of the shutdown checkpoint that starts `page`, or None if it is invalid or partial."""
    if len(page) < _RECORD_HEADER.size + _MAIN_DATA.size:
        return None
    length, _, _, info, manager, crc = _RECORD_HEADER.unpack_from(page)
    if manager != _XLOG_MANAGER or info & _INFO_MASK != _CHECKPOINT_SHUTDOWN:
        return None
    if not _RECORD_HEADER.size + _MAIN_DATA.size <= length <= len(page):
        return None  # the record continues on the next page
    expected = (_DATA_SHORT, length - _RECORD_HEADER.size - 2, checkpoint, timeline)
    if _MAIN_DATA.unpack_from(page, _RECORD_HEADER.size) != expected:
        return None
    actual_crc = compute_crc32c(page[_RECORD_HEADER.size : length] + page[:_CRC_OFFSET])
    return (length + 7) & ~7 if actual_crc == crc else None


def _may_have_next_record(rest: bytes, checkpoint: int) -> bool:
    """Return whether the next header links back to the checkpoint, or is too short to tell."""
    return len(rest) < _RECORD_HEADER.size or _RECORD_HEADER.unpack_from(rest)[2] == checkpoint


def _build_crc_table() -> tuple[int, ...]:
    table = []
    for byte in range(256):
        value = byte
        for _ in range(8):
            value = value >> 1 ^ (0x82F63B78 if value & 1 else 0)
        table.append(value)
    return tuple(table)


_CRC_TABLE = _build_crc_table()


def compute_crc32c(data: bytes) -> int:
    value = 0xFFFFFFFF
    for byte in data:
        value = value >> 8 ^ _CRC_TABLE[(value ^ byte) & 0xFF]
    return value ^ 0xFFFFFFFF
