"""Invariants that are checked at every step of a simulation. The first violation ends the run."""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from holdfast.core.model.cluster_state import ClusterState, EpochPhase, Member
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.quorum import has_enough_participants
from holdfast_lab.sim.data_directory import SimulatedDataDirectory, SimulatedWalRecord
from holdfast_lab.sim.loop import SimulatedLoop

WRITE_LOST = "acknowledged-write-lost"
WRITE_NOT_ON_QUORUM = "acknowledged-write-not-on-quorum"
WRITE_IN_ONE_ZONE = "acknowledged-write-in-one-zone"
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
NON_MEMBER_USED = "non-member-used"
FORBIDDEN_REPAIR = "forbidden-repair"
HARMFUL_REPAIR = "harmful-repair"

PROPERTIES = {
    WRITE_LOST: "the candidate and the primary have every acknowledged write",
    WRITE_NOT_ON_QUORUM: "every acknowledged write is on num_sync of the standbys named in the cluster state",
    WRITE_IN_ONE_ZONE: "under strict durability with zones, every acknowledged write is in two zones",
    SPLIT_BRAIN: "no primary acknowledges a write that began after a later epoch started serving",
    PREMATURE_ACK: "no write is acknowledged in an epoch that has not been committed",
    PROMISED_EPOCH_VIOLATED: "a node that joined an epoch never streams from the leader of an earlier one",
    REQUIRED_WAL_DISCARDED: "no node discards WAL that an election would require",
    NOT_MONOTONIC: "epochs, timelines, promised epochs and the cluster state only move forward",
    WAL_DIVERGED: "a standby's WAL is a prefix of its upstream's WAL",
    STALE_READ: "a read through a proxy sees every write that was acknowledged before it began",
    FUTILE_ELECTION: "an election starts only if enough participants were recently available",
    LIVENESS: "after the last fault, the cluster becomes healthy within a time limit if enough nodes remain",
    BLOCKER_NOT_REPORTED: "a cluster that cannot recover reports exactly which nodes are missing and what to do",
    LIVELOCK: "simulated time advances",
    NON_MEMBER_USED: "only voters join elections, are promoted and are in the quorum",
    FORBIDDEN_REPAIR: "one node at a time is repaired, only if that can help, and never while paused",
    HARMFUL_REPAIR: "however a repair ends, the cluster tolerates as many failures as before, and keeps readable data",
    AGENT_CRASHED: "no agent exits with an unexpected exception",
}
"""Description of each invariant, by violation kind."""

_MAX_REPORT_AGE_S = 4.0
"""Maximum age of the peer reports on which an agent may start an election."""

_MAX_REQUEST_DELAY_S = 8.0
"""Maximum delay of the DCS request that starts an election. It exceeds the duration of any partition."""


class ObservedServer(Protocol):
    """The state of a simulated server that the checker reads."""

    host: str
    directory: SimulatedDataDirectory | None
    sync_standbys_defined: bool
    status: ServerStatus


class InvariantViolation(Exception):
    """Violation of an invariant. `kind` is a key of `PROPERTIES`."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(f"{kind}: {message}")
        self.kind = kind
        self.message = message


class InvariantChecker:
    """Observer of all acknowledgments, cluster state changes, promised epochs and streamed WAL records."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self._loop = loop
        self.servers: Mapping[str, ObservedServer] = {}
        self.acknowledged_writes: list[SimulatedWalRecord] = []
        self.last_acknowledged_start_s = -1.0
        self.cluster_state: ClusterState | None = None
        self.is_state_stale = False
        """True from a DCS restore until the cluster state is next updated."""
        self._restored_at_s = -1.0
        self.restored = False
        self.serving_since_s: dict[int, float] = {}
        self._newest_epoch = 0
        self._joined_epochs: dict[str, int] = {}
        self._promised_epochs: dict[str, int] = {}
        self._timelines: dict[int, tuple[str, SimulatedWalRecord]] = {}
        self._writes_of_lost_members: dict[Member, set[int]] = {}
        self._rolled_back_hosts: set[str] = set()
        self._eligible_history: deque[tuple[float, frozenset[Member]]] = deque()
        self.eligible_members: Callable[[], frozenset[Member]] = frozenset
        """Members that could really join an election now, which a pre-vote tries to estimate."""
        self.existing_members: Callable[[], frozenset[Member]] = frozenset
        """Members whose data directory exists, even if the host is down."""
        self.async_allowed: Callable[[], bool] = lambda: False
        self.zones: Mapping[str, str] = {}
        self._are_zones_in_effect = False

    def on_acknowledged(self, server: ObservedServer, record: SimulatedWalRecord) -> None:
        self.last_acknowledged_start_s = record.started_s
        newest = max(self.serving_since_s, default=0)
        if newest > record.timeline and record.started_s > self.serving_since_s[newest]:
            raise InvariantViolation(
                SPLIT_BRAIN,
                f"{server.host} acknowledges write {record.write_id}, begun in epoch {record.timeline}, while epoch "
                f"{newest} is serving",
            )
        state = self.cluster_state
        if self.zones and state is not None:
            self._check_zones(state, server.host, record)
        may_be_lost = state is not None and state.committed.quorum.num_sync == 0 and not state.has_sole_copy
        if not server.sync_standbys_defined and may_be_lost:
            return  # the policy allows this write to be lost
        self.acknowledged_writes.append(record)
        if record.timeline not in self.serving_since_s:
            raise InvariantViolation(
                PREMATURE_ACK,
                f"{server.host} acknowledges write {record.write_id} in epoch {record.timeline}, which never served",
            )
        self._check_durability(
            [record], f"{server.host} acknowledges write {record.write_id} of epoch {record.timeline}"
        )

    def _check_zones(self, state: ClusterState, primary: str, record: SimulatedWalRecord) -> None:
        """Check that a write has left the primary's zone, from the first quorum that was chosen for the zones."""
        zone = self.zones[primary]
        quorum = state.committed.quorum
        outside = [member for member in quorum.members if self.zones[member.node] != zone]
        self._are_zones_in_effect |= quorum.num_sync > 0 and len(outside) == len(quorum.members)
        self._are_zones_in_effect &= not self.async_allowed() and not self.restored
        if self._are_zones_in_effect and not any(record.write_id in self._get_durable_writes(m) for m in outside):
            raise InvariantViolation(WRITE_IN_ONE_ZONE, f"{primary} acknowledges {record}, which only zone {zone} has")

    def _check_durability(self, records: Iterable[SimulatedWalRecord], context: str) -> None:
        """Check that acknowledged writes are on the leader and the quorum named in the current cluster state."""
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
                    f"{context}, but {leader.node} ({cluster_state.phase.value} in epoch {cluster_state.epoch}) "
                    f"lacks {record}",
                )
            missing_count = sum(record.write_id not in writes for writes in members)
            if missing_count > len(quorum.members) - quorum.num_sync:
                raise InvariantViolation(
                    WRITE_NOT_ON_QUORUM, f"{context}, but {missing_count} members of {quorum} lack {record}"
                )

    def on_promoted(self, server: ObservedServer, timeline: int, first: SimulatedWalRecord) -> None:
        if (previous := self._timelines.get(timeline)) is not None:
            raise InvariantViolation(
                NOT_MONOTONIC, f"{server.host} begins timeline {timeline}, which {previous[0]} already began"
            )
        self._timelines[timeline] = server.host, first

    def on_unflushed_records_lost(self, records: Iterable[SimulatedWalRecord]) -> None:
        """Forget timelines whose first record was lost in a crash before it was flushed or sent."""
        for record in records:
            first_record = self._timelines.get(record.timeline)
            if first_record is not None and first_record[1] is record:
                del self._timelines[record.timeline]

    def on_connected(self, upstream: ObservedServer, standby: ObservedServer, count: int) -> None:
        """Check a standby that starts streaming with `count` records."""
        upstream_directory = upstream.directory
        standby_directory = standby.directory
        if upstream_directory is None or standby_directory is None:
            return
        if (
            count <= len(upstream_directory.wal)
            and upstream_directory.wal[count - 1] is not standby_directory.wal[count - 1]
        ):
            raise InvariantViolation(
                WAL_DIVERGED, f"{standby.host} streams from {upstream.host} although its WAL has diverged"
            )

    def on_wal_received(
        self, standby: ObservedServer, upstream: ObservedServer, records: list[SimulatedWalRecord]
    ) -> None:
        directory = standby.directory
        if directory is not None and records[0].start != directory.end_lsn():
            raise InvariantViolation(
                WAL_DIVERGED, f"{standby.host} is sent {records[0].start} after {directory.end_lsn()}"
            )
        promised = self._joined_epochs.get(standby.host, 0)
        upstream_timeline = upstream.directory.timeline if upstream.directory is not None else 0
        candidate = self.cluster_state.candidate if self.cluster_state is not None else None
        if candidate is not None and candidate.node == upstream.host:
            return  # standbys may follow the candidate before its promotion
        if (
            upstream_timeline < promised
            and records[-1].timeline == upstream_timeline
            and self._timelines.get(upstream_timeline, (None,))[0] == upstream.host
        ):
            raise InvariantViolation(
                PROMISED_EPOCH_VIOLATED,
                f"{standby.host} joined epoch {promised}, but streams from {upstream.host}, "
                f"the leader of epoch {upstream_timeline}",
            )

    def find_directory(self, member: Member) -> SimulatedDataDirectory | None:
        server = self.servers.get(member.node)
        directory = server.directory if server is not None else None
        if directory is None or not directory.complete or directory.incarnation != member.incarnation:
            return None
        return directory

    def _get_durable_writes(self, member: Member) -> set[int]:
        """Return the writes that a member has flushed, or had flushed when its directory was lost."""
        directory = self.find_directory(member)
        lost = self._writes_of_lost_members.get(member, set())
        if directory is None:
            return lost
        return directory.durable_writes() | (lost if member.node in self._rolled_back_hosts else set())

    def on_directory_lost(self, host: str, directory: SimulatedDataDirectory | None) -> None:
        """Remember a directory's writes before it is removed, since they may have counted toward a quorum."""
        if directory is not None and directory.incarnation is not None:
            member = Member(host, directory.incarnation)
            self._writes_of_lost_members.setdefault(member, set()).update(directory.durable_writes())

    def on_rolled_back(self, host: str, replaced: SimulatedDataDirectory | None) -> None:
        """Note that a snapshot has replaced a directory, and give up the writes that no synchronous copy is left of."""
        self.on_directory_lost(host, replaced)
        self._rolled_back_hosts.add(host)
        if self.cluster_state is None:
            return
        committed = self.cluster_state.committed
        standbys = committed.quorum.members if committed.quorum.num_sync else ()
        copies = [d for member in (committed.leader, *standbys) if (d := self.find_directory(member)) is not None]
        self.acknowledged_writes[:] = [
            record for record in self.acknowledged_writes if any(record.write_id in d.writes for d in copies)
        ]

    def on_wal_discarded(self, host: str, directory: SimulatedDataDirectory | None) -> None:
        """Check that a node may rewind or reinitialize its directory."""
        cluster_state = self.cluster_state
        if (
            cluster_state is not None
            and not self.is_state_stale
            and directory is not None
            and directory.incarnation is not None
        ):
            member = Member(host, directory.incarnation)
            existing = self.existing_members()
            if has_enough_participants(cluster_state.committed, existing) and not has_enough_participants(
                cluster_state.committed, existing - {member}
            ):
                raise InvariantViolation(
                    REQUIRED_WAL_DISCARDED, f"{host} discards the WAL of {member}, which any election would require"
                )
        self.on_directory_lost(host, directory)

    def find_leader_directory(self) -> SimulatedDataDirectory | None:
        """Return the directory of the leader or candidate, or None if there is none or it was lost."""
        cluster_state = self.cluster_state
        if cluster_state is None:
            return None
        leader = cluster_state.candidate if cluster_state.phase is EpochPhase.PROMOTING else cluster_state.leader
        if leader is None:
            return None
        if leader.node in self._rolled_back_hosts and self.servers[leader.node].status is not ServerStatus.PRIMARY:
            return None  # the cluster state can still name it, but it must not start as a primary without the writes
        return self.find_directory(leader)

    def on_epoch_promised(self, host: str, epoch: int) -> None:
        if epoch < self._promised_epochs.get(host, 0):
            raise InvariantViolation(
                NOT_MONOTONIC, f"{host} lowers its promised epoch from {self._promised_epochs[host]} to {epoch}"
            )
        self._promised_epochs[host] = epoch

    def on_election_joined(self, host: str, epoch: int) -> None:
        state = self.cluster_state
        if state is not None and not self.restored and epoch > state.committed.epoch and host not in state.voters:
            raise InvariantViolation(NON_MEMBER_USED, f"{host} joins the election of epoch {epoch}, but is not a voter")
        self._joined_epochs[host] = max(epoch, self._joined_epochs.get(host, 0))

    def on_disk_lost(self, host: str) -> None:
        self._promised_epochs.pop(host, None)
        self._joined_epochs.pop(host, None)

    def sample(self) -> None:
        """Record which members could join an election now, and check a primary that may have lost WAL."""
        if self._rolled_back_hosts:
            self._check_durability(self.acknowledged_writes, "a disk was rolled back")
        now_s = self._loop.time()
        self._eligible_history.append((now_s, self.eligible_members()))
        while self._eligible_history[0][0] < now_s - _MAX_REPORT_AGE_S - _MAX_REQUEST_DELAY_S:
            self._eligible_history.popleft()

    def on_dcs_restored(self, cluster_state: ClusterState | None) -> None:
        self.restored = True
        self._restored_at_s = self._loop.time()
        self.is_state_stale = self.is_state_stale or cluster_state != self.cluster_state

    def on_cluster_state_changed(self, new: ClusterState, sent_s: float) -> None:
        """Check an update of the cluster state that was sent at `sent_s`."""
        old = self.cluster_state
        phases = (EpochPhase.ELECTING, EpochPhase.PROMOTING, EpochPhase.SERVING)
        is_behind = new.epoch < self._newest_epoch or max(self.serving_since_s, default=0) > new.committed.epoch
        regressed = old is not None and new.epoch == old.epoch and phases.index(new.phase) < phases.index(old.phase)
        if sent_s < self._restored_at_s and self.is_state_stale and (is_behind or regressed):
            return  # a delayed request from before the restore matched the old revision; the state stays stale
        self.cluster_state = new
        self.is_state_stale = False
        if is_behind:
            raise InvariantViolation(
                NOT_MONOTONIC, f"the cluster state has epoch {new.epoch} after {self._newest_epoch}"
            )
        if old is not None and regressed:
            raise InvariantViolation(
                NOT_MONOTONIC, f"epoch {new.epoch} goes from {old.phase.value} back to {new.phase.value}"
            )
        if old is not None and new.epoch > old.epoch:
            self._check_election_feasible(new, sent_s)
        for member in (*sorted(new.committed.quorum.members), new.candidate or new.committed.leader):
            if member.node not in new.voters:
                raise InvariantViolation(NON_MEMBER_USED, f"epoch {new.epoch} relies on {member}, which is not a voter")
        self._newest_epoch = new.epoch
        if new.phase is EpochPhase.SERVING:
            self.serving_since_s.setdefault(new.epoch, self._loop.time())
        self._check_durability(self.acknowledged_writes, f"epoch {new.epoch} is {new.phase.value}")

    def _check_election_feasible(self, new: ClusterState, sent_s: float) -> None:
        committed = new.committed
        self.sample()
        sampled = self._loop.time() >= _MAX_REPORT_AGE_S / 2
        async_allowed = self.async_allowed()
        any_member_suffices = async_allowed and committed.quorum.num_sync == 0
        min_members = 1 if async_allowed or new.may_serve_alone else 2

        def could(eligible: frozenset[Member]) -> bool:
            sufficient = any_member_suffices or has_enough_participants(committed, eligible)
            return sufficient and len(eligible) >= min_members

        known = [eligible for seen_s, eligible in self._eligible_history if seen_s >= sent_s - _MAX_REPORT_AGE_S]
        if sampled and not any(could(eligible) for eligible in known):
            raise InvariantViolation(
                FUTILE_ELECTION, f"epoch {new.epoch} was opened without enough available participants"
            )
