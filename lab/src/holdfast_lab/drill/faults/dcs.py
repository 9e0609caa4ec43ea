"""DCS faults: outage, loss of the etcd leader, and restore from a backup."""

import asyncio
import signal
from dataclasses import dataclass

from holdfast.core.model.errors import DcsUnavailableError
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import DCS_DIR, DCS_PORT
from holdfast_lab.drill.hosts.probes import expect_connection_result, wait_until
from holdfast_lab.drill.scenario import DrillAction, DrillContext, FaultTarget
from holdfast_lab.timeouts import DrillTimeouts


async def _control_members(context: DrillContext, verb: str, names: list[str]) -> None:
    hosts = context.host_cluster.hosts
    await asyncio.gather(*(asyncio.to_thread(hosts[name].run, f"systemctl {verb} holdfast-etcd") for name in names))


async def _stop_members(context: DrillContext, names: list[str]) -> None:
    """Kill etcd members, and stop their units so that they are not restarted."""
    cluster = context.host_cluster
    context.cleanups.append(lambda: _control_members(context, "start", names))
    members = {name: await asyncio.to_thread(cluster.dcs_member, name) for name in names}
    for name, member in members.items():
        if member is None or not member.send_signal(signal.SIGKILL):
            raise FaultInjectionError(f"no etcd member is running on {name}")
    await _control_members(context, "stop", names)
    context.save("stopped members", names)


@dataclass(frozen=True, slots=True)
class StopDcs(DrillAction):
    """Outage of all etcd members, or of the leader only, until `StartDcs`."""

    leader_only: bool = False

    @property
    def description(self) -> str:
        return f"SIGKILL of {'the etcd leader' if self.leader_only else 'every etcd member'}, without restart"

    async def perform(self, context: DrillContext) -> None:
        leader = await context.resolve_node(FaultTarget.DCS_LEADER) if self.leader_only else None
        await _stop_members(context, list(context.host_cluster.nodes) if leader is None else [leader])

    async def verify(self, context: DrillContext) -> str:
        hosts = [context.host_cluster.hosts[name] for name in _get_stopped_members(context)]
        return "; ".join([await expect_connection_result("refused", host.address, DCS_PORT) for host in hosts])


def _get_stopped_members(context: DrillContext) -> list[str]:
    names = context.saved.get("stopped members")
    return [str(name) for name in names] if isinstance(names, list) else []


@dataclass(frozen=True, slots=True)
class StartDcs(DrillAction):
    """End of the outage that `StopDcs` began."""

    description = "restart of the stopped etcd members"

    async def perform(self, context: DrillContext) -> None:
        await _control_members(context, "start", _get_stopped_members(context))


@dataclass(frozen=True, slots=True)
class BackUpDcs(DrillAction):
    """Copy of etcd's data directories, taken while all members are briefly stopped."""

    description = "backup of the DCS"

    async def perform(self, context: DrillContext) -> None:
        await _stop_members(context, list(context.host_cluster.nodes))
        for name in context.host_cluster.nodes:
            await asyncio.to_thread(context.host_cluster.hosts[name].run, f"cp -a {DCS_DIR} etcd-backup")
        await StartDcs().perform(context)


@dataclass(frozen=True, slots=True)
class RestoreDcs(DrillAction):
    """Replacement of etcd's data with the copy from `BackUpDcs`."""

    description = "restore of the DCS from the backup"

    async def perform(self, context: DrillContext) -> None:
        context.save("epoch before the restore", (await context.read_cluster_state()).epoch)
        await _stop_members(context, list(context.host_cluster.nodes))
        for name in context.host_cluster.nodes:
            await asyncio.to_thread(context.host_cluster.hosts[name].run, f"rm -r {DCS_DIR}; mv etcd-backup {DCS_DIR}")
        await StartDcs().perform(context)

    async def verify(self, context: DrillContext) -> str:
        async def is_readable() -> bool:
            try:
                await context.read_cluster_state()
            except DcsUnavailableError:
                return False
            return True

        if not await wait_until(is_readable, DrillTimeouts().healthy_timeout_s, interval_s=0.2):
            raise FaultInjectionError("etcd did not start from the backup")
        epoch = context.saved["epoch before the restore"]
        now = (await context.read_cluster_state()).epoch
        if now == epoch:
            raise FaultInjectionError(f"the restore had no effect: the cluster state is still at epoch {now}")
        return f"the cluster state went back from epoch {epoch} to {now}"
