"""Reading the list of quarantined queries from the DCS."""

from holdfast.api.client import ClusterClient
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.quarantine import QuarantinedQuery


async def read_quarantined_queries(cluster: ClusterClient) -> tuple[QuarantinedQuery, ...]:
    """Return the queries, newest first. Raises `DcsUnavailableError` or `StoredStateError`."""
    snapshot = await cluster.dcs().list(DcsKeys(cluster.name).quarantined_queries)
    queries = [QuarantinedQuery.from_json(entry.value) for entry in snapshot.entries]
    return tuple(sorted(queries, key=lambda query: -query.at_ms))
