"""Proxy-side enforcement of traffic class timeouts.

The agent normally enforces them on the server (`features.monitoring.workload`). The proxy ends the session later, in
case the backend does not react to signals or the agent is down. `session.deadlines` applies this module's rule.
"""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.config.traffic_classes import TrafficClass

AGENT_POLLS = 4
"""Agent checks to allow for: one to cancel, one to terminate, and two as a margin."""


@dataclass(frozen=True, slots=True)
class SessionWait:
    """A period in which a session waits for a server response or for the client's next statement."""

    identity: object
    """A value that compares equal for as long as the same wait lasts."""
    statements: int
    """Number of statements that may run before the server responds; 0 if idle in a transaction."""
    text: bytes = b""
    """SQL of the first statement."""


@dataclass(frozen=True, slots=True)
class DeadlineViolation:
    """An exceeded timeout. `rule` is a key of `core.model.first_response.RULES`."""

    rule: str
    setting: str
    limit_ms: int
    elapsed_ms: int


def check_deadline(
    wait: SessionWait, elapsed_ms: float, limits: TrafficClass, timeouts: Timeouts
) -> DeadlineViolation | None:
    """Return the violation, if the wait exceeds the class's timeout plus the time that the agent needs to act."""
    if wait.statements:
        rule = "limit.no-response"
        setting = "statement_timeout_ms"
        limit_ms = limits.statement_timeout_ms
    else:
        rule = "limit.idle"
        setting = "idle_in_transaction_timeout_ms"
        limit_ms = limits.idle_in_transaction_timeout_ms
    agent_ms = timeouts.cancel_grace_ms + AGENT_POLLS * timeouts.limit_check_interval_ms
    if limit_ms is None or elapsed_ms <= limit_ms * max(1, wait.statements) + agent_ms:
        return None
    return DeadlineViolation(rule, setting, limit_ms, round(elapsed_ms))
