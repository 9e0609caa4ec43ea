"""From evidence to a verdict on the one that leads (docs/protocol.md, "Verdicts on the primary").

One table, read from the top: the first rule that finds what it looks for decides. Slowness that still makes progress
never calls for a failover, and neither do standbys that confirm nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from holdfast.config.thresholds import Thresholds
from holdfast.config.timeouts import Timeouts
from holdfast.ha.health_evidence import (
    HealthEvidence,
    SqlProbeState,
    collect_evidence,
    collect_local_evidence,
    heartbeat_wait_ms,
)
from holdfast.model.cluster_state import Member
from holdfast.model.node_health import DiskSpace, NodeHealth
from holdfast.model.node_report import EvidenceItem, HealthState, HealthStatus
from holdfast.model.server_view import ServerStatus

__all__ = [
    "DetectionRule",
    "HealthEvidence",
    "SqlProbeState",
    "any_standby_has_free_space",
    "assess_local",
    "assess_peer",
    "list_detection_rules",
]

SWITCHOVER_GOAL = "switchover"
"""The duty (core.leadership) of a leader that hands over."""
_NO_SPACE = ("No space left on device", "Disk quota exceeded")


@dataclass(frozen=True, slots=True)
class DetectionInput:
    """One observer's evidence on one member. ``vitals`` are of now, ``age_ms`` old."""

    member: Member
    evidence: HealthEvidence
    health: NodeHealth | None
    age_ms: int

    @property
    def timeouts(self) -> Timeouts:
        """The times."""
        return self.evidence.timeouts


HealthCheckFn = Callable[[DetectionInput], str | None]
"""The evidence in words, or None if it is not there."""


@dataclass(frozen=True, slots=True)
class DetectionRule:
    """One row: which evidence leads to which verdict."""

    id: str
    state: HealthState
    description: str
    check: HealthCheckFn


def assess_peer(member: Member, epoch: int, evidence: HealthEvidence) -> HealthStatus:
    """The verdict of an observer on another node."""
    case = DetectionInput(member, evidence, evidence.health, evidence.agent_age_ms or 0)
    return _apply_rules(PEER_RULES, case, epoch, collect_evidence(evidence))


def assess_local(
    member: Member,
    epoch: int,
    status: ServerStatus,
    seen_alive: bool,
    health_evidence: HealthEvidence,
    *,
    in_switchover: bool = False,
) -> HealthStatus:
    """The leader's own agent knows first when its process is gone. Not started yet, or stopped on purpose, is not."""

    def verdict(rule: str, kind: HealthState, evidence: str) -> HealthStatus:
        return HealthStatus(member, epoch, kind, evidence, rule, evidence_items)

    case = DetectionInput(member, health_evidence, health_evidence.local_health, 0)
    result = (
        collect_local_evidence(health_evidence.local_health, 0, health_evidence.thresholds)
        if health_evidence.local_health is not None
        else []
    )
    evidence_items = tuple(r for r in result if r is not None)
    if status is ServerStatus.STOPPED and not seen_alive:
        return verdict("health.not-started", HealthState.UNKNOWN, "the own PostgreSQL has not been started yet")
    if status is ServerStatus.STOPPED and in_switchover:
        return verdict("health.switchover", HealthState.UNKNOWN, "the own PostgreSQL was stopped for a switchover")
    if status in (ServerStatus.STOPPED, ServerStatus.ABSENT):
        return verdict("health.process-gone", HealthState.DEAD, "the own PostgreSQL is gone")
    return _apply_rules(LOCAL_RULES, case, epoch, evidence_items)


def _apply_rules(
    rules: tuple[DetectionRule, ...], case: DetectionInput, epoch: int, evidence_items: tuple[EvidenceItem, ...]
) -> HealthStatus:
    for rule in rules:
        text = rule.check(case)
        if text is not None:
            has_free_space = rule.state is HealthState.DISK_FULL and case.evidence.standby_has_free_space
            return HealthStatus(case.member, epoch, rule.state, text, rule.id, evidence_items, has_free_space)
    raise AssertionError("the last rule always finds something")


def any_standby_has_free_space(
    leader: NodeHealth | None, others: list[NodeHealth | None], thresholds: Thresholds
) -> bool:
    """Whether a standby is known to have room on a disk that is not the leader's.

    A disk that two machines share over a network looks like two: only what is on one machine can be told.
    """
    leader_file_systems = {s.file_system for s in _list_disk_spaces(leader)}
    return any(
        spaces
        and all(s.file_system not in leader_file_systems and s.free_bytes >= thresholds.disk_low_bytes for s in spaces)
        for spaces in map(_list_disk_spaces, others)
    )


def list_detection_rules() -> tuple[DetectionRule, ...]:
    """All rules, each once, in the order in which they are tried."""
    return tuple({rule.id: rule for rule in (*PEER_RULES, *LOCAL_RULES)}.values())


# ---- what is looked for -----------------------------------------------------------------------------------------


def _check_other_directory(case: DetectionInput) -> str | None:
    report = case.evidence.agent.report
    if not case.evidence.is_agent_report_fresh or report is None or report.member in (None, case.member):
        return None
    return "its agent has another data directory"


def _is_reported_stopped(case: DetectionInput) -> bool:
    report = case.evidence.agent.report
    stopped = (ServerStatus.STOPPED, ServerStatus.ABSENT)
    return case.evidence.is_agent_report_fresh and report is not None and report.status in stopped


def _check_not_started(case: DetectionInput) -> str | None:
    s = case.evidence
    seen_alive = max(s.agent.seen_primary_ms or 0, s.sql.responded_ms or 0) >= s.since_ms
    if _is_reported_stopped(case) and not seen_alive and s.now_ms - s.since_ms < case.timeouts.hang_timeout_ms:
        return "its PostgreSQL has not been started yet"
    return None


def _check_switchover(case: DetectionInput) -> str | None:
    report = case.evidence.agent.report
    if _is_reported_stopped(case) and report is not None and report.goal_state == SWITCHOVER_GOAL:
        return "its agent has stopped it for a switchover"
    return None


def _check_process_gone(case: DetectionInput) -> str | None:
    return "its agent says that PostgreSQL is gone" if _is_reported_stopped(case) else None


def _check_refused(case: DetectionInput) -> str | None:
    agent, sql = case.evidence.agent, case.evidence.sql
    if _was_refused_last(agent.refused_ms, agent.responded_ms) and _was_refused_last(sql.refused_ms, sql.responded_ms):
        return "its host refuses connections to PostgreSQL and to the agent"
    return None


def _check_unreachable(case: DetectionInput) -> str | None:
    s = case.evidence
    if s.agent.last_poll_succeeded:
        return None  # however long ago: then it is the observer that stood still
    received_ms = s.now_ms - s.replication_age_ms if s.replication_age_ms is not None else 0
    contact_times_ms = (
        s.agent.responded_ms,
        s.sql.responded_ms,
        s.sql.persistent_responded_ms,
        received_ms,
        s.since_ms,
        s.resumed_ms,
    )
    unreachable_ms = s.now_ms - max(ms or 0 for ms in contact_times_ms)
    return (
        f"no answer on any path for {unreachable_ms} ms"
        if unreachable_ms >= case.timeouts.unreachable_timeout_ms
        else None
    )


def _check_starting(case: DetectionInput) -> str | None:
    report = case.evidence.agent.report
    if case.evidence.is_candidate and report is not None and report.status is ServerStatus.STARTING:
        return "is starting; the phase's time-out decides"
    return None


def _check_disk_full(case: DetectionInput) -> str | None:
    v = case.health
    if v is None:
        return None
    for error in (v.local_heartbeat.error, v.quorum_heartbeat.error):
        if error is not None and any(text in error for text in _NO_SPACE):
            return f"a write fails: {error}"
    for volume, space in (("data", v.data_space), ("log", v.wal_space)):
        if space is not None and space.free_bytes < case.evidence.thresholds.disk_full_bytes:
            return f"{space.free_bytes // 1024:,} kB are left for its {volume}"
    return None


def _commit_wait_ms(case: DetectionInput) -> int:
    return 0 if case.health is None else heartbeat_wait_ms(case.health.local_heartbeat, case.age_ms)


def _is_wal_advancing(case: DetectionInput, within_ms: int) -> bool:
    v = case.health
    return v is not None and v.wal_advance_age_ms is not None and v.wal_advance_age_ms + case.age_ms < within_ms


def _check_confirmed_storage_stall(case: DetectionInput, v: NodeHealth) -> str | None:
    """Commit, the agent's own write and the device itself: none of them moves. A slow disk moves one of them.

    Of the device counts only what was watched; its next write may have been completed since the report.
    """
    limit_ms = case.timeouts.confirmed_storage_stall_timeout_ms
    if min(_commit_wait_ms(case), v.disk_stalled_ms or 0) < limit_ms or v.storage_probe_pending_ms is None:
        return None
    written_ms = v.storage_probe_pending_ms + case.age_ms
    if written_ms < limit_ms or _is_wal_advancing(case, limit_ms):
        return None
    return (
        f"no commit for {_commit_wait_ms(case)} ms, nor a small write to its disk for {written_ms} ms, "
        f"and the device has completed no write for {v.disk_stalled_ms} ms"
    )


def _check_storage_stall(case: DetectionInput) -> str | None:
    v, wait_ms, limit_ms = case.health, _commit_wait_ms(case), case.timeouts.storage_stall_timeout_ms
    if v is None:
        return None
    confirmed = _check_confirmed_storage_stall(case, v)
    if confirmed is not None:
        return confirmed
    if wait_ms < limit_ms or _is_wal_advancing(case, limit_ms):
        return None
    if v.storage_probe_ms is not None and v.storage_probe_ms + case.age_ms >= limit_ms:
        return (
            f"no commit for {wait_ms} ms, and a small write to its disk has taken {v.storage_probe_ms + case.age_ms} ms"
        )
    if v.wal_waiters:
        return f"no commit for {wait_ms} ms, and {v.wal_waiters} sessions wait for its disk to take the log"
    return None


def _check_confirmed_hang(case: DetectionInput) -> str | None:
    """A commit waits, and no process of PostgreSQL runs: what is overloaded, or waits for a lock, still does.

    Counted is only what was watched; one of them may have run since the report.
    """
    v, limit_ms = case.health, case.timeouts.confirmed_hang_timeout_ms
    stalled_ms = 0 if v is None else v.processes_stalled_ms or 0
    if min(_commit_wait_ms(case), stalled_ms) < limit_ms or _is_wal_advancing(case, limit_ms):
        return None
    return f"PostgreSQL has committed nothing for {_commit_wait_ms(case)} ms, and none of its processes runs"


def _check_no_commit(case: DetectionInput) -> str | None:
    confirmed, wait_ms = _check_confirmed_hang(case), _commit_wait_ms(case)
    if confirmed is not None:
        return confirmed
    if wait_ms < case.timeouts.hang_timeout_ms or _is_wal_advancing(case, case.timeouts.hang_timeout_ms):
        return None
    return f"PostgreSQL has committed nothing for {wait_ms} ms"


def _no_connection_ms(case: DetectionInput) -> int:
    s = case.evidence
    return s.now_ms - max(s.sql.responded_ms or 0, s.since_ms, s.resumed_ms)


def _is_committing(case: DetectionInput) -> bool:
    """Whether the primary is known to commit, from whatever side."""
    v, own, limit_ms = case.health, case.evidence.local_health, case.timeouts.hang_timeout_ms
    ages_ms = [v.local_heartbeat.age_ms + case.age_ms] if v is not None and v.local_heartbeat.age_ms is not None else []
    ages_ms += [own.local_heartbeat_age_ms] if own is not None and own.local_heartbeat_age_ms is not None else []
    return _is_wal_advancing(case, limit_ms) or any(ms < limit_ms for ms in ages_ms)


def _check_slow(case: DetectionInput) -> str | None:
    """What is slow about a primary that answers."""
    v, sql, t = case.health, case.evidence.sql, case.timeouts
    if v is not None:
        if _commit_wait_ms(case) >= t.slow_commit_threshold_ms:
            return f"a commit has been under way for {_commit_wait_ms(case)} ms"
        if (v.local_heartbeat.latency_ms or 0) >= t.slow_commit_threshold_ms:
            return f"a commit took {v.local_heartbeat.latency_ms} ms"
        full = v.sessions is not None and v.max_sessions
        if full and 100 * (v.sessions or 0) >= case.evidence.thresholds.overload_sessions_percent * (
            v.max_sessions or 0
        ):
            return f"{v.sessions} of {v.max_sessions} sessions are taken"
    if (sql.persistent_latency_ms or 0) >= t.slow_connect_threshold_ms:
        return f"a session answered after {sql.persistent_latency_ms} ms"
    if sql.latency_ms is not None and sql.latency_ms >= t.slow_connect_threshold_ms:
        return f"a new session took {sql.latency_ms} ms"
    return None


def _check_postmaster_busy(case: DetectionInput) -> str | None:
    """After a storm the postmaster works through all who knocked, also those who have left, and nobody new gets in."""
    busy_age_ms = None if case.health is None else case.health.postmaster_busy_age_ms
    if busy_age_ms is None or busy_age_ms + case.age_ms >= case.timeouts.hang_timeout_ms:
        return None
    return "its postmaster is busy with others who knocked"


def _check_connection_overload(case: DetectionInput) -> str | None:
    if _no_connection_ms(case) < case.timeouts.hang_timeout_ms or not _is_committing(case):
        return None
    slow = _check_slow(case) or _check_postmaster_busy(case)
    return None if slow is None else f"no new session for {_no_connection_ms(case)} ms, but it commits; {slow}"


def _check_no_connection(case: DetectionInput) -> str | None:
    ms = _no_connection_ms(case)
    return f"PostgreSQL accepts no session for {ms} ms" if ms >= case.timeouts.hang_timeout_ms else None


def _check_replication_stall(case: DetectionInput) -> str | None:
    v = case.health
    wait_ms = 0 if v is None else heartbeat_wait_ms(v.quorum_heartbeat, case.age_ms)
    if v is None or wait_ms < case.timeouts.replication_stall_timeout_ms or v.local_heartbeat.age_ms is None:
        return None
    if v.local_heartbeat.age_ms + case.age_ms >= case.timeouts.replication_stall_timeout_ms:
        return None
    return f"it commits by itself, but its standbys have confirmed nothing for {wait_ms} ms"


def _check_not_observed(case: DetectionInput) -> str | None:
    unseen = case.evidence.sql.responded_ms is None and case.evidence.agent.responded_ms is None
    return "not observed yet" if unseen else None


def _describe_responsive(case: DetectionInput) -> str:
    sql, received_ms = case.evidence.sql, case.evidence.replication_age_ms
    session = None if sql.latency_ms is None else f"a new session took {sql.latency_ms} ms"
    replication_text = None if received_ms is None else f"heard through replication {received_ms} ms ago"
    return "; ".join(text for text in ("answers", session, replication_text) if text is not None)


def _describe_running(case: DetectionInput) -> str:
    latency_ms = case.health.local_heartbeat.latency_ms if case.health is not None else None
    return "the own PostgreSQL runs" + ("" if latency_ms is None else f"; its last commit took {latency_ms} ms")


def _was_refused_last(refused_ms: int | None, answered_ms: int | None) -> bool:
    return refused_ms is not None and refused_ms > (answered_ms or 0)


def _list_disk_spaces(health: NodeHealth | None) -> list[DiskSpace]:
    return [s for s in (health.data_space, health.wal_space) if s is not None] if health is not None else []


_K = HealthState
_STORAGE_AND_COMMIT_RULES = (
    DetectionRule(
        "health.disk-full", _K.DISK_FULL, "a write fails for want of room, or hardly any is left", _check_disk_full
    ),
    DetectionRule(
        "health.storage-stall",
        _K.STORAGE_STALLED,
        "nothing is committed, and the disk holds it up",
        _check_storage_stall,
    ),
    DetectionRule("health.no-commit", _K.HUNG, "nothing is committed, and the log does not move", _check_no_commit),
)
_DEGRADED_RULES = (
    DetectionRule(
        "health.replication-stall",
        _K.REPLICATION_STALLED,
        "local commits go on; none is confirmed",
        _check_replication_stall,
    ),
    DetectionRule("health.slow", _K.OVERLOADED, "slow, but it makes progress", _check_slow),
)

PEER_RULES: tuple[DetectionRule, ...] = (
    DetectionRule("health.other-directory", _K.DEAD, "the directory that led is gone", _check_other_directory),
    DetectionRule("health.not-started", _K.UNKNOWN, "its agent is about to start it", _check_not_started),
    DetectionRule("health.switchover", _K.UNKNOWN, "stopped on purpose, for a switchover", _check_switchover),
    DetectionRule("health.process-gone", _K.DEAD, "its own agent says so", _check_process_gone),
    DetectionRule("health.refused", _K.DEAD, "the host is there, PostgreSQL and agent are not", _check_refused),
    DetectionRule("health.unreachable", _K.UNREACHABLE, "nothing heard on any path", _check_unreachable),
    DetectionRule("health.starting", _K.HEALTHY, "a candidate may take its time to recover", _check_starting),
    *_STORAGE_AND_COMMIT_RULES,
    DetectionRule(
        "health.connection-overload",
        _K.OVERLOADED,
        "no new session, but slow commits go on",
        _check_connection_overload,
    ),
    DetectionRule("health.no-connection", _K.HUNG, "no new session gets an answer", _check_no_connection),
    *_DEGRADED_RULES,
    DetectionRule("health.not-observed", _K.UNKNOWN, "not observed for long enough", _check_not_observed),
    DetectionRule("health.responsive", _K.HEALTHY, "it answers", _describe_responsive),
)
"""What an observer holds of another node."""

LOCAL_RULES: tuple[DetectionRule, ...] = (
    *_STORAGE_AND_COMMIT_RULES,
    *_DEGRADED_RULES,
    DetectionRule("health.running", _K.HEALTHY, "the leader's own agent sees it run", _describe_running),
)
"""What the leader's own agent holds of it."""
