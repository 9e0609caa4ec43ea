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

from holdfast.core.symptoms import heads_of
from holdfast.model.activity import ClientSession, StatementId
from holdfast.model.traffic import TrafficClass, class_of

RULES: Final = {
    "limit.insists": "its statement was cancelled, and goes on",
    "limit.blocking": "others have waited for its locks for longer than its class allows",
    "limit.statement": "its statement has run for longer than its class allows",
    "limit.cpu": "its statement has used more processor time than its class allows",
    "limit.temp": "its temporary files take more room than its class allows",
    "limit.idle": "it has stood still in an open transaction for longer than its class allows",
    "limit.unanswered": "its server has neither answered nor stopped it, well after the time that its class allows",
}

NAMED_MAX: Final = 3
"""So many of those who waited are named."""


@dataclass(frozen=True, slots=True)
class Overrun:
    """One session that is to be stopped: its statement cancelled, or the session ended."""

    session: ClientSession
    traffic_class: str
    rule: str
    figures: Mapping[str, int]
    """``spent_ms``, the limit, and what was measured against it if that is not the time."""
    waiting: int
    """How many sessions waited for its locks, one behind the other."""
    ends: bool
    first_waiting: tuple[ClientSession, ...] = ()
    """Those of them who have waited longest, `NAMED_MAX` at most."""


def overruns(
    sessions: Sequence[ClientSession],
    classes: Mapping[str, TrafficClass],
    cancelled_ms: Mapping[StatementId, int],
    grace_ms: int,
) -> Iterator[Overrun]:
    """Who is to be stopped now.

    ``cancelled_ms``: how long ago statements were cancelled; after ``grace_ms`` one that goes on costs its session.
    """
    queues = _queues(sessions)
    for session in sessions:
        if session.waits_for_standbys:
            continue  # that is the cluster's doing; and see above
        name = class_of(classes, session.user, session.database, session.application_name)
        queue = queues.get(session.id[0], [])
        since_ms = cancelled_ms.get(session.id) if session.is_active else None
        if since_ms is None:
            found = _overrun(session, classes[name], queue)
        else:
            found = ("limit.insists", _times(since_ms, grace_ms)) if since_ms > grace_ms else None
        if found is not None:
            ends = since_ms is not None or session.has_written or not session.is_active
            yield Overrun(session, name, *found, len(queue), ends, tuple(queue[:NAMED_MAX]))


def _overrun(
    session: ClientSession, limits: TrafficClass, queue: Sequence[ClientSession]
) -> tuple[str, Mapping[str, int]] | None:
    """The rule, and the figures."""
    blocking = "limit.blocking", queue[0].blocked_ms if queue else 0, limits.blocking_max_ms
    running = "limit.statement", session.spent_ms, limits.statement_max_ms
    idle = "limit.idle", session.spent_ms, limits.idle_in_transaction_max_ms
    for rule, spent_ms, limit_ms in (blocking, running if session.is_active else idle):
        if limit_ms is not None and spent_ms > limit_ms:
            return rule, _times(spent_ms, limit_ms)
    if limits.cpu_max_ms is not None and session.cpu_ms > limits.cpu_max_ms:
        return "limit.cpu", {**_times(session.spent_ms, limits.cpu_max_ms), "cpu_ms": session.cpu_ms}
    if limits.temp_max_mib is not None and session.temp_bytes > (limit_bytes := limits.temp_max_mib << 20):
        used = {"temp_bytes": session.temp_bytes, "limit_bytes": limit_bytes}
        return "limit.temp", {"spent_ms": session.spent_ms, **used}
    return None


def _times(spent_ms: int, limit_ms: int) -> Mapping[str, int]:
    return {"spent_ms": spent_ms, "limit_ms": limit_ms}


def _queues(sessions: Sequence[ClientSession]) -> dict[int, list[ClientSession]]:
    """Who stands at the head of a queue for locks, and who is behind him, the longest first."""
    waits_for = {s.id[0]: s.blocked_by for s in sessions if s.blocked_by}
    queues: dict[int, list[ClientSession]] = {}
    for session in sorted((s for s in sessions if s.blocked_by), key=lambda s: -s.blocked_ms):
        for head in heads_of(session.id[0], waits_for):
            queues.setdefault(head, []).append(session)
    return queues
