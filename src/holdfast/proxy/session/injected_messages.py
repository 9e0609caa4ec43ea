"""Messages that the proxy inserts into the stream from a client to its server."""

from __future__ import annotations

from holdfast.proxy.protocol.commit_tracking import OutgoingMessages
from holdfast.proxy.protocol.response_queue import ResponseQueue


def register_injected(queue: ResponseQueue, messages: OutgoingMessages) -> bytes:
    """Add the expected responses to ``queue``, and return the bytes that the caller must send."""
    for message, response in messages:
        queue.on_sent(message[0], response)
    return b"".join(message for message, _ in messages)
