"""The operator functions of monitoring that other features use."""

from collections.abc import Sequence

from holdfast.api.client import ClusterClient
from holdfast.api.worker import start_worker
from holdfast.features.monitoring.activity.operations import merge_sessions, read_activity, read_current_sessions
from holdfast.features.monitoring.statements.operations import read_statements
from holdfast.features.monitoring.statements.types import StatementStats

__all__ = [
    "merge_sessions",
    "read_activity",
    "read_current_sessions",
    "read_full_texts",
    "read_statements",
]


async def read_full_texts(cluster: ClusterClient, statements: Sequence[StatementStats]) -> dict[str, str]:
    """Return the complete texts by ID, except very long ones. They can contain secrets. Raises `HoldfastError`."""
    from holdfast.features.monitoring.advisor.fact_reader import FactReader  # only commands need it

    texts = dict[str, str]()
    for node in {statement.nodes[0] for statement in statements}:
        async with start_worker(cluster, node) as worker:
            reader = await worker.open(FactReader, "postgres")
            texts |= await reader.read_statement_texts([each.id for each in statements if each.nodes[0] == node])
    return texts
