"""All pools of one port, and by what they are found."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import Final, Protocol
from weakref import WeakValueDictionary

from pydantic import JsonValue

from holdfast.admission.sustained_conditions import PoolUtilization
from holdfast.config.traffic_classes import DEFAULT_CLASS
from holdfast.proxy.pool.pool import Pool, PoolKey, PoolLimits, PoolRules, PoolWaiter
from holdfast.proxy.routing.route_cache import RouteCache

POLL_INTERVAL_S = 1.0
"""Between two looks at how long connections have been there, and how many are in use."""


_PoolId = tuple[PoolKey, str]
"""A pool's key and traffic class."""
_RecordEvent = Callable[[str, str | None, dict[str, JsonValue]], None]

_UNKNOWN_USAGE: Final = PoolUtilization()


class PoolEndpoint(PoolRules, Protocol):
    """What a port says of those who wait for a connection."""

    @property
    def held_count(self) -> int:
        """How many have waited since no server was to be had."""

    def can_serve(self) -> bool:
        """Whether one is to be had."""


class PoolManager:
    """All pools of one port: each class of traffic has its own, so that none uses up the connections of another."""

    def __init__(
        self,
        limits: PoolLimits,
        endpoint: PoolEndpoint,
        route_cache: RouteCache,
        queue_timeout_ms: Callable[[str], int],
    ) -> None:
        """``queue_timeout_ms``: of a class of traffic."""
        self._limits = limits
        self._endpoint = endpoint
        self._route_cache = route_cache
        self._wait_max_ms = queue_timeout_ms
        self._available_since_s = math.inf
        """Since when nobody has waited for a server itself."""
        # Sessions and connections keep their pool; one that has neither goes by itself.
        self._pools: WeakValueDictionary[_PoolId, Pool] = WeakValueDictionary()
        self._usage: dict[_PoolId, PoolUtilization] = {}

    def __iter__(self) -> Iterator[Pool]:
        return iter(list(self._pools.values()))

    @property
    def capacity(self) -> int:
        """The number of server connections that all pools together may have."""
        return len(self._pools) * self._limits.size

    def get(self, key: PoolKey, traffic_class: str = DEFAULT_CLASS) -> Pool:
        """The pool for a key and a class."""
        pool = self._pools.get((key, traffic_class))
        if pool is None:
            pool = Pool(key, self._limits, self._endpoint, route_cache=self._route_cache, traffic_class=traffic_class)
            self._pools[key, traffic_class] = pool
        return pool

    def requeue_on_server_full(self, pool: Pool) -> PoolWaiter:
        """As `Pool.requeue_on_server_full`. Another class gives up a connection that it does not use, to make room."""
        login = pool.key.user, pool.key.database  # not the whole key: a class may be named at login
        sibling = next((p for p in self if p.idle and p is not pool and (p.key.user, p.key.database) == login), None)
        if sibling is not None:
            unused = next(iter(sibling.idle))
            sibling.close_idle(lambda server: server is unused)
        return pool.requeue_on_server_full()

    def set_limits(self, limits: PoolLimits) -> None:
        """Others are in force, for connections that are there as well."""
        self._limits = limits
        for pool in self:
            pool.set_limits(limits)

    def reroute(self) -> None:
        """The routing has changed: close what must not be used, hand out what may be used again."""
        for pool in self:
            pool.close_idle(lambda server: self._endpoint.get_drop_reason(server) is not None)
            pool.serve_waiters()

    def close_idle_on_primary(self) -> None:
        """A switchover is announced: what nobody uses would only make the primary's stop longer."""
        for pool in self:
            pool.close_idle(lambda server: server.target.is_primary)

    def close_idle_in_database(self, database: str) -> None:
        """Close what nobody uses there: somebody wants the database for himself."""
        for pool in self:
            if pool.key.database == database:
                pool.close_idle(lambda server: True)

    def close(self) -> None:
        """Close all that is idle."""
        for pool in self:
            pool.close_idle(lambda server: True)

    async def run(self, port: str, record_event: _RecordEvent) -> None:
        """Look at the clock, for ever; ``tell`` of pools that are nearly full at this port."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            for pool in self:
                pool.expire()
            self._time_out_waiters(time.monotonic())
            self._sample_usage(port, record_event)

    def _time_out_waiters(self, now_s: float) -> None:
        """Nobody waits for a connection for longer than his class may, while it is the others who keep it from him."""
        if self._endpoint.held_count or not self._endpoint.can_serve():
            self._available_since_s = math.inf
            return
        self._available_since_s = min(self._available_since_s, now_s)
        for pool in self:
            timeout_s = self._wait_max_ms(pool.traffic_class) / 1000
            if pool.waiting_count and now_s - self._available_since_s >= timeout_s:
                pool.time_out_waiters(now_s - timeout_s)

    def _sample_usage(self, port: str, record_event: _RecordEvent) -> None:
        previous, self._usage = self._usage, {}
        for pool in self:
            pool_id = pool.key, pool.traffic_class
            usage = self._usage[pool_id] = previous.pop(pool_id) if pool_id in previous else PoolUtilization()
            slots = pool.open_count if pool.is_capped_by_server else pool.limits.size
            if usage.sample(pool.open_count - len(pool.idle), slots):
                kind = "pool.nearly-full" if usage.is_nearly_full else "pool.recovered"
                detail = {"percent": usage.percent, "size": slots, "waiting": pool.waiting_count}
                record_event(kind, None, {"port": port, **_describe_pool(*pool_id), **detail})
        for pool_id, usage in previous.items():  # the last connection has gone, and the pool with it
            if usage.is_nearly_full:
                record_event("pool.recovered", None, {"port": port, **_describe_pool(*pool_id)})

    def status(self) -> list[dict[str, object]]:
        """One entry for each pool."""
        return [
            {
                **_describe_pool(pool.key, pool.traffic_class),
                "open": pool.open_count,
                "idle": len(pool.idle),
                "waiting": pool.waiting_count,
                "size": pool.limits.size,
                "capped_by_server": pool.is_capped_by_server,
                "use_percent": usage.percent,
                "nearly_full": usage.is_nearly_full,
            }
            for pool in self
            for usage in (self._usage.get((pool.key, pool.traffic_class), _UNKNOWN_USAGE),)
        ]


def _describe_pool(key: PoolKey, traffic_class: str) -> dict[str, JsonValue]:
    return {"user": key.user, "database": key.database, "class": traffic_class}


def make_pool_key(user: str, database: str, parameters: Iterable[tuple[str, str]]) -> PoolKey:
    """The key of a login."""
    return _intern_pool_key(user, database, frozenset((n, v) for n, v in parameters if n != "application_name"))


_intern_pool_key = lru_cache(maxsize=1024)(PoolKey)
"""One object for all sessions that are alike: there may be very many."""
