"""What lasts longer on a server than its class allows, or uses more of it, and how it is stopped.

A statement is cancelled. A session that has written is ended instead: it may be about to commit, and a commit that is
cancelled while it waits for standbys is acknowledged although none has confirmed it (PostgreSQL manual, "Synchronous
Replication"). A session that is ended acknowledges nothing more. On a standby nobody has written. Who keeps its replay
waiting is no client's matter but PostgreSQL's (``max_standby_streaming_delay``), and nor are those who wait for replay.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from holdfast.config.traffic_classes import TrafficClass, classify_session
from holdfast.model.locks import find_root_blockers
from holdfast.tuning.workload.types import ActiveSession, StatementId

RULES: Final = {
    "limit.cancel-ignored": "its statement was cancelled, and goes on",
    "limit.blocking": "others have waited for its locks for longer than its class allows",
    "limit.statement": "its statement has run for longer than its class allows",
    "limit.cpu": "its statement has used more processor time than its class allows",
    "limit.temp": "its temporary files take more room than its class allows",
    "limit.idle": "it has stood still in an open transaction for longer than its class allows",
    "limit.no-response": "its server has neither answered nor stopped it, well after the time that its class allows",
}

REPORTED_WAITERS_MAX: Final = 3
"""So many of those who waited are named."""


@dataclass(frozen=True, slots=True)
class LimitViolation:
    """One session that is to be stopped: its statement cancelled, or the session ended."""

    session: ActiveSession
    traffic_class: str
    rule: str
    measurements: Mapping[str, int]
    """``spent_ms``, the limit, and what was measured against it if that is not the time."""
    blocked_count: int
    """How many sessions waited for its locks, one behind the other."""
    should_terminate: bool
    longest_blocked: tuple[ActiveSession, ...] = ()
    """Those of them who have waited longest, `REPORTED_WAITERS_MAX` at most."""


def find_violations(
    sessions: Sequence[ActiveSession],
    classes: Mapping[str, TrafficClass],
    cancelled_ms: Mapping[StatementId, int],
    grace_ms: int,
) -> Iterator[LimitViolation]:
    """Who is to be stopped now.

    ``cancelled_ms``: how long ago statements were cancelled; after ``grace_ms`` one that goes on costs its session.
    """
    queues = _build_lock_queues(sessions)
    for session in sessions:
        if session.is_waiting_for_standbys:
            continue  # that is the cluster's doing; and see above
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
    """The rule, and the figures."""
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
    """Who stands at the head of a queue for locks, and who is behind him, the longest first."""
    waits_for = {s.id[0]: s.blocked_by for s in sessions if s.blocked_by}
    queues: dict[int, list[ActiveSession]] = {}
    for session in sorted((s for s in sessions if s.blocked_by), key=lambda s: -s.blocked_ms):
        for head in find_root_blockers(session.id[0], waits_for):
            queues.setdefault(head, []).append(session)
    return queues
