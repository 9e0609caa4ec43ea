"""The choice of the hosts that run an etcd member (docs/admin/membership.md)."""

from collections.abc import Collection

from holdfast.core.config.policy import Policy

MIN_MEMBERS = 3


def count_members(hosts: int) -> int:
    """Return the number of etcd members for so many hosts. An even number would tolerate no more failures."""
    if hosts < MIN_MEMBERS:
        return 1
    return 5 if hosts >= 5 else MIN_MEMBERS


def select_new_members(
    voters: Collection[str], members: Collection[str], spares: Collection[str], policy: Policy
) -> list[str]:
    """Return the ``spares`` among the ``voters`` that must join the ``members``, from the least used zones first."""
    zones = [policy.get_zone(name) for name in members]
    remaining = sorted(name for name in spares if name in voters and name not in members)
    selected = []
    while remaining and len(zones) < count_members(len(voters)):
        name = min(remaining, key=lambda spare: zones.count(policy.get_zone(spare)))
        remaining.remove(name)
        zones.append(policy.get_zone(name))
        selected.append(name)
    return selected


def rank_leaders(primary: str, members: Collection[str], policy: Policy) -> list[str]:
    """Return the other ``members``, beginning with those that are least likely to fail together with a primary."""
    zone = policy.get_zone(primary)
    others = [name for name in members if name != primary]
    return sorted(others, key=lambda name: (policy.get_zone(name) == zone, name))
