"""Why nobody can take over safely now: which nodes are missing, and what people can do about it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from holdfast.config.policy import Policy
from holdfast.ha.durability import is_async
from holdfast.ha.quorum import has_enough_participants
from holdfast.model.cluster_state import LeaderConfiguration, Member

DEGRADE_HINT = "`holdfast policy set durability=degrading` lets it go on alone"


@dataclass(frozen=True, slots=True)
class FailoverBlocker:
    """What stands in the way of a primary. ``away``: the nodes that would mend it if all of them came back.

    ``remedy`` is what people can do. The words do not tick: they change when a node comes or goes, and not with time.
    """

    message: str
    missing_nodes: tuple[str, ...]
    hint: str

    def __str__(self) -> str:
        return f"{self.message}; {self.hint}"


RespondingNodes = Mapping[str, Member | None]
"""Whose agents answer, each with the directory that it has (None: none that could be started)."""


def explain_prevote_failure(
    committed: LeaderConfiguration, available: frozenset[Member], responding: RespondingNodes, policy: Policy
) -> FailoverBlocker:
    """Why an epoch that is opened now could not be recruited, or its candidate not pass the barrier.

    ``willing`` are the directories that would join it. Call it only if the pre-vote fails.
    """
    quorum, leader = committed.quorum, committed.leader
    committed_members = quorum.members | {leader}
    missing = {m.node: describe_missing_member(m, responding) for m in sorted(committed_members - available)}
    present = {
        m.node for m in available & committed_members
    }  # if a former directory is counted on, too, it is gone for good
    text, nodes = ", ".join(missing.values()), tuple(name for name in missing if name not in present)
    if not has_enough_participants(committed, available):
        if is_async(quorum):
            message = f"commits were local, and nobody who can join is known to be near enough to {leader.node}: {text}"
            return FailoverBlocker(
                message,
                nodes,
                f"{format_restore_hint([leader.node])}, or let go of more with `holdfast policy set max_failover_lag_bytes=`",
            )
        member_names = sorted({m.node for m in quorum.members})
        needed_count = quorum.participants_needed
        requirement = (
            f"{leader.node}, or {needed_count} of {', '.join(member_names)}"
            if needed_count <= len(member_names)
            else leader.node
        )
        message = f"to be sure of every acknowledged commit, {requirement} must be there: {text}"
        return FailoverBlocker(message, nodes, f"{format_restore_hint(nodes)} (as many as it takes)")
    if not any(policy.is_promotable(m.node) for m in available):
        available_names = ", ".join(sorted(m.node for m in available))
        return FailoverBlocker(
            f"policy lets none of those be promoted who could be ({available_names}): {text}",
            nodes,
            f"{format_restore_hint(nodes)}, or `holdfast policy set NODE.promotable=true`",
        )
    others = [name for name in responding if name not in {m.node for m in available}]
    ineligible = {**missing, **{name: f"{name} cannot follow" for name in others if name not in missing}}
    text, nodes = (
        ", ".join(ineligible.values()) or "there is no other",
        tuple(name for name in ineligible if name not in present),
    )
    message = f"{_format_node_names(available)} could lead, and another node must confirm the first commit: {text}"
    return FailoverBlocker(
        message, nodes, f"{format_restore_hint(nodes)}, or: {DEGRADE_HINT}" if nodes else DEGRADE_HINT
    )


def describe_missing_member(member: Member, responding: RespondingNodes) -> str:
    """Why a directory that is counted on does not count now."""
    node = member.node
    if node not in responding:
        return f"{node} does not answer"
    current = responding[node]
    if current is None:
        return f"{node} has lost its data directory"
    if current != member:
        return f"{node} has another data directory than the one that is counted on"
    return f"{node} is not fit to join"


def format_restore_hint(nodes: Iterable[str]) -> str:
    """What people do about nodes that are missing."""
    return f"bring back, with its data: {', '.join(nodes)}"


def _format_node_names(available: frozenset[Member]) -> str:
    return " or ".join(sorted(m.node for m in available))
