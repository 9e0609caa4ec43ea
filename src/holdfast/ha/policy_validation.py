"""Validation of a policy against the nodes of a cluster."""

from collections.abc import Sequence

from holdfast.core.config.policy import Durability, Policy
from holdfast.ha.zones import ZoneRule


def validate_policy(policy: Policy, voters: Sequence[str], witnesses: Sequence[str] = ()) -> list[str]:
    """Return the problems of a policy, each with a hint; empty if it may be set.

    ``voters`` are the data nodes only, without the ``witnesses``.
    """
    problems = [
        f"policy nodes.{name}: there is no such node (the nodes are {', '.join(voters)})"
        for name in sorted(policy.nodes)
        if name not in voters and name not in witnesses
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
        problems += _validate_zones(policy, policy.synchronous_node_count, promotable)
    return problems


def _validate_zones(policy: Policy, sync_count: int, promotable: Sequence[str]) -> list[str]:
    # A node whose zone is not known yet counts as outside, so that the agents can publish their zones one by one.
    zones = {ZoneRule(policy, promotable).get_zone_to_avoid(name) for name in promotable} - {""}
    outside = {zone: sum(policy.get_zone(name) != zone for name in promotable) for zone in sorted(zones)}
    return [
        f"policy synchronous_node_count: a primary in zone {zone} would accept no writes, because only {count} of the "
        f"promotable nodes would be in other zones: use at most {count}, or durability = degrading"
        for zone, count in outside.items()
        if count < sync_count and policy.durability is Durability.STRICT
    ]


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
