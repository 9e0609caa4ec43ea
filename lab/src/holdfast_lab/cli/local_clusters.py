"""Sandboxes for the commands of pg-holdfast: ``--dir``, and the targets of restores, upgrades and regions."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.local_clusters import LocalClusters
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.postgres.installation import find_installation
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.companion import ensure_running, open_standby_region, remove_companion
from holdfast_lab.sandbox.configs import build_node_settings
from holdfast_lab.sandbox.layout import ClusterLayout, remove_cluster
from holdfast_lab.sandbox.upgrade import create_target, retire

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.core.config.settings import NodeSettings


class SandboxClusters(LocalClusters):
    """The entry point ``local_clusters``. The base class describes the methods."""

    def has_cluster(self, directory: Path) -> bool:
        return ClusterLayout.from_directory(directory).exists()

    def open(self, directory: Path) -> ClusterClient:
        return LocalCluster.open(directory)

    def read_first_node(self, directory: Path) -> NodeSettings:
        layout = ClusterLayout.from_directory(directory)
        file = layout.load()
        return build_node_settings(layout, file, file.nodes[0])

    def check_restore_target(self, directory: Path) -> None:
        layout = ClusterLayout.from_directory(directory)
        if layout.root.is_dir() and not layout.restore_marker.exists() and any(layout.root.iterdir()):
            raise ConfigurationError(
                f"--dir {layout.root} is not empty, and a restore overwrites nothing: choose another"
            )

    @asynccontextmanager
    async def create_restore_target(
        self, directory: Path, *, nodes: int, tls: bool, major: int | None
    ) -> AsyncIterator[NodeSettings]:
        from holdfast.features.backup.restore import RestoreInProgressError

        layout = ClusterLayout.from_directory(directory)
        existed = layout.root.is_dir()
        if layout.restore_marker.exists():
            cluster = LocalCluster.open(layout.root)
        else:
            cluster = LocalCluster.create(layout.root, nodes=nodes, tls=tls, major=major)
            layout.restore_marker.touch()
        await cluster.close()
        try:
            yield build_node_settings(layout, cluster.file, cluster.file.nodes[0])
        except BaseException as error:
            if not isinstance(error, RestoreInProgressError):
                remove_cluster(layout)
                if existed:
                    layout.root.mkdir(exist_ok=True)
            raise
        layout.restore_marker.unlink()

    @asynccontextmanager
    async def create_upgrade_target(
        self, source: ClusterClient, bin_dir: Path | None, *, dry_run: bool
    ) -> AsyncIterator[tuple[Path, ClusterClient]]:
        if bin_dir is None or not isinstance(source, LocalCluster):
            raise click.UsageError("Name the target: --target on its first host, or --bin-dir for a local cluster.")
        if (leftover := source.layout.upgrade_target.root).exists():
            raise ConfigurationError(f"{leftover} remains from another upgrade: run `holdfast down`, and move it away")
        local = create_target(source, find_installation(bin_dir, None, source.file.os_user))
        try:
            if not dry_run:
                local.start(remove_unless_detached=True)
            yield local.layout.root, local
        finally:
            await local.close()
            if not local.detached:
                await remove_companion(local)

    @asynccontextmanager
    async def create_standby_region(self, home: ClusterClient, name: str | None) -> AsyncIterator[ClusterClient]:
        if not isinstance(home, LocalCluster):
            async with super().create_standby_region(home, name) as region:
                yield region
            return
        if not home.layout.second_region.exists() and (state := await home.read_cluster_state()) and state.region:
            raise HoldfastError(f"cannot add a region: {home.name} is already paired with {state.region.peer}")
        async with open_standby_region(home, name) as local:
            yield local

    def find_agent_file(self, cluster: ClusterClient) -> Path | None:
        return cluster.layout.node_config(cluster.nodes[0]) if isinstance(cluster, LocalCluster) else None

    def ensure_running(self, cluster: ClusterClient) -> None:
        if isinstance(cluster, LocalCluster):
            ensure_running(cluster)

    def keep(self, cluster: ClusterClient) -> None:
        if isinstance(cluster, LocalCluster):
            cluster.detach()

    def retire(self, cluster: ClusterClient) -> None:
        if isinstance(cluster, LocalCluster):
            retire(cluster)

    async def remove(self, cluster: ClusterClient) -> None:
        if isinstance(cluster, LocalCluster):
            await remove_companion(cluster)
