"""Preconditions of a switchover and selection of its target, which the primary's agent evaluates.

The switchover itself consists of the rules ``switchover.*`` in `holdfast.ha.rules`. It needs no election: the primary
shuts down, and names the target as the candidate once that has received the shutdown checkpoint.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.drain import DEFAULT_DRAIN, DrainOptions
from holdfast.core.model.inventory import UnloggedCheck
from holdfast.core.model.rehearsal import RehearsalFailure, RehearsalKind, RehearsalReport
from holdfast.core.model.topology import ProxyRecord
from holdfast.ha.health_checks import CANNOT_PARTICIPATE, STALE_DATA, find_finding
from holdfast.ha.observation import Observation
from holdfast.ha.sync_standbys import CATCH_UP_BYTES, find_caught_up_members
from holdfast.ha.zones import ZoneRule


@dataclass(frozen=True, slots=True)
class SwitchoverConsent:
    """The slots and unlogged rows that the stopped primary may have without aborting its switchover."""

    slots: frozenset[str] | None = frozenset()
    """The logical slots that are ready on the target, or whose loss was accepted; None to accept any loss."""
    unlogged: UnloggedCheck | None = field(default_factory=UnloggedCheck)
    """The check that has found nothing to lose while the clients were held; None to accept any loss."""


def is_switching_away(o: Observation) -> bool:
    """Return whether this is the primary in a switchover to another node or region, and not in a planned restart."""
    state = o.cluster_state
    if state is None or state.leader is None or state.leader != o.member:
        return False
    return state.is_region_switchover or state.switchover_target not in (None, o.node)


def select_switchover_target(o: Observation, requested: str | None) -> tuple[str | None, str]:
    """Return the target, or None if the switchover is refused, with the reason for the operator.

    ``requested`` is the operator's choice. Without one, the standby is chosen that would delay the clients least.
    """
    state = o.cluster_state
    if state is None or state.phase is not EpochPhase.SERVING:
        return None, (
            state and state.no_primary_reason
        ) or "there is no primary: wait until `holdfast status` shows one"
    if state.leader != o.member:
        return None, "this node is not the primary: send the request to the primary's agent"
    if o.policy.paused:
        return None, "the cluster is paused: `holdfast resume` first"
    if state.switchover_target is not None:
        return None, f"a switchover to {state.switchover_target} is already in progress"
    if requested == o.node:
        return None, f"{requested} is the primary already"
    if requested is not None and requested not in state.data_nodes:
        return None, f"there is no node {requested}; the nodes are {', '.join(state.data_nodes)}"
    if requested is not None and not o.policy.is_promotable(requested):
        return (
            None,
            f"{requested} is not promotable: run `holdfast config policy set {requested}.promotable=true` first",
        )
    ineligible = {name: text for name in state.data_nodes if (text := find_ineligibility_reason(o, name)) is not None}
    if requested is not None and requested in ineligible:
        return None, f"{requested} {ineligible[requested]}"
    local_position = o.server.position
    zones = ZoneRule(o.policy, state.data_nodes)
    # A standby that only its zone keeps out of the quorum is a valid target.
    members = state.committed.quorum.members | {
        m for m in find_caught_up_members(o, state) if zones.excludes(o.node, m.node)
    }
    lag_bytes = {
        r.member.node: local_position.lsn - r.flush_lsn
        for r in o.server.replicas
        if local_position is not None
        and o.policy.is_promotable(r.member.node)
        and r.state == "streaming"
        and r.flush_lsn is not None
        and r.member in members
        and r.member.node not in ineligible
    }
    if requested is not None and requested not in lag_bytes:
        return None, f"{requested} is not a streaming member of the quorum (see `holdfast status`)"
    if not lag_bytes:
        return None, "no standby is streaming from this primary"
    holders = o.virtual_address_holders  # the loss of a host with both roles would disconnect every client
    delayed = {*list_blocked_standbys(o), *list_replaying_standbys(o)}
    target = requested or min(
        lag_bytes,
        key=lambda node: (lag_bytes[node] > CATCH_UP_BYTES, node in delayed, node in holders, lag_bytes[node], node),
    )
    if lag_bytes[target] > CATCH_UP_BYTES:
        return None, f"{target} is {lag_bytes[target]} bytes behind: wait until it is within {CATCH_UP_BYTES}"
    if len(lag_bytes) < 2 and not o.policy.allows_async_commit and len(state.data_nodes) > 2:
        return None, "only one standby streams: after the switchover no standby could confirm a commit"
    confirming = sum(not zones.excludes(target, node) for node in (*lag_bytes, o.node) if node != target)
    needed = 0 if o.policy.allows_async_commit else o.policy.synchronous_node_count or 1
    if zones.get_zone_to_avoid(target) and confirming < needed:
        return None, f"too few standbys stream outside the zone of {target}: after the switchover writes would wait"
    return target, f"{target} streams {lag_bytes[target]} bytes behind"


def select_rehearsed_target(
    o: Observation, requested: str | None, own: RehearsalReport | None, proxies: Collection[ProxyRecord]
) -> tuple[str | None, str]:
    """Select like `select_switchover_target`, but refuse a target that failed rehearsals show to be unusable.

    A rehearsal tests a connection or a start before it is needed (`holdfast.core.model.rehearsal`). ``own`` are the
    results of this node, the primary.
    """
    best, reason = select_switchover_target(o, requested)
    if best is None or o.cluster_state is None:
        return None, reason
    refusals = []
    for node in [best] if requested else dict.fromkeys((best, *o.cluster_state.data_nodes)):
        target, reason = select_switchover_target(o, node)
        if target is None:
            continue
        blocker = next(_list_blocking_failures(o, target, own, proxies), None)
        if blocker is None:
            return target, reason
        source, failure = blocker
        refusals.append(f"{target} is not ready. {source}: {failure.message}: {failure.error}. {failure.hint}")
    return None, "\n".join(refusals)


def _list_blocking_failures(
    o: Observation, target: str, own: RehearsalReport | None, proxies: Collection[ProxyRecord]
) -> Iterator[tuple[str, RehearsalFailure]]:
    """List the failures that would take effect with ``target`` as the primary, each with its reporting process."""
    streaming = {replica.member.node for replica in o.server.replicas}
    reports = {o.node: own or RehearsalReport()}
    for name, peer in o.peers.items():
        if name in streaming and peer.report is not None and peer.report.rehearsals is not None:
            reports[name] = peer.report.rehearsals
    results = reports.pop(target, RehearsalReport())
    members = {member.name for member in results.dcs_members if not member.is_learner}
    unusable = {failure.target for failure in results.failures if failure.kind == RehearsalKind.DCS}
    for failure in results.failures:
        is_local = failure.kind in (RehearsalKind.START, RehearsalKind.AGREEMENT)
        lacks_dcs = failure.kind == RehearsalKind.DCS and bool(members) and members <= unusable
        # Any other agent may simply be down.
        lacks_agent = failure.kind == RehearsalKind.AGENT and failure.target == o.node
        if is_local or lacks_dcs or lacks_agent:
            yield target, failure
    for name, report in reports.items():
        yield from ((name, f) for f in report.failures if f.kind == RehearsalKind.SERVER and f.target == target)
    for proxy in proxies:
        # A proxy that cannot use the present primary either has nothing to lose.
        present = {failure.kind for failure in proxy.failures if failure.target == o.node}
        yield from ((f"proxy {proxy.name}", f) for f in proxy.failures if f.target == target and f.kind not in present)


def is_switchover_worth_retrying(o: Observation) -> bool:
    """Return whether a switchover has a target, or may have one once a running standby has reconnected to the DCS."""
    reports = (peer.report for peer in o.peers.values() if peer.last_poll_succeeded and peer.report is not None)
    is_reconnecting = any(report.streaming and not report.dcs_connected for report in reports)
    return is_reconnecting or select_switchover_target(o, None)[0] is not None


def find_ineligibility_reason(o: Observation, node: str) -> str | None:
    """Return why a node cannot be promoted even if it is streaming, as a phrase that follows its name.

    A host that has lost power resets no connection, so it appears to stream for a while.
    """
    peer = o.peers.get(node)
    report = peer.report if peer is not None else None
    if report is None:
        return None
    if o.cluster_state is not None and o.cluster_state.is_retiring(report.member):
        return f"is being removed or reinitialized: cancel that with `holdfast node add {node}` first"
    if report.alarm is not None:
        return f"raises an alarm: {report.alarm}"
    unresponsive_ms = o.now_ms - peer.responded_ms if peer is not None and peer.responded_ms is not None else 0
    if unresponsive_ms >= o.timeouts.unreachable_timeout_ms:
        return f"has not answered for {unresponsive_ms} ms"
    if not report.dcs_connected:
        return "cannot reach etcd, so it could not take over"
    finding = find_finding(report, CANNOT_PARTICIPATE | STALE_DATA)
    return None if finding is None else f"raises an alarm: {finding}"


def list_blocked_standbys(o: Observation) -> list[str]:
    """Name the standbys whose WAL replay waits for a query."""
    reports = (peer.report for peer in o.peers.values() if peer.last_poll_succeeded)
    return sorted(report.node for report in reports if report is not None and report.is_replay_blocked)


def list_replaying_standbys(o: Observation) -> list[str]:
    """Name the standbys that have received much more WAL than they have replayed."""
    reports = (peer.report for peer in o.peers.values() if peer.last_poll_succeeded and peer.report is not None)
    return sorted(
        report.node
        for report in reports
        if report.position and report.replay_lsn and report.position.lsn - report.replay_lsn > CATCH_UP_BYTES
    )


def describe_switchover_steps(o: Observation, target: str, drain: DrainOptions = DEFAULT_DRAIN) -> tuple[str, ...]:
    """Return the steps of a switchover, for a dry run."""
    return (
        f"1. {drain.describe_wait()}",
        f"2. {o.node} runs a checkpoint and proxies close idle server connections, to shorten the shutdown",
        f"3. {drain.describe_hold(o.policy.drain_timeout_s)}",
        f"4. {o.node} shuts down while {target} is still streaming",
        f"5. {target} is promoted in a new epoch once it has the shutdown checkpoint",
        f"6. {o.node} starts as a standby, without a rewind",
        f"If {target} does not catch up in time, {o.node} restarts and remains the primary.",
    )
