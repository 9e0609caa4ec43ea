"""Search of WAL for the commits that may have emptied a table.

WAL contains no table names, but DROP, TRUNCATE and rewrites all list the table's old file in their commit record.
"""

import re
from dataclasses import dataclass, field
from datetime import UTC, datetime

from holdfast.core.model.errors import BackupError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.archived_wal import ArchivedWal, WalRecord
from holdfast.features.backup.rescue.types import FIRST_USER_OID
from holdfast.features.backup.types import StageCallback

CACHED_BYTES = 512 * 1024**2
"""Amount of WAL that a rescue keeps on disk. More is fetched once for each pass."""
_BATCH_SEGMENTS = 32
_END = re.compile(r"(?P<kind>COMMIT|ABORT)(?:_PREPARED (?P<prepared>\d+):)? (?P<time>\S+ \S+) UTC")
_FILES = re.compile(r"; rels: ([^;]+)")
_SUBXIDS = re.compile(r"; subxacts: ([\d ]+)")
_LOCK = re.compile(r"xid (\d+) db \d+ rel (\d+)")


@dataclass(frozen=True, slots=True)
class Commit:
    """A commit record. ``removed_files`` are paths as ``pg_relation_filepath`` returns them."""

    xid: int
    lsn: Lsn
    time_ms: float
    removed_files: frozenset[str]
    locked_oids: frozenset[int]

    @property
    def locks_catalog(self) -> bool:
        """True if the transaction blocks catalog queries, as VACUUM FULL of a catalog does."""
        return any(oid < FIRST_USER_OID for oid in self.locked_oids)

    def is_rewrite(self, old_file: str, new_file: str) -> bool:
        """Return whether a table's new file received the old rows, which it does unless the table was truncated.

        A rewrite fills a transient table, which it locks and whose OID is the name of the file (``make_new_heap`` in
        cluster.c). SET TABLESPACE copies the file to another directory.
        """
        directory, _, name = new_file.rpartition("/")
        return int(name) in self.locked_oids or directory != old_file.rpartition("/")[0]


@dataclass(slots=True)
class _Collector:
    database_oid: int
    after_ms: float | None
    commits: list[Commit] = field(default_factory=list)
    last_lsn: int = 0
    locks: dict[int, set[int]] = field(default_factory=dict)

    def on_standby_record(self, record: WalRecord) -> None:
        for xid, oid in _LOCK.findall(record.description):
            self.locks.setdefault(int(xid), set()).add(int(oid))

    def on_transaction_record(self, record: WalRecord) -> None:
        is_new = record.lsn > self.last_lsn
        self.last_lsn = max(record.lsn, self.last_lsn)
        if not is_new or (match := _END.match(record.description)) is None:
            return
        listed = _FILES.search(record.description)
        subxids = _SUBXIDS.search(record.description)
        xids = [int(match["prepared"] or record.xid), *map(int, subxids[1].split() if subxids else ())]
        locked = frozenset(oid for xid in xids for oid in self.locks.pop(xid, ()))
        files = [path for path in listed[1].split() if path.split("/")[-2] == str(self.database_oid)] if listed else []
        if match["kind"] == "COMMIT" and (files if self.after_ms is None else not self.commits):
            time_ms = datetime.fromisoformat(match["time"]).replace(tzinfo=UTC).timestamp() * 1000
            if self.after_ms is None or time_ms > self.after_ms:
                self.commits.append(Commit(xids[0], record.lsn, time_ms, frozenset(files), locked))


async def find_commits(
    wal: ArchivedWal, start: Lsn, end: Lsn, database_oid: int, after_ms: float | None, progress: StageCallback
) -> list[Commit]:
    """Return the commits that remove files of a database, or else only the first commit after the time ``after_ms``.

    ``start`` must be the redo point of a checkpoint, which logs the locks that are already held. Raises `BackupError`.
    """
    size = wal.archive.segment_bytes
    collector = _Collector(database_oid, after_ms)
    low = high = int(start)
    while high < end and not (after_ms is not None and collector.commits):
        progress("Searching the WAL", (high - start) / (end - start))
        # Batches overlap, because pg_waldump omits a record that crosses the end of one.
        low = max(low, collector.last_lsn, high - _BATCH_SEGMENTS // 2 * size)
        high = min(end, (high // size + _BATCH_SEGMENTS) * size)
        await wal.retain(range(min(low, high - CACHED_BYTES) // size, high // size + 1))
        error = await wal.scan(low, high, "Standby", collector.on_standby_record)
        if error := error or await wal.scan(low, high, "Transaction", collector.on_transaction_record):
            raise BackupError(f"the archived WAL between {Lsn(low)} and {Lsn(high)} is damaged: {error}")
    return collector.commits
