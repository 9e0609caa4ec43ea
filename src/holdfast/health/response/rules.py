"""The diagnosis: from the evidence of all nodes and proxies to the causes of five incidents."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.findings import Finding
from holdfast.core.model.first_response import IncidentKind
from holdfast.core.model.formatting import format_bytes, format_duration, pluralize
from holdfast.core.model.lock_graph import find_root_blockers
from holdfast.core.model.node_health import NodeHealth
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.ha.health_checks import STALE_DATA, HealthCondition
from holdfast.ha.region_health import RegionCondition
from holdfast.health.response.disk_rules import LOW, WARNING_S, diagnose_volume
from holdfast.health.response.types import NodeEvidence, Problem, ServerEvidence, SessionSample, StandbyProgress

_OUTAGE, _DISK, _MEMORY, _LAG, _LATENCY = IncidentKind
_C = HealthCondition
_R = RegionCondition

_BLOCKED_MS: Final = 1000
_SLOW_CONFIRMATION_MS: Final = 100
_SLOW_FSYNC_MS: Final = 500
_CONNECTIONS_PERCENT: Final = 90
_BURST_FACTOR: Final = 3

_ACTIONS: Final = {
    "disk.reject-writes": (_DISK, "the proxies reject statements that add data"),
    "disk.delay-writes": (_DISK, "the proxies delay writes"),
    "disk.free-wal": (_DISK, "WAL is removed as soon as it is no longer needed"),
    "disk.pause-background": (_DISK, "background work is paused"),
    "lag.delay-writes": (_LAG, "the proxies delay writes"),
    "lag.pause-background": (_LAG, "background work is paused"),
    "memory.pause-background": (_MEMORY, "background work is paused"),
}
_THROTTLING: Final = (
    _LATENCY,
    "expensive_query",
    "Add the missing index or change the query; see `holdfast check index list`.",
)
_RESTRICTIONS: Final = {
    "THROTTLED": (*_THROTTLING, "the proxy limits it"),
    "WOULD THROTTLE": (*_THROTTLING, ""),
    "POOL": (_MEMORY, "pool_exhausted", "Look for a lock or a slow query first.", "sessions wait in the proxy"),
    "LOGINS": (_MEMORY, "login_storm", "Make the clients reuse connections, and back off.", "the proxy paces logins"),
    "QUARANTINE": (_MEMORY, "crashing_query", "Correct the query before you release it.", "the query is restricted"),
}
"""By the beginning of a line of `holdfast.cluster.ops.proxy_warnings`: the incident, cause, hint and action."""


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """A node whose agent responds. ``findings`` holds codes."""

    evidence: NodeEvidence
    findings: frozenset[str] = frozenset()
    health: NodeHealth = field(default_factory=NodeHealth)
    is_streaming: bool | None = True
    """None if the server does not respond."""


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
    restrictions: Sequence[str] = ()
    """The restrictions of the proxies, as `holdfast status` prints them."""
    region: RegionHealth | None = None
    findings: Sequence[tuple[str, Finding]] = ()
    """The findings of all nodes, each with the node's name."""
    is_primary_unknown: bool = False
    """True if ``primary`` is None for lack of responses."""

    @property
    def expects_primary(self) -> bool:
        return self.region is None or self.region.role is RegionRole.PRIMARY

    @property
    def primary_evidence(self) -> NodeEvidence:
        return self.nodes[self.primary].evidence if self.primary and self.primary in self.nodes else NodeEvidence()


def find_problems(facts: ClusterFacts) -> tuple[Problem, ...]:
    """Return the problems in the order of `IncidentKind`, which puts causes before their effects."""
    problems = [*(_diagnose_outage(facts) if facts.expects_primary else ()), *_diagnose_region(facts)]
    for name, node in facts.nodes.items():
        found = [*_diagnose_disks(name, node), *_diagnose_memory(name, node.evidence)]
        if (server := node.evidence.server) is not None:
            found += [*_diagnose_connections(name, server), *_diagnose_locks(name, server)]
            found += [*_diagnose_load(name, server, node.health), *_diagnose_commits(name, server, node.health)]
        if facts.primary not in (None, name):
            found += _diagnose_lag(name, node, facts)
        problems += (replace(problem, action=_describe_actions(problem, name, facts)) for problem in found)
    for line in facts.restrictions:
        for start, (incident, cause, hint, action) in _RESTRICTIONS.items():
            if line.startswith(start):
                problems.append(Problem(incident, None, cause, line, hint, action))
    return tuple(sorted(problems, key=lambda problem: list(IncidentKind).index(problem.incident)))


def _describe_actions(problem: Problem, node: str, facts: ClusterFacts) -> str:
    rules = set(facts.nodes[node].evidence.actions)
    texts = []
    if problem.incident is _LAG:
        rules.update(facts.primary_evidence.actions)
        if any(line.startswith(f"{node} is excluded from reads") for line in facts.restrictions):
            texts.append("the standby receives no reads")
    texts += [text for rule, (incident, text) in _ACTIONS.items() if rule in rules and incident is problem.incident]
    return "; ".join(texts)


def _diagnose_outage(facts: ClusterFacts) -> Iterator[Problem]:
    hint = "Follow the instruction in the message. Do not promote a standby by hand."
    may_have_primary = facts.primary is not None or facts.is_primary_unknown
    if facts.failure is None and may_have_primary:
        if facts.wait_reason is not None:
            yield Problem(_OUTAGE, facts.primary, "writes_blocked", facts.wait_reason, hint)
        return
    cause = "no_primary"
    message = "there is no primary"
    if facts.failure is not None:
        cause = facts.failure[0].replace(" ", "_")
        message = "the primary has failed ({}): {}".format(*facts.failure)
    if facts.wait_reason is not None:
        yield Problem(_OUTAGE, facts.primary, cause, f"{message}; {facts.wait_reason}", hint)
    else:
        hint = "Wait a few seconds, then run `holdfast incident show`."
        yield Problem(_OUTAGE, facts.primary, cause, message, hint, "failover; the proxies hold statements meanwhile")


def _diagnose_region(facts: ClusterFacts) -> Iterator[Problem]:
    """Repeat the findings about the regions. Without a primary, findings are also the only evidence of lag."""
    codes = {*_R} - {_R.ASYNCHRONOUS} | (set() if facts.expects_primary else STALE_DATA)
    for name, finding in facts.findings:
        if finding.code in codes:
            incident = _OUTAGE if finding.code in (_R.FENCED, _R.PROMOTION_PENDING) else _LAG
            message = f"{finding.message}. {finding.detail}".rstrip(". ")
            yield Problem(incident, name, finding.code, message, finding.hint)
    if facts.region is not None and facts.region.role is RegionRole.STANDBY:
        yield from (_describe_disconnected(name) for name, node in facts.nodes.items() if node.is_streaming is False)


def _describe_disconnected(name: str) -> Problem:
    message = "the standby does not stream from the primary"
    return Problem(_LAG, name, "not_streaming", message, "See `holdfast status` and the standby's server log.")


def _diagnose_disks(name: str, node: NodeFacts) -> Iterator[Problem]:
    evidence = node.evidence
    for volume in evidence.volumes:
        if volume.reserves < LOW or (volume.full_in_s is not None and volume.full_in_s < WARNING_S):
            space = evidence.server.space if evidence.server else None
            yield diagnose_volume(name, volume, space, has_wal=volume is evidence.volumes[-1])
    if (fsync_ms := node.health.storage_probe_ms or 0) >= _SLOW_FSYNC_MS:
        message = f"writing and flushing one block takes {format_duration(fsync_ms)}"
        yield Problem(_DISK, name, "slow_storage", message, "Check the volume's IOPS limit and the kernel log.")


def _diagnose_memory(name: str, evidence: NodeEvidence) -> Iterator[Problem]:
    if (memory := evidence.memory) is None or not memory.is_low:
        return
    message = f"{format_bytes(memory.available_bytes)} of {format_bytes(memory.total_bytes)} of memory are available"
    if 20 * memory.largest_bytes < memory.total_bytes:
        hint = "Lower the pool sizes, work_mem or shared_buffers, or look for other processes on the host."
        yield Problem(_MEMORY, name, "memory_low", f"{message}, and no single backend is large", hint)
        return
    labels = {s.pid: s.label for s in evidence.server.sessions} if evidence.server else {}
    backend = f"backend {memory.largest_pid} uses {format_bytes(memory.largest_bytes)}"
    hint = f"Run SELECT pg_terminate_backend({memory.largest_pid}), and check the query's plan and work_mem."
    yield Problem(
        _MEMORY, name, "large_backend", f"{message}; {backend} ({labels.get(memory.largest_pid, 'idle')})", hint
    )


def _diagnose_connections(name: str, server: ServerEvidence) -> Iterator[Problem]:
    used = sum(server.connections.values())
    if used and 100 * used >= _CONNECTIONS_PERCENT * server.max_connections:
        ((client, count),) = Counter(server.connections).most_common(1)
        message = f"{used} of {server.max_connections} connections are in use, {count} of them by {client}"
        hint = "Send these clients through a proxy with pool_mode = transaction, or set a CONNECTION LIMIT."
        yield Problem(_MEMORY, name, "connections_exhausted", message, hint)


def _diagnose_locks(name: str, server: ServerEvidence) -> Iterator[Problem]:
    sessions = {session.pid: session for session in server.sessions}
    waits_for = {s.pid: s.blocked_by for s in server.sessions if s.blocked_by}
    queues: dict[int, list[int]] = {}
    for pid in waits_for:
        for root in find_root_blockers(pid, waits_for):
            queues.setdefault(root, []).append(sessions[pid].blocked_ms)
    for pid, waits_ms in sorted(queues.items(), key=lambda item: -len(item[1]))[:3]:
        if max(waits_ms) < _BLOCKED_MS:
            continue
        holder = _describe_session(sessions[pid]) if pid in sessions else f"backend {pid}"
        hint = f"End the transaction, or run SELECT pg_terminate_backend({pid}). max_blocking_ms automates this."
        if pid == 0:
            holder = "a prepared transaction"
            hint = "Commit or roll back the transaction; see pg_prepared_xacts."
        message = f"{pluralize(len(waits_ms), 'session')} waited up to {format_duration(max(waits_ms))} for {holder}"
        yield Problem(_LATENCY, name, "lock_holder", message, hint)


def _describe_session(session: SessionSample) -> str:
    state = "idle in a transaction" if session.wait == "client" else "in a transaction"
    return f"backend {session.pid}, {state} that began {format_duration(session.transaction_ms)} ago ({session.label})"


def _diagnose_load(name: str, server: ServerEvidence, health: NodeHealth) -> Iterator[Problem]:
    cpu = Counter(server.waits.get("cpu", {}))
    io = Counter(server.waits.get("io", {}))
    io.update(server.waits.get("wal", {}))
    running = sum(cpu.values())
    waiting = sum(io.values())
    if running > max(server.cpus + 1, 1.25 * server.cpus):
        ((label, count),) = cpu.most_common(1)
        message = f"{running:.0f} processes compete for {server.cpus:g} CPUs, {count:.0f} of them for {label}"
        hint = "Tune that query, limit its traffic class, or add CPUs."
        yield Problem(_LATENCY, name, "cpu_saturated", message, hint)
    # Concurrent commits always wait for the WAL. That is a problem only if a flush is slow.
    is_flush_slow = (health.local_heartbeat.latency_ms or 0) >= _SLOW_CONFIRMATION_MS
    if waiting >= max(2, running) and (is_flush_slow or 2 * sum(server.waits.get("io", {}).values()) > waiting):
        ((label, count),) = io.most_common(1)
        message = f"{waiting:.0f} sessions wait for I/O, {count:.0f} of them for {label}"
        if server.is_checkpointing:
            hint = "Raise max_wal_size, so that checkpoints are rarer and slower, or the volume's IOPS limit."
            yield Problem(_LATENCY, name, "checkpoint", f"a checkpoint is writing, and {message}", hint)
        else:
            hint = "Tune that query, or raise shared_buffers or the volume's IOPS limit."
            yield Problem(_DISK, name, "io_saturated", message, hint)


def _diagnose_commits(name: str, server: ServerEvidence, health: NodeHealth) -> Iterator[Problem]:
    waiting = sum(server.waits.get("standby", {}).values())
    heartbeat = health.quorum_heartbeat
    added_ms = max(heartbeat.latency_ms or 0, heartbeat.pending_ms or 0) - (health.local_heartbeat.latency_ms or 0)
    if waiting >= 0.5 and added_ms >= _SLOW_CONFIRMATION_MS:
        standbys = [s for s in server.standbys if s.is_synchronous]
        slow = [s for s in standbys if s.flush_lag_ms >= _SLOW_CONFIRMATION_MS] or standbys
        names = ", ".join(f"{s.node} ({format_bytes(s.unreceived_bytes)} unconfirmed)" for s in slow) or "none streams"
        message = f"commits wait {format_duration(added_ms)} for the synchronous standbys: {names}"
        yield Problem(_LATENCY, name, "slow_synchronous_standby", message, "Check their network and WAL storage.")


def _diagnose_lag(name: str, node: NodeFacts, facts: ClusterFacts) -> Iterator[Problem]:
    primary = facts.primary_evidence
    standbys = {s.node: s for s in primary.server.standbys} if primary.server else {}
    lagging = {n for n, other in facts.nodes.items() if other.findings & STALE_DATA}
    lagging |= {n for n, s in standbys.items() if s.replay_lag_ms >= facts.max_lag_ms and s.unreplayed_bytes}
    server = node.evidence.server
    progress = standbys.get(name)
    if name in lagging or (server is not None and server.recovery is not None and server.recovery.paused):
        cause, text, hint = _find_lag_cause(node, progress, primary, is_alone=bool(standbys.keys() - lagging))
        behind = format_bytes(progress.unreceived_bytes + progress.unreplayed_bytes) if progress else None
        yield Problem(_LAG, name, cause, f"the standby is {behind} behind: {text}" if behind else text, hint)
    elif node.is_streaming is False and facts.failure is None:
        yield _describe_disconnected(name)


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
        text = "replay waits for a query" + (f"; the oldest is in {_describe_session(oldest)}" if oldest else "")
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
