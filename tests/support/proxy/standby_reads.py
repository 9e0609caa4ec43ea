"""Fixtures and helpers for read routing tests."""

import asyncio
import math
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import psycopg
import pytest

from holdfast.core.config.policy import ReadRoute
from holdfast.core.model.cluster_state import NodeState
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.role_version import UNKNOWN_ROLE_VERSION
from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool.pool import PoolKey
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.reads.standby_selection import EpochLsn, StandbyEligibility
from holdfast.proxy.reads.standbys import ReadReplica
from tests.support.proxy.cluster import Pair, fetch, until
from tests.support.proxy.fake_backend import Backend, Sink
from tests.support.proxy.servers import USER
from tests.support.proxy.session_harness import SessionHarness

AUTO = "-c holdfast.route=auto"
APP_KEY = PoolKey(USER, "app", frozenset(), UNKNOWN_ROLE_VERSION)
CREATE_IS_STANDBY = "create function is_standby() returns bool immutable return pg_is_in_recovery()"
"""Because of the false declaration, a view that calls this function is routed although it depends on its server."""
_SETTLE_ITERATIONS = 12
both_pool_modes = pytest.mark.parametrize("pooling", ["session", "transaction"])
Connection = psycopg.AsyncConnection[tuple[Any, ...]]


@pytest.fixture
async def pair(cluster: Any, make_server: Any, request: pytest.FixtureRequest) -> AsyncIterator[Pair]:
    faults: list[object] = []  # the event loop only logs unhandled exceptions
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: faults.append(context))
    n1 = await asyncio.to_thread(make_server, "n1")
    n2 = await asyncio.to_thread(make_server, "n2", n1)
    await asyncio.to_thread(n1.wait_for, "select exists (select from pg_stat_replication where state = 'streaming')")
    await cluster.serve(n1, 1)
    await cluster.record(n2, NodeState.STANDBY, 1)
    pooling = request.node.callspec.params.get("pooling", "session") if hasattr(request.node, "callspec") else "session"
    yield Pair(cluster, n1, n2, await cluster.start(pool_mode=pooling))
    assert not faults


def get_replica(pair: Pair) -> ReadReplica:
    (replica,) = pair.proxy.replicas._members
    return replica


async def wait_for_standby_read(pair: Pair, connection: Connection) -> None:
    """Run reads until one is served by the standby."""
    counters = pair.proxy.replicas.counters
    reads_before = counters.on_standbys

    async def read() -> bool:
        await connection.execute("select 1")
        return counters.on_standbys > reads_before

    await until(read)


async def read_and_locate(pair: Pair, connection: Connection, sql: str, *values: object) -> tuple[Any, bool]:
    """Run a read; return its value and whether a standby served it."""
    before = pair.proxy.replicas.counters.on_standbys
    value = await fetch(connection, sql, *values)
    return value, pair.proxy.replicas.counters.on_standbys > before


async def read_on_standby(pair: Pair, connection: Connection, sql: str, *values: object) -> Any:
    """Repeat a read until a standby serves it, and return its value. Under load, replay positions may arrive late."""
    while True:
        value, was_standby = await read_and_locate(pair, connection, sql, *values)
        if was_standby:
            return value
        await asyncio.sleep(0.01)


async def read_with_fallback(pair: Pair, connection: Connection, sql: str) -> Any:
    """Repeat a read until it fails on a standby and is retried on the primary, and return its value."""
    counters = pair.proxy.replicas.counters
    while True:
        retries_before = counters.retried_on_primary
        value = await fetch(connection, sql)
        if counters.retried_on_primary > retries_before:
            return value
        await asyncio.sleep(0.01)


class RoutedHarness(SessionHarness):
    """Session harness with read routing. The first backend is the primary, the second the standby."""

    def __init__(self) -> None:
        super().__init__("session", fast=True)
        parameters = {"x": "y", "standard_conforming_strings": "on"}
        self.session.exchange.replies.set_reported_parameters(parameters)
        replicas = self.endpoint.replicas
        replicas.set_sampler_login = lambda user, database: None  # type: ignore[method-assign]
        self.endpoint.replays.effects.rate = self._rate  # type: ignore[method-assign,assignment]
        self.primary = self.backends[0]
        self.primary.connection.parameters.update(parameters)
        self.primary.connection.role_defaults = frozenset()
        self.replica = ReadReplica(replicas, replace(self._target, node="n2", is_primary=False))
        self.replica.sampler.target = self.replica.target
        replicas._members.append(self.replica)
        self.standby = self.new_reader()
        catalog = self.endpoint.databases.get_catalog("app", "standby n2")
        catalog.due_s = catalog.budget_available_s = math.inf  # these servers have no catalog
        self.session.enable_read_routing(ReadRoute.AUTO)
        assert self.session.read_router is not None
        self.reads = self.session.read_router
        self.sampled()
        self.reads.on_response()  # treats earlier activity as a write
        self.sampled()

    async def _rate(self, *arguments: object) -> Effect:
        return Effect.READS  # these servers have no catalog

    def new_reader(self) -> Backend:
        """Add an idle standby connection to the pool."""
        parameters = {"x": "y", "standard_conforming_strings": "on"}
        backend = Backend(self.replica.target, Sink(self._sock), parameters)
        backend.connection.backend_state.application_name = "test"
        backend.connection.role_defaults = frozenset()
        self.backends.append(backend)
        replica, ticks = self.replica, self.endpoint.replicas.ticks
        replica.sampler.connected_tick = replica.sampler.connected_tick or next(ticks)
        pool = replica.pools.get_pool(self.key)
        pool.open_count += 1
        replica.pools._open_ticks[backend.connection] = next(ticks), next(ticks)
        replica.sampler.confirmed_tick = next(ticks)
        pool.add_connection(backend.connection)
        pool.put(backend.connection)
        return backend

    @property
    def key(self) -> PoolKey:
        return self.session.links.pool_key

    def sampled(self, written: int = 100, replayed: int | None = None) -> None:
        """Record the WAL positions of both servers. By default, the standby has replayed everything."""
        replicas = self.endpoint.replicas
        reached = EpochLsn(1, Lsn(written))
        replicas.primary.record_sample(replicas.primary.begin_sample(), 0.0, reached, 0.0)
        self.replica.sampler.position = reached if replayed is None else EpochLsn(1, Lsn(replayed))
        self.replica.lag_state = StandbyEligibility(is_eligible=True, lag_ms=0.0, was_evaluated=True)

    async def ask(self, data: bytes) -> Backend | None:
        """Send a batch and deliver all responses. Return the backend that last received a request."""
        self.client.data_received(data)
        return await self.settle()

    async def settle(self) -> Backend | None:
        last_backend = None
        for _ in range(_SETTLE_ITERATIONS):
            for backend in self.backends:
                if backend.sink.written[backend._read_offset :] not in (b"", m.TERMINATE_MESSAGE):
                    last_backend = backend
                backend.listen()
            self.answer(100)
            await asyncio.sleep(0)
        return last_backend

    def close(self) -> None:
        self.replica.close()
        super().close()


@pytest.fixture
async def harness() -> AsyncIterator[RoutedHarness]:
    made = RoutedHarness()
    yield made
    made.close()
