"""Choice of the synchronous standbys by availability zone (docs/concepts/durability.md)."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from holdfast.core.config.policy import Durability, Policy
from holdfast.core.model.cluster_state import ClusterState, Member
from holdfast.core.model.findings import Finding, Severity


@dataclass(frozen=True, slots=True)
class ZoneRule:
    """The requirement that commits are confirmed outside the primary's zone.

    It is in force if replication is synchronous by policy and the promotable ``data_nodes`` span several zones.
    """

    policy: Policy = field(repr=False)
    data_nodes: Collection[str]

    def get_zone_to_avoid(self, primary: str) -> str:
        """Return the zone whose standbys must not confirm commits of ``primary``, or an empty string."""
        policy = self.policy
        if not policy.nodes or policy.durability is Durability.ASYNCHRONOUS:
            return ""
        zones = {policy.get_zone(node) for node in self.data_nodes if policy.is_promotable(node)} - {""}
        return policy.get_zone(primary) if len(zones) > 1 else ""

    def applies_to(self, candidates: Iterable[Member]) -> bool:
        """Return whether any of ``candidates`` would need a standby in another zone as the primary."""
        return any(self.get_zone_to_avoid(m.node) for m in candidates)

    def excludes(self, primary: str, standby: str) -> bool:
        """Return whether ``standby`` is in the primary's zone, or might be because it has none."""
        zone = self.get_zone_to_avoid(primary)
        return bool(zone) and self.policy.get_zone(standby) in (zone, "")

    def select(self, primary: str, available: Iterable[Member]) -> frozenset[Member]:
        """Return the ``available`` standbys that may confirm commits.

        Under ``degrading``, standbys in the primary's zone are the last resort before asynchronous replication.
        """
        members = frozenset(available)
        outside = frozenset(m for m in members if not self.excludes(primary, m.node))
        return outside if outside or self.policy.durability is Durability.STRICT else members


def is_confirmed_outside(policy: Policy, state: ClusterState, zone: str) -> bool:
    """Return whether every set of standbys that satisfies the committed quorum has one outside ``zone``."""
    quorum = state.committed.quorum
    return quorum.num_sync > sum(policy.get_zone(m.node) in (zone, "") for m in quorum.members)


def check_zone_redundancy(policy: Policy, state: ClusterState) -> Finding | None:
    """Return an alarm if `ZoneRule` is in force but the committed quorum does not satisfy it."""
    zone = ZoneRule(policy, state.data_nodes).get_zone_to_avoid(state.committed.leader.node)
    if not zone or is_confirmed_outside(policy, state, zone):
        return None
    return Finding(
        "zone_redundancy_lost",
        Severity.ALARM,
        f"commits are acknowledged without a copy outside zone {zone}",
        "No standby in another zone is synchronous, so the loss of this zone can lose acknowledged commits.",
        "Restore a promotable standby in another zone; the primary then makes it synchronous.",
    )
