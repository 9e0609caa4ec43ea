"""All pools of one port, and by what they are found."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, Protocol
from weakref import WeakValueDictionary

from pydantic import JsonValue

from holdfast.core.admission.lately import PoolUse
from holdfast.model.settings import ProxySettings
from holdfast.model.traffic import NORMAL
from holdfast.proxy.admission import Tell
from holdfast.proxy.footing import Footing
from holdfast.proxy.pool import Pool, Rules, Waiter

LOOK_S = 1.0
"""Between two looks at how long connections have been there, and how many are in use."""


@dataclass(frozen=True, slots=True)
class PoolKey:
    """Sessions that log in to servers in the same way, but for their application's name."""

    user: str
    database: str
    parameters: frozenset[tuple[str, str]]


_Whose = tuple[PoolKey, str]
"""A pool's key, and its class of traffic."""


@dataclass(frozen=True, slots=True)
class PoolLimits:
    """How many connections a pool has, and how long one lives."""

    size: int
    idle_s: float
    lifetime_s: float
    wait_s: float
    """How long a session that is told may be in line."""

    @classmethod
    def of(cls, settings: ProxySettings) -> PoolLimits:
        """Those that are configured."""
        proxy = settings.proxy
        return cls(proxy.pool_size, proxy.pool_idle_s, proxy.pool_lifetime_s, settings.timeouts.hold_max_ms / 1000)


_UNKNOWN_USE: Final = PoolUse()


class Port(Rules, Protocol):
    """What a port says of those who wait for a connection."""

    @property
    def held(self) -> int:
        """How many have waited since no server was to be had."""

    def can_serve(self) -> bool:
        """Whether one is to be had."""


class Pools:
    """All pools of one port: each class of traffic has its own, so that none uses up the connections of another."""

    def __init__(self, limits: PoolLimits, port: Port, footing: Footing, wait_max_ms: Callable[[str], int]) -> None:
        """``wait_max_ms``: of a class of traffic."""
        self._limits = limits
        self._port = port
        self._footing = footing
        self._wait_max_ms = wait_max_ms
        self._serves_since_s = math.inf
        """Since when nobody has waited for a server itself."""
        # Sessions and connections keep their pool; one that has neither goes by itself.
        self._pools: WeakValueDictionary[_Whose, Pool] = WeakValueDictionary()
        self._uses: dict[_Whose, PoolUse] = {}

    def __iter__(self) -> Iterator[Pool]:
        return iter(list(self._pools.values()))

    @property
    def capacity(self) -> int:
        """The number of server connections that all pools together may have."""
        return len(self._pools) * self._limits.size

    def get(self, key: PoolKey, traffic_class: str = NORMAL) -> Pool:
        """The pool for a key and a class."""
        pool = self._pools.get((key, traffic_class))
        if pool is None:
            pool = Pool(key, self._limits, self._port, footing=self._footing, traffic_class=traffic_class)
            self._pools[key, traffic_class] = pool
        return pool

    def refused(self, pool: Pool) -> Waiter:
        """As `Pool.refused`. Another class gives up a connection that it does not use, to make room."""
        whose = pool.key.user, pool.key.database  # not the whole key: a class may be named at login
        kin = next((p for p in self if p.idle and p is not pool and (p.key.user, p.key.database) == whose), None)
        if kin is not None:
            unused = next(iter(kin.idle))
            kin.close_idle(lambda server: server is unused)
        return pool.refused()

    def limits_are(self, limits: PoolLimits) -> None:
        """Others are in force, for connections that are there as well."""
        self._limits = limits
        for pool in self:
            pool.limits_are(limits)

    def reroute(self) -> None:
        """The routing has changed: close what must not be used, hand out what may be used again."""
        for pool in self:
            pool.close_idle(lambda server: self._port.must_drop(server) is not None)
            pool.release()

    def let_go(self) -> None:
        """A switchover is announced: what nobody uses would only make the primary's stop longer."""
        for pool in self:
            pool.close_idle(lambda server: server.target.is_primary)

    def leave(self, database: str) -> None:
        """Close what nobody uses there: somebody wants the database for himself."""
        for pool in self:
            if pool.key.database == database:
                pool.close_idle(lambda server: True)

    def close(self) -> None:
        """Close all that is idle."""
        for pool in self:
            pool.close_idle(lambda server: True)

    async def run(self, port: str, tell: Tell) -> None:
        """Look at the clock, for ever; ``tell`` of pools that are nearly full at this port."""
        while True:
            await asyncio.sleep(LOOK_S)
            for pool in self:
                pool.expire()
            self._end_waits(time.monotonic())
            self._look_at_use(port, tell)

    def _end_waits(self, now_s: float) -> None:
        """Nobody waits for a connection for longer than his class may, while it is the others who keep it from him."""
        if self._port.held or not self._port.can_serve():
            self._serves_since_s = math.inf
            return
        self._serves_since_s = min(self._serves_since_s, now_s)
        for pool in self:
            patience_s = self._wait_max_ms(pool.traffic_class) / 1000
            if pool.waiting and now_s - self._serves_since_s >= patience_s:
                pool.give_up_on(now_s - patience_s)

    def _look_at_use(self, port: str, tell: Tell) -> None:
        before, self._uses = self._uses, {}
        for pool in self:
            whose = pool.key, pool.traffic_class
            use = self._uses[whose] = before.pop(whose) if whose in before else PoolUse()
            places = pool.open if pool.is_short else pool.limits.size
            if use.look(pool.open - len(pool.idle), places):
                kind = "pool.nearly-full" if use.is_nearly_full else "pool.eased"
                figures = {"percent": use.percent, "places": places, "waiting": pool.waiting}
                tell(kind, None, {"port": port, **_told(*whose), **figures})
        for whose, use in before.items():  # the last connection has gone, and the pool with it
            if use.is_nearly_full:
                tell("pool.eased", None, {"port": port, **_told(*whose)})

    def status(self) -> list[dict[str, object]]:
        """One entry for each pool."""
        return [
            {
                **_told(pool.key, pool.traffic_class),
                "open": pool.open,
                "idle": len(pool.idle),
                "waiting": pool.waiting,
                "size": pool.limits.size,
                "short": pool.is_short,
                "use_percent": use.percent,
                "nearly_full": use.is_nearly_full,
            }
            for pool in self
            for use in (self._uses.get((pool.key, pool.traffic_class), _UNKNOWN_USE),)
        ]


def _told(key: PoolKey, traffic_class: str) -> dict[str, JsonValue]:
    return {"user": key.user, "database": key.database, "class": traffic_class}


def key_of(user: str, database: str, parameters: Iterable[tuple[str, str]]) -> PoolKey:
    """The key of a login."""
    return _key_of(user, database, frozenset((n, v) for n, v in parameters if n != "application_name"))


_key_of = lru_cache(maxsize=1024)(PoolKey)
"""One object for all sessions that are alike: there may be very many."""
