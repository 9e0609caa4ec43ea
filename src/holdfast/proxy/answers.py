"""What a client is told in place of a server's answer: what became of its statement, and what to do."""

from __future__ import annotations

import random

from holdfast.model.outcome import Outcome
from holdfast.model.timeouts import ProxyTimeouts
from holdfast.wire import messages as m
from holdfast.wire.loss import CANNOT_SERVE, OUTCOME_UNKNOWN, SERVER_GONE, Loss

COMMITTED_UNANSWERED = "VC001"
"""A class of our own: no SQLSTATE of PostgreSQL says that something is committed and that its answer is missing."""


def answers_to(loss: Loss, reason: str, outcome: Outcome = Outcome.UNKNOWN) -> bytes:
    """The messages that end what the server owed; ``outcome``: what was found out since, if anything was."""
    report = outcome_unknown(reason) if loss.unknown else transaction_lost(reason)
    if outcome is Outcome.ABORTED:
        report = _rolled_back(reason)
    elif outcome is Outcome.COMMITTED:
        report = _committed_unanswered(reason)
    out = []
    for answer in loss.answers:
        if answer.needs_error:
            out.append(report.encode())
        if answer.status is not None:
            out.append(m.ready_for_query(answer.status))
    return b"".join(out)


def outcome_unknown(reason: str) -> m.Report:
    """The error of a statement that may have been committed."""
    return m.error(
        "08007",
        "the server was lost before it confirmed the statement: it may or may not have been committed",
        detail=reason,
        hint="Check whether the change is there before you repeat it.",
    )


def _rolled_back(reason: str) -> m.Report:
    return m.error(
        "40001",
        "the server was lost, and the transaction was rolled back: it is safe to retry",
        detail=f"{reason}. The log of the primary does not have its commit.",
        hint="Repeat the transaction; the connection can be used again.",
    )


def _committed_unanswered(reason: str) -> m.Report:
    return m.error(
        COMMITTED_UNANSWERED,
        "the transaction was committed, and the server was lost before it said what the statements did",
        detail=f"{reason}. The log of the primary has the commit.",
        hint="Do not repeat it. Look what the rows are, if the answer matters.",
    )


def transaction_lost(reason: str) -> m.Report:
    """The error of an open transaction that the server took with it."""
    return m.error(
        SERVER_GONE,
        "the server was lost and nothing of the transaction was committed",
        detail=reason,
        hint="Repeat the transaction; the connection can be used again.",
    )


def cannot_move(loss: Loss, reason: str, pins: list[str]) -> m.Report:
    """The last word to a session that holds what no other server has."""
    unknown = loss.unknown and any(answer.needs_error for answer in loss.answers)
    outcome = " The statement that was running may or may not have been committed." if unknown else ""
    return m.fatal(
        OUTCOME_UNKNOWN if unknown else SERVER_GONE,
        f"the server was lost, and this session cannot be moved to another: {'; '.join(pins)}",
        detail=reason + "." + outcome,
        hint="Connect again.",
    )


def not_answered(limit: str, *, may_commit: bool) -> m.Report:
    """The last word to a session whose server has not kept a ``limit``, which is in words."""
    text = f"the server did not answer in time ({limit})"
    if may_commit:
        hint = "Connect again. Before you repeat a change, see that it has ended (pg_stat_activity) and is not there."
        return m.fatal(OUTCOME_UNKNOWN, f"{text}: the statement may still run, and be committed", hint=hint)
    return m.fatal("57014", f"{text}: nothing of the transaction is committed", hint="Connect again, and repeat it.")


def idle_for_too_long(limit: str) -> m.Report:
    """The last word to a session that has forgotten its transaction: idle_in_transaction_session_timeout."""
    text = f"the session stood still in an open transaction ({limit}): nothing of it is committed"
    return m.fatal("25P03", text, hint="Connect again, and repeat it.")


def none_reached(what: str, hold_max_ms: int) -> m.Report:
    """A statement was held for as long as it may; ``what`` it was held for."""
    return _come_back(CANNOT_SERVE, f"no {what} could be reached within {hold_max_ms} ms")


def pool_is_busy(size: int, hold_max_ms: int) -> m.Report:
    """A statement waited as long as it may for one of a pool's ``size`` connections."""
    text = f"all {size} server connections of this user and database were in use for {hold_max_ms} ms"
    return _come_back("53300", text, "Or raise proxy.pool_size, or shorten transactions.")


def server_is_full(text: str, hold_max_ms: int) -> m.Report:
    """Build the error for a statement that waited while the server refused connections with the message ``text``."""
    advice = f"The statement waited for {hold_max_ms} ms. See CONNECTION LIMIT and max_connections."
    return _come_back("53300", text, advice)


def is_paused(database: str, hold_max_ms: int) -> m.Report:
    """A statement was held for as long as it may, because a person has paused its database."""
    text = f'database "{database}" is paused, and the statement waited for {hold_max_ms} ms'
    return _come_back(CANNOT_SERVE, text, "RESUME in the console (database pgbouncer) ends the pause.")


def not_replayed(token: str, wait_ms: int, *, can_move: bool) -> m.Report:
    """Build the error for a statement whose ``holdfast.wait_for`` no usable server has reached."""
    advice = "" if can_move else "A pinned session or an open transaction cannot move to another server."
    return _come_back(CANNOT_SERVE, f'could not reach holdfast.wait_for position "{token}" within {wait_ms} ms', advice)


def snapshot_is_ambiguous(snapshot: str) -> m.Report:
    """Build the error for a snapshot identifier that more than one server has in use."""
    return m.error("22023", f'snapshot "{snapshot}" exists on more than one server', hint="Export a new snapshot.")


def cannot_look_up() -> m.Report:
    """A client wants to log in whom only the servers know, and they cannot be asked."""
    hint = "The proxy's log says why (proxy.auth_user, proxy.auth_query)."
    return m.fatal("28000", "the proxy cannot ask the servers who may log in", hint=hint)


def too_many_wait(limit: int) -> m.Report:
    """A statement cannot be held beside the ``limit`` that are."""
    text = f"no server can be reached now, and {limit} clients wait already"
    return _come_back(CANNOT_SERVE, text)


def _come_back(sqlstate: str, text: str, advice: str = "") -> m.Report:
    """A refusal that says when, to programs and to people; who are refused together do not return together."""
    retry_ms = round(ProxyTimeouts().retry_hint_ms * (0.5 + random.random()))
    hint = f"Nothing was executed. Try again in {retry_ms} ms. {advice}".rstrip()
    return m.error(sqlstate, text, detail=f"retry_after_ms={retry_ms}", hint=hint)
