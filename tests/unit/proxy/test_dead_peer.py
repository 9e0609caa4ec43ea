"""An unreachable host is distinguished from a peer that is not reading."""

import struct

import pytest

from holdfast.proxy.net.dead_peer import DEAD_PEER_CHECKS, DeadPeerDetector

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
