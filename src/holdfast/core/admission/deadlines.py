"""When a proxy gives a session up that the server's agent should have stopped long since (`overruns`).

A process that stands still hears no signal, and an agent may be away: the limits of a class hold for its clients even
then.
"""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.model.timeouts import Timeouts
from holdfast.model.traffic import TrafficClass

AGENT_LOOKS = 4
"""One to cancel, one to end the session, and as many to spare."""


@dataclass(frozen=True, slots=True)
class Wait:
    """What a session that has a server waits for: an answer, or its client's next statement."""

    mark: object
    """Stays equal for as long as it is the same wait."""
    statements: int
    """So many may have to run before the server says anything; 0: it is the client's turn, in an open transaction."""
    text: bytes = b""
    """Of the first of them."""


@dataclass(frozen=True, slots=True)
class Overdue:
    """A wait has lasted too long, by this rule of `overruns.RULES`."""

    rule: str
    setting: str
    limit_ms: int
    spent_ms: int


def overdue(wait: Wait, spent_ms: float, limits: TrafficClass, timeouts: Timeouts) -> Overdue | None:
    """Whether a wait is to be ended now; the agent has had its time before, since it can do with less than that."""
    if wait.statements:
        rule, setting, limit_ms = "limit.unanswered", "statement_max_ms", limits.statement_max_ms
    else:
        rule, setting, limit_ms = "limit.idle", "idle_in_transaction_max_ms", limits.idle_in_transaction_max_ms
    agent_ms = timeouts.cancel_grace_ms + AGENT_LOOKS * timeouts.limits_interval_ms
    if limit_ms is None or spent_ms <= limit_ms * max(1, wait.statements) + agent_ms:
        return None
    return Overdue(rule, setting, limit_ms, round(spent_ms))
