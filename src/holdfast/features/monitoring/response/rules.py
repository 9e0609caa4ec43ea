"""The diagnosis: from the evidence of all nodes and proxies to the causes of five incidents."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.client_errors import ClientErrors
from holdfast.core.model.findings import Finding, Severity, sort_findings
from holdfast.core.model.first_response import IncidentKind
from holdfast.core.model.formatting import format_bytes, format_duration
from holdfast.core.model.node_health import NodeHealth
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.core.model.server_rules import check_io, check_locks, check_memory, describe_backend
from holdfast.features.monitoring.response.disk_rules import LOW, VOLUME_CAUSES, WARNING_S, diagnose_volume
from holdfast.features.monitoring.response.error_rules import diagnose_errors
from holdfast.features.monitoring.response.types import NodeEvidence, ServerEvidence, StandbyProgress
from holdfast.features.monitoring.response.work_rules import diagnose_prepared, diagnose_spills
from holdfast.ha.health_checks import STALE_DATA, HealthCondition

_OUTAGE, _DISK, _MEMORY, _LAG, _LATENCY = IncidentKind
_C = HealthCondition

_SLOW_CONFIRMATION_MS: Final = 100
_SLOW_FSYNC_MS: Final = 500
_CONNECTIONS_PERCENT: Final = 90
_BURST_FACTOR: Final = 3

_DISCONNECTED: Final = Finding("not_streaming", Severity.ALARM, "the standby does not stream from the primary")
_ACTIONS: Final = {
    "disk.reject-writes": (_DISK, "the proxies reject statements that add data"),
    "disk.delay-writes": (_DISK, "the proxies delay writes"),
    "disk.free-wal": (_DISK, "WAL is removed as soon as it is no longer needed"),
    "disk.pause-background": (_DISK, "background work is paused"),
    "lag.delay-writes": (_LAG, "the proxies delay writes"),
    "lag.pause-background": (_LAG, "background work is paused"),
    "memory.pause-background": (_MEMORY, "background work is paused"),
}


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """A node whose agent responds. ``findings`` holds codes."""

    evidence: NodeEvidence
    findings: frozenset[str] = frozenset()
    health: NodeHealth = field(default_factory=NodeHealth)
    is_streaming: bool | None = True
    """None if the server does not respond, or a major upgrade has stopped it."""


@dataclass(frozen=True, slots=True)
class ClusterFacts:
    """The input of the diagnosis."""

    primary: str | None
    nodes: Mapping[str, NodeFacts]
    max_lag_ms: int = DEFAULT_POLICY.max_read_lag_ms
    failure: tuple[str, str] | None = None
    """The voters' health status of a failed primary, and its reason."""
    wait_reason: str | None = None
    """The reason why writes or a failover are blocked."""
    region: RegionHealth | None = None
    findings: Sequence[Finding] = ()
    """The findings that the agents and the proxies report."""
    is_primary_unknown: bool = False
    """True if ``primary`` is None for lack of responses."""
    client_errors: Sequence[ClientErrors] = ()

    @property
    def expects_primary(self) -> bool:
        return self.region is None or self.region.role is RegionRole.PRIMARY

    @property
    def primary_evidence(self) -> NodeEvidence:
        return self.nodes[self.primary].evidence if self.primary and self.primary in self.nodes else NodeEvidence()


def find_problems(facts: ClusterFacts) -> tuple[Finding, ...]:
    """Return the diagnosed findings together with those that the processes report, the most probable cause first."""
    problems = list(_diagnose_outage(facts) if facts.expects_primary else ())
    for name, node in facts.nodes.items():
        server = node.evidence.server
        found = [*_diagnose_disks(name, node), *check_memory(node.evidence.memory, server.sessions if server else ())]
        if server is not None:
            found += [*_diagnose_connections(server), *check_locks(server.sessions)]
            found += [*_diagnose_load(server, node.health), *_diagnose_commits(server, node.health)]
            problems += [*diagnose_spills(name, server), *diagnose_prepared(server)]
        if facts.primary not in (None, name):
            found += _diagnose_lag(name, node, facts)
        elif facts.region is not None and facts.region.role is RegionRole.STANDBY and node.is_streaming is False:
            found.append(_DISCONNECTED)
        problems += (replace(p, subject=name, action=_describe_actions(p, name, facts)) for p in found)
    problems += diagnose_errors(facts.client_errors, _count_written_rows(facts))
    return sort_findings(_merge(problems, facts.findings))


def _count_written_rows(facts: ClusterFacts) -> Counter[str]:
    """Add up all nodes, because another may have been the primary within the last minute."""
    rows = Counter[str]()
    if (primary := facts.primary_evidence.server) is not None and primary.usage:
        for server in filter(None, (node.evidence.server for node in facts.nodes.values())):
            rows.update({usage.database: usage.written_rows for usage in server.usage})
    return rows


def _merge(diagnosed: Sequence[Finding], reported: Sequence[Finding]) -> Iterator[Finding]:
    """Omit a reported finding if the diagnosis describes the same condition, but keep its severity."""
    known = {(finding.code, finding.subject) for finding in diagnosed}
    known |= {("disk_filling", finding.subject) for finding in diagnosed if finding.code in VOLUME_CAUSES}
    alarms = {(finding.code, finding.subject): finding for finding in reported if finding.is_serious}
    for finding in diagnosed:
        alarm = alarms.get((finding.code, finding.subject))
        yield finding if alarm is None else replace(finding, severity=alarm.severity, detail=alarm.detail)
    yield from (finding for finding in reported if (finding.code, finding.subject) not in known)


def _describe_actions(problem: Finding, node: str, facts: ClusterFacts) -> str:
    kind = next((kind for kind in IncidentKind if problem.runbook == f"docs/runbooks/{kind}.md"), None)
    rules = set(facts.nodes[node].evidence.actions)
    texts = []
    if kind is _LAG:
        rules.update(facts.primary_evidence.actions)
        if any((finding.code, finding.subject) == ("reads_excluded", node) for finding in facts.findings):
            texts.append("the standby receives no reads")
    texts += [text for rule, (incident, text) in _ACTIONS.items() if rule in rules and incident is kind]
    return "; ".join(texts)


def _diagnose_outage(facts: ClusterFacts) -> Iterator[Finding]:
    hint = "Do not promote a standby by hand."
    subject = facts.primary or ""
    may_have_primary = facts.primary is not None or facts.is_primary_unknown
    if facts.failure is None and may_have_primary:
        if facts.wait_reason is not None:
            yield Finding("writes_blocked", Severity.ALARM, facts.wait_reason, hint=hint, subject=subject)
        return
    cause = "no_primary"
    message = "there is no primary"
    if facts.failure is not None:
        cause = facts.failure[0].replace(" ", "_")
        message = "the primary has failed ({}): {}".format(*facts.failure)
    if facts.wait_reason is not None:
        yield Finding(cause, Severity.ALARM, f"{message}; {facts.wait_reason}", hint=hint, subject=subject)
    else:
        hint = "Wait a few seconds, then run `holdfast incident show`."
        action = "failover; the proxies hold statements meanwhile"
        yield Finding(cause, Severity.ALARM, message, hint=hint, subject=subject, action=action)


def _diagnose_disks(name: str, node: NodeFacts) -> Iterator[Finding]:
    evidence = node.evidence
    for volume in evidence.volumes:
        if volume.reserves < LOW or (volume.full_in_s is not None and volume.full_in_s < WARNING_S):
            space = evidence.server.space if evidence.server else None
            yield diagnose_volume(name, volume, space, has_wal=volume is evidence.volumes[-1])
    if (fsync_ms := node.health.storage_probe_ms or 0) >= _SLOW_FSYNC_MS:
        message = f"writing and flushing one block takes {format_duration(fsync_ms)}"
        yield Finding("slow_storage", Severity.WARNING, message)


def _diagnose_connections(server: ServerEvidence) -> Iterator[Finding]:
    used = sum(server.connections.values())
    if used and 100 * used >= _CONNECTIONS_PERCENT * server.max_connections:
        ((client, count),) = Counter(server.connections).most_common(1)
        message = f"{used} of {server.max_connections} connections are in use, {count} of them by {client}"
        hint = "Send these clients through a proxy with pool_mode = transaction, or set a CONNECTION LIMIT."
        yield Finding("connections_exhausted", Severity.ERROR, message, hint=hint)


def _diagnose_load(server: ServerEvidence, health: NodeHealth) -> Iterator[Finding]:
    cpu = Counter(server.waits.get("cpu", {}))
    io = Counter(server.waits.get("io", {}))
    io.update(server.waits.get("wal", {}))
    running = sum(cpu.values())
    waiting = sum(io.values())
    if running > max(server.cpus + 1, 1.25 * server.cpus):
        ((label, count),) = cpu.most_common(1)
        message = f"{running:.0f} processes compete for {server.cpus:g} CPUs, {count:.0f} of them for {label}"
        hint = "Tune that query, limit its traffic class, or add CPUs."
        yield Finding("cpu_saturated", Severity.WARNING, message, hint=hint)
    # Concurrent commits always wait for the WAL. That is a problem only if a flush is slow.
    is_flush_slow = (health.local_heartbeat.latency_ms or 0) >= _SLOW_CONFIRMATION_MS
    if is_flush_slow or 2 * sum(server.waits.get("io", {}).values()) > waiting:
        yield from check_io(io, running, is_checkpointing=server.is_checkpointing)


def _diagnose_commits(server: ServerEvidence, health: NodeHealth) -> Iterator[Finding]:
    waiting = sum(server.waits.get("standby", {}).values())
    heartbeat = health.quorum_heartbeat
    added_ms = max(heartbeat.latency_ms or 0, heartbeat.pending_ms or 0) - (health.local_heartbeat.latency_ms or 0)
    if waiting >= 0.5 and added_ms >= _SLOW_CONFIRMATION_MS:
        standbys = [s for s in server.standbys if s.is_synchronous]
        slow = [s for s in standbys if s.flush_lag_ms >= _SLOW_CONFIRMATION_MS] or standbys
        names = ", ".join(f"{s.node} ({format_bytes(s.unreceived_bytes)} unconfirmed)" for s in slow) or "none streams"
        message = f"commits wait {format_duration(added_ms)} for the synchronous standbys: {names}"
        yield Finding(
            "slow_synchronous_standby", Severity.WARNING, message, hint="Check their network and WAL storage."
        )


def _diagnose_lag(name: str, node: NodeFacts, facts: ClusterFacts) -> Iterator[Finding]:
    primary = facts.primary_evidence
    standbys = {s.node: s for s in primary.server.standbys} if primary.server else {}
    lagging = {n for n, other in facts.nodes.items() if other.findings & STALE_DATA}
    lagging |= {n for n, s in standbys.items() if s.replay_lag_ms >= facts.max_lag_ms and s.unreplayed_bytes}
    server = node.evidence.server
    progress = standbys.get(name)
    if name in lagging or (server is not None and server.recovery is not None and server.recovery.paused):
        cause, text, hint = _find_lag_cause(node, progress, primary, is_alone=bool(standbys.keys() - lagging))
        behind = format_bytes(progress.unreceived_bytes + progress.unreplayed_bytes) if progress else None
        severity = Severity.ALARM if node.findings & STALE_DATA else Severity.WARNING
        yield Finding(cause, severity, f"the standby is {behind} behind: {text}" if behind else text, hint=hint)
    elif node.is_streaming is False and facts.failure is None:
        yield _DISCONNECTED


def _find_lag_cause(
    node: NodeFacts, progress: StandbyProgress | None, primary: NodeEvidence, *, is_alone: bool
) -> tuple[str, str, str]:
    server = node.evidence.server or ServerEvidence()
    recovery = server.recovery
    if recovery is not None and recovery.paused:
        return "replay_paused", "replay is paused", _C.REPLAY_PAUSED.describe().hint
    if recovery is not None and recovery.apply_delay_ms:
        return "replay_delayed", "recovery_min_apply_delay is set", _C.REPLAY_DELAYED.describe().hint
    if _C.REPLAY_CONFLICT in node.findings or (recovery is not None and recovery.has_conflict):
        oldest = max(server.sessions, key=lambda session: session.transaction_ms, default=None)
        text = "replay waits for a query" + (f"; the oldest is in {describe_backend(oldest)}" if oldest else "")
        return "replay_conflict", text, _C.REPLAY_CONFLICT.describe().hint
    if progress is None or _C.WAL_RECEIVE_STALLED in node.findings:
        return "not_streaming", "no WAL arrives", _C.WAL_RECEIVE_STALLED.describe().hint
    if _C.REPLAY_STALLED in node.findings:
        return "replay_stalled", "replay does not advance", _C.REPLAY_STALLED.describe().hint
    recent, usual = primary.wal_bytes_per_s or (0.0, 0.0)
    if recent > _BURST_FACTOR * usual and not is_alone:
        text = f"the primary writes {format_bytes(round(recent))} of WAL per second, after {format_bytes(round(usual))}"
        return "write_burst", text, "Find the job that writes, and run it in smaller batches with pauses."
    if progress.unreceived_bytes > progress.unreplayed_bytes:
        return "slow_receive", "it receives WAL more slowly than the primary writes", _C.WAL_RECEIVE_LAG.describe().hint
    return "slow_replay", "it replays WAL more slowly than the primary writes", _C.REPLAY_BACKLOG.describe().hint
