"""Builders of valid HA inputs, with defaults that tests override."""

from dataclasses import replace

from holdfast.core.config.policy import DEFAULT_POLICY, Durability, Policy
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import (
    BARRIER_NAME,
    NO_QUORUM,
    ClusterState,
    ElectionParticipant,
    EpochPhase,
    LeaderConfiguration,
    Member,
    Quorum,
    Region,
)
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.node_report import HealthState, HealthStatus, NodeReport
from holdfast.core.model.server_view import Replica, ServerStatus, ServerView
from holdfast.ha.observation import Observation, PeerState

N1, N2, N3, N4, N5 = (Member(f"n{i}", f"0000000{i}") for i in range(1, 6))
TIMEOUTS = Timeouts()
NOW_MS = 1_000_000
BOTH = Quorum(frozenset({N2, N3}), 1)
BARRIER = f"ANY 1 ({BARRIER_NAME})"
FRESH_MS = 2 * TIMEOUTS.heartbeat_interval_ms + TIMEOUTS.peer_timeout_ms
"""Age up to which a report counts."""
STOPPED = ServerView(ServerStatus.STOPPED)
PAUSED = Policy(paused=True)
DEGRADING = Policy(durability=Durability.DEGRADING)
ASYNCHRONOUS = Policy(durability=Durability.ASYNCHRONOUS)


def any_of(num_sync: int, *members: Member) -> Quorum:
    return Quorum(frozenset(members), num_sync)


def with_zones(zones: str, policy: Policy = DEFAULT_POLICY) -> Policy:
    """Give n1, n2 and so on the zones that the letters name. A space stands for none."""
    return policy.with_changes({"nodes": {f"n{i}": {"zone": zone.strip()} for i, zone in enumerate(zones, 1)}})


def unpromotable(*nodes: str, policy: Policy = DEFAULT_POLICY) -> Policy:
    return policy.with_changes({"nodes": {node: {"promotable": False} for node in nodes}})


def recloned(member: Member) -> Member:
    return replace(member, incarnation="0000000f")


def make_state(epoch: int = 1, phase: EpochPhase = EpochPhase.SERVING, candidate: Member | None = None) -> ClusterState:
    """Return a cluster state whose last leader was N1, in epoch 1, with ANY 1 (N2, N3)."""
    committed = LeaderConfiguration(N1, 1, BOTH)
    region = Region(0, 1, "other", "other-id", ()) if phase is EpochPhase.STANDBY else None
    return ClusterState("main", "id", "sys", epoch, phase, candidate, ("n1", "n2", "n3"), committed, region=region)


def make_larger_state(size: int, num_sync: int) -> ClusterState:
    """Return a cluster of ``size`` nodes in which N1 serves, and all others are in the quorum."""
    members = (N1, N2, N3, N4, N5)[:size]
    return replace(make_state(), voters=tuple(m.node for m in members)).with_quorum(any_of(num_sync, *members[1:]))


def make_initial_state() -> ClusterState:
    """Return the state of a cluster that N1 has just created."""
    unconfigured = LeaderConfiguration(N1, 0, NO_QUORUM)
    return ClusterState("main", "id", "sys", 1, EpochPhase.PROMOTING, N1, ("n1", "n2", "n3"), unconfigured)


def at(timeline: int, lsn: int) -> WalPosition:
    return WalPosition(timeline, Lsn(lsn))


def primary(timeline: int, lsn: int, names: str = str(BOTH), replicas: tuple[Replica, ...] = ()) -> ServerView:
    return ServerView(
        ServerStatus.PRIMARY, position=at(timeline, lsn), synchronous_standby_names=names, replicas=replicas
    )


def standby(timeline: int, lsn: int, upstream: str | None = None) -> ServerView:
    return ServerView(
        ServerStatus.STANDBY,
        position=at(timeline, lsn),
        replay_lsn=Lsn(lsn),
        upstream_host=upstream,
        has_walreceiver=upstream is not None,
        streaming=upstream is not None,
        synchronous_standby_names=BARRIER,
    )


def streaming(member: Member, flush: int) -> Replica:
    return Replica(member, "streaming", Lsn(flush), True)


def participant(member: Member, epoch: int, timeline: int, lsn: int) -> ElectionParticipant:
    return ElectionParticipant(member, epoch, at(timeline, lsn), ())


def report(member: Member, **changes: object) -> NodeReport:
    default = NodeReport(
        node=member.node,
        member=member,
        cluster_id="id",
        promised_epoch=1,
        status=ServerStatus.STANDBY,
        observed_state="attached",
        goal_state="follow",
        rule="follow.steady",
        position=at(1, 100),
        replay_lsn=Lsn(100),
        history=(),
        upstream=None,
        streaming=True,
        synchronous_standby_names=None,
        replicas=(),
        cluster_epoch=1,
        dcs_connected=True,
        health_status=None,
        alarm=None,
        version="0",
    )
    return replace(default, **changes)  # type: ignore[arg-type]


def peer(member: Member, answered_ms: int = NOW_MS, **changes: object) -> PeerState:
    return PeerState(report(member, **changes), responded_ms=answered_ms, polled_ms=answered_ms)


def polled(member: Member, answered_ms: int = NOW_MS, **changes: object) -> PeerState:
    """Return a peer that has also answered the latest poll."""
    return replace(peer(member, answered_ms, **changes), last_poll_succeeded=True)


def make_health(kind: HealthState, about: Member = N1, epoch: int = 1) -> HealthStatus:
    return HealthStatus(about, epoch, kind, "test evidence")


def observation(member: Member | None = N2, **changes: object) -> Observation:
    """Return the observation of a standby of N1 in a healthy three-node cluster."""
    default = Observation(
        now_ms=NOW_MS,
        node=member.node if member is not None else "n2",
        timeouts=TIMEOUTS,
        member=member,
        promised_epoch=1,
        cluster_id="id",
        persisted_version=(99, 0),
        server=standby(1, 100, "n1:1"),
        leader_address="n1:1",
        cluster_state=make_state(),
        phase_since_ms=NOW_MS - 60_000,
        progress_ms=NOW_MS - 60_000,
    )
    return replace(default, **changes)  # type: ignore[arg-type]
