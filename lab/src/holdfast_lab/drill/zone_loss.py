"""The drill ``zone-loss``: five nodes in three zones, of which the primary's loses power."""

import asyncio
from dataclasses import dataclass

from holdfast.api.requests import send_request
from holdfast.cluster.status import read_status
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.faults.machines import BootAllHosts, WaitForQuorumSize, WaitUntilHealthy, postgres_address
from holdfast_lab.drill.hosts.probes import expect_connection_result
from holdfast_lab.drill.scenario import (
    Drill,
    DrillAction,
    DrillContext,
    DrillStep,
    Expectation,
)


def _list_primary_zone(context: DrillContext) -> tuple[str, str]:
    return context.primary, context.standbys[0]


@dataclass(frozen=True, slots=True)
class AssignZones(DrillAction):
    """Zones a, a, b, b and c, with one confirmation per commit.

    Without zones, the standby next to the primary could then be the only one that has a commit.
    """

    description = "place the nodes in three zones, with one standby in the primary's zone"

    async def perform(self, context: DrillContext) -> None:
        zones = {node: {"zone": zone} for node, zone in zip((context.primary, *context.standbys), "aabbc", strict=True)}
        await send_request(context.host_cluster, "/policy", {"nodes": zones, "synchronous_node_count": 1})


@dataclass(frozen=True, slots=True)
class CheckZoneForecast(DrillAction):
    """Check of what `holdfast status` predicts for the fault."""

    description = "check that the status tolerates the loss of every zone"

    async def perform(self, context: DrillContext) -> None:
        forecasts = (await read_status(context.host_cluster)).zones
        if len(forecasts) != 3 or any(forecast.problems for forecast in forecasts):
            context.record_problem(f"the status does not tolerate the loss of each of three zones: {forecasts}")


@dataclass(frozen=True, slots=True)
class PowerOffZone(DrillAction):
    """Simultaneous power loss of both hosts in the primary's zone, including their etcd members."""

    causes = ("unreachable",)

    description = "power loss of both hosts in the zone of the primary"

    async def perform(self, context: DrillContext) -> None:
        hosts = context.host_cluster.hosts
        nodes = _list_primary_zone(context)
        if not all(await asyncio.gather(*(asyncio.to_thread(hosts[node].power_off) for node in nodes))):
            raise FaultInjectionError(f"no process was running on one of {', '.join(nodes)}")
        context.save("powered_off_at_ms", context.now_ms())

    async def verify(self, context: DrillContext) -> str:
        addresses = [postgres_address(context, node) for node in _list_primary_zone(context)]
        return "; ".join(await asyncio.gather(*(expect_connection_result("timeout", *a) for a in addresses)))


ZONE_LOSS = Drill(
    "zone-loss",
    "The primary's zone, with two of five nodes, loses power",
    "every commit was confirmed in another zone, so a standby there is promoted and no acknowledged write is lost",
    prepare=(
        DrillStep(AssignZones()),
        DrillStep(WaitForQuorumSize(3)),
        DrillStep(WaitUntilHealthy()),
        DrillStep(CheckZoneForecast()),
    ),
    steps=(DrillStep(PowerOffZone()),),
    repair=(DrillStep(BootAllHosts()),),
    expect=Expectation(failover=True, target_stall_ms=3000),
    scenarios=("A21",),
    nodes=5,
)
