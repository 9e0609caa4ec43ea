"""The drill ``snapshot-rollback``: a node returns with its identity, but without WAL that it has confirmed."""

import asyncio
from dataclasses import dataclass

from holdfast.core.model.errors import DcsUnavailableError
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.faults.machines import (
    BootAllHosts,
    PowerOff,
    PowerOffAllHosts,
    WaitForRecovery,
    wait_for_writes,
)
from holdfast_lab.drill.hosts.host import Host
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.hosts.snapshots import restore_snapshot, take_snapshot
from holdfast_lab.drill.scenario import (
    Drill,
    DrillAction,
    DrillContext,
    DrillStep,
    Expectation,
    FaultTarget,
    WorkloadSpec,
)
from holdfast_lab.timeouts import DrillTimeouts

_OBSERVATION_S = 20.0
"""Longer than any failover, including the expiry of the lease."""


@dataclass(frozen=True, slots=True)
class RollBackPrimary(DrillAction):
    """Rollback while all hosts are down, so that no standby can be promoted before the primary returns."""

    causes = ("dead", "unreachable")

    description = "power loss of all hosts, and rollback of the volume of the primary"

    async def perform(self, context: DrillContext) -> None:
        host = context.host_cluster.hosts[context.primary]
        await asyncio.to_thread(take_snapshot, host)
        count = await wait_for_writes(context)
        if await context.resolve_node(FaultTarget.LEADER) != host.name:
            raise FaultInjectionError("the primary changed while its snapshot was taken")
        await PowerOffAllHosts().perform(context)
        await asyncio.to_thread(restore_snapshot, host)
        context.record_evidence(f"{host.name} lacks at least {count} writes that it has acknowledged")


@dataclass(frozen=True, slots=True)
class RollBackStandby(DrillAction):
    """Rollback of a standby that alone has confirmed some commits, which then exist only on the primary."""

    loses_primary: bool

    @property
    def description(self) -> str:
        rollback = "rollback of a standby that alone confirmed commits"
        return f"{rollback}, while the primary has no power" if self.loses_primary else rollback

    async def perform(self, context: DrillContext) -> None:
        hosts = context.host_cluster.hosts
        primary = hosts[await context.resolve_node(FaultTarget.LEADER)]
        standby, other = (host for host in hosts.values() if host is not primary)
        await asyncio.to_thread(take_snapshot, standby)
        await asyncio.to_thread(other.disconnect)
        count = await wait_for_writes(context)
        if self.loses_primary:
            await asyncio.to_thread(primary.disconnect)
        await asyncio.to_thread(standby.power_off)
        if self.loses_primary:
            await asyncio.to_thread(primary.power_off)
        await asyncio.to_thread(restore_snapshot, standby)
        context.record_evidence(f"at least {count} writes that {standby.name} confirmed are only on {primary.name}")
        await asyncio.to_thread(other.restore_network)
        await asyncio.to_thread(standby.power_on)
        if self.loses_primary:
            await _expect_no_promotion(context, primary, standby)


async def _expect_no_promotion(context: DrillContext, primary: Host, standby: Host) -> None:
    async def has_majority() -> bool:
        try:
            await context.read_cluster_state()
        except DcsUnavailableError:
            return False
        return (await context.host_cluster.fetch_required_reports(standby.name))[standby.name] is not None

    if not await wait_until(has_majority, DrillTimeouts().recovery_timeout_s, interval_s=0.5):
        raise FaultInjectionError(f"the agent and the etcd member of {standby.name} did not start")
    await asyncio.sleep(_OBSERVATION_S)
    leader = await context.resolve_node(FaultTarget.LEADER)
    if leader == primary.name:
        context.record_evidence(f"both standbys and etcd ran for {_OBSERVATION_S:g} s without a promotion")
    else:
        context.record_problem(f"{leader} was promoted although only {primary.name} has all acknowledged writes")


@dataclass(frozen=True, slots=True)
class WaitForFailover(DrillAction):
    """Wait for writes while the primary's host has no power."""

    description = "wait until another node acknowledges writes"

    async def perform(self, context: DrillContext) -> None:
        await wait_for_writes(context)


SNAPSHOT_ROLLBACK = Drill(
    "snapshot-rollback",
    "The primary, and then a standby, return from an earlier snapshot of their volume",
    "no acknowledged write is lost: a failover waits until the rolled-back node has caught up or the primary returns",
    steps=(
        DrillStep(RollBackPrimary()),
        DrillStep(BootAllHosts()),
        DrillStep(WaitForRecovery()),
        DrillStep(RollBackStandby(loses_primary=True)),
        DrillStep(BootAllHosts()),
        DrillStep(WaitForRecovery()),
        DrillStep(RollBackStandby(loses_primary=False)),
        DrillStep(WaitForRecovery()),
        DrillStep(PowerOff(FaultTarget.LEADER)),
        DrillStep(WaitForFailover()),
    ),
    repair=(DrillStep(BootAllHosts()),),
    # The longest stall consists of two boots and the observation.
    expect=Expectation(failover=True, target_stall_ms=60_000, max_stall_ms=120_000),
    load=WorkloadSpec(idle=0),  # no session outlives its proxy
    scenarios=("A12",),
    has_phases=False,
)
