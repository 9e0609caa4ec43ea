"""Pools of standby connections for routed reads."""

import asyncio
import itertools
import socket
from collections.abc import AsyncIterator

import pytest

from holdfast.core.model.role_version import UNKNOWN_ROLE_VERSION
from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool.pool import PoolKey, PoolLimits
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError
from holdfast.proxy.reads.standby_pool import INITIAL_BACKOFF_S, MAX_BACKOFF_S, RECLAIM_IDLE_S, StandbyPools
from holdfast.proxy.routing.router import ServerTarget
from tests.support.proxy.fake_backend import Sink

SIZE = 3


class FakeSampler:
    """Sampler whose samples complete immediately."""

    def __init__(self, ticks: itertools.count[int]) -> None:
        self.moments = ticks
        self.connected_tick = next(ticks)
        self.confirmed_tick = self.connected_tick

    def request_sample(self) -> None:
        self.confirmed_tick = next(self.moments)


class Standby:
    """Fake standby that accepts all logins, or none if ``is_full``."""

    def __init__(self) -> None:
        self.sock, self.other = socket.socketpair()
        self.logins: list[ServerConnection | None] = []
        self.is_full = False
        self.now_s = 0.0
        ticks = itertools.count(1)
        limits = PoolLimits(size=SIZE, idle_timeout_s=600, lifetime_s=3600, wait_timeout_s=0)
        self.readers = StandbyPools(FakeSampler(ticks), limits, ticks, self.connect, lambda: None, lambda: self.now_s)

    async def connect(self, parameters: dict[str, str]) -> ServerConnection:
        if self.is_full:
            self.logins.append(None)
            raise ServerRefusedError(m.fatal("53300", "sorry, too many clients already"))
        server = ServerConnection(ServerTarget("n2", "127.0.0.1", 1, 1, False))
        server.connection_made(Sink(self.sock))
        self.logins.append(server)
        return server

    async def borrow(self, key: PoolKey) -> ServerConnection | None:
        """Try once to acquire a connection, and wait for any login that this starts."""
        server = self.readers.acquire(key, "test")
        while self.readers._open_tasks:
            await asyncio.gather(*self.readers._open_tasks)
        return server

    def end(self) -> None:
        """Report the loss of all closed connections."""
        for server in self.logins:
            if server is not None and not (server.is_open or server.has_ended):
                server.connection_lost(None)

    @property
    def open(self) -> int:
        return sum(server is not None and server.is_open for server in self.logins)


@pytest.fixture
async def standby() -> AsyncIterator[Standby]:
    made = Standby()
    yield made
    made.readers.close()
    made.sock.close()
    made.other.close()


def key(options: str = "", database: str = "app") -> PoolKey:
    return PoolKey("app", database, frozenset({("options", options)}), UNKNOWN_ROLE_VERSION)


async def test_rejected_login_is_retried_with_backoff(standby: Standby) -> None:
    standby.is_full = True
    for _ in range(50):
        assert await standby.borrow(key()) is None
    assert len(standby.logins) == 1
    standby.now_s += INITIAL_BACKOFF_S
    for _ in range(50):
        await standby.borrow(key())
    assert len(standby.logins) == 2
    standby.now_s += INITIAL_BACKOFF_S  # the second pause is longer
    await standby.borrow(key())
    assert len(standby.logins) == 2
    standby.now_s += MAX_BACKOFF_S
    standby.is_full = False
    assert await standby.borrow(key()) is None
    assert await standby.borrow(key()) is standby.logins[-1]
    await standby.borrow(key())
    assert len(standby.logins) == 4


async def test_backoff_does_not_affect_other_databases(standby: Standby) -> None:
    standby.is_full = True
    await standby.borrow(key())
    standby.is_full = False
    await standby.borrow(key(database="other"))
    assert standby.open == 1


async def test_size_limit_is_shared_by_all_startup_options(standby: Standby) -> None:
    for n in range(20):
        await standby.borrow(key(f"-c a={n}"))
    assert standby.open == len(standby.logins) == SIZE
    await standby.borrow(key(database="other"))
    assert standby.open == SIZE + 1


async def test_idle_connection_is_reclaimed_for_other_startup_options(standby: Standby) -> None:
    used = []
    for n in range(SIZE - 1):
        await standby.borrow(key(f"-c a={n}"))
        used.append(await standby.borrow(key(f"-c a={n}")))
    await standby.borrow(key("idle"))
    standby.now_s += RECLAIM_IDLE_S
    for _ in range(3):
        got = await standby.borrow(key("new"))
        standby.end()
    assert got is not None
    assert all(server is not None and server.is_open for server in used)
    assert standby.open == SIZE


async def test_unused_pools_expire(standby: Standby) -> None:
    standby.is_full = True
    for n in range(10):
        await standby.borrow(key(f"-c a={n}"))
    standby.is_full = False
    await standby.borrow(key())
    standby.now_s += 2 * MAX_BACKOFF_S
    standby.readers.expire()
    assert len(standby.readers._pools) == 1
    server = await standby.borrow(key())
    standby.now_s += 601
    standby.readers.expire()
    assert server is not None
    server.close()
    standby.end()
    standby.readers.expire()
    assert not standby.readers._pools
