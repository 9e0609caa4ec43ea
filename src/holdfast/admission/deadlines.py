"""When a proxy gives a session up that the server's agent should have stopped long since (`overruns`).

A process that stands still hears no signal, and an agent may be away: the limits of a class hold for its clients even
then.
"""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.config.timeouts import Timeouts
from holdfast.config.traffic_classes import TrafficClass

AGENT_POLLS = 4
"""One to cancel, one to end the session, and as many to spare."""


@dataclass(frozen=True, slots=True)
class SessionWait:
    """What a session that has a server waits for: an answer, or its client's next statement."""

    identity: object
    """Stays equal for as long as it is the same wait."""
    statements: int
    """So many may have to run before the server says anything; 0: it is the client's turn, in an open transaction."""
    text: bytes = b""
    """Of the first of them."""


@dataclass(frozen=True, slots=True)
class DeadlineViolation:
    """A wait has lasted too long, by this rule of `overruns.RULES`."""

    rule: str
    setting: str
    limit_ms: int
    elapsed_ms: int


def check_deadline(
    wait: SessionWait, elapsed_ms: float, limits: TrafficClass, timeouts: Timeouts
) -> DeadlineViolation | None:
    """Whether a wait is to be ended now; the agent has had its time before, since it can do with less than that."""
    if wait.statements:
        rule, setting, limit_ms = "limit.no-response", "statement_timeout_ms", limits.statement_timeout_ms
    else:
        rule, setting, limit_ms = "limit.idle", "idle_in_transaction_timeout_ms", limits.idle_in_transaction_timeout_ms
    agent_ms = timeouts.cancel_grace_ms + AGENT_POLLS * timeouts.limit_check_interval_ms
    if limit_ms is None or elapsed_ms <= limit_ms * max(1, wait.statements) + agent_ms:
        return None
    return DeadlineViolation(rule, setting, limit_ms, round(elapsed_ms))
