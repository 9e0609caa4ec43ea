"""A store that is away, loses its leader, or comes back from a backup."""

from __future__ import annotations

import asyncio
import shutil
import signal
from dataclasses import dataclass

from holdfast.drill.hosts.probes import expect_connection_result
from holdfast.drill.scenario import DrillAction, DrillContext, FaultInjectionError, FaultTarget


def _select_members(context: DrillContext, *, leader: str | None) -> list[str]:
    return [leader] if leader is not None else list(context.namespace_cluster.nodes)


async def _stop_members(context: DrillContext, names: list[str]) -> None:
    """Kill members of the store, and keep their supervisors from starting them again."""
    cluster = context.namespace_cluster

    async def start() -> None:
        for name in names:
            if (supervisor := cluster.supervisor(name)) is not None:
                supervisor.send_signal(signal.SIGCONT)

    context.cleanups.append(start)
    for name in names:
        supervisor, member = cluster.supervisor(name), cluster.dcs_member(name)
        if supervisor is None or member is None:
            raise FaultInjectionError(f"no member of the store runs on {name}")
        supervisor.send_signal(signal.SIGSTOP)
        member.send_signal(signal.SIGKILL)
    context.save("stopped members", names)


@dataclass(frozen=True, slots=True)
class StopDcs(DrillAction):
    """Every member of the store is killed, or its leader alone, and stays away."""

    leader_only: bool = False

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"SIGKILL of {'the leader' if self.leader_only else 'every member'} of the store, which stays away"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        leader = await context.resolve_node(FaultTarget.DCS_LEADER) if self.leader_only else None
        await _stop_members(context, _select_members(context, leader=leader))

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        file, names = context.namespace_cluster.file, _get_stopped_members(context)
        return "; ".join(
            [await expect_connection_result("refused", file.address(name), file.ports.etcd_client) for name in names]
        )


def _get_stopped_members(context: DrillContext) -> list[str]:
    names = context.saved.get("stopped members")
    return [str(name) for name in names] if isinstance(names, list) else []


@dataclass(frozen=True, slots=True)
class StartDcs(DrillAction):
    """Its members come back."""

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "the store comes back"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        for name in _get_stopped_members(context):
            if (supervisor := context.namespace_cluster.supervisor(name)) is not None:
                supervisor.send_signal(signal.SIGCONT)


@dataclass(frozen=True, slots=True)
class BackUpDcs(DrillAction):
    """A copy of the store's data, taken while it is stopped for a moment."""

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "a backup of the store is taken"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        await _stop_members(context, list(context.namespace_cluster.nodes))
        await asyncio.sleep(0.2)
        for name in context.namespace_cluster.nodes:
            directory = context.namespace_cluster.dcs_dir(name)
            await asyncio.to_thread(_copy, directory / "data", directory / "backup")
        await StartDcs().perform(context)


@dataclass(frozen=True, slots=True)
class RestoreDcs(DrillAction):
    """The store is put back to the backup: all that was written since is forgotten."""

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "the store is restored from the backup"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        context.save("epoch before the restore", (await context.read_cluster_state()).epoch)
        await _stop_members(context, list(context.namespace_cluster.nodes))
        await asyncio.sleep(0.2)
        for name in context.namespace_cluster.nodes:
            directory = context.namespace_cluster.dcs_dir(name)
            await asyncio.to_thread(shutil.rmtree, directory / "data")
            await asyncio.to_thread(_copy, directory / "backup", directory / "data")
        await StartDcs().perform(context)

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        await asyncio.sleep(3.0)
        epoch, now = context.saved["epoch before the restore"], (await context.read_cluster_state()).epoch
        if now == epoch:
            raise FaultInjectionError(f"the register still says epoch {now}: nothing was forgotten")
        return f"the register says epoch {now}; it was {epoch}"


def _copy(source: object, target: object) -> None:
    # A real copy that keeps owners, which shutil does not.
    import subprocess

    subprocess.run(["cp", "-a", str(source), str(target)], check=True)
