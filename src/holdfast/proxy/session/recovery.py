"""Recovery of a session from the loss of its server, as the table in `resend_rules` directs.

`Session` detaches the server, describes the loss as an `Interruption`, and calls `LossRecovery.advance`. That either
establishes more facts and is called again, or ends in one of these ways:

- A read is sent again (`restart`), or the transaction is replayed on the new primary (`transaction_replay`).
- The commit is found in the WAL, and the client receives the response that the server would have sent, if it is known.
- The client receives an error that states the outcome (`fatal_errors`).
- Nothing was in progress, and the next statement simply acquires another connection.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from typing import Protocol

import structlog

from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.session_effects import PinReason
from holdfast.proxy.endpoint.replay_tracker import ReplayResult
from holdfast.proxy.errors import build_loss_error, build_loss_response, build_transaction_lost_error
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.protocol.commit_tracking import build_committed_response
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.protocol.inspection import mark_own
from holdfast.proxy.protocol.prerequisites import read_first_executed
from holdfast.proxy.protocol.rejected_batch import RejectedBatch
from holdfast.proxy.protocol.replay_rules import IneligibleReason, ReplayPlan, ends_lost_transaction
from holdfast.proxy.protocol.request import EXECUTING_MESSAGES, Request
from holdfast.proxy.protocol.request_timer import HELD, RequestTimer
from holdfast.proxy.protocol.resend_rules import REPEATABLE, Action, Fact
from holdfast.proxy.protocol.response_queue import ResponseState
from holdfast.proxy.session.client_connection import ClientConnection
from holdfast.proxy.session.commit_tracking import apply_synthesized
from holdfast.proxy.session.decisions import Reject, Restart
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.fatal_errors import find_fatal_error
from holdfast.proxy.session.interruption import Interruption
from holdfast.proxy.session.permits import Permits
from holdfast.proxy.session.restart import EMPTY_TRANSACTION, plan_retry
from holdfast.proxy.session.server_links import ServerLinks
from holdfast.proxy.session.transaction_replay import ReplayHost, TransactionReplay
from holdfast.proxy.session.work_facts import describe_repetition

log = structlog.get_logger(__name__)


class RecoveryHost(ReplayHost, Protocol):
    """The members of `Session` by which a recovery stops and continues the input."""

    client: ClientConnection
    timer: RequestTimer

    @property
    def is_closed(self) -> bool: ...

    def wait_for_facts(self, recovery: LossRecovery) -> None: ...

    def rewind(self, status: int, prepared: dict[bytes, bytes], shapes: dict[bytes, bytes]) -> None: ...

    def resend(self, restart: Restart) -> None: ...

    def discard_batch(self, batch: RejectedBatch) -> None: ...

    def end_at_next_message(self, error: m.ErrorReport) -> None: ...

    def terminate(self, report: m.ErrorReport | None) -> None: ...

    def on_client_lost(self) -> None: ...

    def forget_recovery(self) -> None: ...


class LossRecovery:
    """Everything that follows the detachment of a lost server, until the loss is hidden or the client has been told.

    ``unreported_reason`` is that of the previous recovery, if the client has not learned of it yet.
    """

    __slots__ = (
        "_exchange",
        "_interruption",
        "_links",
        "_permits",
        "_session",
        "is_running",
        "replay",
        "unreported_reason",
    )

    def __init__(
        self,
        session: RecoveryHost,
        exchange: Exchange,
        links: ServerLinks,
        permits: Permits,
        interruption: Interruption,
        unreported_reason: str | None,
    ) -> None:
        self._session = session
        self._exchange = exchange
        self._links = links
        self._permits = permits
        self._interruption = interruption
        self.is_running = True
        """False once the session processes its client's input again."""
        self.replay: TransactionReplay | None = None
        self.unreported_reason = unreported_reason
        """The reason for which an idle transaction was lost, until the client has been told."""

    @property
    def unresolved(self) -> Interruption | None:
        """The loss whose outcome is still being determined, or None.

        It counts as determined once a replay has begun and the transaction is known not to have committed.
        """
        is_resolved = self.replay is not None and Fact.NOT_COMMITTED in self._interruption.facts
        return self._interruption if self.is_running and not is_resolved else None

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
            self._end()
            self._session.resend(plan_retry(interruption))
        elif action in (Action.PROBE_SERVER, Action.RESOLVE_COMMIT):
            self._session.wait_for_facts(self)
        elif action is Action.AWAIT_PRIMARY:
            self.replay = TransactionReplay(
                self._session, self._exchange, self._links, interruption, self._await_primary, self._end_replay
            )
            self._session.rewind(m.IDLE, *self._exchange.state.get_previous_prepared())
            may_replay_again = interruption.was_idle_in_transaction and interruption.shows_no_write
            if self._exchange.record is not None and not may_replay_again:
                self._exchange.record.discard(IneligibleReason.ALREADY_REPLAYED)
        else:
            if (reason := interruption.ineligible_reason) is not None:
                self._count_replay(reason)
            self._report_outcome()

    async def establish_facts(self) -> None:
        """Look up the outcome of the commit, or else find out whether the server is still running."""
        interruption = self._interruption
        if Fact.MAY_RESOLVE in interruption.facts:
            await self._resolve_commit()
            return
        if not await self._is_server_running():
            interruption.facts |= Fact.ACCIDENTAL
        interruption.facts &= ~Fact.MAY_PROBE

    async def _resolve_commit(self) -> None:
        interruption = self._interruption
        assert interruption.loss.token is not None
        endpoint = self._links.endpoint
        timeout_ms = endpoint.settings.timeouts.hold_timeout_ms
        early_login = asyncio.create_task(endpoint.log_in_early(self._links, self._read_effects_early))
        try:
            outcome = await endpoint.commit_tracker.resolve_outcome(interruption.loss.token, timeout_ms)
        finally:
            early_login.cancel()
            if not self.is_running:  # the session may have ended before that task began
                endpoint.discard_early_login(self._links)
        interruption.facts &= ~Fact.MAY_RESOLVE
        if outcome is TransactionOutcome.COMMITTED:
            interruption.outcome = outcome
        elif outcome is TransactionOutcome.ABORTED and interruption.is_abort_final:
            interruption.outcome = outcome
            interruption.facts |= Fact.NOT_COMMITTED

    async def _read_effects_early(self, server: ServerConnection) -> None:
        """Read the catalog for a replay while the candidate waits for its standbys and for the read leases.

        Only after the end of its recovery does it have every definition that the lost transaction can have used.
        """
        endpoint = self._links.endpoint
        plan = self._interruption.plan
        while isinstance(plan, ReplayPlan) and endpoint.routing.get_candidate() is not None:
            version = endpoint.routing.version
            if await server.query(mark_own("SHOW in_hot_standby")) == [[b"off"]]:
                await endpoint.replays.effects.rate(server, plan.code, self._interruption.lost_at_s)
                return
            if endpoint.routing.version == version:  # the candidate's node record changes with its role
                await endpoint.routing.wait_changed()

    async def _await_primary(self) -> ServerConnection | None:
        """Return a connection to the primary of another epoch, if there is one.

        Raises `HoldFailedError`, `ServerRefusedError` or `ServerUnavailableError`.
        """
        interruption = self._interruption
        endpoint = self._links.endpoint
        interruption.facts &= ~Fact.MAY_AWAIT
        is_planned = interruption.server.is_released_for_switchover  # the switchover may also be aborted
        if not is_planned and await self._is_server_running():
            return None
        lost_target = interruption.server.target
        lost_at_s = interruption.lost_at_s
        while (server := await endpoint.acquire(self._links)).target.epoch == lost_target.epoch and not is_planned:
            server.close()
            if server.connected_at_s > lost_at_s:  # an older, pooled connection may be about to fail as well
                return None
        interruption.facts |= Fact.NEW_PRIMARY
        if endpoint.routing.may_have_lost_commits(lost_target, server.target):
            interruption.facts &= ~Fact.SYNCHRONOUS
        elif isinstance(interruption.plan, ReplayPlan):
            interruption.effect = await endpoint.replays.effects.rate(server, interruption.plan.code, lost_at_s)
        interruption.facts &= ~REPEATABLE
        interruption.facts |= describe_repetition(
            self._links, interruption.running, interruption.effect, permitted=Effect.WRITES
        )
        if interruption.has_only_read:
            interruption.facts |= Fact.NOT_COMMITTED
        return server

    async def _is_server_running(self) -> bool:
        """Try a login. The server's error does not tell: a shutdown and pg_terminate_backend() both send 57P01."""
        endpoint = self._links.endpoint
        probe: ServerConnection | None
        try:
            if Fact.ROUTED in self._interruption.facts:
                probe = await endpoint.replicas.connect(self._interruption.server.target, self._links.login.parameters)
            else:
                probe = await endpoint.connect(self._interruption.server.target, self._links)
        except ServerRefusedError:
            return True
        except ServerUnavailableError:
            return False
        if probe is not None:
            probe.close()
        return probe is not None

    def abandon(self) -> None:
        """Stop, because the session has ended."""
        if self.replay is not None:
            self.replay.interrupt()
        elif self.is_running:
            self._record_response(ClientResponse.DISCONNECTED)
            self._end()

    def _end(self) -> None:
        self.is_running = False
        self.replay = None
        self._links.endpoint.discard_early_login(self._links)
        if self.unreported_reason is None:
            self._session.forget_recovery()

    def mark_reported(self) -> None:
        """Record that the client has received an error for its lost transaction, or has ended that itself."""
        self.unreported_reason = None
        if not self.is_running:
            self._session.forget_recovery()

    def report_lost_transaction(self, request: Request, reason: str) -> Reject | None:
        """Report the loss of an idle transaction, unless the message is part of a ROLLBACK.

        The loss stays unreported until the ROLLBACK runs, because the client may only prepare it, and a COMMIT would
        then roll back without an error. A COMMIT may end the substitute for a block that has only read.
        """
        sql = request.sql
        if request.kind == m.DESCRIBE:
            sql = self._exchange.requests.get_described_sql(request.buffer, request.start)
        is_end = ends_lost_transaction(sql or b"", may_commit=self._exchange.queue.status == m.IN_TRANSACTION)
        if not (is_end or request.kind == m.CLOSE or self._exchange.queue.is_skipping):
            return Reject(build_transaction_lost_error(reason))
        if request.kind in EXECUTING_MESSAGES:
            self.mark_reported()
        return None

    def _end_replay(self, replay: TransactionReplay) -> None:
        """End the recovery. After a failure, the session is in the state that it would have without a replay."""
        if not self._session.is_closed:
            # The failure may have taken the client too, whose transaction could hold locks on the new primary.
            self._session.client.abort_if_lost()
            if self._try_defer_loss(replay):
                return
        self._count_replay(replay.failure or ReplayResult.REPLAYED)
        if self._session.is_closed:
            self._record_response(ClientResponse.ROLLED_BACK_OR_REPLAYED)
            self._end()
        elif replay.failure is None:
            self._record_response(ClientResponse.REPLAYED)
            self._end()
            self._exchange.parser.append(replay.unsent + replay.held_input)
            asyncio.get_running_loop().call_soon(self._session.resume_input)  # a response may be half processed
        else:
            self._undo_replay(replay, self._interruption.loss.status, replay.held_input)
            self._session.timer.enter(HELD, time.monotonic())  # the error is the service's, whatever its SQLSTATE
            self._report_outcome()

    def _undo_replay(self, replay: TransactionReplay, status: int, client_input: bytes) -> None:
        self._session.rewind(status, *replay.prepared_at_loss)
        self._exchange.parser.take()
        self._exchange.parser.append(client_input)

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
        self._undo_replay(replay, m.IN_TRANSACTION if may_commit else m.IN_FAILED_TRANSACTION, upcoming)
        self._count_replay(ReplayResult.REPLAYED if is_ending else ReplayResult.MISMATCHED)
        if not is_ending:
            self._record_loss()
        self.unreported_reason = interruption.reason
        self._end()
        if may_commit:
            self._session.resend(EMPTY_TRANSACTION)
        else:
            self._session.resume_input()
        return True

    def _count_replay(self, result: ReplayResult | IneligibleReason) -> None:
        self._links.endpoint.replays.results[result] += 1
        if result is not ReplayResult.REPLAYED:
            login = self._links.login
            log.info("transaction.not_replayed", reason=result.value, user=login.user, database=login.database)

    def _report_outcome(self) -> None:
        """Bring the session's state in line with what has become of its work, if it had any, and tell the client."""
        interruption = self._interruption
        response = None
        if interruption.outcome is TransactionOutcome.COMMITTED:
            response = self._apply_commit()
        else:
            self._record_loss()
        self._exchange.state.on_connection_lost()
        is_hidden = response is not None
        error = find_fatal_error(self._exchange, self._links, interruption, is_hidden=is_hidden)
        is_ending = interruption.is_truncated or error is not None
        if interruption.has_lost_work and not (is_hidden or is_ending):
            response = self._fail_lost_batches()
        self._end()
        if response:
            self._session.client.write(response)
        if interruption.is_truncated:
            log.warning("client.aborted", reason="the server was lost in the middle of a partly forwarded message")
            self._session.on_client_lost()
            self._session.client.abort()
        elif error is not None and interruption.was_idle_in_transaction:
            # libpq treats an error that it reads together with the previous response as a notice. The client's COMMIT
            # would then fail without an SQLSTATE, as if its outcome were unknown.
            self._session.end_at_next_message(error)
        elif error is not None:
            self._session.terminate(error)
        self._session.resume_input()

    def _apply_commit(self) -> bytes | None:
        """Record the commit, and return the response that the server would have sent, if that is known."""
        output, pending = self._exchange.replies.release_result(self._interruption.result, self._interruption.pending)
        response = build_committed_response(pending)
        if response is not None:
            response = output + response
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

    def _fail_lost_batches(self) -> bytes:
        """Return the errors that answer the lost batches, and leave the session as PostgreSQL would after those."""
        interruption = self._interruption
        loss = interruption.loss
        if loss.awaits_sync:
            report = build_loss_error(loss, interruption.reason, interruption.outcome)
            self._session.discard_batch(RejectedBatch(report, loss.status, interruption.texts, interruption.portals))
        if any(response.state is ResponseState.PARSE and response.name == b"" for response in interruption.pending):
            self._exchange.state.remove_prepared(b"")  # a later Bind must not run the previous text
        self._links.replace_prepared(self._exchange.state.prepared, self._exchange.state.shapes)
        self._exchange.attempt.end()
        if interruption.was_idle_in_transaction:
            self.unreported_reason = interruption.reason
        elif loss.responses:  # otherwise an earlier loss may still be unreported
            self.unreported_reason = None
        return build_loss_response(loss, interruption.reason, interruption.outcome)
