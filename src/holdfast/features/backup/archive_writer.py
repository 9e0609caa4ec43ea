"""Archiving by the primary of one committed epoch, or by the relay of a region that was demoted."""

import asyncio
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from holdfast.api.service import AgentContext, NotPrimaryError
from holdfast.core.model.archive import ArchiveState, WalGap
from holdfast.core.model.cluster_state import Region
from holdfast.core.model.errors import BackupError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup import archive_rules as rules
from holdfast.features.backup.repository import CommittedHistory, Repository
from holdfast.features.backup.segments import LocalWal, SegmentFetcher, holds_segment
from holdfast.features.backup.settings import ArchiveTimeoutSettings, BackupSettings
from holdfast.postgres.archive_slots import SESSION
from holdfast.postgres.instance import Instance
from holdfast.postgres.quorum_lsn import sample_quorum_progress
from holdfast.postgres.wal.timelines import build_placeholder, derive_ancestors, format_history_name
from holdfast.postgres.wal.waldump_runner import run_waldump
from holdfast.system.clock import monotonic_ms
from holdfast.system.disk import run_on_disk_thread

_SEGMENTS_PER_PROCESS = 4
"""Size of a batch, after which the archived LSN is stored."""
_MAX_IDLE_BYTES = 256 * 1024
"""More WAL than this between two checks counts as activity without being read."""
_HEARTBEAT_FILE_QUERY = """
SELECT oid || '/' || pg_relation_filenode(to_regclass('holdfast.heartbeat')) FROM pg_database
 WHERE datname = current_database()
"""


@dataclass(slots=True)
class SegmentSwitch:
    """The last switch by any writer of a node. Otherwise, each would take the other's switch for activity."""

    epoch: int = 0
    next_lsn: int = 0
    at_ms: int = 0


class ArchiveWriter:
    """Archiver of the history of ``wal``, whose epoch has committed. Methods raise `HoldfastError` and `OSError`."""

    def __init__(
        self,
        agent: AgentContext,
        instance: Instance,
        repository: Repository,
        wal: LocalWal,
        fetcher: SegmentFetcher,
        spool_dir: Path,
        region: Region | None,
        last_switch: SegmentSwitch,
    ) -> None:
        self._last_switch = last_switch
        self._region = region
        self.repository = repository
        self._agent = agent
        self._instance = instance
        self._wal = wal
        self._fetcher = fetcher
        self._spool_dir = spool_dir
        self._timeouts = agent.settings.timeouts.get(ArchiveTimeoutSettings)
        self._batch_segments = agent.settings.get(BackupSettings).processes * _SEGMENTS_PER_PROCESS
        self._parallel = asyncio.Semaphore(agent.settings.get(BackupSettings).processes)
        self._clock = rules.CommitClock()
        self._started_ms = monotonic_ms()
        self._quorum_lsn = 0
        self._switched_ms: int | None = None
        self._checked_ms = 0
        self._detector: rules.ActivityDetector | None = None
        self._archived_names: set[str] | None = None
        self._missing_since_ms: int | None = None
        self.epoch = wal.end.timeline
        self.state: ArchiveState | None = None
        """The state that the repository has; None until the history is written."""
        self.requested_lsn = 0
        """An LSN that a caller waits for, which justifies a segment switch."""

    @property
    def lag_ms(self) -> int:
        """Age of the oldest commit of this epoch that may not be archived."""
        return monotonic_ms() - (self._clock.archived_until_ms or self._started_ms)

    async def run_once(self) -> bool:
        """Archive one batch or switch segments if that is due, and return whether to continue without a pause."""
        flush_lsn = await self._sample()
        segment_bytes = self._wal.segment_bytes
        if self.state is None:
            self.state = await self._begin(flush_lsn, is_relay=False)
        lsn = self.state.archived_lsn
        starts = range(lsn, rules.round_down(self._quorum_lsn, segment_bytes), segment_bytes)
        if starts:
            await self._push_batch(starts[: self._batch_segments])
            return True
        # While segments are waiting, a switch would only use up max_slot_wal_keep_size.
        if flush_lsn >= lsn + segment_bytes:
            return False
        is_requested = self._switched_ms is None or lsn < self.requested_lsn <= flush_lsn
        if not is_requested and monotonic_ms() - self._checked_ms < self._timeouts.archive_switch_interval_ms:
            return False
        if is_requested or not await self._is_idle(flush_lsn):
            await self._switch_segment()
            return True
        self._clock.advance(flush_lsn)
        await self._store(self.state)
        return False

    async def finish_once(self, end_lsn: int) -> bool:
        """On a relay whose WAL ends at ``end_lsn``, archive a batch of the region's WAL; return whether any was due.

        The last segment is complete only when the other region has filled or switched it.
        """
        if self.state is None:
            self.state = await self._begin(end_lsn, is_relay=True)
        size = self._wal.segment_bytes
        starts = range(self.state.archived_lsn, min(self.state.final_lsn or 0, rules.round_down(end_lsn, size)), size)
        if starts:
            await self._push_batch(starts[: self._batch_segments])
        return bool(starts)

    async def _sample(self) -> int:
        """Update the quorum LSN, which can decrease while standbys reconnect, and return the flush LSN."""
        before_ms = monotonic_ms()
        progress = await sample_quorum_progress(self._instance)
        if not (self._agent.serves_writes() and progress.epoch == self._agent.epoch == self.epoch):
            raise NotPrimaryError(f"this node is no longer the primary of epoch {self.epoch}")
        self._quorum_lsn = max(self._quorum_lsn, progress.quorum_lsn)
        self._clock.add_sample(before_ms, progress.flush_lsn)
        return progress.flush_lsn

    async def _begin(self, flush_lsn: int, *, is_relay: bool) -> ArchiveState:
        """Write the epoch's history, and return the state from which archiving continues."""
        wal = self._wal
        epoch = self.epoch
        stored = await self.repository.read_history()
        newest = 1 if stored is None else stored.superseded or stored.timeline
        if newest > epoch and not is_relay:
            raise BackupError(
                f"the repository is at timeline {newest}, but this node is the primary of epoch {epoch}. "
                "Unless it is being replaced, check whether a copy of this cluster uses the same repository"
            )
        await self.repository.record_second(self._agent.settings.get(BackupSettings).second.repository is not None)
        path = wal.directory / format_history_name(epoch)
        text = await run_on_disk_thread(partial(path.read_text, errors="replace")) if epoch > 1 else ""
        await self.repository.write_history(CommittedHistory(epoch, text, newest if is_relay else 0))
        state = await self.repository.read_archive_state({epoch, *(switch.timeline for switch in wal.history)})
        previous_timeline = epoch - 1
        final_lsn = None
        if state is None:
            lsn = rules.round_down(flush_lsn, wal.segment_bytes)
            state = ArchiveState(
                epoch, lsn, gaps=(WalGap(Lsn(0), lsn),) if await self.repository.list_backups() else ()
            )
        else:
            previous_timeline = state.timeline
            final_lsn = rules.find_final_lsn(state, epoch, wal.history, self._region)
            state = rules.rebase_state(state, epoch, wal.history, wal.segment_bytes) or state
        files = {**derive_ancestors(text.encode()), epoch: text.encode()}
        for timeline in range(max(previous_timeline + 1, 2), epoch + 1):
            await self._push_history(timeline, files.get(timeline) or build_placeholder(timeline).encode())
        if is_relay:
            state = replace(state, final_lsn=final_lsn or state.archived_lsn)
        elif final_lsn is not None:
            state = await self._skip_removed_wal(state)
        await self.repository.write_archive_state(state)
        return state

    async def _skip_removed_wal(self, state: ArchiveState) -> ArchiveState:
        """Record the other region's WAL as one gap. Asking the other nodes for each segment could take hours."""
        size_bytes = (
            await run_on_disk_thread(partial(self._wal.find_oldest_lsn, state.archived_lsn)) - state.archived_lsn
        )
        if not size_bytes:
            return state
        self._agent.event_log.record("archive.gap", self.epoch, segment=self._wal.name_segment(state.archived_lsn))
        return rules.advance_state(state, size_bytes, is_lost=True)

    async def _push_history(self, timeline: int, content: bytes) -> None:
        """Push a history file. PostgreSQL finds the latest timeline only if the skipped ones have a file too."""
        name = format_history_name(timeline)
        engine = self.repository.engine
        path = self._spool_dir / name
        try:
            if await engine.fetch_wal(name, path):  # after a forced promotion, it can differ from this node's file
                return
            await run_on_disk_thread(partial(path.write_bytes, content))
            await engine.push_wal(path)
        finally:
            await run_on_disk_thread(partial(path.unlink, missing_ok=True))

    async def _push_batch(self, starts: range) -> None:
        assert self.state is not None
        results = await asyncio.gather(*(self._push(lsn) for lsn in starts), return_exceptions=True)
        state = self.state
        error = next((r for r in results if isinstance(r, BaseException)), None)
        for is_stored in results[: None if error is None else results.index(error)]:
            state = rules.advance_state(state, self._wal.segment_bytes, is_lost=not is_stored)
        if state != self.state:
            new_gap_lsns = {gap.start_lsn for gap in state.gaps} - {gap.start_lsn for gap in self.state.gaps}
            self._clock.advance(state.archived_lsn)
            await self._store(state)
            for lsn in new_gap_lsns:
                self._agent.event_log.record("archive.gap", self.epoch, segment=self._wal.name_segment(lsn))
        if error is not None:
            raise error
        if all(results):
            self._missing_since_ms = None

    async def _push(self, start_lsn: int) -> bool:
        """Archive a segment, and return False if it is lost."""
        name = self._wal.name_segment(start_lsn)
        is_valid = partial(holds_segment, start_lsn=start_lsn, segment_bytes=self._wal.segment_bytes)
        async with self._parallel:
            if not await run_on_disk_thread(partial(is_valid, self._wal.directory / name)):
                if await self._is_archived(name):
                    return True
                path = self._spool_dir / name
                try:
                    undecided = await self._fetcher.fetch(path, is_valid)
                    if undecided is not None:
                        self._wait_for_nodes(name, undecided)
                        return False
                    await self.repository.engine.push_wal(path)
                finally:
                    await run_on_disk_thread(partial(path.unlink, missing_ok=True))
                self._agent.event_log.record("archive.fetched", self.epoch, segment=name)
                return True
            try:
                await self.repository.engine.push_wal(self._wal.directory / name)
            except BackupError:
                # The copy of a former primary can differ in the unused part after a segment switch.
                if int(name[:8], 16) == self.epoch or not await self._is_archived(name):
                    raise
            return True

    async def _is_archived(self, name: str) -> bool:
        """Return whether a former primary has archived a segment without storing its progress."""
        if self._archived_names is None:
            assert self.state is not None
            first = self._wal.name_segment(self.state.archived_lsn)
            self._archived_names = {other for other in await self.repository.engine.list_wal() if other >= first}
        return name in self._archived_names

    def _wait_for_nodes(self, name: str, undecided: list[str]) -> None:
        """Raise `BackupError` while a node that may have the segment can still be expected to return."""
        if not undecided:
            return
        self._missing_since_ms = self._missing_since_ms or monotonic_ms()
        if monotonic_ms() - self._missing_since_ms < self._timeouts.archive_segment_wait_ms:
            raise BackupError(
                f"WAL segment {name} is missing on this node, and could not be requested from {', '.join(undecided)}. "
                "Start their agents and servers, or the archive gets a gap after timeouts.archive_segment_wait_ms"
            )

    async def _store(self, state: ArchiveState) -> None:
        if state.gaps:
            backups = await self.repository.list_backups()
            gaps = set(state.gaps)
            state = rules.close_gaps(state, [b.start_lsn for b in backups if b.is_on(self.epoch, self._wal.history)])
            for gap in gaps.difference(state.gaps):
                await self.repository.add_closed_gap(gap)
        if self._clock.archived_until_ms is not None:
            state = replace(state, archived_until_ms=round(time.time() * 1000) - self.lag_ms)
        await self.repository.write_archive_state(state)
        self.state = state
        self._checked_ms = self._clock.archived_until_ms or 0

    async def _switch_segment(self) -> None:
        await self._sample()
        ((end_lsn,),) = await self._instance.get_session(SESSION).fetch("SELECT pg_switch_wal()::text")
        segment_bytes = self._wal.segment_bytes
        start_lsn = rules.round_down(Lsn.parse(end_lsn) + segment_bytes - 1, segment_bytes)
        self._last_switch.epoch = self.epoch
        self._last_switch.next_lsn = start_lsn
        self._last_switch.at_ms = monotonic_ms()
        self._checked_ms = self._last_switch.at_ms
        self._follow_switch()

    def _follow_switch(self) -> None:
        self._detector = rules.ActivityDetector(Lsn(self._last_switch.next_lsn), set())
        self._switched_ms = self._last_switch.at_ms

    async def _is_idle(self, flush_lsn: int) -> bool:
        """Return whether the current segment has nothing that a restore would miss. In doubt, return False."""
        assert self.state is not None
        assert self._switched_ms is not None
        if self._last_switch.epoch == self.epoch and self._last_switch.at_ms > self._switched_ms:
            self._follow_switch()
        instance = self._instance
        detector = self._detector
        if (
            detector is None
            # Unless it follows a switch, a segment can begin with the rest of a commit record.
            or detector.resume_lsn < self.state.archived_lsn
            or flush_lsn - detector.resume_lsn > _MAX_IDLE_BYTES
            or monotonic_ms() - self._switched_ms >= rules.IDLE_SWITCH_INTERVAL_MS
        ):
            return False
        ((heartbeat_file,),) = await instance.get_session(SESSION).fetch(_HEARTBEAT_FILE_QUERY)
        arguments = [f"--path={self._wal.directory}", f"--timeline={self.epoch}"]
        arguments += [f"--start={detector.resume_lsn}", f"--end={Lsn(flush_lsn)}"]
        on_record = partial(detector.feed, heartbeat_file)
        status, _ = await run_waldump(instance.installation, instance.user, arguments, on_record)
        return status == 0 and not detector.is_active
