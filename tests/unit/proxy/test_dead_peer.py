"""A host that is gone is told from one that reads nothing."""

from __future__ import annotations

import struct

import pytest

from holdfast.proxy.net.dead_peer import DEAD_PEER_CHECKS, DeadPeerDetector

PAUSE_MS = 1000


def info(probes: int, unacknowledged: int, last_ack_ms: int) -> bytes:
    """As the kernel lays it out (linux/tcp.h, struct tcp_info)."""
    return struct.pack("=8B12I", 0, 0, 0, probes, 0, 0, 0, 0, *[0] * 4, unacknowledged, *[0] * 7)[:56] + struct.pack(
        "=I", last_ack_ms
    )


@pytest.mark.parametrize(("probes", "unacknowledged"), [(0, 3), (2, 0)])
def test_a_host_that_acknowledges_nothing_is_gone(probes: int, unacknowledged: int) -> None:
    silence = DeadPeerDetector()
    looks = [
        silence.check_dead(info(probes, unacknowledged, 1500 + look * PAUSE_MS), PAUSE_MS)
        for look in range(DEAD_PEER_CHECKS)
    ]
    assert looks == [False] * (DEAD_PEER_CHECKS - 1) + [True]


@pytest.mark.parametrize(
    "seen",
    [
        info(0, 0, 9000),  # nothing was sent
        info(1, 0, 9000),  # a probe of a closed window is on its way
        info(0, 3, 10),  # it reads
    ],
)
def test_one_that_is_there_is_not(seen: bytes) -> None:
    silence = DeadPeerDetector()
    assert not any(silence.check_dead(seen, PAUSE_MS) for _ in range(10))


def test_something_that_was_sent_after_a_rest_is_waited_for() -> None:
    silence = DeadPeerDetector()
    assert not any(silence.check_dead(info(0, 1, last_ms), PAUSE_MS) for last_ms in (9000, 900, 9000, 900, 9000, 900))
