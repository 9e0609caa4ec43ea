"""Assessment of the primary's health from evidence (docs/concepts/failure-detection.md).

The first matching rule decides. Neither overload with progress nor stalled replication causes a failover.

Every voter makes its own assessment: `assess_local` on the primary's node, and `assess_peer` elsewhere. The rules are
`LOCAL_RULES` and `PEER_RULES` at the end of the module, in the order in which they are tried. An assessment is only a
vote, which `holdfast.ha.election.is_leader_suspected` counts. A wrong one can cause a needless failover, but under
synchronous replication it cannot lose an acknowledged commit.
"""

from collections.abc import Callable
from dataclasses import dataclass

from holdfast.core.config.thresholds import Thresholds
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.deadline import MAX_TIMEOUT_PERIODS
from holdfast.core.model.node_health import DiskSpace, NodeHealth
from holdfast.core.model.node_report import EvidenceItem, HealthState, HealthStatus
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.health_evidence import (
    HealthEvidence,
    SqlProbeState,
    collect_evidence,
    collect_local_evidence,
    heartbeat_wait_ms,
)

__all__ = [
    "DetectionRule",
    "HealthEvidence",
    "SqlProbeState",
    "any_standby_has_free_space",
    "assess_local",
    "assess_peer",
    "find_unreachable_time_ms",
    "list_detection_rules",
]

SWITCHOVER_GOAL = "switchover"
"""Value of `GoalState.SWITCHOVER`."""
UPGRADE_GOAL = "upgrade"
"""Value of `GoalState.UPGRADE`."""
SERVING_RULE = "serve.steady"
"""The rule of an agent that finds nothing to correct in its primary."""
BARRIER_REASON = "has the barrier set"
"""The `SqlProbeState.unwritable_reason` of a primary that acknowledges no commit because of the barrier."""
_OPENING_FACTOR = 5
"""Multiple of `hang_timeout_ms` for which an agent that has yet to remove the barrier may be silent."""
_NO_SPACE = ("No space left on device", "Disk quota exceeded")


@dataclass(frozen=True, slots=True)
class DetectionInput:
    """One observer's evidence about a member; ``health`` was measured ``age_ms`` ago."""

    member: Member
    evidence: HealthEvidence
    health: NodeHealth | None
    age_ms: int

    @property
    def timeouts(self) -> Timeouts:
        return self.evidence.timeouts


@dataclass(frozen=True, slots=True)
class TimedReason:
    """A reason whose symptom has lasted for ``symptom_ms``, from which an incident report dates the failure."""

    text: str
    symptom_ms: int

    def __str__(self) -> str:
        return self.text


HealthCheckFn = Callable[[DetectionInput], str | TimedReason | None]
"""Function that returns the reason if its rule matches, and otherwise None."""


@dataclass(frozen=True, slots=True)
class DetectionRule:
    """A check and the health state that it implies."""

    id: str
    state: HealthState
    description: str
    check: HealthCheckFn


def assess_peer(member: Member, epoch: int, evidence: HealthEvidence) -> HealthStatus:
    """Assess ``member``, the primary or candidate of ``epoch`` on another node, by the first matching peer rule."""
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
    """Assess ``member``, the primary or candidate of ``epoch`` on this node.

    A stopped server is dead, unless it was stopped for a switchover or this agent has not yet seen it running
    (``seen_alive``).
    """

    def build_status(rule: str, kind: HealthState, evidence: str) -> HealthStatus:
        return HealthStatus(member, epoch, kind, evidence, rule, evidence_items)

    case = DetectionInput(member, health_evidence, health_evidence.local_health, 0)
    result = (
        collect_local_evidence(health_evidence.local_health, 0, health_evidence.thresholds)
        if health_evidence.local_health is not None
        else []
    )
    evidence_items = tuple(r for r in result if r is not None)
    if status is ServerStatus.STOPPED and not seen_alive:
        return build_status("health.not-started", HealthState.UNKNOWN, "the local server has not been started yet")
    if status is ServerStatus.STOPPED and in_switchover:
        return build_status("health.switchover", HealthState.UNKNOWN, "the local server was stopped for a switchover")
    if status in (ServerStatus.STOPPED, ServerStatus.ABSENT):
        return build_status("health.process-gone", HealthState.DEAD, "the local server is not running")
    return _apply_rules(LOCAL_RULES, case, epoch, evidence_items)


def _apply_rules(
    rules: tuple[DetectionRule, ...], case: DetectionInput, epoch: int, evidence_items: tuple[EvidenceItem, ...]
) -> HealthStatus:
    for rule in rules:
        reason = rule.check(case)
        if reason is not None:
            has_free_space = rule.state is HealthState.DISK_FULL and case.evidence.standby_has_free_space
            symptom_ms = reason.symptom_ms if isinstance(reason, TimedReason) else None
            return HealthStatus(
                case.member, epoch, rule.state, str(reason), rule.id, evidence_items, has_free_space, symptom_ms
            )
    raise AssertionError("the last rule must always match")


def any_standby_has_free_space(
    leader: NodeHealth | None, others: list[NodeHealth | None], thresholds: Thresholds
) -> bool:
    """Return whether a standby has free space on another file system than the primary's.

    A network file system shared by two hosts is not recognized as the same one.
    """
    leader_file_systems = {s.file_system for s in _list_disk_spaces(leader)}
    return any(
        spaces
        and all(s.file_system not in leader_file_systems and s.free_bytes >= thresholds.disk_low_bytes for s in spaces)
        for spaces in map(_list_disk_spaces, others)
    )


def list_detection_rules() -> tuple[DetectionRule, ...]:
    """Return the failure detection rules of peers and of the primary's agent, in order and without duplicates."""
    return tuple({rule.id: rule for rule in (*PEER_RULES, *LOCAL_RULES)}.values())


def _check_other_directory(case: DetectionInput) -> str | None:
    report = case.evidence.agent.report
    if not case.evidence.is_agent_report_fresh or report is None or report.member in (None, case.member):
        return None
    return "its agent has a different data directory"


def _is_reported_stopped(case: DetectionInput) -> bool:
    report = case.evidence.agent.report
    stopped = (ServerStatus.STOPPED, ServerStatus.ABSENT)
    return case.evidence.is_agent_report_fresh and report is not None and report.status in stopped


def _check_not_started(case: DetectionInput) -> str | None:
    """Match while the whole cluster starts. The primary's agent and then its server each get `hang_timeout_ms`."""
    s = case.evidence
    limit_ms = case.timeouts.hang_timeout_ms
    if (s.agent.seen_primary_ms or 0) >= s.since_ms:
        return None
    # A server that has just started answers while its agent's last report still says that it is stopped.
    is_report_outdated = _is_reported_stopped(case) and not _was_refused_last(s.sql.refused_ms, s.sql.responded_ms)
    if (s.sql.responded_ms or 0) >= s.since_ms and not is_report_outdated:
        return None
    agent_delay_ms = 0 if s.is_candidate else min(limit_ms, max(0, (s.agent.refused_ms or 0) - s.since_ms))
    if _is_reported_stopped(case) and s.now_ms - s.since_ms < agent_delay_ms + limit_ms:
        return "its PostgreSQL has not been started yet"
    if s.agent.responded_ms is None and s.agent.refused_ms is not None and s.now_ms - s.since_ms < limit_ms:
        return "its agent has not been started yet"
    return None


def _check_switchover(case: DetectionInput) -> str | None:
    report = case.evidence.agent.report
    if not case.evidence.is_agent_report_fresh or report is None:
        return None
    if report.goal_state == UPGRADE_GOAL and report.progress is not None:
        return "its agent is upgrading it"
    if report.goal_state != SWITCHOVER_GOAL:
        return None
    if _is_reported_stopped(case):
        return "its agent has stopped it for a switchover"
    return None if report.progress is None else "it is writing the shutdown checkpoint of a switchover"


def _check_process_gone(case: DetectionInput) -> str | None:
    return "its agent reports that PostgreSQL is not running" if _is_reported_stopped(case) else None


def _check_refused(case: DetectionInput) -> str | None:
    agent = case.evidence.agent
    sql = case.evidence.sql
    if _was_refused_last(agent.refused_ms, agent.responded_ms) and _was_refused_last(sql.refused_ms, sql.responded_ms):
        return "its host refuses connections to PostgreSQL and to the agent"
    return None


def find_unreachable_time_ms(s: HealthEvidence) -> int | None:
    """Return the time at which a silent primary counts as unreachable, or None if its agent has responded."""
    if s.agent.last_poll_succeeded:
        return None  # if that poll is old, the observer itself was stalled
    received_ms = s.now_ms - s.replication_age_ms if s.replication_age_ms is not None else 0
    contact_times_ms = (
        s.agent.responded_ms,
        s.sql.responded_ms,
        s.sql.persistent_responded_ms,
        received_ms,
        s.since_ms,
        s.resumed_ms,
    )
    return max(ms or 0 for ms in contact_times_ms) + s.timeouts.unreachable_timeout_ms


def _check_unreachable(case: DetectionInput) -> TimedReason | None:
    at_ms = find_unreachable_time_ms(case.evidence)
    if at_ms is None or case.evidence.now_ms < at_ms:
        return None
    silent_ms = case.evidence.now_ms - at_ms + case.timeouts.unreachable_timeout_ms
    return TimedReason(f"no answer on any path for {silent_ms} ms", silent_ms)


def _check_server_refused(case: DetectionInput) -> str | None:
    """Match an unreachable primary whose host is known to be running. Only the reported cause differs."""
    s = case.evidence
    if _check_unreachable(case) is None or not _was_refused_last(s.sql.refused_ms, s.sql.responded_ms):
        return None
    if s.now_ms - (s.sql.refused_ms or 0) >= case.timeouts.unreachable_timeout_ms:
        return None
    return "its host refuses connections to PostgreSQL, and its agent does not answer"


def _check_not_primary(case: DetectionInput) -> str | None:
    """Match if the server answers but cannot commit, and its agent is silent or has not noticed."""
    s = case.evidence
    if s.is_candidate or s.sql.unwritable_since_ms is None or s.sql.responded_ms is None:
        return None
    if s.is_agent_report_fresh and s.agent.report is not None and s.agent.report.rule != SERVING_RULE:
        return None
    # A probe from the time when the agent was stopping or opening the server can be the latest one afterwards.
    unnoticed_since_ms = max(s.sql.unwritable_since_ms, s.since_ms, s.resumed_ms, s.agent.seen_busy_ms or 0)
    probed_ms = s.sql.responded_ms - (s.sql.latency_ms or 0)  # a slow probe may describe the time of its start
    duration_ms = probed_ms - unnoticed_since_ms
    factor = _OPENING_FACTOR if _may_be_opening(s) else 1
    if duration_ms < factor * case.timeouts.hang_timeout_ms:
        return None
    return f"its PostgreSQL {s.sql.unwritable_reason}, which its agent has not corrected in {duration_ms} ms"


def _may_be_opening(s: HealthEvidence) -> bool:
    """Return whether the barrier is expected, and the agent may be too starved to report its slowdown."""
    if s.sql.unwritable_reason != BARRIER_REASON or _was_refused_last(s.agent.refused_ms, s.agent.responded_ms):
        return False
    return s.agent.report is None or s.agent.report.rule != SERVING_RULE


def _check_starting(case: DetectionInput) -> str | None:
    report = case.evidence.agent.report
    if case.evidence.is_candidate and report is not None and report.status is ServerStatus.STARTING:
        return "is starting; the promotion timeout applies"
    return None


def _check_disk_full(case: DetectionInput) -> str | None:
    v = case.health
    if v is None:
        return None
    for error in (v.local_heartbeat.error, v.quorum_heartbeat.error):
        if error is not None and any(text in error for text in _NO_SPACE):
            return f"a write fails: {error}"
    for volume, space in (("data", v.data_space), ("WAL", v.wal_space)):
        if space is not None and space.free_bytes < case.evidence.thresholds.disk_full_bytes:
            return f"{space.free_bytes // 1024:,} kB are free on its {volume} file system"
    return None


def _commit_wait_ms(case: DetectionInput) -> int:
    return 0 if case.health is None else heartbeat_wait_ms(case.health.local_heartbeat, case.age_ms)


def _is_wal_advancing(case: DetectionInput, within_ms: int) -> bool:
    v = case.health
    return v is not None and v.wal_advance_age_ms is not None and v.wal_advance_age_ms + case.age_ms < within_ms


def _check_confirmed_storage_stall(case: DetectionInput, v: NodeHealth) -> TimedReason | None:
    """Match if the heartbeat commit, the fsync probe and the device are all stalled; on a slow disk, one progresses.

    The device's stall is not extended by the report's age, because a write may have completed since.
    """
    limit_ms = case.timeouts.confirmed_storage_stall_timeout_ms
    if min(_commit_wait_ms(case), v.disk_stalled_ms or 0) < limit_ms or v.storage_probe_pending_ms is None:
        return None
    written_ms = v.storage_probe_pending_ms + case.age_ms
    if written_ms < limit_ms or _is_wal_advancing(case, limit_ms):
        return None
    return TimedReason(
        f"no commit for {_commit_wait_ms(case)} ms, the fsync probe has been blocked for {written_ms} ms, "
        f"and the device has completed no write for {v.disk_stalled_ms} ms",
        _commit_wait_ms(case),
    )


def _check_storage_stall(case: DetectionInput) -> TimedReason | None:
    v = case.health
    wait_ms = _commit_wait_ms(case)
    limit_ms = case.timeouts.storage_stall_timeout_ms
    if v is None:
        return None
    confirmed = _check_confirmed_storage_stall(case, v)
    if confirmed is not None:
        return confirmed
    if wait_ms < limit_ms or _is_wal_advancing(case, limit_ms):
        return None
    if v.storage_probe_ms is not None and v.storage_probe_ms + case.age_ms >= limit_ms:
        return TimedReason(
            f"no commit for {wait_ms} ms, and the fsync probe has taken {v.storage_probe_ms + case.age_ms} ms", wait_ms
        )
    if v.wal_waiters:
        return TimedReason(f"no commit for {wait_ms} ms, and {v.wal_waiters} sessions are waiting for WAL I/O", wait_ms)
    return None


def _check_confirmed_hang(case: DetectionInput) -> TimedReason | None:
    """Match if a commit is waiting and no PostgreSQL process uses CPU; under overload or lock waits, some do.

    The stall is not extended by the report's age, because a process may have run since.
    """
    v = case.health
    limit_ms = case.timeouts.confirmed_hang_timeout_ms
    stalled_ms = 0 if v is None else v.processes_stalled_ms or 0
    if min(_commit_wait_ms(case), stalled_ms) < limit_ms or _is_wal_advancing(case, limit_ms):
        return None
    return TimedReason(
        f"PostgreSQL has committed nothing for {_commit_wait_ms(case)} ms, and none of its processes is running",
        _commit_wait_ms(case),
    )


def _check_no_commit(case: DetectionInput) -> TimedReason | None:
    confirmed = _check_confirmed_hang(case)
    wait_ms = _commit_wait_ms(case)
    if confirmed is not None:
        return confirmed
    if wait_ms < case.timeouts.hang_timeout_ms or _is_wal_advancing(case, case.timeouts.hang_timeout_ms):
        return None
    return TimedReason(f"PostgreSQL has committed nothing for {wait_ms} ms", wait_ms)


def _no_connection_ms(case: DetectionInput) -> int:
    s = case.evidence
    return s.now_ms - max(s.sql.responded_ms or 0, s.sql.omitted_ms, s.since_ms, s.resumed_ms)


def _is_committing(case: DetectionInput) -> bool:
    v = case.health
    own = case.evidence.local_health
    limit_ms = case.timeouts.hang_timeout_ms
    ages_ms = [v.local_heartbeat.age_ms + case.age_ms] if v is not None and v.local_heartbeat.age_ms is not None else []
    ages_ms += [own.local_heartbeat_age_ms] if own is not None and own.local_heartbeat_age_ms is not None else []
    return _is_wal_advancing(case, limit_ms) or any(ms < limit_ms for ms in ages_ms)


def _check_slow(case: DetectionInput) -> str | TimedReason | None:
    v = case.health
    sql = case.evidence.sql
    t = case.timeouts
    if v is not None:
        if _commit_wait_ms(case) >= t.slow_commit_threshold_ms:
            return TimedReason(f"a commit has been running for {_commit_wait_ms(case)} ms", _commit_wait_ms(case))
        if (v.local_heartbeat.latency_ms or 0) >= t.slow_commit_threshold_ms:
            return f"a commit took {v.local_heartbeat.latency_ms} ms"
        limit_percent = case.evidence.thresholds.overload_sessions_percent
        if v.sessions is not None and v.max_sessions and 100 * v.sessions >= limit_percent * v.max_sessions:
            return f"{v.sessions} of {v.max_sessions} connection slots are in use"
    if (sql.persistent_latency_ms or 0) >= t.slow_connect_threshold_ms:
        return f"a probe query took {sql.persistent_latency_ms} ms"
    if sql.latency_ms is None or sql.latency_ms < t.slow_connect_threshold_ms:
        return None
    # Only a later login replaces the measurement, so it would explain a frozen postmaster forever.
    if _no_connection_ms(case) >= t.hang_timeout_ms + MAX_TIMEOUT_PERIODS * sql.latency_ms:
        return None
    return f"a new connection took {sql.latency_ms} ms"


def _check_postmaster_busy(case: DetectionInput) -> str | None:
    """Match if the postmaster is working off a connection storm, including clients that have given up."""
    busy_age_ms = None if case.health is None else case.health.postmaster_busy_age_ms
    if busy_age_ms is None or busy_age_ms + case.age_ms >= case.timeouts.hang_timeout_ms:
        return None
    return "its postmaster is busy accepting other connections"


def _check_connection_overload(case: DetectionInput) -> TimedReason | None:
    ms = _no_connection_ms(case)
    if ms < case.timeouts.hang_timeout_ms or not _is_committing(case):
        return None
    slow = _check_slow(case) or _check_postmaster_busy(case)
    return None if slow is None else TimedReason(f"no new connection for {ms} ms, but it commits; {slow}", ms)


def _check_no_connection(case: DetectionInput) -> TimedReason | None:
    ms = _no_connection_ms(case)
    if ms < case.timeouts.hang_timeout_ms:
        return None
    return TimedReason(f"PostgreSQL has accepted no connection for {ms} ms", ms)


def _check_replication_stall(case: DetectionInput) -> TimedReason | None:
    v = case.health
    wait_ms = 0 if v is None else heartbeat_wait_ms(v.quorum_heartbeat, case.age_ms)
    if v is None or wait_ms < case.timeouts.replication_stall_timeout_ms or v.local_heartbeat.age_ms is None:
        return None
    if v.local_heartbeat.age_ms + case.age_ms >= case.timeouts.replication_stall_timeout_ms:
        return None
    return TimedReason(f"the primary can write, but its standbys have confirmed nothing for {wait_ms} ms", wait_ms)


def _check_errors(case: DetectionInput) -> str | None:
    """Match failing commits or logins. This is no vote: the primary's own agent decides, in `repair_ladder`."""
    if case.health is None:
        return None
    if (error := case.health.local_heartbeat.error or case.health.quorum_heartbeat.error) is not None:
        return f"its heartbeat fails: {error}"
    return None if case.health.login_error is None else f"new logins fail: PostgreSQL: {case.health.login_error}"


def _check_not_observed(case: DetectionInput) -> str | None:
    unseen = case.evidence.sql.responded_ms is None and case.evidence.agent.responded_ms is None
    return "not observed yet" if unseen else None


def _describe_responsive(case: DetectionInput) -> str:
    sql = case.evidence.sql
    received_ms = case.evidence.replication_age_ms
    session = None if sql.latency_ms is None else f"a new connection took {sql.latency_ms} ms"
    replication_text = None if received_ms is None else f"last replication message {received_ms} ms ago"
    return "; ".join(text for text in ("answers", session, replication_text) if text is not None)


def _describe_running(case: DetectionInput) -> str:
    latency_ms = case.health.local_heartbeat.latency_ms if case.health is not None else None
    return "the local server is running" + ("" if latency_ms is None else f"; its last commit took {latency_ms} ms")


def _was_refused_last(refused_ms: int | None, answered_ms: int | None) -> bool:
    return refused_ms is not None and refused_ms > (answered_ms or 0)


def _list_disk_spaces(health: NodeHealth | None) -> list[DiskSpace]:
    return [s for s in (health.data_space, health.wal_space) if s is not None] if health is not None else []


_K = HealthState
_STORAGE_AND_COMMIT_RULES = (
    DetectionRule("health.disk-full", _K.DISK_FULL, "the data or WAL file system is full", _check_disk_full),
    DetectionRule("health.storage-stall", _K.STORAGE_STALLED, "commits are blocked on disk I/O", _check_storage_stall),
    DetectionRule("health.no-commit", _K.HUNG, "no commit completes and WAL does not advance", _check_no_commit),
)
_DEGRADED_RULES = (
    DetectionRule(
        "health.replication-stall", _K.REPLICATION_STALLED, "no standby confirms commits", _check_replication_stall
    ),
    DetectionRule("health.errors", _K.UNKNOWN, "commits or new logins end with an error", _check_errors),
    DetectionRule("health.slow", _K.OVERLOADED, "the primary is slow but makes progress", _check_slow),
)

PEER_RULES: tuple[DetectionRule, ...] = (
    DetectionRule("health.other-directory", _K.DEAD, "the primary's data directory is gone", _check_other_directory),
    DetectionRule("health.not-started", _K.UNKNOWN, "the agent or PostgreSQL is about to start", _check_not_started),
    DetectionRule("health.switchover", _K.UNKNOWN, "the primary was stopped for a switchover", _check_switchover),
    DetectionRule("health.process-gone", _K.DEAD, "the agent reports that PostgreSQL is down", _check_process_gone),
    DetectionRule("health.refused", _K.DEAD, "both PostgreSQL and the agent refuse connections", _check_refused),
    DetectionRule(
        "health.server-refused", _K.UNREACHABLE, "PostgreSQL is down and its agent is silent", _check_server_refused
    ),
    DetectionRule("health.unreachable", _K.UNREACHABLE, "no response on any path", _check_unreachable),
    DetectionRule("health.not-primary", _K.HUNG, "the server answers, but not as a primary", _check_not_primary),
    DetectionRule("health.starting", _K.HEALTHY, "the candidate is starting or in recovery", _check_starting),
    *_STORAGE_AND_COMMIT_RULES,
    DetectionRule(
        "health.connection-overload",
        _K.OVERLOADED,
        "connections time out but commits succeed",
        _check_connection_overload,
    ),
    DetectionRule("health.no-connection", _K.HUNG, "new connections get no response", _check_no_connection),
    *_DEGRADED_RULES,
    DetectionRule("health.not-observed", _K.UNKNOWN, "the primary has not been observed yet", _check_not_observed),
    DetectionRule("health.responsive", _K.HEALTHY, "the primary responds", _describe_responsive),
)

LOCAL_RULES: tuple[DetectionRule, ...] = (
    *_STORAGE_AND_COMMIT_RULES,
    *_DEGRADED_RULES,
    DetectionRule("health.running", _K.HEALTHY, "the local primary is running", _describe_running),
)
