"""Longer timeouts while a node is short of CPU time (docs/internals/failure-detection.md, "CPU starvation").

A process that waits for a CPU during nine tenths of the time has a slowdown of 10. Each agent reports its slowdown, and
the timeouts that declare something failed are multiplied by it. Elsewhere, a `Deadline` serves this purpose by not
counting the time spent waiting. The HA rules cannot use one, because they keep no state and judge processes on other
hosts.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.deadline import compute_slowdown
from holdfast.core.model.node_health import NodeHealth
from holdfast.ha.observation import PeerState

MAX_SLOWDOWN: Final = 10
_WINDOW_S: Final = 2.0
"""Period over which the wait is averaged, so that a short burst of work changes no timeout."""
_HALF_LIFE_S: Final = 5.0
"""Time in which the slowdown halves, so that one quiet moment does not make every running timeout expire."""

SCALED_TIMEOUTS: Final = (
    "confirmed_storage_stall_timeout_ms",
    "discard_wal_grace_ms",
    "election_timeout_ms",
    "hang_timeout_ms",
    "heartbeat_interval_ms",
    "leader_restart_grace_ms",
    "peer_timeout_ms",
    "promotion_timeout_ms",
    "rejoin_timeout_ms",
    "replication_stall_timeout_ms",
    "standby_removal_timeout_ms",
    "storage_stall_timeout_ms",
    "unreachable_timeout_ms",
    "walsender_idle_timeout_ms",
    "walsender_kill_timeout_ms",
)
"""Safety depends on none of these. The rules use the heartbeat interval to decide whether a report is recent."""


class SlowdownEstimator:
    """The slowdown of the local node, from 1 to `MAX_SLOWDOWN`. It is 1 until half of the time is spent waiting."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque()
        self._estimate = 1.0

    @property
    def slowdown(self) -> int:
        return int(self._estimate)

    def observe(self, elapsed_s: float, waited_s: float) -> None:
        """Record that a process has waited for a CPU during ``waited_s`` of the last ``elapsed_s``."""
        self._samples.append((elapsed_s, waited_s))
        period_s = sum(elapsed for elapsed, _ in self._samples)
        while period_s - self._samples[0][0] >= _WINDOW_S:
            period_s -= self._samples.popleft()[0]
        waiting_share = sum(waited for _, waited in self._samples) / max(period_s, _WINDOW_S)
        measured = compute_slowdown(waiting_share, MAX_SLOWDOWN)
        self._estimate = max(measured, self._estimate * 0.5 ** (elapsed_s / _HALF_LIFE_S))


def find_slowdown(local: NodeHealth | None, peers: Iterable[PeerState], now_ms: int, timeouts: Timeouts) -> int:
    """Return the greatest slowdown of this node and ``peers``, except those whose slowdown cannot explain a silence."""
    slowdown = 1 if local is None else local.slowdown
    for peer in peers:
        health = None if peer.report is None else peer.report.health
        if health is None or peer.responded_ms is None:
            continue
        if peer.is_host_silent and now_ms - peer.responded_ms >= timeouts.unreachable_timeout_ms:
            continue  # the kernel does not wait for a CPU behind other processes
        if now_ms - peer.responded_ms <= health.slowdown * timeouts.hang_timeout_ms:
            slowdown = max(slowdown, health.slowdown)
    return slowdown


def scale_timeouts(timeouts: Timeouts, slowdown: int) -> Timeouts:
    """Return ``timeouts`` with the `SCALED_TIMEOUTS` multiplied by ``slowdown``."""
    if slowdown == 1:
        return timeouts
    return timeouts.model_copy(update={name: slowdown * getattr(timeouts, name) for name in SCALED_TIMEOUTS})
