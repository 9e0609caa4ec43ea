"""Detection of a dead host from unacknowledged TCP data.

TCP_USER_TIMEOUT is unsuitable: it also closes the connection to a live server that stops reading, as happens when a
client pipelines more data than the buffers hold behind a long statement.
"""

from __future__ import annotations

import struct
from typing import Final

_TCP_INFO: Final = struct.Struct("=3xB20xI28xI")
"""The fields ``tcpi_probes``, ``tcpi_unacked`` and ``tcpi_last_ack_recv`` (milliseconds) of ``tcp_info``; see tcp(7).
"""

TCP_INFO_BYTES: Final = _TCP_INFO.size
DEAD_PEER_CHECKS: Final = 3
"""Consecutive checks without an acknowledgment. One is not enough, as it may come just after a send."""


class DeadPeerDetector:
    """Counter of consecutive failed checks on one connection."""

    __slots__ = ("_failed_checks",)

    def __init__(self) -> None:
        self._failed_checks = 0

    def check_dead(self, tcp_info: bytes, interval_ms: int) -> bool:
        """Return whether the host is considered dead. ``interval_ms`` is the time since the previous check.

        A live host answers zero-window probes, but one probe may be in flight.
        """
        probes, unacknowledged, last_ack_age_ms = _TCP_INFO.unpack_from(tcp_info)
        is_waiting = unacknowledged > 0 or probes > 1
        self._failed_checks = self._failed_checks + 1 if is_waiting and last_ack_age_ms >= interval_ms else 0
        return self._failed_checks >= DEAD_PEER_CHECKS
