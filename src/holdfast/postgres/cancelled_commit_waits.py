"""Replication progress of a primary, and the backends whose wait for synchronous replication was cancelled.

The server logs a cancelled wait whatever ``client_min_messages`` is, and does so before it responds to the client.
A client can forge such an entry, so it is only a reason to wait for the quorum.
"""

import asyncio
import contextlib
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psutil

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.replication_progress import ReplicationProgress
from holdfast.postgres.config import SLOT_PREFIX
from holdfast.postgres.instance import Instance
from holdfast.postgres.quorum_lsn import PROGRESS_COLUMNS, SESSION, build_progress, bypasses_quorum
from holdfast.system.waiting import Wait

# A member streams through its own slot (see get_slot_name), which only one connection can hold.
IMPOSTORS_QUERY: Final = f"""
SELECT application_name, coalesce(host(client_addr), 'a Unix socket') FROM pg_stat_replication r
 WHERE sync_priority > 0 AND state IN ('catchup', 'streaming') AND NOT EXISTS (
       SELECT FROM pg_replication_slots WHERE active_pid = r.pid AND slot_type = 'physical'
          AND slot_name = '{SLOT_PREFIX}'
              || replace(replace(regexp_replace(application_name, '_[^_]*$', ''), '.', '__'), '-', '_'))
"""
_PROGRESS_QUERY: Final = f"""
SELECT current_setting('log_min_messages') NOT IN ('error', 'log', 'fatal', 'panic')
         AND current_setting('log_destination') = 'stderr',
       current_setting('log_line_prefix'), current_setting('log_directory'),
       EXISTS ({IMPOSTORS_QUERY}), {PROGRESS_COLUMNS}
"""
_CANCELLED_WAIT: Final = re.compile(rb"WARNING:  (?:01000: )?canceling wait for synchronous replication")
_NAMES_CHANGED: Final = re.compile(rb'LOG:  (?:00000: )?parameter "synchronous_standby_names" changed to "')
_SEVERITY: Final = re.compile(rb"[A-Z]:  ")
_MAX_CONTEXT_BYTES: Final = 1024
_MAX_ENTRIES: Final = 2000
"""Matches that are examined in one read."""
_BACKLOG_BYTES: Final = 8 * 1024 * 1024
"""Limit on one read. The entry that a proxy asks about is milliseconds old."""
_COLLECTOR_TIMEOUT_S: Final = 0.05
_COLLECTOR_POLL_S: Final = 0.001


@dataclass(slots=True)
class _NewEntries:
    """The result of one read of the log files."""

    is_current: bool
    has_gap: bool = False
    """Something was left unexamined, such as an entry that a flood of others has followed."""
    offsets: dict[Path, int] = field(default_factory=dict)
    prefixes: list[bytes] = field(default_factory=list)
    """Line prefixes of cancelled waits."""
    names: list[str] = field(default_factory=list)
    """New values of ``synchronous_standby_names``."""

    def scan(self, text: bytes) -> None:
        self.prefixes += [prefix for prefix, _ in self._find(_CANCELLED_WAIT, text)]
        for _, rest in self._find(_NAMES_CHANGED, text):
            self.names.append(rest.removesuffix(b'"').decode(errors="replace"))

    def _find(self, message: re.Pattern[bytes], text: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield what precedes and what follows ``message`` in each line whose message begins with it."""
        for number, match in enumerate(message.finditer(text)):
            if number == _MAX_ENTRIES:
                self.has_gap = True
                return
            prefix = text[max(0, match.start() - _MAX_CONTEXT_BYTES) : match.start()].rpartition(b"\n")[2]
            if not prefix.startswith(b"\t") and not _SEVERITY.search(prefix):
                yield prefix, text[match.end() : match.end() + _MAX_CONTEXT_BYTES].partition(b"\n")[0]


class CommitWaitMonitor:
    """Sampler of `ReplicationProgress`. Concurrent callers share one sample, which bounds the work."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._lock = asyncio.Lock()
        self._samples_started = 0
        self._last_sample: tuple[int, ReplicationProgress] | None = None
        self._collector: psutil.Process | None = None
        self._offsets: dict[Path, int] = {}
        self._prefixes: list[bytes] = []
        """Line prefixes of log entries that are not in ``_interrupted`` yet."""
        self._interrupted: dict[int, tuple[int, int]] = {}
        """Process ID → timeline and an LSN at or after its commit record."""
        self._expected_empty_count = 0
        """Times that the agent has emptied ``synchronous_standby_names`` and that were not yet read from the log."""
        self._may_be_bypassed = False
        """The quorum may have been bypassed after the previous sample."""
        self._bypassed_until = 0, 0
        """Timeline and LSN up to which commits may have been released without the quorum."""

    def expect_empty_names(self) -> None:
        """Announce that the agent is about to empty ``synchronous_standby_names``."""
        self._expected_empty_count += bool(self._instance.runtime.synchronous_names)

    async def sample(self) -> ReplicationProgress:
        """Return a sample that began after this call. Raises PostgresError, also on a standby."""
        started = self._samples_started
        async with self._lock:
            if self._last_sample is None or self._last_sample[0] <= started:
                self._samples_started += 1
                self._last_sample = self._samples_started, await self._take_sample()
            return self._last_sample[1]

    async def follow_log(self) -> None:
        """Process new log entries, so that no backlog builds up between samples."""
        async with self._lock:
            await self._update_from_log()

    async def _update_from_log(self) -> bool:
        """Process new log entries, and return whether the log was up to date."""
        try:
            entries = await self._instance.run_disk_io("commit waits", self._read_log)
        except PostgresError, OSError, psutil.Error:
            return False
        self._offsets = entries.offsets
        self._prefixes += entries.prefixes
        if entries.has_gap or len(self._prefixes) > _MAX_ENTRIES:
            self._may_be_bypassed = True
            self._expected_empty_count = 0
            del self._prefixes[_MAX_ENTRIES:]
        for value in entries.names:
            if not value and self._expected_empty_count:
                self._expected_empty_count -= 1
            elif bypasses_quorum(value):
                self._may_be_bypassed = True
        return entries.is_current

    async def _take_sample(self) -> ReplicationProgress:
        instance = self._instance
        is_log_current = await self._update_from_log()
        (row,) = await instance.get_session(SESSION).fetch(_PROGRESS_QUERY)
        is_logged, line_prefix, log_dir, has_impostor, wal_file, flush_lsn, standbys, names = row
        progress = build_progress(instance.runtime.synchronous_names, wal_file, flush_lsn, standbys, names)
        epoch = progress.epoch
        quorum_lsn = progress.quorum_lsn
        is_bypassed = has_impostor or (names != instance.runtime.synchronous_names and bypasses_quorum(names))
        if is_bypassed or self._may_be_bypassed:
            self._bypassed_until = epoch, flush_lsn
        self._may_be_bypassed = is_bypassed
        # In a custom prefix, any number may be the process ID.
        pids = re.findall(rb"\[(\d{1,10})\]" if "[%p]" in line_prefix else rb"\d{1,10}", b" ".join(self._prefixes))
        self._prefixes = []
        candidates = self._interrupted | {int(pid): (epoch, flush_lsn) for pid in pids}
        self._interrupted = {pid: position for pid, position in candidates.items() if position > (epoch, quorum_lsn)}
        is_known = is_log_current and is_logged and "%p" in line_prefix and log_dir == str(instance.layout.log_dir)
        interrupted = frozenset(self._interrupted) if is_known else None
        return ReplicationProgress(
            epoch=epoch,
            flush_lsn=flush_lsn,
            quorum_lsn=quorum_lsn,
            interrupted_pids=interrupted,
            is_quorum_bypassed=self._bypassed_until > (epoch, quorum_lsn),
        )

    def _read_log(self) -> _NewEntries:
        is_current = self._wait_for_collector()
        statuses = {path: path.stat() for path in self._instance.layout.log_dir.glob("*.log")}
        entries = _NewEntries(is_current and bool(statuses))
        budget_bytes = _BACKLOG_BYTES
        for path in sorted(statuses, key=lambda path: statuses[path].st_mtime, reverse=True):
            size = statuses[path].st_size
            offset = self._offsets.get(path, 0)
            offset = offset if offset <= size else 0
            start = max(offset, size - budget_bytes)
            budget_bytes -= size - start
            entries.has_gap |= start > offset and bool(self._offsets)  # the first read begins near the end
            entries.offsets[path] = start
            if start < size:
                with path.open("rb") as file:
                    file.seek(start)
                    text = file.read(size - start)
                length = text.rfind(b"\n") + 1
                entries.offsets[path] += length
                entries.scan(text[:length])
        return entries

    def _wait_for_collector(self) -> bool:
        """Wait until the logging collector sleeps, which it does only when its pipe is empty (syslogger.c)."""
        postmaster_pid = self._instance.require_postmaster().pid
        if self._collector is None or not self._collector.is_running() or self._collector.ppid() != postmaster_pid:
            self._collector = None
            title = f"postgres: {self._instance.node}: logger"
            for child in psutil.Process(postmaster_pid).children():
                with contextlib.suppress(psutil.NoSuchProcess):
                    if " ".join(child.cmdline()).strip() == title:
                        self._collector = child
        if self._collector is None:
            return False
        collector = self._collector
        wait = Wait(_COLLECTOR_TIMEOUT_S, lambda: [collector.pid], max_factor=8, poll_s=_COLLECTOR_POLL_S)
        return bool(wait.until_sync(lambda: collector.status() == psutil.STATUS_SLEEPING))
