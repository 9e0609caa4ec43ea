"""The operations that an agent performs on its local PostgreSQL server.

`Server` is the interface of the HA loop to this package. It states the contract of each operation, and delegates the
work to `instance`, `replication` and `rejoin`. A ``deadline_ms`` is a duration, except in `Server.arm_watchdog`.
"""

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

from holdfast.core.config.settings import PostgresSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import Member, Quorum
from holdfast.core.model.errors import HoldfastError, HostEnvironmentError, PostgresError
from holdfast.core.model.findings import ServerSample
from holdfast.core.model.lost_transactions import LostTransactionReport, WalAnalysisFailure
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.core.model.node_health import ActivityStats, HostResources
from holdfast.core.model.repair import CloneResources, LoginError
from holdfast.core.model.server_view import (
    ABSENT_SERVER,
    RESTART_REQUESTED,
    ActivityMarker,
    ServerStatus,
    ServerView,
    Upstream,
    WalSender,
)
from holdfast.postgres import activity_stats, bootstrap, login_check, rejoin, replication
from holdfast.postgres.cancelled_commit_waits import CommitWaitMonitor
from holdfast.postgres.crashes import CrashMonitor, is_crashed_primary
from holdfast.postgres.durability import DurabilityCheck
from holdfast.postgres.health import read_recovery_state, sample_health
from holdfast.postgres.installation import Installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.maintenance import ServerRepairs
from holdfast.postgres.overrides import find_restart_reason
from holdfast.postgres.poll import ServerPoll, build_server_view, find_wal_position, poll_server
from holdfast.postgres.process import (
    is_startup_process_stopped,
    read_idle_startup_process,
    read_runnable_ms,
    read_timeslice_counts,
)
from holdfast.postgres.role_repair import RoleManager
from holdfast.postgres.schema import NO_LOCK_WAIT
from holdfast.postgres.session import AgentAuthenticationError, NoResponseError, NotAcceptingError
from holdfast.postgres.unexpected_promotion import record_foreign_wal
from holdfast.system.cpu_wait import CpuWaitMeter
from holdfast.system.disk import read_completed_writes, read_disk_space, read_pressure, write_probe
from holdfast.system.file_status import path_exists
from holdfast.system.files import remove_durably
from holdfast.system.procfs import read_process_state
from holdfast.system.waiting import Wait

_log = structlog.get_logger(__name__)
_UNREACHABLE_REASON = "the agent cannot connect through postgres.socket_dir or postgres.port"
_STALLED_REASON = "replay after the rewind has stopped before the server became consistent"


class Server:
    """The PostgreSQL server of one agent.

    Create it inside a running event loop, and change it from one task at a time. Methods that run SQL raise
    PostgresError if the server does not answer.
    """

    def __init__(
        self,
        settings: PostgresSettings,
        node: str,
        installation: Installation,
        timeouts: Timeouts,
        state_dir: Path,
    ) -> None:
        """Raise ConfigurationError for invalid settings, and HostEnvironmentError if no OS user can run the server."""
        self.instance = Instance(settings, node, installation, timeouts, state_dir)
        self.roles = RoleManager(self.instance)
        self._cpu_wait = CpuWaitMeter(self.instance.list_responding_pids)
        self._writes = activity_stats.WriteCounter()
        self.before_rewind: rejoin.BeforeRewind | None = None
        self.crashes = CrashMonitor(self.instance)
        self.commit_waits = CommitWaitMonitor(self.instance)
        self.durability = DurabilityCheck(self.instance, self.commit_waits)
        self.repairs = ServerRepairs(self.instance)
        self._device: int | None = None
        """The device that held the data directory at the last `sample_resources`."""
        self._idle_startup: tuple[int, str] | None = None
        self._idle_startup_since_s = 0.0

    def read_incarnation(self) -> str | None:
        """Return the incarnation of the data directory, or None if it is missing or unreadable."""
        return self.instance.layout.read_incarnation()

    async def set_incarnation(self, incarnation: str) -> None:
        """Write the incarnation durably. Raises ValueError if it is malformed, and DiskTimeoutError."""
        instance = self.instance
        write = partial(instance.layout.set_incarnation, incarnation)
        await instance.run_disk_io("incarnation", write)

    def get_system_identifier(self) -> str | None:
        """Return the system identifier as of the last poll, or None without a complete data directory."""
        return self.instance.system_identifier

    def get_postmaster_id(self) -> str | None:
        """Return an ID that no other postmaster of this host has in any boot, or None if none is running."""
        return self.instance.require_postmaster().unique_id if self.instance.running else None

    async def mark_foreign_wal(self) -> None:
        """Record that the WAL cannot be compared with that of other nodes. Raises OSError and DiskTimeoutError."""
        await self.instance.run_disk_io("incarnation", partial(record_foreign_wal, self.instance.layout))

    async def initialize(self) -> None:
        """Run initdb, create Holdfast's roles and schema, and leave the server stopped and without an incarnation.

        Raises ConfigurationError if the data directory is not empty. If interrupted, it leaves no data directory.
        """
        await bootstrap.initialize(self.instance)
        await self.instance.inspect_data_dir()

    async def start(self, *, standby: bool) -> None:
        """Launch the postmaster with the commit barrier set and no upstream, without waiting for it to be ready.

        This removes placeholder files, writes or removes standby.signal, and rewrites the settings that Holdfast
        manages. Raises ConfigurationError or HostEnvironmentError if the operator must intervene, otherwise
        PostgresError.
        """
        await self.instance.start(standby=standby)

    async def adopt(self) -> bool:
        """Take over the postmaster on the data directory, whatever started it; return False if there is none."""
        return await self.instance.adopt()

    async def stop(
        self,
        mode: Literal["fast", "immediate"],
        deadline_ms: int,
        *,
        escalate: bool = True,
        on_progress: Callable[[], None] | None = None,
    ) -> None:
        """Stop the server. After ``deadline_ms``, kill it or, without ``escalate``, raise PostgresError.

        In the latter case the shutdown continues, and can only be ended by `kill`. With ``on_progress``, the time
        starts again whenever the shutdown checkpoint advances, for up to ``max_stop_ms`` in total, and that function is
        called.
        """
        await self.instance.stop(mode, deadline_ms, escalate=escalate, on_progress=on_progress)

    async def stop_writing(self, deadline_ms: int, on_progress: Callable[[], None]) -> None:
        """Perform a fast `stop` of a primary, but return as soon as the shutdown checkpoint has been written.

        The server then has no sessions and its WAL is final, so it counts as stopped. Its processes may still send and
        archive WAL, and take long to unmap a large buffer cache. The next start waits for them.
        """
        await self.instance.stop_writing(deadline_ms, on_progress)

    async def kill(self) -> None:
        """Send SIGKILL to the postmaster and its children, and wait until all have exited. Raises PostgresError."""
        await self.instance.kill()

    async def start_watchdog(self) -> None:
        """Start the lease watchdog without a deadline. Raises PostgresError if it does not respond in time."""
        await self.instance.lease_watchdog.start(self.instance.timeouts.agent_statement_timeout_ms)

    async def arm_watchdog(self, deadline_ms: int, lease_id: str) -> None:
        """Have the server killed at ``deadline_ms`` on the event loop's clock, even if the agent hangs or exits.

        Raises PostgresError if the server is not running or the lease watchdog cannot be started.
        """
        instance = self.instance
        pid = instance.postmaster_pid
        if pid is None:
            raise PostgresError("could not arm the lease watchdog: the server is not running")
        await instance.lease_watchdog.arm(
            pid, deadline_ms + _get_boottime_offset_ms(), lease_id, instance.timeouts.agent_statement_timeout_ms
        )

    async def read_watchdog_deadline(self) -> tuple[int, str] | None:
        """Return the deadline and lease ID that a previous agent process set for the running server, if any."""
        instance = self.instance
        pid = instance.postmaster_pid
        timeout_ms = instance.timeouts.agent_statement_timeout_ms
        deadline = None if pid is None else await instance.lease_watchdog.read_deadline(pid, timeout_ms)
        return None if deadline is None else (deadline.deadline_ms - _get_boottime_offset_ms(), deadline.lease_id)

    async def disarm_watchdog(self) -> None:
        """Stop the lease watchdog, so that it no longer kills the server. A timeout is ignored."""
        await self.instance.lease_watchdog.disarm(self.instance.timeouts.agent_statement_timeout_ms)

    @property
    def exited(self) -> asyncio.Event:
        """An event that is set while no postmaster is running; `start` and `adopt` clear it."""
        return self.instance.exited

    @property
    def pid(self) -> int | None:
        return self.instance.postmaster_pid

    def find_exit_error(self) -> HoldfastError | None:
        """Return the error that the server log shows since the last start, if any."""
        return self.instance.find_exit_error()

    async def find_server_error(self) -> str | None:
        """Return the last error that a server process has logged since the start; None if there is none to read."""
        instance = self.instance
        with contextlib.suppress(PostgresError):
            if (cursor := instance.log_cursor) is not None:
                return await instance.run_disk_io("errors", cursor.find_server_error)
        return None

    def set_isolation(self, hba_rules: Collection[str] | None) -> None:
        """Use ``hba_rules`` instead of ``postgres.hba``, or end the isolation if None.

        This takes effect at the next start, configuration change or `apply_isolation`. Replication and the agent's own
        connections are always allowed.
        """
        self.instance.configuration.isolation_hba = None if hba_rules is None else tuple(hba_rules)

    async def apply_isolation(self) -> None:
        """Apply the last `set_isolation` to a running server, without ending existing sessions.

        This is idempotent, and may run concurrently with other operations.
        """
        if self.instance.running:
            await self.instance.reload_hba()

    async def poll(self, deadline_ms: int = 1000) -> ServerView:
        """Query the server's state. A failure is reported in the status, not raised.

        A postmaster that this object did not start is seen only after `adopt`.
        """
        view = await self._poll(deadline_ms)
        if self.instance.is_rewound and view.status is not ServerStatus.ABSENT:
            view = await self._track_rewound(view)
        is_promoted_externally = self.instance.promoted_externally and view.status is not ServerStatus.ABSENT
        return replace(view, promoted_externally=True) if is_promoted_externally else view

    async def _track_rewound(self, view: ServerView) -> ServerView:
        """Add the state of a rewound server to ``view``. Without an upstream, it would wait for missing WAL forever."""
        instance = self.instance
        if view.streaming or view.status is ServerStatus.PRIMARY:
            with contextlib.suppress(PostgresError, OSError):
                await instance.run_disk_io("rewound", partial(remove_durably, instance.layout.rewound_marker))
                instance.is_rewound = False
            return view
        pid = instance.postmaster_pid
        now_s = time.monotonic()
        if view.status is ServerStatus.STARTING and pid is not None and not instance.has_accepted_connection:
            idle = await asyncio.to_thread(read_idle_startup_process, pid)
            if idle is None or idle != self._idle_startup:
                self._idle_startup = idle
                self._idle_startup_since_s = now_s
            elif now_s - self._idle_startup_since_s >= instance.timeouts.start_timeout_ms / 1000:
                view = replace(view, restart_reason=_STALLED_REASON)
        return replace(view, is_rewound=True)

    async def _poll(self, deadline_ms: int) -> ServerView:
        instance = self.instance
        if not instance.running:
            stopped = ServerView(ServerStatus.STOPPED, is_exiting=instance.is_exiting)
            return stopped if await instance.inspect_data_dir() else ABSENT_SERVER
        try:
            # The limit keeps an iteration of the HA loop below the default of fencing.watchdog_timeout_s.
            async with Wait(deadline_ms / 1000 + 0.1, instance.list_responding_pids, max_factor=10):
                if await instance.is_unreachable():
                    return ServerView(ServerStatus.UNRESPONSIVE, restart_reason=_UNREACHABLE_REASON)
                return await self._poll_running(deadline_ms)
        except NotAcceptingError as refusal:
            is_starting = refusal.starting or not instance.has_accepted_connection
            status = ServerStatus.STARTING if is_starting else ServerStatus.UNRESPONSIVE
        except (PostgresError, HostEnvironmentError, TimeoutError) as error:
            _log.debug("server.poll_failed", node=instance.node, reason=str(error))
            status = ServerStatus.UNRESPONSIVE
        return ServerView(status if instance.running else ServerStatus.STOPPED)

    async def list_databases(self) -> list[str]:
        """Return the databases for `try_login`."""
        return await login_check.list_databases(self.instance)

    async def try_login(self, database: str) -> LoginError | None:
        """Return the error with which a new login ends, if any. Raises PostgresError without an answer."""
        return await login_check.try_login(self.instance, database)

    async def is_replay_idle(self) -> bool:
        """Return whether the startup process is known to wait for WAL, or to be stuck for no legitimate reason."""
        pid = self.instance.postmaster_pid
        with contextlib.suppress(PostgresError):
            recovery = await read_recovery_state(self.instance.get_session("activity", settings=NO_LOCK_WAIT))
            if pid is not None and recovery is not None and not recovery.paused:
                is_waiting = recovery.awaits_wal or recovery.wait_event.startswith("LWLock/")
                return is_waiting or await asyncio.to_thread(is_startup_process_stopped, pid)
        return False

    async def check_upstream(self, source: Upstream, *, needs_slot: bool) -> None:
        """Raise `PostgresError` unless a replication connection works and, with ``needs_slot``, the slot is free."""
        await rejoin.check_upstream(self.instance, source, needs_slot=needs_slot)

    async def find_end_of_wal(self) -> WalPosition:
        """Flush the WAL of the stopped server and return the position at which crash recovery would end.

        Raises PostgresError if the server is running or the position cannot be determined.
        """
        return await self.instance.find_end_of_wal()

    async def stop_streaming(self) -> WalPosition:
        """Stop streaming for an election, resume replay, and return the end of WAL. Idempotent.

        Raises PostgresError if the server is not a standby, its WAL receiver does not exit, or the end of WAL is
        unknown. A standby that was already told to promote is killed first.
        """
        return await replication.stop_streaming(self.instance)

    @property
    def last_receive_ms(self) -> int | None:
        """The latest time (event loop clock) at which WAL may have been received; None before `stop_streaming`."""
        return None if self.instance.last_receive_s is None else int(self.instance.last_receive_s * 1000)

    async def follow(self, upstream: Upstream, member: Member) -> None:
        """Make a running standby stream from ``upstream`` as ``member``."""
        await replication.follow(self.instance, upstream, member)

    async def promote(self, epoch: int) -> None:
        """Request promotion to timeline ``epoch`` without waiting for it. Idempotent.

        Raises PostgresError if that timeline already exists or the commit barrier is not set. The caller must poll for
        the result, because a standby that tests a change may have to be restarted first (`ChangeTrial`).
        """
        await replication.promote(self.instance, epoch)

    async def set_quorum(self, quorum: Quorum | None) -> None:
        """Set synchronous_standby_names: None sets the commit barrier, ``num_sync`` = 0 asynchronous replication.

        Commits may be acknowledged under the previous value until `ServerView.standby_names_applied`.
        """
        if quorum is not None and not quorum.num_sync:
            self.commit_waits.expect_empty_names()
        await replication.set_quorum(self.instance, quorum)

    async def write_epoch_record(self, epoch: int) -> Lsn:
        """Record the start of ``epoch`` (idempotent), and return an LSN at or after that commit."""
        return await replication.write_epoch_record(self.instance, epoch)

    async def write_heartbeat(self, epoch: int, deadline_ms: int | None = None) -> None:
        """Commit the heartbeat row without waiting for standbys.

        There is no timeout by default, because failure detection measures the latency.
        """
        with self._writes.count_heartbeat():
            await replication.write_heartbeat(self.instance, epoch, deadline_ms)

    async def write_quorum_heartbeat(self, epoch: int) -> None:
        """Commit a heartbeat row and wait, without a timeout, until the synchronous standbys confirm it."""
        with self._writes.count_heartbeat():
            await activity_stats.write_quorum_heartbeat(self.instance, epoch)

    async def sample_activity(self) -> ActivityStats:
        return await activity_stats.sample_activity(self.instance)

    async def sample_health(self) -> ServerSample:
        return await sample_health(self.instance)

    async def restore_roles(self, *, is_primary: bool) -> tuple[str, ...]:
        return await self.roles.restore(is_primary=is_primary) if self.instance.running else ()

    async def probe_storage(self) -> None:
        """Write and fsync a small file on the data directory's disk, without a timeout. Raises OSError."""
        side_dir = self.instance.layout.agent_dir
        await self.instance.disk.call("probe", partial(write_probe, side_dir), None)

    def read_completed_writes(self) -> int | None:
        """Return the number of writes that the data directory's device has completed, or None if unavailable."""
        device = self._device
        return None if device is None else read_completed_writes(device)

    def read_timeslice_counts(self) -> dict[int, int] | None:
        """Return how often each server process has been scheduled, by PID, or None if unavailable."""
        pid = self.instance.postmaster_pid
        return None if pid is None else read_timeslice_counts(pid)

    def read_postmaster_runnable_ms(self) -> float | None:
        """Return the total time that the postmaster has run or waited for a CPU, or None if unavailable."""
        pid = self.instance.postmaster_pid
        return None if pid is None else read_runnable_ms(pid)

    def measure_cpu_wait_s(self, elapsed_s: float) -> float:
        """Return how long the agent, or a process that answers it, has waited for a CPU since the previous call."""
        return self._cpu_wait.measure_wait_s(elapsed_s)

    async def sample_resources(self) -> HostResources:
        """Measure free space for data and WAL, and the host's pressure stall information. Raises PostgresError."""
        layout = self.instance.layout
        deadline_ms = self.instance.timeouts.agent_statement_timeout_ms

        def sample() -> HostResources:
            self._device = os.stat(layout.agent_dir).st_dev if path_exists(layout.agent_dir) else None
            return HostResources(read_disk_space(layout.data_dir), read_disk_space(layout.wal_dir), read_pressure())

        return await self.instance.disk.call("resources", sample, deadline_ms)

    async def read_last_replayed_commit_ms(self) -> int | None:
        """Return the Unix time of the last commit replayed before the promotion, on the former primary's clock.

        Return None if there was none, or if the server does not answer.
        """
        session = self.instance.new_session()
        try:
            ((at_ms,),) = await session.fetch(
                "SELECT (1000 * extract(epoch FROM pg_last_xact_replay_timestamp()))::bigint",
                deadline_ms=self.instance.timeouts.agent_statement_timeout_ms,
            )
        except PostgresError:
            return None
        finally:
            await session.close()
        return None if at_ms is None else int(at_ms)

    async def read_flush_lsn(self) -> Lsn:
        return await replication.read_flush_lsn(self.instance)

    async def checkpoint(self) -> None:
        """Run CHECKPOINT. Raises PostgresError if it takes longer than ``start_timeout_ms``."""
        session = self.instance.get_session("checkpoint")
        deadline_ms = self.instance.timeouts.start_timeout_ms
        try:
            await session.fetch("CHECKPOINT", deadline_ms=deadline_ms)
        except AgentAuthenticationError:
            raise
        except NoResponseError as error:
            raise PostgresError(f"checkpoint did not complete: {error}; check the disk and the checkpointer") from error

    async def count_active_transactions(self) -> int:
        """Count client sessions that are in a transaction or were within ``switchover_quiet_period_ms``."""
        return await replication.count_active_transactions(self.instance)

    async def terminate_logical_walsenders(self) -> None:
        """Disconnect logical replication clients, which would delay a shutdown until they confirm all WAL.

        Does not wait for the walsenders to exit. A failure is only logged.
        """
        await replication.terminate_logical_walsenders(self.instance)

    async def read_timeline_history(self, timeline: int) -> TimelineHistory:
        """Read the local history file of ``timeline``. Raises PostgresError if there is none."""
        return await replication.read_timeline_history(self.instance, timeline)

    async def ensure_slots(self, nodes: Collection[str]) -> None:
        """Create a physical slot ``holdfast_<node>`` for each other node in ``nodes``, and drop those of the rest.

        A node can stream only through its slot, and a slot has one connection, so PostgreSQL never counts a node twice
        toward the quorum. Invalidated slots are recreated. On a primary, an additional slot retains WAL from the last
        checkpoint that all nodes have, which is where pg_rewind would start.
        """
        self.repairs.slot_nodes = tuple(nodes)
        await replication.ensure_slots(self.instance, nodes)

    async def count_free_replication(self) -> dict[str, int]:
        """Return how much of ``max_replication_slots`` and of ``max_wal_senders`` is unused, by parameter."""
        return await replication.count_free_replication(self.instance)

    async def advance_slots(self, flushed: Mapping[str, Lsn]) -> None:
        """Advance each node's slot to its flushed LSN, skipping slots that cannot be advanced.

        The slots on a standby have no WAL sender, so only this call releases their WAL. It acquires them briefly.
        """
        await replication.advance_slots(self.instance, flushed)

    async def list_walsenders(self) -> dict[str, WalSender]:
        """Return the WAL senders that hold Holdfast's slots, by node."""
        return await replication.list_walsenders(self.instance)

    async def terminate_walsender(self, node: str, sender: WalSender) -> None:
        """Terminate a WAL sender if it still holds the node's slot.

        A sender that is blocked sending its final message to a dead host exits on the second call.
        """
        await replication.terminate_walsender(self.instance, node, sender)

    async def kill_walsender(self, sender: WalSender) -> None:
        """Send SIGKILL to a WAL sender. The postmaster then shuts down, as after any backend crash."""
        await replication.kill_walsender(self.instance, sender)

    async def is_crashed_primary(self) -> bool:
        return await is_crashed_primary(self.instance)

    async def rewind(
        self, source: Upstream, local_end: WalPosition, progress: rejoin.ProgressCallback
    ) -> LostTransactionReport | WalAnalysisFailure | None:
        """Rewind the stopped data directory, whose WAL ends at ``local_end``, to the primary ``source``.

        Return the result of the ``before_rewind`` hook. The rewound directory has no incarnation. If the WAL has not
        diverged, do nothing and return None. Raises PostgresError if a clone is needed (the directory may then be
        unusable), and ConfigurationError if it belongs to another cluster.
        """
        try:
            return await rejoin.rewind(self.instance, source, local_end, progress, self.before_rewind)
        finally:
            await self.instance.inspect_data_dir()

    async def clone(self, source: Upstream, member: Member, progress: rejoin.ProgressCallback) -> None:
        """Replace the data directory with a base backup of ``source`` that has the incarnation of ``member``.

        The old directory is kept until the new one is complete. Raises like `stage_clone`.
        """
        instance = self.instance
        if instance.running:
            raise PostgresError(f"could not clone into {instance.layout.data_dir}: the server is running")
        try:
            await instance.kill_orphans()
            async with instance.prevent_postmaster_start(), self.stage_clone(source, progress) as install:
                await install(member)
        finally:
            await instance.inspect_data_dir()

    def stage_clone(
        self, source: Upstream, progress: rejoin.ProgressCallback
    ) -> contextlib.AbstractAsyncContextManager[rejoin.Installer]:
        """Take a base backup while the server may run, and remove what is left of it after the block.

        The server must not be started meanwhile. Raises CopyFailedError, another PostgresError, HostEnvironmentError
        or ConfigurationError (the directory belongs to another cluster).
        """
        return rejoin.stage_clone(self.instance, source, progress)

    async def measure_clone(self, source: Upstream) -> CloneResources:
        """Measure what a base backup of ``source`` needs, and what is free. Raises PostgresError."""
        return await rejoin.measure_clone(self.instance, source)

    async def close(self) -> None:
        """Close the agent's connections and leave the server running."""
        await self.instance.close()

    async def _poll_running(self, deadline_ms: int) -> ServerView:
        instance = self.instance
        ended_heartbeats = self._writes.ended_heartbeats
        poll = await poll_server(instance.get_session("poll"), deadline_ms)
        marker = self._build_activity_marker(poll, ended_heartbeats)
        instance.has_accepted_connection = True
        reason = await find_restart_reason(instance, replay_paused=poll.replay_paused, deadline_ms=deadline_ms)
        if not poll.is_standby and instance.primary_history is None and instance.promoting_to is None:
            await instance.inspect_data_dir()  # it may have been promoted by another process
        if poll.is_standby:
            if instance.restart_pid == instance.require_postmaster().pid and instance.promoting_to is None:
                reason = reason or RESTART_REQUESTED
            if poll.walreceiver_pids:
                instance.receive_tracker.record_walreceiver()
            else:
                instance.receive_tracker.record_no_walreceiver(asyncio.get_running_loop().time(), poll.end_lsn)
            await replication.unblock_upstream_change(instance, poll)
            instance.is_wal_end_known = instance.is_wal_end_known or poll.is_wal_end_known
            if not instance.is_wal_end_known:
                return ServerView(ServerStatus.STARTING, replay_lsn=poll.replay_lsn, restart_reason=reason)
        await instance.prune_logs_if_due()
        position, history = await find_wal_position(poll, instance)
        return replace(
            build_server_view(poll, position, history, instance), restart_reason=reason, activity_marker=marker
        )

    def _build_activity_marker(self, poll: ServerPoll, ended_heartbeats: int) -> ActivityMarker | None:
        pid = self.instance.postmaster_pid
        if pid is None or poll.light_clients is None or poll.replay_paused:
            return None
        state = read_process_state(pid)
        if state is None or state[0] not in "RS":  # stopped or blocked, which only test logins can confirm
            return None
        other_xids = 0 if poll.next_xid is None else self._writes.count_other_xids(poll.next_xid, ended_heartbeats)
        return ActivityMarker((pid, poll.conf_load_time), poll.light_clients, other_xids)


def _get_boottime_offset_ms() -> int:
    """Return how far CLOCK_BOOTTIME is ahead of the event loop's clock; 0 in an agent process."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000 - int(asyncio.get_running_loop().time() * 1000)
