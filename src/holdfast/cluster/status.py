"""Cluster status: the data behind ``holdfast status``, its JSON output and its exit status."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

from holdfast.api.client import ClusterClient
from holdfast.api.procedure.runner import list_procedures
from holdfast.api.procedure.types import ProcedureStatus
from holdfast.api.proxy_status import ProxyResponse, query_proxies
from holdfast.cluster.components import (
    ComponentSurvey,
    assess_proxy,
    find_unreachable_hosts,
    is_reconnecting,
    survey_components,
)
from holdfast.cluster.proxy_warnings import describe_restrictions
from holdfast.cluster.switchover import read_scheduled_switchover
from holdfast.core.config.connection_strings import ConnectionStrings, build_connection_strings
from holdfast.core.config.policy import DEFAULT_POLICY, Durability, Policy
from holdfast.core.features import import_parts
from holdfast.core.model.archive import DelayedStandbyReport
from holdfast.core.model.client_errors import ClientErrors
from holdfast.core.model.cluster_state import BARRIER_NAME, NO_QUORUM, ClusterState, NodeRecord, Quorum
from holdfast.core.model.components import Component, LossForecast, ProxyHost
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError, StoredStateError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.health_report import HealthReport
from holdfast.core.model.json_record import get_adapter
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.node_report import EvidenceItem, HealthState, NodeReport
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.core.model.scheduled_switchover import PlannedSwitchover
from holdfast.core.model.server_activity import ACTIVITY_PATH, ServerActivity
from holdfast.core.model.server_view import ServerStatus
from holdfast.core.model.topology import AgentAddress, ClusterTopology, ProxyRecord
from holdfast.dcs.proxy_hosts import read_proxy_hosts
from holdfast.ha.components import describe_components
from holdfast.ha.durability import is_async
from holdfast.ha.failover_blockers import has_alarm
from holdfast.ha.failover_forecast import (
    ClusterForecast,
    ClusterSnapshot,
    NodeReports,
    build_forecast,
    find_node_problems,
    list_unknown_nodes,
    summarize_region,
)
from holdfast.ha.fault_tolerance import ClusterTolerance, assess_tolerance
from holdfast.ha.health_checks import HealthCondition, find_finding, is_receiving
from holdfast.ha.outage_diagnosis import find_bootstrap_blocker, find_cluster_blocker
from holdfast.ha.quorum import FaultTolerance, compute_fault_tolerance
from holdfast.ha.repair_backoff import PROMOTED_EXTERNALLY
from holdfast.ha.sync_standbys import parse_effective_quorum

STATUS_MAX_DCS_AGE_S = 0.5
"""Time for which the status may wait for an agent or proxy without reading etcd again afterwards."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The status of one node. ``lag_bytes`` is the WAL it is behind the primary, or None if unknown."""

    name: str
    role: str
    epoch: int | None
    position: str | None
    lag_bytes: int | None
    streaming: bool | None
    """None if the agent or its server does not respond."""
    in_quorum: bool
    """True if the quorum names the node's current data directory, and that was not promoted outside Holdfast."""
    agent_alive: bool
    postgres_port: int | None
    alarm: str | None
    progress: str | None = None
    """The progress of a running clone or rewind."""
    isolated: str | None = None
    """The reason why the node rejects client connections, if it is isolated."""
    delayed_standby: DelayedStandbyReport | None = None
    findings: tuple[Finding, ...] = ()
    pending_restart: tuple[str, ...] = ()
    """Parameters and binaries that take effect at the next start of the server."""


@dataclass(frozen=True, slots=True)
class VoterStatus:
    """One voter's assessment of the primary. ``health_status`` is None without a response or without a primary."""

    name: str
    health_status: str | None
    evidence: str
    rule: str | None
    would_fail_over: bool
    readings: tuple[EvidenceItem, ...]
    subject: str | None = None
    """The node that is assessed."""

    @property
    def subject_text(self) -> str:
        return "itself" if self.subject == self.name else self.subject or "no node"


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The status of a cluster. ``healthy`` requires `is_healthy`, a supervisor, the DCS and every component.

    Operations wait for ``healthy``, so it ignores load, application errors and advice. What operators see is
    `HealthReport`.
    """

    location: str
    """The name of the cluster, or the directory of a local one."""
    running: bool
    supervised: bool
    """True if processes that exit are restarted. Only a local cluster can lack its supervisor."""
    dcs_reachable: bool
    epoch: int | None
    phase: str | None
    primary: str | None
    primary_lost: str | None
    """The primary's failure state, if enough voters agree on it and it has not been replaced yet."""
    durability: str | None
    """A description of the current guarantee for acknowledged commits."""
    quorum: str | None
    paused: bool
    unreadable_nodes: tuple[str, ...]
    """Nodes that the policy excludes from reads."""
    wait_reason: str | None
    """The reason why writes or a failover are blocked, with a hint for the operator."""
    tolerates_primary: bool
    tolerates_standbys: int
    """The number of standbys that may fail without blocking writes."""
    tolerates: str
    """A description of the failures that the cluster tolerates now."""
    proxies: tuple[ProxyRecord, ...]
    healthy: bool
    nodes: tuple[NodeStatus, ...]
    voters: tuple[VoterStatus, ...]
    votes_needed: int
    planned_switchover: PlannedSwitchover | None
    blockers: tuple[str, ...]
    """Conditions that would block a failover now, or that reduce fault tolerance."""
    proxy_restrictions: tuple[Finding, ...]
    """Active circuit breakers, quarantines, admission limits and pool shortages in the proxies."""
    problems: tuple[Finding, ...]
    """The last errors of crashing processes and of nodes that fail to join."""
    policy: dict[str, Any] = field(default_factory=dict)
    """All effective policy settings; empty while the DCS is unavailable."""
    policy_changes: dict[str, Any] = field(default_factory=dict)
    """The policy settings that differ from their defaults."""
    metrics: dict[str, str] = field(default_factory=dict)
    """Metrics URLs by process name."""
    consoles: tuple[str, ...] = ()
    """URLs of the web console."""
    findings: dict[str, tuple[Finding, ...]] = field(default_factory=dict)
    """Findings about components and witnesses, by subject. Those that an agent reports are in ``nodes``."""
    components: tuple[Component, ...] = ()
    hosts: tuple[LossForecast, ...] = ()
    """The effect of losing each host; empty without a primary."""
    zones: tuple[LossForecast, ...] = ()
    """The effect of losing each zone; empty without zones or without a primary."""
    feature_values: dict[str, Any] = field(default_factory=dict)
    """The results of `StatusPart.readers` by name; None while the DCS is unavailable or has no cluster state."""
    procedures: tuple[ProcedureStatus, ...] = ()
    """Unfinished migrations, upgrades, canaries and rolling restarts."""
    region: RegionHealth | None = None
    """None in a cluster without another region."""
    relay: str | None = None
    """In a standby region, the node that streams from the other region."""
    connection_strings: ConnectionStrings | None = None
    """For the read-write port; None if no proxy is known."""
    client_errors: tuple[ClientErrors, ...] = ()
    """The counts of each proxy that responds."""
    versions: dict[str, str] = field(default_factory=dict)
    """The version of Holdfast that each agent, witness and proxy runs, if it is known."""
    size_limit: Finding | None = None
    """The failures that the cluster does not tolerate by its declaration, which leave it healthy."""
    sidecars: tuple[ProxyRecord, ...] = ()
    unreachable_hosts: tuple[str, ...] = ()
    """The hosts that neither accept nor refuse a connection, if they were probed."""
    blocker_subjects: dict[str, str] = field(default_factory=dict)
    """The voter that an item of ``blockers`` concerns, if any. It is not part of the JSON output."""

    def list_findings(self) -> list[Finding]:
        """Return everything that the agents and the proxies report, each with its subject."""
        by_name = [*((node.name, node.findings) for node in self.nodes), *self.findings.items()]
        named = [replace(finding, subject=name) for name, findings in by_name for finding in findings]
        known = {(problem.code, problem.subject) for problem in self.problems}  # these say more, such as the log file
        others = [finding for finding in named if (finding.code, finding.subject) not in known]
        if self.size_limit is not None:
            others.append(self.size_limit)
        return [*self.problems, *others, *self.proxy_restrictions, *describe_mixed_versions(self.versions)]

    def to_dict(self) -> dict[str, Any]:
        """Return the values for the JSON output, with those of the features at the top level."""
        values = asdict(self)
        del values["blocker_subjects"]
        feature_values: dict[str, Any] = values.pop("feature_values")
        return values | feature_values


StatusReader = Callable[[ClusterClient, NodeReport | None], Awaitable[object]]
StatusFormatter = Callable[[ClusterStatus], Iterable[str]]


@dataclass(frozen=True, slots=True)
class StatusPart:
    """What a feature adds to ``holdfast status`` and ``holdfast check failover``.

    The feature defines it as ``STATUS`` in its module ``status``.
    """

    readers: Mapping[str, StatusReader] = field(default_factory=dict)
    """By key of the JSON output, a function that is given the primary's report and returns a dataclass or JSON value.

    It is called only while the DCS responds, shares the time limit of the DCS, and may raise `DcsUnavailableError`.
    """
    notices: Sequence[StatusFormatter] = ()
    """The lines below the findings."""
    sections: Mapping[str, StatusFormatter] = field(default_factory=dict)
    """By heading, the lines above the policy."""
    late_sections: Mapping[str, StatusFormatter] = field(default_factory=dict)
    """By heading, the lines below the policy."""
    diagnose: Callable[[ClusterClient], Awaitable[tuple[ClusterStatus, HealthReport]]] | None = None
    """The source of the status and findings of `holdfast.cluster.health.read_health`. At most one feature has it."""
    health_notes: Sequence[Callable[[HealthReport], Iterable[str]]] = ()
    """The lines below the verdict on the health."""
    list_slots_at_risk: Callable[[ClusterClient], Awaitable[list[str]]] | None = None
    """Describes the logical slots that a promotion would lose."""


def load_status_parts() -> list[StatusPart]:
    """Return the additions of the features. The first call reads the disk."""
    return [module.STATUS for module in import_parts("status")]


class _DcsContents(NamedTuple):
    cluster_state: ClusterState | None = None
    records: Mapping[str, NodeRecord] = {}
    policy: Policy = DEFAULT_POLICY
    plan: PlannedSwitchover | None = None
    lease: LeaseRecord | None = None
    proxy_hosts: Mapping[str, ProxyHost] = {}
    reachable: bool = True


async def _read_dcs(cluster: ClusterClient) -> _DcsContents:
    """Read the DCS. If it becomes unavailable, return what was read until then."""
    read = _DcsContents(reachable=False)
    with suppress(DcsUnavailableError):
        async with cluster.limit_dcs_wait():
            read = read._replace(cluster_state=await cluster.read_cluster_state())
            read = read._replace(records=await cluster.node_records())
            read = read._replace(proxy_hosts=await read_proxy_hosts(cluster.dcs(), DcsKeys(cluster.name)))
            policy = await cluster.read_policy()
            plan = await read_scheduled_switchover(cluster)
            read = read._replace(policy=policy, plan=plan, lease=await cluster.read_lease(), reachable=True)
    return read


async def _read_sources(cluster: ClusterClient) -> tuple[dict[str, NodeReport | None], _DcsContents, ComponentSurvey]:
    """Query the agents, the DCS and the proxies concurrently, so that their delays do not add up."""

    async def read_dcs() -> tuple[_DcsContents, float]:
        return await _read_dcs(cluster), time.monotonic()

    reports, (first, read_s), answers = await asyncio.gather(
        cluster.fetch_voter_reports(), read_dcs(), query_proxies(cluster)
    )
    stored = first
    if first.reachable and time.monotonic() - read_s > STATUS_MAX_DCS_AGE_S:  # a failover may have happened meanwhile
        stored = await _read_dcs(cluster)
    # A proxy may have answered at any time between the reads, so it needs a route only to a primary that both show.
    before, after = (read.cluster_state and read.cluster_state.leader for read in (first, stored))
    serving = after is not None and before == after
    return reports, stored, await survey_components(cluster, reports, answers, stored.proxy_hosts, serving=serving)


class _Operations(NamedTuple):
    procedures: tuple[ProcedureStatus, ...] = ()
    feature_values: Mapping[str, object] = {}
    problems: tuple[Finding, ...] = ()


async def _read_operations(
    cluster: ClusterClient, primary: NodeReport | None, readers: Mapping[str, StatusReader]
) -> _Operations:
    """Read the procedures and the features' values. If the DCS fails, return what was read, with a finding."""
    procedures: tuple[ProcedureStatus, ...] = ()
    values = {}
    try:
        async with cluster.limit_dcs_wait():
            with suppress(StoredStateError):
                procedures = tuple(await list_procedures(cluster))
            for name, read in readers.items():
                values[name] = await read(cluster, primary)
    except DcsUnavailableError as error:
        message = f"the state of procedures and backups is incomplete: {error}"
        return _Operations(procedures, values, (Finding("not_examined", Severity.UNKNOWN, message),))
    return _Operations(procedures, values)


async def read_status(cluster: ClusterClient, *, probes_hosts: bool = False) -> ClusterStatus:
    """Query the DCS, the agents and the proxies. An unavailable component is reported in the result, not raised.

    With ``probes_hosts``, the result has ``unreachable_hosts``, which takes longer while there is one.
    """
    readers = {name: read for part in load_status_parts() for name, read in part.readers.items()}
    supervised = cluster.is_supervised()
    running = cluster.is_running()
    if running:
        reports, stored, survey = await _read_sources(cluster)
    else:
        reports = await cluster.fetch_voter_reports()
        stored = _DcsContents()
        survey = ComponentSurvey()
    cluster_state, records, policy, plan, lease, _, reachable = stored
    addresses = cluster.topology.addresses
    nodes = tuple(
        _build_node_status(n, records.get(n), cluster_state, reports, addresses.get(n)) for n in cluster.nodes
    )
    leader = cluster_state.leader if cluster_state else None
    region = summarize_region(cluster_state, reports)
    is_following = region is not None and region.role is not RegionRole.PRIMARY
    voters = cluster_state.voters if cluster_state else cluster.nodes
    snapshot = ClusterSnapshot(cluster_state, reports, policy, lease=lease) if cluster_state else None
    prediction = build_forecast(snapshot) if snapshot else None
    quorum = cluster_state.committed.quorum if cluster_state and not is_following else None
    has_sole_copy = cluster_state is not None and cluster_state.has_sole_copy
    responses = survey.responses
    topology = replace(cluster.topology, proxies=tuple(p for p in cluster.topology.proxies if p not in survey.removed))
    tolerance = assess_tolerance(snapshot, survey.components) if snapshot else _assess_without_cluster_state(reports)
    tolerated = tolerance.summary
    findings = collect_component_findings(reports, cluster.nodes, survey)
    is_impaired = any(f.is_serious or f == _PROXY_RECONNECTING for found in findings.values() for f in found)
    is_complete = not any(component.may_be_slow for component in survey.components)
    leader_report = reports.get(leader.node) if leader else None
    operations = await _read_operations(cluster, leader_report, readers) if running and reachable else _Operations()
    return ClusterStatus(
        location=cluster.location,
        running=running,
        supervised=supervised,
        dcs_reachable=running and reachable,
        epoch=cluster_state.epoch if cluster_state else None,
        phase=cluster_state.phase.value if cluster_state else None,
        primary=leader.node if leader else None,
        primary_lost=prediction.primary_failure if prediction is not None else None,
        durability=describe_durability(policy, quorum, has_sole_copy=has_sole_copy) if quorum else None,
        quorum=str(quorum) if quorum else None,
        paused=policy.paused,
        unreadable_nodes=tuple(name for name in cluster.nodes if not policy.is_readable(name)),
        wait_reason=_describe_wait(snapshot, reports, dcs_reachable=reachable) if running else None,
        tolerates_primary=tolerated.survives_primary_loss,
        tolerates_standbys=tolerated.tolerated_standby_losses,
        tolerates=_describe_region_tolerance(region, tolerated, dcs_reachable=reachable)
        or _summarize_tolerance(cluster_state, prediction, tolerance, policy, reports, running, reachable),
        proxies=topology.proxies,
        sidecars=topology.sidecars,
        healthy=supervised
        and reachable
        and not is_impaired
        and is_complete
        and snapshot is not None
        and is_healthy(snapshot, tolerance),
        nodes=nodes,
        voters=tuple(_build_voter_status(name, reports.get(name)) for name in voters if running and not is_following),
        votes_needed=len(voters) // 2 + 1,
        planned_switchover=plan,
        blockers=prediction.on_primary_loss.blockers if prediction and prediction.primary is not None else (),
        blocker_subjects={
            text: n for n, r in reports.items() if snapshot for text in find_node_problems(n, r, snapshot)
        },
        proxy_restrictions=describe_all_restrictions(responses, await _read_throttled(cluster, reports, responses)),
        findings=findings,
        problems=(*await cluster.diagnose(reports), *_describe_primary_alarms(reports), *operations.problems)
        if running
        else (),
        policy=policy.flatten() if running and reachable else {},
        components=survey.components,
        unreachable_hosts=await find_unreachable_hosts(topology, reports, survey) if probes_hosts and running else (),
        hosts=tolerance.hosts,
        zones=tolerance.zones,
        policy_changes=policy.get_non_default_values(),
        feature_values={name: operations.feature_values.get(name) if cluster_state else None for name in readers},
        client_errors=_parse_client_errors(responses),
        procedures=operations.procedures,
        metrics=_build_metrics_urls(topology) if running else {},
        consoles=topology.list_console_urls() if running else (),
        region=region,
        relay=cluster_state.upstream_node if cluster_state and is_following else None,
        connection_strings=_describe_connection(cluster, topology),
        versions=_collect_versions(reports, responses),
        size_limit=tolerance.size_limit,
    )


def _collect_versions(reports: NodeReports, responses: Sequence[ProxyResponse]) -> dict[str, str]:
    versions = {name: report.version for name, report in reports.items() if report is not None}
    for response in responses:
        version = response.proxy.version if response.status is None else response.status["version"]
        if version:
            versions[f"proxy {response.proxy.name}"] = str(version)
    return versions


def describe_mixed_versions(versions: Mapping[str, str]) -> list[Finding]:
    """Return a warning if the processes, given with their versions, do not all run the same one."""
    holders = {v: ", ".join(name for name in versions if versions[name] == v) for v in versions.values()}
    message = "the processes run different versions of Holdfast"
    detail = "\n".join(f"{version} on {names}" for version, names in sorted(holders.items()))
    hint = "Install one version on every host, run `holdfast restart --rolling --agents`, and restart the proxies."
    return [Finding("holdfast_versions", Severity.WARNING, message, detail, hint)] if len(holders) > 1 else []


def _describe_connection(cluster: ClusterClient, topology: ClusterTopology) -> ConnectionStrings | None:
    # After a major upgrade, the source's proxies have certificates from another CA, and are about to be retired.
    proxies = [proxy for proxy in topology.proxies if proxy.home_cluster is None] or topology.proxies
    if not proxies:
        return None
    addresses = sorted({proxy.virtual_write_address or proxy.write_address for proxy in proxies})
    tls = cluster.settings.tls
    return build_connection_strings(addresses, None if tls is None else str(tls.ca_file.absolute()))


def is_healthy(forecast_input: ClusterSnapshot, tolerance: ClusterTolerance) -> bool:
    """Return whether the primary serves, all voters take part without an alarm, and any one host may be lost.

    The last is not required of a cluster that is declared too small for it. In a standby region, all nodes must stream.
    """
    cluster_state = forecast_input.cluster_state
    reports = forecast_input.reports
    policy = forecast_input.policy
    if (
        cluster_state.upstream_node is None
        or policy.paused
        or _describe_primary_alarms(reports)
        or find_cluster_blocker(forecast_input) is not None
    ):
        return False
    if not all(report is not None and _is_participating(report, cluster_state) for report in reports.values()):
        return False
    if cluster_state.relay is not None:
        return True
    if build_forecast(forecast_input).primary_failure is not None:
        return False
    if tolerance.size_limit is not None:
        primary = reports.get(cluster_state.committed.leader.node)
        return primary is not None and BARRIER_NAME not in (primary.synchronous_standby_names or "")
    if tolerance.untolerated:
        return False
    tolerated = tolerance.summary
    return tolerated.tolerated_standby_losses >= 1 and (
        tolerated.survives_primary_loss or policy.durability is Durability.ASYNCHRONOUS
    )


def _is_participating(report: NodeReport, cluster_state: ClusterState) -> bool:
    if has_alarm(report) or not report.dcs_connected:
        return False
    if cluster_state.leader is not None and report.node == cluster_state.leader.node:
        return report.status is ServerStatus.PRIMARY
    return report.node in cluster_state.witnesses or (report.streaming and report.isolation_reason is None)


def collect_component_findings(
    reports: NodeReports, nodes: Collection[str], survey: ComponentSurvey
) -> dict[str, tuple[Finding, ...]]:
    """Return the findings that `NodeStatus` does not carry, by subject."""
    findings = defaultdict[str, tuple[Finding, ...]](tuple)
    for finding in describe_components(survey.components):
        findings[finding.subject] += (finding,)
    for name, report in reports.items():
        if report is not None and name not in nodes:
            findings[name] += report.findings
    for response in survey.responses:
        findings[f"proxy {response.proxy.name}"] += tuple(_describe_proxy_warnings(response))
    return {subject: found for subject, found in findings.items() if found}


def _build_metrics_urls(topology: ClusterTopology) -> dict[str, str]:
    urls = {f"proxy {proxy.name}": proxy.api_url for proxy in topology.proxies}
    urls |= {name: address.api_url for name, address in topology.addresses.items()}
    return {name: f"{url}/metrics" for name, url in urls.items() if url is not None}


def _parse_client_errors(responses: Sequence[ProxyResponse]) -> tuple[ClientErrors, ...]:
    parse = get_adapter(ClientErrors).validate_python
    return tuple(parse(response.status.get("client_errors", {})) for response in responses if response.status)


async def _read_throttled(
    cluster: ClusterClient, reports: NodeReports, responses: Sequence[ProxyResponse]
) -> dict[str, str]:
    """Return the texts of throttled queries by fingerprint. Only the agents have them, because they require a token."""
    texts: dict[str, str] = {}

    async def read(node: str) -> None:
        with suppress(HoldfastError):
            activity = await cluster.agent_client(node).get(ACTIVITY_PATH, ServerActivity.from_json)
            for report in activity.reports:
                texts.update(report.queries)

    if any(r.status and r.status.get("throttling", {}).get("limits") for r in responses):
        await asyncio.gather(*(read(node) for node in cluster.nodes if reports[node] is not None))
    return texts


def describe_all_restrictions(
    responses: Sequence[ProxyResponse], texts: Mapping[str, str] | None = None
) -> tuple[Finding, ...]:
    """Describe the restrictions of every proxy, each with the proxy's name."""
    return tuple(
        replace(finding, detail=f"Reported by proxy {response.proxy.name}.")
        if finding.subject
        else replace(finding, subject=f"proxy {response.proxy.name}")
        for response in responses
        if response.status is not None
        for finding in describe_restrictions(response.status, texts)
    )


_PROXY_RECONNECTING = Finding(
    "proxy_reconnecting",
    Severity.WARNING,
    "the proxy is reconnecting to etcd",
    "etcd may be electing a leader.",
    "Run the command again in a few seconds.",
)


def _describe_proxy_warnings(response: ProxyResponse) -> Iterator[Finding]:
    if not response.was_queried:
        detail = f"It {response.problem}."
        severity = Severity.NOTICE if response.serves_other_cluster or response.answers_clients else Severity.UNKNOWN
        yield Finding("proxy_not_checked", severity, "the proxy cannot be checked from here", detail)
    if response.status is None:
        return
    if response.proxy.is_sidecar:  # only its own application depends on it
        facts = assess_proxy(response, {}, serving=False)
        problems = [f"{failure.message}: {failure.error}" for failure in facts.failures]
        if detail := "\n".join(filter(None, (facts.problem, *problems))):
            hint = "Open the ports of etcd, the agents and PostgreSQL to its host."
            yield Finding("sidecar_impaired", Severity.WARNING, "the sidecar may not follow a failover", detail, hint)
    elif is_reconnecting(response.status):
        yield _PROXY_RECONNECTING
    for message in response.status.get("durability_opt_outs", ()):
        yield Finding("durability_opt_out", Severity.WARNING, message, "Their commits can be lost in a failover.")


def _describe_wait(
    forecast_input: ClusterSnapshot | None, reports: dict[str, NodeReport | None], *, dcs_reachable: bool
) -> str | None:
    """Return the reason why writes or a failover are blocked."""
    waiting_reports = [r for r in reports.values() if r is not None and r.wait_reason is not None]
    blocker = (
        find_cluster_blocker(forecast_input)
        if forecast_input is not None
        else find_bootstrap_blocker(reports)
        if dcs_reachable
        else None
    )
    text = str(blocker) if blocker is not None else waiting_reports[0].wait_reason if waiting_reports else None
    longest_ms = max((r.waiting_ms or 0 for r in waiting_reports), default=0)
    return f"{text} (for {longest_ms // 1000} s so far)" if text is not None and longest_ms >= 1000 else text


def _describe_primary_alarms(reports: NodeReports) -> list[Finding]:
    """Describe faults of the primary that a failover would not fix."""
    statuses = [r.health_status for r in reports.values() if r is not None and r.health_status is not None]
    by_kind = {v.state: v for v in statuses if not v.requires_failover and v.state in _OPERATOR_HINTS}
    return [
        Finding(
            v.state.name.lower(),
            Severity.ALARM,
            f"{v.state.value}: {v.reason}",
            hint=_OPERATOR_HINTS[v.state],
            subject=v.member.node,
        )
        for v in by_kind.values()
    ]


_OPERATOR_HINTS = {
    HealthState.DISK_FULL: "Free disk space: no standby is known to have free space on another disk.",
    HealthState.REPLICATION_STALLED: "Commits are blocked: check the standbys.",
}


def _build_voter_status(name: str, report: NodeReport | None) -> VoterStatus:
    if report is None:
        return VoterStatus(name, None, "its agent does not respond, so its vote is unknown", None, False, ())
    health_status = report.health_status
    if health_status is None:
        return VoterStatus(name, None, "it has not assessed a primary", None, False, ())
    return VoterStatus(
        name,
        health_status.state.value,
        health_status.reason,
        health_status.rule,
        health_status.requires_failover,
        health_status.evidence_items,
        health_status.member.node,
    )


def _assess_without_cluster_state(reports: NodeReports) -> ClusterTolerance:
    streaming = [r.member for r in reports.values() if r is not None and is_receiving(r) and r.member is not None]
    names = [r.synchronous_standby_names for r in reports.values() if r and r.status is ServerStatus.PRIMARY]
    quorum = parse_effective_quorum(names[0]) if names else None
    tolerated = compute_fault_tolerance(quorum or NO_QUORUM, streaming)
    return ClusterTolerance(replace(tolerated, survives_primary_loss=False))


def describe_durability(policy: Policy, quorum: Quorum, *, has_sole_copy: bool = False) -> str:
    """Describe the current guarantee for acknowledged commits."""
    if has_sole_copy:
        return f"commits are on the primary only; {policy.durability.value} once a standby has joined"
    members = ", ".join(sorted(m.node for m in quorum.members)) or "no standbys"
    if not is_async(quorum):
        return f"{policy.durability.value}: each commit is confirmed by {quorum.num_sync} of {members}"
    if policy.durability is Durability.ASYNCHRONOUS:
        return f"asynchronous: commits are on the primary only; replicating to {members}"
    return f"{policy.durability.value}, but commits are on the primary only until a standby is back"


def _describe_region_tolerance(region: RegionHealth | None, tolerated: FaultTolerance, *, dcs_reachable: bool) -> str:
    """Describe the failures that a standby or fenced region tolerates; return "" for any other cluster."""
    if region is None or region.role is RegionRole.PRIMARY:
        return ""
    if region.role is RegionRole.FENCED:
        return "nothing: the region is fenced, and runs no server until `holdfast region rejoin`"
    if not dcs_reachable:
        return "the DCS is unavailable, so the relay cannot be replaced and the region cannot be promoted"
    nodes = "the relay or another node may fail" if tolerated.tolerated_standby_losses else "the relay must not fail"
    return f"{nodes}; the loss of region {region.peer} requires `holdfast region promote`"


def _summarize_tolerance(
    cluster_state: ClusterState | None,
    prediction: ClusterForecast | None,
    tolerance: ClusterTolerance,
    policy: Policy,
    reports: dict[str, NodeReport | None],
    running: bool,
    dcs_reachable: bool,
) -> str:
    tolerated = tolerance.summary
    if cluster_state is None and running:
        return _summarize_without_cluster_state(tolerated, reports, dcs_reachable=dcs_reachable)
    if tolerance.size_limit is not None:
        return describe_lost_primary(prediction) or tolerance.size_limit.message
    unknown = list_unknown_nodes(reports)
    is_serving = prediction is not None and prediction.primary is not None
    suffix = ""
    if unknown and is_serving:
        suffix = f" (not counting {', '.join(unknown)}, whose state is unknown)"
    has_successor = prediction is not None and prediction.on_primary_loss.candidate is not None
    essential = [loss.name for loss in tolerance.hosts if loss.problems]
    if essential and has_successor and dcs_reachable:
        subject = f"host {essential[0]}" if len(essential) == 1 else f"hosts {', '.join(essential)}"
        return (describe_lost_primary(prediction) or f"{subject} must not fail") + suffix
    text = describe_lost_primary(prediction) or describe_tolerance(
        tolerated,
        policy.max_failover_lag_bytes if cluster_state and is_async(cluster_state.committed.quorum) else None,
        serving=cluster_state is not None and cluster_state.leader is not None,
        running=running,
        dcs_reachable=dcs_reachable,
        has_successor=has_successor,
        may_degrade=policy.allows_async_commit,
    )
    return text + suffix


def _summarize_without_cluster_state(
    tolerated: FaultTolerance, reports: dict[str, NodeReport | None], *, dcs_reachable: bool
) -> str:
    primary = next((r.node for r in reports.values() if r is not None and r.status is ServerStatus.PRIMARY), None)
    if primary is None:
        if unknown := list_unknown_nodes(reports):
            reason = "has no cluster state" if dcs_reachable else "does not respond"
            return f"unknown: the DCS {reason}, and there is no response from {', '.join(unknown)}"
        return describe_tolerance(tolerated, None, serving=False)
    return describe_tolerance_without_cluster_state(tolerated, primary, dcs_reachable=dcs_reachable)


def describe_lost_primary(prediction: ClusterForecast | None) -> str | None:
    """Describe a failed primary and its possible replacement; return None if it has not failed."""
    if prediction is None or prediction.primary_failure is None:
        return None
    candidate = prediction.on_primary_loss.candidate
    outcome = (
        f"{candidate} can be promoted"
        if candidate
        else f"no standby can be promoted: {prediction.on_primary_loss.reason}"
    )
    return f"the primary {prediction.primary} has failed ({prediction.primary_failure}); {outcome}"


def describe_tolerance_without_cluster_state(tolerated: FaultTolerance, primary: str, *, dcs_reachable: bool) -> str:
    """Describe the fault tolerance while failover is impossible because the cluster state is unavailable."""
    reason = "has no cluster state" if dcs_reachable else "is unavailable"
    standbys = _describe_standby_tolerance(tolerated.tolerated_standby_losses)
    return f"the DCS {reason}, so failover is impossible; {primary} remains primary; {standbys}"


def describe_tolerance(
    tolerated: FaultTolerance,
    max_loss_bytes: int | None,
    *,
    serving: bool,
    running: bool = True,
    dcs_reachable: bool = True,
    has_successor: bool = True,
    may_degrade: bool = False,
) -> str:
    """Describe the failures that the cluster tolerates. ``max_loss_bytes`` is set under asynchronous replication."""
    if not running:
        return "the cluster is stopped"
    if not serving:
        return "there is no primary: writes are blocked"
    count = tolerated.tolerated_standby_losses
    standbys = "no standby is streaming" if may_degrade and not count else _describe_standby_tolerance(count)
    if not dcs_reachable:
        return f"the DCS is unavailable, so failover is impossible; {standbys}"
    if max_loss_bytes is not None:
        if not has_successor:
            return "the primary must not fail: no standby can be promoted; writes continue without standbys"
        return f"a primary failure can lose up to {max_loss_bytes:,} bytes of WAL; writes continue without standbys"
    rest = "; with no standby left, writes continue on the primary only" if may_degrade else ""
    if tolerated.survives_primary_loss:
        return f"the primary or {standbys}{rest}" if count else f"the primary may fail; {standbys}{rest}"
    return f"the primary must not fail: no standby can be promoted safely; {standbys}{rest}"


def _describe_standby_tolerance(count: int) -> str:
    if count == 0:
        return "a standby failure would block writes"
    return "one standby may fail" if count == 1 else f"{count} standbys may fail"


def _build_node_status(
    name: str,
    record: NodeRecord | None,
    cluster_state: ClusterState | None,
    reports: dict[str, NodeReport | None],
    address: AgentAddress | None,
) -> NodeStatus:
    postgres_port = None if address is None else address.postgres_port
    report = reports[name]
    members = cluster_state.committed.quorum.members if cluster_state else frozenset()
    if report is None:
        role = record.state.value if record else "unknown"
        epoch = record.epoch if record else None
        is_listed = any(member.node == name for member in members)
        return NodeStatus(name, role, epoch, None, None, None, is_listed, False, postgres_port, None)
    upstream = reports.get(cluster_state.upstream_node or "") if cluster_state else None
    lag: int | None = None
    if report.status is ServerStatus.STANDBY and upstream is not None and upstream.position and report.position:
        lag = int(upstream.position.lsn) - int(report.position.lsn)
        # The reports are not simultaneous, so a standby of a sound primary can appear to be ahead.
        if upstream.is_wal_verified and find_finding(upstream, {HealthCondition.STANDBY_AHEAD}) is None:
            lag = max(0, lag)
        if cluster_state is not None and cluster_state.relay is not None:
            lag = (
                None
                if upstream.region is None or upstream.region.lag_bytes is None
                else lag + upstream.region.lag_bytes
            )
    return NodeStatus(
        name,
        role=report.status.value,
        epoch=record.epoch if record else report.cluster_epoch,
        position=f"{report.position.timeline}:{report.position.lsn}" if report.position else None,
        lag_bytes=lag,
        streaming=None if report.status is ServerStatus.UNRESPONSIVE else is_receiving(report),
        in_quorum=report.member in members and find_finding(report, {PROMOTED_EXTERNALLY}) is None,
        agent_alive=True,
        postgres_port=postgres_port,
        alarm=report.alarm,
        progress=report.progress,
        isolated=report.isolation_reason,
        delayed_standby=report.delayed_standby,
        findings=report.findings,
        pending_restart=report.pending_restart,
    )
