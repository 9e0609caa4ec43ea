"""Connections to one standby on which sessions read, each for a statement: in pools, opened when they are missed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Final, Protocol
from weakref import WeakKeyDictionary

import structlog

from holdfast.config.timeouts import ProxyTimeouts
from holdfast.proxy.pool.pool import Pool, PoolKey, PoolLimits
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError

log = structlog.get_logger(__name__)


INITIAL_BACKOFF_S: Final = 0.25
"""After a login that failed no other one is tried for so long, then for twice as long, and so on,"""
MAX_BACKOFF_S: Final = 10.0
"""up to that."""
RECLAIM_IDLE_S: Final = 1.0
"""What was unused for so long is given up for somebody who has none."""


@dataclass(frozen=True, slots=True)
class _Backoff:
    until_s: float
    duration_s: float


class StandbyIncarnation(Protocol):
    """The run of the standby of which something is known, by a connection that asks for its position."""

    connected_tick: int
    """The moment in which that connection was there; 0: nothing is known."""
    confirmed_tick: int
    """The moment in which the question was asked that it answered last."""

    def request_sample(self) -> None:
        """It is to be asked now."""


class StandbyPools:
    """The connections to one standby, and what its pools ask (`pool.Rules`)."""

    uses_round_robin = False

    def __init__(
        self,
        incarnation: StandbyIncarnation,
        limits: PoolLimits,
        ticks: Iterator[int],
        connect: Callable[[dict[str, str]], Awaitable[ServerConnection]],
        get_removal_reason: Callable[[], str | None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """``gone`` says why nobody reads there any more; ``connect`` raises ServerUnavailable or ServerRefused.

        ``clock``: seconds.
        """
        self._incarnation = incarnation
        self._limits = limits
        self._ticks = ticks
        self._connect = connect
        self._get_removal_reason = get_removal_reason
        self._clock = clock
        self._pools: dict[PoolKey, Pool] = {}
        self._backoffs: dict[PoolKey, _Backoff] = {}
        self._open_ticks: WeakKeyDictionary[ServerConnection, tuple[int, int]] = WeakKeyDictionary()
        self._open_tasks: set[asyncio.Task[None]] = set()

    def get_drop_reason(self, server: ServerConnection) -> str | None:
        """Why it must be closed now."""
        return self._get_removal_reason()

    def must_hold(self, server: ServerConnection) -> bool:
        """Nobody waits for these."""
        return False

    def has_better_target(self, server: ServerConnection) -> bool:
        """Whether it belongs to a run of the server of which nothing is known."""
        return self._open_ticks.get(server, (0, 0))[0] < self._incarnation.connected_tick

    def is_usable(self, server: ServerConnection) -> bool:
        """Whether nothing speaks against it."""
        return self.get_drop_reason(server) is None and not self.has_better_target(server)

    def acquire(self, key: PoolKey, application_name: str) -> ServerConnection | None:
        """A connection that surely belongs to the run that is known; None: there is none, for now."""
        pool = self._get_pool(key)
        server = pool.peek()
        if server is None:
            self._grow_pool(pool, application_name)
            return None
        if not self._incarnation.connected_tick or self._open_ticks[server][1] >= self._incarnation.confirmed_tick:
            self._incarnation.request_sample()
            return None
        pool.acquire_peeked()
        return server

    def release(self, key: PoolKey, server: ServerConnection, *, is_reusable: bool) -> None:
        """The statement is over."""
        if not is_reusable:
            server.detach()
            server.close()
        else:
            self._get_pool(key).put(server)

    def _get_pool(self, key: PoolKey) -> Pool:
        pool = self._pools.get(key)
        if pool is None:
            pool = self._pools[key] = Pool(key, self._limits, self, self._clock)
        return pool

    def _grow_pool(self, pool: Pool, application_name: str) -> None:
        """Open one more, if there may be more."""
        backoff = self._backoffs.get(pool.key)
        if len(self._open_tasks) >= ProxyTimeouts().max_concurrent_standby_connects or (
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
        """Whether a user has not all connections to a database that he may have, whatever he logs in with.

        If he has, what was unused for `RECLAIM_IDLE_S` makes room for a pool that has none.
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
        except (ServerUnavailableError, ServerRefusedError) as error:
            pool.release_slot()
            self._back_off(pool.key)
            log.debug("reader.refused", reason=str(error))
            return
        except BaseException:
            pool.release_slot()
            raise
        self._backoffs.pop(pool.key, None)
        self._open_ticks[server] = start_tick, next(self._ticks)
        pool.add_connection(server)
        pool.put(server)
        self._incarnation.request_sample()

    def _back_off(self, key: PoolKey) -> None:
        last, now_s = self._backoffs.get(key), self._clock()
        if last is None or now_s >= last.until_s:  # else it failed together with another one
            duration_s = INITIAL_BACKOFF_S if last is None else min(2 * last.duration_s, MAX_BACKOFF_S)
            self._backoffs[key] = _Backoff(now_s + duration_s, duration_s)

    def list_idle(self) -> list[ServerConnection]:
        """Those that nobody uses."""
        return [server for pool in self._pools.values() for server in pool.idle]

    def close_idle(self, should_close: Callable[[ServerConnection], bool]) -> None:
        """Close those of them."""
        for pool in self._pools.values():
            pool.close_idle(should_close)

    def expire(self) -> None:
        """Close what was unused for too long."""
        for pool in self._pools.values():
            pool.expire()
        self._pools = {key: pool for key, pool in self._pools.items() if pool.open_count}
        now_s = self._clock()
        self._backoffs = {
            key: backoff for key, backoff in self._backoffs.items() if now_s < backoff.until_s + MAX_BACKOFF_S
        }

    def close(self) -> None:
        """Close what is unused, and open no more."""
        for task in self._open_tasks:
            task.cancel()
        for pool in self._pools.values():
            pool.close_idle(lambda server: True)
