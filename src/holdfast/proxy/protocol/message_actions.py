"""Classification of client messages, and the actions that a session can take on them."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from holdfast.pgwire import messages as m
from holdfast.proxy.protocol.response_queue import EXTENDED_MESSAGES

STREAMED_CLIENT_MESSAGES: Final = frozenset((m.COPY_DATA,))
IGNORED_WHEN_IDLE: Final = frozenset((m.FLUSH, m.COPY_DATA, m.COPY_DONE, m.COPY_FAIL))
SELF_CONTAINED_MESSAGES: Final = frozenset((m.QUERY, m.FUNCTION_CALL))
WORK_STARTING_MESSAGES: Final = frozenset((*SELF_CONTAINED_MESSAGES, *EXTENDED_MESSAGES))


class MessageAction(Enum):
    """The proxy's decision on one client message."""

    FORWARD = auto()
    DROP = auto()
    WAIT = auto()
    """Wait for a server connection."""
    QUEUE = auto()
    """Wait for admission."""
    STALL = auto()
    """Wait for the server's pending responses."""
    END = auto()
    """End the session. Messages that were already forwarded still run."""
