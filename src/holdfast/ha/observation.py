"""Everything a decision may look at, as one value. ``now_ms`` is monotonic; nothing here is a call."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from holdfast.config.policy import DEFAULT_POLICY, Policy
from holdfast.config.timeouts import Timeouts
from holdfast.model.cluster_state import ClusterState, ClusterStateVersion, ElectionParticipant, EpochPhase, Member
from holdfast.model.lease import LeaseRecord
from holdfast.model.lsn import Lsn, TimelineHistory, TimelineSwitch, WalPosition, is_on_history
from holdfast.model.node_report import HealthStatus, NodeReport
from holdfast.model.server_view import ServerView


class ClusterStateProblem(StrEnum):
    """Why the register cannot be obeyed."""

    MISSING = "there is no register although this node has promised an epoch"
    FOREIGN = "the register belongs to another cluster"
    SYSTEM_ID_MISMATCH = "the register names another system identifier than this data directory has"
    OLDER_THAN_PROMISED_EPOCH = "the register is older than this node's promise"
    OLDER_THAN_SEEN = "the register is older than the one that this node has seen before"
    UNREADABLE = "the register cannot be read"
    UNKNOWN_DATA_DIRECTORY = "there is a data directory, but neither a promise nor a register"

    @property
    def description(self) -> str:
        """What is wrong, and what a person can do about it."""
        return f"{self.value}: {_HINTS[self]}"


_STALE_DCS_HINT = (
    "the store was restored from a backup, or dcs.endpoints names an old one: correct the setting, or run "
    "`holdfast dcs rebuild`"
)
_HINTS = {
    ClusterStateProblem.MISSING: "if dcs.endpoints and cluster.name name another store or cluster, correct them; if the "
    "store has lost its data, run `holdfast dcs rebuild`",
    ClusterStateProblem.FOREIGN: "correct dcs.endpoints or cluster.name; a node that is to change to that cluster must "
    "begin with an empty node.state_dir and without postgres.data_dir",
    ClusterStateProblem.SYSTEM_ID_MISMATCH: "correct postgres.data_dir, dcs.endpoints or cluster.name; if nobody needs the "
    "data, move postgres.data_dir away, and the node clones",
    ClusterStateProblem.OLDER_THAN_PROMISED_EPOCH: _STALE_DCS_HINT,
    ClusterStateProblem.OLDER_THAN_SEEN: _STALE_DCS_HINT,
    ClusterStateProblem.UNREADABLE: "run the same version of Holdfast everywhere; if it is damaged, run `holdfast dcs rebuild`",
    ClusterStateProblem.UNKNOWN_DATA_DIRECTORY: "correct dcs.endpoints, cluster.name, node.state_dir or postgres.data_dir; "
    "to begin a new cluster, move postgres.data_dir away",
}


@dataclass(frozen=True, slots=True)
class PeerState:
    """What is known of a peer: when it last answered, was last found closed, and what it said."""

    report: NodeReport | None = None
    responded_ms: int | None = None
    refused_ms: int | None = None
    polled_ms: int | None = None
    seen_primary_ms: int | None = None
    """When it last said that its PostgreSQL runs as a primary."""
    last_poll_succeeded: bool = False
    """Whether the last question that has come to an end was answered."""


@dataclass(frozen=True, slots=True)
class Observation:
    """One look at the world by one node's agent."""

    now_ms: int
    node: str
    timeouts: Timeouts
    member: Member | None
    promised_epoch: int
    cluster_id: str | None
    server: ServerView
    persisted_version: ClusterStateVersion = (0, 0)
    """The newest register that is written down here."""
    rebuilding: bool = False
    stopped_end_of_wal: WalPosition | None = None
    """End of log of a stopped directory, once it was read."""
    stopped_ms: int | None = None
    """Since when the own PostgreSQL is known to be stopped."""
    seen_alive: bool = False
    """Whether this agent has seen the own PostgreSQL run."""
    unresponsive_since_ms: int | None = None
    """Since when the own PostgreSQL has not answered."""
    max_unresponsive_ms: int = 0
    """For how long a standby may be silent before it is killed, at least `Timeouts.hang_timeout_ms`."""
    leader_address: str | None = None
    """``host:port`` of the one that the register wants followed."""
    needs_reinit: bool = False
    """Whether the directory was rewound, or started once more, and yet does not stream: only a clone helps."""
    is_streaming_stuck: bool = False
    """Whether it follows the right one and yet has not streamed for its time: a new start may help."""
    barrier_lsn: Lsn | None = None
    """End of the marker that this leadership wrote after the server's start; None until it is written."""
    quorum_applied_lsn: Lsn | None = None
    """A position of the own log taken after the quorum last told to PostgreSQL took effect."""
    bootstrap_requested: bool = False
    """Whether a person asked to create the cluster on this node."""
    cluster_state: ClusterState | None = None
    cluster_state_revision: int = 0
    """The revision of ``register``: a swap that a decision asks for must be of exactly this one."""
    state_problem: ClusterStateProblem | None = None
    participants: tuple[ElectionParticipant, ...] = ()
    phase_since_ms: int = 0
    progress_ms: int = 0
    """When the current phase last advanced: its start, a recruit, replay or the barrier moving."""
    candidate_ready_since_ms: int | None = None
    """Since when the recruits of this epoch suffice."""
    last_failover_ms: int | None = None
    suspected_since_ms: int | None = None
    """Since when, in this phase, enough voters suspect the one that leads."""
    peers: Mapping[str, PeerState] = field(default_factory=dict)
    health_status: HealthStatus | None = None
    last_streamed_ms: Mapping[Member, int] = field(default_factory=dict)
    """For a leader: when each member was last seen streaming."""
    proxy_epochs: Mapping[str, int] = field(default_factory=dict)
    """The newest epoch that each living proxy has obeyed."""
    policy: Policy = DEFAULT_POLICY
    approved_epoch: int | None = None
    """The epoch whose end a person has approved."""
    lease: LeaseRecord | None = None
    lease_renewed_ms: int | None = None
    """When this agent saw the lease's last renewal; one that it may have missed counts from when it looked again."""
    leased_until_ms: int | None = None
    """For a leader: until when it may acknowledge alone, the time to kill it taken off; None without a lease."""
    lease_granted_until_ms: int | None = None
    """Until when this node has promised a leader cut off from the store to join no epoch."""

    @property
    def leader_or_candidate(self) -> Member | None:
        """Whom the register wants followed: the candidate while promoting, the leader while serving."""
        if self.cluster_state is None:
            return None
        return (
            self.cluster_state.candidate
            if self.cluster_state.phase is EpochPhase.PROMOTING
            else self.cluster_state.leader
        )

    @property
    def has_foreign_wal(self) -> bool:
        """True if the standby was promoted outside Holdfast, unless the operator has rebuilt the cluster around it."""
        is_leader = self.cluster_state is not None and self.cluster_state.committed.leader == self.member
        return self.server.promoted_externally and not is_leader

    @property
    def flush_lsns(self) -> Mapping[Member, Lsn]:
        """For a primary: what its members have flushed."""
        return {r.member: r.flush_lsn for r in self.server.replicas if r.flush_lsn is not None}

    def find_participant(self, member: Member | None) -> ElectionParticipant | None:
        """The record with which a member joined the current epoch."""
        return next((r for r in self.participants if r.member == member), None)

    def has_wal_of_epoch(self, member: Member) -> bool:
        """Whether a node's agent says that its log has come to the timeline of this epoch, and so is the leader's log.

        That it streams does not show it: PostgreSQL lets one in whose log goes beyond the fork within a segment, and
        takes its word that it has flushed what the leader writes there. Such a one never gets to the new timeline.
        Where a leader has handed over, its own timeline will do: it ends at the fork.
        """
        peer = self.peers.get(member.node)
        report = peer.report if peer is not None else None
        if report is None or report.member != member or report.position is None or self.cluster_state is None:
            return False
        at_switchover_point = (
            self.cluster_state.is_switchover_promotion
            and report.position.timeline == self.cluster_state.committed.epoch
        )
        return at_switchover_point or report.position.timeline == self.cluster_state.epoch

    def get_leader_history(self) -> tuple[int, TimelineHistory] | None:
        """Timeline and history of the log to follow, as far as known.

        A serving leader tells its own history. Of a candidate the record with which it joined tells enough, also
        before it is promoted: its new timeline branches off where its log ended.
        """
        leader = self.leader_or_candidate
        if leader is None or self.cluster_state is None:
            return None
        peer = self.peers.get(leader.node)
        report = peer.report if peer is not None else None
        if (
            report is not None
            and report.member == leader
            and report.position is not None
            and report.position.timeline == self.cluster_state.epoch
        ):
            return report.position.timeline, report.history
        participant = self.find_participant(leader)
        if participant is not None and participant.epoch == self.cluster_state.epoch:
            branch = TimelineSwitch(participant.position.timeline, participant.position.lsn)
            return self.cluster_state.epoch, (*participant.history, branch)
        if self.cluster_state.is_switchover_promotion:
            return (
                self.cluster_state.committed.epoch,
                (),
            )  # it has all that was written there, and nobody writes there now
        return None

    def get_end_of_wal(self) -> WalPosition | None:
        """Where the own complete records end: replayed by a standby, read from the files of a stopped directory."""
        if self.stopped_end_of_wal is not None:
            return self.stopped_end_of_wal
        position, replayed = self.server.position, self.server.replay_lsn
        if position is None:
            return None
        return WalPosition(position.timeline, replayed) if replayed is not None else position

    def is_on_leader_history(self) -> bool | None:
        """Whether the own log is a prefix of the one to follow; None while that cannot be told."""
        end, leader_history = self.get_end_of_wal(), self.get_leader_history()
        if end is None or leader_history is None:
            return None
        return not self.has_foreign_wal and is_on_history(end, *leader_history)
