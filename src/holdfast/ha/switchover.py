"""Whether a switchover may begin, and to whom (docs/protocol.md, "Switchover")."""

from __future__ import annotations

from holdfast.ha.health_checks import CANNOT_PARTICIPATE, STALE_DATA, find_finding
from holdfast.ha.observation import Observation
from holdfast.ha.sync_standbys import CATCH_UP_BYTES
from holdfast.model.cluster_state import EpochPhase


def select_switchover_target(o: Observation, requested: str | None) -> tuple[str | None, str]:
    """The node to hand over to, or None with the reason why not, in words for the person who asked."""
    cluster_state = o.cluster_state
    if cluster_state is None or cluster_state.phase is not EpochPhase.SERVING:
        return None, "no primary serves now: wait until `holdfast status` shows one"
    if cluster_state.leader != o.member:
        return None, "this node does not lead: ask the primary's agent"
    if o.policy.paused:
        return None, "the cluster is paused: `holdfast resume` first"
    if cluster_state.switchover_target is not None:
        return None, f"a switchover to {cluster_state.switchover_target} is already under way"
    if requested == o.node:
        return None, f"{requested} is the primary already"
    if requested is not None and requested not in cluster_state.data_nodes:
        return None, f"there is no node {requested}; the nodes are {', '.join(cluster_state.data_nodes)}"
    if requested is not None and not o.policy.is_promotable(requested):
        return (
            None,
            f"{requested} is not to be promoted by policy: `holdfast policy set {requested}.promotable=true` first",
        )
    ineligible = {
        name: text for name in cluster_state.data_nodes if (text := find_ineligibility_reason(o, name)) is not None
    }
    if requested is not None and requested in ineligible:
        return None, f"{requested} {ineligible[requested]}"
    local_position = o.server.position
    lag_bytes = {
        r.member.node: local_position.lsn - r.flush_lsn
        for r in o.server.replicas
        if local_position is not None and o.policy.is_promotable(r.member.node) and r.state == "streaming" and r.flush_lsn is not None
        and r.member in cluster_state.committed.quorum.members and r.member.node not in ineligible
    }  # fmt: skip
    if requested is not None and requested not in lag_bytes:
        return None, f"{requested} is not a member that streams from this primary now (see `holdfast status`)"
    if not lag_bytes:
        return None, "no standby streams from this primary now"
    target = requested or min(lag_bytes, key=lambda node: (lag_bytes[node], node))
    if lag_bytes[target] > CATCH_UP_BYTES:
        return None, f"{target} is {lag_bytes[target]} bytes behind: wait until it is within {CATCH_UP_BYTES}"
    if len(lag_bytes) < 2 and not o.policy.allows_async_commit and len(cluster_state.data_nodes) > 2:
        return None, "only one standby streams: after the switchover nobody could confirm a commit"
    return target, f"{target} streams {lag_bytes[target]} bytes behind"


def find_ineligibility_reason(o: Observation, node: str) -> str | None:
    """Why a node could not lead although it may stream, in words that follow its name; None if nothing speaks against.

    A node that never said anything is told by its not streaming, not here. One that fell silent may seem to stream for
    a while longer: a host without power resets no connection.
    """
    peer = o.peers.get(node)
    report = peer.report if peer is not None else None
    if report is None:
        return None
    if report.alarm is not None:
        return f"raises an alarm: {report.alarm}"
    unresponsive_ms = o.now_ms - peer.responded_ms if peer is not None and peer.responded_ms is not None else 0
    if unresponsive_ms >= o.timeouts.unreachable_timeout_ms:
        return f"has not answered for {unresponsive_ms} ms"
    if not report.dcs_connected:
        return "cannot reach the store, so it could not take over"
    finding = find_finding(report, CANNOT_PARTICIPATE | STALE_DATA)
    return None if finding is None else f"raises an alarm: {finding}"


def describe_switchover_steps(o: Observation, target: str) -> tuple[str, ...]:
    """What a switchover to ``target`` would do, in order, for people."""
    t = o.timeouts
    return (
        f"1. a checkpoint on {o.node}, and proxies let go of its sessions that nobody uses, so that its stop is short",
        "2. proxies hold new statements",
        f"3. transactions that run may end, for at most {t.switchover_drain_timeout_ms} ms; then they end with an error",
        f"4. {o.node} stops in good order while {target} still streams, within {t.switchover_stop_timeout_ms} ms",
        f"5. once {target} has the last record, an epoch is opened, and {target} is promoted in it",
        f"6. {o.node} follows it, and nothing is rewound",
        f"If {target} does not get that far in time, {o.node} starts again and goes on leading.",
    )
