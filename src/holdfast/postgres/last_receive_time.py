"""Upper bound on the time at which a standby last received WAL. It cannot have confirmed any later commit."""

from holdfast.core.model.lsn import Lsn


class WalReceiveTracker:
    """Tracker of that time, in seconds on the event loop's clock. A value is valid until the end of WAL moves."""

    def __init__(self) -> None:
        self._received_at_s: float | None = None
        self._end_lsn: Lsn | None = None

    def record_no_walreceiver(self, now_s: float, end: Lsn | None) -> None:
        """Record that no walreceiver ran at ``now_s``. The first such time is kept while the ``end`` of WAL stays."""
        if self._received_at_s is None or end != self._end_lsn:
            self._received_at_s = now_s
            self._end_lsn = end

    def record_walreceiver(self) -> None:
        """Record that a walreceiver runs, so that no bound is known."""
        self._received_at_s = None

    def record_last_message(self, at_s: float, end: Lsn) -> None:
        self._received_at_s = at_s
        self._end_lsn = end

    def get_last_receive_s(self, end: Lsn, now_s: float) -> float:
        """Return the latest time at which the standby can have received WAL, or `now_s` if that is unknown.

        `end` is the end of WAL after streaming has stopped.
        """
        return self._received_at_s if self._received_at_s is not None and end == self._end_lsn else now_s
