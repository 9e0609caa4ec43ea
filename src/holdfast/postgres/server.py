"""One PostgreSQL server: its data directory, its process, what it says, and what the protocol makes it do."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

import structlog

from holdfast.config.settings import PostgresSettings
from holdfast.config.timeouts import Timeouts
from holdfast.model.cluster_state import Member, Quorum
from holdfast.model.errors import HoldfastError, HostEnvironmentError, PostgresError
from holdfast.model.findings import ServerSample
from holdfast.model.lost_transactions import LostTransactionReport, WalAnalysisFailure
from holdfast.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.model.node_health import ActivityStats, HostResources
from holdfast.model.server_view import ABSENT_SERVER, ServerStatus, ServerView, Upstream, WalSender
from holdfast.postgres import activity_stats, bootstrap, rejoin, replication
from holdfast.postgres.commit_waits import CommitWaitMonitor
from holdfast.postgres.crashes import CrashMonitor, is_crashed_primary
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
from holdfast.system.disk import read_completed_writes, read_disk_space, read_pressure, write_probe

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
        before_rewind: rejoin.BeforeRewind | None = None,
    ) -> None:
        """Raises ConfigurationError for settings that cannot be, and EnvironmentFault if nobody can run PostgreSQL."""
        self.instance = Instance(settings, node, installation, timeouts, state_dir)
        self._roles = RoleManager(self.instance)
        self._before_rewind = before_rewind
        self.crashes = CrashMonitor(self.instance)
        self.commit_waits = CommitWaitMonitor(self.instance)
        self.durability = DurabilityCheck(self.instance, self.commit_waits)
        self.repairs = ServerRepairs(self.instance)
        self._device: int | None = None
        """What the data directory is on, as of the last look at it that came back."""

    # -- data directory ----------------------------------------------------------------------------------------------

    def read_incarnation(self) -> str | None:
        """The incarnation of the data directory; None if there is none or it cannot be read."""
        return self.instance.layout.read_incarnation()

    async def set_incarnation(self, incarnation: str) -> None:
        """Give the data directory a new incarnation, durably; raises ValueError for what is none, DiskSilent."""
        instance = self.instance
        write = partial(instance.layout.set_incarnation, incarnation)
        await instance.disk.call("incarnation", write, instance.timeouts.agent_statement_timeout_ms)

    def get_system_identifier(self) -> str | None:
        """The system identifier in the control file, as of the last look; None without a complete data directory."""
        return self.instance.system_identifier

    async def initialize(self) -> None:
        """Make a new cluster and leave it stopped: roles postgres and holdfast_replication, schema holdfast.

        Raises ConfigurationError if the data directory is not empty. Interrupted, it leaves nothing (ABSENT). The
        new directory has no incarnation yet.
        """
        await bootstrap.initialize(self.instance)
        await self.instance.inspect_data_dir()

    # -- process -----------------------------------------------------------------------------------------------------

    async def start(self, *, standby: bool) -> None:
        """Start the postmaster, closed by the barrier name and without an upstream; returns when it exists.

        Removes placeholders, writes or removes standby.signal, rewrites every setting that Holdfast owns. Raises
        ConfigurationError or EnvironmentFault for what a person must correct, PostgresError for anything else.
        """
        await self.instance.start(standby=standby)

    async def adopt(self) -> bool:
        """Take over the postmaster on the data directory, whatever started it; return False if there is none."""
        return await self.instance.adopt()

    async def stop(self, mode: Literal["fast", "immediate"], deadline_ms: int, *, escalate: bool = True) -> None:
        """Stop the server; past the deadline kill everything, or raise PostgresError if not ``escalate``.

        A fast shutdown that was not escalated goes on; the server can only be killed or end by itself then.
        """
        await self.instance.stop(mode, deadline_ms, escalate=escalate)

    async def kill(self) -> None:
        """SIGKILL the postmaster and every process of it; returns when none is left. Raises PostgresError."""
        await self.instance.kill()

    async def arm_watchdog(self, deadline_ms: int, lease_id: str) -> None:
        """Have the server killed at this time on the loop's clock, whatever becomes of the agent.

        ``about`` is for `held_until`. Raises PostgresError if there is no server, or nobody to see to it.
        """
        instance = self.instance
        pid = instance.postmaster_pid
        if pid is None:
            raise PostgresError("there is no server to guard")
        await instance.lease_watchdog.arm(
            pid, deadline_ms + _get_boottime_offset_ms(), lease_id, instance.timeouts.agent_statement_timeout_ms
        )

    async def read_watchdog_deadline(self) -> tuple[int, str] | None:
        """The deadline that a former agent left for the running server, and what it was about."""
        instance = self.instance
        pid = instance.postmaster_pid
        deadline = (
            None
            if pid is None
            else await instance.lease_watchdog.read_deadline(pid, instance.timeouts.agent_statement_timeout_ms)
        )
        return None if deadline is None else (deadline.deadline_ms - _get_boottime_offset_ms(), deadline.lease_id)

    async def disarm_watchdog(self) -> None:
        """Nobody is to kill the server any more."""
        await self.instance.lease_watchdog.disarm(self.instance.timeouts.agent_statement_timeout_ms)

    @property
    def exited(self) -> asyncio.Event:
        """Set at once when the postmaster ends; cleared by ``start`` and ``adopt``. Set before the first start."""
        return self.instance.exited

    @property
    def pid(self) -> int | None:
        """The postmaster's process id; None while there is none."""
        return self.instance.postmaster_pid

    def find_exit_error(self) -> HoldfastError | None:
        """What the server complained of in its log since its start, translated; None if it did not complain."""
        return self.instance.find_exit_error()

    async def find_server_error(self) -> str | None:
        """Return the last error that a server process has logged since the start; None if there is none to read."""
        instance = self.instance
        with contextlib.suppress(PostgresError):
            if (cursor := instance.log_cursor) is not None:
                return await instance.disk.call(
                    "errors", cursor.find_server_error, instance.timeouts.agent_statement_timeout_ms
                )
        return None

    async def allow_peers(self, addresses: Collection[str]) -> None:
        """Let the replication role in from these addresses too (pg_hba.conf), beside the server's own subnets."""
        self.instance.configuration.peer_addresses = tuple(addresses)
        if self.instance.running:
            await self.instance.update_config()

    def set_isolation(self, hba_rules: Collection[str] | None) -> None:
        """Let in whom these lines of pg_hba.conf name instead of those of ``postgres.hba``; None: those again.

        Counts from the next start or change of settings on; `settle_isolation` does not wait for one. Replication, and
        the agent's own sessions, are let in all the same.
        """
        self.instance.configuration.isolation_hba = None if hba_rules is None else tuple(hba_rules)

    async def apply_isolation(self) -> None:
        """Bring a running server to what `isolate` was told last; sessions that are there stay. Raises PostgresError.

        May run beside whatever else is done with the server. Does nothing if it has all of that already.
        """
        if self.instance.running:
            await self.instance.reload_hba()

    # -- looking -----------------------------------------------------------------------------------------------------

    async def poll(self, deadline_ms: int = 1000) -> ServerView:
        """Look at the server in one statement; never raises for a sick one, the status says it.

        A postmaster that this object did not start is seen only after ``adopt``.
        """
        view = await self._poll(deadline_ms)
        is_promoted_externally = self.instance.promoted_externally and view.status is not ServerStatus.ABSENT
        return replace(view, promoted_externally=True) if is_promoted_externally else view

    async def _poll(self, deadline_ms: int) -> ServerView:
        instance = self.instance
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
        session = self.instance.new_session()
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
        return await self.instance.find_end_of_wal()

    # -- leading and following ---------------------------------------------------------------------------------------

    async def stop_streaming(self) -> WalPosition:
        """The recruit step: stop streaming for certain, resume replay, then read where the log ends.

        Idempotent. Raises PostgresError if the server is no standby, a walreceiver stays, or the end is not known;
        a standby that was told to promote has been killed then.
        """
        return await replication.stop_streaming(self.instance)

    @property
    def last_receive_ms(self) -> int | None:
        """When the detached standby last can have received log, on the loop's clock; None before the first `detach`."""
        return None if self.instance.last_receive_s is None else int(self.instance.last_receive_s * 1000)

    async def follow(self, upstream: Upstream, member: Member) -> None:
        """Point a running standby at ``upstream``, streaming as ``member``. Raises PostgresError."""
        await replication.follow(self.instance, upstream, member)

    async def promote(self, epoch: int) -> None:
        """Promote a standby so that its new timeline is ``epoch``; returns at once, poll ``view``. Idempotent.

        Raises PostgresError if the timeline exists already or the barrier name is not in force.
        """
        await replication.promote(self.instance, epoch)

    async def set_quorum(self, quorum: Quorum | None) -> None:
        """Set the synchronous names: None is the barrier, k = 0 none at all.

        Commits may end by the former names until ``ServerView.names_taken``. Raises PostgresError.
        """
        if quorum is not None and not quorum.num_sync:
            self.commit_waits.expect_empty_names()
        await replication.set_quorum(self.instance, quorum)

    async def write_epoch_record(self, epoch: int) -> Lsn:
        """Write the record of an epoch's start (idempotent); returns an LSN that covers its commit."""
        return await replication.write_epoch_record(self.instance, epoch)

    async def write_heartbeat(self, epoch: int, deadline_ms: int | None = None) -> None:
        """Commit the heartbeat row, locally. Raises PostgresError.

        Without a deadline it waits for as long as it takes: how long that is, is evidence.
        """
        await replication.write_heartbeat(self.instance, epoch, deadline_ms)

    async def write_quorum_heartbeat(self, epoch: int) -> None:
        """Commit the heartbeat row that the quorum confirms; waits for as long as it takes. Raises PostgresError."""
        await activity_stats.write_quorum_heartbeat(self.instance, epoch)

    async def sample_activity(self) -> ActivityStats:
        """How busy the server is, and what it has of the heartbeat rows. Raises PostgresError."""
        return await activity_stats.sample_activity(self.instance)

    async def sample_health(self) -> ServerSample:
        """Sample recovery, archiver and process state. Raise PostgresError if the server does not answer."""
        return await sample_health(self.instance)

    async def restore_roles(self, *, is_primary: bool) -> tuple[str, ...]:
        """See `RoleManager.restore`."""
        return await self._roles.restore(is_primary=is_primary) if self.instance.running else ()

    async def probe_storage(self) -> None:
        """A small write, brought to the disk of the data directory; waits for as long as it takes. Raises OSError."""
        side_dir = self.instance.layout.agent_dir
        await self.instance.disk.call("probe", partial(write_probe, side_dir), None)

    def read_completed_writes(self) -> int | None:
        """How many writes the device below the data directory has completed; None if it does not tell."""
        device = self._device
        return None if device is None else read_completed_writes(device)

    def read_timeslice_counts(self) -> dict[int, int] | None:
        """How often each of its processes was given the processor; None without a server, or if nobody can tell."""
        pid = self.instance.postmaster_pid
        return None if pid is None else read_timeslice_counts(pid)

    def read_postmaster_runnable_ms(self) -> float | None:
        """For how long its postmaster has had something to do, in all; None without one, or if nobody can tell."""
        pid = self.instance.postmaster_pid
        return None if pid is None else read_runnable_ms(pid)

    async def sample_resources(self) -> HostResources:
        """Room on the file systems of data and log, and the machine's load. Raises PostgresError."""
        layout, deadline_ms = self.instance.layout, self.instance.timeouts.agent_statement_timeout_ms

        def look() -> HostResources:
            self._device = os.stat(layout.agent_dir).st_dev if layout.agent_dir.exists() else None
            return HostResources(read_disk_space(layout.data_dir), read_disk_space(layout.wal_dir), read_pressure())

        return await self.instance.disk.call("room", look, deadline_ms)

    async def read_flush_lsn(self) -> Lsn:
        """What a primary has flushed. Raises PostgresError."""
        return await replication.read_flush_lsn(self.instance)

    async def checkpoint(self) -> None:
        """CHECKPOINT; raises PostgresError if it takes longer than ``start_ms``."""
        session, deadline_ms = self.instance.get_session("checkpoint"), self.instance.timeouts.start_timeout_ms
        try:
            await session.fetch("CHECKPOINT", deadline_ms=deadline_ms)
        except AgentAuthenticationError:
            raise
        except NoResponseError as error:
            raise PostgresError(f"a checkpoint did not end: {error}: look at the disk and the checkpointer") from error

    async def count_active_transactions(self) -> int:
        """How many clients are in a transaction, or were within ``switchover_quiet_period_ms``; Holdfast's own are left out."""
        return await replication.count_active_transactions(self.instance)

    async def read_timeline_history(self, timeline: int) -> TimelineHistory:
        """Read the local history file of ``timeline``. Raises PostgresError if there is none."""
        return await replication.read_timeline_history(self.instance, timeline)

    # -- slots that keep log for every member ------------------------------------------------------------------------

    async def ensure_slots(self, nodes: Collection[str]) -> None:
        """Make the physical slots ``holdfast_<node>``, on a primary or a standby; drop those of nodes not listed.

        A node streams through its own slot on its upstream, and cannot without: one connection holds a slot at a time,
        so that PostgreSQL never counts two of one node. The own node needs none. A slot that was invalidated
        (max_slot_wal_keep_size) is made anew. One more slot, on a primary, keeps log back to the last checkpoint that
        all of them have, from which a rewind would begin. Raises PostgresError.
        """
        self.repairs.slot_nodes = tuple(nodes)
        await replication.ensure_slots(self.instance, nodes)

    async def advance_slots(self, flushed: Mapping[str, Lsn]) -> None:
        """Move slots up to what each node has flushed; never backwards, and what cannot be is ignored.

        A walsender advances the slot that it holds. On a standby, whose slots nobody holds, only this call lets log go;
        it holds them for a moment itself.
        """
        await replication.advance_slots(self.instance, flushed)

    async def list_walsenders(self) -> dict[str, WalSender]:
        """Who holds the slots of which nodes. Raises PostgresError."""
        return await replication.list_walsenders(self.instance)

    async def terminate_walsender(self, node: str, sender: WalSender) -> None:
        """End a walsender if it still holds the node's slot. Raises PostgresError.

        One that is stuck in sending its last word to a host that is gone ends when it is told a second time.
        """
        await replication.terminate_walsender(self.instance, node, sender)

    async def kill_walsender(self, sender: WalSender) -> None:
        """SIGKILL a walsender that does not end when it is told; PostgreSQL ends with it, as after any crash."""
        await replication.kill_walsender(self.instance, sender)

    # -- evidence ----------------------------------------------------------------------------------------------------

    async def is_crashed_primary(self) -> bool:
        """Whether the stopped directory is that of a primary that was not shut down."""
        return await is_crashed_primary(self.instance)

    # -- rejoin ------------------------------------------------------------------------------------------------------

    async def rewind(
        self, source: Upstream, local_end: WalPosition, progress: rejoin.ProgressCallback
    ) -> LostTransactionReport | WalAnalysisFailure | None:
        """Rewind the stopped directory, whose log ends at ``own_end``, to the primary ``source``.

        What lies beyond the fork is copied and listed first, and returned. Afterwards the directory has no
        incarnation. Does nothing (None) if the log is a prefix of the source's. Raises PostgresError when a clone is
        needed (the directory may be ABSENT then), ConfigurationError for another cluster's.
        """
        try:
            return await rejoin.rewind(self.instance, source, local_end, progress, self._before_rewind)
        finally:
            await self.instance.inspect_data_dir()

    async def clone(self, source: Upstream, member: Member, progress: rejoin.ProgressCallback) -> None:
        """Replace the data directory with a copy of ``source`` that has the incarnation of ``member``.

        Cancelled or failed, it leaves no new directory; a former one stays as it was until the new one is complete.
        Raises PostgresError, EnvironmentFault (disk full) or ConfigurationError (another cluster's).
        """
        try:
            await rejoin.clone(self.instance, source, member, progress)
        finally:
            await self.instance.inspect_data_dir()

    async def close(self) -> None:
        """Release what the agent holds; the server goes on running."""
        await self.instance.close()

    async def _poll_running(self, deadline_ms: int) -> ServerView:
        instance = self.instance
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
