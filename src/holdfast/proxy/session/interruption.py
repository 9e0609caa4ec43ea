"""The facts about the work on a lost server, from which `resend_rules` decides how `LossRecovery` proceeds."""

from __future__ import annotations

import re
import time
from dataclasses import dataclass, replace
from typing import Final

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.commit_settings import SKIPS_WAIT
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.endpoint.interrupted_commits import InterruptedCommit
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import StatementKind, Writes, classify_statement
from holdfast.proxy.protocol.connection_loss import (
    ADMIN_SHUTDOWN,
    ConnectionLoss,
    classify_connection_loss,
    is_rolled_back_by_termination,
)
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.protocol.replay_rules import IneligibleReason, ReplayPlan, plan_replay
from holdfast.proxy.protocol.requests import Portals
from holdfast.proxy.protocol.resend_rules import Action, Cause, Fact, decide
from holdfast.proxy.protocol.response_queue import PendingResponse
from holdfast.proxy.session.attempt import RunningWork
from holdfast.proxy.session.commit_tracking import may_have_untracked_effects, may_write_remotely
from holdfast.proxy.session.confirmation import describe_interrupted_commit
from holdfast.proxy.session.delivery import Delivery, Withholding
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.listen import list_fatal_pins
from holdfast.proxy.session.server_links import ServerLinks
from holdfast.proxy.session.survivable_errors import has_survivable_errors
from holdfast.proxy.session.work_facts import describe_batch, describe_session, is_blamed, is_declared_safe

_KEEPS_SNAPSHOT: Final = re.compile(rb"isolation\b(?! level read committed)|declare\b", re.IGNORECASE)


@dataclass(slots=True)
class Interruption:
    """The loss of a server connection, until its work has been sent again or the client has been told.

    `describe_loss` creates it. `LossRecovery` adds to its ``facts`` until `next_action` is a final one.
    """

    server: ServerConnection
    reason: str
    """A description of the loss, for the errors that the client receives."""
    server_error: m.ErrorReport | None
    """The fatal error that the server has sent, if any."""
    loss: ConnectionLoss
    pending: tuple[PendingResponse, ...]
    texts: dict[bytes, bytes]
    """The statements' SQL by name, with that of unanswered Parse messages, which the session forgets for a replay."""
    portals: Portals
    batch: bytes
    """The client's unanswered messages; empty if they cannot be sent again."""
    was_idle_in_transaction: bool
    is_truncated: bool
    """True if the client has received part of a message, so that no error can follow."""
    is_abort_final: bool
    """False if the transaction can take effect without a commit record in the WAL."""
    may_have_state: bool
    """True if the transaction may have changed session state that only the server could have reported."""
    lost_at_s: float
    """Unix time."""
    result: bytes = b""
    """The server's response to a write outside a block, as far as it has arrived. The client has seen none of it."""
    running: RunningWork | None = None
    report_wait_s: float = 0
    """The time for which the retry of a read waits for a crash report."""
    commit: InterruptedCommit | None = None
    cause: Cause = Cause.SERVER_LOST
    facts: Fact = Fact.NONE
    outcome: TransactionOutcome = TransactionOutcome.UNKNOWN
    """The result of `Action.RESOLVE_COMMIT`."""
    plan: ReplayPlan | IneligibleReason | None = None
    """None if replay does not apply."""
    shows_no_write: bool = False
    """True in a block whose texts and command tags show no sign of a write."""
    effect: Effect = Effect.UNKNOWN
    """The most that the transaction can have done, according to the new primary's catalog."""

    @property
    def has_only_read(self) -> bool:
        """True if neither the statements of the block nor the new primary's catalog show a possible write."""
        return self.shows_no_write and self.effect is Effect.READS

    @property
    def has_lost_work(self) -> bool:
        """True if a batch was unanswered or a transaction block was open."""
        return bool(self.loss.responses) or self.loss.status != m.IDLE

    @property
    def next_action(self) -> Action:
        """The action that `resend_rules` gives for the present facts."""
        return decide(self.cause, self.facts)

    @property
    def ineligible_reason(self) -> IneligibleReason | None:
        """The reason for which the table has refused a replay; None if there was nothing to replay."""
        if self.plan is None or self.outcome is TransactionOutcome.COMMITTED:
            return None
        if Fact.NOT_COMMITTED not in self.facts:
            return IneligibleReason.OUTCOME_UNKNOWN
        if Fact.SYNCHRONOUS not in self.facts:
            return IneligibleReason.DURABILITY
        if isinstance(self.plan, IneligibleReason):
            return self.plan
        if Fact.UNSUSPECTED not in self.facts:
            return IneligibleReason.SUSPECTED
        if Fact.NEW_PRIMARY not in self.facts:
            return IneligibleReason.NO_FAILOVER
        return IneligibleReason.LOCK if self.effect is Effect.LOCKS else IneligibleReason.CATALOG

    def cancel(self) -> None:
        """Record a cancel request. The outcome is still resolved, but nothing is sent again."""
        self.facts &= ~(Fact.UNANSWERED | Fact.RECORDED)
        if self.plan is not None:
            self.plan = IneligibleReason.CANCELED


def describe_loss(
    exchange: Exchange,
    links: ServerLinks,
    delivery: Delivery,
    server: ServerConnection,
    reason: str,
    server_error: m.ErrorReport | None,
    *,
    commit_unconfirmed: bool,
) -> Interruption:
    """Collect what is known of the work on ``server``, which is lost but still attached.

    ``server_error`` is the fatal error that it has sent, if any. For ``commit_unconfirmed``, see
    `classify_connection_loss`.
    """
    queue = exchange.queue
    routed = links.current.routed
    loss = classify_connection_loss(queue, commit_unconfirmed=commit_unconfirmed)
    is_abort_final = not may_have_untracked_effects(exchange, links)
    is_terminated = server_error is not None and server_error.sqlstate == ADMIN_SHUTDOWN
    result = exchange.replies.peek_result(delivery.peek(Withholding.UNCONFIRMED))
    is_rolled_back = is_terminated and is_abort_final and not result and is_rolled_back_by_termination(queue)
    if exchange.attempt.is_read_only and loss.responses:
        loss = replace(loss, is_outcome_unknown=True)  # that of the first attempt
    elif routed is not None or is_rolled_back:
        loss = replace(loss, is_outcome_unknown=False, token=None)
    interruption = Interruption(
        server,
        reason,
        server_error,
        loss,
        pending=tuple(queue.pending()),
        texts=dict(exchange.requests.texts),
        portals=dict(exchange.requests.portals),
        batch=exchange.attempt.sent or b"",
        was_idle_in_transaction=queue.is_between_statements and queue.status == m.IN_TRANSACTION,
        is_truncated=exchange.replies.inside_frame and not delivery.peek(Withholding.ROUTED_READ),
        is_abort_final=is_abort_final,
        may_have_state=bool(links.current.activity.summarize().rate(links.current.catalog.hazards)),
        lost_at_s=time.time(),
        result=result,
        commit=describe_interrupted_commit(exchange, server, loss),
        shows_no_write=queue.status == m.IN_TRANSACTION and queue.writes == Writes.NONE and not commit_unconfirmed,
    )
    if interruption.is_truncated:
        return interruption
    if interruption.pending:
        texts = frozenset(response.sql for response in interruption.pending if response.sql)
        interruption.running = RunningWork(server, texts)
    # A failover takes longer than a crash report, but a read that needs no primary has its next server at once.
    needs_primary = server.target.is_primary and links.endpoint.kind is EndpointKind.WRITE
    if server_error is None and not (server.backend_state.has_quit or needs_primary):
        interruption.report_wait_s = ProxyTimeouts.crash_report_wait_ms / 1000
    if routed is not None and routed.is_abandoned:
        interruption.cause = Cause.STANDBY_FAILED
    interruption.plan = _plan_replay(exchange, links, server, loss)
    pending_kinds = {classify_statement(response.sql) for response in interruption.pending if response.sql}
    is_known = {
        Fact.COMMITS_READS: interruption.shows_no_write and pending_kinds == {StatementKind.COMMIT},
        Fact.RESTORABLE: not list_fatal_pins(exchange, links),
        Fact.UNSUSPECTED: not _may_have_crashed(exchange, links, interruption.running),
        Fact.ACCIDENTAL: not is_terminated or has_survivable_errors(exchange, links),
        Fact.MAY_RESOLVE: loss.token is not None,
        Fact.NOT_COMMITTED: not loss.is_outcome_unknown,
        Fact.RECORDED: isinstance(interruption.plan, ReplayPlan),
        Fact.SYNCHRONOUS: _is_synchronous(exchange, links, server),
    }
    interruption.facts = describe_session(exchange, links) | Fact.MAY_PROBE | Fact.MAY_AWAIT
    for fact in filter(is_known.get, is_known):
        interruption.facts |= fact
    if not commit_unconfirmed:  # otherwise the batch has written, whatever its text
        interruption.facts |= describe_batch(exchange, links)
    return interruption


def plan_idle_replay(exchange: Exchange, links: ServerLinks) -> ReplayPlan | None:
    """Return the plan for an idle transaction that shows no write, if only the catalog could prevent its replay."""
    queue = exchange.queue
    server = links.server
    is_idle = queue.is_between_statements and queue.status == m.IN_TRANSACTION and not links.is_client_backlogged
    if server is None or not is_idle or queue.writes != Writes.NONE or not exchange.replies.is_between_messages:
        return None
    if list_fatal_pins(exchange, links) or not _is_synchronous(exchange, links, server):
        return None
    plan = _plan_replay(exchange, links, server, classify_connection_loss(queue))
    return plan if isinstance(plan, ReplayPlan) and _needs_no_snapshot(exchange, server, plan) else None


def _needs_no_snapshot(exchange: Exchange, server: ServerConnection, plan: ReplayPlan) -> bool:
    """Return whether the transaction is known to be READ COMMITTED and without a cursor. A replay has new snapshots."""
    if server.default_isolation != b"read committed" or exchange.requests.portals.keys() - {b""}:
        return False
    setting = exchange.state.settings.get("default_transaction_isolation", "committed")
    texts = (*(step.request for step in plan.exchanges), *exchange.requests.texts.values())
    is_suspended = any(response[0] == m.PORTAL_SUSPENDED for step in plan.exchanges for response in step.responses)
    return "committed" in setting.lower() and not (is_suspended or any(map(_KEEPS_SNAPSHOT.search, texts)))


def _may_have_crashed(exchange: Exchange, links: ServerLinks, running: RunningWork | None) -> bool:
    """Return whether the work may be the cause of the loss, and so could crash the next server as well."""
    if running is None:
        return False
    server = running.server
    earlier = exchange.attempt.earlier_loss
    # Other connections to the first lost node fail with it, whatever they are sent.
    if earlier is not None and (server.target.node != earlier.node or server.connected_at_s >= earlier.lost_at_s):
        return True
    if (_estimate_end_s(exchange, links, server) - exchange.sent_s) * 1000 > ProxyTimeouts.max_retryable_read_ms:
        return True
    return is_blamed(links, running)


def _estimate_end_s(exchange: Exchange, links: ServerLinks, server: ServerConnection) -> float:
    """Return the monotonic time until which the request can have run. A lost host's silence may last much longer."""
    if not server.target.is_primary:
        return time.monotonic()
    missed_sample_s = links.endpoint.commit_tracker.sampled_s + ProxyTimeouts.token_lsn_interval_ms / 1000
    return min(time.monotonic(), max(exchange.sent_s, missed_sample_s))


def _is_synchronous(exchange: Exchange, links: ServerLinks, server: ServerConnection) -> bool:
    routing = links.endpoint.routing
    committed = routing.primary_state.committed if routing.primary_state is not None else None
    if committed is None or committed.quorum.num_sync == 0:
        return False
    may_be_async = routing.policy.allows_async_commit or routing.is_policy_unreadable
    if committed.epoch != server.target.epoch and (may_be_async or server.target.is_remote):
        return False  # the quorum of the lost epoch is not known
    return not (exchange.requests.commit_flags | server.commit_flags) & SKIPS_WAIT


def _plan_replay(
    exchange: Exchange, links: ServerLinks, server: ServerConnection, loss: ConnectionLoss
) -> ReplayPlan | IneligibleReason | None:
    record = exchange.record
    queue = exchange.queue
    if record is None or not server.target.is_primary:
        return None
    has_savepoint = any(b"SAVEPOINT\0" in part for part in record.responses)
    # A session with survivable errors keeps a failed block without a replay.
    needs_replay = queue.status == m.IN_TRANSACTION or has_savepoint or not has_survivable_errors(exchange, links)
    can_continue = loss.status != m.IDLE and needs_replay
    if not (can_continue or any(response.needs_error for response in loss.responses)):
        return None
    if not queue.is_between_statements:
        record.add_response(b"", exchange.sent_s, _estimate_end_s(exchange, links, server))
    if record.discard_reason is not None:
        return record.discard_reason
    if exchange.state.pins or not record.requests:
        return IneligibleReason.SESSION_STATE
    if may_write_remotely(links):
        return IneligibleReason.STATEMENT
    if record.execution_s * 1000 > ProxyTimeouts.max_replay_execution_ms:
        return IneligibleReason.DURATION
    prepared, _ = exchange.state.get_previous_prepared()
    plan = plan_replay(
        b"".join(record.requests), b"".join(record.responses), prepared, is_committing=loss.token is not None
    )
    if isinstance(plan, ReplayPlan) and plan.code.effect is Effect.LOCKS and not is_declared_safe(links):
        return IneligibleReason.LOCK  # the client must learn at once that its lock is gone
    return plan
