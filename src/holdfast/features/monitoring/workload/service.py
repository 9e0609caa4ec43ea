"""Agent service that enforces traffic class limits on the primary and on standbys."""

from collections.abc import Callable
from typing import Any

import structlog

from holdfast.api.service import AgentContext
from holdfast.core.config.policy import Policy
from holdfast.core.model.client_sessions import StatementId
from holdfast.core.model.errors import PostgresError
from holdfast.features.monitoring.workload.resource_usage import ResourceUsageTracker
from holdfast.features.monitoring.workload.rules import LimitViolation, find_violations
from holdfast.features.monitoring.workload.session_labels import describe_session, normalize_statement
from holdfast.postgres.client_sessions import list_client_sessions, stop_statement
from holdfast.postgres.instance import Instance
from holdfast.system import pacing
from holdfast.system.clock import monotonic_ms

log = structlog.get_logger(__name__)

POLICY_POLL_INTERVAL_MS = 1000
"""Interval at which a background service that the policy has turned off looks for a change."""


class ClassLimitEnforcer:
    """Polling loop that stops sessions over their limits and records them in the event log."""

    def __init__(self, agent: AgentContext, instance: Instance, on_stopped: Callable[[LimitViolation], None]) -> None:
        self._agent = agent
        self._instance = instance
        self._timeouts = agent.settings.timeouts
        self._resource_usage = ResourceUsageTracker(instance)
        self._on_stopped = on_stopped
        self._cancelled_at_ms: dict[StatementId, int] = {}

    async def run(self) -> None:
        while True:
            has_limits = self._agent.policy.has_session_limits
            await pacing.tick(self._timeouts.limit_check_interval_ms if has_limits else POLICY_POLL_INTERVAL_MS)
            policy = self._agent.policy
            if policy.paused or not policy.has_session_limits or not self._agent.enforces_limits():
                self._cancelled_at_ms.clear()
                continue
            try:
                await self._enforce(policy)
            except (PostgresError, OSError) as error:
                log.debug("limits.poll_failed", error=str(error))

    async def _enforce(self, policy: Policy) -> None:
        sessions = await list_client_sessions(self._instance)
        if policy.has_resource_limits:
            sessions = await self._resource_usage.measure(sessions)
        now_ms = monotonic_ms()
        present = {session.id for session in sessions}
        self._cancelled_at_ms = {key: at_ms for key, at_ms in self._cancelled_at_ms.items() if key in present}
        cancelled_ms = {key: now_ms - at_ms for key, at_ms in self._cancelled_at_ms.items()}
        grace_ms = self._timeouts.cancel_grace_ms
        for violation in find_violations(sessions, policy.get_traffic_classes(), cancelled_ms, grace_ms):
            key = violation.session.id
            if not await stop_statement(self._instance, key, terminate=violation.should_terminate):
                continue
            if not violation.should_terminate:
                self._cancelled_at_ms[key] = now_ms
            self._record_violation(violation)
            self._on_stopped(violation)

    def _record_violation(self, violation: LimitViolation) -> None:
        session = violation.session
        detail: dict[str, Any] = dict(violation.measurements)
        if violation.longest_blocked:
            waiters = (
                describe_session(s.user, s.database, s.application_name, s.query) for s in violation.longest_blocked
            )
            detail["longest_blocked"] = "; ".join(waiters)
        self._agent.event_log.record(
            "session.ended" if violation.should_terminate else "session.cancelled",
            self._agent.epoch,
            violation.rule,
            user=session.user,
            database=session.database,
            application=session.application_name,
            client=session.address,
            traffic_class=violation.traffic_class,
            statement=normalize_statement(session.query),
            waiting=violation.blocked_count,
            **detail,
        )
