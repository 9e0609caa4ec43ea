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
from holdfast.proxy.session.state_check import StateCheck
from holdfast.proxy.session.view import SessionView

VerificationCallback = Callable[[ServerConnection, int, bool], None]
"""Receiver of the connection, the number of withheld bytes that were verified, and whether the commit is durable."""

_LONE_DATA_STATEMENT: Final = re.compile(
    rb"\s*+(?:select|insert|update|delete|merge|with)\s[^;]*+;?\s*+", re.IGNORECASE
)
_WRITE_COMMAND: Final = re.compile(rb"\s*+(?:insert|update|delete|merge)\s", re.IGNORECASE)
_INTEGER: Final = re.compile(rb"(?<=[ =(,])\d++(?![^ ,);])")


class Confirmation:
    """The data that a session withholds from its client, before the trackers have seen it."""

    __slots__ = (
        *("_committed_s", "_may_commit", "_previous_commit_s", "_session", "_state_check", "_withheld_s"),
        *("is_verifying", "withheld"),
    )

    def __init__(self, session: SessionView, state_check: StateCheck) -> None:
        self._session = session
        self._state_check = state_check
        self.reset()

    def reset(self) -> None:
        """Discard the data, whose connection has been detached."""
        self.withheld = b""
        self.is_verifying = False
        self._may_commit = False  # kept until the batch ends, because finding out takes a pass over the whole queue
        self._withheld_s = 0.0  # monotonic time at which it arrived
        self._committed_s = 0.0  # the same for a commit of which the client has yet to be told
        self._previous_commit_s = 0.0

    def try_withhold(
        self, server: ServerConnection, data: bytes, on_verified: VerificationCallback, *, is_verified: bool
    ) -> bool:
        """Keep ``data`` if it is not confirmed, and return whether it was kept. Raises `ProtocolViolationError`."""
        must_wait = self._session.endpoint.must_withhold(server)
        if not (must_wait or is_verified):
            self.is_verifying = self.is_verifying or self._begin_verification(server, data, on_verified)
            must_wait = self.is_verifying
        if must_wait:
            self.withheld += data
            self._withheld_s = self._withheld_s or time.monotonic()
        return must_wait

    def end_verification(self) -> None:
        self.is_verifying = False

    def take_withheld(self) -> bytes:
        withheld = self.withheld
        self.withheld = b""
        return withheld

    def choose_requirement(self) -> CommitRequirement | None:
        """Return the evidence that a commit in the arriving response needs, if any."""
        session = self._session
        server = session.server
        if server is None:
            return None
        flags = session.requests.commit_flags | (HIDES_WARNINGS if self._state_check.hides_warnings(server) else 0)
        if _stays_in_block(session):
            return None
        is_read = partial(_is_read_only_batch, session)
        return session.endpoint.commit_verifier.choose_requirement(server, flags, session.sent_s, is_read)

    def _begin_verification(self, server: ServerConnection, data: bytes, on_verified: VerificationCallback) -> bool:
        session = self._session
        requirement = self.choose_requirement()
        if requirement is None or not session.replies.reports_success(data):
            return False
        if not self._may_commit:
            self._may_commit = classify_connection_loss(session.response_queue).is_outcome_unknown
        if not self._may_commit:
            return False
        timeout_ms = session.endpoint.settings.timeouts.hold_timeout_ms
        on_result = partial(on_verified, server, len(data))
        return session.endpoint.commit_verifier.verify(server, requirement, timeout_ms, on_result)

    def record_commit(self) -> None:
        """Record the commit token and the commit of a write, if the last response contained them."""
        session = self._session
        replies = session.replies
        tracker = session.endpoint.commit_tracker
        withheld_s = self._withheld_s
        self._withheld_s = 0.0
        token_row = replies.take_token_row()
        if token_row is not None and session.server is not None:
            epoch = session.server.target.epoch
            if tracker.record_token_row(epoch, token_row, session.sent_s):
                replies.record_write()
        if replies.completed_count:
            self._may_commit = False
        if replies.has_written and replies.completed_count and replies.queue.status == m.IDLE:
            replies.forget_write()
            if not replies.has_failed:
                self._committed_s = withheld_s or time.monotonic()

    def record_acknowledgment(self) -> None:
        """Count the commit that `record_commit` found, if any, because its response is being delivered."""
        if not self._committed_s:
            return
        session = self._session
        sent_s = max(session.sent_s, self._previous_commit_s)  # in a pipeline, it has waited for the previous one
        session.endpoint.commit_tracker.record_delayed_commit(sent_s, self._committed_s, time.monotonic())
        self._previous_commit_s = self._committed_s
        self._committed_s = 0.0


def describe_interrupted_commit(
    session: SessionView, server: ServerConnection, loss: ConnectionLoss
) -> InterruptedCommit | None:
    """Return the commit that the unanswered work on ``server`` may have made, if any."""
    if not (server.target.is_primary and loss.is_outcome_unknown) or _is_read_only_batch(session):
        return None
    # A COMMIT whose command tag has been forwarded counts as acknowledged.
    tokens = [r.token.text for r in session.response_queue.pending() if r.token is not None and not r.completed_count]
    now_ms = round(time.time() * 1000)
    sent_ms = now_ms - round((time.monotonic() - session.sent_s) * 1000)
    database = server.database if loss.token is None else None
    return InterruptedCommit(server.target.epoch, tokens, database, sent_ms, now_ms)


def record_abandoned_commit(session: SessionView) -> None:
    """Record the work of an ending session, if it may commit. A client that has timed out is likely to repeat it."""
    server = session.server
    if server is None or session.response_queue.head is None:
        return
    commit = describe_interrupted_commit(session, server, classify_connection_loss(session.response_queue))
    if commit is None:
        return
    if commit.epoch == session.endpoint.routing.epoch:
        session.endpoint.interrupted_commits.add_abandoned(commit)
    else:
        session.endpoint.interrupted_commits.add(commit, ClientResponse.DISCONNECTED)


def _stays_in_block(session: SessionView) -> bool:
    """Return whether the fast batch certainly commits nothing, which spares every lock wait an analysis of its SQL."""
    batch = session.fast_batch
    if not batch.data or session.response_queue.status != m.IN_TRANSACTION:
        return False
    return _LONE_DATA_STATEMENT.fullmatch(batch.text) is not None


def _is_read(text: bytes) -> bool:
    """Return `is_read_only`, mostly without parsing: on a saturated host, this runs for every statement."""
    if len(text) > TEXT_BYTES_MAX or _WRITE_COMMAND.match(text):
        return False
    return is_read_only(_INTEGER.sub(b"1", text))  # the result is cached by text


def _is_read_only_batch(session: SessionView) -> bool:
    if session.fast_batch.data:
        return _is_read(session.fast_batch.text)
    pending = (response for response in session.response_queue.pending() if not response.is_hidden)
    texts = (
        response.sql
        for response in pending
        if response.sql is not None or response.state in (ResponseState.EXECUTE, ResponseState.CALL)
    )
    return not session.response_queue.has_executed and all(_is_read(text or b"") for text in texts)
