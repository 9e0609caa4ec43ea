"""Decisions of WAL archiving (docs/internals/archiving.md). Times are in monotonic milliseconds."""

import re
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.archive import ArchiveState, WalGap
from holdfast.core.model.cluster_state import Region
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.features.backup.settings import ArchiveTimeoutSettings

IDLE_SWITCH_INTERVAL_MS = 300_000
"""Interval between segment switches while only the heartbeat commits."""
_LAG_INTERVALS = 3
_MAX_SAMPLES = 3600
_RECORD = re.compile(r"\Armgr: (\w+)\s+len [^,]*, tx:\s+(\d+), lsn: ([0-9A-F]+/[0-9A-F]+), prev [^,]*, desc: (\w*)")
_RELATION = re.compile(r"blkref #0: rel \d+/(\d+/\d+) ")


def round_down(lsn: int, segment_bytes: int) -> Lsn:
    """Return the start of the segment that contains ``lsn``."""
    return Lsn(lsn - lsn % segment_bytes)


def find_resume_lsn(archived: WalPosition, timeline: int, history: TimelineHistory, segment_bytes: int) -> Lsn | None:
    """Return how far ``timeline`` is archived, or None if it does not descend from the ``archived`` timeline.

    The archive can extend beyond the divergence point, and the segment that contains that point gets a new name.
    """
    if archived.timeline == timeline:
        return archived.lsn
    end_lsn = next((switch.switch_lsn for switch in history if switch.timeline == archived.timeline), None)
    return None if end_lsn is None else min(archived.lsn, round_down(end_lsn, segment_bytes))


def rebase_state(
    state: ArchiveState, timeline: int, history: TimelineHistory, segment_bytes: int
) -> ArchiveState | None:
    """Return the part of ``state`` that holds for ``timeline``. See `find_resume_lsn`."""
    lsn = find_resume_lsn(state.position, timeline, history, segment_bytes)
    if lsn is None:
        return None
    gaps = tuple(WalGap(gap.start_lsn, min(gap.end_lsn, lsn)) for gap in state.gaps if gap.start_lsn < lsn)
    return ArchiveState(timeline, lsn, state.archived_until_ms if lsn == state.archived_lsn else None, gaps)


def find_final_lsn(state: ArchiveState, timeline: int, history: TimelineHistory, region: Region | None) -> Lsn | None:
    """Return where the other region took over from the timeline of ``state``, an ancestor of ``timeline``, or None."""
    if state.final_lsn is not None or region is None:
        return state.final_lsn
    children = [*(switch.timeline for switch in history[1:]), timeline]
    starts = zip(children, (switch.switch_lsn for switch in history), strict=False)
    return next((lsn for child, lsn in starts if child > state.timeline and region.round_up(child) != child), None)


def advance_state(state: ArchiveState, size_bytes: int, *, is_lost: bool) -> ArchiveState:
    """Return the state after the next segments, of ``size_bytes`` in all, have been archived or given up."""
    start_lsn = state.archived_lsn
    end_lsn = Lsn(state.archived_lsn + size_bytes)
    gaps = state.gaps
    if is_lost:
        if gaps and gaps[-1].end_lsn == start_lsn:
            start_lsn = gaps[-1].start_lsn
            gaps = gaps[:-1]
        gaps = (*gaps, WalGap(start_lsn, end_lsn))
    return replace(state, archived_lsn=end_lsn, gaps=gaps)


def close_gaps(state: ArchiveState, backup_start_lsns: Sequence[Lsn]) -> ArchiveState:
    """Remove the gaps that a backup follows."""
    newest_lsn = max(backup_start_lsns, default=-1)
    return replace(state, gaps=tuple(gap for gap in state.gaps if gap.end_lsn > newest_lsn))


class CommitClock:
    """Samples of the flush LSN, which translate an archived LSN into the time up to which commits are archived."""

    def __init__(self) -> None:
        self._samples: deque[tuple[int, int]] = deque(maxlen=_MAX_SAMPLES)
        self.archived_until_ms: int | None = None

    def add_sample(self, before_ms: int, flush_lsn: int) -> None:
        """Record that all commits acknowledged before ``before_ms`` end at or before ``flush_lsn``."""
        self._samples.append((before_ms, flush_lsn))

    def advance(self, archived_lsn: int) -> None:
        while self._samples and self._samples[0][1] <= archived_lsn:
            self.archived_until_ms = self._samples.popleft()[0]


@dataclass(slots=True)
class ActivityDetector:
    """Reader of pg_waldump records that looks for a restore point, or for a commit that is not a heartbeat."""

    resume_lsn: Lsn
    """The record at which the next scan starts."""
    heartbeat_xids: set[str]
    is_active: bool = False

    def feed(self, heartbeat_file: str, record: str) -> None:
        """Process one record. ``heartbeat_file`` is ``<database OID>/<file node>`` of the heartbeat table."""
        match = _RECORD.match(record)
        if match is None:
            self.is_active = True
            return
        manager, xid, lsn, kind = match.groups()
        self.resume_lsn = Lsn.parse(lsn)
        if manager == "Heap" and _RELATION.findall(record) == [heartbeat_file]:
            self.heartbeat_xids.add(xid)
        elif kind == "RESTORE_POINT" or (manager == "Transaction" and xid not in self.heartbeat_xids):
            self.is_active = True


def check_archive(state: ArchiveState | None, error: str | None, lag_ms: int, timeouts: Timeouts) -> Iterator[Finding]:
    """Evaluate the primary's archiving. ``error`` has lasted long enough to be reported."""
    if error is not None:
        yield Finding(
            "wal_archive_failing",
            Severity.ALARM,
            "WAL cannot be archived to the backup repository",
            f"{error}.",
            "Commits continue. The nodes retain unarchived WAL up to max_slot_wal_keep_size.",
        )
    elif lag_ms >= _LAG_INTERVALS * timeouts.get(ArchiveTimeoutSettings).archive_switch_interval_ms:
        yield Finding(
            "wal_archive_lagging",
            Severity.ALARM,
            "WAL archiving to the backup repository is behind",
            f"The commits of at least the last {lag_ms // 1000} s are not archived.",
            "Check whether the repository responds and the standbys stream. If WAL is written faster than it is "
            "archived, raise backup.processes.",
        )
    if state is not None and state.gaps:
        ranges = ", ".join(f"{gap.start_lsn} to {gap.end_lsn}" for gap in state.gaps)
        yield Finding(
            "wal_archive_gap",
            Severity.ALARM,
            "the WAL archive has a gap, so later commits cannot be restored until the next backup",
            f"No node had the WAL from {ranges}.",
            "Run `holdfast backup create` unless a backup is running. Unless the other region wrote that WAL, consider "
            "raising max_slot_wal_keep_size.",
        )


def describe_unusable_repository(error: str) -> Finding:
    return Finding(
        "repository_unusable",
        Severity.WARNING,
        "this node could not archive WAL if it became the primary",
        f"{error}.",
        "Give every node the same [backup] settings, key and engine, and access to the repository.",
    )
