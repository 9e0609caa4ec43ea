"""What commands do with the cluster of a directory: open it, ask it, let go of it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from holdfast.cli.exit_status import run_async
from holdfast.model.errors import DcsUnavailableError, HoldfastError

if TYPE_CHECKING:
    from holdfast.sandbox.cluster import LocalCluster

T = TypeVar("T")


def run_with_cluster(directory: Path, operation: Callable[[LocalCluster], Awaitable[T]]) -> T:
    """Run ``work`` on the cluster of a directory.

    Raises ConfigurationError if there is none, HoldfastError if nothing of it runs, and what ``work`` raises.
    """
    from holdfast.sandbox.cluster import LocalCluster
    from holdfast.system.logging_setup import configure_quiet_logs

    configure_quiet_logs()
    cluster = LocalCluster.open(directory)

    async def whole() -> T:
        try:
            return await operation(cluster)
        except DcsUnavailableError as error:
            if cluster.read_supervisor_state().is_alive or cluster.has_running_processes():
                raise
            raise HoldfastError(f"nothing runs of the cluster in {directory}: `holdfast up` starts it again") from error
        finally:
            await cluster.close()

    return run_async(whole())
