"""Explanations of why no node can be promoted safely, with hints for the operator."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import ClusterState, LeaderConfiguration, Member
from holdfast.core.model.findings import Severity
from holdfast.core.model.node_report import NodeReport
from holdfast.ha.durability import is_async
from holdfast.ha.quorum import has_enough_participants
from holdfast.ha.zones import ZoneRule

DEGRADE_HINT = "`holdfast config policy set durability=degrading` allows writes without a standby"
_REBUILDING = "is being rewound or cloned"


@dataclass(frozen=True, slots=True)
class FailoverBlocker:
    """Reason why the cluster has no writable primary. It would be resolved if all ``missing_nodes`` returned.

    The texts contain no times, so they change only when the situation does.
    """

    message: str
    missing_nodes: tuple[str, ...]
    hint: str

    def __str__(self) -> str:
        return f"{self.message}; {self.hint}"


RespondingNodes = Mapping[str, Member | None]
"""Nodes whose agents respond, each with its data directory (None if it has no usable one)."""


def has_alarm(report: NodeReport) -> bool:
    return report.alarm is not None or any(finding.severity is Severity.ALARM for finding in report.findings)


def is_rebuilding(report: NodeReport) -> bool:
    """Return whether a rewind or clone is running on the node, or is being prepared and no alarm stands in its way."""
    is_due = report.goal_state in ("rejoin", "repair_clone")
    return report.observed_state == "rebuilding" or (is_due and not has_alarm(report))


def explain_prevote_failure(
    state: ClusterState,
    available: frozenset[Member],
    responding: RespondingNodes,
    rebuilding: Collection[str],
    policy: Policy,
    unverified: Collection[Member] = (),
) -> FailoverBlocker:
    """Explain a failed pre-vote.

    ``available`` are the members that would join the election, and ``rebuilding`` the nodes being rewound or cloned.
    The WAL of the ``unverified`` members may have gone back in time.
    """
    committed = state.committed
    if state.has_sole_copy:
        leader = committed.leader.node
        detail = describe_missing_member(committed.leader, responding, rebuilding)
        hint = f"{format_restore_hint([leader])}, or see `holdfast failover --help` and `holdfast restore --help`"
        return FailoverBlocker(f"only {leader} is known to have every acknowledged commit: {detail}", (leader,), hint)
    committed_members = committed.quorum.members | {committed.leader}
    missing = {
        m.node: describe_missing_member(m, responding, rebuilding) for m in sorted(committed_members - available)
    }
    # If a node is present with its current data directory, its former one cannot return.
    present = {m.node for m in available & committed_members}
    text = ", ".join(missing.values())
    nodes = tuple(name for name in missing if name not in present)
    if not has_enough_participants(committed, available):
        return _explain_missing_participants(committed, text, nodes, rebuilding)
    if not has_enough_participants(committed, available, unverified):
        restarted = ", ".join(sorted(m.node for m in available & committed_members if m in unverified))
        return FailoverBlocker(
            f"the WAL of {restarted} must be compared with that of all other nodes after a restart, because a disk "
            f"that was restored from a snapshot would lack acknowledged commits: {text}",
            nodes,
            f"{format_restore_hint(nodes)}, or run `holdfast failover --force`, which loses nothing if no disk was "
            "restored",
        )
    if not any(policy.is_promotable(m.node) for m in available):
        available_names = ", ".join(sorted(m.node for m in available))
        return FailoverBlocker(
            f"no available node is promotable by policy ({available_names}): {text}",
            nodes,
            f"{format_restore_hint(nodes, rebuilding)}, or `holdfast config policy set NODE.promotable=true`",
        )
    others = [name for name in responding if name not in {m.node for m in available}]
    ineligible = missing | {
        name: f"{name} {_REBUILDING if name in rebuilding else 'cannot follow'}"
        for name in others
        if name not in missing
    }
    text = ", ".join(ineligible.values()) or "there is no other node"
    nodes = tuple(name for name in ineligible if name not in present)
    zones = ZoneRule(policy, {*responding, *(m.node for m in committed_members)})
    standby = "a node in another zone" if zones.applies_to(available) else "another node"
    message = f"{_format_node_names(available)} could be promoted, but {standby} must confirm the first commit: {text}"
    return FailoverBlocker(
        message, nodes, f"{format_restore_hint(nodes, rebuilding)}, or: {DEGRADE_HINT}" if nodes else DEGRADE_HINT
    )


def _explain_missing_participants(
    committed: LeaderConfiguration, text: str, nodes: tuple[str, ...], rebuilding: Collection[str]
) -> FailoverBlocker:
    # A rebuilt data directory is no participant, so waiting is the advice only if no other node can return.
    quorum = committed.quorum
    leader = committed.leader.node
    intact = [name for name in ((leader,) if is_async(quorum) else nodes) if name not in rebuilding]
    restore_hint = format_restore_hint(intact, () if intact else rebuilding)
    if is_async(quorum):
        message = f"replication was asynchronous, and no standby is known to be close enough to {leader}: {text}"
        hint = "or accept more data loss with `holdfast config policy set max_failover_lag_bytes=`"
        return FailoverBlocker(message, nodes, f"{restore_hint}, {hint}")
    member_names = sorted({m.node for m in quorum.members})
    needed_count = quorum.participants_needed
    requirement = (
        f"{leader}, or {needed_count} of {', '.join(member_names)}" if needed_count <= len(member_names) else leader
    )
    message = f"to preserve every acknowledged commit, {requirement} must be available: {text}"
    return FailoverBlocker(message, nodes, f"{restore_hint} (as many as required)")


def describe_missing_member(member: Member, responding: RespondingNodes, rebuilding: Collection[str]) -> str:
    """Return a clause that says why ``member`` cannot join an election, such as ``n2 does not answer``."""
    node = member.node
    if node not in responding:
        return f"{node} does not answer"
    if node in rebuilding:
        return f"{node} {_REBUILDING}"
    current = responding[node]
    if current is None:
        return f"{node} has lost its data directory"
    if current != member:
        return f"{node} has a different data directory than the quorum expects"
    return f"{node} cannot join an election"


def format_restore_hint(nodes: Iterable[str], rebuilding: Collection[str] = ()) -> str:
    """Return the advice to wait for the ``rebuilding`` nodes, and then to restart the rest of ``nodes``."""
    others = ", ".join(name for name in nodes if name not in rebuilding)
    restart = f"restart with its existing data: {others}"
    if not rebuilding:
        return restart
    wait = f"wait for {', '.join(sorted(rebuilding))} to rejoin, which needs no action"
    return f"{wait}, or {restart}" if others else wait


def _format_node_names(available: frozenset[Member]) -> str:
    return " or ".join(sorted(m.node for m in available))
