"""An unreachable host is distinguished from a peer that is not reading."""

import asyncio
import socket
import struct
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.proxy.net.dead_peer import DEAD_PEER_CHECKS, DeadPeerDetector, probe_peer
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.routing.router import ServerTarget
from tests.support.simulated_time import in_simulated_time

PAUSE_MS = 1000


def info(probes: int, unacknowledged: int, last_ack_ms: int) -> bytes:
    """Build a ``struct tcp_info`` (linux/tcp.h)."""
    return struct.pack("=8B12I", 0, 0, 0, probes, 0, 0, 0, 0, *[0] * 4, unacknowledged, *[0] * 7)[:56] + struct.pack(
        "=I", last_ack_ms
    )


@pytest.mark.parametrize(("probes", "unacknowledged"), [(0, 3), (2, 0)])
def test_peer_that_acknowledges_nothing_is_dead(probes: int, unacknowledged: int) -> None:
    detector = DeadPeerDetector()
    results = [
        detector.check_dead(info(probes, unacknowledged, 1500 + check * PAUSE_MS), PAUSE_MS)
        for check in range(DEAD_PEER_CHECKS)
    ]
    assert results == [False] * (DEAD_PEER_CHECKS - 1) + [True]


@pytest.mark.parametrize(
    "seen",
    [
        info(0, 0, 9000),  # nothing was sent
        info(1, 0, 9000),  # a zero window probe is in flight
        info(0, 3, 10),  # the peer is reading
    ],
)
def test_responsive_or_idle_peer_is_not_dead(seen: bytes) -> None:
    detector = DeadPeerDetector()
    assert not any(detector.check_dead(seen, PAUSE_MS) for _ in range(10))


def test_data_sent_after_an_idle_period_gets_time_to_be_acknowledged() -> None:
    detector = DeadPeerDetector()
    assert not any(detector.check_dead(info(0, 1, last_ms), PAUSE_MS) for last_ms in (9000, 900, 9000, 900, 9000, 900))


class ProbedSocket:
    """A socket whose peer is ``s``ilent, ``r``etransmitting or ``i``dle at each check, or that is ``c``losed."""

    family = socket.AF_INET

    def __init__(self, states: str) -> None:
        self.states = list(states)
        self.options = {socket.TCP_KEEPIDLE: 60, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 6}

    def fileno(self) -> int:
        return -1 if self.states[0] == "c" else 0

    def setsockopt(self, level: int, option: int, value: int) -> None:
        self.options[option] = value

    def getsockopt(self, level: int, option: int, size_bytes: int = 0) -> object:
        if option != socket.TCP_INFO:
            return self.options[option]
        probes, age_ms = {"s": (2, 3000), "r": (2, 2999), "i": (1, 9000)}[self.states.pop(0)]
        return struct.pack("=3xB20xI28xI", probes, 0, age_ms)


@pytest.mark.parametrize(
    ("states", "dead_s", "is_restored"),
    [("sss", [9], False), ("isss", [12], False), ("iiii", [], True), ("iiirrsi", [], True), ("ss", [], False)],
)
@in_simulated_time
async def test_probe_ends_when_the_peer_is_dead_or_has_answered(
    states: str, dead_s: list[float], is_restored: bool
) -> None:
    sock: Any = ProbedSocket(states + "c")
    own_options = dict(sock.options)
    reports: list[float] = []
    for _ in range(2):
        probe_peer(sock, 9000, lambda: reports.append(asyncio.get_running_loop().time()))
    await asyncio.sleep(60)
    assert (reports, sock.options == own_options, sock.states) == (dead_s, is_restored, ["c"])


@pytest.mark.parametrize(("states", "is_aborted"), [("sss", True), ("ssissi", False)])
@in_simulated_time
async def test_server_connection_is_aborted_after_five_seconds_of_silence(states: str, is_aborted: bool) -> None:
    sock = ProbedSocket(states + "c")
    transport = Mock(get_extra_info=lambda name: sock, is_closing=lambda: False)
    server = ServerConnection(ServerTarget("n1", "host", 1, 1, True))
    server.connection_made(transport)
    keepalives = {socket.SO_KEEPALIVE: 1, socket.TCP_KEEPIDLE: 1, socket.TCP_KEEPINTVL: 1, socket.TCP_KEEPCNT: 4}
    assert sock.options == keepalives
    await asyncio.sleep(4.99)
    was_open = server.is_open
    await asyncio.sleep(0.02)
    assert (was_open, server.is_open) == (True, not is_aborted)
    await asyncio.sleep(60)
    assert (server.is_open, sock.states) == (not is_aborted, ["c"])
