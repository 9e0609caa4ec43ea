"""Model of the PostgreSQL behavior on which the failover protocol depends, including streaming replication.

The WAL is a list of records, each flushed shortly after it is written. Commits wait for standbys as described in the
manual ("Synchronous Replication"), with these details from syncrep.c: each walsender uses the synchronous_standby_names
that it last read; feedback releases waiters even if the standby has since changed its upstream; and clearing the
setting releases all waiters. A crash loses some or all unflushed WAL. A freeze only delays.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from holdfast.core.model.cluster_state import Member
from holdfast.core.model.lsn import Lsn, WalPosition, is_on_history
from holdfast.core.model.region import REGION_APPLICATION_NAME, REGION_SLOT_NODE
from holdfast.core.model.server_view import ABSENT_SERVER, Replica, ServerStatus, ServerView, Upstream
from holdfast_lab.sim.data_directory import SimulatedDataDirectory, SimulatedWalRecord
from holdfast_lab.sim.invariants import InvariantChecker
from holdfast_lab.sim.loop import SimulatedLoop
from holdfast_lab.sim.network import OrderedChannel, SimulatedNetwork
from holdfast_lab.sim.standby_names import BARRIER, SyncStandbyNames, format_names

RELOAD_MS = 8.0
CHECKPOINTER_BUSY_PROBABILITY = 0.1
"""Probability that a reload finds the checkpointer blocked on I/O, for up to `CHECKPOINTER_MS`."""
CHECKPOINTER_MS = 3000.0
_ADDRESS_PORT = 5432
_REPLAY_POLL_MS = 5.0
RETRY_MS = 300.0
"""Delay between a standby's connection attempts. Production uses 100 ms; no invariant depends on it."""

REPLICATION_TIMEOUT_MS = 5000.0
"""``wal_receiver_timeout`` and ``wal_sender_timeout``: a longer partition closes the connection at both ends."""


class SimulatedCommitResult(Enum):
    """Outcome of a commit as seen by the client."""

    ACKNOWLEDGED = auto()
    UNKNOWN = auto()
    """The connection was lost, or the wait was canceled (success with a warning)."""


@dataclass(eq=False, slots=True)
class PendingCommit:
    """A commit that is waiting for the WAL flush or for standbys."""

    record: SimulatedWalRecord
    index: int
    synchronous: bool
    """True for ``synchronous_commit = on``."""
    on_done: Callable[[SimulatedCommitResult], None] | None


class SimulatedPostgres:
    """PostgreSQL on one host: a data directory and a postmaster that can be started and stopped."""

    def __init__(
        self, host: str, loop: SimulatedLoop, network: SimulatedNetwork, rng: random.Random, checks: InvariantChecker
    ) -> None:
        self.host = host
        self.address = f"{host}:{_ADDRESS_PORT}"
        self.loop = loop
        self.network = network
        self.random = rng
        self.checks = checks
        self.directory: SimulatedDataDirectory | None = None
        self.status = ServerStatus.STOPPED
        """STOPPED, STARTING, STANDBY or PRIMARY. `view` derives what the agent observes."""
        self.stopping = False
        self.frozen = False
        self.process_generation = 0
        self.slowdown_factor = 1.0
        self.fails_at: str | None = None
        """The step at which the postmaster exits every time: ``start`` or ``promotion``."""
        self.process_defect: str | None = None
        """A defect that ends with the postmaster."""
        self.host_defects: set[str] = set()
        """Defects that neither a restart nor a clone cures."""
        self.copy_count = 0
        """The number of base backups that this host has begun."""
        self.sync_names = BARRIER
        self.effective_sync_names: SyncStandbyNames | None = None
        """For mutants: the setting that is enforced while `sync_names` is reported."""
        self.sync_standbys_defined = True
        """The checkpointer's shared flag that tells backends to wait for standbys."""
        self.walsenders: list[SimulatedWalSender] = []
        self.unflushed_commits: list[PendingCommit] = []
        self.waiting_commits: list[PendingCommit] = []
        self.released_lsn = Lsn(0)
        self.walsender_count = 0
        """Number of walsenders started so far, used as a PID."""
        self.upstream: Upstream | None = None
        self.application_name = ""
        self.walreceiver: SimulatedWalReceiver | None = None
        self.replay_paused = False
        self.replay_ms = 0.0
        """Time to replay one record; 0 means instantly."""
        self.promoting = False
        self.last_receive_s = 0.0
        """Time of the walreceiver's last message, or of server start."""
        self.lease_deadline: tuple[int, str] | None = None
        """Time in milliseconds at which the lease watchdog kills the server, and the lease ID."""
        self.exit_listeners: list[Callable[[], None]] = []
        self.servers: dict[str, SimulatedPostgres] = {}
        """All servers by host, shared between them."""
        self._backlog: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self._flush_scheduled = False
        self._replayed: int | None = None
        """Number of replayed records; None if all flushed records are replayed."""
        self._replay_scheduled = False
        self._local_wal_count = 0
        """Number of local records that a standby must replay before it starts streaming."""

    @property
    def running(self) -> bool:
        return self.status is not ServerStatus.STOPPED

    def has_defect(self, name: str) -> bool:
        """Return whether the server has a defect, which the fault ``defect`` lists."""
        in_files = self.directory is not None and self.directory.defect == name
        return in_files or self.process_defect == name or name in self.host_defects

    def schedule(self, delay_ms: float, callback: Callable[..., object], *args: object) -> None:
        """Schedule a callback in the current postmaster. A freeze delays it, and an exit cancels it."""
        self.loop.schedule(delay_ms, self._run, self.process_generation, callback, args)

    def _run(self, process_generation: int, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        if process_generation != self.process_generation:
            return
        if self.frozen:
            self._backlog.append((callback, args))
        else:
            callback(*args)

    def start(self, *, standby: bool) -> None:
        """Start the postmaster with the barrier set and no upstream."""
        directory = self.directory
        assert directory is not None
        self.process_generation += 1
        self.lease_deadline = None
        self.last_receive_s = self.loop.time()
        self.status = ServerStatus.STARTING
        self.frozen = self.stopping = self.promoting = self.replay_paused = False
        self.sync_names = BARRIER
        self.sync_standbys_defined = True
        self.released_lsn = Lsn(0)
        self.effective_sync_names = None
        self.upstream = self.walreceiver = None
        self._flush_scheduled = self._replay_scheduled = False
        self.schedule(self.random.uniform(10, 60) * self.slowdown_factor, self._finish_startup, standby)

    def _finish_startup(self, standby: bool) -> None:
        directory = self.directory
        assert directory is not None
        if self.fails_at == "start" or self.has_defect("recovery") or self.has_defect("maintenance"):
            self.terminate()
            return
        directory.flushed_count = self._local_wal_count = len(directory.wal)
        if standby:
            self.status = ServerStatus.STANDBY
            # Recovery restarts from a point slightly before the last replayed record.
            done = min(
                directory.flushed_count, self._replayed if self._replayed is not None else directory.flushed_count
            )
            self._replayed = self.random.randint(max(1, done - 3), done) if self.replay_ms else None
            self.schedule_replay()
            self._reconcile_walreceiver()
        else:
            self.status = ServerStatus.PRIMARY
            self._replayed = None
            self.insert(0)  # the end-of-recovery checkpoint

    def terminate(self, *, power_loss: bool = False, clean: bool = False) -> None:
        """End all processes, as by SIGKILL unless `clean`. With `power_loss`, all unflushed WAL is lost."""
        if not self.running:
            return
        directory = self.directory
        if directory is not None and not clean:
            written = len(directory.wal)
            if directory.flushed_count < written:
                kept = directory.flushed_count if power_loss else self.random.randint(directory.flushed_count, written)
                self.checks.on_unflushed_records_lost(directory.wal[kept:])
                directory.truncate(kept)
            if not power_loss:
                directory.flushed_count = len(directory.wal)
        self.process_generation += 1
        self.status = ServerStatus.STOPPED
        self.frozen = self.stopping = False
        self.process_defect = None
        self._backlog.clear()
        commits = self.unflushed_commits + self.waiting_commits
        self.unflushed_commits = []
        self.waiting_commits = []
        for commit in commits:
            if commit.on_done is not None and not power_loss:
                commit.on_done(SimulatedCommitResult.UNKNOWN)
        for sender in list(self.walsenders):
            sender.close(silently=power_loss)
        if self.walreceiver is not None:
            self.walreceiver.close(silently=power_loss)
            self.walreceiver = None
        for listener in self.exit_listeners:
            listener()

    def freeze(self) -> None:
        self.frozen = self.running

    def thaw(self) -> None:
        """Resume the server and handle everything that arrived while it was frozen."""
        if self.frozen:
            self.frozen = False
            backlog = self._backlog
            self._backlog = []
            for callback, args in backlog:
                self.schedule(0, callback, *args)

    def arm_lease_watchdog(self, deadline_ms: int, holder: str) -> None:
        """Kill the current postmaster at `deadline_ms` unless the deadline is extended."""
        self.lease_deadline = deadline_ms, holder
        self.loop.schedule(deadline_ms - self.loop.time() * 1000, self._check_lease_deadline, self.process_generation)

    def _check_lease_deadline(self, process_generation: int) -> None:
        if (
            process_generation == self.process_generation
            and self.lease_deadline is not None
            and round(self.loop.time() * 1000) >= self.lease_deadline[0]
        ):
            self.terminate()

    def insert(
        self,
        write_id: int,
        *,
        synchronous: bool = False,
        on_done: Callable[[SimulatedCommitResult], None] | None = None,
    ) -> PendingCommit:
        """Write a commit record on a primary. `on_done` is called when the client would receive the response."""
        directory = self.directory
        assert directory is not None
        start = directory.end_lsn()
        length = 64 + 8 * (len(directory.wal) % 5)
        record = SimulatedWalRecord(start, Lsn(start + length), directory.timeline, write_id, self.loop.time())
        directory.append(record)
        commit = PendingCommit(record, len(directory.wal), synchronous, on_done)
        self.unflushed_commits.append(commit)
        self.schedule_flush()
        return commit

    def schedule_flush(self) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self.schedule(self.random.uniform(0.5, 2.0) * self.slowdown_factor, self._flush)

    def _flush(self) -> None:
        directory = self.directory
        assert directory is not None
        self._flush_scheduled = False
        directory.flushed_count = count = len(directory.wal)
        if self.unflushed_commits:
            flushed = [c for c in self.unflushed_commits if c.index <= count]
            self.unflushed_commits = [c for c in self.unflushed_commits if c.index > count]
            for commit in flushed:
                if commit.synchronous and self.sync_standbys_defined and commit.record.end > self.released_lsn:
                    self.waiting_commits.append(commit)
                else:
                    self._acknowledge(commit)
        for sender in self.walsenders:
            sender.send_pending()
        if self.walreceiver is not None:
            self.walreceiver.send_feedback()
        if self.replay_ms and self.status is ServerStatus.STANDBY:
            self.schedule_replay()

    def _acknowledge(self, commit: PendingCommit) -> None:
        if commit.synchronous and commit.record.write_id:
            self.checks.on_acknowledged(self, commit.record)
        if commit.on_done is not None:
            commit.on_done(SimulatedCommitResult.ACKNOWLEDGED)

    def is_visible(self, write_id: int) -> bool:
        """Return True if a write is visible to sessions: replayed, and no longer waiting for flush or standbys."""
        directory = self.directory
        count = directory.writes.get(write_id) if directory is not None else None
        if directory is None or count is None or count > self.replayed_count:
            return False
        return not any(
            commit.record.write_id == write_id for commit in (*self.unflushed_commits, *self.waiting_commits)
        )

    def cancel(self, commit: PendingCommit) -> None:
        """Cancel the wait for standbys. The client gets a warning, and the row is visible but may not be replicated."""
        if commit in self.waiting_commits and not self.frozen:
            self.waiting_commits.remove(commit)
            if commit.on_done is not None:
                commit.on_done(SimulatedCommitResult.UNKNOWN)

    def terminate_sessions(self) -> None:
        """Terminate waiting sessions as a fast shutdown does, leaving their outcome unknown."""
        self.stopping = True
        commits = self.waiting_commits
        self.waiting_commits = []
        for commit in commits:
            if commit.on_done is not None:
                commit.on_done(SimulatedCommitResult.UNKNOWN)

    def release_waiters(self, sender: SimulatedWalSender) -> None:
        """Release the commits that the quorum has confirmed, according to this walsender's copy of the setting.

        PostgreSQL counts connections, even two with the same name.
        """
        k, names = sender.sync_names
        if not self.waiting_commits or k == 0 or sender.name not in names:
            return
        flushed = sorted((s.flushed_lsn for s in self.walsenders if s.name in names and s.flushed_lsn), reverse=True)
        if len(flushed) < k:
            return
        self.released_lsn = max(self.released_lsn, flushed[k - 1])
        waiting = self.waiting_commits
        self.waiting_commits = []
        for commit in waiting:
            if commit.record.end <= self.released_lsn:
                self._acknowledge(commit)
            else:
                self.waiting_commits.append(commit)

    def reload(self, names: SyncStandbyNames) -> None:
        """Change synchronous_standby_names. The checkpointer and each walsender apply it after separate delays."""
        self.sync_names = names
        if self.effective_sync_names is not None and names == BARRIER:
            return
        self.effective_sync_names = None
        reload_ms = self.random.uniform(0, RELOAD_MS)
        busy_ms = reload_ms / CHECKPOINTER_BUSY_PROBABILITY * CHECKPOINTER_MS / RELOAD_MS
        self.schedule(busy_ms if busy_ms < CHECKPOINTER_MS else reload_ms, self._on_checkpointer_reload, names)
        for sender in self.walsenders:
            self.schedule(self.random.uniform(0, RELOAD_MS), sender.reload_sync_names, names)

    def _on_checkpointer_reload(self, names: SyncStandbyNames) -> None:
        if names != self.sync_names:
            return  # superseded by a later reload
        self.sync_standbys_defined = names[0] > 0
        if not self.sync_standbys_defined:
            waiting = self.waiting_commits
            self.waiting_commits = []
            for commit in waiting:
                self._acknowledge(commit)

    def follow(self, upstream: Upstream | None, name: str) -> None:
        """Change primary_conninfo. The walreceiver is restarted only after all available WAL is replayed."""
        self.upstream = upstream
        self.application_name = name
        self.schedule(self.random.uniform(1, 6), self._reconcile_walreceiver)

    def _reconcile_walreceiver(self) -> None:
        if self.status is not ServerStatus.STANDBY or self.is_replaying or self.promoting:
            return
        desired = (self.upstream.host if self.upstream else None, self.application_name)
        if self.walreceiver is not None and (self.walreceiver.upstream.host, self.walreceiver.name) == desired:
            return
        if self.walreceiver is not None and self.directory is not None:
            self.directory.flushed_count = len(self.directory.wal)  # a walreceiver flushes when it exits (WalRcvDie)
        self.stop_walreceiver()
        if self.upstream is not None:
            self.walreceiver = SimulatedWalReceiver(self, self.servers[self.upstream.host], self.application_name)
            self.walreceiver.connect()

    def stop_walreceiver(self) -> None:
        if self.walreceiver is not None:
            self.walreceiver.close()
            self.walreceiver = None

    @property
    def replayed_count(self) -> int:
        """Number of WAL records visible to sessions."""
        directory = self.directory
        assert directory is not None
        if self._replayed is not None:
            return self._replayed
        return directory.flushed_count if self.status is ServerStatus.STANDBY else len(directory.wal)

    @property
    def has_replayed_local_wal(self) -> bool:
        """True once the WAL that existed at startup is replayed.

        Until then, a running server's end of WAL is unknown.
        """
        return self._replayed is None or self._replayed >= self._local_wal_count

    @property
    def is_replaying(self) -> bool:
        """True while the startup process has WAL to replay, during which it starts and stops no walreceiver."""
        if self._replayed is None:
            return False
        return self.replay_paused or (self.directory is not None and self._replayed < self.directory.flushed_count)

    def slow_replay(self, replay_ms: float) -> None:
        """Set the replay time per record. With 0, the remaining WAL is replayed at once."""
        self.replay_ms = replay_ms
        if self.status is ServerStatus.STANDBY and self.directory is not None:
            self._replayed = self.replayed_count
            self._replay_scheduled = False
            self.schedule_replay()

    def pause_replay(self) -> None:
        if self.status is ServerStatus.STANDBY and self.directory is not None and not self.replay_paused:
            self.replay_paused = True
            self._replayed = self.replayed_count

    def resume_replay(self) -> None:
        if self.replay_paused:
            self.replay_paused = False
            self.schedule_replay()
            self.schedule(0, self._reconcile_walreceiver)

    def schedule_replay(self) -> None:
        behind = self._replayed is not None and not self.replay_paused
        if behind and not self._replay_scheduled:
            self._replay_scheduled = True
            self.schedule(self.replay_ms * self.slowdown_factor, self._replay)

    def _replay(self) -> None:
        self._replay_scheduled = False
        directory = self.directory
        if self._replayed is None or directory is None or self.replay_paused:
            return
        if self.replay_ms:
            self._replayed = min(self._replayed + 1, directory.flushed_count)
            if self._replayed < directory.flushed_count:
                self.schedule_replay()
        else:
            self._replayed = None
        self._reconcile_walreceiver()

    def promote(self, timeline: int) -> None:
        if not self.promoting:
            self.promoting = True
            self.replay_paused = False
            self.schedule_replay()
            self.schedule(self.random.uniform(20, 150) * self.slowdown_factor, self._finish_promotion, timeline)

    def _finish_promotion(self, timeline: int) -> None:
        directory = self.directory
        assert directory is not None
        if self.replayed_count < directory.flushed_count:
            self.schedule(_REPLAY_POLL_MS, self._finish_promotion, timeline)
            return
        if self.fails_at == "promotion":
            self.terminate()
            return
        self.stop_walreceiver()
        self.promoting = False
        self._replayed = None
        start = directory.end_lsn()
        first = SimulatedWalRecord(start, Lsn(start + 48), timeline, 0, self.loop.time())
        self.checks.on_promoted(self, timeline, first)
        directory.append(first)
        directory.flushed_count = len(directory.wal)  # the new timeline is flushed before recovery ends
        self.status = ServerStatus.PRIMARY
        if self.effective_sync_names is not None:
            self.sync_standbys_defined = self.effective_sync_names[0] > 0
        self.schedule_flush()

    def view(self) -> ServerView:
        """Return the state that the agent's poll observes."""
        directory = self.directory
        if directory is None or not directory.complete:
            return ABSENT_SERVER
        status = self.status
        if status is ServerStatus.STOPPED or status is ServerStatus.STARTING:
            return ServerView(status, promoted_externally=directory.has_foreign_wal)
        position = directory.flushed_position()
        standby = status is ServerStatus.STANDBY
        replayed = directory.wal[self.replayed_count - 1].end if standby else None
        if not self.has_replayed_local_wal:
            return ServerView(ServerStatus.STARTING, replay_lsn=replayed)
        if not standby:
            position = WalPosition(directory.timeline, position.lsn)  # the timeline changes before its WAL is flushed
        receiver = self.walreceiver
        return ServerView(
            status=status,
            position=position,
            replay_lsn=replayed,
            history=directory.history_before(position.timeline),
            upstream_host=f"{self.upstream.host}:{self.upstream.port}" if standby and self.upstream else None,
            has_walreceiver=receiver is not None,
            streaming=receiver is not None and receiver.streaming,
            synchronous_standby_names=format_names(self.sync_names),
            standby_names_applied=self.sync_standbys_defined == (self.sync_names[0] > 0)
            and all(s.sync_names == self.sync_names for s in self.walsenders),
            replicas=self._list_replicas() if self.walsenders else (),
        )

    def _list_replicas(self) -> tuple[Replica, ...]:
        replicas = []
        for sender in self.walsenders:
            if (member := Member.parse(sender.name)) is not None:
                flushed = sender.flushed_lsn or None
                state = "streaming" if sender.caught_up else "catchup"
                replicas.append(Replica(member, state, flushed, sender.name in sender.sync_names[1]))
        return tuple(replicas)

    def is_slot_available(self, slot: str) -> bool:
        """Return True if a node's replication slot exists and is not in use."""
        has_slot = self.directory is not None and slot in self.directory.slots
        return has_slot and all(sender.receiver.slot != slot for sender in self.walsenders)

    def can_stream_from(self, position: WalPosition) -> bool:
        """Return True if a standby whose WAL ends at `position` has not diverged from this server."""
        directory = self.directory
        if directory is None:
            return False
        local_position = directory.flushed_position()
        if position.timeline == local_position.timeline:
            return position.lsn <= local_position.lsn
        return is_on_history(position, local_position.timeline, directory.history_before(local_position.timeline))


class SimulatedWalSender:
    """Upstream end of a replication connection."""

    def __init__(self, server: SimulatedPostgres, receiver: SimulatedWalReceiver, name: str, sent: int) -> None:
        self.server = server
        self.receiver = receiver
        self.name = name
        self.sent_count = sent
        self.sync_names: SyncStandbyNames = (
            server.effective_sync_names if server.effective_sync_names is not None else server.sync_names
        )
        self.flushed_lsn = Lsn(0)
        self.caught_up = False
        self.reply_count = 0
        self.is_open = True
        server.walsender_count += 1
        self.pid = server.walsender_count
        loop = server.loop
        network = server.network
        standby_host = receiver.server.host
        self.to_standby = OrderedChannel(network, loop, server.host, standby_host)
        self.to_upstream = OrderedChannel(network, loop, standby_host, server.host)

    def send_pending(self) -> None:
        directory = self.server.directory
        if directory is None or self.sent_count >= directory.flushed_count:
            return
        records = directory.wal[self.sent_count : directory.flushed_count]
        self.sent_count = directory.flushed_count
        self.to_standby.send(self.receiver.on_wal_received, self, records)

    def on_feedback(self, flushed: Lsn) -> None:
        """Handle a flush report, which may arrive long after the standby changed its upstream."""
        if not self.is_open:
            return
        self.reply_count += 1
        self.flushed_lsn = max(self.flushed_lsn, flushed)
        directory = self.server.directory
        self.caught_up = self.caught_up or (directory is not None and self.sent_count >= directory.flushed_count)
        self.server.release_waiters(self)

    def on_disconnect(self) -> None:
        """Close the connection after all earlier feedback has been processed."""
        self.server.schedule(0, self.close)

    def reload_sync_names(self, names: SyncStandbyNames) -> None:
        self.sync_names = names

    def close(self, *, silently: bool = False) -> None:
        """Close the upstream end. With `silently`, the standby notices only after the replication timeout."""
        if self.is_open:
            self.is_open = False
            self.server.walsenders.remove(self)
            self.server.loop.schedule(
                REPLICATION_TIMEOUT_MS if silently else 0.0, self.to_standby.send, self.receiver.on_disconnect, self
            )


class SimulatedWalReceiver:
    """Standby end of a replication connection, including reconnection."""

    def __init__(self, server: SimulatedPostgres, upstream: SimulatedPostgres, name: str) -> None:
        self.server = server
        self.upstream = upstream
        self.name = name
        self.slot = REGION_SLOT_NODE if name == REGION_APPLICATION_NAME else server.host
        self.sender: SimulatedWalSender | None = None
        self.streaming = False
        self.is_open = True

    def connect(self) -> None:
        """Request streaming from the local end of WAL, retrying indefinitely.

        While replay is behind, the walreceiver exits instead; the startup process restarts it when it has caught up.
        """
        server = self.server
        if self.is_open and self.sender is None and server.is_replaying:
            server.stop_walreceiver()
        elif self.is_open and not self.streaming:
            server.network.send(server.host, self.upstream.host, self._on_connect_request)
            server.schedule(4 * RETRY_MS, self._on_connect_timeout)

    def _on_connect_timeout(self) -> None:
        if self.is_open and self.sender is None:
            self.connect()

    def _on_connect_request(self) -> None:
        upstream = self.upstream
        if not upstream.running:
            return  # refused; the connect timeout retries
        upstream.schedule(0, self._accept_connection)

    def _accept_connection(self) -> None:
        upstream = self.upstream
        directory = self.server.directory
        if not self.is_open or self.sender is not None or directory is None or upstream.directory is None:
            return
        if upstream.status not in (ServerStatus.PRIMARY, ServerStatus.STANDBY) or upstream.stopping:
            return
        if upstream.has_defect("senders") or any(map(self.server.has_defect, ("password", "slot", "held", "receiver"))):
            return
        if not upstream.is_slot_available(self.slot) or not directory.can_stream:
            return
        if not upstream.can_stream_from(directory.flushed_position()):
            self._accept_diverged_standby(upstream, directory)
            return
        count = len(directory.wal)
        upstream.checks.on_connected(upstream, self.server, count)
        self.sender = sender = SimulatedWalSender(upstream, self, self.name, min(count, len(upstream.directory.wal)))
        upstream.walsenders.append(sender)
        sender.to_standby.send(self._on_connected, sender)
        sender.send_pending()

    def _accept_diverged_standby(self, upstream: SimulatedPostgres, directory: SimulatedDataDirectory) -> None:
        """Briefly accept a standby whose WAL is ahead, as PostgreSQL does because streaming starts at a segment
        boundary.

        The standby reports its position before it is disconnected, and the walsender counts that as a confirmation.
        """
        assert upstream.directory is not None
        sender = SimulatedWalSender(upstream, self, self.name, len(upstream.directory.wal))
        upstream.walsenders.append(sender)
        sender.to_standby.send(self._on_rejected, sender, directory)

    def _on_rejected(self, sender: SimulatedWalSender, directory: SimulatedDataDirectory) -> None:
        if self.is_open:
            sender.to_upstream.send(self._deliver_feedback, sender, directory.flushed_position().lsn)
        sender.to_upstream.send(sender.on_disconnect)

    def _on_connected(self, sender: SimulatedWalSender) -> None:
        if self.is_open and self.sender is sender:
            self.server.schedule(0, self._start_streaming, sender)

    def _start_streaming(self, sender: SimulatedWalSender) -> None:
        if self.is_open and self.sender is sender:
            self.streaming = True
            self.server.last_receive_s = self.server.loop.time()
            self.send_feedback()

    def on_wal_received(self, sender: SimulatedWalSender, records: list[SimulatedWalRecord]) -> None:
        if self.is_open and self.sender is sender:
            self.server.schedule(0, self._write, sender, records)

    def _write(self, sender: SimulatedWalSender, records: list[SimulatedWalRecord]) -> None:
        server = self.server
        directory = self.server.directory
        if not self.is_open or self.sender is not sender or directory is None:
            return
        server.last_receive_s = server.loop.time()
        server.checks.on_wal_received(server, self.upstream, records)
        for record in records:
            directory.append(record)
        server.schedule_flush()

    def send_feedback(self) -> None:
        sender = self.sender
        directory = self.server.directory
        if self.streaming and sender is not None and directory is not None:
            sender.to_upstream.send(self._deliver_feedback, sender, directory.flushed_position().lsn)

    def _deliver_feedback(self, sender: SimulatedWalSender, flushed: Lsn) -> None:
        if sender.is_open:
            sender.server.schedule(0, sender.on_feedback, flushed)

    def on_disconnect(self, sender: SimulatedWalSender) -> None:
        """Handle the disconnect after all WAL that was sent before it."""
        self.server.schedule(0, self._handle_disconnect, sender)

    def _handle_disconnect(self, sender: SimulatedWalSender) -> None:
        if self.sender is sender and self.is_open:
            self.sender = None
            self.streaming = False
            self.server.schedule(RETRY_MS, self.connect)

    def close(self, *, silently: bool = False) -> None:
        if not self.is_open:
            return
        self.is_open = self.streaming = False
        if self.sender is not None:
            sender = self.sender
            self.server.loop.schedule(
                REPLICATION_TIMEOUT_MS if silently else 0.0, sender.to_upstream.send, sender.on_disconnect
            )

    def break_connection(self) -> None:
        """Break the connection so that only the standby notices. The walsender stays until its timeout."""
        sender = self.sender
        if sender is not None:
            self.on_disconnect(sender)
            self.server.loop.schedule(REPLICATION_TIMEOUT_MS, sender.close)

    def time_out(self) -> None:
        """Close both ends after the replication timeout."""
        sender = self.sender
        if sender is not None:
            self.on_disconnect(sender)
            sender.on_disconnect()
