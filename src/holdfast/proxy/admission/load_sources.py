"""Division of a server's load among this proxy, the others and direct clients. Times are monotonic milliseconds."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from holdfast.core.model.server_activity import ServerActivity

NEGLIGIBLE_SHARE: Final = 0.1
"""Load, relative to that of direct clients, which is never held back: the others would hardly become faster."""
_BACKEND_TTL_MS: Final = 10_000.0
"""Time for which a backend counts as this proxy's. A short transaction has ended by the time its sample arrives."""
_SUSTAINED_MS: Final = 1000.0
"""Time for which a load must be unexplained to count as direct, because the other proxies report theirs later."""


class LoadSources:
    """The origin of the load of one server."""

    def __init__(self) -> None:
        self.own_load = 0.0
        self.direct_load = 0.0
        """The load that passes through no proxy; 0 unless it would occupy the CPUs twice over."""
        self.allowed_load = 0.0
        """This proxy's part of the load that expensive executions may cause without a limit."""
        self._seen_ms: dict[int, float] = {}
        self._unexplained: deque[tuple[float, float]] = deque()

    def add_sample(self, activity: ServerActivity, proxy: str, pids: Iterable[int], now_ms: float) -> None:
        """Apply a sample. ``pids`` are the backends on which the proxy named ``proxy`` has a transaction."""
        self._seen_ms = {pid: ms for pid, ms in self._seen_ms.items() if now_ms - ms < _BACKEND_TTL_MS}
        self._seen_ms.update(dict.fromkeys(pids, now_ms))
        self.own_load = sum(load for pid, load in activity.loads.items() if pid in self._seen_ms)
        proxied_load = self.own_load + sum(report.load for report in activity.reports if report.proxy != proxy)
        sustained_load = self._find_sustained(activity.load - proxied_load, now_ms)
        self.direct_load = sustained_load if sustained_load > 2 * activity.cpus else 0.0
        # The other proxies are taken to run a similar mix of statements.
        own_part = self.own_load / proxied_load if self.own_load else 1.0
        self.allowed_load = own_part * max(activity.cpus, NEGLIGIBLE_SHARE * self.direct_load)

    def _find_sustained(self, load: float, now_ms: float) -> float:
        history = self._unexplained
        history.append((now_ms, load))
        if now_ms - history[0][0] < _SUSTAINED_MS:
            return 0.0
        while now_ms - history[1][0] >= _SUSTAINED_MS:
            history.popleft()
        return min(earlier for _, earlier in history)
