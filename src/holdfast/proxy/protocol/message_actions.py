"""What becomes of a client's messages, and which of them are alike in that."""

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
    """What becomes of one message of the client."""

    FORWARD = auto()
    DROP = auto()
    WAIT = auto()
    """For a server."""
    QUEUE = auto()
    """To be let in."""
    STALL = auto()
    """It waits for the pending responses of the server (`preflight`)."""
    END = auto()
    """The session ends before it; what was sent ahead of it still runs."""
