"""The decisions that the stages of the statement path return. Only the session carries them out.

After any decision other than `Reject`, the same message passes through all stages again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import OutgoingMessages
from holdfast.proxy.reads.standbys import RoutedWork
from holdfast.proxy.session.attempt import EarlierLoss, PendingCheck


@dataclass(frozen=True, slots=True)
class Reject:
    """Answer the message with an error. No server receives the rest of its batch."""

    report: m.ErrorReport


@dataclass(frozen=True, slots=True)
class Restart:
    """Give up the server connection, and repeat work on the next one. The module `restart` creates these."""

    preamble: tuple[bytes, ...] = ()
    """The statements that reopen the transaction."""
    batch: bytes = b""
    """The client's messages to send again."""
    earlier_loss: EarlierLoss | None = None
    """The loss of the server that ran the batch before, if that is the cause."""
    check: PendingCheck | None = None
    """The check that the batch must pass on its next server, if any."""


@dataclass(frozen=True, slots=True)
class Stall:
    """Send the proxy's own ``messages``, and wait until the server has answered everything that is pending."""

    messages: OutgoingMessages = field(default_factory=list)


WaitResult = ServerConnection | RoutedWork | Reject | Restart | None
"""The connection to continue on, a further decision, or None to continue as before."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Buffer the client's input until a function returns. It may raise `ServerRefusedError`.

    The function is ``until``. Its `ServerRefusedError` ends the session.
    """

    until: Callable[[], Awaitable[WaitResult]]
    releases_server: bool = False
    """True if an idle pooled connection returns to its pool meanwhile."""


Decision = Wait | Stall | Reject | Restart | None
"""None means that the message continues to the next stage."""
