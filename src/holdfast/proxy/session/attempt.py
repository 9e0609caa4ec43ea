"""The record of the work that a session has in progress, from which that work can be sent again."""

from __future__ import annotations

from typing import NamedTuple

from holdfast.core.pgwire import messages as m
from holdfast.proxy.errors import build_outcome_unknown_error
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.fast_batch import BATCH_BYTES_MAX, iter_messages
from holdfast.proxy.protocol.response_queue import ASYNC_MESSAGES


class EarlierLoss(NamedTuple):
    """The loss of the server on which the current batch ran first."""

    node: str
    lost_at_s: float
    """Unix time."""
    reason: str
    may_have_written: bool
    """True if the batch must now run read-only, and no error may claim that it was never executed."""


class RunningWork(NamedTuple):
    """The statements that a backend had not answered when it was lost."""

    server: ServerConnection
    texts: frozenset[bytes]


class PendingCheck(NamedTuple):
    """The check that a read must pass before it runs again."""

    failed_at_s: float
    """Unix time."""
    error: m.ErrorReport
    """The answer to the read if it does not pass."""
    is_server_error: bool = False
    """True if a standby has sent that error, which therefore does not end the session."""
    running: RunningWork | None = None
    delay_s: float = 0
    """The time to wait for a crash report."""


class Attempt:
    """The current batch and the start of its transaction. With the replay policy, `TransactionRecord` has the rest."""

    __slots__ = ("earlier_loss", "pending_check", "preamble", "sent")

    def __init__(self) -> None:
        self.sent: bytes | None = None
        """The client's messages since nothing was pending; None if they cannot be sent again."""
        self.preamble: tuple[bytes, ...] = ()
        """The statements that reopen the transaction, while it has no server connection."""
        self.earlier_loss: EarlierLoss | None = None
        self.pending_check: PendingCheck | None = None

    @property
    def is_read_only(self) -> bool:
        """True if the batch is a retry that must not write."""
        return self.earlier_loss is not None and self.earlier_loss.may_have_written

    def begin(self, sent: bytes = b"") -> None:
        """Start recording a batch, of which the server already has ``sent``."""
        self.sent = sent

    def rule_out_resend(self) -> None:
        self.sent = None

    def restart(
        self, preamble: tuple[bytes, ...], earlier_loss: EarlierLoss | None, check: PendingCheck | None
    ) -> None:
        """Prepare for the next connection, with the fields of a `Restart`.

        If an earlier attempt may have written, its loss is kept, so that all later attempts stay read-only.
        """
        self.preamble = preamble
        self.pending_check = check or self.pending_check
        if earlier_loss is not None and not self.is_read_only:
            self.earlier_loss = earlier_loss

    def is_server_error(self, report: m.ErrorReport) -> bool:
        """Return whether ``report`` is a standby's answer to the first attempt."""
        check = self.pending_check
        return check is not None and check.is_server_error and report is check.error

    def adjust_error(self, report: m.ErrorReport) -> m.ErrorReport:
        """Replace an error that claims that nothing was executed, if an earlier attempt may have written."""
        earlier = self.earlier_loss
        if earlier is None or not earlier.may_have_written:
            return report
        return build_outcome_unknown_error(earlier.reason)

    def on_attached(self) -> None:
        """Forget the preamble and the check, which the new connection has run."""
        self.preamble = ()
        self.pending_check = None

    def record_request(self, message: bytes) -> None:
        """Add a client's message to `sent`. A batch beyond `BATCH_BYTES_MAX` is not kept, and cannot be sent again."""
        if self.sent is not None and len(self.sent) + len(message) <= BATCH_BYTES_MAX:
            self.sent += message
        else:
            self.sent = None

    def record_response(self, output: bytes) -> None:
        """Rule out a resend once the client receives anything but asynchronous messages."""
        if self.sent is not None and any(kind not in ASYNC_MESSAGES for kind, _, _ in iter_messages(output)):
            self.sent = None

    def end(self) -> None:
        """Forget the batch, which has been answered."""
        self.sent = None
        self.preamble = ()
        self.earlier_loss = None
        self.pending_check = None
