"""Replay of the other region's archive by a relay that cannot stream (docs/internals/archiving.md).

The relay's agent writes segments into ``pg_wal``, where the startup process looks whenever streaming has failed.
Either of two repositories can be ahead, so they are read as one archive, whose end is unknown while one of them fails.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from holdfast.core.model.archive import ArchiveFallbackReport, ArchiveState, FallbackState
from holdfast.core.model.cluster_state import Region
from holdfast.core.model.errors import BackupError, HoldfastError
from holdfast.core.model.lsn import Lsn, WalPosition, is_on_history
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.backup.archiver import ArchivingAgent, empty_directory
from holdfast.features.backup.planning import Archive
from holdfast.features.backup.repository import CommittedHistory, Repository, open_repository
from holdfast.features.backup.segments import holds_segment, install_segment
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.timeouts import ARCHIVE_BATCH_TIMEOUT_S
from holdfast.postgres.instance import Instance
from holdfast.postgres.poll import ServerPoll, find_wal_position, poll_server
from holdfast.postgres.wal.timelines import find_timeline_at, install_history, read_newest_history
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

FALLBACK_CHECK_INTERVAL_S = 60
"""Interval at which a relay that streams checks that it could read the other region's archive."""
FALLBACK_POLL_INTERVAL_S = 0.1


_PURPOSE: Final = "archive fallback"
_BATCH_SEGMENTS: Final = 8
_MAX_RECORD_BYTES: Final = 1024**3
"""Replay that is further behind the installed WAL than this is not waiting for the rest of a record."""
_FINAL_WAITS: Final = 3
"""The startup process can need one failed attempt to stream to find a new timeline, and another to find its WAL."""


class ArchiveFallback:
    """The service, which acts only on the relay."""

    def __init__(self, agent: ArchivingAgent, instance: Instance) -> None:
        self._agent = agent
        self._instance = instance
        self._timeouts = agent.settings.timeouts
        self._settings = agent.settings.get(BackupSettings).peer
        self._second = agent.settings.get(BackupSettings).select(2)
        self._work_dir = instance.state_dir.absolute() / "archive-fallback"
        self._repositories: dict[int, Repository] = {}
        self._failures: dict[int, str] = {}
        """The repositories that have failed, by number. They are not asked again while the other one has more WAL."""
        self._installed: set[str] = set()
        """The segments that were written since the server last streamed, except those that it has replayed."""
        self._report = ArchiveFallbackReport(FallbackState.READY)
        self._progress_ms = monotonic_ms()
        self._checked_ms: int | None = None

    def extend_report(self, report: NodeReport) -> NodeReport:
        if self._find_region() is None:
            return report
        if self._settings.repository is None:  # the other region may have an archive nevertheless
            error = "the relay has neither backup.repository nor backup.peer_repository"
            return replace(report, archive_fallback=ArchiveFallbackReport(FallbackState.UNAVAILABLE, error=error))
        own = self._report
        if self._is_streaming():
            own = own if own.error else replace(own, state=FallbackState.READY)
        elif own.state is FallbackState.READY:
            own = replace(own, state=FallbackState.CATCHING_UP)
        is_overdue = monotonic_ms() - self._progress_ms >= self._timeouts.archive_stall_timeout_ms
        if is_overdue and own.error is None:  # the result of the previous check is outdated
            own = replace(own, state=FallbackState.UNAVAILABLE, error="the repository or the server makes no progress")
        age_ms = None if self._checked_ms is None else monotonic_ms() - self._checked_ms
        return replace(report, archive_fallback=replace(own, check_age_ms=age_ms))

    async def run(self) -> None:
        next_check_ms = 0
        while self._settings.repository is not None:
            region = self._find_region()
            is_streaming = self._is_streaming()
            has_more = False
            started_ms = monotonic_ms()
            self._progress_ms = started_ms
            if region is None or is_streaming:
                self._installed.clear()
                self._report = self._report if self._report.error else replace(self._report, state=FallbackState.READY)
            if region is not None and not (is_streaming and monotonic_ms() < next_check_ms):
                next_check_ms = monotonic_ms() + 1000 * FALLBACK_CHECK_INTERVAL_S * is_streaming
                try:
                    async with asyncio.timeout(ARCHIVE_BATCH_TIMEOUT_S):
                        has_more = await self._run_once(region, started_ms)
                except (HoldfastError, OSError) as error:
                    self._report = ArchiveFallbackReport(FallbackState.UNAVAILABLE, error=str(error) or "timed out")
                    self._checked_ms = started_ms
            if not has_more:
                self._failures.clear()
            await schedule.delay(0 if has_more else 2 * self._timeouts.heartbeat_interval_ms / 1000)

    def _find_region(self) -> Region | None:
        """Return the description of the regions if this node is the running relay."""
        o = self._agent.observation
        if o is None or o.cluster_state is None or o.state_problem:
            return None
        is_relay = o.cluster_state.relay == o.node and o.server.status is ServerStatus.STANDBY
        return o.cluster_state.region if is_relay else None

    def _is_streaming(self) -> bool:
        return self._agent.observation is not None and self._agent.observation.server.streaming

    def _is_needed(self) -> bool:
        return self._find_region() is not None and not self._is_streaming()

    async def _run_once(self, region: Region, started_ms: int) -> bool:
        """Check the archive and, unless the server streams, replay one batch. Return whether there may be more."""
        if self._report.error is not None and self._is_streaming():
            self._repositories.clear()  # one may have been recreated
        has_skipped = bool(self._failures)
        archive = await self._read_archive(region)
        archived_lsn = archive.mark.archived_lsn if archive.mark else None
        if self._is_streaming():
            self._raise_failures()
            self._report = ArchiveFallbackReport(FallbackState.READY, archived_lsn)
            return False
        first = await self._find_next_segment(archive)
        size = archive.segment_bytes
        # The primary records its progress only after a batch, so one more segment is always tried.
        numbers = range(first, first + min(_BATCH_SEGMENTS, max(0, (archived_lsn or 0) // size - first) + 1))
        catching_up = ArchiveFallbackReport(FallbackState.CATCHING_UP, archived_lsn)
        self._report = catching_up if len(numbers) > 1 else self._report
        if count := await self._install(archive, numbers):
            self._report = catching_up
            await self._wait_for_replay()
        if count or not self._is_needed():
            return count > 0
        if has_skipped:
            self._failures.clear()
            return True
        self._raise_failures()
        if first * size < (archived_lsn or 0):
            raise BackupError(
                f"WAL segment {archive.get_segment_name(first)} is missing from the archive of {region.peer}. "
                "If its primary has removed the segment too, run `holdfast region rejoin`"
            )
        self._report = ArchiveFallbackReport(FallbackState.EXHAUSTED, archived_lsn)
        self._checked_ms = started_ms
        return False

    @contextlib.contextmanager
    def _note_failure(self, number: int) -> Iterator[None]:
        try:
            yield
        except (HoldfastError, OSError) as error:
            prefix = "" if number == 1 else "[backup.second]: "
            self._failures[number] = prefix + (str(error) or "timed out")

    def _raise_failures(self) -> None:
        if self._failures:
            raise BackupError("; ".join(self._failures.values()))

    async def _read_archive(self, region: Region) -> Archive:
        """Return the archive without a listing. If the server knows a newer timeline, that one names the segments."""
        marks: list[ArchiveState | None] = []
        histories: list[CommittedHistory | None] = []
        for number in (1,) if self._second.repository is None else (1, 2):
            if number in self._failures:
                continue
            with self._note_failure(number):
                async with asyncio.timeout(ARCHIVE_BATCH_TIMEOUT_S / 2):  # leaves time for the other one
                    repository = await self._open(number, region)
                    marks.append(await repository.read_archive_state())
                    histories.append(await repository.read_history())
                    if self._second.repository is None and await repository.has_second():
                        self._failures[2] = f"{region.peer} has a second repository: add it as [backup.second]"
        if not histories:
            self._raise_failures()
        stored = max(filter(None, histories), key=lambda h: (h.superseded or h.timeline, h.superseded), default=None)
        local = CommittedHistory(*await run_on_disk_thread(partial(read_newest_history, self._instance.layout.wal_dir)))
        history = stored if stored is not None and stored.timeline > local.timeline else local
        current = [mark for mark in marks if mark is not None and mark.timeline == history.timeline]
        mark = max(current, key=lambda mark: mark.archived_lsn, default=None)
        return Archive(history, repository.record.cluster.wal_segment_bytes, frozenset(), (), mark)

    async def _open(self, number: int, region: Region) -> Repository:
        repository = self._repositories.pop(number, None)
        if repository is None or repository.record.cluster.base_id != region.peer_id:
            settings = self._settings if number == 1 else self._second
            work_dir = self._work_dir if number == 1 else self._work_dir / "second"
            major = self._instance.installation.major
            repository = await open_repository(settings, region.peer, region.peer_id, work_dir, major)
        self._repositories[number] = repository
        return repository

    async def _fetch(self, path: Path) -> bool:
        """Fetch a segment from any repository, and return whether one has it."""
        for number, repository in sorted(self._repositories.items()):
            if number not in self._failures:
                with self._note_failure(number):
                    if await repository.engine.fetch_wal(path.name, path):
                        return True
        return False

    async def _poll(self) -> ServerPoll:
        return await poll_server(self._instance.get_session(_PURPOSE), self._timeouts.agent_statement_timeout_ms)

    async def _find_next_segment(self, archive: Archive) -> int:
        poll = await self._poll()
        size = archive.segment_bytes
        wal_dir = self._instance.layout.wal_dir
        end, history = await find_wal_position(poll, self._instance, _PURPOSE)
        lsn = poll.replay_lsn or end.lsn  # the WAL beyond it can be part of a record that a failover has discarded
        position = WalPosition(find_timeline_at(lsn, end.timeline, history), lsn)
        if not is_on_history(position, archive.history.timeline, archive.switches):
            raise BackupError(
                f"timeline {archive.history.timeline} of the archive does not continue this server's WAL at {lsn}. "
                "See `holdfast region status`"
            )
        number = lsn // size
        self._installed = {name for name in self._installed if name >= archive.get_segment_name(number - 1)}
        while (name := archive.get_segment_name(number)) in self._installed:
            if not await run_on_disk_thread(partial(holds_segment, wal_dir / name, number * size, size)):
                break  # a restartpoint has recycled another segment to this name
            number += 1
        if (number - 1) * size - lsn > _MAX_RECORD_BYTES:
            raise BackupError(f"replay of the archived WAL has stopped at {lsn}. See the server log")
        return number

    async def _install(self, archive: Archive, numbers: range) -> int:
        """Fetch segments and write them into ``pg_wal`` in order, up to the first missing one. Return their number."""
        spool_dir = self._work_dir / "spool"
        count = 0
        await run_on_disk_thread(partial(empty_directory, spool_dir))
        paths = [spool_dir / archive.get_segment_name(number) for number in numbers]
        fetches = [asyncio.create_task(self._fetch(path)) for path in paths]
        try:
            for number, path, fetch in zip(numbers, paths, fetches, strict=True):
                if not await fetch or not self._is_needed():
                    break
                if not self._installed:
                    self._agent.event_log.record("archive.fallback_started", self._agent.epoch, segment=path.name)
                await run_on_disk_thread(partial(self._write, archive, number, path))
                self._installed.add(path.name)
                count = count + 1
                self._progress_ms = monotonic_ms()
        finally:
            await cancel_and_wait(*fetches)
            await run_on_disk_thread(partial(empty_directory, spool_dir))
        return count

    def _write(self, archive: Archive, number: int, path: Path) -> None:
        """Install a segment. Only then does its timeline get a history file, which a promotion would have to exceed."""
        size = archive.segment_bytes
        wal_dir = self._instance.layout.wal_dir
        user = self._instance.user
        if not holds_segment(path, number * size, size):
            raise BackupError(f"archived WAL segment {path.name} does not begin at {Lsn(number * size)}: it is damaged")
        install_segment(path, wal_dir, user)
        install_history(wal_dir, int(path.name[:8], 16), archive.history.timeline, archive.history.text, user)

    async def _wait_for_replay(self) -> None:
        """Wait until the startup process has read all WAL in ``pg_wal``, which bounds the read-ahead.

        It does not look there while a walreceiver exists, and an attempt to connect can hang for minutes.
        """
        waits = 0
        previous = await self._poll()
        terminated: set[int] = set()
        wait = Wait(None, poll_s=FALLBACK_POLL_INTERVAL_S)
        while waits < _FINAL_WAITS and self._find_region() is not None:
            await wait.pause()
            poll = await self._poll()
            if poll.walreceiver_status == "streaming" and poll.has_received_wal:
                return
            if poll.replay_lsn != previous.replay_lsn:
                waits = 0
                previous = poll
                self._progress_ms = monotonic_ms()
            pids = set(poll.walreceiver_pids) - terminated
            waits += bool(pids) or poll.is_waiting_to_retry
            terminated |= pids
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
