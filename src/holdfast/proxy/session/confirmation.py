"""The conditions under which a primary's response may reach the client.

The read lease must be valid, or else a newer primary may exist. A commit whose wait for synchronous replication may
have been interrupted must also be verified (`commit_verifier`).
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from holdfast.core.model.client_response import ClientResponse
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.commit_settings import HIDES_WARNINGS
from holdfast.core.sql.readonly import TEXT_BYTES_MAX, is_read_only
from holdfast.proxy.endpoint.commit_verifier import CommitRequirement
from holdfast.proxy.endpoint.interrupted_commits import InterruptedCommit
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.connection_loss import ConnectionLoss, classify_connection_loss
from holdfast.proxy.protocol.response_queue import ResponseState
from holdfast.proxy.session.delivery import Withholding
from holdfast.proxy.session.state_check import hides_warnings
from holdfast.proxy.session.view import SessionView

VerificationCallback = Callable[[ServerConnection, int, bool], None]
"""Receiver of the connection, the number of withheld bytes that were verified, and whether the commit is durable."""

_LONE_DATA_STATEMENT: Final = re.compile(
    rb"\s*+(?:select|insert|update|delete|merge|with)\s[^;]*+;?\s*+", re.IGNORECASE
)
_WRITE_COMMAND: Final = re.compile(rb"\s*+(?:insert|update|delete|merge)\s", re.IGNORECASE)
_INTEGER: Final = re.compile(rb"(?<=[ =(,])\d++(?![^ ,);])")


def try_withhold(
    session: SessionView, server: ServerConnection, data: bytes, on_verified: VerificationCallback, *, is_verified: bool
) -> bool:
    """Keep ``data`` if it is not confirmed, and return whether it was kept. Raises `ProtocolViolationError`."""
    must_wait = session.endpoint.must_withhold(server)
    if not (must_wait or is_verified):
        session.delivery.is_verifying = session.delivery.is_verifying or _begin_verification(
            session, server, data, on_verified
        )
        must_wait = session.delivery.is_verifying
    if must_wait:
        session.delivery.withhold(Withholding.UNCONFIRMED, data)
    return must_wait


def choose_requirement(session: SessionView) -> CommitRequirement | None:
    """Return the evidence that a commit in the arriving response needs, if any."""
    server = session.server
    if server is None:
        return None
    flags = session.exchange.requests.commit_flags | (HIDES_WARNINGS if hides_warnings(session, server) else 0)
    if _stays_in_block(session):
        return None
    is_read = partial(_is_read_only_batch, session)
    return session.endpoint.commit_verifier.choose_requirement(server, flags, session.exchange.sent_s, is_read)


def _begin_verification(
    session: SessionView, server: ServerConnection, data: bytes, on_verified: VerificationCallback
) -> bool:
    requirement = choose_requirement(session)
    if requirement is None or not session.exchange.replies.reports_success(data):
        return False
    if not session.delivery.may_commit:
        session.delivery.may_commit = classify_connection_loss(session.exchange.queue).is_outcome_unknown
    if not session.delivery.may_commit:
        return False
    timeout_ms = session.endpoint.settings.timeouts.hold_timeout_ms
    on_result = partial(on_verified, server, len(data))
    return session.endpoint.commit_verifier.verify(server, requirement, timeout_ms, on_result)


def record_commit(session: SessionView) -> None:
    """Record the commit token and the commit of a write, if the last response contained them."""
    replies = session.exchange.replies
    tracker = session.endpoint.commit_tracker
    withheld_s = session.delivery.withheld_s
    session.delivery.withheld_s = 0.0
    token_row = replies.take_token_row()
    if token_row is not None and session.server is not None:
        epoch = session.server.target.epoch
        if tracker.record_token_row(epoch, token_row, session.exchange.sent_s):
            replies.record_write()
    if replies.completed_count:
        session.delivery.may_commit = False
    if replies.has_written and replies.completed_count and replies.queue.status == m.IDLE:
        replies.forget_write()
        if not replies.has_failed:
            session.delivery.committed_s = withheld_s or time.monotonic()


def record_acknowledgment(session: SessionView) -> None:
    """Count the commit that `record_commit` found, if any, because its response is being delivered."""
    if not session.delivery.committed_s:
        return
    sent_s = max(
        session.exchange.sent_s, session.delivery.previous_commit_s
    )  # in a pipeline, it has waited for the previous one
    session.endpoint.commit_tracker.record_delayed_commit(sent_s, session.delivery.committed_s, time.monotonic())
    session.delivery.previous_commit_s = session.delivery.committed_s
    session.delivery.committed_s = 0.0


def describe_interrupted_commit(
    session: SessionView, server: ServerConnection, loss: ConnectionLoss
) -> InterruptedCommit | None:
    """Return the commit that the unanswered work on ``server`` may have made, if any."""
    if not (server.target.is_primary and loss.is_outcome_unknown) or _is_read_only_batch(session):
        return None
    # A COMMIT whose command tag has been forwarded counts as acknowledged.
    tokens = [r.token.text for r in session.exchange.queue.pending() if r.token is not None and not r.completed_count]
    now_ms = round(time.time() * 1000)
    sent_ms = now_ms - round((time.monotonic() - session.exchange.sent_s) * 1000)
    database = server.database if loss.token is None else None
    return InterruptedCommit(server.target.epoch, tokens, database, sent_ms, now_ms)


def record_abandoned_commit(session: SessionView) -> None:
    """Record the work of an ending session, if it may commit. A client that has timed out is likely to repeat it."""
    server = session.server
    if server is None or session.exchange.queue.head is None:
        return
    commit = describe_interrupted_commit(session, server, classify_connection_loss(session.exchange.queue))
    if commit is None:
        return
    if commit.epoch == session.endpoint.routing.epoch:
        session.endpoint.interrupted_commits.add_abandoned(commit)
    else:
        session.endpoint.interrupted_commits.add(commit, ClientResponse.DISCONNECTED)


def _stays_in_block(session: SessionView) -> bool:
    """Return whether the fast batch certainly commits nothing, which spares every lock wait an analysis of its SQL."""
    batch = session.exchange.fast_batch
    if not batch.data or session.exchange.queue.status != m.IN_TRANSACTION:
        return False
    return _LONE_DATA_STATEMENT.fullmatch(batch.text) is not None


def _is_read(text: bytes) -> bool:
    """Return `is_read_only`, mostly without parsing: on a saturated host, this runs for every statement."""
    if len(text) > TEXT_BYTES_MAX or _WRITE_COMMAND.match(text):
        return False
    return is_read_only(_INTEGER.sub(b"1", text))  # the result is cached by text


def _is_read_only_batch(session: SessionView) -> bool:
    if session.exchange.fast_batch.data:
        return _is_read(session.exchange.fast_batch.text)
    pending = (response for response in session.exchange.queue.pending() if not response.is_hidden)
    texts = (
        response.sql
        for response in pending
        if response.sql is not None or response.state in (ResponseState.EXECUTE, ResponseState.CALL)
    )
    return not session.exchange.queue.has_executed and all(_is_read(text or b"") for text in texts)
