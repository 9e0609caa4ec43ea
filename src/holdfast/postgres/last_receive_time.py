"""When a standby last can have received log: nothing that its upstream sent later can have been confirmed by it."""

from __future__ import annotations

from holdfast.model.lsn import Lsn


class WalReceiveTracker:
    """Times in seconds on the loop's clock. What was noted holds only while the log still ends where it ended then."""

    def __init__(self) -> None:
        self._received_at_s: float | None = None
        self._end_lsn: Lsn | None = None

    def record_no_walreceiver(self, now_s: float, end: Lsn | None) -> None:
        """There is no walreceiver now."""
        if self._received_at_s is None or end != self._end_lsn:
            self._received_at_s, self._end_lsn = now_s, end

    def record_walreceiver(self) -> None:
        """There is a walreceiver now; who wants to know more asks it."""
        self._received_at_s = None

    def record_last_message(self, at_s: float, end: Lsn) -> None:
        """The walreceiver says when its last message came."""
        self._received_at_s, self._end_lsn = at_s, end

    def get_last_receive_s(self, end: Lsn, now_s: float) -> float:
        """When the last message can have come, given where the log ends now that nobody receives any more."""
        return self._received_at_s if self._received_at_s is not None and end == self._end_lsn else now_s
