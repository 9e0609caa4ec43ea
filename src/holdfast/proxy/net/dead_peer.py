"""Whether a server's host is gone: it acknowledges nothing of what was sent.

TCP_USER_TIMEOUT would tell as well, but it also ends a connection whose server is there and reads nothing for a while,
as while a statement runs behind which its client sends more than the buffers hold.
"""

from __future__ import annotations

import struct
from typing import Final

_TCP_INFO: Final = struct.Struct("=3xB20xI28xI")
"""Of tcp(7)'s ``tcp_info``: ``tcpi_probes``, ``tcpi_unacked`` and ``tcpi_last_ack_recv`` (milliseconds)."""

TCP_INFO_BYTES: Final = _TCP_INFO.size
DEAD_PEER_CHECKS: Final = 3
"""So many looks in a row must find that nothing was acknowledged since the last one: the first one may come just after
something was sent."""


class DeadPeerDetector:
    """What the looks at one connection have found."""

    __slots__ = ("_failed_checks",)

    def __init__(self) -> None:
        self._failed_checks = 0

    def check_dead(self, tcp_info: bytes, interval_ms: int) -> bool:
        """Whether the host is to be taken for gone; ``info`` is the ``tcp_info`` of now, ``pause_ms`` after the last.

        A probe of a window that is closed is answered by whoever is there; one may be on its way.
        """
        probes, unacknowledged, last_ack_age_ms = _TCP_INFO.unpack_from(tcp_info)
        is_waiting = unacknowledged > 0 or probes > 1
        self._failed_checks = self._failed_checks + 1 if is_waiting and last_ack_age_ms >= interval_ms else 0
        return self._failed_checks >= DEAD_PEER_CHECKS
