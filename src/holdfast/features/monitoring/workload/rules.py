"""Detection of sessions that exceed the limits of their traffic class.

Normally the statement is cancelled. A session that has written is terminated instead, because a commit cancelled while
waiting for standbys is acknowledged without their confirmation (PostgreSQL manual, "Synchronous Replication").
Conflicts with replay on a standby are left to ``max_standby_streaming_delay``.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from holdfast.core.config.traffic_classes import TrafficClass, classify_session
from holdfast.core.model.client_sessions import ActiveSession, StatementId
from holdfast.core.model.lock_graph import find_root_blockers

REPORTED_WAITERS_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class LimitViolation:
    """Session whose statement must be cancelled, or which must be terminated."""

    session: ActiveSession
    traffic_class: str
    rule: str
    measurements: Mapping[str, int]
    """``elapsed_ms``, the limit, and the measured value if the limit is not on elapsed time."""
    blocked_count: int
    """Sessions blocked directly or indirectly by this one."""
    should_terminate: bool
    longest_blocked: tuple[ActiveSession, ...] = ()


def find_violations(
    sessions: Sequence[ActiveSession],
    classes: Mapping[str, TrafficClass],
    cancelled_ms: Mapping[StatementId, int],
    grace_ms: int,
) -> Iterator[LimitViolation]:
    """Yield the sessions to stop.

    ``cancelled_ms`` holds the time since each statement was cancelled. After ``grace_ms``, its session is terminated.
    """
    queues = _build_lock_queues(sessions)
    for session in sessions:
        if session.is_waiting_for_standbys:
            continue  # not the client's fault, and unsafe to cancel
        name = classify_session(classes, session.user, session.database, session.application_name)
        queue = queues.get(session.id[0], [])
        since_ms = cancelled_ms.get(session.id) if session.is_active else None
        if since_ms is None:
            violation = _check_limits(session, classes[name], queue)
        else:
            violation = (
                ("limit.cancel-ignored", _build_measurements(since_ms, grace_ms)) if since_ms > grace_ms else None
            )
        if violation is not None:
            should_terminate = since_ms is not None or session.has_written or not session.is_active
            yield LimitViolation(
                session, name, *violation, len(queue), should_terminate, tuple(queue[:REPORTED_WAITERS_MAX])
            )


def _check_limits(
    session: ActiveSession, limits: TrafficClass, queue: Sequence[ActiveSession]
) -> tuple[str, Mapping[str, int]] | None:
    """Return the first violated rule with its measurements, or None."""
    blocking = "limit.blocking", queue[0].blocked_ms if queue else 0, limits.max_blocking_ms
    running = "limit.statement", session.elapsed_ms, limits.statement_timeout_ms
    idle = "limit.idle", session.elapsed_ms, limits.idle_in_transaction_timeout_ms
    for rule, elapsed_ms, limit_ms in (blocking, running if session.is_active else idle):
        if limit_ms is not None and elapsed_ms > limit_ms:
            return rule, _build_measurements(elapsed_ms, limit_ms)
    if limits.max_cpu_ms is not None and session.cpu_ms > limits.max_cpu_ms:
        return "limit.cpu", {**_build_measurements(session.elapsed_ms, limits.max_cpu_ms), "cpu_ms": session.cpu_ms}
    if limits.max_temp_mib is not None and session.temp_bytes > (limit_bytes := limits.max_temp_mib << 20):
        used = {"temp_bytes": session.temp_bytes, "limit_bytes": limit_bytes}
        return "limit.temp", {"elapsed_ms": session.elapsed_ms, **used}
    return None


def _build_measurements(elapsed_ms: int, limit_ms: int) -> Mapping[str, int]:
    return {"elapsed_ms": elapsed_ms, "limit_ms": limit_ms}


def _build_lock_queues(sessions: Sequence[ActiveSession]) -> dict[int, list[ActiveSession]]:
    """Map the PID at the head of each lock queue to its waiters, longest wait first."""
    waits_for = {s.id[0]: s.blocked_by for s in sessions if s.blocked_by}
    queues: dict[int, list[ActiveSession]] = {}
    for session in sorted((s for s in sessions if s.blocked_by), key=lambda s: -s.blocked_ms):
        for head in find_root_blockers(session.id[0], waits_for):
            queues.setdefault(head, []).append(session)
    return queues
