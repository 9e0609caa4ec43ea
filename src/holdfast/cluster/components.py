"""Observation of a cluster's declared components, and removal of a proxy from them.

A component is an agent, a witness, a member of etcd, a proxy or the service of the virtual address. It is *declared* if
the cluster expects it, whether or not it runs. `holdfast.ha.components` assesses the observations.
"""

import asyncio
import errno
import socket
import struct
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import urlsplit

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.proxy_status import ProxyResponse, query_proxy
from holdfast.api.requests import record_audit_event
from holdfast.core.config.timeouts import CLIENT_PORT_TIMEOUT_S, COMMAND_DCS_TIMEOUT_MS
from holdfast.core.model.components import Component, ProxyHost, identify_host, parse_hostname
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, StoredStateError
from holdfast.core.model.json_record import get_adapter
from holdfast.core.model.proxy_status import ProxyStatus, VirtualAddressStatus
from holdfast.core.model.rehearsal import RehearsalReport
from holdfast.core.model.topology import ClusterTopology, ProxyRecord
from holdfast.dcs.proxy_hosts import read_proxy_hosts
from holdfast.ha.components import ProxyFacts, find_proxy_host, list_components
from holdfast.ha.failover_forecast import NodeReports
from holdfast.system.waiting import Wait

_HOST_TIMEOUT_S = 1.5
"""Time in which a host must accept or refuse a connection after a request has failed. It allows one retransmission."""


@dataclass(frozen=True, slots=True)
class ComponentSurvey:
    """The declared components, with the responses of the proxies among them."""

    components: tuple[Component, ...] = ()
    responses: tuple[ProxyResponse, ...] = ()
    removed: tuple[ProxyRecord, ...] = ()
    """The proxies of removed hosts whose addresses are still published."""


async def survey_components(
    cluster: ClusterClient,
    reports: NodeReports,
    answers: Sequence[ProxyResponse],
    proxy_hosts: Mapping[str, ProxyHost],
    *,
    serving: bool,
) -> ComponentSurvey:
    """Compare the proxies' ``answers`` and the voters' ``reports`` with what is declared.

    ``serving`` is true if the cluster has a primary. The proxy of a removed host counts for as long as it responds.
    """
    topology = cluster.topology
    removed_hosts = {host for host, record in proxy_hosts.items() if record.is_removed}
    removed = tuple(proxy for proxy in topology.proxies if find_proxy_host(topology, proxy) in removed_hosts)
    responses = tuple(r for r in answers if r.status is not None or r.proxy not in removed)
    silent = {name for name, report in reports.items() if report is None}
    agent_errors = {name: error for name, error in cluster.report_errors.items() if name in silent}
    agent_urls = {name: address.api_url for name, address in topology.addresses.items() if name in agent_errors}
    errors_by_url = {url: agent_errors[name] for name, url in agent_urls.items()}
    errors_by_url |= {r.proxy.api_url: r.error for r in responses if r.proxy.api_url and r.error}
    declared = [response for response in responses if not response.proxy.is_sidecar]
    closed, slow_urls = await asyncio.gather(_find_closed_addresses(declared), _find_slow_urls(cluster, errors_by_url))
    proxies = [
        assess_proxy(response, closed, serving=serving, is_late=response.proxy.api_url in slow_urls)
        for response in declared
    ]
    components = list_components(
        topology,
        reports,
        proxies,
        proxy_hosts.keys() - removed_hosts,
        {name: str(error) for name, error in agent_errors.items()},
        {name for name, url in agent_urls.items() if url in slow_urls},
    )
    return ComponentSurvey(components, responses, removed)


async def find_unreachable_hosts(
    topology: ClusterTopology, reports: NodeReports, survey: ComponentSurvey
) -> tuple[str, ...]:
    """Return the hosts on which no process has responded, and no known port accepts or refuses a connection."""
    ports = defaultdict[str, set[int | None]](set)
    responding = set()
    for name, address in topology.addresses.items():
        hostname = parse_hostname(address.api_url)
        if reports.get(name) is not None:
            responding.add(hostname)
        elif name in reports:
            ports[hostname] |= {urlsplit(address.api_url).port, address.postgres_port}
    for response in survey.responses:
        hostname = parse_hostname(response.proxy.write_address)
        if response.status is not None or response.answers_clients:
            responding.add(hostname)
        elif response.was_queried and hostname == parse_hostname(response.proxy.api_url or ""):
            ports[hostname].add(int(response.proxy.write_address.rpartition(":")[2]))
    addresses = [(name, port) for name in ports.keys() - responding for port in ports[name] if port]
    silences = await asyncio.gather(*(_is_silent(*address) for address in addresses))
    responding.update(name for (name, _), is_silent in zip(addresses, silences, strict=True) if not is_silent)
    hosts = {identify_host(topology, name) for name, _ in addresses if name not in responding}
    return tuple(sorted(hosts - {"", *(component.host for component in survey.components if component.may_be_slow)}))


async def _is_silent(hostname: str, port: int) -> bool:
    try:
        async with Wait(_HOST_TIMEOUT_S, max_factor=3):
            _, writer = await asyncio.open_connection(hostname, port)
    except (OSError, UnicodeError) as error:
        return isinstance(error, TimeoutError) or getattr(error, "errno", None) == errno.EHOSTUNREACH
    writer.close()
    return False


async def _find_slow_urls(cluster: ClusterClient, errors_by_url: Mapping[str, AgentUnavailableError]) -> set[str]:
    answers = await asyncio.gather(*(cluster.may_be_slow(url, error) for url, error in errors_by_url.items()))
    return {url for url, may_be_slow in zip(errors_by_url, answers, strict=True) if may_be_slow}


def is_reconnecting(status: ProxyStatus) -> bool:
    """Return whether the proxy has only just lost etcd, as in an election of etcd's leader."""
    outage_ms = status.get("dcs_outage_ms")
    return not status["dcs_connected"] and outage_ms is not None and outage_ms < COMMAND_DCS_TIMEOUT_MS


def _is_renewing_lease(status: ProxyStatus) -> bool:
    """Return whether the proxy knows the primary and its read lease has only just lapsed, as on a saturated host."""
    lapse_ms = status.get("read_lease_lapse_ms")
    return lapse_ms is not None and lapse_ms < COMMAND_DCS_TIMEOUT_MS and status["primary"] is not None


def assess_proxy(
    response: ProxyResponse, closed: Mapping[str, str], *, serving: bool, is_late: bool = False
) -> ProxyFacts:
    """Interpret a response. ``closed`` has the error for each client address that accepts no connection.

    ``is_late`` is the result of `ClusterClient.may_be_slow` for a proxy that has not responded.
    """
    proxy = response.proxy
    status = response.status
    if status is None:
        return ProxyFacts(proxy, f"It {response.problem}." if response.was_queried else None, may_be_slow=is_late)
    problem = closed.get(proxy.write_address)
    may_be_slow = False
    if not status["dcs_connected"] and not is_reconnecting(status):
        problem = "It cannot reach etcd, so it would not learn of a failover."
    elif status["dcs_connected"] and serving and not status["serving"] and status["switchover_target"] is None:
        may_be_slow = problem is None and _is_renewing_lease(status)
        problem = "Its read lease has lapsed, so it holds writes." if may_be_slow else "It has no route to the primary."
    vip = status.get("virtual_address")
    if vip is not None and vip["is_holder"] and (error := closed.get(proxy.virtual_write_address or "")):
        vip = VirtualAddressStatus(is_holder=True, problem=f"{error} {vip['problem'] or ''}".rstrip())
    rehearsals = get_adapter(RehearsalReport).validate_python(status.get("rehearsals", {}))
    return ProxyFacts(proxy, problem, rehearsals.failures, vip, may_be_slow)


async def _find_closed_addresses(responses: Sequence[ProxyResponse]) -> dict[str, str]:
    """Connect to the addresses of the clients, and return the errors.

    A firewall may admit only the application's hosts, so an error counts only if another remote address works.
    """
    addresses = []
    for response in responses:
        status = response.status
        # A storm of logins can fill the listen queue.
        if status is None or status["login_storm_waiters"] or response.proxy.loopback_host:
            continue
        addresses.append(response.proxy.write_address)
        vip = status.get("virtual_address")
        if vip is not None and vip["is_holder"] and response.proxy.virtual_write_address:
            addresses.append(response.proxy.virtual_write_address)
    errors = {}

    async def reaches_other_host(address: str) -> bool:
        try:
            async with Wait(CLIENT_PORT_TIMEOUT_S):
                _, writer = await asyncio.open_connection(parse_hostname(address), address.rpartition(":")[2])
        except (OSError, UnicodeError) as error:
            errors[address] = f"Clients cannot connect to {address}: {str(error) or 'timed out'}."
            return False
        # A socket in TIME_WAIT would count as a client of the virtual address.
        with suppress(OSError):
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()
        peer = writer.get_extra_info("peername")
        return peer is not None and peer[0] != writer.get_extra_info("sockname")[0]

    return errors if any(await asyncio.gather(*map(reaches_other_host, addresses))) else {}


def _list_aliases(cluster: ClusterClient, host: str) -> set[str]:
    """Return the names under which a host can be declared: its address, and as a voter also its name."""
    name = identify_host(cluster.topology, host)
    address = cluster.topology.addresses.get(name)
    return {host} if address is None else {name, parse_hostname(address.api_url)}


async def remove_proxy(cluster: ClusterClient, host: str, *, dry_run: bool = False) -> str:
    """Stop expecting a proxy on a host, which is a voter's name or an address, and describe the result.

    Raises `ConfigurationError` if the host has never had a proxy, and `DcsUnavailableError`.
    """
    stored = await read_proxy_hosts(cluster.dcs(), DcsKeys(cluster.name))
    known = {*stored, *(find_proxy_host(cluster.topology, proxy) for proxy in cluster.topology.proxies)} - {""}
    if known.isdisjoint(_list_aliases(cluster, host)):
        hint = f"name one of {', '.join(sorted(known))}" if known else "see `holdfast status`"
        raise ConfigurationError(f"cannot remove the proxy of {host}: that host has none: {hint}")
    if dry_run:
        return f"stop expecting a proxy on {host}"
    await undeclare_proxy(cluster, host)
    await record_audit_event(cluster, "proxy.removed", host=host)
    return f"no proxy is expected on {host} until one starts there: run `systemctl disable --now holdfast-proxy` on it"


async def undeclare_proxy(cluster: ClusterClient, host: str) -> None:
    """Mark a host as removed, and delete the address of a proxy that is gone. Raises `DcsUnavailableError`."""
    keys = DcsKeys(cluster.name)
    aliases = _list_aliases(cluster, host)
    if not all(identify_host(cluster.topology, alias) for alias in aliases):  # a loopback address names no host
        return
    records = {}
    for entry in (await cluster.dcs().list(keys.proxy_addresses)).entries:
        with suppress(StoredStateError):
            record = ProxyRecord.from_json(entry.value)
            if parse_hostname(record.write_address) in aliases:
                records[entry.key] = record
    process_ids = tuple(record.process_id for record in records.values())
    for alias in aliases:
        removal = ProxyHost(alias, is_removed=True, removed_process_ids=process_ids)
        await cluster.dcs().put(keys.proxy_hosts + alias, removal.to_json())
    responses = await asyncio.gather(*(query_proxy(cluster, record) for record in records.values()))
    for key, response in zip(records, responses, strict=True):
        if response.was_queried and response.status is None:
            await cluster.dcs().delete(key)  # a proxy that still runs writes it again


async def redeclare_proxy(cluster: ClusterClient, node: str) -> None:
    """Undo the removal of a node's proxy if that has kept running. Raises `DcsUnavailableError`."""
    keys = DcsKeys(cluster.name)
    is_running = any(find_proxy_host(cluster.topology, proxy) == node for proxy in cluster.topology.proxies)
    if is_running and node in await read_proxy_hosts(cluster.dcs(), keys):
        await cluster.dcs().put(keys.proxy_hosts + node, ProxyHost(node).to_json())
