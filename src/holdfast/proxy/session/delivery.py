"""The one buffer of server output that a session withholds from its client."""

from __future__ import annotations

import time
from enum import Enum, auto


class Withholding(Enum):
    """The reason for which output is withheld. They exclude each other."""

    UNCONFIRMED = auto()
    """The read lease has expired, or a commit is being verified. The trackers have not seen the output."""
    CANCELLATION = auto()
    """The throttle is canceling the statement, which may be sent again. The trackers have not seen the output."""
    ROUTED_READ = auto()
    """The primary may still have to answer instead of a standby."""
    STATE_CHECK = auto()
    """It is the end of a response, after which the session's state is read. It outlives the connection."""


class Delivery:
    """A session's withheld output, and the state of its confirmation. Times are monotonic, and 0 if there is none."""

    __slots__ = ("_data", "committed_s", "is_verifying", "may_commit", "previous_commit_s", "reason", "withheld_s")

    def __init__(self) -> None:
        self.reason: Withholding | None = None
        self._data: bytes | bytearray = b""
        self.forget_connection()

    def forget_connection(self) -> None:
        """Discard what applies only to the server connection that the session is leaving."""
        if self.reason not in (None, Withholding.STATE_CHECK):
            self.reason = None
            self._data = b""
        self.is_verifying = False
        self.may_commit = False
        """Kept until the batch ends, because finding out takes a pass over the whole queue."""
        self.withheld_s = 0.0
        """The arrival of the unconfirmed output."""
        self.committed_s = 0.0
        """The arrival of a commit of which the client has yet to be told."""
        self.previous_commit_s = 0.0

    @property
    def is_unconfirmed(self) -> bool:
        return self.reason is Withholding.UNCONFIRMED

    def withhold(self, reason: Withholding, data: bytes) -> None:
        """Append to the withheld output. Raises `RuntimeError` if that has another reason, which is a bug."""
        if not data:
            return
        if self.reason is None:
            self.reason = reason
            self._data = bytearray()
        if reason is not self.reason:
            raise RuntimeError(f"output is withheld for both {self.reason.name} and {reason.name}")
        self._data += data
        if reason is Withholding.UNCONFIRMED:
            self.withheld_s = self.withheld_s or time.monotonic()

    def peek(self, reason: Withholding) -> bytes:
        """Return the output that is withheld for ``reason``, if any."""
        return bytes(self._data) if reason is self.reason else b""

    def take(self, reason: Withholding) -> bytes:
        """Remove and return what `peek` returns."""
        data = self.peek(reason)
        if data:
            self.reason = None
            self._data = b""
        return data
