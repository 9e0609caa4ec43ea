"""Redirection of CREATE TABLESPACE during replay, for which PostgreSQL has no mapping.

The copy of the record that the server reads gets an empty location. The server then takes the tablespace for an
in-place one, and uses an existing ``pg_tblspc/OID``, which can be a link (``create_tablespace_directories`` in
tablespace.c, since 14.5). The layouts are those of access/xlogrecord.h and access/xlog_internal.h.
"""

import sys
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Final

from holdfast.postgres.wal.shutdown_checkpoint import compute_crc32c

PAGE_BYTES: Final = 8192
_PAGE_HEADER_BYTES: Final = 24
_SEGMENT_HEADER_BYTES: Final = 40
_CRC: Final = slice(20, 24)
_OPTIONAL_HEADER_BYTES: Final = {252: 5, 253: 3}
"""By block ID: the top-level transaction and the replication origin."""
_DATA_HEADER_BYTES: Final = {254: 5, 255: 2}
_OID_BYTES: Final = 4


def build_patch(lsn: int, segments: Mapping[int, Path], segment_bytes: int) -> dict[int, int]:
    """Return the bytes, by LSN, that empty the location of the valid record at ``lsn``. Blocks.

    ``segments`` has the files that contain the record, by segment number.
    """

    def read(count: int) -> bytearray:
        content = bytearray()
        for position in islice(_iterate_positions(lsn, segment_bytes), count):
            with segments[position // segment_bytes].open("rb", buffering=0) as file:
                file.seek(position % segment_bytes)
                content += file.read(1)
        return content

    record = read(int.from_bytes(read(4), sys.byteorder))
    offset = _CRC.stop
    while record[offset] in _OPTIONAL_HEADER_BYTES:
        offset += _OPTIONAL_HEADER_BYTES[record[offset]]
    record[offset + _DATA_HEADER_BYTES[record[offset]] + _OID_BYTES] = 0
    record[_CRC] = compute_crc32c(bytes(record[_CRC.stop :] + record[: _CRC.start])).to_bytes(4, sys.byteorder)
    return dict(zip(_iterate_positions(lsn, segment_bytes), record, strict=False))


def apply_patch(path: Path, patch: Mapping[int, int], segment_bytes: int) -> None:
    """Write the bytes of a patch, which must all belong to this copy of a segment. Blocks."""
    with path.open("r+b") as file:
        for position, value in patch.items():
            file.seek(position % segment_bytes)
            file.write(bytes([value]))


def _iterate_positions(lsn: int, segment_bytes: int) -> Iterator[int]:
    """Yield the LSN of each byte of a record, skipping page headers."""
    while True:
        if lsn % PAGE_BYTES == 0:
            lsn += _PAGE_HEADER_BYTES if lsn % segment_bytes else _SEGMENT_HEADER_BYTES
        yield lsn
        lsn += 1
