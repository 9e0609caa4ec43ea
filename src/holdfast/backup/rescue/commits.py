"""Search of WAL for the commits that may have emptied a table.

WAL contains no table names, but DROP, TRUNCATE and rewrites all list the table's old file in their commit record.
"""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import UTC, datetime

from holdfast.backup.rescue.types import FIRST_USER_OID
from holdfast.model.lsn import Lsn

_COMMIT = re.compile(
    r"rmgr: Transaction len \(rec/tot\):\s*\d+/\s*(?P<bytes>\d+), tx:\s*(?P<xid>\d+), lsn: (?P<lsn>\S+), "
    r"prev (?P<previous>\S+), desc: COMMIT(?:_PREPARED (?P<prepared>\d+):)? (?P<time>\S+ \S+) UTC"
)
_FILES = re.compile(r"; rels: ([^;]+)")
_SUBXIDS = re.compile(r"; subxacts: ([\d ]+)")
_LOCK = re.compile(r"xid (\d+) db (\d+) rel (\d+)")


@dataclass(frozen=True, slots=True)
class Commit:
    """A commit record. ``removed_files`` are paths as ``pg_relation_filepath`` returns them."""

    xid: int
    subxids: tuple[int, ...]
    lsn: Lsn
    previous_lsn: Lsn
    size_bytes: int
    time_ms: float
    removed_files: frozenset[str]


@dataclass(slots=True)
class CommitSearch:
    """Collector for the output of pg_waldump: first that for the resource manager Transaction, then for Standby.

    Without ``after_ms``, it collects the commits that remove files of the database. Otherwise, it collects only the
    first commit after that time, which is where ``recovery_target_time`` would stop.
    """

    database_oid: int
    after_ms: float | None = None
    commits: list[Commit] = field(default_factory=list)
    _top_xids: dict[int, int] = field(default_factory=dict)
    _locks: dict[int, set[int]] = field(default_factory=lambda: defaultdict(set))

    def feed_transaction(self, line: str) -> None:
        is_needed = "; rels: " in line if self.after_ms is None else not self.commits
        match = _COMMIT.match(line) if is_needed else None
        if match is None:
            return
        time_ms = datetime.fromisoformat(match["time"]).replace(tzinfo=UTC).timestamp() * 1000
        listed, subxids = _FILES.search(line), _SUBXIDS.search(line)
        files = frozenset(p for p in (listed[1].split() if listed else ()) if p.split("/")[-2] == str(self.database_oid))
        if files if self.after_ms is None else time_ms > self.after_ms:
            commit = Commit(
                int(match["prepared"] or match["xid"]), tuple(map(int, subxids[1].split())) if subxids else (),
                Lsn.parse(match["lsn"]), Lsn.parse(match["previous"]), int(match["bytes"]), time_ms, files,
            )  # fmt: skip
            self.commits.append(commit)
            self._top_xids |= dict.fromkeys((commit.xid, *commit.subxids), commit.xid)

    def feed_standby(self, line: str) -> None:
        for xid, _, oid in _LOCK.findall(line):
            if int(xid) in self._top_xids:
                self._locks[self._top_xids[int(xid)]].add(int(oid))

    def locks_catalog(self, commit: Commit) -> bool:
        """Return whether the transaction blocks catalog queries, as VACUUM FULL of a catalog does."""
        return any(oid < FIRST_USER_OID for oid in self._locks[commit.xid])

    def is_rewrite(self, commit: Commit, old_file: str, new_file: str) -> bool:
        """Return whether a table's new file received the old rows, which it does unless the table was truncated.

        A rewrite fills a transient table, which it locks and whose OID is the name of the file (``make_new_heap`` in
        cluster.c). SET TABLESPACE copies the file to another directory.
        """
        directory, _, name = new_file.rpartition("/")
        return int(name) in self._locks[commit.xid] or directory != old_file.rpartition("/")[0]
