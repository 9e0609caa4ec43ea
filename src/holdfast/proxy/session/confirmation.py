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
from holdfast.proxy.session.delivery import Delivery, Withholding
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.server_links import ServerLinks
from holdfast.proxy.session.state_check import hides_warnings

VerificationCallback = Callable[[ServerConnection, int, bool], None]
"""Receiver of the connection, the number of withheld bytes that were verified, and whether the commit is durable."""

_LONE_DATA_STATEMENT: Final = re.compile(
    rb"\s*+(?:select|insert|update|delete|merge|with)\s[^;]*+;?\s*+", re.IGNORECASE
)
_WRITE_COMMAND: Final = re.compile(rb"\s*+(?:insert|update|delete|merge)\s", re.IGNORECASE)
_INTEGER: Final = re.compile(rb"(?<=[ =(,])\d++(?![^ ,);])")


def try_withhold(
    exchange: Exchange,
    links: ServerLinks,
    delivery: Delivery,
    server: ServerConnection,
    data: bytes,
    on_verified: VerificationCallback,
    *,
    is_verified: bool,
) -> bool:
    """Keep ``data`` in ``delivery`` if it is not confirmed, and return whether it was kept.

    If a commit must be verified, this starts the verification, whose result goes to ``on_verified``. ``is_verified``
    means that this has already happened for all of ``data``. Raises `ProtocolViolationError`.
    """
    must_wait = links.endpoint.must_withhold(server)
    if not (must_wait or is_verified):
        delivery.is_verifying = delivery.is_verifying or _begin_verification(
            exchange, links, delivery, server, data, on_verified
        )
        must_wait = delivery.is_verifying
    if must_wait:
        delivery.withhold(Withholding.UNCONFIRMED, data)
    return must_wait


def choose_requirement(exchange: Exchange, links: ServerLinks) -> CommitRequirement | None:
    """Return the evidence that a commit in the arriving response needs, if any."""
    server = links.server
    if server is None:
        return None
    flags = exchange.requests.commit_flags | (HIDES_WARNINGS if hides_warnings(exchange, links, server) else 0)
    if _stays_in_block(exchange):
        return None
    is_read = partial(_is_read_only_batch, exchange)
    return links.endpoint.commit_verifier.choose_requirement(server, flags, exchange.sent_s, is_read)


def _begin_verification(
    exchange: Exchange,
    links: ServerLinks,
    delivery: Delivery,
    server: ServerConnection,
    data: bytes,
    on_verified: VerificationCallback,
) -> bool:
    requirement = choose_requirement(exchange, links)
    if requirement is None or not exchange.replies.reports_success(data):
        return False
    if not delivery.may_commit:
        delivery.may_commit = classify_connection_loss(exchange.queue).is_outcome_unknown
    if not delivery.may_commit:
        return False
    timeout_ms = links.endpoint.settings.timeouts.hold_timeout_ms
    on_result = partial(on_verified, server, len(data))
    return links.endpoint.commit_verifier.verify(server, requirement, timeout_ms, on_result)


def record_commit(exchange: Exchange, links: ServerLinks, delivery: Delivery) -> None:
    """Record the commit token and the commit of a write, if the last response contained them."""
    replies = exchange.replies
    tracker = links.endpoint.commit_tracker
    withheld_s = delivery.withheld_s
    delivery.withheld_s = 0.0
    token_row = replies.take_token_row()
    if token_row is not None and links.server is not None:
        epoch = links.server.target.epoch
        if tracker.record_token_row(epoch, token_row, exchange.sent_s):
            replies.record_write()
    if replies.completed_count:
        delivery.may_commit = False
    if replies.has_written and replies.completed_count and replies.queue.status == m.IDLE:
        replies.forget_write()
        if not replies.has_failed:
            delivery.committed_s = withheld_s or time.monotonic()


def record_acknowledgment(exchange: Exchange, links: ServerLinks, delivery: Delivery) -> None:
    """Count the commit that `record_commit` found, if any, because its response is being delivered."""
    if not delivery.committed_s:
        return
    sent_s = max(exchange.sent_s, delivery.previous_commit_s)  # in a pipeline, it has waited for the previous one
    links.endpoint.commit_tracker.record_delayed_commit(sent_s, delivery.committed_s, time.monotonic())
    delivery.previous_commit_s = delivery.committed_s
    delivery.committed_s = 0.0


def describe_interrupted_commit(
    exchange: Exchange, server: ServerConnection, loss: ConnectionLoss
) -> InterruptedCommit | None:
    """Return the commit that the unanswered work on ``server`` may have made, if any."""
    if not (server.target.is_primary and loss.is_outcome_unknown) or _is_read_only_batch(exchange):
        return None
    # A COMMIT whose command tag has been forwarded counts as acknowledged.
    tokens = [r.token.text for r in exchange.queue.pending() if r.token is not None and not r.completed_count]
    database = server.database if loss.token is None else None
    return InterruptedCommit(server.target.epoch, tokens, database, round(time.time() * 1000))


def record_abandoned_commit(exchange: Exchange, links: ServerLinks) -> None:
    """Record the work of an ending session, if it may commit. A client that has timed out is likely to repeat it."""
    server = links.server
    if server is None or exchange.queue.head is None:
        return
    commit = describe_interrupted_commit(exchange, server, classify_connection_loss(exchange.queue))
    if commit is None:
        return
    if commit.epoch == links.endpoint.routing.epoch:
        links.endpoint.interrupted_commits.add_abandoned(commit)
    else:
        links.endpoint.interrupted_commits.add(commit, ClientResponse.DISCONNECTED)


def _stays_in_block(exchange: Exchange) -> bool:
    """Return whether the fast batch certainly commits nothing, which spares every lock wait an analysis of its SQL."""
    batch = exchange.fast_batch
    if not batch.data or exchange.queue.status != m.IN_TRANSACTION:
        return False
    return _LONE_DATA_STATEMENT.fullmatch(batch.text) is not None


def _is_read(text: bytes) -> bool:
    """Return `is_read_only`, mostly without parsing: on a saturated host, this runs for every statement."""
    if len(text) > TEXT_BYTES_MAX or _WRITE_COMMAND.match(text):
        return False
    return is_read_only(_INTEGER.sub(b"1", text))  # the result is cached by text


def _is_read_only_batch(exchange: Exchange) -> bool:
    if exchange.fast_batch.data:
        return _is_read(exchange.fast_batch.text)
    pending = (response for response in exchange.queue.pending() if not response.is_hidden)
    texts = (
        response.sql
        for response in pending
        if response.sql is not None or response.state in (ResponseState.EXECUTE, ResponseState.CALL)
    )
    return not exchange.queue.has_executed and all(_is_read(text or b"") for text in texts)
