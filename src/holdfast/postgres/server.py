"""One PostgreSQL server: its data directory, its process, what it says, and what the protocol makes it do."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

import structlog
from pydantic import JsonValue

from holdfast.config.settings import CaptureSettings, PostgresSettings
from holdfast.config.timeouts import Timeouts
from holdfast.forensics.capture.manager import CaptureCollector
from holdfast.model.capture import CaptureManifest, CaptureRequest
from holdfast.model.cluster_state import Member, Quorum
from holdfast.model.errors import HoldfastError, HostEnvironmentError, PostgresError
from holdfast.model.findings import ServerSample
from holdfast.model.lost_transactions import LostTransactionReport, WalAnalysisFailure
from holdfast.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.model.node_health import ActivityStats, HostResources
from holdfast.model.outcome import EpochStart, XactStatus
from holdfast.model.server_view import ABSENT_SERVER, ServerStatus, ServerView, Upstream, WalSender
from holdfast.outcome import queries as transactions
from holdfast.outcome import token_queries
from holdfast.outcome.application_token_rules import AppTokenScan
from holdfast.outcome.commit_token_rules import TokenScan, WalRange
from holdfast.postgres import activity_stats, bootstrap, rejoin, replication
from holdfast.postgres.commit_waits import CommitWaitMonitor
from holdfast.postgres.crashes import CrashMonitor
from holdfast.postgres.durability import DurabilityCheck
from holdfast.postgres.health import sample_health
from holdfast.postgres.installation import Installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.maintenance import ServerRepairs
from holdfast.postgres.overrides import find_restart_reason
from holdfast.postgres.poll import build_server_view, find_wal_position, poll_server
from holdfast.postgres.process import read_runnable_ms, read_timeslice_counts
from holdfast.postgres.roles import RoleManager
from holdfast.postgres.session import AgentAuthenticationError, NoResponseError, NotAcceptingError
from holdfast.postgres.wal.timelines import read_history
from holdfast.system.disk import DiskExecutor, read_completed_writes, read_disk_space, read_pressure, write_probe
from holdfast.tuning.advisor import queries as indexes
from holdfast.tuning.advisor.types import IndexProposal
from holdfast.tuning.prewarm.queries import BufferCache
from holdfast.tuning.workload import queries
from holdfast.tuning.workload.deadlock_log import DeadlockLogReader
from holdfast.tuning.workload.resource_usage import ResourceUsageTracker
from holdfast.tuning.workload.types import ActiveSession, Deadlock, StatementId

_log = structlog.get_logger(__name__)
_UNREACHABLE_REASON = "the agent cannot connect through postgres.socket_dir or postgres.port"


class Server:
    """The one server that an agent owns. Made inside a running event loop; one task at a time changes it."""

    def __init__(
        self,
        settings: PostgresSettings,
        node: str,
        installation: Installation,
        timeouts: Timeouts,
        state_dir: Path,
        capture: CaptureSettings | None = None,
    ) -> None:
        """Raises ConfigurationError for settings that cannot be, and EnvironmentFault if nobody can run PostgreSQL."""
        self._instance = Instance(settings, node, installation, timeouts, state_dir)
        self._roles = RoleManager(self._instance)
        self._deadlocks = DeadlockLogReader(self._instance)
        self._resource_usage = ResourceUsageTracker(self._instance)
        self._captures = CaptureCollector(self._instance, capture or CaptureSettings())
        self.crashes = CrashMonitor(self._instance)
        self.commit_waits = CommitWaitMonitor(self._instance)
        self.durability = DurabilityCheck(self._instance, self.commit_waits)
        self.repairs = ServerRepairs(self._instance)
        self.buffer_cache = BufferCache(self._instance)
        self._device: int | None = None
        """What the data directory is on, as of the last look at it that came back."""

    # -- data directory ----------------------------------------------------------------------------------------------

    def read_incarnation(self) -> str | None:
        """The incarnation of the data directory; None if there is none or it cannot be read."""
        return self._instance.layout.read_incarnation()

    async def set_incarnation(self, incarnation: str) -> None:
        """Give the data directory a new incarnation, durably; raises ValueError for what is none, DiskSilent."""
        instance = self._instance
        write = partial(instance.layout.set_incarnation, incarnation)
        await instance.disk.call("incarnation", write, instance.timeouts.agent_statement_timeout_ms)

    def get_system_identifier(self) -> str | None:
        """The system identifier in the control file, as of the last look; None without a complete data directory."""
        return self._instance.system_identifier

    @property
    def disk(self) -> DiskExecutor:
        """What touches the node's file systems."""
        return self._instance.disk

    async def initialize(self) -> None:
        """Make a new cluster and leave it stopped: roles postgres and holdfast_replication, schema holdfast.

        Raises ConfigurationError if the data directory is not empty. Interrupted, it leaves nothing (ABSENT). The
        new directory has no incarnation yet.
        """
        await bootstrap.initialize(self._instance)
        await self._instance.inspect_data_dir()

    # -- process -----------------------------------------------------------------------------------------------------

    async def start(self, *, standby: bool) -> None:
        """Start the postmaster, closed by the barrier name and without an upstream; returns when it exists.

        Removes placeholders, writes or removes standby.signal, rewrites every setting that Holdfast owns. Raises
        ConfigurationError or EnvironmentFault for what a person must correct, PostgresError for anything else.
        """
        await self._instance.start(standby=standby)

    async def adopt(self) -> bool:
        """Take over the postmaster on the data directory, whatever started it; return False if there is none."""
        return await self._instance.adopt()

    async def stop(self, mode: Literal["fast", "immediate"], deadline_ms: int, *, escalate: bool = True) -> None:
        """Stop the server; past the deadline kill everything, or raise PostgresError if not ``escalate``.

        A fast shutdown that was not escalated goes on; the server can only be killed or end by itself then.
        """
        await self._instance.stop(mode, deadline_ms, escalate=escalate)

    async def kill(self) -> None:
        """SIGKILL the postmaster and every process of it; returns when none is left. Raises PostgresError."""
        await self._instance.kill()

    async def arm_watchdog(self, deadline_ms: int, lease_id: str) -> None:
        """Have the server killed at this time on the loop's clock, whatever becomes of the agent.

        ``about`` is for `held_until`. Raises PostgresError if there is no server, or nobody to see to it.
        """
        instance = self._instance
        pid = instance.postmaster_pid
        if pid is None:
            raise PostgresError("there is no server to guard")
        await instance.lease_watchdog.arm(
            pid, deadline_ms + _get_boottime_offset_ms(), lease_id, instance.timeouts.agent_statement_timeout_ms
        )

    async def read_watchdog_deadline(self) -> tuple[int, str] | None:
        """The deadline that a former agent left for the running server, and what it was about."""
        instance = self._instance
        pid = instance.postmaster_pid
        deadline = (
            None
            if pid is None
            else await instance.lease_watchdog.read_deadline(pid, instance.timeouts.agent_statement_timeout_ms)
        )
        return None if deadline is None else (deadline.deadline_ms - _get_boottime_offset_ms(), deadline.lease_id)

    async def disarm_watchdog(self) -> None:
        """Nobody is to kill the server any more."""
        await self._instance.lease_watchdog.disarm(self._instance.timeouts.agent_statement_timeout_ms)

    @property
    def exited(self) -> asyncio.Event:
        """Set at once when the postmaster ends; cleared by ``start`` and ``adopt``. Set before the first start."""
        return self._instance.exited

    @property
    def pid(self) -> int | None:
        """The postmaster's process id; None while there is none."""
        return self._instance.postmaster_pid

    def find_exit_error(self) -> HoldfastError | None:
        """What the server complained of in its log since its start, translated; None if it did not complain."""
        return self._instance.find_exit_error()

    async def find_server_error(self) -> str | None:
        """Return the last error that a server process has logged since the start; None if there is none to read."""
        instance = self._instance
        with contextlib.suppress(PostgresError):
            if (cursor := instance.log_cursor) is not None:
                return await instance.disk.call(
                    "errors", cursor.find_server_error, instance.timeouts.agent_statement_timeout_ms
                )
        return None

    async def allow_peers(self, addresses: Collection[str]) -> None:
        """Let the replication role in from these addresses too (pg_hba.conf), beside the server's own subnets."""
        self._instance.configuration.peer_addresses = tuple(addresses)
        if self._instance.running:
            await self._instance.update_config()

    def set_isolation(self, hba_rules: Collection[str] | None) -> None:
        """Let in whom these lines of pg_hba.conf name instead of those of ``postgres.hba``; None: those again.

        Counts from the next start or change of settings on; `settle_isolation` does not wait for one. Replication, and
        the agent's own sessions, are let in all the same.
        """
        self._instance.configuration.isolation_hba = None if hba_rules is None else tuple(hba_rules)

    async def apply_isolation(self) -> None:
        """Bring a running server to what `isolate` was told last; sessions that are there stay. Raises PostgresError.

        May run beside whatever else is done with the server. Does nothing if it has all of that already.
        """
        if self._instance.running:
            await self._instance.reload_hba()

    # -- looking -----------------------------------------------------------------------------------------------------

    async def poll(self, deadline_ms: int = 1000) -> ServerView:
        """Look at the server in one statement; never raises for a sick one, the status says it.

        A postmaster that this object did not start is seen only after ``adopt``.
        """
        view = await self._poll(deadline_ms)
        is_promoted_externally = self._instance.promoted_externally and view.status is not ServerStatus.ABSENT
        return replace(view, promoted_externally=True) if is_promoted_externally else view

    async def _poll(self, deadline_ms: int) -> ServerView:
        instance = self._instance
        if not instance.running:
            return ServerView(ServerStatus.STOPPED) if await instance.inspect_data_dir() else ABSENT_SERVER
        try:
            async with asyncio.timeout(deadline_ms / 1000 + 0.1):
                if await instance.is_unreachable():
                    return ServerView(ServerStatus.UNRESPONSIVE, restart_reason=_UNREACHABLE_REASON)
                return await self._poll_running(deadline_ms)
        except NotAcceptingError as refusal:
            is_starting = refusal.starting or not instance.has_accepted_connection
            status = ServerStatus.STARTING if is_starting else ServerStatus.UNRESPONSIVE
        except (PostgresError, HostEnvironmentError, TimeoutError) as error:
            _log.debug("the server does not answer", node=instance.node, reason=str(error))
            status = ServerStatus.UNRESPONSIVE
        return ServerView(status if instance.running else ServerStatus.STOPPED)

    async def accepts_connections(self, deadline_ms: int) -> bool:
        """Whether a fresh session gets an answer: with only the postmaster frozen, the held one still does."""
        session = self._instance.new_session()
        try:
            await session.fetch("SELECT 1", deadline_ms=deadline_ms)
        except PostgresError:
            return False
        finally:
            await session.close()
        return True

    async def find_end_of_wal(self) -> WalPosition:
        """Where the log of a stopped directory ends, the way a start would find it, brought to the disk.

        Raises PostgresError if the server runs or it cannot be told.
        """
        return await self._instance.find_end_of_wal()

    # -- leading and following ---------------------------------------------------------------------------------------

    async def stop_streaming(self) -> WalPosition:
        """The recruit step: stop streaming for certain, resume replay, then read where the log ends.

        Idempotent. Raises PostgresError if the server is no standby, a walreceiver stays, or the end is not known;
        a standby that was told to promote has been killed then.
        """
        return await replication.stop_streaming(self._instance)

    @property
    def last_receive_ms(self) -> int | None:
        """When the detached standby last can have received log, on the loop's clock; None before the first `detach`."""
        return None if self._instance.last_receive_s is None else int(self._instance.last_receive_s * 1000)

    async def follow(self, upstream: Upstream, member: Member) -> None:
        """Point a running standby at ``upstream``, streaming as ``member``. Raises PostgresError."""
        await replication.follow(self._instance, upstream, member)

    async def promote(self, epoch: int) -> None:
        """Promote a standby so that its new timeline is ``epoch``; returns at once, poll ``view``. Idempotent.

        Raises PostgresError if the timeline exists already or the barrier name is not in force.
        """
        await replication.promote(self._instance, epoch)

    async def set_quorum(self, quorum: Quorum | None) -> None:
        """Set the synchronous names: None is the barrier, k = 0 none at all.

        Commits may end by the former names until ``ServerView.names_taken``. Raises PostgresError.
        """
        if quorum is not None and not quorum.num_sync:
            self.commit_waits.expect_empty_names()
        await replication.set_quorum(self._instance, quorum)

    async def write_epoch_record(self, epoch: int) -> Lsn:
        """Write the record of an epoch's start (idempotent); returns an LSN that covers its commit."""
        return await replication.write_epoch_record(self._instance, epoch)

    async def write_heartbeat(self, epoch: int, deadline_ms: int | None = None) -> None:
        """Commit the heartbeat row, locally. Raises PostgresError.

        Without a deadline it waits for as long as it takes: how long that is, is evidence.
        """
        await replication.write_heartbeat(self._instance, epoch, deadline_ms)

    async def write_quorum_heartbeat(self, epoch: int) -> None:
        """Commit the heartbeat row that the quorum confirms; waits for as long as it takes. Raises PostgresError."""
        await activity_stats.write_quorum_heartbeat(self._instance, epoch)

    async def read_transaction_status(self, xid: int) -> XactStatus:
        """What the server says of a transaction id of 64 bits, whichever epoch it is from. Raises PostgresError."""
        return await transactions.read_transaction_status(self._instance, xid)

    async def read_epoch_starts(self) -> tuple[EpochStart, ...]:
        """The records of all epochs in the server's log, oldest first. Raises PostgresError."""
        return await transactions.read_epoch_starts(self._instance)

    async def find_running_sessions(self, pids: Collection[int]) -> frozenset[int]:
        """Which of these server processes are there. Raises PostgresError."""
        return await token_queries.find_running_sessions(self._instance, pids)

    async def find_tokens(self, wal_range: WalRange, wanted: Collection[str]) -> TokenScan:
        """Read a stretch of the log for tokens of guarded commits. Raises PostgresError if it cannot be read."""
        return await token_queries.find_tokens(self._instance, wal_range, wanted)

    async def find_application_token(self, wal_range: WalRange, token: str) -> AppTokenScan:
        """Read a stretch of the log for an application's own token. Raises PostgresError if it cannot be read."""
        return await token_queries.find_application_token(self._instance, wal_range, token)

    async def read_next_xid(self) -> int:
        """The next transaction id of 64 bits, or a little less. Raises PostgresError."""
        return await transactions.read_next_xid(self._instance)

    async def sample_activity(self) -> ActivityStats:
        """How busy the server is, and what it has of the heartbeat rows. Raises PostgresError."""
        return await activity_stats.sample_activity(self._instance)

    async def sample_health(self) -> ServerSample:
        """Sample recovery, archiver and process state. Raise PostgresError if the server does not answer."""
        return await sample_health(self._instance)

    async def restore_roles(self, *, is_primary: bool) -> tuple[str, ...]:
        """See `RoleManager.restore`."""
        return await self._roles.restore(is_primary=is_primary) if self._instance.running else ()

    async def list_client_sessions(self, *, with_usage: bool = False) -> tuple[ActiveSession, ...]:
        """See `activity.client_sessions`; ``measured`` with what they use, see `ResourceUsageTracker.measure`."""
        sessions = await queries.list_client_sessions(self._instance)
        return await self._resource_usage.measure(sessions) if with_usage else sessions

    async def read_new_deadlocks(self) -> tuple[Deadlock, ...]:
        """See `DeadlockLogReader.read_new`."""
        return await self._deadlocks.read_new()

    async def stop_statement(self, statement: StatementId, *, terminate: bool) -> bool:
        """See `activity.stop_statement`."""
        return await queries.stop_statement(self._instance, statement, terminate=terminate)

    async def suggest_index(self, database: str, user: str, text: str) -> IndexProposal | None:
        """See `indexes.suggest_index`."""
        return await indexes.suggest_index(self._instance, database, user, text)

    async def probe_storage(self) -> None:
        """A small write, brought to the disk of the data directory; waits for as long as it takes. Raises OSError."""
        side_dir = self._instance.layout.agent_dir
        await self._instance.disk.call("probe", partial(write_probe, side_dir), None)

    def read_completed_writes(self) -> int | None:
        """How many writes the device below the data directory has completed; None if it does not tell."""
        device = self._device
        return None if device is None else read_completed_writes(device)

    def read_timeslice_counts(self) -> dict[int, int] | None:
        """How often each of its processes was given the processor; None without a server, or if nobody can tell."""
        pid = self._instance.postmaster_pid
        return None if pid is None else read_timeslice_counts(pid)

    def read_postmaster_runnable_ms(self) -> float | None:
        """For how long its postmaster has had something to do, in all; None without one, or if nobody can tell."""
        pid = self._instance.postmaster_pid
        return None if pid is None else read_runnable_ms(pid)

    async def sample_resources(self) -> HostResources:
        """Room on the file systems of data and log, and the machine's load. Raises PostgresError."""
        layout, deadline_ms = self._instance.layout, self._instance.timeouts.agent_statement_timeout_ms

        def look() -> HostResources:
            self._device = os.stat(layout.agent_dir).st_dev if layout.agent_dir.exists() else None
            return HostResources(read_disk_space(layout.data_dir), read_disk_space(layout.wal_dir), read_pressure())

        return await self._instance.disk.call("room", look, deadline_ms)

    async def read_flush_lsn(self) -> Lsn:
        """What a primary has flushed. Raises PostgresError."""
        return await replication.read_flush_lsn(self._instance)

    async def checkpoint(self) -> None:
        """CHECKPOINT; raises PostgresError if it takes longer than ``start_ms``."""
        session, deadline_ms = self._instance.get_session("checkpoint"), self._instance.timeouts.start_timeout_ms
        try:
            await session.fetch("CHECKPOINT", deadline_ms=deadline_ms)
        except AgentAuthenticationError:
            raise
        except NoResponseError as error:
            raise PostgresError(f"a checkpoint did not end: {error}: look at the disk and the checkpointer") from error

    async def count_active_transactions(self) -> int:
        """How many clients are in a transaction, or were within ``switchover_quiet_period_ms``; Holdfast's own are left out."""
        return await replication.count_active_transactions(self._instance)

    async def read_timeline_history(self, timeline: int) -> TimelineHistory:
        """The history of a timeline, from the local history file; raises PostgresError if there is none."""
        instance = self._instance
        find = partial(read_history, instance.layout.wal_dir, timeline)
        history = await instance.disk.call("history", find, instance.timeouts.agent_statement_timeout_ms)
        if history is None:
            raise PostgresError(f"there is no history file of timeline {timeline} in {self._instance.layout.wal_dir}")
        return history

    # -- slots that keep log for every member ------------------------------------------------------------------------

    async def ensure_slots(self, nodes: Collection[str]) -> None:
        """Make the physical slots ``holdfast_<node>``, on a primary or a standby; drop those of nodes not listed.

        A node streams through its own slot on its upstream, and cannot without: one connection holds a slot at a time,
        so that PostgreSQL never counts two of one node. The own node needs none. A slot that was invalidated
        (max_slot_wal_keep_size) is made anew. One more slot, on a primary, keeps log back to the last checkpoint that
        all of them have, from which a rewind would begin. Raises PostgresError.
        """
        self.repairs.slot_nodes = tuple(nodes)
        await replication.ensure_slots(self._instance, nodes)

    async def advance_slots(self, flushed: Mapping[str, Lsn]) -> None:
        """Move slots up to what each node has flushed; never backwards, and what cannot be is ignored.

        A walsender advances the slot that it holds. On a standby, whose slots nobody holds, only this call lets log go;
        it holds them for a moment itself.
        """
        await replication.advance_slots(self._instance, flushed)

    async def list_walsenders(self) -> dict[str, WalSender]:
        """Who holds the slots of which nodes. Raises PostgresError."""
        return await replication.list_walsenders(self._instance)

    async def terminate_walsender(self, node: str, sender: WalSender) -> None:
        """End a walsender if it still holds the node's slot. Raises PostgresError.

        One that is stuck in sending its last word to a host that is gone ends when it is told a second time.
        """
        await replication.terminate_walsender(self._instance, node, sender)

    async def kill_walsender(self, sender: WalSender) -> None:
        """SIGKILL a walsender that does not end when it is told; PostgreSQL ends with it, as after any crash."""
        await replication.kill_walsender(self._instance, sender)

    # -- evidence ----------------------------------------------------------------------------------------------------

    @property
    def captures_dir(self) -> Path:
        """Where captures of this server go."""
        return self._captures.directory

    async def record_diagnostic_snapshot(self, reason: str) -> Mapping[str, JsonValue]:
        """Write down what sessions, locks, processes and kernel say now, for the next capture; returns it.

        Takes up to ``diagnostics_timeout_ms``, whether or not the server answers. Raises EnvironmentFault.
        """
        return await self._captures.record_diagnostic_snapshot(reason)

    async def is_crashed_primary(self) -> bool:
        """Whether the stopped directory is that of a primary that was not shut down."""
        return await self._captures.is_crashed_primary()

    async def capture(
        self, request: CaptureRequest, progress: Callable[[str, float | None], None]
    ) -> CaptureManifest | None:
        """Take the stopped directory as it is, before it is touched; None if nothing failed here or nothing is there.

        Ended or killed half-way, the same order resumes it. Raises EnvironmentFault, and may be ordered again then.
        """
        return await self._captures.take_capture(request, progress)

    # -- rejoin ------------------------------------------------------------------------------------------------------

    async def rewind(
        self, source: Upstream, local_end: WalPosition, progress: Callable[[str, float | None], None]
    ) -> LostTransactionReport | WalAnalysisFailure | None:
        """Rewind the stopped directory, whose log ends at ``own_end``, to the primary ``source``.

        What lies beyond the fork is copied and listed first, and returned. Afterwards the directory has no
        incarnation. Does nothing (None) if the log is a prefix of the source's. Raises PostgresError when a clone is
        needed (the directory may be ABSENT then), ConfigurationError for another cluster's.
        """
        try:
            return await rejoin.rewind(self._instance, source, local_end, progress)
        finally:
            await self._instance.inspect_data_dir()

    async def clone(self, source: Upstream, member: Member, progress: Callable[[str, float | None], None]) -> None:
        """Replace the data directory with a copy of ``source`` that has the incarnation of ``member``.

        Cancelled or failed, it leaves no new directory; a former one stays as it was until the new one is complete.
        Raises PostgresError, EnvironmentFault (disk full) or ConfigurationError (another cluster's).
        """
        try:
            await rejoin.clone(self._instance, source, member, progress)
        finally:
            await self._instance.inspect_data_dir()

    async def close(self) -> None:
        """Release what the agent holds; the server goes on running."""
        await self._instance.close()

    async def _poll_running(self, deadline_ms: int) -> ServerView:
        instance = self._instance
        poll = await poll_server(instance.get_session("look"), deadline_ms)
        instance.has_accepted_connection = True
        reason = await find_restart_reason(instance, replay_paused=poll.replay_paused, deadline_ms=deadline_ms)
        if not poll.is_standby and instance.primary_history is None and instance.promoting_to is None:
            await instance.inspect_data_dir()  # it may have been promoted by another process
        if poll.is_standby:
            if poll.walreceiver_pids:
                instance.receive_tracker.record_walreceiver()
            else:
                instance.receive_tracker.record_no_walreceiver(asyncio.get_running_loop().time(), poll.end_lsn)
            instance.is_wal_end_known = instance.is_wal_end_known or poll.is_wal_end_known
            if not instance.is_wal_end_known:
                return ServerView(ServerStatus.STARTING, replay_lsn=poll.replay_lsn, restart_reason=reason)
        await instance.prune_logs_if_due()
        position, history = await find_wal_position(poll, instance)
        return replace(build_server_view(poll, position, history, instance), restart_reason=reason)


def _get_boottime_offset_ms() -> int:
    """How far CLOCK_BOOTTIME is ahead of the running loop's clock; nothing, on an agent's own loop."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000 - int(asyncio.get_running_loop().time() * 1000)
