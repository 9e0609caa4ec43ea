"""The interface through which commands create and control clusters in a directory on this machine."""

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.extension import INSTALL_HINT, find_entry_points
from holdfast.core.model.errors import ConfigurationError

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.core.config.settings import NodeSettings


class LocalClusters:
    """The behavior for clusters on real hosts, whose processes the operator controls. The lab has a subclass."""

    def has_cluster(self, directory: Path) -> bool:
        return False

    def open(self, directory: Path) -> ClusterClient:
        """Return a client for the cluster in a directory. Raises `ConfigurationError`."""
        raise _build_missing_error(directory)

    def read_first_node(self, directory: Path) -> NodeSettings:
        """Return the settings of that cluster's first node. Raises `ConfigurationError`."""
        raise _build_missing_error(directory)

    def check_restore_target(self, directory: Path) -> None:
        """Raise `ConfigurationError` unless a restore can use the directory."""
        raise _build_missing_error(directory)

    def create_restore_target(
        self, directory: Path, *, nodes: int, tls: bool, major: int | None
    ) -> AbstractAsyncContextManager[NodeSettings]:
        """Provide the first node of a new cluster, or of an unfinished one. A failure removes the cluster."""
        raise _build_missing_error(directory)

    def create_upgrade_target(
        self, source: ClusterClient, bin_dir: Path | None, *, dry_run: bool
    ) -> AbstractAsyncContextManager[tuple[Path, ClusterClient]]:
        """Provide the directory and client of a new cluster like ``source``. It is removed unless `keep` is called."""
        raise click.UsageError("Name the target with --target, on its first host.")

    def create_standby_region(
        self, home: ClusterClient, name: str | None
    ) -> AbstractAsyncContextManager[ClusterClient]:
        """Provide a client of a new region for the local cluster ``home``. It is removed unless `keep` is called."""
        raise click.UsageError("Name the new region's configuration file with --standby.")

    def find_agent_file(self, cluster: ClusterClient) -> Path | None:
        """Return the configuration file of the first node, or None unless the cluster is local."""
        return None

    def is_local(self, cluster: ClusterClient) -> bool:
        return self.find_agent_file(cluster) is not None

    # The remaining methods do nothing unless the cluster is local.

    def ensure_running(self, cluster: ClusterClient) -> None:
        """Start the cluster in the background unless it runs."""

    def keep(self, cluster: ClusterClient) -> None:
        """Let a new cluster outlast this command."""

    def retire(self, cluster: ClusterClient) -> None:
        """Make the cluster's directory stand for the target of its upgrade."""

    async def remove(self, cluster: ClusterClient) -> None:
        """Stop the cluster, and delete its files."""


def load_local_clusters() -> LocalClusters:
    """Return the lab's implementation if it is installed, which imports the lab."""
    entry = find_entry_points().get("local_clusters")
    implementation: type[LocalClusters] = LocalClusters if entry is None else entry.load()
    return implementation()


def _build_missing_error(directory: Path) -> ConfigurationError:
    return ConfigurationError(f"a local cluster in {directory} needs pg-holdfast-lab. {INSTALL_HINT}")
