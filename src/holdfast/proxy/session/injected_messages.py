"""Messages that the proxy inserts into the stream from a client to its server."""

from __future__ import annotations

from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.commit_tracking import OutgoingMessages, build_hidden_command, build_hidden_sync
from holdfast.proxy.protocol.proxy_commands import build_error_statement
from holdfast.proxy.protocol.response_queue import ResponseQueue


def build_hidden_failure(report: m.ErrorReport) -> OutgoingMessages:
    """Build a batch that fails the server's transaction block with ``report``, of which the client sees nothing."""
    hint = "The statement was waiting in the proxy."
    messages = build_hidden_command(build_error_statement(report.text, hint, report.sqlstate))
    for _, response in messages:
        assert response is not None
        response.is_suppressed = True
    return [*messages, build_hidden_sync()]


def register_injected(queue: ResponseQueue, messages: OutgoingMessages) -> bytes:
    """Add the expected responses to ``queue``, and return the bytes that the caller must send."""
    for message, response in messages:
        queue.on_sent(message[0], response)
    return b"".join(message for message, _ in messages)
