"""Queries on the HTTP API of every proxy."""

import asyncio
import socket
from contextlib import closing
from dataclasses import dataclass

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.core.config.timeouts import CLIENT_PORT_TIMEOUT_S
from holdfast.core.model.components import parse_hostname
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.proxy_status import ProxyStatus
from holdfast.core.model.topology import ProxyRecord
from holdfast.core.pgwire.startup import GSS_REQUEST
from holdfast.system.security.tls import get_proxy_api_name
from holdfast.system.waiting import Wait


@dataclass(frozen=True, slots=True)
class ProxyResponse:
    """A proxy's ``/status`` document, or None with the ``problem``, which completes a sentence about the proxy."""

    proxy: ProxyRecord
    status: ProxyStatus | None = None
    problem: str = ""
    was_queried: bool = True
    """False if the proxy's settings put its API out of this host's reach, or if it serves another cluster."""
    serves_other_cluster: bool = False
    answers_clients: bool = False
    """True if a proxy without an API has responded on its read-write port."""
    error: AgentUnavailableError | None = None


async def query_proxies(cluster: ClusterClient) -> list[ProxyResponse]:
    """Query all proxies concurrently, and return the responses in the order of their names.

    A proxy of another cluster is included only while it serves this one, and a sidecar only if it responds.
    """
    topology = cluster.topology
    responses = await asyncio.gather(*(query_proxy(cluster, p) for p in (*topology.proxies, *topology.sidecars)))
    relevant = [response for response in responses if response.status or not response.proxy.is_sidecar]
    return [response for response in relevant if response.was_queried or response.proxy.home_cluster is None]


async def read_proxy_status(cluster: ClusterClient) -> ProxyStatus:
    """Return the status of the first proxy, for drills and benchmarks. Raises `HoldfastError`."""
    response = await query_proxy(cluster, cluster.topology.proxies[0])
    if response.status is None:
        raise HoldfastError(f"proxy {response.proxy.name} {response.problem}: check `holdfast status`")
    return response.status


async def query_proxy(cluster: ClusterClient, proxy: ProxyRecord) -> ProxyResponse:
    """Query one proxy. Raises `IncompatibleVersionError` if it serves another API version."""
    is_in_reach = proxy.loopback_host in (None, socket.gethostname())
    if proxy.api_url is None:
        answers_clients = is_in_reach and await _answers_clients(proxy.write_address)
        return ProxyResponse(proxy, problem="has no proxy.api_port", was_queried=False, answers_clients=answers_clients)
    if not is_in_reach:
        return ProxyResponse(proxy, problem="listens only on its host's loopback address", was_queried=False)
    try:
        status = await cluster.client_for(proxy.api_url).fetch_proxy_status(get_proxy_api_name(proxy))
    except AgentUnavailableError as error:
        return ProxyResponse(proxy, problem=f"does not respond ({error})", error=error)
    if (served := status.get("cluster", cluster.name)) != cluster.name:
        problem = f"serves cluster {served} after a major upgrade"
        return ProxyResponse(proxy, problem=problem, was_queried=False, serves_other_cluster=True)
    return ProxyResponse(proxy, status)


async def _answers_clients(address: str) -> bool:
    """Return whether the proxy declines GSSAPI encryption. A mere connection would also succeed if it were frozen."""
    try:
        async with Wait(CLIENT_PORT_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(parse_hostname(address), address.rpartition(":")[2])
            with closing(writer):
                writer.write(GSS_REQUEST)
                return await reader.read(1) == b"N"
    except OSError, UnicodeError:
        return False
