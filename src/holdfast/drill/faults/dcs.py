"""DCS faults: outage, loss of the etcd leader, and restore from a backup."""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess
from dataclasses import dataclass

from holdfast.drill.errors import FaultInjectionError
from holdfast.drill.hosts.probes import expect_connection_result
from holdfast.drill.scenario import DrillAction, DrillContext, FaultTarget


async def _stop_members(context: DrillContext, names: list[str]) -> None:
    """Kill etcd members, and suspend their supervisors so that they are not restarted."""
    cluster = context.namespace_cluster

    async def start() -> None:
        for name in names:
            if (supervisor := cluster.supervisor(name)) is not None:
                supervisor.send_signal(signal.SIGCONT)

    context.cleanups.append(start)
    for name in names:
        supervisor, member = cluster.supervisor(name), cluster.dcs_member(name)
        if supervisor is None or member is None:
            raise FaultInjectionError(f"no etcd member is running on {name}")
        supervisor.send_signal(signal.SIGSTOP)
        member.send_signal(signal.SIGKILL)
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
        await _stop_members(context, list(context.namespace_cluster.nodes) if leader is None else [leader])

    async def verify(self, context: DrillContext) -> str:
        file, names = context.namespace_cluster.file, _get_stopped_members(context)
        return "; ".join(
            [await expect_connection_result("refused", file.address(name), file.ports.etcd_client) for name in names]
        )


def _get_stopped_members(context: DrillContext) -> list[str]:
    names = context.saved.get("stopped members")
    return [str(name) for name in names] if isinstance(names, list) else []


@dataclass(frozen=True, slots=True)
class StartDcs(DrillAction):
    """End of the outage that `StopDcs` began."""

    description = "restart of the stopped etcd members"

    async def perform(self, context: DrillContext) -> None:
        for name in _get_stopped_members(context):
            if (supervisor := context.namespace_cluster.supervisor(name)) is not None:
                supervisor.send_signal(signal.SIGCONT)


@dataclass(frozen=True, slots=True)
class BackUpDcs(DrillAction):
    """Copy of etcd's data directories, taken while all members are briefly stopped."""

    description = "backup of the DCS"

    async def perform(self, context: DrillContext) -> None:
        await _stop_members(context, list(context.namespace_cluster.nodes))
        await asyncio.sleep(0.2)
        for name in context.namespace_cluster.nodes:
            directory = context.namespace_cluster.dcs_dir(name)
            await asyncio.to_thread(_copy, directory / "data", directory / "backup")
        await StartDcs().perform(context)


@dataclass(frozen=True, slots=True)
class RestoreDcs(DrillAction):
    """Replacement of etcd's data with the copy from `BackUpDcs`."""

    description = "restore of the DCS from the backup"

    async def perform(self, context: DrillContext) -> None:
        context.save("epoch before the restore", (await context.read_cluster_state()).epoch)
        await _stop_members(context, list(context.namespace_cluster.nodes))
        await asyncio.sleep(0.2)
        for name in context.namespace_cluster.nodes:
            directory = context.namespace_cluster.dcs_dir(name)
            await asyncio.to_thread(shutil.rmtree, directory / "data")
            await asyncio.to_thread(_copy, directory / "backup", directory / "data")
        await StartDcs().perform(context)

    async def verify(self, context: DrillContext) -> str:
        await asyncio.sleep(3.0)
        epoch, now = context.saved["epoch before the restore"], (await context.read_cluster_state()).epoch
        if now == epoch:
            raise FaultInjectionError(f"the restore had no effect: the cluster state is still at epoch {now}")
        return f"the cluster state went back from epoch {epoch} to {now}"


def _copy(source: object, target: object) -> None:
    # Unlike shutil, cp -a preserves ownership.
    subprocess.run(["cp", "-a", str(source), str(target)], check=True)
