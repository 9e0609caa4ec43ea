"""Errors that the proxy sends to clients in place of a server response (docs/client/errors.md)."""

from __future__ import annotations

import random

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.connection_loss import ADMIN_SHUTDOWN, CANNOT_CONNECT_NOW, OUTCOME_UNKNOWN, ConnectionLoss

_RETRY_HINT = "Retry the transaction. The connection remains usable."
_RECONNECT_HINT = "Reconnect and retry the transaction."
_CLOSED_HINT = "Reconnect to continue."
_NOT_COMMITTED = "The transaction was not committed."

SQLSTATE_COMMITTED_RESULT_LOST = "VC001"
"""Holdfast-specific SQLSTATE. PostgreSQL has none for a committed transaction whose result was lost."""


def make_fatal(report: m.ErrorReport, server_error: m.ErrorReport | None = None) -> m.ErrorReport:
    """Return ``report`` as the error that ends a session, with the same SQLSTATE.

    If the server has ended the session with ``server_error``, the client sees that message, as it would on a direct
    connection, and the outcome moves to the detail. The hint says to reconnect. If the SQLSTATE means that the
    transaction has not committed (57P01 or 40001), it also says to retry.
    """
    if report.is_fatal and server_error is None:
        return report
    may_retry = not report.is_fatal and report.sqlstate in (ADMIN_SHUTDOWN, "40001")
    hint = _RECONNECT_HINT if may_retry else f"{report.hint or ''} {_CLOSED_HINT}".lstrip()
    if server_error is None or not server_error.is_fatal:
        return m.fatal(report.sqlstate, report.text, detail=report.detail, hint=hint)
    outcome = f"{report.text[:1].upper()}{report.text[1:]}."
    if report.is_fatal:  # its own detail states the outcome
        return m.fatal(report.sqlstate, server_error.text, detail=f"{outcome} {report.detail}", hint=report.hint)
    return m.fatal(report.sqlstate, server_error.text, detail=outcome, hint=hint)


def build_loss_error(
    loss: ConnectionLoss, reason: str, outcome: TransactionOutcome = TransactionOutcome.UNKNOWN
) -> m.ErrorReport:
    """Build the error that states what became of the work on a lost connection."""
    if outcome is TransactionOutcome.ABORTED:
        return _build_rolled_back_error(reason)
    if outcome is TransactionOutcome.COMMITTED:
        return _build_result_lost_error(reason)
    return build_outcome_unknown_error(reason) if loss.is_outcome_unknown else build_transaction_lost_error(reason)


def build_loss_response(
    loss: ConnectionLoss, reason: str, outcome: TransactionOutcome = TransactionOutcome.UNKNOWN
) -> bytes:
    """Build the messages that end the pending responses of a lost connection.

    `outcome` is the result of resolving an in-doubt commit, if that was possible.
    """
    report = build_loss_error(loss, reason, outcome)
    out = []
    for response in loss.responses:
        if response.needs_error:
            out.append(report.encode())
        if response.status is not None:
            out.append(m.ready_for_query(response.status))
    return b"".join(out)


def build_outcome_unknown_error(reason: str) -> m.ErrorReport:
    """Build the error 08007, for work that may have committed. ``reason`` describes the loss."""
    return m.error(
        "08007",
        "server connection lost: the statement may or may not have been committed",
        detail=reason,
        hint="Check whether the change was applied before you retry it.",
    )


def _build_rolled_back_error(reason: str) -> m.ErrorReport:
    return m.error(
        "40001",
        "server connection lost: the transaction was rolled back and is safe to retry",
        detail=f"{reason}. The primary's WAL contains no commit record for the transaction.",
        hint=_RETRY_HINT,
    )


def _build_result_lost_error(reason: str) -> m.ErrorReport:
    return m.error(
        SQLSTATE_COMMITTED_RESULT_LOST,
        "server connection lost: the transaction was committed, but its result was not received",
        detail=f"{reason}. The primary's WAL contains the commit record.",
        hint="Do not retry the transaction. Query the affected rows if you need the result.",
    )


def build_transaction_lost_error(reason: str) -> m.ErrorReport:
    """Build the error 57P01, for work that has certainly not committed. ``reason`` describes the loss."""
    return m.error(
        ADMIN_SHUTDOWN, "server connection lost: the transaction was not committed", detail=reason, hint=_RETRY_HINT
    )


def build_pinned_session_error(loss: ConnectionLoss, reason: str, pins: list[str]) -> m.ErrorReport:
    """Build the fatal error for a session whose state cannot be restored on another server."""
    unknown = loss.is_outcome_unknown and any(response.needs_error for response in loss.responses)
    outcome = " The statement that was running may or may not have been committed." if unknown else ""
    return m.fatal(
        OUTCOME_UNKNOWN if unknown else ADMIN_SHUTDOWN,
        f"server connection lost, and the session cannot be moved to another server: {'; '.join(pins)}",
        detail=reason + "." + outcome,
        hint="Connect again.",
    )


def build_standby_state_error(pins: list[str]) -> m.ErrorReport:
    text = f"the session cannot return to the primary after a read-only transaction on a standby: {'; '.join(pins)}"
    return m.fatal("0A000", text, hint="Omit READ ONLY, or SET holdfast.route = 'primary'.")


def build_statement_timeout_error(limit: str, *, may_commit: bool) -> m.ErrorReport:
    """Build the fatal error for an unresponsive server. `limit` describes the exceeded timeout."""
    text = f"session terminated because the server did not respond in time ({limit})"
    if may_commit:
        detail = "The statement may still be running and may be committed."
        hint = "Reconnect. Before you retry, check that it has ended (pg_stat_activity) and was not applied."
        return m.fatal(OUTCOME_UNKNOWN, text, detail=detail, hint=hint)
    return m.fatal("57014", text, detail=_NOT_COMMITTED, hint=_RECONNECT_HINT)


def build_idle_timeout_error(limit: str) -> m.ErrorReport:
    text = f"session terminated by idle-in-transaction timeout ({limit})"
    return m.fatal("25P03", text, detail=_NOT_COMMITTED, hint=_RECONNECT_HINT)


def build_no_server_error(server_role: str, hold_timeout_ms: int, state: ClusterState | None = None) -> m.ErrorReport:
    """Build the error for a hold that has timed out. In a standby region, it names the operator's next step."""
    text = f"no {server_role} could be reached within {hold_timeout_ms} ms"
    advice = ""
    if state is not None and (region := state.region) is not None and region.is_fenced:
        text += f': region "{state.cluster}" is fenced'
        advice = f'Connect to region "{region.peer}". `holdfast region rejoin` makes this region its standby.'
    elif state is not None and (region := state.region) is not None and not region.is_primary:
        text += f': region "{state.cluster}" is a standby of region "{region.peer}"'
        advice = f'See `holdfast region status`. If "{region.peer}" is lost, run `holdfast region promote`.'
    return _build_retryable_error(CANNOT_CONNECT_NOW, text, advice)


def build_lease_expired_error(hold_timeout_ms: int) -> m.ErrorReport:
    text = f"could not confirm within {hold_timeout_ms} ms that the primary has not been replaced"
    advice = "Neither etcd nor the primary's agent has renewed the proxy's read lease in time. See `holdfast status`."
    return _build_retryable_error(CANNOT_CONNECT_NOW, text, advice)


def build_pool_exhausted_error(size: int, hold_timeout_ms: int) -> m.ErrorReport:
    text = f"all {size} server connections for this user and database were in use for {hold_timeout_ms} ms"
    return _build_retryable_error("53300", text, "Increase proxy.default_pool_size, or shorten transactions.")


def build_connection_limit_error(text: str, hold_timeout_ms: int) -> m.ErrorReport:
    """Build the error for a statement that waited while the server refused connections with the message ``text``."""
    advice = f"The statement waited for {hold_timeout_ms} ms. See CONNECTION LIMIT and max_connections."
    return _build_retryable_error("53300", text, advice)


def build_credentials_refused_error(text: str) -> m.ErrorReport:
    """Build the error for a statement that waited while the server refused the session's credentials."""
    return _build_retryable_error(
        "57P03", text, "The server's log has the reason. If the password has changed, reconnect."
    )


def build_directory_mismatch_error(node: str) -> m.ErrorReport:
    return m.fatal(
        "28000",
        "could not verify the LDAP password",
        detail=f"Server {node} does not authenticate the proxy's connections with the client's LDAP options.",
        hint="Use the same ldap rule for the addresses of the clients and of the proxies.",
    )


def build_writes_rejected_error(reason: str) -> m.ErrorReport:
    hint = (
        "The statement was not executed. Reads, DELETE, TRUNCATE, DROP and VACUUM still work, and writes resume when "
        "space is free. `holdfast check now` names the cause."
    )
    return m.error("53100", f"statements that add data are rejected: {reason}", hint=hint)


def build_cluster_switch_error(hold_timeout_ms: int) -> m.ErrorReport:
    text = f"the proxy is switching to another cluster, and the statement waited for {hold_timeout_ms} ms"
    advice = "Run `holdfast status` to see the state of the major upgrade."
    return _build_retryable_error(CANNOT_CONNECT_NOW, text, advice)


def build_replay_timeout_error(token: str, wait_ms: int, *, can_move: bool) -> m.ErrorReport:
    """Build the error for a statement whose ``holdfast.wait_for`` no usable server has reached."""
    advice = "" if can_move else "A pinned session or an open transaction cannot move to another server."
    return _build_retryable_error(
        CANNOT_CONNECT_NOW, f'could not reach holdfast.wait_for position "{token}" within {wait_ms} ms', advice
    )


def build_foreign_token_error(token: str) -> m.ErrorReport:
    return m.error(
        "55000",
        f'holdfast.wait_for position "{token}" is not in the history of the primary region',
        detail="The token is from the other region. Its writes were lost in a promotion, or that region is not fenced.",
        hint="Discard the token. `holdfast incident lost show` lists the lost transactions.",
    )


def build_ambiguous_snapshot_error(snapshot: str) -> m.ErrorReport:
    return m.error("22023", f'snapshot "{snapshot}" exists on more than one server', hint="Export a new snapshot.")


def build_auth_query_error() -> m.ErrorReport:
    hint = "Check proxy.auth_token_file, or proxy.auth_user and proxy.auth_query, and see the proxy log."
    return m.fatal("28000", "could not run authentication query", hint=hint)


def build_replaced_role_error(user: str) -> m.ErrorReport:
    return m.fatal(
        "28000",
        f'role "{user}" is not the role that this session has logged in as',
        detail="That role was renamed or dropped, and another one has its name.",
        hint="Connect again.",
    )


def build_unverified_login_error(hold_timeout_ms: int) -> m.ErrorReport:
    text = f"could not verify the session's login within {hold_timeout_ms} ms"
    return _build_retryable_error(CANNOT_CONNECT_NOW, text, "Check that the proxy can reach the primary's agent.")


def build_hold_limit_error(limit: int) -> m.ErrorReport:
    text = f"no server is available, and the limit of {limit} waiting clients has been reached"
    return _build_retryable_error(CANNOT_CONNECT_NOW, text)


def _build_retryable_error(sqlstate: str, text: str, advice: str = "") -> m.ErrorReport:
    """Build an error with a retry delay, which is randomized so that rejected clients do not retry together."""
    retry_ms = round(ProxyTimeouts.retry_hint_ms * (0.5 + random.random()))
    hint = f"Nothing was executed. Try again in {retry_ms} ms. {advice}".rstrip()
    return m.error(sqlstate, text, detail=f"retry_after_ms={retry_ms}", hint=hint)
