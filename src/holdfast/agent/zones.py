"""Service that publishes a voter's configured zone and reports commits that do not leave the primary's zone."""

from dataclasses import dataclass

from holdfast.agent.findings import HealthFindings
from holdfast.agent.operator_requests import ClusterControl
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.findings import Finding, Severity
from holdfast.ha.zones import check_zone_redundancy
from holdfast.system import pacing


@dataclass(frozen=True, slots=True)
class ZoneService:
    """The service of one voter. ``zone`` comes from its configuration file and may be empty.

    The zone is copied to the policy, so that all voters agree on it and still know it when this host is down.
    """

    name: str
    zone: str
    control: ClusterControl
    findings: HealthFindings
    timeouts: Timeouts

    async def run(self) -> None:
        while True:
            await self.check()
            await pacing.pause(self.timeouts.role_check_interval_ms)

    async def check(self) -> None:
        state = self.control.cluster_state
        if state is None or state.upstream_node is None or self.name not in state.voters:
            return
        is_primary = state.leader is not None and state.leader.node == self.name
        alarm = check_zone_redundancy(self.control.policy(), state) if is_primary else None
        self.findings.replace("zones", [finding for finding in (alarm, await self._publish_zone()) if finding])

    async def _publish_zone(self) -> Finding | None:
        in_policy = self.control.policy().get_zone(self.name)
        if self.zone in ("", in_policy):
            return None
        if in_policy:
            detail = f"The policy's zone {in_policy} overrides it."
            hint = f"Correct the file, or run `holdfast config policy set {self.name}.zone={self.zone}`."
        elif self.control.is_awaiting_clone():
            return None  # a second zone would make every failover wait for this node's clone
        else:
            succeeded, hint = await self.control.set_policy({"nodes": {self.name: {"zone": self.zone}}})
            if succeeded:
                return None
            detail = "It could not be stored in the policy."
        message = f"the configured zone {self.zone} is not in effect"
        return Finding("zone_not_applied", Severity.WARNING, message, detail, hint)
