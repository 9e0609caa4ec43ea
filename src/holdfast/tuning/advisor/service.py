"""The primary's agent looks at the plan of what it has to stop again and again, and names the index that is missing."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

import structlog

from holdfast.config.timeouts import Timeouts
from holdfast.dcs.event_log import EventLog
from holdfast.model.errors import PostgresError
from holdfast.sql.fingerprint import Fingerprint, fingerprint
from holdfast.system.clock import monotonic_ms
from holdfast.tuning.advisor.slow_statements import STATEMENTS_MAX, StoppedStatementTracker
from holdfast.tuning.advisor.types import IndexProposal
from holdfast.tuning.workload.rules import LimitViolation

log = structlog.get_logger(__name__)

MAX_PENDING_PLANS: Final = 20
"""Plans to be looked at; of more the oldest are left out."""

_TRIGGER_RULES: Final = ("limit.statement", "limit.cpu", "limit.blocking")


class IndexPlanner(Protocol):
    """`holdfast.postgres.server.Server` says what the call does and raises."""

    async def suggest_index(self, database: str, user: str, text: str) -> IndexProposal | None: ...  # noqa: D102


class _PlanRequest(NamedTuple):
    """A plan to be looked at. The text, with its values, is kept here only until then."""

    fingerprint: Fingerprint
    user: str
    database: str
    text: str
    cancel_count: int


class IndexAdvisor:
    """Looks at one plan at a time, beside everything else."""

    def __init__(
        self,
        server: IndexPlanner,
        event_log: EventLog,
        timeouts: Timeouts,
        serves_writes: Callable[[], bool],
        epoch: Callable[[], int],
    ) -> None:
        """``serves``: as the primary. A standby makes no plan: it takes a function, and that is a write."""
        self._server = server
        self._event_log = event_log
        self._timeouts = timeouts
        self._serves_writes = serves_writes
        self._epoch = epoch
        self._offenders = StoppedStatementTracker()
        self._pending: deque[_PlanRequest] = deque(maxlen=MAX_PENDING_PLANS)
        self._has_pending = asyncio.Event()
        self._last_proposals: dict[str, IndexProposal] = {}
        """What was last said of each fingerprint."""

    def on_statement_stopped(self, violation: LimitViolation) -> None:
        """Something was stopped; returns at once."""
        session = violation.session
        if violation.rule not in _TRIGGER_RULES or not session.is_active or not self._serves_writes():
            return
        statement = fingerprint(session.query.encode(errors="replace"))
        cancel_count = self._offenders.record_stop(statement.id, monotonic_ms())
        if cancel_count is not None:
            self._pending.append(_PlanRequest(statement, session.user, session.database, session.query, cancel_count))
            self._has_pending.set()

    async def run(self) -> None:
        """Look, for ever."""
        while True:
            await self._has_pending.wait()
            self._has_pending.clear()
            while self._pending:
                await self._analyze(self._pending.popleft())

    async def _analyze(self, request: _PlanRequest) -> None:
        try:
            async with asyncio.timeout(self._timeouts.index_advice_timeout_ms / 1000):
                proposal = await self._server.suggest_index(request.database, request.user, request.text)
        except (PostgresError, TimeoutError) as error:
            log.info("index.unknown", statement_id=request.fingerprint.id, reason=str(error) or "it took too long")
            return
        except (ValueError, LookupError, TypeError, RecursionError) as error:
            # Whatever a client may send must not end the agent. What the error says may quote it.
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
        self._event_log.record(
            "index.suggested",
            self._epoch(),
            statement_id=request.fingerprint.id,
            statement=request.fingerprint.text,
            user=request.user,
            database=request.database,
            stopped=request.cancel_count,
            index=proposal.display_name,
            gain=round(proposal.cost_ratio),
            how="as the planner says" if proposal.is_verified else "estimated, not verified",
            proposal=proposal.to_detail(),
        )
