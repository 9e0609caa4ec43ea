"""Storage faults: a frozen file system, a full disk and an empty replacement disk."""

import asyncio
import shutil
from dataclasses import dataclass
from pathlib import Path

from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import DATA_DIR
from holdfast_lab.drill.hosts.volumes import VOLUME_DIR, FrozenVolume, fill_volume, is_full, remove_ballast
from holdfast_lab.drill.scenario import DrillAction, DrillContext, FaultTarget


@dataclass(frozen=True, slots=True)
class StallStorage(DrillAction):
    """Freeze of a node's file system, so that every write blocks in the kernel."""

    causes = ("storage_stalled", "hung", "unreachable")  # an agent on the same volume can stop too

    role: FaultTarget

    @property
    def description(self) -> str:
        return f"freeze of the file system of {self.role}"

    async def perform(self, context: DrillContext) -> None:
        mount_point = context.host_cluster.hosts[await context.resolve_node(self.role)].path(VOLUME_DIR)
        frozen = await asyncio.to_thread(FrozenVolume, mount_point)
        context.save("volume", frozen)
        context.save("mount point", mount_point)

        async def thaw() -> None:
            await asyncio.to_thread(frozen.thaw)

        context.cleanups.append(thaw)

    async def verify(self, context: DrillContext) -> str:
        writer = await asyncio.create_subprocess_exec("touch", str(Path(str(context.saved["mount point"])) / "probe"))
        try:
            async with asyncio.timeout(0.5):
                await writer.wait()
        except TimeoutError:
            return "a write to the file system blocks"
        raise FaultInjectionError("a write on the frozen file system completed")


@dataclass(frozen=True, slots=True)
class ThawStorage(DrillAction):
    """Repair of `StallStorage`."""

    description = "thaw of the file system"

    async def perform(self, context: DrillContext) -> None:
        volume = context.saved["volume"]
        assert isinstance(volume, FrozenVolume)
        await asyncio.to_thread(volume.thaw)


@dataclass(frozen=True, slots=True)
class FillDisk(DrillAction):
    """Exhaustion of the free space on some nodes."""

    causes = ("disk_full", "dead")  # PostgreSQL exits if it cannot write WAL

    roles: tuple[FaultTarget, ...]

    @property
    def description(self) -> str:
        if {FaultTarget.PRIMARY, FaultTarget.STANDBY, FaultTarget.OTHER_STANDBY} <= set(self.roles):
            return "the disks of all nodes are full"
        return f"the disk of {' and of '.join(self.roles)} is full"

    async def perform(self, context: DrillContext) -> None:
        nodes = [await context.resolve_node(role) for role in self.roles]
        mount_points = {node: context.host_cluster.hosts[node].path(VOLUME_DIR) for node in nodes}
        context.save("mount points", mount_points)
        for mount_point in mount_points.values():
            await asyncio.to_thread(fill_volume, mount_point)

    async def verify(self, context: DrillContext) -> str:
        mount_points = _get_mount_points(context)
        # PostgreSQL may free and reuse space, so test whether one page fits.
        full = [node for node, mount_point in mount_points.items() if await asyncio.to_thread(is_full, mount_point)]
        if not full:
            raise FaultInjectionError(f"there is free space on {', '.join(mount_points)}")
        return f"one more page does not fit on {', '.join(full)}"


@dataclass(frozen=True, slots=True)
class FreeDisk(DrillAction):
    """Repair of `FillDisk`."""

    description = "release of the disk space"

    async def perform(self, context: DrillContext) -> None:
        for mount_point in _get_mount_points(context).values():
            await asyncio.to_thread(remove_ballast, mount_point)


def _get_mount_points(context: DrillContext) -> dict[str, Path]:
    mount_points = context.saved.get("mount points")
    return mount_points if isinstance(mount_points, dict) else {}


@dataclass(frozen=True, slots=True)
class WipeDisk(DrillAction):
    """Replacement of the failed host's disk, which removes the data directory and the agent's persistent state."""

    description = "the failed host gets an empty disk"

    async def perform(self, context: DrillContext) -> None:
        volume = context.host_cluster.hosts[str(context.saved["host"])].path(VOLUME_DIR)
        owner = volume.stat()
        await asyncio.to_thread(shutil.rmtree, volume)
        for directory in (volume, volume / "state"):  # as install.sh creates them
            directory.mkdir(mode=0o700)
            shutil.chown(directory, owner.st_uid, owner.st_gid)

    async def verify(self, context: DrillContext) -> str:
        if context.host_cluster.hosts[str(context.saved["host"])].path(DATA_DIR).exists():
            raise FaultInjectionError("the data directory still exists")
        return "the data directory is gone"
