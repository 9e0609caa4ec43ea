"""What a client is told in place of a server's answer: what became of its statement, and what to do."""

from __future__ import annotations

import random

from holdfast.config.timeouts import ProxyTimeouts
from holdfast.model.outcome import TransactionOutcome
from holdfast.pgwire import messages as m
from holdfast.proxy.protocol.connection_loss import ADMIN_SHUTDOWN, CANNOT_CONNECT_NOW, OUTCOME_UNKNOWN, ConnectionLoss

SQLSTATE_COMMITTED_RESULT_LOST = "VC001"
"""A class of our own: no SQLSTATE of PostgreSQL says that something is committed and that its answer is missing."""


def build_loss_response(
    loss: ConnectionLoss, reason: str, outcome: TransactionOutcome = TransactionOutcome.UNKNOWN
) -> bytes:
    """The messages that end what the server owed; ``outcome``: what was found out since, if anything was."""
    report = build_outcome_unknown_error(reason) if loss.is_outcome_unknown else build_transaction_lost_error(reason)
    if outcome is TransactionOutcome.ABORTED:
        report = _build_rolled_back_error(reason)
    elif outcome is TransactionOutcome.COMMITTED:
        report = _build_result_lost_error(reason)
    out = []
    for response in loss.responses:
        if response.needs_error:
            out.append(report.encode())
        if response.status is not None:
            out.append(m.ready_for_query(response.status))
    return b"".join(out)


def build_outcome_unknown_error(reason: str) -> m.ErrorReport:
    """The error of a statement that may have been committed."""
    return m.error(
        "08007",
        "the server was lost before it confirmed the statement: it may or may not have been committed",
        detail=reason,
        hint="Check whether the change is there before you repeat it.",
    )


def _build_rolled_back_error(reason: str) -> m.ErrorReport:
    return m.error(
        "40001",
        "the server was lost, and the transaction was rolled back: it is safe to retry",
        detail=f"{reason}. The log of the primary does not have its commit.",
        hint="Repeat the transaction; the connection can be used again.",
    )


def _build_result_lost_error(reason: str) -> m.ErrorReport:
    return m.error(
        SQLSTATE_COMMITTED_RESULT_LOST,
        "the transaction was committed, and the server was lost before it said what the statements did",
        detail=f"{reason}. The log of the primary has the commit.",
        hint="Do not repeat it. Look what the rows are, if the answer matters.",
    )


def build_transaction_lost_error(reason: str) -> m.ErrorReport:
    """The error of an open transaction that the server took with it."""
    return m.error(
        ADMIN_SHUTDOWN,
        "the server was lost and nothing of the transaction was committed",
        detail=reason,
        hint="Repeat the transaction; the connection can be used again.",
    )


def build_pinned_session_error(loss: ConnectionLoss, reason: str, pins: list[str]) -> m.ErrorReport:
    """The last word to a session that holds what no other server has."""
    unknown = loss.is_outcome_unknown and any(response.needs_error for response in loss.responses)
    outcome = " The statement that was running may or may not have been committed." if unknown else ""
    return m.fatal(
        OUTCOME_UNKNOWN if unknown else ADMIN_SHUTDOWN,
        f"the server was lost, and this session cannot be moved to another: {'; '.join(pins)}",
        detail=reason + "." + outcome,
        hint="Connect again.",
    )


def build_statement_timeout_error(limit: str, *, may_commit: bool) -> m.ErrorReport:
    """The last word to a session whose server has not kept a ``limit``, which is in words."""
    text = f"the server did not answer in time ({limit})"
    if may_commit:
        hint = "Connect again. Before you repeat a change, see that it has ended (pg_stat_activity) and is not there."
        return m.fatal(OUTCOME_UNKNOWN, f"{text}: the statement may still run, and be committed", hint=hint)
    return m.fatal("57014", f"{text}: nothing of the transaction is committed", hint="Connect again, and repeat it.")


def build_idle_timeout_error(limit: str) -> m.ErrorReport:
    """The last word to a session that has forgotten its transaction: idle_in_transaction_session_timeout."""
    text = f"the session stood still in an open transaction ({limit}): nothing of it is committed"
    return m.fatal("25P03", text, hint="Connect again, and repeat it.")


def build_no_server_error(server_role: str, hold_timeout_ms: int) -> m.ErrorReport:
    """A statement was held for as long as it may; ``what`` it was held for."""
    return _build_retryable_error(CANNOT_CONNECT_NOW, f"no {server_role} could be reached within {hold_timeout_ms} ms")


def build_pool_exhausted_error(size: int, hold_timeout_ms: int) -> m.ErrorReport:
    """A statement waited as long as it may for one of a pool's ``size`` connections."""
    text = f"all {size} server connections of this user and database were in use for {hold_timeout_ms} ms"
    return _build_retryable_error("53300", text, "Or raise proxy.default_pool_size, or shorten transactions.")


def build_connection_limit_error(text: str, hold_timeout_ms: int) -> m.ErrorReport:
    """Build the error for a statement that waited while the server refused connections with the message ``text``."""
    advice = f"The statement waited for {hold_timeout_ms} ms. See CONNECTION LIMIT and max_connections."
    return _build_retryable_error("53300", text, advice)


def build_database_paused_error(database: str, hold_timeout_ms: int) -> m.ErrorReport:
    """A statement was held for as long as it may, because a person has paused its database."""
    text = f'database "{database}" is paused, and the statement waited for {hold_timeout_ms} ms'
    return _build_retryable_error(
        CANNOT_CONNECT_NOW, text, "RESUME in the console (database pgbouncer) ends the pause."
    )


def build_replay_timeout_error(token: str, wait_ms: int, *, can_move: bool) -> m.ErrorReport:
    """Build the error for a statement whose ``holdfast.wait_for`` no usable server has reached."""
    advice = "" if can_move else "A pinned session or an open transaction cannot move to another server."
    return _build_retryable_error(
        CANNOT_CONNECT_NOW, f'could not reach holdfast.wait_for position "{token}" within {wait_ms} ms', advice
    )


def build_ambiguous_snapshot_error(snapshot: str) -> m.ErrorReport:
    """Build the error for a snapshot identifier that more than one server has in use."""
    return m.error("22023", f'snapshot "{snapshot}" exists on more than one server', hint="Export a new snapshot.")


def build_auth_query_error() -> m.ErrorReport:
    """A client wants to log in whom only the servers know, and they cannot be asked."""
    hint = "The proxy's log says why (proxy.auth_user, proxy.auth_query)."
    return m.fatal("28000", "the proxy cannot ask the servers who may log in", hint=hint)


def build_hold_limit_error(limit: int) -> m.ErrorReport:
    """A statement cannot be held beside the ``limit`` that are."""
    text = f"no server can be reached now, and {limit} clients wait already"
    return _build_retryable_error(CANNOT_CONNECT_NOW, text)


def _build_retryable_error(sqlstate: str, text: str, advice: str = "") -> m.ErrorReport:
    """A refusal that says when, to programs and to people; who are refused together do not return together."""
    retry_ms = round(ProxyTimeouts().retry_hint_ms * (0.5 + random.random()))
    hint = f"Nothing was executed. Try again in {retry_ms} ms. {advice}".rstrip()
    return m.error(sqlstate, text, detail=f"retry_after_ms={retry_ms}", hint=hint)
