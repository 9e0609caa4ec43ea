"""The archive and the WAL of an imaginary cluster, which writes one segment in each second since 1970."""

import struct
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import count
from typing import Any

from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.planning import Archive
from holdfast.features.backup.repository import CommittedHistory
from holdfast.features.backup.types import BackupKind, BackupRecord
from holdfast.postgres.wal.shutdown_checkpoint import compute_crc32c
from holdfast.postgres.wal.timelines import format_segment_name

PAGE_BYTES = 8192
SIZE = 8 * PAGE_BYTES


def at(segments: float) -> Lsn:
    return Lsn(int(segments * SIZE))


def name(timeline: int, number: int) -> str:
    return format_segment_name(timeline, at(number), SIZE)


def second(number: float) -> datetime:
    return datetime.fromtimestamp(number, UTC)


def make_backup(label: str, timeline: int, start: int, stop: int, **changes: Any) -> BackupRecord:
    lsns = at(start + 0.1), at(stop + 0.1)
    return replace(BackupRecord(label, BackupKind.FULL, 1000 * start, 1000 * stop, timeline, *lsns, 5000, 1), **changes)


# Timeline 3 begins inside segment 5. A deposed primary has archived its segments 5 and 6, and a backup.
FIRST = make_backup("first", 1, 1, 2)
SECOND = make_backup("second", 3, 7, 8)
DUMP = make_backup("dumpL", 1, 0, 0, kind=BackupKind.LOGICAL)
ARCHIVE = Archive(
    CommittedHistory(3, f"1\t{at(5.5)}\tno recovery target specified\n"),
    SIZE,
    frozenset({*(name(1, n) for n in range(1, 7)), *(name(3, n) for n in range(5, 11))}),
    (FIRST, make_backup("discarded", 1, 6, 6), SECOND),
    ArchiveState(3, at(11), 11_000),
)


def remove(*names: str) -> Archive:
    return replace(ARCHIVE, segments=ARCHIVE.segments - set(names))


@dataclass(frozen=True)
class Record:
    """A record of the committed history. Only `create_tablespace` gives it a meaningful ``content``."""

    lsn: Lsn
    manager: str
    description: str
    xid: int = 0
    content: bytes = bytes(32)
    redirected: bytes | None = None
    """The content with an empty location."""

    @property
    def positions(self) -> list[int]:
        """The LSN of each byte. The first page of a segment has a longer header than the others."""
        free = (lsn for lsn in count(self.lsn) if lsn % PAGE_BYTES >= (40 if lsn % SIZE < PAGE_BYTES else 24))
        return [lsn for lsn, _ in zip(free, self.content, strict=False)]

    @property
    def end_lsn(self) -> Lsn:
        return Lsn(self.positions[-1] + 1 if self.redirected else self.lsn + len(self.content))


def create_tablespace(lsn: int, oid: int, location: str = "/source/space", headers: bytes = b"") -> Record:
    """Return an ``xl_tblspc_create_rec``. ``headers`` are the optional ones before that of the main data."""

    def encode(path: str) -> bytes:
        data = struct.pack("=I", oid) + path.encode() + b"\0"
        length = struct.pack("=BB", 255, len(data)) if len(data) < 256 else struct.pack("=BI", 254, len(data))
        body = headers + length + data
        header = struct.pack("=IIQBB2x", 24 + len(body), 700, lsn - 32, 0, 5)
        return header + struct.pack("=I", compute_crc32c(body + header)) + body

    return Record(
        Lsn(lsn), "Tablespace", f'CREATE {oid} "{location}"', 700, encode(location), encode("\0" + location[1:])
    )


def render_segment(header: str, number: int, records: list[Record], *, redirected: bool = False) -> bytes:
    """Return a segment that begins with ``header``, and has the bytes of its tablespace records."""
    content = bytearray(header.encode().ljust(SIZE, b"\0"))
    for record in records:
        if record.redirected:
            for lsn, value in zip(record.positions, record.redirected if redirected else record.content, strict=True):
                if lsn // SIZE == number:
                    content[lsn % SIZE] = value
    return bytes(content)


RECORDS = (
    *(Record(at(number + 0.2), "Heap", "INSERT") for number in range(1, 11)),
    Record(at(1.5), "XLOG", "CHECKPOINT_ONLINE redo 0/0; xid 0:700; oid 1"),
    Record(at(3), "Transaction", "COMMIT 1970-01-01 00:00:03.0 UTC", 701),
    Record(at(3.5), "XLOG", "RESTORE_POINT release"),
    Record(at(4), "Transaction", "ABORT 1970-01-01 00:00:04.0 UTC", 702),
    Record(at(8.5), "Transaction", "COMMIT 1970-01-01 00:00:08.5 UTC", 704),
    Record(at(9), "XLOG", "RESTORE_POINT release"),
    Record(at(9.5), "Transaction", "COMMIT_PREPARED 703: 1970-01-01 00:00:09.5 UTC"),
    Record(at(10.5), "XLOG", "SWITCH"),
)
