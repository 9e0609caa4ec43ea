"""Agent service that analyzes expensive statements on the primary and records index suggestions."""

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Final, NamedTuple

import structlog

from holdfast.api.service import AgentContext
from holdfast.core.model.errors import PostgresError
from holdfast.core.sql.fingerprint import Fingerprint, fingerprint, has_proxy_mark
from holdfast.features.monitoring.advisor.queries import suggest_index
from holdfast.features.monitoring.advisor.slow_statements import (
    STATEMENTS_MAX,
    StoppedStatementTracker,
    SustainedLoadTracker,
)
from holdfast.features.monitoring.advisor.types import IndexProposal, SlowExecution
from holdfast.features.monitoring.workload.rules import LimitViolation
from holdfast.postgres.instance import Instance
from holdfast.system.clock import monotonic_ms

log = structlog.get_logger(__name__)

INDEX_ADVICE_TIMEOUT_MS = 60_000
"""Time for planning a statement to suggest an index, which takes several logins on a saturated server."""


MAX_PENDING_PLANS: Final = 20
"""Queue length. The oldest request is dropped on overflow."""

_TRIGGER_RULES: Final = ("limit.statement", "limit.cpu", "limit.blocking")
_SETTINGS: Final = {"statement_timeout": "15s"}
"""On a saturated server, even a catalog query can take seconds."""


class _PlanRequest(NamedTuple):
    """Queued statement. Its text, which includes constants, is kept only until it has been planned."""

    fingerprint: Fingerprint
    user: str
    database: str
    text: str
    cancel_count: int
    """0 for a statement that has caused sustained load."""


class IndexAdvisor:
    """Background analysis of one statement at a time."""

    def __init__(self, agent: AgentContext, instance: Instance) -> None:
        self._agent = agent
        self._instance = instance
        self._offenders = StoppedStatementTracker()
        self._load = SustainedLoadTracker()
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

    def on_sample(self, rows: Iterable[SlowExecution]) -> None:
        """Queue the statements that cause sustained load, given a sample of the activity history. Does not block."""
        if not self._agent.serves_writes() or self._agent.policy.paused:
            return
        for row in rows:
            if self._load.record_sample((row.database, row.user, row.normalized), row.query_start, monotonic_ms()):
                statement = fingerprint(row.query.encode(errors="replace"))
                self._pending.append(_PlanRequest(statement, row.user, row.database, row.query, cancel_count=0))
                self._has_pending.set()

    async def run(self) -> None:
        while True:
            await self._has_pending.wait()
            self._has_pending.clear()
            while self._pending:
                await self._analyze(self._pending.popleft())

    async def _analyze(self, request: _PlanRequest) -> None:
        if has_proxy_mark(request.text):
            return
        try:
            async with asyncio.timeout(INDEX_ADVICE_TIMEOUT_MS / 1000):
                proposal = await suggest_index(self._instance, request.database, request.user, request.text, _SETTINGS)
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
        is_known = (
            previous is not None
            and previous.display_name == proposal.display_name
            and previous.is_verified == proposal.is_verified
        )
        # Sustained load is recorded each time, because an incident report considers only recent events.
        if not is_known or not request.cancel_count:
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
