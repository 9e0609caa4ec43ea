"""Messages that the proxy inserts into the stream from a client to its server."""

from __future__ import annotations

from typing import NamedTuple

from holdfast.proxy.protocol.commit_tracking import OutgoingMessages
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseQueue


class InjectedMessages(NamedTuple):
    """Messages to send before a client's message, or instead of it."""

    data: bytes
    response: PendingResponse | None
    """The response to expect for the client's message."""
    replaces_message: bool = False


def register_injected(queue: ResponseQueue, messages: OutgoingMessages) -> bytes:
    """Add the expected responses to ``queue``, and return the bytes that the caller must send."""
    for message, response in messages:
        queue.on_sent(message[0], response)
    return b"".join(message for message, _ in messages)
