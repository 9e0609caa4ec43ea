"""Rules for adding, removing and reinitializing a node (docs/internals/protocol.md, "Changing the members").

A change has two steps. `plan_node_change` checks the request, which is then stored as the cluster state's one pending
change. `plan_completion` ends it once that is safe, for example when the quorum no longer names a removed node.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from holdfast.core.config.policy import Durability, Policy
from holdfast.core.model.cluster_state import ClusterState, Member, NodeChange, NodeOperation
from holdfast.core.model.errors import RefusalCode, RefusedError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.node_report import NodeReport
from holdfast.ha.actions import Action, CompleteNodeChange, DeleteNodeRecords
from holdfast.ha.durability import compute_num_sync
from holdfast.ha.observation import Observation
from holdfast.ha.policy_validation import validate_policy
from holdfast.ha.region import list_nodes
from holdfast.ha.sync_standbys import find_caught_up_members, parse_effective_quorum
from holdfast.ha.zones import ZoneRule

NOT_A_MEMBER = "not_a_member"
COMPLETION_RULE = "membership.complete"
RETRY_MESSAGE = "the primary or the cluster state is changing: try again"
"""The response to a request that changed nothing and may be repeated. Commands of 0.3.0 compare it."""
NO_AGENT_MESSAGE = "no agent or witness named {node} responds to the primary"
MIN_VOTERS = 3
"""Fewest voters of which a majority remains when the primary has failed."""
_CLONE_CONNECTIONS = 2
"""WAL senders that pg_basebackup uses, and slots that a new node needs while it runs."""


class ChangeRefusedError(RefusedError):
    """A requested change is invalid or unsafe. The message gives the reason and a hint."""


@dataclass(frozen=True, slots=True)
class NodeChangePlan:
    """The pending change that the cluster state should have after a request, and what will happen."""

    change: NodeChange | None
    summary: str
    steps: tuple[str, ...] = ()
    relay: Member | None = None
    """The node that replaces the relay of a standby region, in the same compare-and-swap."""


def plan_node_change(
    o: Observation, state: ClusterState, operation: NodeOperation, node: str, *, is_witness: bool
) -> NodeChangePlan:
    """Check a request on the primary or the relay. Raises `ChangeRefusedError`.

    A repeated request changes nothing, and one for the node of the pending change replaces that change.
    """
    pending = state.node_change
    is_voter = node in state.voters
    if pending is not None and (pending.node, pending.operation) == (node, operation):
        return NodeChangePlan(pending, f"{_format_command(pending)} is already in progress")
    if operation is (NodeOperation.ADD if is_voter else NodeOperation.REMOVE):
        if pending is not None and pending.node == node:
            return NodeChangePlan(None, f"cancel {_format_command(pending)}")
        return NodeChangePlan(pending, f"{node} is {'already' if is_voter else 'not'} a member")
    if pending is not None and pending.node != node:
        undo = "remove" if pending.operation is NodeOperation.ADD else "add"
        raise ChangeRefusedError(
            f"{_format_command(pending)} is in progress, and only one member changes at a time: run it again to "
            f"wait for it, or cancel it with `holdfast node {undo} {pending.node}`"
        )
    if o.policy.paused:
        raise ChangeRefusedError("the cluster is paused: run `holdfast resume` first")
    if state.switchover_target is not None:
        raise ChangeRefusedError("a switchover is in progress: try again when it has completed")
    if state.leader is not None and node == state.leader.node:
        raise ChangeRefusedError(f"{node} is the primary: run `holdfast switchover` first")
    if operation is NodeOperation.ADD:
        plan = _plan_addition(o, state, node, is_witness=is_witness)
    elif node == state.relay:
        relay = _select_next_relay(o, state)
        plan = (
            _plan_removal(o, state, node)
            if operation is NodeOperation.REMOVE
            else _plan_reinit(o, state, node, relay.node)
        )
        plan = replace(plan, steps=(f"make {relay.node} the relay", *plan.steps), relay=relay)
    else:
        plan = (
            _plan_removal(o, state, node) if operation is NodeOperation.REMOVE else _plan_reinit(o, state, node, o.node)
        )
    return plan


def _select_next_relay(o: Observation, state: ClusterState) -> Member:
    nodes = [node for node in list_nodes(o, state) if node.is_following and node.member.node != state.relay]
    if not nodes:
        raise ChangeRefusedError(
            f"{state.relay} is the relay, and no other node can replace it: repair or add one first. If the region "
            "cannot follow the primary region, run `holdfast region rejoin`"
        )
    return max(nodes, key=lambda node: (o.policy.is_promotable(node.member.node), node.position, node.member)).member


def _format_command(change: NodeChange) -> str:
    return f"`holdfast node {change.operation.value} {change.node}`"


def _get_recent_report(o: Observation, node: str) -> NodeReport | None:
    peer = o.peers.get(node)
    if peer is None or peer.responded_ms is None or o.now_ms - peer.responded_ms > o.timeouts.unreachable_timeout_ms:
        return None
    return peer.report


def _require_report(o: Observation, node: str) -> NodeReport:
    report = _get_recent_report(o, node)
    if report is None:
        raise ChangeRefusedError(
            f"{NO_AGENT_MESSAGE.format(node=node)}: start it with this cluster's name, DCS "
            "endpoints and secrets, and check the network path to its api.port",
            RefusalCode.NO_AGENT,
        )
    if report.alarm is not None:
        raise ChangeRefusedError(f"{node} has an alarm: {report.alarm}")
    if not report.dcs_connected:
        raise ChangeRefusedError(f"{node} is not connected to the DCS: check its dcs.endpoints")
    return report


def _list_quorum_step(state: ClusterState, step: str) -> tuple[str, ...]:
    """Return a step that changes the quorum, or none in a standby region, which has no quorum."""
    return (step,) if state.relay is None else ()


def _plan_addition(o: Observation, state: ClusterState, node: str, *, is_witness: bool) -> NodeChangePlan:
    report = _require_report(o, node)
    if all(finding.code != NOT_A_MEMBER for finding in report.findings):
        raise ChangeRefusedError(f"{node} does not report that it waits to be added: check its log and try again")
    steps = [f"add {node} to the voters"]
    if not is_witness:
        steps += [
            f"create a replication slot for {node} on every node",
            f"clone {o.node}" if report.member is None else "reuse its data directory, or else rewind or clone it",
            *_list_quorum_step(state, f"add {node} to the quorum once it has caught up, if the policy allows"),
        ]
    change = NodeChange(NodeOperation.ADD, node, is_witness=is_witness)
    return NodeChangePlan(change, f"add the {'witness' if is_witness else 'node'} {node}", tuple(steps))


def check_replication_capacity(primary: str, free: Mapping[str, int]) -> None:
    """Refuse a new data node unless enough is ``free`` of each parameter's limit. Raises `ChangeRefusedError`."""
    for parameter, count in free.items():
        if count < _CLONE_CONNECTIONS:
            raise ChangeRefusedError(
                f"{parameter} on {primary} leaves {count} unused, and a new node needs {_CLONE_CONNECTIONS}: raise it "
                "with `holdfast config set`, and run `holdfast restart --rolling`"
            )


def may_undo_growth(state: ClusterState, node: str) -> bool:
    """Return whether ``node`` can be removed without checks, because only the first node has ever held commits."""
    holders = (state.committed.leader, *state.committed.quorum.members)
    return state.has_sole_copy and all(member.node != node for member in holders)


def _plan_removal(o: Observation, state: ClusterState, node: str) -> NodeChangePlan:
    voters = [name for name in state.voters if name != node]
    if may_undo_growth(state, node):
        return NodeChangePlan(NodeChange(NodeOperation.REMOVE, node), f"remove {node}, on which no commit relies")
    if len(voters) < MIN_VOTERS:
        raise ChangeRefusedError(
            f"without {node}, only {' and '.join(voters)} would vote, and a failover needs at least {MIN_VOTERS} "
            "voters: first add a node or a witness with `holdfast node add`"
        )
    silent = [name for name in voters if name != o.node and _get_recent_report(o, name) is None]
    if (
        (node == o.node or _get_recent_report(o, node) is not None)
        and silent
        and len(voters) - len(silent) - 1 <= len(voters) // 2
    ):
        raise ChangeRefusedError(
            f"without {node}, too few voters would be running to replace a failed primary: first start or remove "
            f"{', '.join(silent)}"
        )
    steps = [f"remove {node} from the voters, and delete its address and its policy entry"]
    if node not in state.witnesses:
        _check_policy(o.policy, state, node)
        _check_quorum(o, state, node, may_degrade=False)
        steps = [
            *_list_quorum_step(state, f"stop sending reads to {node}, and remove it from the quorum"),
            *steps,
            f"drop the replication slots of {node}",
            f"stop PostgreSQL on {node} and keep its data directory",
        ]
    return NodeChangePlan(NodeChange(NodeOperation.REMOVE, node), f"remove {node}", tuple(steps))


def _check_policy(policy: Policy, state: ClusterState, node: str) -> None:
    remaining = [name for name in state.data_nodes if name != node]
    is_strict = policy.durability is Durability.STRICT
    promotable = [name for name in remaining if policy.is_promotable(name)]
    if policy.is_promotable(node) and len(promotable) < (3 if is_strict else 2):
        raise ChangeRefusedError(
            f"without {node}, only {' and '.join(promotable)} would be promotable, and one failure would stop writes: "
            "first add a node with `holdfast node add`" + (", or set durability=degrading" if is_strict else "")
        )
    if problems := validate_policy_change(
        policy, policy, state.with_node_change(NodeChange(NodeOperation.REMOVE, node))
    ):
        raise ChangeRefusedError("; ".join(problems))


def validate_policy_change(before: Policy, after: Policy, state: ClusterState) -> list[str]:
    """Return the problems of a new policy with the current members, and with those that a pending removal leaves.

    Unchanged entries of former members are ignored, because the primary may not have deleted them yet.
    """
    former = (name for name, tags in before.nodes.items() if name not in state.voters and after.nodes.get(name) == tags)
    after = remove_from_policy(after, *former)
    change = state.node_change
    problems = validate_policy(after, state.data_nodes, state.witnesses)
    if problems or change is None or change.operation is not NodeOperation.REMOVE:
        return problems
    later = state.complete_node_change()
    problems = validate_policy(remove_from_policy(after, change.node), later.data_nodes, later.witnesses)
    return [f"after the removal of {change.node}, {problem}" for problem in problems]


def remove_from_policy(policy: Policy, *nodes: str) -> Policy:
    return policy.model_copy(update={"nodes": {name: tags for name, tags in policy.nodes.items() if name not in nodes}})


def _check_quorum(o: Observation, state: ClusterState, node: str, *, may_degrade: bool) -> None:
    """Refuse to give up a member of the quorum unless the standbys that have caught up can confirm commits."""
    members = state.committed.quorum.members
    if all(member.node != node for member in members):
        return
    others = {m for m in members if m.node != node}
    streaming = others & find_caught_up_members(o, state)
    needed = compute_num_sync(o.policy, len(others))
    if may_degrade or (streaming and needed is not None and len(streaming) >= needed):
        return
    if not streaming:
        detail = "it is the standby with the last copy of acknowledged commits"
    else:
        detail = f"only {', '.join(sorted(m.node for m in streaming))} would be left to confirm commits"
    if zone := ZoneRule(o.policy, state.data_nodes).get_zone_to_avoid(o.node):
        detail += f" outside zone {zone}"
    raise ChangeRefusedError(
        f"the quorum needs {node}: {detail}. Restore or add another standby{' in another zone' if zone else ''}, and "
        "wait until `holdfast status` shows it in the quorum"
    )


def _plan_reinit(o: Observation, state: ClusterState, node: str, source: str) -> NodeChangePlan:
    if node not in state.data_nodes:
        raise ChangeRefusedError(f"there is no data node {node}; the nodes are {', '.join(state.data_nodes)}")
    member = o.member if node == o.node else _require_report(o, node).member
    if member is None:
        return NodeChangePlan(state.node_change, f"{node} has no complete data directory and is already being rebuilt")
    _check_quorum(o, state, node, may_degrade=o.policy.allows_async_commit)
    steps = (
        *_list_quorum_step(
            state,
            f"stop sending reads to {node}, and remove it from the quorum "
            "(without another standby, commit asynchronously)",
        ),
        f"copy {source} beside the present files of {node}",
        f"stop PostgreSQL on {node}, take a capture, and replace its files with the copy",
        *_list_quorum_step(state, f"add {node} to the quorum once it has caught up, if the policy allows"),
    )
    return NodeChangePlan(NodeChange(NodeOperation.REINIT, node, member.incarnation), f"reinitialize {node}", steps)


def plan_completion(o: Observation, state: ClusterState) -> tuple[Action, ...]:
    """Return the primary's or relay's actions that complete the pending change, or delete records of former members.

    Such records outlive a failover just after the removal, and return with a backup of the DCS or a partitioned node.
    """
    change = state.node_change
    if change is None:
        return tuple(map(DeleteNodeRecords, sorted(o.addressed_nodes.union(o.policy.nodes).difference(state.voters))))
    if change.operation is NodeOperation.REMOVE and state.relay is None and is_in_quorum(o, state, change.node):
        return ()
    if change.operation is NodeOperation.REINIT:
        report = _get_recent_report(o, change.node)
        if report is None or report.member is None or report.member.incarnation == change.incarnation:
            return ()
    return (CompleteNodeChange(),)


def is_in_quorum(o: Observation, state: ClusterState, node: str) -> bool:
    """Return whether the cluster state or the primary's setting names the node, or the setting is not known."""
    in_postgres = parse_effective_quorum(o.server.synchronous_standby_names)
    return in_postgres is None or any(m.node == node for m in state.committed.quorum.members | in_postgres.members)


def find_missing_membership(o: Observation) -> Iterator[Finding]:
    """Yield an alarm if this agent or witness is not a member of the cluster."""
    if o.is_outside_cluster:
        yield Finding(
            NOT_A_MEMBER,
            Severity.ALARM,
            f"{o.node} is not a member of the cluster",
            "It neither votes nor serves clients, and its data is left unchanged.",
            f"Run `holdfast node add {o.node}` to add it. If it was removed, stop this process.",
        )
