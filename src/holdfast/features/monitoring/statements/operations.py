"""The statement statistics of all nodes of a cluster."""

import asyncio

from holdfast.api.client import ClusterClient
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.features.monitoring.statements.rules import merge_nodes, rank
from holdfast.features.monitoring.statements.types import STATEMENTS_PATH, ClusterStatements, StatementOrder

STATEMENTS_REQUEST_TIMEOUT_MS = 3000


async def read_statements(
    cluster: ClusterClient, order: StatementOrder = StatementOrder.TOTAL_TIME, limit: int = 10
) -> ClusterStatements:
    """Return the top statements, summed over the nodes, and those that became slower on any node.

    A node that cannot answer is listed in ``problems``. Raises `ConfigurationError` if the token is refused.
    """
    problems: dict[str, str] = {}

    async def fetch(node: str, **query: str) -> ClusterStatements:
        try:
            return await cluster.agent_client(node).call(
                "GET",
                STATEMENTS_PATH,
                ClusterStatements.from_json,
                HoldfastError,
                STATEMENTS_REQUEST_TIMEOUT_MS,
                {"order": order.value, "limit": str(limit), **query},
            )
        except ConfigurationError:
            raise
        except HoldfastError as error:
            problems[node] = str(error)
            return ClusterStatements()

    reports = dict(zip(cluster.nodes, await asyncio.gather(*map(fetch, cluster.nodes)), strict=True))
    top = rank(merge_nodes(s for report in reports.values() for s in report.top), order)[:limit]
    # A node whose list is full may have more calls of these statements.
    missing = {n: [s.id for s in top if n not in s.nodes] for n, r in reports.items() if len(r.top) == limit}
    rest = await asyncio.gather(*(fetch(node, ids=" ".join(ids)) for node, ids in missing.items() if ids))
    top = rank(merge_nodes([*top, *(s for report in rest for s in report.top)]), order)
    slower = [s for report in reports.values() for s in report.slower]
    slower.sort(key=lambda s: s.calls * (s.earlier_mean_ms - s.mean_ms))
    return ClusterStatements(tuple(top), tuple(slower[:limit]), dict(sorted(problems.items())))
