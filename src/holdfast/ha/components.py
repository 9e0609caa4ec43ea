"""Comparison of the components that a cluster should have with those that work.

A component is an agent, an etcd member, a proxy or the service of the virtual address. `list_components` states what
has been observed of each, and `describe_components` turns that into findings.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from holdfast.core.model.components import (
    Component,
    ComponentKind,
    ProxyHost,
    identify_host,
    parse_hostname,
)
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.proxy_status import VirtualAddressStatus
from holdfast.core.model.rehearsal import RehearsalFailure, RehearsalKind
from holdfast.core.model.server_view import ServerStatus
from holdfast.core.model.topology import ClusterTopology, ProxyRecord
from holdfast.ha.failover_forecast import NodeReports
from holdfast.ha.health_checks import HealthCondition

TARGET_KINDS: Mapping[str, ComponentKind] = {
    RehearsalKind.SERVER: ComponentKind.AGENT,
    RehearsalKind.AGENT: ComponentKind.AGENT,
    RehearsalKind.DCS: ComponentKind.DCS,
    RehearsalKind.DCS_PEER: ComponentKind.DCS,
}
_NOT_RUNNING = (ServerStatus.ABSENT, ServerStatus.STOPPED, ServerStatus.STARTING)
_HINTS = {
    ComponentKind.DCS: "Run `journalctl -u holdfast-etcd` and `systemctl start holdfast-etcd` on {host}, or read the "
    "log of your own etcd. If the data of a member that `holdfast init` has set up is damaged, stop that service, and "
    "run `holdfast node add {host}` to replace it.",
    ComponentKind.PROXY: "Run `journalctl -u holdfast-proxy` and `systemctl start holdfast-proxy` on {host}. If that "
    "host is not meant to run a proxy any more, run `holdfast node remove --proxy {host}`.",
    ComponentKind.VIP: "Run `journalctl -u holdfast-vip` and `systemctl restart holdfast-vip` on {host}.",
}


@dataclass(frozen=True, slots=True)
class ProxyFacts:
    """The observations of a proxy that has published its address. ``problem`` is a sentence."""

    record: ProxyRecord
    problem: str | None = None
    failures: tuple[RehearsalFailure, ...] = ()
    virtual_address: VirtualAddressStatus | None = None
    may_be_slow: bool = False


def find_proxy_host(topology: ClusterTopology, proxy: ProxyRecord) -> str:
    """Return the name of the proxy's host as `identify_host` gives it, which is empty on a loopback address."""
    return identify_host(topology, parse_hostname(proxy.write_address))


def list_new_proxy_hosts(
    topology: ClusterTopology, configured: Iterable[str], stored: Mapping[str, ProxyHost]
) -> set[str]:
    """Return the hosts to declare: those that are ``configured``, and those on which a proxy has started.

    A proxy behind a load balancer is omitted, because its successor has another address. So is a proxy of another
    cluster that serves this one after a major upgrade.
    """
    hosts = {identify_host(topology, host) for host in configured} - stored.keys()
    for proxy in topology.proxies:
        host = find_proxy_host(topology, proxy)
        record = stored.get(host)
        is_new = record is None or (record.is_removed and proxy.process_id not in record.removed_process_ids)
        if is_new and proxy.load_balancer is None and proxy.home_cluster is None:
            hosts.add(host)
    return hosts - {""}


def list_components(
    topology: ClusterTopology,
    reports: NodeReports,
    proxies: Sequence[ProxyFacts],
    proxy_hosts: Collection[str],
    report_errors: Mapping[str, str] | None = None,
    slow_agents: Collection[str] = (),
) -> tuple[Component, ...]:
    """Return every declared component. ``reports`` has an entry for each voter, which is None after an error."""
    components = (
        *_list_agents(topology, reports, report_errors or {}, slow_agents),
        *_list_dcs_members(topology, reports),
        *_list_proxies(topology, proxies, proxy_hosts),
        *_list_vip_services(topology, proxies),
    )
    # After a boot, a node's agent responds before the others have learned that its server is not running yet.
    stopped = {name for name, report in reports.items() if report and report.status in _NOT_RUNNING}
    return tuple(_omit_failed_logins(component, stopped) for component in components)


def _omit_failed_logins(component: Component, nodes: Collection[str]) -> Component:
    failures = (f for f in component.failures if f.kind != RehearsalKind.SERVER or f.target not in nodes)
    return replace(component, failures=tuple(failures))


def _list_agents(
    topology: ClusterTopology, reports: NodeReports, errors: Mapping[str, str], slow: Collection[str]
) -> Iterator[Component]:
    for name, report in reports.items():
        address = topology.addresses.get(name)
        host = "" if address is None else identify_host(topology, parse_hostname(address.api_url))
        error = f" ({errors[name]})" if name in errors else ""
        problem = f"It does not respond{error}." if report is None else None
        failures = report.rehearsals.failures if report and report.rehearsals else ()
        yield Component(ComponentKind.AGENT, name, host or name, problem, failures, name in slow)


def _list_dcs_members(topology: ClusterTopology, reports: NodeReports) -> Iterator[Component]:
    """Yield the voting members. One is missing if no voter can use it."""
    responding = [report for report in reports.values() if report is not None]
    # A voter without etcd may still list a member that has been removed.
    current = [report for report in responding if report.dcs_connected] or responding
    rehearsals = [report.rehearsals for report in current if report.rehearsals is not None]
    members = {member.name: member for each in rehearsals for member in each.dcs_members if not member.is_learner}
    for name, member in sorted(members.items()):
        errors = [
            next((f.error for f in each.failures if f.kind == RehearsalKind.DCS and f.target == name), None)
            for each in rehearsals
            if any(known.name == name for known in each.dcs_members)
        ]
        host = identify_host(topology, parse_hostname((*member.client_urls, *member.peer_urls, name)[0]))
        if host and name in reports and host not in reports:  # it uses another address of that voter's host
            host = name
        yield Component(ComponentKind.DCS, name, host, None if None in errors else errors[0])


def _list_proxies(
    topology: ClusterTopology, proxies: Sequence[ProxyFacts], proxy_hosts: Collection[str]
) -> Iterator[Component]:
    absent = {identify_host(topology, host) for host in proxy_hosts}
    for proxy in proxies:
        host = find_proxy_host(topology, proxy.record)
        absent.discard(host)
        yield Component(ComponentKind.PROXY, proxy.record.name, host, proxy.problem, proxy.failures, proxy.may_be_slow)
    for host in sorted(absent):
        yield Component(ComponentKind.PROXY, host, host, "It is not running, or has not published its address in etcd.")
    if not proxies and not absent:
        yield Component(ComponentKind.PROXY, "", "", "No proxy has published its address.")


def _list_vip_services(topology: ClusterTopology, proxies: Sequence[ProxyFacts]) -> Iterator[Component]:
    # After a major upgrade, the source's proxies serve the target too, at their own virtual address.
    by_address = defaultdict[str, list[ProxyFacts]](list)
    for proxy in proxies:
        by_address[parse_hostname(proxy.record.virtual_write_address or "")].append(proxy)
    for group in by_address.values():
        yield from _list_services_of_address(topology, group)


def _list_services_of_address(topology: ClusterTopology, proxies: Sequence[ProxyFacts]) -> Iterator[Component]:
    states = {find_proxy_host(topology, p.record): p.virtual_address for p in proxies if p.virtual_address}
    holders = [host for host, state in states.items() if state["is_holder"]]
    # A proxy that does not respond may be the holder.
    is_complete = all(p.virtual_address for p in proxies if p.record.virtual_write_address)
    for host, state in states.items():
        problem = state["problem"]
        shared_by = tuple(state.get("blocked_path", ()))
        if problem is None and is_complete and not holders:
            problem = "No host holds the address."
            shared_by = tuple(states)
        elif problem is None and host in holders and len(holders) > 1:
            problem = f"Several hosts hold the address: {', '.join(holders)}. VRRP (IP protocol 112) may be blocked."
            shared_by = tuple(holders)
        yield Component(ComponentKind.VIP, host, host, problem, shared_by=shared_by)


def describe_components(components: Sequence[Component]) -> Iterator[Finding]:
    """Yield a finding for each missing component, and for each failed rehearsal that a missing one does not explain.

    All are alarms, except that the state of a component which may only be slow is unknown.
    """
    missing = {(component.kind, component.name) for component in components if component.problem is not None}
    # The voters rehearse at different times, so at first only one notices the etcd member of a host that is down.
    down = {c.host for c in components if c.kind is ComponentKind.AGENT and c.problem and not c.may_be_slow}
    missing |= {(c.kind, c.name) for c in components if c.kind is ComponentKind.DCS and c.host in down}
    for component in components:
        if component.problem is not None:
            yield replace(_describe_missing(component, component.problem), subject=component.subject)
        for failure in component.failures:
            if (TARGET_KINDS.get(failure.kind), failure.target) not in missing:
                yield describe_failure(component, failure)


def describe_failure(component: Component, failure: RehearsalFailure) -> Finding:
    """Return the alarm for a rehearsal that ``component`` reports as failed."""
    place = f"on {component.host}, " if component.kind is ComponentKind.PROXY and component.host else ""
    message = place + failure.message
    return Finding("rehearsal_failed", Severity.ALARM, message, failure.error, failure.hint, component.subject)


def _describe_missing(component: Component, problem: str) -> Finding:
    if component.may_be_slow:
        message = f"the {component.kind} is slow, and it is unknown whether it works"
        hint = (
            f"Check the load of {component.host or 'its host'}. If that is low, read the log of the {component.kind}."
        )
        return Finding("component_slow", Severity.UNKNOWN, message, problem, hint)
    if component.kind is ComponentKind.AGENT:
        return HealthCondition.AGENT_UNREACHABLE.describe(problem)
    is_proxy = component.kind is ComponentKind.PROXY
    if is_proxy and not component.host:
        return HealthCondition.PROXY_UNAVAILABLE.describe(problem)
    host = component.host or component.name
    code = HealthCondition.PROXY_UNAVAILABLE.value if is_proxy else "component_missing"
    message = f"host {host} has no working {component.kind}"
    hint = _HINTS[component.kind].format(host=host)
    return Finding(code, Severity.ALARM, message, problem, hint, objects=component.shared_by)
