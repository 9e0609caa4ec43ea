"""Sharing of a full server among the pools of all proxy processes.

PostgreSQL enforces its limits. A process that it refuses asks all processes, including itself, to release pooled
connections. See docs/internals/proxy.md#requests-between-proxies.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, TypeVar
from weakref import WeakKeyDictionary, WeakSet

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.proxy_peers import ConnectionShortage
from holdfast.proxy.pool.pool import Pool
from holdfast.proxy.pool.server_connection import ServerConnection, ServerFullError
from holdfast.system import schedule
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

_IDLE_SAMPLES: Final = 4
_LOGIN_RETRIES_MAX: Final = 5
_Result = TypeVar("_Result")


@dataclass(slots=True)
class _PoolState:
    connections: WeakSet[ServerConnection] = field(default_factory=WeakSet)
    yields_until_s: float = -math.inf


class ConnectionReclaimer:
    """Sender and receiver of the requests of one process to release connections."""

    def __init__(
        self,
        ask_peers: Callable[[ConnectionShortage], Iterable[asyncio.Task[bool]]] = lambda shortage: (),
        list_pools_with_clients: Callable[[], Collection[Pool | None]] = tuple,
    ) -> None:
        self._ask_peers = ask_peers
        self._list_pools_with_clients = list_pools_with_clients
        self._pools: WeakKeyDictionary[Pool, _PoolState] = WeakKeyDictionary()
        self._requests: dict[ConnectionShortage, asyncio.Task[bool]] = {}
        self._releases: set[asyncio.Task[bool]] = set()
        self._released_s = -math.inf

    def register(self, pool: Pool, server: ServerConnection) -> None:
        self._pools.setdefault(pool, _PoolState()).connections.add(server)

    def count_connections(self, pool: Pool) -> int:
        """Return the number of established connections that the pool will keep."""
        return len(self._list_connections(pool))

    def _list_connections(self, pool: Pool) -> list[ServerConnection]:
        connections = self._pools[pool].connections if pool in self._pools else ()
        return [server for server in connections if server.is_open and server.opened_s > -math.inf]

    def is_yielding(self, pool: Pool) -> bool:
        """Return whether the pool must not grow, because it would take back what it has released."""
        is_recent = pool in self._pools and time.monotonic() < self._pools[pool].yields_until_s
        return is_recent and self.count_connections(pool) > 0

    def request(self, error: ServerFullError, held: int | None = None) -> asyncio.Task[bool]:
        """Ask for connections; see `ConnectionShortage`. The task, which callers share, returns whether to retry."""
        shortage = error.shortage.model_copy(update={"held": held})
        if shortage not in self._requests:
            self._requests[shortage] = asyncio.create_task(self._request(shortage))
        return self._requests[shortage]

    async def retry_login(self, log_in: Callable[[], Awaitable[_Result]], held: int | None = None) -> _Result:
        """Repeat ``log_in`` while pools release connections for it. Raises its last `ServerFullError`."""
        for _ in range(_LOGIN_RETRIES_MAX):
            try:
                return await log_in()
            except ServerFullError as error:
                if error.is_walsender or not await asyncio.shield(self.request(error, held)):
                    raise
        return await log_in()

    async def _request(self, shortage: ConnectionShortage) -> bool:
        own = asyncio.create_task(self.release(shortage))
        self._releases.add(own)
        own.add_done_callback(self._releases.discard)
        pending = {own, *self._ask_peers(shortage)}
        with suppress(TimeoutError):
            async with Wait(ProxyTimeouts.reclaim_timeout_ms / 1000):
                while pending:
                    done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                    if any(answer.result() for answer in done):
                        del self._requests[shortage]
                        return True
        # Reusing the result keeps a storm of refused logins from becoming a storm of requests.
        asyncio.get_running_loop().call_later(ProxyTimeouts.reclaim_idle_ms / 1000, self._requests.pop, shortage)
        return False

    async def release(self, shortage: ConnectionShortage) -> bool:
        """Give up the connections that can be spared. Return whether any were given up now or a moment ago."""
        interval_s = ProxyTimeouts.reclaim_idle_ms / 1000 / _IDLE_SAMPLES
        # Counted rather than timed, because a read-only port uses all its connections in turn.
        unused = {pool: len(_select(pool.idle, shortage)) for pool in self._pools}
        for _ in range(_IDLE_SAMPLES):
            if any(unused.values()):
                await schedule.delay(interval_s)
                unused = {pool: min(count, len(_select(pool.idle, shortage))) for pool, count in unused.items()}
        if self._close_unused(unused, shortage) or self._shrink_largest(shortage):
            self._released_s = time.monotonic()
        if time.monotonic() - self._released_s > ProxyTimeouts.reclaim_timeout_ms / 1000:
            return False
        await schedule.delay(interval_s)  # a backend keeps its slot until it has exited
        return True

    def _close_unused(self, unused: dict[Pool, int], shortage: ConnectionShortage) -> bool:
        if not any(unused.values()):
            return False
        # New sessions must not take the last connection from clients that have already logged in.
        keeping_one = () if shortage.held == 0 else self._list_pools_with_clients()
        has_closed = False
        for pool, count in unused.items():
            spare = max(0, self.count_connections(pool) - 1) if pool in keeping_one else count
            closing = _select(pool.idle, shortage)[: min(count, spare)]
            pool.close_idle(closing.__contains__)
            has_closed |= bool(closing)
        return has_closed

    def _shrink_largest(self, shortage: ConnectionShortage) -> bool:
        """Close one connection after its transaction, if that makes the pools more equal."""
        if shortage.held is None:
            return False
        candidates: dict[Pool, list[ServerConnection]] = {}
        for pool, state in self._pools.items():
            if len(_select(state.connections, shortage)) > shortage.held + 1:
                state.yields_until_s = time.monotonic() + ProxyTimeouts.reclaim_timeout_ms / 1000
                candidates[pool] = _select(self._list_connections(pool), shortage)
        largest = max(candidates, key=lambda pool: len(candidates[pool]), default=None)
        if largest is None or len(candidates[largest]) <= shortage.held + 1:
            return False
        expiring = candidates[largest][0]
        expiring.opened_s = -math.inf
        largest.close_idle(lambda server: server is expiring)
        return True

    async def close(self) -> None:
        await cancel_and_wait(*self._requests.values(), *self._releases)


def _select(connections: Iterable[ServerConnection], shortage: ConnectionShortage) -> list[ServerConnection]:
    """Return the connections that count towards the limit that was reached."""
    return [
        server
        for server in connections
        if server.is_open
        and (server.target.host, server.target.port) == (shortage.host, shortage.port)
        and shortage.user in (None, server.user)
        and shortage.database in (None, server.database)
    ]
