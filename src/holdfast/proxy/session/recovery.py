"""Recovery of a session from the loss of its server, as the table in `resend_rules` directs."""

from __future__ import annotations

import time
from dataclasses import dataclass, replace
from typing import Protocol

import structlog

from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.session_effects import PinReason
from holdfast.proxy.endpoint.replay_tracker import ReplayResult
from holdfast.proxy.errors import build_loss_error, build_loss_response
from holdfast.proxy.protocol.commit_tracking import build_committed_response
from holdfast.proxy.protocol.prerequisites import read_first_executed
from holdfast.proxy.protocol.rejected_batch import RejectedBatch
from holdfast.proxy.protocol.replay_rules import IneligibleReason, ends_lost_transaction
from holdfast.proxy.protocol.request_timer import HELD, RequestTimer
from holdfast.proxy.protocol.resend_rules import Action, Fact
from holdfast.proxy.protocol.response_queue import ResponseState
from holdfast.proxy.session.client_connection import ClientConnection
from holdfast.proxy.session.commit_tracking import apply_synthesized
from holdfast.proxy.session.decisions import Restart
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.fatal_errors import find_fatal_error
from holdfast.proxy.session.permits import Permits
from holdfast.proxy.session.phase import Phase
from holdfast.proxy.session.restart import EMPTY_TRANSACTION, Interruption
from holdfast.proxy.session.server_links import ServerLinks
from holdfast.proxy.session.transaction_replay import ReplayHost, TransactionReplay

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Replayed:
    """The transaction continues on the new primary."""

    unsent: bytes
    """The client's input that the session has yet to process."""


@dataclass(frozen=True, slots=True)
class DeferredLoss:
    """The transaction cannot continue, but its client receives an error only if it tries to."""

    reason: str
    substitute: Restart | None
    """The transaction that a COMMIT may end instead; None if only a ROLLBACK may succeed."""


@dataclass(frozen=True, slots=True)
class LossReport:
    """The outcome of work that is not sent again, as the client must learn it."""

    interruption: Interruption
    response: bytes
    """The answer to the unanswered batches; empty if there are none, or if `fatal_error` answers them."""
    fatal_error: m.ErrorReport | None = None
    is_survivable_error: bool = False
    """True if work has failed and the session continues."""
    open_batch: RejectedBatch | None = None
    """The failed batch whose Sync the client has yet to send."""


RecoveryResult = Restart | Replayed | DeferredLoss | LossReport | None
"""None if the session has ended meanwhile."""


class RecoveryHost(ReplayHost, Protocol):
    """A session, with the operations that a recovery needs. `Session` describes them."""

    @property
    def phase(self) -> Phase: ...

    @property
    def client(self) -> ClientConnection: ...

    @property
    def timer(self) -> RequestTimer: ...

    def wait_for_facts(self, recovery: LossRecovery) -> None: ...

    def rewind(self, status: int, prepared: dict[bytes, bytes], shapes: dict[bytes, bytes]) -> None: ...

    def end_recovery(self, result: RecoveryResult) -> None: ...


class LossRecovery:
    """One recovery, which exists from the detachment of the lost server until it calls `end_recovery`."""

    __slots__ = ("_exchange", "_interruption", "_links", "_permits", "_session", "replay")

    def __init__(
        self,
        session: RecoveryHost,
        exchange: Exchange,
        links: ServerLinks,
        permits: Permits,
        interruption: Interruption,
    ) -> None:
        self._session = session
        self._exchange = exchange
        self._links = links
        self._permits = permits
        self._interruption = interruption
        self.replay: TransactionReplay | None = None

    @property
    def unresolved(self) -> Interruption | None:
        """The loss, until a replay has begun and its transaction is known not to have committed."""
        is_resolved = self.replay is not None and Fact.NOT_COMMITTED in self._interruption.facts
        return None if is_resolved else self._interruption

    @property
    def has_failed(self) -> bool:
        """True between the failure of a replay and its end, when no further message may be sent."""
        return self.replay is not None and self.replay.failure is not None

    def advance(self) -> None:
        """Carry out the action that the resend table gives for what is known now."""
        interruption = self._interruption
        action = interruption.next_action
        if action in (Action.RESEND, Action.RESEND_READ_ONLY):
            self._links.endpoint.counters.reads_retried += action is Action.RESEND_READ_ONLY
            self._exchange.state.on_connection_lost()
            self._session.end_recovery(interruption.build_restart())
        elif action in (Action.PROBE_SERVER, Action.RESOLVE_COMMIT):
            self._session.wait_for_facts(self)
        elif action is Action.AWAIT_PRIMARY:
            self.replay = TransactionReplay(
                self._session, self._exchange, self._links, interruption, self._exchange.parser.take(), self._end_replay
            )
            self._session.rewind(m.IDLE, *self._exchange.state.get_previous_prepared())
            if self._exchange.record is not None:
                self._exchange.record.discard(IneligibleReason.ALREADY_REPLAYED)
        else:
            if (reason := interruption.ineligible_reason) is not None:
                self._count_replay(reason)
            self._session.end_recovery(self._apply_outcome())

    async def establish_facts(self) -> None:
        """Look up the outcome of the commit, or else find out whether the server is still running."""
        if Fact.MAY_RESOLVE in self._interruption.facts:
            await self._interruption.resolve_commit(self._links)
        else:
            await self._interruption.probe_server(self._links)

    def abandon(self) -> None:
        """Stop, because the session has ended."""
        if self.replay is None:
            self._record_response(ClientResponse.DISCONNECTED)
            self._session.end_recovery(None)
        else:
            self.replay.interrupt()

    def _end_replay(self, replay: TransactionReplay) -> None:
        """End the recovery. After a failure, the session is in the state that it would have without a replay."""
        if self._session.phase is not Phase.CLOSED:
            # The failure may have taken the client too, whose transaction could hold locks on the new primary.
            self._session.client.abort_if_lost()
            if self._try_defer_loss(replay):
                return
        self._count_replay(replay.failure or ReplayResult.REPLAYED)
        if self._session.phase is Phase.CLOSED:
            self._record_response(ClientResponse.ROLLED_BACK_OR_REPLAYED)
            self._session.end_recovery(None)
        elif replay.failure is None:
            self._record_response(ClientResponse.REPLAYED)
            self._session.end_recovery(Replayed(replay.unsent + replay.held_input))
        else:
            self._session.rewind(self._interruption.loss.status, *replay.prepared_at_loss)
            self._exchange.parser.take()
            self._exchange.parser.append(replay.held_input)
            self._session.timer.enter(HELD, time.monotonic())  # the error is the service's, whatever its SQLSTATE
            self._session.end_recovery(self._apply_outcome())

    def _try_defer_loss(self, replay: TransactionReplay) -> bool:
        """Keep the session after a mismatch, if its client ends the transaction next, or may yet do so.

        Different results do not matter to a ROLLBACK, nor to the COMMIT of a transaction that has only read.
        """
        interruption = self._interruption
        if replay.failure is not ReplayResult.MISMATCHED or replay.plan.has_partial_batch or self._exchange.state.pins:
            return False
        may_commit = interruption.has_only_read
        upcoming = replay.unsent + replay.held_input
        is_ending = ends_lost_transaction(read_first_executed(upcoming, 0, interruption.texts), may_commit=may_commit)
        if not (is_ending or interruption.was_idle_in_transaction):
            return False
        self._session.rewind(m.IN_TRANSACTION if may_commit else m.IN_FAILED_TRANSACTION, *replay.prepared_at_loss)
        self._exchange.parser.take()
        self._exchange.parser.append(upcoming)
        self._count_replay(ReplayResult.REPLAYED if is_ending else ReplayResult.MISMATCHED)
        if not is_ending:
            self._record_loss()
        self._session.end_recovery(DeferredLoss(interruption.reason, EMPTY_TRANSACTION if may_commit else None))
        return True

    def _count_replay(self, result: ReplayResult | IneligibleReason) -> None:
        self._links.endpoint.replays.results[result] += 1
        if result is not ReplayResult.REPLAYED:
            login = self._links.login
            log.info("transaction.not_replayed", reason=result.value, user=login.user, database=login.database)

    def _apply_outcome(self) -> LossReport:
        """Bring the session's state in line with what has become of its work, if it had any."""
        interruption = self._interruption
        success_response = None
        if interruption.outcome is TransactionOutcome.COMMITTED:
            success_response = self._apply_commit()
        else:
            self._record_loss()
        self._exchange.state.on_connection_lost()
        is_hidden = success_response is not None
        error = find_fatal_error(self._exchange, self._links, interruption, is_hidden=is_hidden)
        is_ending = interruption.is_truncated or error is not None
        if interruption.has_lost_work and not (is_hidden or is_ending):
            return self._fail_lost_batches()
        return LossReport(interruption, success_response or b"", error)

    def _apply_commit(self) -> bytes | None:
        """Record the commit, and return the response that the server would have sent, if that is known."""
        pending = self._interruption.pending
        response = build_committed_response(pending)
        if response is not None:
            apply_synthesized(self._exchange, pending)
            self._links.endpoint.replays.confirmed_commits += 1
        self._exchange.state.on_ready(m.IDLE, failed=False)
        if self._interruption.may_have_state:
            self._exchange.state.pin(PinReason.UNVERIFIED)
        return response

    def _record_response(self, response: ClientResponse) -> None:
        if (commit := self._interruption.commit) is not None:
            self._links.endpoint.interrupted_commits.add(commit, response)

    def _record_loss(self) -> None:
        interruption = self._interruption
        loss = interruption.loss
        if interruption.outcome is not TransactionOutcome.UNKNOWN:
            loss = replace(loss, is_outcome_unknown=False)
        self._record_response(ClientResponse.OUTCOME_UNKNOWN if loss.is_outcome_unknown else ClientResponse.ROLLED_BACK)
        self._links.endpoint.record_server_loss(
            self._session.client.build_identity(self._links.login),
            self._permits.admission.traffic_class,
            interruption.server.target,
            loss,
            idle_in_transaction=interruption.was_idle_in_transaction,
        )

    def _fail_lost_batches(self) -> LossReport:
        """Answer the lost batches with errors, and leave the session as PostgreSQL would after those."""
        interruption = self._interruption
        loss = interruption.loss
        open_batch = None
        if loss.awaits_sync:
            report = build_loss_error(loss, interruption.reason, interruption.outcome)
            open_batch = RejectedBatch(report, loss.status, interruption.texts, interruption.portals)
        if any(response.state is ResponseState.PARSE and response.name == b"" for response in interruption.pending):
            self._exchange.state.remove_prepared(b"")  # a later Bind must not run the previous text
        self._links.replace_prepared(self._exchange.state.prepared, self._exchange.state.shapes)
        self._exchange.attempt.end()
        errors = build_loss_response(loss, interruption.reason, interruption.outcome)
        return LossReport(interruption, errors, is_survivable_error=True, open_batch=open_batch)
