"""Validation of a policy against the nodes of a cluster."""

from __future__ import annotations

from collections.abc import Sequence

from holdfast.config.policy import Durability, Policy


def validate_policy(policy: Policy, voters: Sequence[str]) -> list[str]:
    """Return the problems of a policy, each with a hint; empty if it may be set."""
    problems = [
        f"policy nodes.{name}: there is no such node (the nodes are {', '.join(voters)})"
        for name in sorted(policy.nodes)
        if name not in voters
    ]
    promotable = [name for name in voters if policy.is_promotable(name)]
    if len(promotable) < 2 <= len(voters):
        problems.append("policy promotable: a failover needs at least two promotable nodes")
    elif len(promotable) < min(3, len(voters)) and policy.durability is Durability.STRICT:
        names = " and ".join(promotable)
        problems.append(
            f"policy promotable: only {names} would be promotable, and with durability = strict neither could be "
            "promoted without the other: leave three nodes promotable, or set durability = degrading"
        )
    if policy.synchronous_node_count is not None:
        problems += _validate_sync_count(policy, policy.synchronous_node_count, len(promotable) - 1)
    return problems


def _validate_sync_count(policy: Policy, sync_count: int, standbys: int) -> list[str]:
    if policy.durability is Durability.STRICT and sync_count > max(1, standbys - 1):
        return [
            f"policy synchronous_node_count: {sync_count} of {standbys} standbys would block all writes if one node "
            f"failed: use at most {max(1, standbys - 1)}, or durability = degrading"
        ]
    if policy.durability is Durability.DEGRADING and sync_count > standbys:
        standby_text = "there is only 1 standby" if standbys == 1 else f"there are only {standbys} standbys"
        return [f"policy synchronous_node_count: {standby_text} to confirm a commit, not {sync_count}"]
    return []
