"""Resolution of ``--dir`` to a cluster client."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from holdfast.cli.exit_status import run_async
from holdfast.model.errors import DcsUnavailableError, HoldfastError

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient

T = TypeVar("T")


def run_with_cluster(directory: Path, operation: Callable[[ClusterClient], Awaitable[T]]) -> T:
    """Run ``operation`` with a client for the cluster in ``directory``, then close the client.

    Raises `ConfigurationError` if there is no cluster, and `HoldfastError` if it is stopped and the DCS is needed.
    """
    from holdfast.sandbox.cluster import LocalCluster
    from holdfast.system.logging_setup import configure_quiet_logs

    configure_quiet_logs()
    cluster = LocalCluster.open(directory)

    async def run() -> T:
        try:
            return await operation(cluster)
        except DcsUnavailableError as error:
            if cluster.is_running():
                raise
            raise HoldfastError(f"the cluster in {directory} is not running: start it with `holdfast up`") from error
        finally:
            await cluster.close()

    return run_async(run())
