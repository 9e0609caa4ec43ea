"""The ways to send a session's work again, where `resend_rules` allows it."""

from __future__ import annotations

import time
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.proxy.errors import build_outcome_unknown_error
from holdfast.proxy.protocol.fast_batch import iter_messages
from holdfast.proxy.protocol.resend_rules import Action, Cause, Fact, decide
from holdfast.proxy.session.attempt import EarlierLoss, PendingCheck
from holdfast.proxy.session.decisions import Restart
from holdfast.proxy.session.delivery import Delivery, Withholding
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.interruption import Interruption
from holdfast.proxy.session.server_links import ServerLinks
from holdfast.proxy.session.work_facts import describe_batch, describe_session

EMPTY_TRANSACTION: Final = Restart((b"BEGIN READ ONLY",))
"""The substitute for a transaction that has only read, and that can only end."""


def plan_move(exchange: Exchange, links: ServerLinks, *, ends_next: bool = False) -> Restart | None:
    """Return the way to continue on another connection before the next statement, or None if the session cannot.

    ``ends_next`` tells whether that statement ends the transaction.
    """
    facts = describe_session(exchange, links)
    preamble = links.find_preamble()
    if preamble is not None:
        facts |= Fact.ONLY_BEGUN
    elif ends_next and not links.current.activity.summarize().rate(links.current.catalog.hazards):
        if exchange.queue.status == m.IN_FAILED_TRANSACTION:
            facts |= Fact.ENDS_NEXT
        elif not exchange.state.has_uncommitted:
            facts |= Fact.ENDS_NEXT
            preamble = EMPTY_TRANSACTION.preamble
    return Restart(preamble or ()) if decide(Cause.MISPLACED, facts) is Action.RESEND else None


def plan_fallback(exchange: Exchange, links: ServerLinks, delivery: Delivery) -> Restart | None:
    """Return the way to run on the primary a read that has failed on a standby, or None if it is too late."""
    action = decide(Cause.STANDBY_FAILED, describe_session(exchange, links) | describe_batch(exchange, links))
    if action is not Action.RESEND:
        return None
    check = PendingCheck(time.time(), build_outcome_unknown_error("the standby's response could not be used"))
    output = delivery.peek(Withholding.ROUTED_READ)
    for kind, start, end in iter_messages(output):
        if kind == m.ERROR and end <= len(output):
            error = m.read_error_report(output[start + HEADER_BYTES : end])
            check = PendingCheck(check.failed_at_s, error, is_server_error=not error.is_fatal)
    return Restart(batch=exchange.attempt.sent or b"", check=check)


def plan_requeue(exchange: Exchange, links: ServerLinks, *, is_canceled: bool) -> tuple[Action, Restart]:
    """Return the next step for a running statement that exceeds its limit, and the way to send it again."""
    facts = describe_session(exchange, links) | describe_batch(exchange, links)
    preamble = links.find_preamble(is_running=True)
    if preamble is not None:
        facts |= Fact.ONLY_BEGUN
    if is_canceled:
        facts |= Fact.CANCELED
    return decide(Cause.THROTTLED, facts), Restart(preamble or (), exchange.attempt.sent or b"")


def plan_retry(interruption: Interruption) -> Restart:
    """Return the way to carry out `Action.RESEND` or `Action.RESEND_READ_ONLY`."""
    check = PendingCheck(interruption.lost_at_s, build_outcome_unknown_error(interruption.reason))
    if interruption.cause is Cause.STANDBY_FAILED:
        return Restart(batch=interruption.batch, check=check)
    may_have_written = interruption.next_action is Action.RESEND_READ_ONLY
    loss = EarlierLoss(interruption.server.target.node, interruption.lost_at_s, interruption.reason, may_have_written)
    check = check._replace(running=interruption.running, delay_s=interruption.report_wait_s)
    return Restart(batch=interruption.batch, earlier_loss=loss, check=check)
