"""Agent service that analyzes repeatedly stopped statements on the primary and records index suggestions."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final, NamedTuple

import structlog

from holdfast.api.service import AgentContext
from holdfast.core.model.errors import PostgresError
from holdfast.core.sql.fingerprint import Fingerprint, fingerprint
from holdfast.health.tuning.advisor.queries import suggest_index
from holdfast.health.tuning.advisor.slow_statements import STATEMENTS_MAX, StoppedStatementTracker
from holdfast.health.tuning.advisor.types import IndexProposal
from holdfast.health.tuning.workload.rules import LimitViolation
from holdfast.postgres.instance import Instance
from holdfast.system.clock import monotonic_ms

log = structlog.get_logger(__name__)

MAX_PENDING_PLANS: Final = 20
"""Queue length. The oldest request is dropped on overflow."""

_TRIGGER_RULES: Final = ("limit.statement", "limit.cpu", "limit.blocking")


class _PlanRequest(NamedTuple):
    """Queued statement. Its text, which includes constants, is kept only until it has been planned."""

    fingerprint: Fingerprint
    user: str
    database: str
    text: str
    cancel_count: int


class IndexAdvisor:
    """Background analysis of one statement at a time."""

    def __init__(self, agent: AgentContext, instance: Instance) -> None:
        self._agent = agent
        self._instance = instance
        self._timeouts = agent.settings.timeouts
        self._offenders = StoppedStatementTracker()
        self._pending: deque[_PlanRequest] = deque(maxlen=MAX_PENDING_PLANS)
        self._has_pending = asyncio.Event()
        self._last_proposals: dict[str, IndexProposal] = {}
        """Last recorded proposal for each fingerprint."""

    def on_statement_stopped(self, violation: LimitViolation) -> None:
        """Queue the statement for analysis if it has been stopped often enough. Does not block."""
        session = violation.session
        # Planning creates a role, which a standby cannot do.
        if violation.rule not in _TRIGGER_RULES or not session.is_active or not self._agent.serves_writes():
            return
        statement = fingerprint(session.query.encode(errors="replace"))
        if (cancel_count := self._offenders.record_stop(statement.id, monotonic_ms())) is not None:
            self._pending.append(_PlanRequest(statement, session.user, session.database, session.query, cancel_count))
            self._has_pending.set()

    async def run(self) -> None:
        while True:
            await self._has_pending.wait()
            self._has_pending.clear()
            while self._pending:
                await self._analyze(self._pending.popleft())

    async def _analyze(self, request: _PlanRequest) -> None:
        try:
            async with asyncio.timeout(self._timeouts.index_advice_timeout_ms / 1000):
                proposal = await suggest_index(self._instance, request.database, request.user, request.text)
        except (PostgresError, TimeoutError) as error:
            log.info("index.unknown", statement_id=request.fingerprint.id, reason=str(error) or "timeout")
            return
        except (ValueError, LookupError, TypeError, RecursionError) as error:
            # Client input must not crash the agent. Log only the type, because the message may quote the statement.
            log.error("index.unreadable", statement_id=request.fingerprint.id, error=type(error).__name__)
            return
        if proposal is None:
            log.info("index.none", statement_id=request.fingerprint.id)
            return
        previous = self._last_proposals.get(request.fingerprint.id)
        if previous is None or (previous.display_name, previous.is_verified) != (
            proposal.display_name,
            proposal.is_verified,
        ):
            self._last_proposals[request.fingerprint.id] = proposal
            if len(self._last_proposals) > STATEMENTS_MAX:
                del self._last_proposals[next(iter(self._last_proposals))]
            self._record_proposal(request, proposal)

    def _record_proposal(self, request: _PlanRequest, proposal: IndexProposal) -> None:
        self._agent.event_log.record(
            "index.suggested",
            self._agent.epoch,
            statement_id=request.fingerprint.id,
            statement=request.fingerprint.text,
            user=request.user,
            database=request.database,
            stopped=request.cancel_count,
            index=proposal.display_name,
            gain=round(proposal.cost_ratio),
            how="verified by the planner" if proposal.is_verified else "estimated, not verified",
            proposal=proposal.to_detail(),
        )
