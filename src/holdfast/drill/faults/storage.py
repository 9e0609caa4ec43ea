"""Disks that stall, fill up or come back empty."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import dataclass
from pathlib import Path

from holdfast.drill.hosts.volumes import FrozenVolume, fill_volume, is_full, remove_ballast
from holdfast.drill.scenario import DrillAction, DrillContext, FaultInjectionError, FaultTarget
from holdfast.sandbox import layout as rooms
from holdfast.sandbox import prerequisites


@dataclass(frozen=True, slots=True)
class StallStorage(DrillAction):
    """The file system of a node takes no write; whoever tries hangs in the kernel."""

    role: FaultTarget

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"the file system of {self.role} takes no write any more"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        mount_point = context.namespace_cluster.layout.node(await context.resolve_node(self.role))
        frozen = await asyncio.to_thread(FrozenVolume, mount_point)
        context.save("volume", frozen)
        context.save("place", mount_point)

        async def thaw() -> None:
            await asyncio.to_thread(frozen.thaw)

        context.cleanups.append(thaw)

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        writer = await asyncio.create_subprocess_exec("touch", str(Path(str(context.saved["place"])) / "probe"))
        try:
            async with asyncio.timeout(0.5):
                await writer.wait()
        except TimeoutError:
            return "a process that touches a file there does not come back"
        raise FaultInjectionError("a write on the frozen file system came back")


@dataclass(frozen=True, slots=True)
class ThawStorage(DrillAction):
    """It takes writes again."""

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "the file system takes writes again"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        volume = context.saved["volume"]
        assert isinstance(volume, FrozenVolume)
        await asyncio.to_thread(volume.thaw)


@dataclass(frozen=True, slots=True)
class FillDisk(DrillAction):
    """Not a byte is free any more on the file systems of these nodes."""

    roles: tuple[FaultTarget, ...]

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"the disk of {' and of '.join(self.roles)} is full"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        mount_points = [context.namespace_cluster.layout.node(await context.resolve_node(role)) for role in self.roles]
        context.save("places", mount_points)
        for mount_point in mount_points:
            await asyncio.to_thread(fill_volume, mount_point)

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        mount_points = _get_mount_points(context)
        # What PostgreSQL frees is taken by it again: one page is all that is asked for.
        full = [mount_point.name for mount_point in mount_points if await asyncio.to_thread(is_full, mount_point)]
        if not full:
            raise FaultInjectionError(f"there is room on {', '.join(mount_point.name for mount_point in mount_points)}")
        return f"a page more does not fit on {', '.join(full)}"


@dataclass(frozen=True, slots=True)
class FreeDisk(DrillAction):
    """Somebody makes room."""

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "somebody makes room"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        for mount_point in _get_mount_points(context):
            await asyncio.to_thread(remove_ballast, mount_point)


def _get_mount_points(context: DrillContext) -> list[Path]:
    mount_points = context.saved.get("places")
    return (
        [mount_point for mount_point in mount_points if isinstance(mount_point, Path)]
        if isinstance(mount_points, list)
        else []
    )


@dataclass(frozen=True, slots=True)
class WipeDisk(DrillAction):
    """The lost host gets a new, empty disk: data directory and promise are gone."""

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return "the lost host gets an empty disk"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        cluster, node = context.namespace_cluster, str(context.saved["host"])
        mount_point = cluster.layout.node(node)
        await asyncio.to_thread(shutil.rmtree, mount_point)
        owner = prerequisites.get_owner_ids(cluster.file.os_user)
        rooms.make_node_directories(cluster.layout, cluster.file, node, owner)

    async def verify(self, context: DrillContext) -> str:
        """See `DrillAction`."""
        if context.namespace_cluster.layout.data_dir(str(context.saved["host"])).exists():
            raise FaultInjectionError("the data directory is still there")
        return "no data directory is there"
