"""The drill ``host-reboot``: each host in turn, then all at once, with no other action of the operator."""

import asyncio
from dataclasses import dataclass

import psycopg

from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.drill.checks.history_checker import longest_gap_ms
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.faults.machines import BootAllHosts, PowerOffAllHosts, WaitForRecovery, wait_for_recovery
from holdfast_lab.drill.hosts.cluster import WRITE_PORT
from holdfast_lab.drill.hosts.probes import query_value
from holdfast_lab.drill.results.measurement import make_target
from holdfast_lab.drill.scenario import (
    MAX_STALL_MS,
    Drill,
    DrillAction,
    DrillContext,
    DrillStep,
    Expectation,
    WorkloadSpec,
)

_TARGET_STALL_MS = 5000
"""Target while only one host reboots."""
_SHUTDOWN_TIMEOUT_S = 90.0
"""The time that systemd gives a service by default (DefaultTimeoutStopSec)."""
_READ_BOOT_ID = "cat /proc/sys/kernel/random/boot_id"


async def _shut_down(context: DrillContext, node: str) -> None:
    host = context.host_cluster.hosts[node]
    started_ms = context.now_ms()
    try:
        await asyncio.to_thread(host.shut_down, _SHUTDOWN_TIMEOUT_S)
    except HostEnvironmentError as error:
        context.record_problem(str(error))
        await asyncio.to_thread(host.power_off)
    context.record_evidence(f"{node} shut down in {context.now_ms() - started_ms:.0f} ms")


@dataclass(frozen=True, slots=True)
class RebootHostsInTurn(DrillAction):
    """Reboot of the standbys' hosts and then of the primary's, whose agent must switch over by itself."""

    description = "reboot of each host in turn"

    async def perform(self, context: DrillContext) -> None:
        for node in (*context.standbys, context.primary):
            context.report_progress(f"reboot of {node}")
            await self._reboot(context, node)
            has_moved = (await context.read_cluster_state()).committed.leader.node != context.primary
            if has_moved != (node == context.primary):
                context.record_problem(f"the primary {'changed' if has_moved else 'stayed'} in the reboot of {node}")

    async def _reboot(self, context: DrillContext, node: str) -> None:
        host = context.host_cluster.hosts[node]
        boot_id = await asyncio.to_thread(host.run, _READ_BOOT_ID)
        started_ms = context.now_ms()
        await _shut_down(context, node)
        await asyncio.to_thread(host.power_on)
        if await asyncio.to_thread(host.run, _READ_BOOT_ID) == boot_id:
            raise FaultInjectionError(f"{node} has the same boot ID as before")
        await wait_for_recovery(context)
        stall_ms, _ = longest_gap_ms(context.workload.history.acknowledged_at_ms(), started_ms, context.now_ms())
        message = f"writes stalled for {stall_ms:.0f} ms in the reboot of {node}"
        context.record_evidence(message)
        context.record_target(
            make_target(f"stall in the reboot of {node}", round(stall_ms), "ms", at_most=_TARGET_STALL_MS)
        )
        if stall_ms > MAX_STALL_MS:
            context.record_problem(f"{message}; the limit is {MAX_STALL_MS} ms")


@dataclass(frozen=True, slots=True)
class ShutDownAllHosts(DrillAction):
    """Simultaneous shutdown, in which the primary has no standby to switch over to, and etcd loses its quorum."""

    causes = ("dead", "unreachable")

    description = "shutdown of all hosts"

    async def perform(self, context: DrillContext) -> None:
        await asyncio.gather(*(_shut_down(context, node) for node in context.host_cluster.hosts))


@dataclass(frozen=True, slots=True)
class CheckServices(DrillAction):
    """Check of the services whose absence on one host the clients would not notice."""

    description = "check of the proxy and the etcd member of each host"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        for node in cluster.nodes:
            if await asyncio.to_thread(cluster.dcs_member, node) is None:
                context.record_problem(f"etcd is not running on {node}")
            try:
                await query_value(cluster.app_dsn([node], WRITE_PORT), "SELECT 1")
            except (psycopg.Error, TimeoutError) as error:
                context.record_problem(f"the proxy of {node} does not answer a query: {error}")


HOST_REBOOT = Drill(
    "host-reboot",
    "Each host reboots in turn, then all reboot at once, and then all lose power",
    "the cluster returns without an operator, and the reboot of one host stalls writes only briefly (target: 5 s)",
    steps=(
        DrillStep(RebootHostsInTurn()),
        DrillStep(ShutDownAllHosts()),
        DrillStep(BootAllHosts()),
        DrillStep(WaitForRecovery()),
        DrillStep(PowerOffAllHosts()),
        DrillStep(BootAllHosts()),
        DrillStep(WaitForRecovery()),
        DrillStep(CheckServices()),
    ),
    expect=Expectation(failover=True, target_stall_ms=30_000, max_stall_ms=120_000),
    load=WorkloadSpec(idle=0),  # no session outlives its proxy
    scenarios=("A13",),
    has_phases=False,
)
