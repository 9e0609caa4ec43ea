"""The transaction pools of one endpoint: lookup, expiry, wait timeouts and utilization warnings."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import lru_cache
from itertools import islice
from typing import Final, Protocol
from weakref import WeakValueDictionary

from pydantic import JsonValue

from holdfast.core.config.traffic_classes import DEFAULT_CLASS
from holdfast.core.model.proxy_status import PoolStatus
from holdfast.core.model.role_version import RoleVersion
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.admission.sustained_conditions import PoolUtilization
from holdfast.proxy.group import WorkerGroup
from holdfast.proxy.pool.pool import Pool, PoolKey, PoolLimits, PoolRules
from holdfast.proxy.routing.route_cache import RouteCache
from holdfast.system import pacing, schedule

POLL_INTERVAL_S = 1.0


_PoolId = tuple[PoolKey, str]
"""A pool's key and traffic class."""
_RecordEvent = Callable[[str, str | None, dict[str, JsonValue]], None]

_UNKNOWN_USAGE: Final = PoolUtilization()


class PoolEndpoint(PoolRules, Protocol):
    """The members of `Endpoint` that its pools use."""

    @property
    def held_count(self) -> int: ...

    def can_serve(self) -> bool: ...


class PoolManager:
    """The pools of one endpoint. Each traffic class has its own, so that it cannot exhaust those of other classes."""

    def __init__(
        self,
        limits: PoolLimits,
        endpoint: PoolEndpoint,
        route_cache: RouteCache,
        queue_timeout_ms: Callable[[str], int],
        group: WorkerGroup | None = None,
    ) -> None:
        self.limits = limits
        """The configured limits. With several workers, the size in `Pool.limits` is this worker's current share."""
        self._group = group or WorkerGroup()
        self._endpoint = endpoint
        self._route_cache = route_cache
        self._wait_max_ms = queue_timeout_ms
        self._available_since_s = math.inf
        """Monotonic time since which a server has been available and no statement held."""
        # A pool lives as long as a session or a connection refers to it.
        self._pools: WeakValueDictionary[_PoolId, Pool] = WeakValueDictionary()
        self._usage: dict[_PoolId, PoolUtilization] = {}

    def __iter__(self) -> Iterator[Pool]:
        return iter(list(self._pools.values()))

    @property
    def capacity(self) -> int:
        """The number of server connections that all pools together may have."""
        return len(self._pools) * self.limits.size

    def get(self, key: PoolKey, traffic_class: str = DEFAULT_CLASS) -> Pool:
        pool = self._pools.get((key, traffic_class))
        if pool is None:
            limits = self._limit_to_share(0)
            self._group.needs_share.set()
            pool = Pool(key, limits, self._endpoint, route_cache=self._route_cache, traffic_class=traffic_class)
            self._pools[key, traffic_class] = pool
        return pool

    def has_waiters(self, traffic_class: str) -> bool:
        return any(pool.waiting_count for pool in self if pool.traffic_class == traffic_class)

    def set_limits(self, limits: PoolLimits) -> None:
        self.limits = limits
        for pool in self:
            pool.set_limits(self._limit_to_share(pool.limits.size))

    def _limit_to_share(self, share: int) -> PoolLimits:
        return self.limits if self._group.count == 1 else replace(self.limits, size=share)

    def reroute(self) -> None:
        """Close the idle connections that a routing change invalidates, and serve waiters with the others."""
        for pool in self:
            pool.close_idle(lambda server: self._endpoint.get_drop_reason(server) is not None)
            pool.serve_waiters()

    def close_idle_on_primary(self) -> None:
        """Close idle connections to the primary, which would delay its shutdown in a switchover."""
        for pool in self:
            pool.close_idle(lambda server: server.target.is_primary)

    def close_idle_in_database(self, database: str) -> None:
        """Close idle connections to a database, for a command that needs exclusive access to it."""
        for pool in self:
            if pool.key.database == database:
                pool.close_idle(lambda server: True)

    def close(self) -> None:
        for pool in self:
            pool.close_idle(lambda server: True)

    async def run(self, port: str, record_event: _RecordEvent) -> None:
        """Expire connections and waiters, and record events for nearly full pools, until cancelled."""
        async for _ in schedule.every(POLL_INTERVAL_S):
            await pacing.wait_if_idle()
            for pool in self:
                pool.expire()
            self._time_out_waiters(time.monotonic())
            self._sample_usage(port, record_event)

    def _time_out_waiters(self, now_s: float) -> None:
        """Apply each class's queue timeout. Time during which no server was available does not count."""
        if self._endpoint.held_count or not self._endpoint.can_serve():
            self._available_since_s = math.inf
            return
        self._available_since_s = min(self._available_since_s, now_s)
        for pool in self:
            timeout_s = self._wait_max_ms(pool.traffic_class) / 1000
            if pool.waiting_count and now_s - self._available_since_s >= timeout_s:
                pool.time_out_waiters(now_s - timeout_s)

    def _sample_usage(self, port: str, record_event: _RecordEvent) -> None:
        previous = self._usage
        self._usage = {}
        for pool in self:
            pool_id = pool.key, pool.traffic_class
            usage = self._usage[pool_id] = previous.pop(pool_id) if pool_id in previous else PoolUtilization()
            slots = pool.open_count if pool.is_capped_by_server else self.limits.size
            is_exhausted = self._group.count > 1 and pool.waiting_count  # the other workers use the rest
            if usage.sample(slots if is_exhausted else pool.open_count - len(pool.idle), slots):
                kind = "pool.nearly-full" if usage.is_nearly_full else "pool.recovered"
                detail = {"percent": usage.percent, "size": slots, "waiting": pool.waiting_count}
                record_event(kind, None, {"port": port, **_describe_pool(*pool_id), **detail})
        for pool_id, usage in previous.items():  # pools that were garbage collected
            if usage.is_nearly_full:
                record_event("pool.recovered", None, {"port": port, **_describe_pool(*pool_id)})

    def status(self) -> list[PoolStatus]:
        return [
            {
                "user": pool.key.user,
                "database": pool.key.database,
                "class": pool.traffic_class,
                "open": pool.open_count,
                "idle": len(pool.idle),
                "waiting": pool.waiting_count,
                "size": self.limits.size,
                "capped_by_server": pool.is_capped_by_server,
                "use_percent": usage.percent,
                "nearly_full": usage.is_nearly_full,
            }
            for pool in self
            for usage in (self._usage.get((pool.key, pool.traffic_class), _UNKNOWN_USAGE),)
        ]


def set_pool_share(pool: Pool, share: int) -> None:
    """Resize a worker's part of a pool. Surplus connections are closed as soon as they are idle."""
    if share != pool.limits.size:
        pool.set_limits(replace(pool.limits, size=share))
        surplus = set(islice(pool.idle, max(0, pool.open_count - share)))
        pool.close_idle(surplus.__contains__)


def _describe_pool(key: PoolKey, traffic_class: str) -> dict[str, JsonValue]:
    return {"user": key.user, "database": key.database, "class": traffic_class}


def make_pool_key(login: StartupMessage, role: RoleVersion) -> PoolKey:
    parameters = frozenset(item for item in login.parameters.items() if item[0] != "application_name")
    return _intern_pool_key(login.user, login.database, parameters, role)


_intern_pool_key = lru_cache(maxsize=1024)(PoolKey)
"""Constructor that shares one key object among equal logins, to save memory."""
