"""Collection of the facts about a cluster. A failure is recorded as a fact, and never ends the collection."""

import asyncio
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from urllib.parse import urlsplit

from holdfast import __version__
from holdfast.api.client import ClusterClient
from holdfast.api.proxy_status import query_proxy
from holdfast.core.config.settings import NodeSettings, WitnessSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.host_facts import HOST_FACTS_PATH, HostFacts
from holdfast.core.model.region_health import RegionRole
from holdfast.core.model.topology import ProxyRecord
from holdfast.dcs.etcd_members import find_endpoints
from holdfast.features.monitoring.doctor.etcd_inspection import inspect_endpoint
from holdfast.features.monitoring.doctor.host import collect_host_facts, inspect_certificate
from holdfast.features.monitoring.doctor.listeners import TlsFiles, probe_listener
from holdfast.features.monitoring.doctor.types import AgentFacts, ClusterFacts, ListenerFacts, ProxyFacts
from holdfast.features.monitoring.timeouts import DOCTOR_TIMEOUT_S
from holdfast.system.security.tls import get_proxy_api_name

VoterSettings = NodeSettings | WitnessSettings


def collect_local_facts(own: VoterSettings) -> ClusterFacts:
    """Examine only this host, without using the network."""
    return ClusterFacts(__version__, time.time(), {_get_name(own): AgentFacts(collect_host_facts(own))})


async def collect_cluster_facts(cluster: ClusterClient, own: VoterSettings | None) -> ClusterFacts:
    """Discover and examine the cluster. If the agent that ``own`` configures does not respond, examine this host."""
    problem = None
    try:
        await cluster.discover()
    except HoldfastError as error:
        problem = str(error)
    if cluster.settings.dcs.managed:
        await cluster.use_dcs_endpoints(await find_endpoints(cluster.settings.dcs))
    topology = cluster.settings.cluster.to_topology().merge(cluster.topology)
    dcs = cluster.settings.dcs
    if problem is None and not topology.is_complete:
        problem = "neither etcd nor the configuration file has the list of members"
    names = dict.fromkeys((*topology.nodes, *topology.witnesses, *([_get_name(own)] if own else [])))
    timeouts = Timeouts(dcs_request_timeout_ms=DOCTOR_TIMEOUT_S * 1000)
    key = DcsKeys(cluster.name).cluster_state
    agent_facts, proxy_facts, etcd = await asyncio.gather(
        asyncio.gather(*(_query_agent(cluster, name) for name in names)),
        asyncio.gather(*(_query_proxy(cluster, proxy) for proxy in topology.proxies)),
        asyncio.gather(*(inspect_endpoint(dcs, endpoint, key, timeouts) for endpoint in dcs.endpoints)),
    )
    agents = dict(zip(names, agent_facts, strict=True))
    if own is not None and (agent := agents[_get_name(own)]).host is None and _is_local_address(own.api.host):
        agents[_get_name(own)] = replace(agent, host=await asyncio.to_thread(collect_host_facts, own))
    listeners = await asyncio.gather(*(_probe(*target) for target in _list_listeners(cluster, agents)))
    proxies = {f"proxy {proxy.name}": facts for proxy, facts in zip(topology.proxies, proxy_facts, strict=True)}
    tls = cluster.settings.tls
    certificate = inspect_certificate(tls, None) if tls is not None and own is None else None
    return ClusterFacts(__version__, time.time(), agents, proxies, tuple(listeners), tuple(etcd), problem, certificate)


def _get_name(settings: VoterSettings) -> str:
    return settings.node.name if isinstance(settings, NodeSettings) else settings.witness.name


def _is_local_address(host: str) -> bool:
    """Return whether this host has the address. A node's file may have been copied to another machine."""
    try:
        with socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET):
            return True
    except OSError:
        return False


async def _query_agent(cluster: ClusterClient, name: str) -> AgentFacts:
    sent_at_s = time.time()
    try:
        host = await cluster.agent_client(name).get(HOST_FACTS_PATH, HostFacts.from_json, 2 * DOCTOR_TIMEOUT_S * 1000)
    except HoldfastError as error:
        return AgentFacts(problem=str(error))
    facts = AgentFacts(host, clock_offset_s=(host.finished_at_s - time.time(), host.started_at_s - sent_at_s))
    with suppress(HoldfastError):  # an agent has no report until it has reached etcd
        report = await cluster.agent_client(name).fetch_report()
        return replace(facts, region=report.region, findings=report.findings)
    return facts


async def _query_proxy(cluster: ClusterClient, proxy: ProxyRecord) -> ProxyFacts:
    try:
        response = await query_proxy(cluster, proxy)
    except HoldfastError as error:
        return ProxyFacts(f"cannot be queried ({error})")
    if response.status is None:
        return ProxyFacts(response.problem, response.was_queried)
    files = response.status.get("open_files", {})
    return ProxyFacts(None, True, response.status.get("version"), files.get("limit"), files.get("needed"))


def _list_listeners(
    cluster: ClusterClient, agents: Mapping[str, AgentFacts]
) -> Iterator[tuple[str, str | None, TlsFiles]]:
    """Yield the name, URL and TLS files of every listener. The URL is None if it is unknown or not usable here."""
    tls = cluster.settings.tls
    dcs = cluster.settings.dcs
    files = TlsFiles() if tls is None else TlsFiles(tls.ca_file, tls.cert_file, tls.key_file)
    for name, agent in agents.items():
        address = cluster.topology.addresses.get(name)
        yield f"{name} API", None if address is None else address.api_url, files
        if agent.region is not None and agent.region.role is RegionRole.FENCED:
            continue  # its server must not be started
        if agent.host is not None and (postgres := agent.host.postgres) is not None:
            yield f"{name} PostgreSQL", _build_postgres_url(postgres.host, postgres.port), files
        elif address is None and agent.host is None and name not in cluster.settings.cluster.witnesses:
            yield f"{name} PostgreSQL", None, files
        elif address is not None and address.postgres_port:
            host = urlsplit(address.api_url).hostname or ""
            yield f"{name} PostgreSQL", _build_postgres_url(host, address.postgres_port), files
    for proxy in cluster.topology.proxies:
        urls = {"write port": f"postgresql://{proxy.write_address}", "read port": f"postgresql://{proxy.read_address}"}
        is_usable = proxy.loopback_host in (None, socket.gethostname())
        for port, url in (urls | ({"API": proxy.api_url} if proxy.api_url else {})).items():
            server_name = get_proxy_api_name(proxy) if port == "API" else proxy.load_balancer
            yield f"proxy {proxy.name} {port}", url if is_usable else None, replace(files, server_name=server_name)
    for endpoint in dcs.endpoints:
        yield f"etcd {endpoint}", endpoint, TlsFiles(dcs.ca_file, dcs.cert_file, dcs.key_file)


def _build_postgres_url(host: str, port: int) -> str:
    return f"postgresql://[{host}]:{port}" if ":" in host else f"postgresql://{host}:{port}"


async def _probe(subject: str, url: str | None, files: TlsFiles) -> ListenerFacts:
    return ListenerFacts(subject, "", was_probed=False) if url is None else await probe_listener(subject, url, files)
