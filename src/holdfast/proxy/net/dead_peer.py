"""Detection of a dead host from unacknowledged TCP data.

TCP_USER_TIMEOUT is unsuitable: it also closes the connection to a live server that stops reading, as happens when a
client pipelines more data than the buffers hold behind a long statement.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable
from typing import Final

_TCP_INFO: Final = struct.Struct("=3xB20xI28xI")
"""The fields ``tcpi_probes``, ``tcpi_unacked`` and ``tcpi_last_ack_recv`` (milliseconds) of ``tcp_info``; see tcp(7).
"""

TCP_INFO_BYTES: Final = _TCP_INFO.size
DEAD_PEER_CHECKS: Final = 3
"""Consecutive checks without an acknowledgment. One is not enough, as it may come just after a send."""
_PROBE_OPTIONS: Final = {socket.TCP_KEEPINTVL: 1, socket.TCP_KEEPCNT: 127, socket.TCP_KEEPIDLE: 1}
"""A keepalive every second, with the largest count, which leaves the decision to the `DeadPeerDetector`."""


class DeadPeerDetector:
    """Counter of consecutive failed checks on one connection."""

    __slots__ = ("_failed_checks", "is_waiting")

    def __init__(self) -> None:
        self._failed_checks = 0
        self.is_waiting = False
        """True if data or keepalives were unacknowledged at the last check."""

    def check_dead(self, tcp_info: bytes, interval_ms: int) -> bool:
        """Return whether the host is considered dead. ``interval_ms`` is the time since the previous check.

        A live host answers zero-window probes, but one probe may be in flight.
        """
        probes, unacknowledged, last_ack_age_ms = _TCP_INFO.unpack_from(tcp_info)
        self.is_waiting = unacknowledged > 0 or probes > 1
        self._failed_checks = self._failed_checks + 1 if self.is_waiting and last_ack_age_ms >= interval_ms else 0
        return self._failed_checks >= DEAD_PEER_CHECKS


def probe_peer(sock: socket.socket, timeout_ms: int, on_dead: Callable[[], None]) -> None:
    """Send keepalives for a while, and call ``on_dead`` if the peer's host is silent for ``timeout_ms``.

    A host that has closed the connection resets it at the first keepalive. The socket's own keepalive settings return
    afterwards, so a later interruption of the network is tolerated as before.
    """
    if sock.family not in (socket.AF_INET, socket.AF_INET6) or sock.fileno() < 0:
        return
    saved = {option: sock.getsockopt(socket.IPPROTO_TCP, option) for option in _PROBE_OPTIONS}
    if saved == _PROBE_OPTIONS:  # an earlier call is still in progress
        return
    detector = DeadPeerDetector()
    interval_ms = timeout_ms // DEAD_PEER_CHECKS
    loop = asyncio.get_running_loop()

    def check(remaining: int) -> None:
        if sock.fileno() < 0:
            return
        if detector.check_dead(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO_BYTES), interval_ms):
            on_dead()
        elif remaining > 0 or detector.is_waiting:  # a host that only retransmits its own data is not yet silent
            loop.call_later(interval_ms / 1000, check, remaining - 1)
        else:
            _set_options(sock, saved)

    _set_options(sock, _PROBE_OPTIONS)
    # The first check can come before two keepalives have been missed, so there is one more than needed.
    loop.call_later(interval_ms / 1000, check, DEAD_PEER_CHECKS)


def _set_options(sock: socket.socket, options: dict[int, int]) -> None:
    for option, value in options.items():
        sock.setsockopt(socket.IPPROTO_TCP, option, value)
