"""What became of a transaction of a local cluster: the agent of its primary is asked."""

from __future__ import annotations

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.model.errors import HoldfastError
from holdfast.model.outcome import AppTokenQuery, OutcomeResult


async def find_outcome(cluster: ClusterClient, xid: int, epoch: int | None) -> OutcomeResult:
    """Ask the agent of the primary about a transaction, by its id.

    Raises ConfigurationError for an epoch to come, StoreUnavailable, and HoldfastError where nobody can tell now.
    """
    return await _query_primary(cluster, {"xid": str(xid), **({} if epoch is None else {"epoch": str(epoch)})})


async def find_outcome_by_token(cluster: ClusterClient, token_query: AppTokenQuery) -> OutcomeResult:
    """The same, by the token that its application has given it."""
    query = {"token": token_query.token}
    if token_query.epoch is not None:
        query["epoch"] = str(token_query.epoch)
    if token_query.lsn is not None:
        query["lsn"] = str(token_query.lsn)
    return await _query_primary(cluster, query)


async def _query_primary(cluster: ClusterClient, query: dict[str, str]) -> OutcomeResult:
    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None or cluster_state.leader is None:
        raise HoldfastError("no primary serves now: ask again when one does (`holdfast status`)")
    leader = cluster_state.leader.node
    try:
        return await cluster.agent_client(leader).fetch_outcome(query, cluster.timeouts.local_outcome_timeout_ms)
    except AgentUnavailableError as error:
        raise HoldfastError(
            f"the agent of {leader}, the primary, does not answer: see `holdfast status`, and ask again"
        ) from error
