"""The errors that end a session (docs/client/errors.md)."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.pgwire import messages as m
from holdfast.proxy.errors import build_loss_error, build_pinned_session_error, make_fatal
from holdfast.proxy.protocol.connection_loss import (
    ADMIN_SHUTDOWN,
    CANNOT_CONNECT_NOW,
    OUTCOME_UNKNOWN,
    classify_connection_loss,
    is_session_error,
)
from holdfast.proxy.protocol.resend_rules import Fact
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.interruption import Interruption
from holdfast.proxy.session.listen import list_fatal_pins
from holdfast.proxy.session.server_links import ServerLinks
from holdfast.proxy.session.survivable_errors import has_survivable_errors

_RECOVERY_CONFLICT: Final = "40001"
_IDLE_SESSION_TIMEOUT: Final = "57P05"


def is_meant_for_session(exchange: Exchange, links: ServerLinks, error: m.ErrorReport) -> bool:
    """Return whether the client must receive the server's fatal error unchanged, such as that of a timeout."""
    if error.sqlstate == _IDLE_SESSION_TIMEOUT and links.current.pool_handle is not None and not exchange.state.pins:
        return False  # the connection had been idle in the pool
    if error.sqlstate == _RECOVERY_CONFLICT:
        return False  # a read may be retried
    return is_session_error(error)


def find_fatal_error(
    exchange: Exchange, links: ServerLinks, interruption: Interruption, *, is_hidden: bool
) -> m.ErrorReport | None:
    """Return the error that ends the session after a loss, or None if the session survives.

    ``is_hidden`` means that the work has committed, and that the client receives its normal response. A session ends if
    it has state that cannot be restored, or if it has lost work and has not opted in to survivable errors.
    """
    loss = interruption.loss
    server_error = interruption.server_error
    is_survivable = has_survivable_errors(exchange, links)
    is_conflict = server_error is not None and server_error.sqlstate == _RECOVERY_CONFLICT
    if is_conflict and not (is_survivable and Fact.ROUTED in interruption.facts):
        return server_error
    pins = list_fatal_pins(exchange, links)
    if pins and (is_hidden or interruption.outcome is TransactionOutcome.UNKNOWN):
        loss = replace(loss, is_outcome_unknown=loss.is_outcome_unknown and not is_hidden)
        return make_fatal(build_pinned_session_error(loss, interruption.reason, pins), server_error)
    if pins or (interruption.has_lost_work and not (is_hidden or is_survivable)):
        return make_fatal(build_loss_error(loss, interruption.reason, interruption.outcome), server_error)
    return None


def may_commit(exchange: Exchange, links: ServerLinks) -> bool:
    """Return whether unanswered work may commit, or may have committed, even if the session ends now."""
    if exchange.attempt.is_read_only:
        return True
    if links.server is None or not links.server.target.is_primary:
        return False
    return classify_connection_loss(exchange.queue).is_outcome_unknown


def qualify_termination(
    exchange: Exchange, links: ServerLinks, report: m.ErrorReport, interruption: Interruption | None
) -> m.ErrorReport:
    """Replace an SQLSTATE after which clients retry, unless the session's work has certainly not committed.

    ``interruption`` is the loss whose outcome is still being determined, if any.
    """
    if report.sqlstate not in (ADMIN_SHUTDOWN, CANNOT_CONNECT_NOW):
        return report
    is_in_doubt = interruption is not None and interruption.loss.is_outcome_unknown
    if not (is_in_doubt or may_commit(exchange, links)):
        return report
    detail = "The last statement may have been committed, or may still be running."
    hint = f"{report.hint or ''} Before you retry, check that the statement has ended and was not applied."
    return m.fatal(OUTCOME_UNKNOWN, report.text, detail=detail, hint=hint.lstrip())
