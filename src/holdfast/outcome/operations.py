"""What became of a transaction of a local cluster: the agent of its primary is asked."""

from __future__ import annotations

import json

from holdfast.api.requests import build_auth_headers
from holdfast.model.errors import ConfigurationError, HoldfastError
from holdfast.model.outcome import AppTokenQuery, OutcomeResult
from holdfast.sandbox.cluster import LocalCluster


async def find_outcome(cluster: LocalCluster, xid: int, epoch: int | None) -> OutcomeResult:
    """Ask the agent of the primary about a transaction, by its id.

    Raises ConfigurationError for an epoch to come, StoreUnavailable, and HoldfastError where nobody can tell now.
    """
    return await _query_primary(cluster, {"xid": str(xid), **({} if epoch is None else {"epoch": str(epoch)})})


async def find_outcome_by_token(cluster: LocalCluster, token_query: AppTokenQuery) -> OutcomeResult:
    """The same, by the token that its application has given it."""
    query = {"token": token_query.token}
    if token_query.epoch is not None:
        query["epoch"] = str(token_query.epoch)
    if token_query.lsn is not None:
        query["lsn"] = str(token_query.lsn)
    return await _query_primary(cluster, query)


async def _query_primary(cluster: LocalCluster, query: dict[str, str]) -> OutcomeResult:
    from aiohttp import ClientError, ClientTimeout

    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None or cluster_state.leader is None:
        raise HoldfastError("no primary serves now: ask again when one does (`holdfast status`)")
    leader = cluster_state.leader.node
    timeout = ClientTimeout(cluster.timeouts.local_outcome_timeout_ms / 1000)
    try:
        url, headers = f"{cluster.api_url(leader)}/outcome", build_auth_headers(cluster)
        async with cluster.http().get(url, params=query, headers=headers, timeout=timeout) as response:
            status, body = response.status, await response.read()
    except (ClientError, TimeoutError, OSError) as error:
        raise HoldfastError(
            f"the agent of {leader}, the primary, does not answer: see `holdfast status`, and ask again"
        ) from error
    if status == 200:
        return OutcomeResult.from_json(body)
    raise (ConfigurationError if status == 400 else HoldfastError)(_extract_message(body))


def _extract_message(body: bytes) -> str:
    try:
        return str(json.loads(body)["message"])
    except (ValueError, KeyError, TypeError):
        return body.decode(errors="replace").strip()
