"""The operator's side of a rescue."""

from holdfast.api.client import ClusterClient
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.backup.operations import run_job
from holdfast.features.backup.rescue.types import RESCUE_JOB, RescueRequest, RescueResult
from holdfast.features.backup.types import JobProgress


async def rescue_table(
    cluster: ClusterClient, request: RescueRequest, node: str | None, progress: JobProgress
) -> RescueResult:
    """Run a rescue on ``node``; by default on one with a delayed standby, or else on a standby, or else on the primary.

    Raises `ConfigurationError` for an unknown node, and otherwise like `run_job`.
    """
    if node is not None and node not in cluster.nodes:
        raise ConfigurationError(
            f"--node {node} is not a node of the cluster: choose one of {', '.join(cluster.nodes)}"
        )
    if node is None:
        primary = await cluster.require_serving_primary("rescue the table")
        reports = await cluster.fetch_required_reports(*cluster.nodes)
        delayed = {name: report.delayed_standby for name, report in reports.items() if report is not None}
        ranks = {
            name: (bool(d and d.is_replaying), d.delay_s if d else 0, name != primary) for name, d in delayed.items()
        }
        node = max(ranks, key=ranks.__getitem__, default=primary)
    return await run_job(cluster, node, RESCUE_JOB, request, RescueResult, progress)
