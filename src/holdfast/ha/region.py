"""Rules for a pair of regions: the relay, its upstream, and changes of role (docs/internals/regions.md).

Each region is a cluster with its own etcd. The *term* in its `Region` tells which of the two may have a primary, and
the higher term prevails. In the standby region, the *relay* streams from the other region, and the other nodes from the
relay. `holdfast.ha.election` and `holdfast.ha.state_table` call these rules.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Final

from holdfast.core.model.cluster_state import (
    NO_INCARNATION,
    REGION_COUNT,
    ClusterState,
    ElectionParticipant,
    EpochPhase,
    LeaderConfiguration,
    Member,
    NodeRecord,
    Quorum,
    Region,
)
from holdfast.core.model.lsn import WalPosition, is_on_history
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.region import RemoteView
from holdfast.core.model.server_view import ServerStatus, ServerView, Upstream
from holdfast.ha.actions import Action, PollPeers, UpdateRegion
from holdfast.ha.health_evidence import max_report_age_ms
from holdfast.ha.observation import Observation
from holdfast.ha.zones import ZoneRule

RELAY_GOAL: Final = "relay"
FOLLOW_RELAY_GOAL: Final = "follow_relay"
DIVERGED_GOAL: Final = "region_diverged"
"""Goal states that the nodes of a standby region read in each other's reports."""
PROXY_ATTEMPT_MS: Final = 4000
"""Time for which the relay tries one proxy. It exceeds the ``connect_timeout`` of ``primary_conninfo``."""


@dataclass(frozen=True, slots=True)
class RegionNode:
    """A responsive node of this region that has a known end of WAL."""

    member: Member
    position: WalPosition
    is_following: bool
    """True if it runs as a standby and is not known to have diverged."""
    streaming: bool


def get_remote_region(o: Observation) -> Region | None:
    """Return the `Region` in the other region's cluster state; None if that is not known."""
    return None if o.remote is None else o.remote.region.state.region


def is_replaced(o: Observation) -> bool:
    """Return whether this is the primary region, but the other one has been promoted in a later term."""
    region = o.region
    remote = get_remote_region(o)
    return bool(region and remote and region.is_primary and remote.is_primary and remote.term > region.term)


def find_final_position(region: Region | None, remote: RemoteView | None) -> WalPosition | None:
    """Return the WAL position at which this standby region may promote itself, if the other has stepped down."""
    other = None if remote is None else remote.region.state.region
    return other.final_position if region and other and not other.is_primary and other.term > region.term else None


def find_remote_primary(region: Region | None, remote: RemoteView | None) -> NodeRecord | None:
    """Return the other region's primary, if that region responds and its term is not outdated."""
    if region is None or remote is None or not remote.reports:
        return None
    leader = remote.region.state.leader
    return remote.region.find_node(leader.node) if leader and remote.region.version[0] >= region.term else None


def build_remote_upstream(region: Region, record: NodeRecord) -> Upstream:
    name = f"{record.member.node} of {region.peer}"
    return Upstream(name, record.postgres_host, record.postgres_port, is_remote=True)


def select_relay_upstream(
    region: Region, remote: RemoteView | None, server: ServerView, local_addresses: Collection[str], now_ms: int
) -> Upstream | None:
    """Return the server from which the relay must stream; None if it has none and none is known.

    That is a proxy, which withholds WAL beyond the quorum LSN. After a demotion the WAL is final and no proxy has a
    primary, so the rest comes from a standby.
    """
    current = server.upstream_host if server.upstream_host not in local_addresses else None
    choices: list[Upstream] = []
    if (
        remote is not None
        and (final_position := find_final_position(region, remote)) is not None
        and not (server.streaming or has_reached(server.position, final_position))
    ):
        names = {name for name, r in remote.reports.items() if r.status is ServerStatus.STANDBY}
        names = {name for name in names if has_reached(remote.reports[name].position, final_position)}
        choices = [build_remote_upstream(region, r) for r in remote.region.nodes if r.member.node in names]
        choices = [choice for choice in choices if choice.address == current] or choices
    elif remote is not None and find_remote_primary(region, remote) is not None:
        choices = [_parse_upstream(region, address) for address in sorted(remote.region.proxies)]
        if server.streaming or remote.region.state.switchover_target is not None:
            choices = [choice for choice in choices if choice.address == current] or choices
    if choices:
        return choices[now_ms // PROXY_ATTEMPT_MS % len(choices)]
    return None if current is None else _parse_upstream(region, current)


def _parse_upstream(region: Region, address: str) -> Upstream:
    host, _, port = address.rpartition(":")
    return Upstream(f"region {region.peer}", host.strip("[]"), int(port), is_remote=True)


def has_reached(position: WalPosition | None, required: WalPosition) -> bool:
    """Return whether ``position`` is known, is on the timeline of ``required``, and is at or beyond it."""
    return position is not None and position.timeline == required.timeline and position.lsn >= required.lsn


def is_on_remote_history(o: Observation) -> bool | None:
    """Return whether the local WAL is part of the other region's committed history; None if that is not known."""
    end = o.get_end_of_wal()
    region = o.region
    remote = o.remote
    if o.has_foreign_wal:
        return False
    if end is None or region is None or remote is None or remote.leader_position is None:
        return None
    timeline = remote.leader_position.timeline
    is_newer = end.timeline > timeline and region.round_up(end.timeline) != end.timeline
    if is_newer or remote.region.version[0] < region.term:
        return None  # the report is outdated
    return is_on_history(end, timeline, remote.leader_history)


def get_fresh_report(o: Observation, node: str | None) -> NodeReport | None:
    """Return the last report of a peer in this cluster, unless it is older than `max_report_age_ms`."""
    peer = o.peers.get(node or "")
    fresh_ms = max_report_age_ms(o.timeouts)
    return peer.report if peer and peer.responded_ms is not None and o.now_ms - peer.responded_ms <= fresh_ms else None


def _is_following(report: NodeReport) -> bool:
    return report.status is ServerStatus.STANDBY and report.goal_state in (RELAY_GOAL, FOLLOW_RELAY_GOAL)


def get_following_relay(o: Observation, state: ClusterState) -> NodeReport | None:
    """Return the report of the relay, if that is another node, runs as a standby and has not diverged."""
    report = get_fresh_report(o, state.relay)
    return report if report is not None and _is_following(report) else None


def may_discard_wal(o: Observation, state: ClusterState) -> bool:
    """Return whether this node may be rewound or cloned: on request, or because the relay has a good copy."""
    relay = get_following_relay(o, state)
    return (state.region is not None and state.region.may_rewind) or (relay is not None and relay.streaming)


def list_nodes(o: Observation, state: ClusterState) -> list[RegionNode]:
    """Return the nodes, including this one, that could become the relay or be promoted."""
    usable = (ServerStatus.STANDBY, ServerStatus.STOPPED)
    nodes = [
        RegionNode(report.member, report.position, _is_following(report), report.streaming)
        for report in filter(None, (get_fresh_report(o, name) for name in state.data_nodes if name != o.node))
        if report.member
        and report.position
        and report.status in usable
        and report.dcs_connected
        and report.alarm is None
        and report.observed_state != "foreign-wal"
    ]
    position = o.stopped_end_of_wal or o.server.position
    if o.member and position and o.server.status in usable and not o.has_foreign_wal:
        is_following = o.server.status is ServerStatus.STANDBY and is_on_remote_history(o) is not False
        nodes.append(RegionNode(o.member, position, is_following, o.server.streaming))
    return [node for node in nodes if not (state.is_retiring(node.member) or _is_abandoned(state, node.position))]


def _is_abandoned(state: ClusterState, position: WalPosition) -> bool:
    """Return whether this region opened the timeline while it was cut off, and has since followed a lower one.

    A node that missed the rejoin still has such WAL. It would seem to be the most advanced.
    """
    region = state.region
    followed = state.committed.epoch
    is_own = region is not None and region.round_up(position.timeline) == position.timeline
    return is_own and position.timeline > followed and (position.timeline - followed) % REGION_COUNT != 0


def may_be_elected(state: ClusterState, participant: ElectionParticipant) -> bool:
    """Return False for a participant whose timeline was abandoned, and is not that of a failed candidate."""
    followed = state.committed.epoch
    is_descendant = any(switch.timeline == followed for switch in participant.history)
    is_listed = participant.member in state.committed.quorum.members
    return is_descendant or is_listed or not _is_abandoned(state, participant.position)


def acts_for_relay(o: Observation, state: ClusterState) -> bool:
    """Return whether this agent maintains the region's state: the relay's does, or else the first that responds."""
    responsive = [name for name in state.data_nodes if name == o.node or get_fresh_report(o, name) is not None]
    return o.node == (state.relay if state.relay in responsive else min(responsive, default=None))


def is_relay_failed(o: Observation, state: ClusterState) -> bool:
    """Return whether the relay is another node, and is not known to work. A diverged relay is left to the operator."""
    report = get_fresh_report(o, state.relay) if state.relay in state.voters else None
    if report is not None and report.goal_state == DIVERGED_GOAL:
        return report.observed_state == "foreign-wal"
    return state.relay != o.node and (report is None or not _is_following(report))


def should_become_relay(o: Observation, state: ClusterState) -> bool:
    """Return whether this node is the best replacement of a relay that has been down for long enough."""
    if o.suspected_since_ms is None or o.now_ms - o.suspected_since_ms < o.timeouts.leader_restart_grace_ms:
        return False
    nodes = [node for node in list_nodes(o, state) if node.is_following]
    is_silent = get_fresh_report(o, state.relay) is None or state.relay not in state.voters
    if is_silent and any(node.streaming for node in nodes):
        return False  # only its agent is down, and its server still holds the slot in the other region
    if not nodes:  # only a clone needs a relay now, and agents that analyze WAL respond slowly
        is_gone = state.relay not in state.voters or o.now_ms - o.suspected_since_ms >= o.timeouts.rejoin_timeout_ms
        return is_silent and is_gone and acts_for_relay(o, state)
    best = max(nodes, key=lambda node: (o.policy.is_promotable(node.member.node), node.position, node.member))
    return best.member == o.member


def become_relay(o: Observation, state: ClusterState) -> tuple[Action, ...]:
    """Return the change of the cluster state that makes this node the relay."""
    assert state.region is not None
    new = state.with_relay(o.member or Member(o.node, NO_INCARNATION), state.committed.epoch, state.region)
    return (UpdateRegion(new, "region.relay_changed", {"relay": o.node, "previous": state.committed.leader.node}),)


def record_progress(o: Observation, state: ClusterState) -> tuple[Action, ...]:
    """Store the other region's addresses and, in a standby region, its term and the timeline that was reached."""
    region = state.region
    remote = o.remote
    if region is None or remote is None:
        return ()
    urls = tuple(record.api_url for record in remote.region.nodes if record.postgres_port)
    if len(urls) == len(remote.region.state.data_nodes) and set(urls) != set(region.peer_urls):
        region = replace(region, peer_urls=urls)
    if state.phase is not EpochPhase.STANDBY:
        is_due = region != state.region and state.leader == o.member and state.switchover_target is None
        return (UpdateRegion(state.with_region(region)),) if is_due else ()
    if not acts_for_relay(o, state):
        return ()
    timeline = state.committed.epoch
    position = o.server.position
    if find_remote_primary(region, remote) is not None:
        region = replace(region, term=remote.region.version[0], final_position=None)
    if position is not None and o.server.status is ServerStatus.STANDBY and is_on_remote_history(o):
        timeline = position.timeline
        # A clone or rewind copies WAL beyond the quorum LSN. WAL from the proxy shows that it was not discarded.
        if o.has_streamed_wal and state.relay == o.node and remote.leader_position is not None:
            region = replace(region, may_rewind=region.may_rewind and timeline != remote.leader_position.timeline)
    if (region, timeline) == (state.region, state.committed.epoch):
        return ()
    return (UpdateRegion(state.with_relay(state.committed.leader, timeline, region)),)


def build_fencing(state: ClusterState, region: Region, term: int) -> UpdateRegion:
    """Return the change that makes this region stop all servers, because the other one has ``term``."""
    new = state.demote_region(replace(region, term=term, is_fenced=True))
    return UpdateRegion(new, "region.fenced", {"peer": region.peer, "term": str(term)})


def fence_region(o: Observation, state: ClusterState) -> tuple[Action, ...]:
    """Return the change that fences this region, with the term that the other one has reported."""
    remote = get_remote_region(o)
    return (build_fencing(state, state.region, remote.term),) if state.region and remote else ()


def build_demotion(o: Observation, state: ClusterState) -> UpdateRegion | None:
    """Return the demotion of this stopped primary, once its quorum has all WAL and the other region responds.

    The other region may fetch the final WAL only if no election here could discard it any more.
    """
    region = state.region
    end = o.stopped_end_of_wal
    quorum = state.committed.quorum
    if region is None or end is None or o.remote is None or o.remote.region.state.relay not in o.remote.reports:
        return None
    reports = (peer.report for peer in o.peers.values() if peer.report is not None)
    if sum(r.member in quorum.members and has_reached(r.position, end) for r in reports) < quorum.num_sync:
        return None
    new = state.demote_region(replace(region, term=region.term + 1, final_position=end))
    return UpdateRegion(new, "region.demoted", {"peer": region.peer, "position": str(end.lsn)})


def select_candidate(o: Observation, state: ClusterState) -> tuple[RegionNode | None, list[RegionNode]]:
    """Return the node to promote, and the other promotable nodes.

    A streaming relay has the most WAL, whatever the age of the reports. Nodes that have diverged or are stopped count
    only if there is no other, as in a fenced region.
    """
    nodes = [node for node in list_nodes(o, state) if o.policy.is_promotable(node.member.node)]
    nodes = [node for node in nodes if node.is_following] or nodes

    def rank(node: RegionNode) -> tuple[bool, WalPosition, bool, Member]:
        is_relay = node.member.node == state.relay
        return is_relay and node.streaming, node.position, is_relay, node.member

    candidate = max(nodes, key=rank, default=None)
    return candidate, [node for node in nodes if node is not candidate]


def find_promotion_blocker(o: Observation, state: ClusterState) -> str | None:
    """Return why a promotion of this standby region would not complete now, with a hint; None if it would."""
    candidate, others = select_candidate(o, state)
    needed = 0 if o.policy.allows_async_commit else o.policy.synchronous_node_count or 1
    if o.policy.paused:
        return f"region {state.cluster} is paused: run `holdfast resume` there"
    if candidate is None:
        return f"no promotable node of region {state.cluster} has data and responds: check `holdfast status` there"
    if len(ZoneRule(o.policy, state.data_nodes).select(candidate.member.node, (n.member for n in others))) < needed:
        return (
            f"too few nodes of region {state.cluster} could confirm the commits of {candidate.member.node}: start "
            "another node (in another zone, if there are several), "
            "or run `holdfast config policy set durability=degrading` "
            "there"
        )
    return None


def build_promotion(
    o: Observation, state: ClusterState, candidate: RegionNode, others: Collection[RegionNode], fencing: str
) -> UpdateRegion:
    """Return the change that promotes ``candidate``. Any one of ``others`` may replace it if its promotion fails.

    ``fencing`` says how the operator has fenced the other region. It is empty in a switchover.
    """
    assert state.region is not None
    remote_term, remote_epoch, _ = (0, 0, 0) if o.remote is None else o.remote.region.version
    # The operator's promotion skips the term of a switchover, which the proxies take to have lost nothing.
    term = state.region.round_up(max(state.region.term, remote_term) + (REGION_COUNT if fencing else 0))
    region = replace(state.region, term=term, final_position=None, is_fenced=False, may_rewind=False)
    epoch = region.round_up(max(state.epoch, remote_epoch, candidate.position.timeline) + 1)
    quorum = Quorum(frozenset(node.member for node in others), len(others))
    committed = LeaderConfiguration(candidate.member, candidate.position.timeline, quorum)
    detail = {"candidate": candidate.member.node, "position": str(candidate.position.lsn), "term": str(term)}
    detail |= {"peer": region.peer, "fencing": fencing}
    return UpdateRegion(state.promote_region(region, epoch, committed), "region.promoted", detail)


def complete_switchover(o: Observation, state: ClusterState) -> tuple[Action, ...]:
    """Promote the region once a node has the final WAL, and another one too unless the policy lets it serve alone."""
    final_position = find_final_position(state.region, o.remote)
    candidate, others = select_candidate(o, state)
    if final_position is None or candidate is None:
        return ()
    complete = [node for node in others if has_reached(node.position, final_position)]
    is_alone = o.policy.allows_async_commit and not any(node.streaming for node in others)
    if has_reached(candidate.position, final_position) and (complete or is_alone):
        return (build_promotion(o, state, candidate, complete, ""),)
    polled_ms = max((peer.polled_ms or 0 for peer in o.peers.values()), default=0)
    is_due = has_reached(o.server.position, final_position) and o.now_ms - polled_ms >= o.timeouts.busy_loop_interval_ms
    return (PollPeers(),) if is_due else ()
