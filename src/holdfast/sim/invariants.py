"""What must hold at every step, whatever fails; the first breach ends a run."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING

from holdfast.ha.quorum import has_enough_participants
from holdfast.model.cluster_state import ClusterState, EpochPhase, Member
from holdfast.sim.data_directory import SimulatedDataDirectory, SimulatedWalRecord

if TYPE_CHECKING:
    from holdfast.sim.loop import SimulatedLoop
    from holdfast.sim.postgres import SimulatedPostgres

WRITE_LOST = "acknowledged-write-lost"
WRITE_NOT_ON_QUORUM = "acknowledged-write-not-on-quorum"
SPLIT_BRAIN = "two-configurations-acknowledge"
PREMATURE_ACK = "premature-acknowledgement"
PROMISED_EPOCH_VIOLATED = "promised-epoch-violated"
REQUIRED_WAL_DISCARDED = "required-wal-discarded"
NOT_MONOTONIC = "not-monotonic"
WAL_DIVERGED = "wal-diverged"
STALE_READ = "stale-read"
FUTILE_ELECTION = "futile-election"
LIVENESS = "no-recovery"
BLOCKER_NOT_REPORTED = "blocker-not-reported"
LIVELOCK = "simulation-livelock"
AGENT_CRASHED = "agent-crashed"

PROPERTIES = {
    WRITE_LOST: "whoever is chosen, and whoever serves, has every acknowledged write",
    WRITE_NOT_ON_QUORUM: "every acknowledged write is on k of the members that the register names",
    SPLIT_BRAIN: "no configuration acknowledges a write that was begun after a later one serves",
    PREMATURE_ACK: "nothing is acknowledged in an epoch that has not been committed",
    PROMISED_EPOCH_VIOLATED: "a node that joined an epoch never streams from the leader of a lower one",
    REQUIRED_WAL_DISCARDED: "no node gives up a log without which nobody could be recruited",
    NOT_MONOTONIC: "epochs, timelines, promises and the register only move forward",
    WAL_DIVERGED: "a standby's log is a prefix of the log that it streams",
    STALE_READ: "a read through a proxy sees what was acknowledged before it began",
    FUTILE_ELECTION: "an epoch is opened only if it could have been recruited a moment ago",
    LIVENESS: "once faults end, the cluster serves and everybody is back within a bound, if what is left suffices",
    BLOCKER_NOT_REPORTED: "a cluster that cannot go on says why: who is missing for it, no more and no less, and what to do",
    LIVELOCK: "time passes",
    AGENT_CRASHED: "no agent ends of a bug",
}
"""Every property that is checked, by the name that a violation has."""

_MAX_REPORT_AGE_S = 4.0
"""How old the answers may be that an epoch is opened upon."""

_MAX_REQUEST_DELAY_S = 8.0
"""How long what opens an epoch may be on its way to the store: longer than a cut keeps it back."""


class InvariantViolation(Exception):
    """A property does not hold; the first word names it."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(f"{kind}: {message}")
        self.kind = kind
        self.message = message


class InvariantChecker:
    """Sees every acknowledgement, every register, every promise and every record that is streamed."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self._loop = loop
        self.servers: Mapping[str, SimulatedPostgres] = {}
        self.acknowledged_writes: list[SimulatedWalRecord] = []
        self.last_acknowledged_start_s = -1.0
        """When the write that was acknowledged last was begun."""
        self.async_acknowledged_count = 0
        """Writes acknowledged while policy let commits be local: a failover may lose the last of them."""
        self.cluster_state: ClusterState | None = None
        self.is_state_stale = False
        """Whether the store was put back, and nobody has swapped the register since."""
        self._restored_at_s = -1.0
        self.restored = False
        self.serving_since_s: dict[int, float] = {}
        self._newest_epoch = 0
        self._joined_epochs: dict[str, int] = {}
        self._promised_epochs: dict[str, int] = {}
        self._timelines: dict[int, tuple[str, SimulatedWalRecord]] = {}
        self._writes_of_lost_members: dict[Member, set[int]] = {}
        self._eligible_history: deque[tuple[float, frozenset[Member]]] = deque()
        self.eligible_members: Callable[[], frozenset[Member]] = frozenset
        """Who could join an epoch now, in truth: what a pre-vote tries to find out."""
        self.existing_members: Callable[[], frozenset[Member]] = frozenset
        """The directories that there are, also where nothing runs now."""
        self.async_allowed: Callable[[], bool] = lambda: False
        """Whether policy lets a primary acknowledge alone."""

    # ---- servers ----------------------------------------------------------------------------------------------

    def on_acknowledged(self, server: SimulatedPostgres, record: SimulatedWalRecord) -> None:
        """A server tells a client that its write is safe."""
        self.last_acknowledged_start_s = record.started_s
        newest = max(self.serving_since_s, default=0)
        if newest > record.timeline and record.started_s > self.serving_since_s[newest]:
            raise InvariantViolation(
                SPLIT_BRAIN,
                f"{server.host} acknowledges write {record.write_id}, begun in epoch {record.timeline}, while epoch "
                f"{newest} serves",
            )
        if (
            not server.sync_standbys_defined
            and self.cluster_state is not None
            and self.cluster_state.committed.quorum.num_sync == 0
        ):
            self.async_acknowledged_count += 1
            return  # by policy it may be on this server only
        self.acknowledged_writes.append(record)
        if record.timeline not in self.serving_since_s:
            raise InvariantViolation(
                PREMATURE_ACK,
                f"{server.host} acknowledges write {record.write_id} in epoch {record.timeline}, which never served",
            )
        self._check_durability(
            [record], f"{server.host} acknowledges write {record.write_id} of epoch {record.timeline}"
        )

    def _check_durability(self, records: Iterable[SimulatedWalRecord], context: str) -> None:
        """Acknowledged writes are where they must be, by the register as it is now."""
        cluster_state = self.cluster_state
        if cluster_state is None or self.is_state_stale:
            return
        leader_directory = self.find_leader_directory()
        quorum = cluster_state.committed.quorum
        members = [self._get_durable_writes(member) for member in sorted(quorum.members)]
        for record in records:
            if leader_directory is not None and record.write_id not in leader_directory.writes:
                leader = cluster_state.candidate or cluster_state.committed.leader
                raise InvariantViolation(
                    WRITE_LOST,
                    f"{context}, and {leader.node}, {cluster_state.phase.value} in epoch {cluster_state.epoch}, lacks {record}",
                )
            missing_count = sum(record.write_id not in writes for writes in members)
            if missing_count > len(quorum.members) - quorum.num_sync:
                raise InvariantViolation(
                    WRITE_NOT_ON_QUORUM, f"{context}, and {missing_count} members of {quorum} lack {record}"
                )

    def on_promoted(self, server: SimulatedPostgres, timeline: int, first: SimulatedWalRecord) -> None:
        """A server begins a timeline with this record."""
        previous = self._timelines.get(timeline)
        if previous is not None:
            raise InvariantViolation(
                NOT_MONOTONIC, f"{server.host} begins timeline {timeline}, which {previous[0]} has begun before"
            )
        self._timelines[timeline] = server.host, first

    def on_unflushed_records_lost(self, records: Iterable[SimulatedWalRecord]) -> None:
        """A server's end took these before they reached a disk: nobody was sent them, and nobody ever will be."""
        for record in records:
            first_record = self._timelines.get(record.timeline)
            if first_record is not None and first_record[1] is record:
                del self._timelines[record.timeline]

    def on_connected(self, upstream: SimulatedPostgres, standby: SimulatedPostgres, count: int) -> None:
        """A standby, with ``count`` records, begins to stream."""
        upstream_directory, standby_directory = upstream.directory, standby.directory
        if upstream_directory is None or standby_directory is None:
            return
        if (
            count <= len(upstream_directory.wal)
            and upstream_directory.wal[count - 1] is not standby_directory.wal[count - 1]
        ):
            raise InvariantViolation(
                WAL_DIVERGED, f"{standby.host} streams from {upstream.host} with a log that is not a prefix"
            )

    def on_wal_received(
        self, standby: SimulatedPostgres, upstream: SimulatedPostgres, records: list[SimulatedWalRecord]
    ) -> None:
        """A standby writes what it was sent."""
        directory = standby.directory
        if directory is not None and records[0].start != directory.end_lsn():
            raise InvariantViolation(
                WAL_DIVERGED, f"{standby.host} is sent {records[0].start} after {directory.end_lsn()}"
            )
        promised = self._joined_epochs.get(standby.host, 0)
        upstream_timeline = upstream.directory.timeline if upstream.directory is not None else 0
        candidate = self.cluster_state.candidate if self.cluster_state is not None else None
        if candidate is not None and candidate.node == upstream.host:
            return  # its log is the one to follow, whatever it has to do before it leads
        if (
            upstream_timeline < promised
            and records[-1].timeline == upstream_timeline
            and self._timelines.get(upstream_timeline, (None,))[0] == upstream.host
        ):
            raise InvariantViolation(
                PROMISED_EPOCH_VIOLATED,
                f"{standby.host} joined epoch {promised}, and streams from {upstream.host}, which leads {upstream_timeline}",
            )

    def find_directory(self, member: Member) -> SimulatedDataDirectory | None:
        """A member's directory; None if it is gone."""
        server = self.servers.get(member.node)
        directory = server.directory if server is not None else None
        if directory is None or not directory.complete or directory.incarnation != member.incarnation:
            return None
        return directory

    def _get_durable_writes(self, member: Member) -> set[int]:
        """What a member's directory holds, or held when it was lost."""
        directory = self.find_directory(member)
        return directory.durable_writes() if directory is not None else self._writes_of_lost_members.get(member, set())

    def on_directory_lost(self, host: str, directory: SimulatedDataDirectory | None) -> None:
        """A directory goes, or is about to be made over: what it held, others may have been told."""
        if directory is not None and directory.incarnation is not None:
            self._writes_of_lost_members[Member(host, directory.incarnation)] = directory.durable_writes()

    def on_wal_discarded(self, host: str, directory: SimulatedDataDirectory | None) -> None:
        """A node is about to make its directory over, of its own will."""
        cluster_state = self.cluster_state
        if (
            cluster_state is not None
            and not self.is_state_stale
            and directory is not None
            and directory.incarnation is not None
        ):
            member, existing = Member(host, directory.incarnation), self.existing_members()
            if has_enough_participants(cluster_state.committed, existing) and not has_enough_participants(
                cluster_state.committed, existing - {member}
            ):
                raise InvariantViolation(
                    REQUIRED_WAL_DISCARDED, f"{host} gives up {member}, and nobody can be recruited without it"
                )
        self.on_directory_lost(host, directory)

    def find_leader_directory(self) -> SimulatedDataDirectory | None:
        """The directory of the leader or the candidate; None while nobody is, or it is gone."""
        cluster_state = self.cluster_state
        if cluster_state is None:
            return None
        leader = cluster_state.candidate if cluster_state.phase is EpochPhase.PROMOTING else cluster_state.leader
        return None if leader is None else self.find_directory(leader)

    # ---- agents and store -------------------------------------------------------------------------------------

    def on_epoch_promised(self, host: str, epoch: int) -> None:
        """An agent makes its promise durable."""
        if epoch < self._promised_epochs.get(host, 0):
            raise InvariantViolation(
                NOT_MONOTONIC, f"{host} lowers its promise from {self._promised_epochs[host]} to {epoch}"
            )
        self._promised_epochs[host] = epoch

    def on_election_joined(self, host: str, epoch: int) -> None:
        """A node has joined an epoch, so that others count on it."""
        self._joined_epochs[host] = max(epoch, self._joined_epochs.get(host, 0))

    def on_disk_lost(self, host: str) -> None:
        """Nothing is left of what a host promised."""
        self._promised_epochs.pop(host, None)
        self._joined_epochs.pop(host, None)

    def sample(self) -> None:
        """Remember who could join an epoch now."""
        now_s = self._loop.time()
        self._eligible_history.append((now_s, self.eligible_members()))
        while self._eligible_history[0][0] < now_s - _MAX_REPORT_AGE_S - _MAX_REQUEST_DELAY_S:
            self._eligible_history.popleft()

    def on_dcs_restored(self, cluster_state: ClusterState | None) -> None:
        """The store was restored from a backup."""
        self.restored = True
        self._restored_at_s = self._loop.time()
        self.is_state_stale = self.is_state_stale or cluster_state != self.cluster_state

    def on_cluster_state_changed(self, new: ClusterState, sent_s: float) -> None:
        """The register is swapped, as somebody has asked for at ``sent_s``."""
        old, phases = self.cluster_state, (EpochPhase.ELECTING, EpochPhase.PROMOTING, EpochPhase.SERVING)
        is_behind = new.epoch < self._newest_epoch or max(self.serving_since_s, default=0) > new.committed.epoch
        regressed = old is not None and new.epoch == old.epoch and phases.index(new.phase) < phases.index(old.phase)
        if sent_s < self._restored_at_s and self.is_state_stale and (is_behind or regressed):
            return  # asked for before the store was put back to where it fits again, and late: it stays older
        self.cluster_state = new
        self.is_state_stale = False
        if is_behind:
            raise InvariantViolation(NOT_MONOTONIC, f"the register says epoch {new.epoch} after {self._newest_epoch}")
        if old is not None and regressed:
            raise InvariantViolation(
                NOT_MONOTONIC, f"epoch {new.epoch} goes from {old.phase.value} back to {new.phase.value}"
            )
        if old is not None and new.epoch > old.epoch:
            self._check_election_feasible(new, sent_s)
        self._newest_epoch = new.epoch
        if new.phase is EpochPhase.SERVING:
            self.serving_since_s.setdefault(new.epoch, self._loop.time())
        self._check_durability(self.acknowledged_writes, f"epoch {new.epoch} is {new.phase.value}")

    def _check_election_feasible(self, new: ClusterState, sent_s: float) -> None:
        committed = new.committed
        self.sample()
        sampled = self._loop.time() >= _MAX_REPORT_AGE_S / 2
        async_allowed = self.async_allowed()
        any_member_suffices, min_members = (
            async_allowed and committed.quorum.num_sync == 0,
            1 if async_allowed else 2,
        )  # anybody: who is near enough

        def could(eligible: frozenset[Member]) -> bool:
            return (any_member_suffices or has_enough_participants(committed, eligible)) and len(
                eligible
            ) >= min_members

        known = [eligible for seen_s, eligible in self._eligible_history if seen_s >= sent_s - _MAX_REPORT_AGE_S]
        if sampled and not any(could(eligible) for eligible in known):
            raise InvariantViolation(
                FUTILE_ELECTION, f"epoch {new.epoch} is opened, and nobody could have recruited it"
            )
