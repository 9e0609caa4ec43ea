"""Pools of connections to one standby, which sessions acquire for one read at a time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Final, Protocol
from weakref import WeakKeyDictionary

import structlog

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.proxy.errors import build_replaced_role_error
from holdfast.proxy.pool.pool import Pool, PoolKey, PoolLimits
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError

log = structlog.get_logger(__name__)


INITIAL_BACKOFF_S: Final = 0.25
"""Delay after a failed login. It doubles with each further failure."""
MAX_BACKOFF_S: Final = 10.0
RECLAIM_IDLE_S: Final = 1.0
"""Idle time after which a connection may be closed to free a slot for an empty pool."""
OTHER_VERSION_LIFETIME_S: Final = 5.0
"""Lifetime of a connection whose `RoleVersion` is not its pool's: the standby lags, or the sessions are older."""


@dataclass(frozen=True, slots=True)
class _Backoff:
    until_s: float
    duration_s: float


class StandbyIncarnation(Protocol):
    """The running instance of a standby, identified by the connection that samples its replay LSN."""

    connected_tick: int
    """Tick at which that connection was established, or 0 if there is none."""
    confirmed_tick: int
    """Tick at which the last successful sample was sent."""

    def request_sample(self) -> None: ...


class StandbyPools:
    """The pools of one standby, and their `PoolRules`."""

    uses_round_robin = False

    def __init__(
        self,
        incarnation: StandbyIncarnation,
        limits: PoolLimits,
        ticks: Iterator[int],
        connect: Callable[[dict[str, str]], Awaitable[ServerConnection]],
        get_removal_reason: Callable[[], str | None],
        clock: Callable[[], float] = time.monotonic,
        on_open: Callable[[Pool, ServerConnection], None] = lambda pool, server: None,
    ) -> None:
        """Create the pools. ``get_removal_reason`` returns None for as long as the standby may serve reads."""
        self._incarnation = incarnation
        self._limits = limits
        self._ticks = ticks
        self._connect = connect
        self._get_removal_reason = get_removal_reason
        self._clock = clock
        self._on_open = on_open
        self._pools: dict[PoolKey, Pool] = {}
        self._backoffs: dict[PoolKey, _Backoff] = {}
        self._open_ticks: WeakKeyDictionary[ServerConnection, tuple[int, int]] = WeakKeyDictionary()
        self._open_tasks: set[asyncio.Task[None]] = set()

    def get_drop_reason(self, server: ServerConnection) -> str | None:
        return self._get_removal_reason()

    def must_hold(self, server: ServerConnection) -> bool:
        return False

    def has_better_target(self, server: ServerConnection) -> bool:
        """Return whether the connection predates the sampler's, so that the standby may have restarted in between."""
        return self._open_ticks.get(server, (0, 0))[0] < self._incarnation.connected_tick

    def is_usable(self, server: ServerConnection) -> bool:
        return self.get_drop_reason(server) is None and not self.has_better_target(server)

    def acquire(self, key: PoolKey, application_name: str) -> ServerConnection | None:
        """Return an idle connection known to belong to the sampled incarnation, or None. Never wait."""
        pool = self.get_pool(key)
        server = pool.peek()
        if server is None:
            self._grow_pool(pool, application_name)
            return None
        if not self._incarnation.connected_tick or self._open_ticks[server][1] >= self._incarnation.confirmed_tick:
            self._incarnation.request_sample()
            return None
        pool.acquire_peeked()
        return server

    def expects_connection(self, key: PoolKey) -> bool:
        """Return whether a connection is being opened, or only awaits the next sample."""
        return bool(self._open_tasks or self.get_pool(key).idle)

    def get_pool(self, key: PoolKey) -> Pool:
        pool = self._pools.get(key)
        if pool is None:
            pool = self._pools[key] = Pool(key, self._limits, self, self._clock)
        return pool

    def _grow_pool(self, pool: Pool, application_name: str) -> None:
        """Start opening a connection if the limits and the backoff allow it."""
        backoff = self._backoffs.get(pool.key)
        if len(self._open_tasks) >= ProxyTimeouts.max_concurrent_standby_connects or (
            backoff and self._clock() < backoff.until_s
        ):
            return
        if not self._has_capacity(pool):
            return
        pool.open_count += 1
        task = asyncio.create_task(self._open(pool, application_name))
        self._open_tasks.add(task)
        task.add_done_callback(self._open_tasks.discard)

    def _has_capacity(self, pool: Pool) -> bool:
        """Return whether the pools of this user and database together are below the pool size.

        If they are not and ``pool`` is empty, close a connection that has been idle for `RECLAIM_IDLE_S`.
        """
        login = pool.key.user, pool.key.database
        pools = [p for p in self._pools.values() if (p.key.user, p.key.database) == login]
        if sum(p.open_count for p in pools) < pool.limits.size:
            return True
        if not pool.open_count:
            unused = min(
                (p.idle.first for p in pools if p.idle), key=lambda s: s.idle_handler.idle_since_s, default=None
            )
            if unused is not None and self._clock() - unused.idle_handler.idle_since_s >= RECLAIM_IDLE_S:
                for other in pools:
                    other.close_idle(lambda server: server is unused)
        return False

    async def _open(self, pool: Pool, application_name: str) -> None:
        start_tick = next(self._ticks)
        try:
            server = await self._connect({**dict(pool.key.parameters), "application_name": application_name})
            if server.role_version.is_other_role(pool.key.role):
                server.close()
                raise ServerRefusedError(build_replaced_role_error(pool.key.user))
        except (ServerUnavailableError, ServerRefusedError) as error:
            pool.release_slot()
            self._back_off(pool.key)
            log.debug("standby.connect_failed", reason=str(error))
            return
        except BaseException:
            pool.release_slot()
            raise
        self._backoffs.pop(pool.key, None)
        self._open_ticks[server] = start_tick, next(self._ticks)
        pool.add_connection(server)
        if server.role_version != pool.key.role and server.role_version.is_complete:
            server.opened_s -= max(0.0, pool.limits.lifetime_s - OTHER_VERSION_LIFETIME_S)
        self._on_open(pool, server)
        pool.put(server)
        self._incarnation.request_sample()

    def _back_off(self, key: PoolKey) -> None:
        last = self._backoffs.get(key)
        now_s = self._clock()
        if last is None or now_s >= last.until_s:  # concurrent failures count once
            duration_s = INITIAL_BACKOFF_S if last is None else min(2 * last.duration_s, MAX_BACKOFF_S)
            self._backoffs[key] = _Backoff(now_s + duration_s, duration_s)

    def list_idle(self) -> list[ServerConnection]:
        return [server for pool in self._pools.values() for server in pool.idle]

    def close_idle(self, should_close: Callable[[ServerConnection], bool]) -> None:
        for pool in self._pools.values():
            pool.close_idle(should_close)

    def expire(self) -> None:
        for pool in self._pools.values():
            pool.expire()
        self._pools = {key: pool for key, pool in self._pools.items() if pool.open_count}
        now_s = self._clock()
        self._backoffs = {key: entry for key, entry in self._backoffs.items() if now_s < entry.until_s + MAX_BACKOFF_S}

    def close(self) -> None:
        for task in self._open_tasks:
            task.cancel()
        for pool in self._pools.values():
            pool.close_idle(lambda server: True)
