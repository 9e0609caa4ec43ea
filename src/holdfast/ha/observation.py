"""The complete input of a decision: the local server, the peers' reports and the contents of the DCS.

A field that ends in ``_ms`` is a reading of this process's monotonic clock in milliseconds, unless it is described as a
duration. Any part of an observation may already be outdated when the resulting actions run.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import (
    ClusterState,
    ClusterStateVersion,
    ElectionParticipant,
    EpochPhase,
    Member,
    Membership,
    Region,
)
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.lsn import Lsn, TimelineHistory, TimelineSwitch, WalPosition, is_on_history
from holdfast.core.model.node_report import HealthStatus, NodeReport
from holdfast.core.model.region import RemoteView
from holdfast.core.model.server_view import ServerStatus, ServerView, Upstream


class ClusterStateProblem(StrEnum):
    """Reason why the agent cannot act on the cluster state."""

    MISSING = "there is no cluster state although this node has promised an epoch"
    FOREIGN = "the cluster state belongs to another cluster"
    SYSTEM_ID_MISMATCH = "the cluster state has another system identifier than this data directory"
    OLDER_THAN_PROMISED_EPOCH = "the cluster state is older than this node's promised epoch"
    OLDER_THAN_SEEN = "the cluster state is older than one that this node has seen before"
    SUPERSEDED = "a forced failover has superseded the cluster state that this node knows"
    FORCED_TWICE = "two nodes were forced independently, and each may have commits that the other lacks"
    PREDATES_GROWTH = "the cluster has gained nodes that this host does not know, as after a restore of its disk"
    UNREADABLE = "the cluster state cannot be read"
    POLICY_UNREADABLE = "the policy cannot be read"
    POLICY_OUTDATED = "the policy is older than one that this node has seen before"
    POLICY_COPY_UNREADABLE = "this node's copy of the policy cannot be read, so it cannot tell if etcd has lost changes"
    UNKNOWN_DATA_DIRECTORY = "there is a data directory, but neither agent state nor cluster state"

    @property
    def description(self) -> str:
        """The problem followed by a hint."""
        return f"{self.value}: {_HINTS[self]}"


FENCING_PROBLEMS = frozenset(
    {ClusterStateProblem.SUPERSEDED, ClusterStateProblem.FORCED_TWICE, ClusterStateProblem.PREDATES_GROWTH}
)
"""The problems with which another primary may exist, so that this one has to stop."""
_STALE_DCS_HINT = (
    "if etcd was restored from a backup, run `holdfast cluster dcs rebuild`; otherwise correct dcs.endpoints"
)
_HINTS = {
    ClusterStateProblem.MISSING: "check dcs.endpoints and cluster.name; if etcd has lost its data, run "
    "`holdfast cluster dcs rebuild`",
    ClusterStateProblem.FOREIGN: "correct dcs.endpoints or cluster.name; to move this node to that cluster, empty "
    "node.state_dir and remove postgres.data_dir",
    ClusterStateProblem.SYSTEM_ID_MISMATCH: "correct postgres.data_dir, dcs.endpoints or cluster.name; if the data is "
    "not needed, move postgres.data_dir away so that the node is cloned",
    ClusterStateProblem.OLDER_THAN_PROMISED_EPOCH: _STALE_DCS_HINT,
    ClusterStateProblem.OLDER_THAN_SEEN: _STALE_DCS_HINT,
    ClusterStateProblem.SUPERSEDED: "if this persists, stop the etcd members that the failover has left out, and "
    "correct dcs.endpoints",
    ClusterStateProblem.FORCED_TWICE: "run `holdfast failover --force --to NODE` on the host of the node to keep",
    ClusterStateProblem.PREDATES_GROWTH: "stop its services, and see `holdfast manual admin/growth`",
    ClusterStateProblem.UNREADABLE: "run the same version of Holdfast everywhere; if the value is damaged or has an "
    "earlier format, run `holdfast cluster dcs rebuild`",
    ClusterStateProblem.POLICY_UNREADABLE: "upgrade Holdfast on this host, or reset the setting that the agent's log "
    "names; if the value is damaged, see `holdfast manual runbooks/dcs-loss`",
    ClusterStateProblem.POLICY_OUTDATED: _STALE_DCS_HINT,
    ClusterStateProblem.POLICY_COPY_UNREADABLE: "if `holdfast config policy show` is correct, remove policy.json from "
    "node.state_dir and restart the agent; otherwise run `holdfast cluster dcs rebuild`",
    ClusterStateProblem.UNKNOWN_DATA_DIRECTORY: "correct dcs.endpoints, cluster.name, node.state_dir or "
    "postgres.data_dir; to create a new cluster, move postgres.data_dir away",
}


@dataclass(frozen=True, slots=True)
class PeerState:
    """A peer's last report, and the times of the last response, refused connection and poll."""

    report: NodeReport | None = None
    responded_ms: int | None = None
    refused_ms: int | None = None
    polled_ms: int | None = None
    seen_primary_ms: int | None = None
    """Time at which it last reported a running primary."""
    seen_busy_ms: int | None = None
    """Time at which it last reported any other rule than that of a serving primary."""
    last_poll_succeeded: bool = False
    is_host_silent: bool = False
    """True if the peer was slow, has stopped responding, and not even its kernel has answered the last connection."""


@dataclass(frozen=True, slots=True)
class Observation:
    """State of the node, its peers and the DCS in one iteration of the HA loop."""

    now_ms: int
    node: str
    timeouts: Timeouts
    member: Member | None
    """The local data directory; None on a witness, and on a node that has none."""
    promised_epoch: int
    """The highest epoch that this node has stored. It never again streams from the primary of a lower one."""
    cluster_id: str | None
    """The cluster that this node belongs to according to its own disk; None before it has joined one."""
    server: ServerView
    persisted_version: ClusterStateVersion = (0, 0)
    """Newest cluster state version stored on local disk."""
    rebuilding: bool = False
    """True while a clone or a rewind changes the data directory."""
    stopped_end_of_wal: WalPosition | None = None
    """The end of WAL of the stopped server; None while it runs, and until `ReadEndOfWal` has completed."""
    may_demote: bool = True
    """False if the stopped server may have a logical slot or unlogged rows that its switchover must not lose."""
    stopped_ms: int | None = None
    """Time since which the local server is known to be stopped."""
    seen_alive: bool = False
    """True if this agent process has seen the local server running."""
    unresponsive_since_ms: int | None = None
    max_unresponsive_ms: int = 0
    """Duration after which an unresponsive standby is killed, if above `Timeouts.hang_timeout_ms`."""
    slowdown: int = 1
    """Factor by which ``timeouts`` have been extended because a node is short of CPU time."""
    leader_address: str | None = None
    """``host:port`` of `leader_or_candidate`."""
    needs_reinit: bool = False
    """True if `holdfast.ha.repair_ladder` asks for a clone."""
    has_staged_clone: bool = False
    """True if a complete copy of the present upstream is ready to replace the data directory."""
    reinit_failed_ms: int | None = None
    """Time at which the clone for the pending `holdfast node reinit` has failed, if it has in this phase."""
    is_unfit: bool = False
    """See `RepairReport.is_unfit`."""
    needs_restart: bool = False
    """True if `holdfast.ha.repair_ladder` asks for a stop. The usual rules then restart or replace the server."""
    is_repairing: bool = False
    """True from the beginning of a step of that ladder until its outcome is known."""
    has_followed_leader: bool = False
    """During a repair: True if the standby has streamed in this epoch, so that the primary has all of its WAL."""
    barrier_lsn: Lsn | None = None
    """End of the barrier record written since the server started."""
    quorum_applied_lsn: Lsn | None = None
    """An LSN read after the last change of ``synchronous_standby_names`` took effect."""
    bootstrap_requested: bool = False
    """True if this node is to create the cluster, provided that there is no cluster state."""
    cluster_state: ClusterState | None = None
    """The agent's copy of the cluster state; None if there is none. It is valid only without a ``state_problem``."""
    cluster_state_revision: int = 0
    """Revision against which a resulting compare-and-swap must be made."""
    state_problem: ClusterStateProblem | None = None
    participants: tuple[ElectionParticipant, ...] = ()
    """The records that nodes have published on joining an election."""
    phase_since_ms: int = 0
    """Time at which this agent first saw the present epoch and phase."""
    progress_ms: int = 0
    """Time of the last progress in this phase: its start, a new participant, replay or barrier replication."""
    candidate_ready_since_ms: int | None = None
    """Time since which the election has had enough participants."""
    last_failover_ms: int | None = None
    """Time at which this agent last saw a new primary begin to serve, whether after a failover or a switchover."""
    pause_ended_ms: int | None = None
    suspected_since_ms: int | None = None
    """Time since which enough voters have reported a failure in this phase."""
    peers: Mapping[str, PeerState] = field(default_factory=dict)
    """The other agents and witnesses, by name."""
    health_status: HealthStatus | None = None
    """This voter's own assessment of `leader_or_candidate`, from `holdfast.ha.failure_detection`."""
    last_streamed_ms: Mapping[Member, int] = field(default_factory=dict)
    """On the primary: time at which each member was last seen streaming."""
    proxy_epochs: Mapping[str, int] = field(default_factory=dict)
    """Newest epoch that each live proxy has applied."""
    policy: Policy = DEFAULT_POLICY
    approved_epoch: int | None = None
    """Epoch whose primary the operator has allowed to be replaced."""
    lease: LeaseRecord | None = None
    """The leader lease in the DCS, which matters only under asynchronous replication."""
    lease_renewed_ms: int | None = None
    """Time at which this agent saw the last renewal, or resumed watching if it may have missed one."""
    leased_until_ms: int | None = None
    """On the primary: end of its lease, less the time needed to kill it."""
    lease_granted_until_ms: int | None = None
    """End of this voter's promise to a primary without DCS access not to join an election."""
    membership: Membership | None = None
    """The voters in the newest valid cluster state that this agent has seen or stored."""
    addressed_nodes: frozenset[str] = frozenset()
    """The nodes and witnesses that have a permanent address in the DCS."""
    retiring_since_ms: int | None = None
    """Time since which this node has been outside the cluster, or its removal or reinitialization pending."""
    upstream: Upstream | None = None
    """In a standby region, the server that this node must stream from. ``leader_address`` is then its address."""
    has_streamed_wal: bool = False
    """True if the standby streams, and its WAL has grown since it got its present upstream."""
    remote: RemoteView | None = None
    """The other region; None if there is none, or it has not responded since this agent started."""
    is_wal_verified: bool = True
    """False if the data directory may have gone back in time; see `holdfast.ha.wal_verification`."""
    standbys_ahead: tuple[str, ...] = ()
    """On a running primary: the standbys that have replayed more WAL of its epoch than it has."""
    has_virtual_address: bool = False
    is_upgrading: bool = False
    """True while a major upgrade works on the data directory, or has left two versions of it."""

    @property
    def virtual_address_holders(self) -> frozenset[str]:
        """The nodes whose hosts were last known to have the virtual address."""
        peers = {name for name, peer in self.peers.items() if peer.report and peer.report.has_virtual_address}
        return frozenset(peers | {self.node} if self.has_virtual_address else peers)

    @property
    def unfit_nodes(self) -> frozenset[str]:
        """The nodes that were last known to lack something that the queries need."""
        reports = (peer.report for peer in self.peers.values() if peer.report is not None)
        peers = {report.node for report in reports if report.repair is not None and report.repair.is_unfit}
        return frozenset(peers | {self.node} if self.is_unfit else peers)

    @property
    def position(self) -> WalPosition | None:
        """The end of the local WAL, including WAL that is not replayed yet; None while it is unknown."""
        return self.stopped_end_of_wal or self.server.position

    @property
    def unverified_members(self) -> frozenset[Member]:
        """The members whose WAL is unverified, according to the latest reports."""
        reports = (peer.report for peer in self.peers.values() if peer.report is not None)
        members = {r.member for r in reports if r.member is not None and not r.is_wal_verified}
        if self.member is not None and not self.is_wal_verified:
            members.add(self.member)
        return frozenset(members)

    @property
    def is_outside_cluster(self) -> bool:
        """True if a valid cluster state does not list this node as a voter."""
        state = self.cluster_state
        return state is not None and self.state_problem is None and self.node not in state.voters

    @property
    def region(self) -> Region | None:
        """The region in the cluster state, or in the last valid one."""
        if self.cluster_state is not None and self.state_problem is None:
            return self.cluster_state.region
        return None if self.membership is None else self.membership.region

    @property
    def leader_or_candidate(self) -> Member | None:
        """The member that standbys should follow; None during an election."""
        if self.cluster_state is None:
            return None
        return (
            self.cluster_state.candidate
            if self.cluster_state.phase is EpochPhase.PROMOTING
            else self.cluster_state.leader
        )

    @property
    def has_foreign_wal(self) -> bool:
        """True if the local WAL is not the cluster's, because the standby was promoted outside Holdfast.

        It is false if the operator has since rebuilt the cluster state with this node as the primary.
        """
        state = self.cluster_state
        is_leader = state is not None and state.relay is None and state.committed.leader == self.member
        return self.server.promoted_externally and not is_leader

    @property
    def flush_lsns(self) -> Mapping[Member, Lsn]:
        """On a primary, the flush LSN that each connected standby has confirmed."""
        return {r.member: r.flush_lsn for r in self.server.replicas if r.flush_lsn is not None}

    def find_participant(self, member: Member | None) -> ElectionParticipant | None:
        return next((r for r in self.participants if r.member == member), None)

    def has_wal_of_epoch(self, member: Member) -> bool:
        """Return whether a member's agent reports WAL on the timeline of this epoch.

        Streaming does not prove this: PostgreSQL accepts a standby that diverged within the current segment and trusts
        its flush position, although it never reaches the new timeline. After a switchover the former timeline also
        counts, because it ends at the divergence point.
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
        """Return the timeline and history of `leader_or_candidate`, if known.

        Before a candidate is promoted they follow from its election record: the new timeline starts at its end of WAL.
        """
        leader = self.leader_or_candidate
        if leader is None or self.cluster_state is None:
            return None
        peer = self.peers.get(leader.node)
        report = peer.report if peer is not None else None
        if (
            report is not None
            and report.member == leader
            and report.status is not ServerStatus.STOPPED  # it reports no history, and may yet lose its role
            and report.position is not None
            and report.position.timeline == self.cluster_state.epoch
        ):
            return report.position.timeline, report.history
        participant = self.find_participant(leader)
        if participant is not None and participant.epoch == self.cluster_state.epoch:
            branch = TimelineSwitch(participant.position.timeline, participant.position.lsn)
            return self.cluster_state.epoch, (*participant.history, branch)
        if self.cluster_state.is_switchover_promotion:
            # The candidate has all WAL of that timeline, and its primary has stopped.
            return self.cluster_state.committed.epoch, ()
        return None

    def get_end_of_wal(self) -> WalPosition | None:
        """Return the end of the last complete local record: the replay LSN, or the value read from a stopped server."""
        if self.stopped_end_of_wal is not None:
            return self.stopped_end_of_wal
        position = self.server.position
        replayed = self.server.replay_lsn
        if position is None:
            return None
        return WalPosition(position.timeline, replayed) if replayed is not None else position

    def is_on_leader_history(self) -> bool | None:
        """Return whether the local WAL has not diverged from `leader_or_candidate`; None if that is not known yet."""
        end = self.get_end_of_wal()
        leader_history = self.get_leader_history()
        if end is None or leader_history is None:
            return None
        return not self.has_foreign_wal and is_on_history(end, *leader_history)
