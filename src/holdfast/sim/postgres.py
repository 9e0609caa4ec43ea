"""A model of one PostgreSQL server: what of it the protocol rests on, and the ways in which it surprises.

The log is a list of records that are flushed a moment after they are written. Commits wait for standbys as the manual
says ("Synchronous Replication"), with what `syncrep.c` adds: each walsender judges by the names that it has read
itself, a report releases waiters also when its sender follows somebody else by now, and emptying the names releases
everybody. A crash loses what was not flushed in part or in whole; a freeze delays everything and loses nothing.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from holdfast.model.cluster_state import Member
from holdfast.model.lsn import Lsn, WalPosition, is_on_history
from holdfast.model.server_view import ABSENT_SERVER, Replica, ServerStatus, ServerView, Upstream
from holdfast.sim.data_directory import SimulatedDataDirectory, SimulatedWalRecord
from holdfast.sim.replication import SimulatedWalReceiver, SimulatedWalSender
from holdfast.sim.standby_names import BARRIER, SyncStandbyNames, format_names

if TYPE_CHECKING:
    from holdfast.sim.invariants import InvariantChecker
    from holdfast.sim.loop import SimulatedLoop
    from holdfast.sim.network import SimulatedNetwork

RELOAD_MS = 8.0
CHECKPOINTER_BUSY_PROBABILITY = 0.1
"""How often it waits for the disk, up to ``CHECKPOINTER_MS``, when it should read its settings again."""
CHECKPOINTER_MS = 3000.0
_ADDRESS_PORT = 5432
_REPLAY_POLL_MS = 5.0


class SimulatedCommitResult(Enum):
    """What a client learns of its commit."""

    ACKNOWLEDGED = auto()
    UNKNOWN = auto()
    """The connection was lost, or the wait was cancelled (success with a warning)."""


class PendingCommit:
    """A commit under way."""

    __slots__ = ("index", "on_done", "record", "synchronous")

    def __init__(
        self,
        record: SimulatedWalRecord,
        index: int,
        synchronous: bool,
        on_done: Callable[[SimulatedCommitResult], None] | None,
    ) -> None:
        self.record = record
        self.index = index
        self.synchronous = synchronous
        """Whether it waits for standbys (``synchronous_commit = on``)."""
        self.on_done = on_done


class SimulatedPostgres:
    """The server of one host: a directory, and a process that comes and goes."""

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
        """STOPPED, STARTING, STANDBY or PRIMARY; what a freeze or a missing directory makes of it, `view` says."""
        self.stopping = False
        self.frozen = False
        self.process_generation = 0
        self.slowdown_factor = 1.0
        self.fails_at: str | None = None
        """The step at which the postmaster exits every time: ``start`` or ``promotion``."""
        """How many times slower than usual its disk and its replay are."""
        self.sync_names = BARRIER
        self.effective_sync_names: SyncStandbyNames | None = None
        """For variants that break a rule: what is in force while `names` is what is shown."""
        self.sync_standbys_defined = True
        """What the checkpointer has told backends: whether there are any names to wait for."""
        self.walsenders: list[SimulatedWalSender] = []
        self.unflushed_commits: list[PendingCommit] = []
        self.waiting_commits: list[PendingCommit] = []
        self.released_lsn = Lsn(0)
        self.walsender_count = 0
        """How many walsenders there have been; the number stands for a process id."""
        self.upstream: Upstream | None = None
        self.application_name = ""
        self.walreceiver: SimulatedWalReceiver | None = None
        self.replay_paused = False
        self.replay_ms = 0.0
        """How long one record takes to be replayed; 0: no time at all."""
        self.promoting = False
        self.last_receive_s = 0.0
        """When the walreceiver's last message came, or this life began."""
        self.lease_deadline: tuple[int, str] | None = None
        """Until when the guard lets the process live (ms), and whose lease that is."""
        self.exit_listeners: list[Callable[[], None]] = []
        """Called when the process ends."""
        self.servers: dict[str, SimulatedPostgres] = {}
        """All servers by host; the same mapping for everybody."""
        self._backlog: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self._flush_scheduled = False
        self._replayed: int | None = None
        """How many records have been replayed; None: all that have been flushed."""
        self._replay_scheduled = False
        self._local_wal_count = 0
        """How many records a standby has to replay before it asks for more."""

    # ---- the process ------------------------------------------------------------------------------------------

    @property
    def running(self) -> bool:
        """Whether there is a postmaster."""
        return self.status is not ServerStatus.STOPPED

    def schedule(self, delay_ms: float, callback: Callable[..., object], *args: object) -> None:
        """Do something in this life of the process; a freeze delays it, the end of the process prevents it."""
        self.loop.schedule(delay_ms, self._run, self.process_generation, callback, args)

    def _run(self, process_generation: int, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        if process_generation != self.process_generation:
            return
        if self.frozen:
            self._backlog.append((callback, args))
        else:
            callback(*args)

    def start(self, *, standby: bool) -> None:
        """The postmaster starts: closed by the barrier, following nobody."""
        directory = self.directory
        assert directory is not None
        self.process_generation += 1
        self.lease_deadline = None
        self.last_receive_s = self.loop.time()
        self.status = ServerStatus.STARTING
        self.frozen = self.stopping = self.promoting = self.replay_paused = False
        self.sync_names, self.sync_standbys_defined = BARRIER, True
        self.released_lsn = Lsn(0)
        self.effective_sync_names = None
        self.upstream = self.walreceiver = None
        self._flush_scheduled = self._replay_scheduled = False
        self.schedule(self.random.uniform(10, 60) * self.slowdown_factor, self._finish_startup, standby)

    def _finish_startup(self, standby: bool) -> None:
        directory = self.directory
        assert directory is not None
        if self.fails_at == "start":
            self.terminate()
            return
        directory.flushed_count = self._local_wal_count = len(directory.wal)
        if standby:
            self.status = ServerStatus.STANDBY
            # What it had replayed is on its pages, and a part of that it may have to do again.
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
        """The process ends; without ``clean`` as by SIGKILL, with ``power`` the whole machine goes down."""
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
        self._backlog.clear()
        commits, self.unflushed_commits, self.waiting_commits = self.unflushed_commits + self.waiting_commits, [], []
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
        """Stop every process of the server (SIGSTOP)."""
        self.frozen = self.running

    def thaw(self) -> None:
        """Let them go on: everything that came in meanwhile is handled now."""
        if self.frozen:
            self.frozen = False
            backlog, self._backlog = self._backlog, []
            for callback, args in backlog:
                self.schedule(0, callback, *args)

    def arm_lease_watchdog(self, deadline_ms: int, holder: str) -> None:
        """A guard of its own kills this process at that time, unless it is told of a later one."""
        self.lease_deadline = deadline_ms, holder
        self.loop.schedule(deadline_ms - self.loop.time() * 1000, self._check_lease_deadline, self.process_generation)

    def _check_lease_deadline(self, process_generation: int) -> None:
        if (
            process_generation == self.process_generation
            and self.lease_deadline is not None
            and round(self.loop.time() * 1000) >= self.lease_deadline[0]
        ):
            self.terminate()

    # ---- commits ----------------------------------------------------------------------------------------------

    def insert(
        self,
        write_id: int,
        *,
        synchronous: bool = False,
        on_done: Callable[[SimulatedCommitResult], None] | None = None,
    ) -> PendingCommit:
        """Write a commit record of a primary; ``done`` is called when the client would be answered."""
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
        """What is written by then reaches the disk."""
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
        """Whether a session here sees a write: its commit has ended, waiting included, and it has been replayed."""
        directory = self.directory
        count = directory.writes.get(write_id) if directory is not None else None
        if directory is None or count is None or count > self.replayed_count:
            return False
        return not any(
            commit.record.write_id == write_id for commit in (*self.unflushed_commits, *self.waiting_commits)
        )

    def cancel(self, commit: PendingCommit) -> None:
        """The client cancels: success with a warning, the row visible and nowhere else."""
        if commit in self.waiting_commits and not self.frozen:
            self.waiting_commits.remove(commit)
            if commit.on_done is not None:
                commit.on_done(SimulatedCommitResult.UNKNOWN)

    def terminate_sessions(self) -> None:
        """As a fast shutdown does: waits are given up, and their clients do not learn what happened."""
        self.stopping = True
        commits, self.waiting_commits = self.waiting_commits, []
        for commit in commits:
            if commit.on_done is not None:
                commit.on_done(SimulatedCommitResult.UNKNOWN)

    def release_waiters(self, sender: SimulatedWalSender) -> None:
        """A report came in: release whom the quorum has confirmed, by the names that this walsender knows.

        PostgreSQL counts connections, also two of the same name.
        """
        k, names = sender.sync_names
        if not self.waiting_commits or k == 0 or sender.name not in names:
            return
        flushed = sorted((s.flushed_lsn for s in self.walsenders if s.name in names and s.flushed_lsn), reverse=True)
        if len(flushed) < k:
            return
        self.released_lsn = max(self.released_lsn, flushed[k - 1])
        waiting, self.waiting_commits = self.waiting_commits, []
        for commit in waiting:
            if commit.record.end <= self.released_lsn:
                self._acknowledge(commit)
            else:
                self.waiting_commits.append(commit)

    def reload(self, names: SyncStandbyNames) -> None:
        """New names: the checkpointer and every walsender take them when they get round to it."""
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
            return  # the checkpointer reads what is there when it comes to it
        self.sync_standbys_defined = names[0] > 0
        if not self.sync_standbys_defined:
            waiting, self.waiting_commits = self.waiting_commits, []
            for commit in waiting:
                self._acknowledge(commit)

    # ---- following and leading --------------------------------------------------------------------------------

    def follow(self, upstream: Upstream | None, name: str) -> None:
        """New ``primary_conninfo``; the startup process sees to the walreceiver once it has replayed what there is."""
        self.upstream, self.application_name = upstream, name
        self.schedule(self.random.uniform(1, 6), self._reconcile_walreceiver)

    def _reconcile_walreceiver(self) -> None:
        if self.status is not ServerStatus.STANDBY or self.is_replaying or self.promoting:
            return
        desired = (self.upstream.node if self.upstream else None, self.application_name)
        if self.walreceiver is not None and (self.walreceiver.upstream.host, self.walreceiver.name) == desired:
            return
        self.stop_walreceiver()
        if self.upstream is not None:
            self.walreceiver = SimulatedWalReceiver(self, self.servers[self.upstream.node], self.application_name)
            self.walreceiver.connect()

    def stop_walreceiver(self) -> None:
        """The walreceiver gets SIGTERM."""
        if self.walreceiver is not None:
            self.walreceiver.close()
            self.walreceiver = None

    # ---- replay -----------------------------------------------------------------------------------------------

    @property
    def replayed_count(self) -> int:
        """How many records of the log sessions see: on a standby, those that are replayed."""
        directory = self.directory
        assert directory is not None
        if self._replayed is not None:
            return self._replayed
        return directory.flushed_count if self.status is ServerStatus.STANDBY else len(directory.wal)

    @property
    def has_replayed_local_wal(self) -> bool:
        """Whether the startup process has come to the end of what was there when it began: only then it asks for more.

        Before that, nobody can ask a running server where its log ends.
        """
        return self._replayed is None or self._replayed >= self._local_wal_count

    @property
    def is_replaying(self) -> bool:
        """Whether the startup process has log left to replay: before that, it starts and ends no walreceiver."""
        if self._replayed is None:
            return False
        return self.replay_paused or (self.directory is not None and self._replayed < self.directory.flushed_count)

    def slow_replay(self, replay_ms: float) -> None:
        """Each record takes so long to be replayed from now on; 0: what is left is replayed at once."""
        self.replay_ms = replay_ms
        if self.status is ServerStatus.STANDBY and self.directory is not None:
            self._replayed = self.replayed_count
            self._replay_scheduled = False
            self.schedule_replay()

    def pause_replay(self) -> None:
        """Somebody pauses replay on a standby."""
        if self.status is ServerStatus.STANDBY and self.directory is not None and not self.replay_paused:
            self.replay_paused = True
            self._replayed = self.replayed_count

    def resume_replay(self) -> None:
        """Replay goes on, and with it what waited for the startup process."""
        if self.replay_paused:
            self.replay_paused = False
            self.schedule_replay()
            self.schedule(0, self._reconcile_walreceiver)

    def schedule_replay(self) -> None:
        """The next record is replayed when its time has come, unless replay is paused."""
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

    # ---- promotion --------------------------------------------------------------------------------------------

    def promote(self, timeline: int) -> None:
        """Leave recovery on a new timeline."""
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
        self.promoting, self._replayed = False, None
        start = directory.end_lsn()
        first = SimulatedWalRecord(start, Lsn(start + 48), timeline, 0, self.loop.time())
        self.checks.on_promoted(self, timeline, first)
        directory.append(first)
        directory.flushed_count = len(
            directory.wal
        )  # the record of the new timeline is on the disk before recovery ends
        self.status = ServerStatus.PRIMARY
        if self.effective_sync_names is not None:
            self.sync_standbys_defined = self.effective_sync_names[0] > 0
        self.schedule_flush()

    # ---- looking ----------------------------------------------------------------------------------------------

    def view(self) -> ServerView:
        """What the agent's look says."""
        directory = self.directory
        if directory is None or not directory.complete:
            return ABSENT_SERVER
        status = self.status
        if status is ServerStatus.STOPPED or status is ServerStatus.STARTING:
            return ServerView(status)
        position = directory.flushed_position()
        standby = status is ServerStatus.STANDBY
        replayed = directory.wal[self.replayed_count - 1].end if standby else None
        if not self.has_replayed_local_wal:
            return ServerView(ServerStatus.STARTING, replay_lsn=replayed)
        if not standby:
            position = WalPosition(directory.timeline, position.lsn)  # a primary's timeline is new before its log is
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
            member = Member.parse(sender.name)
            if member is not None:
                flushed = sender.flushed_lsn or None
                state = "streaming" if sender.caught_up else "catchup"
                replicas.append(Replica(member, state, flushed, sender.name in sender.sync_names[1]))
        return tuple(replicas)

    def is_slot_available(self, host: str) -> bool:
        """Whether a host's slot is there, and no connection holds it."""
        has_slot = self.directory is not None and host in self.directory.slots
        return has_slot and all(sender.receiver.server.host != host for sender in self.walsenders)

    def can_stream_from(self, position: WalPosition) -> bool:
        """Whether a standby whose log ends there can stream from here."""
        directory = self.directory
        if directory is None:
            return False
        local_position = directory.flushed_position()
        if position.timeline == local_position.timeline:
            return position.lsn <= local_position.lsn
        return is_on_history(position, local_position.timeline, directory.history_before(local_position.timeline))
