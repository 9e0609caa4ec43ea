"""Reading the event log, from the DCS or, during a DCS outage, from the agents."""

import asyncio

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.event import Event
from holdfast.dcs.hlc import sort_causally


async def read_events(cluster: ClusterClient) -> tuple[tuple[Event, ...], bool]:
    """Return the events in causal order, and whether they came from the DCS rather than from the agents.

    Raises `DcsUnavailableError` if neither source is available.
    """
    try:
        async with cluster.limit_dcs_wait():
            return tuple(sort_causally(await cluster.events())), True
    except DcsUnavailableError as error:
        events = await read_agent_events(cluster)
        if not events:
            raise DcsUnavailableError(f"could not read events from the DCS or from any agent: {error}") from error
        return events, False


async def read_agent_events(cluster: ClusterClient) -> tuple[Event, ...]:
    """Return the recent events of all responding agents, in causal order."""

    async def fetch(name: str) -> list[Event]:
        try:
            return await cluster.agent_client(name).fetch_events()
        except AgentUnavailableError:
            return []

    per_agent = await asyncio.gather(*map(fetch, cluster.nodes))
    return tuple(sort_causally(event for events in per_agent for event in events))
