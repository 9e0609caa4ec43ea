"""What lies behind a local cluster and what lies before it: the last story, and the forecast."""

from __future__ import annotations

import asyncio

from holdfast.api.requests import build_auth_headers
from holdfast.config.timeouts import Timeouts
from holdfast.dcs.hlc import sort_causally
from holdfast.ha.failover_forecast import ClusterForecast, ClusterSnapshot, DurationEstimate, build_forecast
from holdfast.incident.failover_history import FailoverHistory, find_last_failover
from holdfast.model.errors import DcsUnavailableError, HoldfastError, StoredStateError
from holdfast.model.event import Event
from holdfast.sandbox.cluster import LocalCluster


async def read_last_failover(cluster: LocalCluster) -> tuple[FailoverHistory | None, bool]:
    """The last change of leadership, and whether the store told it (else the agents that answer did).

    Raises StoreUnavailable if neither tells anything.
    """
    events, from_dcs = await read_events(cluster)
    return find_last_failover(events), from_dcs


async def read_events(cluster: LocalCluster) -> tuple[tuple[Event, ...], bool]:
    """The journal, oldest first, and whether the store told it (else the agents that answer did).

    Raises StoreUnavailable if neither tells anything.
    """
    try:
        return tuple(sort_causally(await cluster.events())), True
    except DcsUnavailableError as error:
        events = await read_agent_events(cluster)
        if not events:
            raise DcsUnavailableError(f"neither the store nor any agent answers: {error}") from error
        return events, False


async def read_agent_events(cluster: LocalCluster) -> tuple[Event, ...]:
    """What each agent that answers noted lately, oldest first."""
    per_agent = await asyncio.gather(*(_fetch_events(cluster, name) for name in cluster.nodes))
    return tuple(sort_causally(event for events in per_agent for event in events))


async def _fetch_events(cluster: LocalCluster, name: str) -> list[Event]:
    from aiohttp import ClientError

    try:
        async with cluster.http().get(
            f"{cluster.api_url(name)}/events", headers=build_auth_headers(cluster)
        ) as response:
            return [Event.from_json(line) for line in (await response.read()).splitlines()]
    except (ClientError, TimeoutError, StoredStateError, OSError):
        return []


async def read_forecast(cluster: LocalCluster, drill_estimate: DurationEstimate | None = None) -> ClusterForecast:
    """The forecast as of now; raises StoreUnavailable, HoldfastError if there is no cluster yet.

    How long a takeover takes: as drills under the same settings say, else as the last failover does.
    """
    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None:
        raise HoldfastError("the store knows no cluster: see `holdfast status`")
    history, _ = await read_last_failover(cluster)
    reports = await cluster.fetch_voter_reports()
    return build_forecast(
        ClusterSnapshot(cluster_state, reports, await cluster.read_policy(), drill_estimate or estimate_rto(history))
    )


def estimate_rto(history: FailoverHistory | None) -> DurationEstimate | None:
    """How long a takeover takes, by the last one that was none on purpose; it may have waited for approval before."""
    if history is None or history.switchover or history.serving_ms is None or history.opened_ms is None:
        return None
    unreachable_timeout_ms, last = (
        Timeouts().unreachable_timeout_ms,
        f"by the last failover ({history.old_primary} to {history.new_primary})",
    )
    noticed = (
        f"once it is noticed: at once if its process ends, after {unreachable_timeout_ms} ms if its host falls silent"
    )
    return DurationEstimate(history.serving_ms - history.opened_ms, f"{last}, {noticed}")
