"""Client for the outcome API of the primary's agent."""

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.outcome import AppTokenQuery, OutcomeResult


async def find_outcome(cluster: ClusterClient, xid: int, epoch: int | None) -> OutcomeResult:
    """Look up a transaction by XID. Raises `ConfigurationError` for a future epoch, or another `HoldfastError`."""
    return await _query_primary(cluster, {"xid": str(xid), **({} if epoch is None else {"epoch": str(epoch)})})


async def find_outcome_by_token(cluster: ClusterClient, token_query: AppTokenQuery) -> OutcomeResult:
    """Look up a transaction by application token. Raises the same errors as `find_outcome`."""
    query = {"token": token_query.token}
    if token_query.epoch is not None:
        query["epoch"] = str(token_query.epoch)
    if token_query.lsn is not None:
        query["lsn"] = str(token_query.lsn)
    return await _query_primary(cluster, query)


async def _query_primary(cluster: ClusterClient, query: dict[str, str]) -> OutcomeResult:
    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None or cluster_state.leader is None:
        raise HoldfastError("no primary is available. Check `holdfast status` and retry")
    leader = cluster_state.leader.node
    try:
        return await cluster.agent_client(leader).fetch_outcome(query, cluster.timeouts.local_outcome_timeout_ms)
    except AgentUnavailableError as error:
        raise HoldfastError(
            f"the agent of primary {leader} does not respond. Check `holdfast status` and retry"
        ) from error
