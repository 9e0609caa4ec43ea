"""Longer timeouts while a node is short of CPU time."""

import socket
from dataclasses import replace

import pytest

from holdfast.agent.observation_builder import Observer
from holdfast.agent.probes import HttpPeerClient
from holdfast.core.model.node_health import NodeHealth
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.ha.actions import KillPostgres
from holdfast.ha.health_evidence import SqlProbeState
from holdfast.ha.rules import NODE_RULES
from holdfast.ha.slowdown import MAX_SLOWDOWN, SlowdownEstimator, find_slowdown, scale_timeouts
from tests.support.ha.builders import N1, N3, NOW_MS, TIMEOUTS, peer, standby
from tests.unit.agent.test_observation_builder import poll

_STEPS_MS = range(0, 60_000, TIMEOUTS.loop_interval_ms)


def observe(estimator: SlowdownEstimator, duration_s: float, waiting_share: float) -> int:
    for _ in range(int(duration_s * 4)):
        estimator.observe(0.25, 0.25 * waiting_share)
    return estimator.slowdown


@pytest.mark.parametrize(("waiting_share", "slowdown"), [(0, 1), (0.45, 1), (0.75, 4), (1, MAX_SLOWDOWN)])
def test_slowdown_follows_the_share_of_time_spent_waiting(waiting_share: float, slowdown: int) -> None:
    assert observe(SlowdownEstimator(), 2, waiting_share) == slowdown


def test_short_burst_causes_no_slowdown() -> None:
    assert observe(SlowdownEstimator(), 0.75, 1) == 1


def test_slowdown_outlasts_a_quiet_moment_and_then_ends() -> None:
    estimator = SlowdownEstimator()
    observe(estimator, 2, 1)
    assert observe(estimator, 2, 0) > 5
    assert observe(estimator, 10, 0) == 1


def test_slowdown_of_a_silent_peer_expires() -> None:
    peers = [peer(N3, health=NodeHealth(slowdown=4))]
    limit_ms = NOW_MS + 4 * TIMEOUTS.hang_timeout_ms
    assert find_slowdown(None, peers, limit_ms, TIMEOUTS) == 4
    assert find_slowdown(None, peers, limit_ms + 1, TIMEOUTS) == 1


def test_slowdown_does_not_explain_the_silence_of_a_kernel() -> None:
    slow = peer(N1, health=NodeHealth(slowdown=10))
    lost = replace(slow, is_host_silent=True)
    limit_ms = NOW_MS + TIMEOUTS.unreachable_timeout_ms
    assert find_slowdown(None, [slow], limit_ms, TIMEOUTS) == 10
    assert find_slowdown(None, [lost], limit_ms - 1, TIMEOUTS) == 10
    assert find_slowdown(None, [lost], limit_ms, TIMEOUTS) == 1


async def test_host_is_silent_only_if_it_neither_accepts_nor_refuses() -> None:
    client = HttpPeerClient(TIMEOUTS, "token")
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        assert not await client.is_host_silent(url)  # although no process calls accept
        assert await client.is_host_silent(url)  # the queue is full now, so the kernel drops the packets
    assert not await client.is_host_silent(url)


def test_leases_and_confirmed_hangs_are_not_scaled() -> None:
    scaled = scale_timeouts(TIMEOUTS, 5)
    assert scaled.walsender_kill_timeout_ms == 5 * TIMEOUTS.walsender_kill_timeout_ms
    for name in ("read_lease_ms", "leader_lease_ms", "proxy_lease_s", "lease_margin_ms", "confirmed_hang_timeout_ms"):
        assert getattr(scaled, name) == getattr(TIMEOUTS, name)


@pytest.mark.parametrize(
    ("own", "primary", "other", "factor"), [(1, 1, 1, 1), (4, 1, 1, 4), (1, 4, 1, 4), (1, 1, 4, 1)]
)
def test_vote_is_delayed_only_by_a_slow_voter_or_primary(own: int, primary: int, other: int, factor: int) -> None:
    observer = Observer("n2", TIMEOUTS)

    def votes(silent_ms: int) -> bool:
        peers = {
            "n1": peer(N1, status=ServerStatus.PRIMARY, health=NodeHealth(slowdown=primary)),
            "n3": peer(N3, NOW_MS + silent_ms, health=NodeHealth(slowdown=other)),
        }
        result = poll(standby(1, 100, "n1:1"), NOW_MS + silent_ms, peers)
        o = observer.observe(replace(result, health=NodeHealth(slowdown=own), probe=SqlProbeState(NOW_MS)))
        return o.health_status is not None and o.health_status.requires_failover

    assert next(filter(votes, _STEPS_MS)) == factor * TIMEOUTS.unreachable_timeout_ms


@pytest.mark.parametrize("slowdown", [1, 10])
def test_unresponsive_standby_is_killed_later_on_a_slow_host(slowdown: int) -> None:
    observer = Observer("n2", TIMEOUTS)

    def kills(silent_ms: int) -> bool:
        result = poll(ServerView(ServerStatus.UNRESPONSIVE), NOW_MS + silent_ms)
        o = observer.observe(replace(result, health=NodeHealth(slowdown=slowdown)))
        return KillPostgres() in NODE_RULES["follow.unresponsive"].build_actions(o)

    assert next(filter(kills, _STEPS_MS)) == slowdown * TIMEOUTS.hang_timeout_ms


def test_estimate_begins_at_one_and_covers_the_last_two_seconds() -> None:
    estimator = SlowdownEstimator()
    assert estimator.slowdown == 1
    for elapsed_s, waited_s in ((0.5, 0), (1.5, 0), (1.5, 1.125), (0.5, 0.375)):
        estimator.observe(elapsed_s, waited_s)
    assert estimator.slowdown == 4


def test_peers_without_a_usable_measurement_hide_no_other() -> None:
    lost = replace(peer(N1, NOW_MS - 2000, health=NodeHealth(slowdown=10)), is_host_silent=True)
    slowdown = find_slowdown(None, [peer(N1), lost, peer(N3, health=NodeHealth(slowdown=2))], NOW_MS, TIMEOUTS)
    assert scale_timeouts(TIMEOUTS, slowdown).hang_timeout_ms == 2 * TIMEOUTS.hang_timeout_ms
