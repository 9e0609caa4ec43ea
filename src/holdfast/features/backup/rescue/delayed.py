"""The delayed standby: a private server beside the node's own that replays the archive a set time behind.

It is no member of the cluster. It has no connection to the primary, no slot and no TCP port.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Protocol

import structlog

from holdfast.core.model.archive import ArchiveState, DelayedStandbyReport
from holdfast.core.model.errors import BackupError, HoldfastError, PostgresError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.lsn import WalPosition, is_on_history
from holdfast.features.backup.archived_wal import open_archived_wal, read_archive
from holdfast.features.backup.planning import Archive, RestorePlan, StopPoint, find_recoverable_windows
from holdfast.features.backup.recovery import Recovery
from holdfast.features.backup.repository import Repository
from holdfast.features.backup.rescue.standby import (
    LOOKAHEAD_SEGMENTS,
    ArchiveStandby,
    StoppedStandby,
    Workspace,
    remove_standby,
    require_space,
)
from holdfast.features.backup.timeouts import ISOLATED_QUERY_TIMEOUT_S, REPLAY_STALL_TIMEOUT_S
from holdfast.features.backup.types import BackupRecord
from holdfast.postgres.isolated_server import IsolatedServer
from holdfast.postgres.wal.control_file import ControlFile, read_control
from holdfast.system import schedule
from holdfast.system.file_status import path_exists
from holdfast.system.files import make_directory, write_durably
from holdfast.system.threads import run_in_thread
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

DELAYED_STANDBY_INTERVAL_S = 1.0
DELAYED_STANDBY_MAX_RETRY_DELAY_S = 300.0


_STARTING = "starting"
_HELD = "stopped for a rescue"


class ArchiveSource(Protocol):
    """The part of `holdfast.features.backup.archiver.Archiver` that the delayed standby uses."""

    @property
    def state(self) -> ArchiveState | None: ...

    async def get_repository(self) -> Repository: ...


def choose_seed(archive: Archive, before_ms: float) -> BackupRecord | None:
    """Return the newest backup before a time, or else the oldest, among those from which the archive has no gap."""
    windows = [window for window in find_recoverable_windows(archive) if window.missing_segment is None]
    if not windows:
        return None
    return next((b for b in reversed(windows[0].backups) if b.finished_ms <= before_ms), windows[0].backups[0])


def can_continue(archive: Archive, control: ControlFile, seed: BackupRecord) -> bool:
    """Return whether a standby is on the committed history, and the archive has its WAL at least up to ``seed``."""
    position = WalPosition(control.newest_timeline, max(control.min_recovery_lsn, control.checkpoint))
    needed = range(control.redo // archive.segment_bytes, seed.start_lsn // archive.segment_bytes)
    return is_on_history(position, archive.history.timeline, archive.switches) and archive.numbers.issuperset(needed)


class DelayedStandby:
    """The service that seeds, feeds and monitors the server. ``report`` is None if ``delay_s`` is 0."""

    def __init__(
        self,
        delay_s: int,
        workspace: Workspace,
        socket_dir: Path,
        source: ArchiveSource,
        report_findings: Callable[[list[Finding]], None],
    ) -> None:
        self._delay_s = delay_s
        self._workspace = workspace
        self._source = source
        self._report_findings = report_findings
        directory = workspace.directory
        self._server = IsolatedServer(
            "delayed", workspace.installation, workspace.user, directory / "data", directory, socket_dir
        )
        self._seeded_file = directory / "seeded"
        """Names the cluster. It is written once the restored backup is consistent."""
        self._lock = asyncio.Lock()
        self._resources = AsyncExitStack()
        self._standby: ArchiveStandby | None = None
        self._has_exited = False
        self._consistent_lsn = 0
        self._advanced_at_s = 0.0
        self._highest_lsn = 0
        """Replay has recovered from a failure only when it passes this position."""
        self._retry_delay_s = DELAYED_STANDBY_INTERVAL_S
        self.report = DelayedStandbyReport(delay_s, "waiting for the first backup") if delay_s else None

    async def run(self) -> None:
        """Run the server until cancelled. Without a delay, only remove a server that was configured earlier."""
        if not self._delay_s:
            return await remove_standby(self._workspace.installation, self._workspace.directory)
        await self._server.kill()  # left by a killed agent
        try:
            while True:
                async with self._lock:
                    try:
                        pause_s = await self._advance()
                    except (HoldfastError, OSError) as error:
                        await self._handle_failure(error)
                        pause_s = self._retry_delay_s = min(2 * self._retry_delay_s, DELAYED_STANDBY_MAX_RETRY_DELAY_S)
                await schedule.delay(pause_s)
        finally:
            await self._resources.aclose()

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[StoppedStandby | None]:
        """Stop the server for the duration of the block, and yield its directory, or None if it is not usable."""
        await Wait(REPLAY_STALL_TIMEOUT_S).until(
            lambda: self.report is None or self.report.state not in (_STARTING, _HELD)
        )
        if self.report is None or not self.report.is_replaying:
            yield None
            return
        async with self._lock:
            stopped = None
            try:
                stopped = None if self._standby is None else await self._standby.stop()
            except (HoldfastError, OSError) as error:
                log.warning("delayed_standby.stop_failed", error=str(error))
            finally:
                await self._resources.aclose()
                self._standby = None
            self._set_state(_HELD)
            yield stopped

    async def _advance(self) -> float:
        """Start the server if necessary, provide it with WAL, and return the time until the next call."""
        archived = self._source.state
        if archived is None:
            return DELAYED_STANDBY_INTERVAL_S
        if self._standby is None or archived.timeline > self._standby.wal.archive.history.timeline:
            await self._resources.aclose()
            self._standby = None
            if not await self._start():
                return DELAYED_STANDBY_INTERVAL_S
        standby = self._standby
        assert standby is not None
        size = standby.wal.archive.segment_bytes
        state = await standby.poll()
        # An older epoch's LSN could lie beyond the point at which the standby's history leaves that timeline.
        available = archived.archived_lsn if archived.timeline == standby.wal.archive.history.timeline else 0
        before = standby.provided_lsn
        ahead = LOOKAHEAD_SEGMENTS * size
        wanted = max(self._consistent_lsn, state.lsn if state else 0) // size * size + ahead
        if state is None and time.monotonic() - self._advanced_at_s > ISOLATED_QUERY_TIMEOUT_S:
            wanted = before + ahead  # with many subtransactions, connections are possible only after a later snapshot
        await standby.provide(min(wanted, available, before + ahead))
        await standby.wal.retain(range(0))
        if standby.provided_lsn > before:
            self._advanced_at_s = time.monotonic()
        if state is not None:
            if not await run_in_thread(path_exists, self._seeded_file):
                cluster_id = (await self._source.get_repository()).record.cluster.cluster_id
                await run_in_thread(write_durably, self._seeded_file, cluster_id, None)
            self.report = DelayedStandbyReport(
                self._delay_s, DelayedStandbyReport.REPLAYING, state.lsn, state.commit_ms
            )
            if state.waits_for_delay or state.lsn > self._highest_lsn or state.lsn + size >= available:
                self._highest_lsn = max(self._highest_lsn, state.lsn)
                self._advanced_at_s = time.monotonic()
                self._retry_delay_s = DELAYED_STANDBY_INTERVAL_S
                self._report_findings([])
        if time.monotonic() - self._advanced_at_s > REPLAY_STALL_TIMEOUT_S:
            self._report_stall(f"Replay has not advanced for {REPLAY_STALL_TIMEOUT_S} s; see {self._server.log_file}")
        return DELAYED_STANDBY_INTERVAL_S / (20 if standby.provided_lsn > before else 1 if state else 5)

    async def _start(self) -> bool:
        """Start the server, on a new copy of a backup if necessary. Return False if there is no backup yet."""
        server = self._server
        space = self._workspace
        repository = await self._source.get_repository()
        if not await repository.list_backups():
            return False
        archive = await read_archive(repository)
        seed = choose_seed(archive, (time.time() - self._delay_s) * 1000)
        control = await self._read_usable_control(repository, archive, seed)
        if control is None and seed is None:
            raise BackupError("no backup follows the last gap in the archive. Run `holdfast backup create`")
        if control is None:
            await remove_standby(space.installation, space.directory)
        make_directory(space.directory, space.user)
        require_space(space.directory, space.reserve_bytes + (seed.size_bytes if seed and not control else 0))
        make_directory(server.socket_dir, space.user)
        # Without the listing, whose size depends on the retention.
        unlisted = Archive(archive.history, archive.segment_bytes, frozenset(), ())
        wal = await self._resources.enter_async_context(
            open_archived_wal(unlisted, repository.engine.fetch_wal, space.installation, space.directory / "wal")
        )
        if control is not None:
            redo_lsn = control.redo
            self._consistent_lsn = max(control.min_recovery_lsn, control.checkpoint)
        else:
            assert seed is not None
            self._highest_lsn = 0
            log.info("delayed_standby.seeding", backup=seed.label)
            recovery = Recovery(
                repository, wal, server, lambda _, done: self._set_state(f"restoring backup {seed.label} ({done:.0%})")
            )
            await recovery.restore_files(RestorePlan(archive, seed, StopPoint(seed.stop_lsn), seed.stop_lsn))
            redo_lsn = seed.start_lsn
            self._consistent_lsn = seed.stop_lsn
        settings = {"fsync": "on", "full_page_writes": "on", "recovery_min_apply_delay": f"{self._delay_s}s"}
        self._standby = ArchiveStandby(server, wal, redo_lsn, space.reserve_bytes, settings)
        self._resources.push_async_callback(self._standby.kill)
        self._has_exited = False
        self._advanced_at_s = time.monotonic()
        self._set_state(_STARTING)
        await self._standby.start()
        return True

    async def _read_usable_control(
        self, repository: Repository, archive: Archive, seed: BackupRecord | None
    ) -> ControlFile | None:
        """Return the control file of the existing directory, or None if it is missing or must be replaced."""
        server = self._server
        if not path_exists(self._seeded_file) or self._seeded_file.read_text() != repository.record.cluster.cluster_id:
            return None
        try:
            control = await read_control(server.installation, server.data_dir, server.user)
        except PostgresError:
            return None
        if seed is None:
            return control
        skips_failure = self._has_exited and seed.start_lsn > max(control.redo, control.min_recovery_lsn)
        return control if can_continue(archive, control, seed) and not skips_failure else None

    async def _handle_failure(self, error: Exception) -> None:
        log.warning("delayed_standby.failed", error=str(error))
        self._has_exited |= self._server.postmaster is not None and not self._server.postmaster.is_alive()
        await self._resources.aclose()
        self._standby = None
        self._set_state("stalled")
        self._report_stall(str(error))

    def _report_stall(self, reason: str) -> None:
        hint = "The agent retries. Until it succeeds, `holdfast restore rescue` restores a backup."
        detail = f"{reason.rstrip('.')}."
        self._report_findings(
            [Finding("delayed_standby_stalled", Severity.WARNING, "the delayed standby is stalled", detail, hint)]
        )

    def _set_state(self, state: str) -> None:
        assert self.report is not None
        self.report = DelayedStandbyReport(self._delay_s, state, self.report.lsn, self.report.commit_ms)
