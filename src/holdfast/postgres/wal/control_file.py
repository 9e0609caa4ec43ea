"""The control file and the end of WAL of a stopped server."""

import asyncio
import re
from collections import deque
from dataclasses import dataclass
from pathlib import Path

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.postgres.installation import Installation
from holdfast.postgres.programs import run_program
from holdfast.postgres.wal.shutdown_checkpoint import read_clean_shutdown
from holdfast.postgres.wal.timelines import (
    find_timeline_at,
    format_segment_name,
    is_placeholder,
    list_timelines,
    read_history,
)
from holdfast.postgres.wal.waldump_runner import run_waldump
from holdfast.system.account import OsUser
from holdfast.system.file_status import path_exists
from holdfast.system.files import sync_directory, sync_file

_PAGE_BYTES = 8192
_SHORT_HEADER_BYTES = 24
_LONG_HEADER_BYTES = 40
_ERROR_AFTER = re.compile(r"error in WAL record at ([0-9A-F]+/[0-9A-F]+):")
_RECORD = re.compile(
    r"rmgr: (\S+)\s+len \(rec/tot\):\s*\d+/\s*(\d+), tx:\s*\d+, lsn: ([0-9A-F]+/[0-9A-F]+), prev \S+ desc: (\S*)"
)


@dataclass(frozen=True, slots=True)
class ControlFile:
    """Selected fields of `pg_controldata`."""

    state: str
    timeline: int
    checkpoint: Lsn
    redo: Lsn
    min_recovery_timeline: int
    min_recovery_lsn: Lsn
    segment_bytes: int
    logs_hint_bits: bool
    """True if the server last ran with data checksums or ``wal_log_hints``."""

    @property
    def is_shut_down(self) -> bool:
        return self.state in ("shut down", "shut down in recovery")

    @property
    def newest_timeline(self) -> int:
        """The newest timeline that the data files are known to have reached."""
        return max(self.timeline, self.min_recovery_timeline)


async def read_control(installation: Installation, data_dir: Path, user: OsUser | None) -> ControlFile:
    """Run `pg_controldata`. Raises `PostgresError`."""
    result = await run_program(installation, ["pg_controldata", "-D", str(data_dir)], user)
    fields = dict(line.split(":", 1) for line in result.stdout.splitlines() if ":" in line)
    try:
        return ControlFile(
            state=fields["Database cluster state"].strip(),
            timeline=int(fields["Latest checkpoint's TimeLineID"]),
            checkpoint=Lsn.parse(fields["Latest checkpoint location"].strip()),
            redo=Lsn.parse(fields["Latest checkpoint's REDO location"].strip()),
            min_recovery_timeline=int(fields["Min recovery ending loc's timeline"]),
            min_recovery_lsn=Lsn.parse(fields["Minimum recovery ending location"].strip()),
            segment_bytes=int(fields["Bytes per WAL segment"]),
            logs_hint_bits=fields["wal_log_hints setting"].strip() == "on"
            or int(fields["Data page checksum version"]) > 0,
        )
    except (KeyError, ValueError) as error:
        raise PostgresError(f"the control file in {data_dir} cannot be read: {result.last_error}") from error


def build_waldump_arguments(wal_dir: Path, timeline: int, start: Lsn, end: Lsn, segment_bytes: int) -> list[str]:
    """Return the `pg_waldump` arguments for a range of WAL.

    The segments are named explicitly. Otherwise, pg_waldump takes the segment size from an arbitrary file and fails if
    that is preallocated and empty. Without an end LSN, it waits five seconds for the next segment.
    """
    files = (format_segment_name(timeline, start, segment_bytes), format_segment_name(timeline, end - 1, segment_bytes))
    return ["-p", str(wal_dir), "-s", str(start), "-e", str(end), *files]


class WalEndFinder:
    """Finder of the position at which recovery would end. It uses `pg_waldump` unless the shutdown was clean."""

    def __init__(self, installation: Installation, data_dir: Path, user: OsUser | None, *, syncs: bool = True) -> None:
        """Set ``syncs`` to false for a read-only copy, whose position is not published."""
        self._syncs = syncs
        self._installation = installation
        self._data_dir = data_dir
        self._wal_dir = data_dir / "pg_wal"
        self._user = user
        self._last_error = "pg_waldump reported no error"

    async def find_end(self) -> WalPosition:
        """Sync the WAL to disk and return its end. Raises `PostgresError`."""
        clean_position = await asyncio.to_thread(self._find_clean_end)
        if clean_position is not None:
            return clean_position
        control = await read_control(self._installation, self._data_dir, self._user)
        candidates = await asyncio.to_thread(self._list_candidates, control)
        for timeline, start, history in candidates:
            end = await self._find_timeline_end(timeline, start, control.segment_bytes)
            if end is None:
                continue
            await asyncio.to_thread(self._sync, start, end, control.segment_bytes)
            return WalPosition(find_timeline_at(end, timeline, history), end)
        raise PostgresError(
            f"the WAL of {self._data_dir} has no valid record at {control.redo}, where recovery starts "
            f"({self._last_error})"
        )

    def _find_clean_end(self) -> WalPosition | None:
        """Sync the shutdown checkpoint record to disk, and return the position at which it ends.

        Return None if the server was not shut down cleanly, or if pg_wal has a later timeline, on which the WAL may
        continue.
        """
        shutdown = read_clean_shutdown(self._data_dir)
        if shutdown is None or max(list_timelines(self._wal_dir), default=0) > shutdown.timeline:
            return None
        self._sync(shutdown.checkpoint, shutdown.end, shutdown.segment_bytes)
        history = read_history(self._wal_dir, shutdown.timeline) or ()
        return WalPosition(find_timeline_at(shutdown.end, shutdown.timeline, history), shutdown.end)

    def _list_candidates(self, control: ControlFile) -> list[tuple[int, Lsn, TimelineHistory]]:
        """Return the timelines on which the WAL may end, newest first, each with the LSN to start reading at."""
        candidates = []
        for timeline in reversed(list_timelines(self._wal_dir)):
            if timeline <= control.timeline or is_placeholder(self._wal_dir, timeline):
                continue
            history = read_history(self._wal_dir, timeline) or ()
            switch_lsns = [s.switch_lsn for s in history if s.timeline == control.timeline]
            if switch_lsns and control.redo <= switch_lsns[0]:
                candidates.append((timeline, history[-1].switch_lsn, history))
        control_history = read_history(self._wal_dir, control.timeline) or ()
        candidates.append((control.timeline, control.redo, control_history))
        return candidates

    async def _find_timeline_end(self, timeline: int, start: Lsn, segment_bytes: int) -> Lsn | None:
        """Return the end of WAL on `timeline`, or None if it has no record at `start`."""
        limit = await asyncio.to_thread(self._find_segments_end, timeline, start, segment_bytes)
        if limit <= start:
            return None
        first = await self._read_record(timeline, start, limit, segment_bytes)
        if first is None or first.start > skip_page_header(start, segment_bytes):
            return None
        summary = await self._run_waldump(timeline, start, limit, segment_bytes, "--stats")
        match = _ERROR_AFTER.search(summary)
        last = await self._read_record(timeline, Lsn.parse(match[1]), limit, segment_bytes) if match else None
        if last is None:
            last = await self._find_last_record(timeline, first.start, limit, segment_bytes)
        return last.compute_end(segment_bytes)

    def _find_segments_end(self, timeline: int, start: Lsn, segment_bytes: int) -> Lsn:
        """Return the end of the contiguous segments that begin at `start`."""
        lsn = start - start % segment_bytes
        while path_exists(self._wal_dir / format_segment_name(timeline, lsn, segment_bytes)):
            lsn += segment_bytes
        return Lsn(lsn)

    async def _find_last_record(self, timeline: int, start: Lsn, limit: Lsn, segment_bytes: int) -> _WalRecord:
        """Find the last record if it fills its segment, in which case `pg_waldump` reports no error position."""
        begin = limit
        while begin > start:
            begin = Lsn(max(int(start), begin - segment_bytes))
            last: deque[str] = deque(maxlen=1)
            arguments = build_waldump_arguments(self._wal_dir, timeline, begin, limit, segment_bytes)
            await run_waldump(self._installation, self._user, arguments, last.append)
            if record := _parse_record("".join(last)):
                return record
        raise PostgresError(f"the WAL of timeline {timeline} in {self._wal_dir} cannot be read to its end")

    async def _read_record(self, timeline: int, lsn: Lsn, limit: Lsn, segment_bytes: int) -> _WalRecord | None:
        return _parse_record(await self._run_waldump(timeline, lsn, limit, segment_bytes, "--limit=1"))

    async def _run_waldump(self, timeline: int, start: Lsn, limit: Lsn, segment_bytes: int, *options: str) -> str:
        arguments = build_waldump_arguments(self._wal_dir, timeline, start, limit, segment_bytes)
        lines: list[str] = []  # `run_waldump` cuts off a logical message, which can have a gigabyte
        status, errors = await run_waldump(self._installation, self._user, [*options, *arguments], lines.append)
        if status != 0:
            self._last_error = errors.rpartition("\n")[2] or f"pg_waldump exited with status {status}"
        return "\n".join((*lines, errors))

    def _sync(self, start: Lsn, end: Lsn, segment_bytes: int) -> None:
        """Sync the segments. A killed server may not have flushed them, and a published position must be durable."""
        if not self._syncs:
            return
        for number in range(start // segment_bytes, end // segment_bytes + 1):
            for timeline in (1, *list_timelines(self._wal_dir)):
                path = self._wal_dir / format_segment_name(timeline, number * segment_bytes, segment_bytes)
                if path_exists(path):
                    sync_file(path)
        sync_directory(self._wal_dir)


@dataclass(frozen=True, slots=True)
class _WalRecord:
    start: Lsn
    total_bytes: int
    is_switch: bool

    def compute_end(self, segment_bytes: int) -> Lsn:
        """Return the LSN after the record, as `XLogDecodeNextRecord` in xlogreader.c computes it."""
        lsn = int(self.start)
        remaining = self.total_bytes
        while remaining > _PAGE_BYTES - lsn % _PAGE_BYTES:
            remaining -= _PAGE_BYTES - lsn % _PAGE_BYTES
            lsn += _PAGE_BYTES - lsn % _PAGE_BYTES
            lsn = skip_page_header(Lsn(lsn), segment_bytes)
        lsn += (remaining + 7) & ~7
        if self.is_switch and lsn % segment_bytes:
            lsn += segment_bytes - lsn % segment_bytes
        return Lsn(lsn)


def compute_record_end(start: Lsn, total_bytes: int, segment_bytes: int) -> Lsn:
    """Return the LSN after a record other than a segment switch."""
    return _WalRecord(start, total_bytes, is_switch=False).compute_end(segment_bytes)


def skip_page_header(lsn: Lsn, segment_bytes: int) -> Lsn:
    """Return the LSN at which the record begins that follows one ending at ``lsn``."""
    if lsn % segment_bytes == 0:
        return Lsn(lsn + _LONG_HEADER_BYTES)
    if lsn % _PAGE_BYTES == 0:
        return Lsn(lsn + _SHORT_HEADER_BYTES)
    return lsn


def _parse_record(text: str) -> _WalRecord | None:
    """Parse the first record. Further ones may be part of a text that a user has written."""
    if (match := _RECORD.search(text)) is None:
        return None
    is_switch = match[1] == "XLOG" and match[4].startswith("SWITCH")
    return _WalRecord(Lsn.parse(match[3]), int(match[2]), is_switch)
