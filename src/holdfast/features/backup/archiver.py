"""The agent service that archives WAL on the primary, and retains unarchived WAL on every node.

Agents learn the archived LSN from each other's reports, so neither archiving nor retention depends on the DCS.
"""

import asyncio
import contextlib
import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Protocol

import structlog

from holdfast.api.service import AgentContext, NotPrimaryError
from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.cluster_state import NodeRecord, Region
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import BackupError, DcsUnavailableError, HoldfastError, PostgresError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.secret import Secret
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.backup import archive_rules as rules
from holdfast.features.backup.archive_command import find_archived_lsn, queue_inherited_segments
from holdfast.features.backup.archive_writer import ArchiveWriter, SegmentSwitch
from holdfast.features.backup.repository import (
    NewVersionError,
    Repository,
    create_repository,
    has_cluster,
    open_repository,
)
from holdfast.features.backup.rules import qualify_findings
from holdfast.features.backup.segments import LocalWal, SegmentFetcher
from holdfast.features.backup.settings import ArchiveTimeoutSettings, BackupSettings
from holdfast.features.backup.timeouts import ARCHIVE_BATCH_TIMEOUT_S
from holdfast.features.backup.types import BackupSource, ClusterIdentity, RepositoryRecord
from holdfast.ha.observation import Observation
from holdfast.postgres.archive_slots import SESSION, RetentionSlot
from holdfast.postgres.instance import Instance
from holdfast.postgres.wal.retention import ARCHIVE_COMMAND_SLOT, ARCHIVE_SLOT, SECOND_ARCHIVE_SLOT
from holdfast.system import pacing, schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.files import make_directory
from holdfast.system.security.tokens import Tokens

log = structlog.get_logger(__name__)

_SWITCH_PAUSE_S = 0.05
"""Pause after a batch or a segment switch, in which the standbys can confirm the switch."""
_SERVER_QUERY = """
SELECT current_setting('archive_mode') = 'on', pg_size_bytes(current_setting('wal_segment_size')),
       EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = %s)
"""


class ArchivingAgent(AgentContext, Protocol):
    """An agent, including its view of the other nodes."""

    @property
    def observation(self) -> Observation | None: ...


@dataclass(frozen=True, slots=True)
class _ServerFacts:
    """Settings that cannot change while the postmaster ``pid`` runs."""

    pid: int | None
    uses_archive_command: bool
    segment_bytes: int


@dataclass(frozen=True, slots=True)
class ArchiverView:
    """The state of an `Archiver` that backup jobs need."""

    is_enabled: bool
    is_standby_region: bool
    state: ArchiveState | None
    cluster_id: str | None
    work_dir: Path
    record: RepositoryRecord | None
    """That of the repository that the archiver has open."""
    timeline: int | None
    """None unless the server is running."""
    history: TimelineHistory
    major: int


class Archiver:
    """The service for one repository. ``state`` and ``command_position`` are the newest that this node knows.

    The archiver of the second repository receives the ``first``, but never waits for it.
    """

    def __init__(
        self,
        agent: ArchivingAgent,
        instance: Instance,
        tokens: Tokens,
        nodes: Mapping[str, NodeRecord],
        report_findings: Callable[[list[Finding]], None],
        first: Archiver | None = None,
    ) -> None:
        self.number = 1 if first is None else 2
        self.last_switch: SegmentSwitch = SegmentSwitch() if first is None else first.last_switch
        self._agent = agent
        self._instance = instance
        self._nodes = nodes
        self._report_findings = report_findings
        self._settings = agent.settings.get(BackupSettings).select(self.number)
        self._timeouts = agent.settings.timeouts
        self._interval_s = 2 * self._timeouts.heartbeat_interval_ms / 1000
        self._fetcher = SegmentFetcher(agent.settings, tokens, self._list_peer_urls)
        self._slot = RetentionSlot(instance, ARCHIVE_SLOT if first is None else SECOND_ARCHIVE_SLOT)
        self._command_slot = RetentionSlot(instance, ARCHIVE_COMMAND_SLOT)
        self._work_dir = instance.state_dir.absolute() / ("archiver" if first is None else "second-archiver")
        self._facts: _ServerFacts | None = None
        self._repository: Repository | None = None
        self._repository_lock = asyncio.Lock()
        self._retention_lock = asyncio.Lock()
        self._is_awaited = asyncio.Event()
        self._writer: ArchiveWriter | None = None
        self._searched_epoch = 0
        self._queued_epoch = 0
        self._next_check_ms = 0
        self._inactive_ms = monotonic_ms()
        """The last time at which this node had no WAL to archive."""
        self._errors: dict[str, tuple[str, int]] = {}
        """By task: the current error, and the monotonic time since which the task has been failing."""
        self.is_enabled = False
        """True once the cluster is known to archive to the configured repository."""
        self.state: ArchiveState | None = None
        self.command_position: WalPosition | None = None

    @property
    def is_standby_region(self) -> bool:
        region = self._get_region()
        return region is not None and not region.is_primary

    async def enable(self) -> Repository:
        """Create the repository if necessary, and return it once archiving has begun. Raises `HoldfastError`."""
        epoch = self._require_primary()
        instance = self._instance
        await self._inspect_server()
        identity = ClusterIdentity(
            self._agent.settings.cluster.name,
            self._get_cluster_id(),
            str(instance.system_identifier),
            instance.installation.major,
            self._facts.segment_bytes if self._facts else 0,
        )
        source = BackupSource(
            instance.layout.data_dir,
            instance.layout.socket_dir,
            instance.settings.port,
            Secret(instance.password),
            instance.installation.major,
        )
        async with self._repository_lock:
            repository = await create_repository(self._settings, identity, source, self._work_dir)
            if self._repository is None or self._repository.record != repository.record:
                self._repository = repository
            repository = self._repository
        self.is_enabled = True
        began_ms = monotonic_ms()
        self._errors.pop("archive", None)
        await self._retain()
        while self._writer is None or self._writer.repository.record != repository.record or self._writer.state is None:
            await self._pause(epoch, began_ms)
        return repository

    async def get_repository(self) -> Repository:
        """Return the open repository. Raises like `open_repository`."""
        async with self._repository_lock:
            if self._repository is None or self._repository.record.cluster.major != self._instance.installation.major:
                self._repository = await self.open_repository()
            return self._repository

    async def open_repository(self) -> Repository:
        """Open the repository as a restore would, without anything that was read earlier, such as the key."""
        name = self._agent.settings.cluster.name
        major = self._instance.installation.major
        return await open_repository(self._settings, name, self._get_cluster_id(), self._work_dir, major)

    async def wait_until_archived(self, lsn: int) -> ArchiveState:
        """Wait until the WAL before ``lsn``, which the primary has written, is archived or lost (see ``gaps``).

        Raises `NotPrimaryError` if the epoch ends, and `BackupError` if archiving keeps failing.
        """
        epoch = self._require_primary()
        began_ms = monotonic_ms()
        if not self.is_enabled:
            raise BackupError("WAL is not archived before the first backup: run `holdfast backup create`")
        while True:
            if (writer := self._writer) is not None and writer.epoch == epoch:
                if writer.state is not None and writer.state.archived_lsn >= lsn:
                    return writer.state
                writer.requested_lsn = max(writer.requested_lsn, lsn)
                if "archive" not in self._errors:
                    self._is_awaited.set()
            await self._pause(epoch, began_ms)

    def build_view(self) -> ArchiverView:
        wal = self.find_local_wal()
        return ArchiverView(
            self.is_enabled,
            self.is_standby_region,
            self.state,
            self._find_cluster_id(),
            self._work_dir,
            None if self._repository is None else self._repository.record,
            None if wal is None else wal.end.timeline,
            () if wal is None else wal.history,
            self._instance.installation.major,
        )

    def extend_report(self, report: NodeReport) -> NodeReport:
        if self.state is None and self.command_position is None:
            return report
        if self.number == 2:
            return replace(report, second_archive=self.state)
        return replace(report, archive=self.state, archive_command_position=self.command_position)

    def find_local_wal(self) -> LocalWal | None:
        """Return the server's WAL at the last poll, or None unless it is a running primary or standby."""
        o = self._agent.observation
        facts = self._facts
        if o is None or facts is None or o.server.position is None or not self._is_running():
            return None
        return LocalWal(self._instance.layout.wal_dir, o.server.position, o.server.history, facts.segment_bytes)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            if self._settings.repository is not None:
                group.create_task(self._use_repository())
                if self.number == 1:
                    group.create_task(self._publish())
            while True:
                await pacing.tick(round(1000 * self._interval_s))
                self._learn_from_peers()
                try:
                    if self._is_running():
                        await self._retain()
                    self._errors.pop("retention", None)
                except (PostgresError, OSError) as error:
                    self._record_error("retention", error)
                self._report_findings(qualify_findings(self._list_findings(), self.number))

    def _is_running(self) -> bool:
        o = self._agent.observation
        return o is not None and o.server.status in (ServerStatus.PRIMARY, ServerStatus.STANDBY)

    def _get_region(self) -> Region | None:
        o = self._agent.observation
        return None if o is None or o.cluster_state is None or o.state_problem else o.cluster_state.region

    def _is_relay(self) -> bool:
        o = self._agent.observation
        return o is not None and o.cluster_state is not None and o.cluster_state.relay == self._instance.node

    def _must_finish(self, wal: LocalWal) -> bool:
        """Return whether this relay is on the timeline of the other region's primary, and has WAL left to archive."""
        o = self._agent.observation
        state = self.state
        if o is None or not self._is_relay() or o.remote is None or o.remote.region.state.leader is None:
            return False
        is_finished = state is not None and state.is_finished and state.timeline == wal.end.timeline
        return o.remote.region.state.epoch == wal.end.timeline and not is_finished

    def _require_primary(self) -> int:
        if not self._agent.serves_writes():
            raise NotPrimaryError(f"{self._instance.node} is not the primary: run the command again")
        return self._agent.epoch

    async def _pause(self, epoch: int, began_ms: int) -> None:
        await schedule.delay(self._timeouts.loop_interval_ms / 1000)
        if self._agent.epoch != epoch or not self._instance.running:  # one slow poll must not fail a backup
            raise NotPrimaryError(f"{self._instance.node} is no longer the primary: run the command again")
        error, since_ms = self._errors.get("archive", (None, 0))
        limit_ms = 2 * self._timeouts.get(ArchiveTimeoutSettings).archive_segment_wait_ms
        if error is not None and monotonic_ms() - max(since_ms, began_ms) >= limit_ms:
            raise BackupError(f"could not archive WAL: {error}")

    def _find_cluster_id(self) -> str | None:
        o = self._agent.observation
        if o is None:
            return None
        return o.cluster_id or (None if o.cluster_state is None else o.cluster_state.cluster_id)

    def _get_cluster_id(self) -> str:
        cluster_id = self._find_cluster_id()
        if not cluster_id:
            raise BackupError(f"{self._instance.node} has not joined a cluster yet: check `holdfast status`")
        return cluster_id

    def _list_peer_reports(self) -> list[NodeReport]:
        o = self._agent.observation
        if o is None:
            return []
        return [p.report for p in o.peers.values() if p.report is not None and p.report.cluster_id == o.cluster_id]

    def _list_peer_states(self) -> list[ArchiveState]:
        states = [report.archive if self.number == 1 else report.second_archive for report in self._list_peer_reports()]
        return [state for state in states if state is not None]

    def _list_peer_urls(self) -> dict[str, str]:
        o = self._agent.observation
        nodes = self._nodes
        names = o.cluster_state.data_nodes if o is not None and o.cluster_state is not None else ()
        return {name: nodes[name].api_url for name in names if name in nodes and name != self._instance.node}

    def _learn_from_peers(self) -> None:
        reports = self._list_peer_reports()
        states = [state for state in (*self._list_peer_states(), self.state) if state is not None]
        if states and self._settings.repository is not None:
            self.is_enabled = True
            if self.is_standby_region and (wal := self.find_local_wal()):  # a rejoin can discard higher timelines
                timelines = {wal.end.timeline, *(switch.timeline for switch in wal.history)}
                states = [state for state in states if state.timeline in timelines]
            if self._writer is None or self._writer.state is None:
                self.state = max(states, key=lambda state: (state.position, state.archived_until_ms or 0), default=None)
        if self._facts is not None and self._facts.uses_archive_command and self._queued_epoch != self._agent.epoch:
            positions = (self.command_position, *(report.archive_command_position for report in reports))
            self.command_position = max(filter(None, positions), default=None)

    async def _inspect_server(self) -> None:
        """Read the facts of a new postmaster, and drop the slots that are no longer needed."""
        pid = self._instance.postmaster_pid
        if self._facts is not None and self._facts.pid == pid:
            return
        session = self._instance.new_session()  # a node that does not archive keeps no connection for it
        try:
            ((uses_command, segment_bytes, has_slot),) = await session.fetch(_SERVER_QUERY, (self._slot.name,))
            if self._settings.repository is None:
                await self._slot.drop(session)
            elif has_slot:
                self.is_enabled = True
            if not uses_command and self.number == 1:
                await self._command_slot.drop(session)
                self.command_position = None
        finally:
            await session.close()
        self._facts = _ServerFacts(pid, uses_command and self.number == 1, segment_bytes)

    async def _retain(self) -> None:
        async with self._retention_lock:
            await self._inspect_server()
            wal = self.find_local_wal()
            if wal is None or self._facts is None:
                return
            if self.is_standby_region and self.state is not None and self.state.is_finished:
                await self._slot.retain(wal.end.lsn)
            elif self.is_enabled:
                await self._slot.retain(_find_release_lsn(self.state.position if self.state else None, wal))
            if self._facts.uses_archive_command:
                await self._track_archive_command(wal)

    async def _track_archive_command(self, wal: LocalWal) -> None:
        instance = self._instance
        epoch = wal.end.timeline
        lsn = _find_release_lsn(self.command_position, wal)
        slot_lsn = await self._command_slot.retain(wal.end.lsn if self.is_standby_region else lsn)
        if not self._agent.serves_writes() or self._agent.epoch != epoch:
            return
        lsn = rules.round_down(slot_lsn, wal.segment_bytes) if lsn is None else lsn
        if self._queued_epoch != epoch:
            queued, missing = await run_on_disk_thread(partial(queue_inherited_segments, wal, lsn, instance.user))
            self._queued_epoch = epoch
            if missing:
                self._agent.event_log.record("archive.incomplete", epoch, first=missing[0], last=missing[-1])
            if queued:
                self._agent.event_log.record("archive.queued", epoch, first=queued[0], last=queued[-1])
                await instance.get_session(SESSION).fetch("SELECT pg_switch_wal()")  # wakes the archiver process
        self.command_position = WalPosition(epoch, await run_on_disk_thread(partial(find_archived_lsn, wal, lsn)))

    async def _use_repository(self) -> None:
        """Archive on the primary or the relay of a demoted region, and check on other nodes that they could."""
        while True:
            pause_s = self._interval_s
            wal = self.find_local_wal()
            is_primary = wal is not None and self._agent.serves_writes() and wal.end.timeline == self._agent.epoch
            is_writer = is_primary or (wal is not None and self._must_finish(wal))
            task = "archive" if is_writer else "standby"
            self._errors.pop("standby" if is_writer else "archive", None)
            try:
                async with asyncio.timeout(ARCHIVE_BATCH_TIMEOUT_S):
                    if wal is not None and is_writer and await self._archive(wal, is_primary=is_primary):
                        pause_s = _SWITCH_PAUSE_S
                    elif not is_writer:
                        await self._check_as_standby()
            except NotPrimaryError:
                pass
            except (HoldfastError, OSError) as error:
                self._record_error(task, error)
            self._update_state()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._is_awaited.wait()
            self._is_awaited.clear()

    async def _archive(self, wal: LocalWal, *, is_primary: bool) -> bool:
        epoch = wal.end.timeline
        region = self._get_region()
        if not self.is_enabled and self._searched_epoch != epoch and self._is_check_due():
            name = self._agent.settings.cluster.name
            if await has_cluster(self._settings, name, self._get_cluster_id(), self._instance.installation.major):
                self.is_enabled = True
            elif is_primary and region is not None:  # the demoted region waits for this segment to archive its last WAL
                await self._instance.get_session(SESSION).fetch("SELECT pg_switch_wal()")
            self._searched_epoch = epoch
            self._errors.pop("archive", None)
        if not self.is_enabled:
            return False
        if "archive" in self._errors:
            await self._check_repository()
        repository = await self.get_repository()
        if self._writer is None or (self._writer.epoch, self._writer.repository.record) != (epoch, repository.record):
            spool_dir = self._work_dir / "spool"
            await run_on_disk_thread(partial(empty_directory, spool_dir))
            self._writer = ArchiveWriter(
                self._agent, self._instance, repository, wal, self._fetcher, spool_dir, region, self.last_switch
            )
        has_more = await (self._writer.run_once() if is_primary else self._writer.finish_once(wal.end.lsn))
        self._errors.pop("archive", None)
        return has_more

    async def _check_as_standby(self) -> None:
        if self._writer is not None and (self._writer.epoch != self._agent.epoch or self.is_standby_region):
            self._writer = None
        if self.is_enabled and self._is_check_due():
            with contextlib.suppress(NewVersionError):  # the primary reports it
                await self._check_repository()
            self._errors.pop("standby", None)

    def _is_check_due(self) -> bool:
        if monotonic_ms() < self._next_check_ms:
            return False
        self._next_check_ms = monotonic_ms() + self._timeouts.archive_stall_timeout_ms
        return True

    async def _check_repository(self) -> None:
        """Raise unless the repository is usable. One that was emptied and recreated is opened again."""
        repository = await self.get_repository()
        try:
            await repository.require_present()
        except BackupError:
            self._repository = None
            raise

    def _record_error(self, task: str, error: Exception) -> None:
        text = str(error) or f"no response within {ARCHIVE_BATCH_TIMEOUT_S} s"
        previous, since_ms = self._errors.get(task, (None, monotonic_ms()))
        if previous is None:
            log.warning("archive.failed", task=task, error=text)
        self._errors[task] = text, since_ms

    def _update_state(self) -> None:
        if self._writer is not None and self._writer.state is not None:
            self.state = self._writer.state
        if self.state is not None and self._agent.serves_writes():
            self.state = replace(self.state, error=self._errors.get("archive", (None, 0))[0])

    async def _publish(self) -> None:
        """Copy the primary's state to the DCS, also after the DCS has lost it."""
        published = None
        key = DcsKeys(self._agent.settings.cluster.name).archive
        while True:
            await pacing.tick(round(1000 * self._interval_s))
            state = self.state
            is_source = self._agent.serves_writes() or (state is not None and state.final_lsn and self._is_relay())
            if state is not None and state != published and is_source:
                with contextlib.suppress(DcsUnavailableError):
                    await self._agent.dcs.put(key, state.to_json())
                    published = state

    def _list_findings(self) -> list[Finding]:
        now_ms = monotonic_ms()
        limit_ms = self._timeouts.archive_stall_timeout_ms
        findings = []
        errors = {task: error for task, (error, since_ms) in self._errors.items() if now_ms - since_ms >= limit_ms}
        if "retention" in errors:
            message = "could not retain WAL for archiving"
            hint = "Check max_replication_slots and the server log."
            findings.append(Finding("wal_retention_failed", Severity.WARNING, message, f"{errors['retention']}.", hint))
        if self._settings.repository is None:
            if self._list_peer_states():
                findings.append(rules.describe_unusable_repository("backup.repository is set only on other nodes"))
        elif self.is_enabled and self._agent.serves_writes():
            is_current = self._writer is not None and self._writer.epoch == self._agent.epoch
            lag_ms = self._writer.lag_ms if self._writer and is_current else now_ms - self._inactive_ms
            return [*findings, *rules.check_archive(self.state, errors.get("archive"), lag_ms, self._timeouts)]
        elif self.is_enabled and "standby" in self._errors:
            findings.append(rules.describe_unusable_repository(self._errors["standby"][0]))
        elif self.is_enabled and self._is_relay() and "archive" in errors:
            findings.append(rules.describe_unusable_repository(errors["archive"]))
        self._inactive_ms = now_ms
        return findings


def empty_directory(path: Path) -> None:
    """Create a directory, or remove its content. Blocks."""
    shutil.rmtree(path, ignore_errors=True)
    make_directory(path, None)


def _find_release_lsn(archived: WalPosition | None, wal: LocalWal) -> Lsn | None:
    """Return the LSN before which this node's WAL is archived, or None if that is unknown."""
    if archived is None:
        return None
    if archived.timeline > wal.end.timeline:  # this node is behind, or is about to be rewound
        return archived.lsn
    return rules.find_resume_lsn(archived, wal.end.timeline, wal.history, wal.segment_bytes)
