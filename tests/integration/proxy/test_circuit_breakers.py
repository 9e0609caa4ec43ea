"""Per-server circuit breakers: single probes, held clients, rerouted reads and recovery."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import psycopg
import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.proxy.admission.circuit_breaker import BreakerState
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.pool.circuit_breakers import CircuitBreakers
from holdfast.proxy.pool.server_connection import ServerNotReadyError, ServerUnavailableError
from holdfast.proxy.routing.router import ServerTarget
from holdfast.proxy.run import Proxy
from tests.support.proxy.cluster import KEYS, Cluster, Pair, fetch, until
from tests.support.proxy.fixtures import ServerMaker
from tests.support.proxy.servers import PASSWORD, USER, Server

pytestmark = pytest.mark.live

TARGET = ServerTarget("n1", "127.0.0.1", 1, 1, is_primary=True)


async def fail(breakers: CircuitBreakers, times: int) -> None:
    for _ in range(times):
        with contextlib.suppress(ServerUnavailableError), breakers.attempt(TARGET) as may_try:
            assert may_try
            raise ServerUnavailableError("no answer")


async def test_only_one_of_many_concurrent_sessions_probes() -> None:
    events: list[str] = []
    breakers = CircuitBreakers(1000, lambda kind, epoch, detail: events.append(kind))
    await fail(breakers, DEFAULT_POLICY.breaker_failure_threshold)
    await until(lambda: breakers.allows_attempt(TARGET))
    answer, may = asyncio.Event(), []

    async def ask() -> None:
        with breakers.attempt(TARGET) as may_try:
            may.append(may_try)
            if may_try:
                await answer.wait()

    asking = [asyncio.create_task(ask()) for _ in range(1000)]
    await until(lambda: len(may) == 1000)
    assert may.count(True) == 1
    answer.set()
    await asyncio.gather(*asking)
    assert breakers.is_closed(TARGET)
    assert events == ["breaker.opened", "breaker.closed"]


async def test_breaker_opens_without_admission_control() -> None:
    breakers = CircuitBreakers(1000)
    breakers.apply_policy(DEFAULT_POLICY.with_changes({"admission": False}))
    await fail(breakers, DEFAULT_POLICY.breaker_failure_threshold)
    assert not breakers.is_closed(TARGET)


async def test_canceled_probe_allows_another_probe() -> None:
    breakers = CircuitBreakers(60_000)
    await fail(breakers, DEFAULT_POLICY.breaker_failure_threshold)
    await until(lambda: breakers.allows_attempt(TARGET))

    async def hang() -> None:
        with breakers.attempt(TARGET):
            await asyncio.Event().wait()

    hanging = asyncio.create_task(hang())
    await until(lambda: not breakers.allows_attempt(TARGET))
    hanging.cancel()
    await asyncio.gather(hanging, return_exceptions=True)
    assert breakers.allows_attempt(TARGET)


async def test_server_not_ready_error_does_not_open_breaker() -> None:
    breakers = CircuitBreakers(1000)
    for _ in range(100):
        with contextlib.suppress(ServerNotReadyError), breakers.attempt(TARGET) as may_try:
            assert may_try
            raise ServerNotReadyError("the database system is starting up")
    assert breakers.is_closed(TARGET)


class UnresponsiveServer:
    """A server that accepts connections and never responds."""

    def __init__(self, name: str, port: int) -> None:
        self.name = name
        self.port = port
        self.taken = 0
        self.open = 0

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.taken += 1
        self.open += 1
        with contextlib.suppress(OSError):
            while await reader.read(1024):
                pass
        self.open -= 1
        writer.close()

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        with contextlib.closing(await asyncio.start_server(self._serve, "127.0.0.1", self.port)):
            yield


def status(proxy: Proxy) -> dict[str, Any]:
    """Return the breaker state of each node in the latest epoch."""
    return {entry["node"]: entry["state"] for entry in proxy.breakers.status()}


async def test_unresponsive_primary_holds_clients_and_gets_one_probe_at_a_time(
    cluster: Cluster, unused_port: int
) -> None:
    server = UnresponsiveServer("n1", unused_port)
    async with server.listening():
        await cluster.serve(server, 1)
        proxy = await cluster.start(server_connect_timeout_ms=300)
        clients = [asyncio.create_task(cluster.connect()) for _ in range(60)]
        try:
            await until(lambda: proxy.breakers.opened_count == 1 and server.open == 0)
            before, peak = server.taken, 0
            while server.taken < before + 3:
                peak = max(peak, server.open)
                await asyncio.sleep(0.01)
            assert peak == 1
            assert proxy.endpoints[EndpointKind.WRITE].held_count > 0
            assert not any(client.done() for client in clients)
        finally:
            for client in clients:
                client.cancel()
            await asyncio.gather(*clients, return_exceptions=True)


async def test_held_clients_proceed_when_primary_recovers(cluster: Cluster, make_server: ServerMaker) -> None:
    n1 = await asyncio.to_thread(make_server, "n1")
    await cluster.serve(n1, 1)
    proxy, postmaster = await cluster.start(server_connect_timeout_ms=300), n1.process
    assert postmaster is not None
    await (await cluster.connect()).close()
    postmaster.send_signal(signal.SIGSTOP)
    clients = [asyncio.create_task(cluster.connect()) for _ in range(40)]
    await until(lambda: status(proxy)["n1"] != "closed")
    postmaster.send_signal(signal.SIGCONT)
    made = await asyncio.gather(*clients)
    assert await fetch(made[0], "select inet_server_port()") == n1.port
    assert status(proxy)["n1"] == "closed"
    for connection in made:
        await connection.close()


async def test_reads_avoid_dead_standby_and_return_after_restart(pair: Pair) -> None:
    cluster, proxy = pair.cluster, pair.proxy
    reader = await cluster.connect(read=True)
    assert await fetch(reader, "select inet_server_port()") == pair.n2.port
    await asyncio.to_thread(pair.n2.kill)
    await until(lambda: not _has_server_connection(proxy))
    for _ in range(DEFAULT_POLICY.breaker_failure_threshold + 1):
        other = await cluster.connect(read=True)
        assert await fetch(other, "select inet_server_port()") == pair.n1.port
        await other.close()
    assert status(proxy)["n2"] != "closed"
    assert await fetch(reader, "select inet_server_port()") == pair.n1.port
    await asyncio.to_thread(pair.n2.start)
    await until(lambda: status(proxy)["n2"] == "closed")  # the proxy probes without client traffic

    async def is_back() -> bool:
        return bool(await fetch(reader, "select inet_server_port()") == pair.n2.port)

    await until(is_back)  # the standby may lag at first
    await reader.close()


def _has_server_connection(proxy: Proxy) -> bool:
    return any(r.server is not None for r in proxy._sessions.values())


async def test_sql_errors_and_rejected_logins_do_not_open_breaker(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(users=f'{USER} "{PASSWORD}"\nstranger "unknown there"\n')
    for _ in range(2 * DEFAULT_POLICY.breaker_failure_threshold):
        with pytest.raises(psycopg.OperationalError):
            await cluster.connect(user="outsider", password="unknown there")
    connection = await cluster.connect()
    for _ in range(2 * DEFAULT_POLICY.breaker_failure_threshold):
        with pytest.raises(psycopg.errors.DivisionByZero):
            await connection.execute("select 1/0")
    assert status(proxy) == {"n1": BreakerState.CLOSED.value}
    await connection.close()


async def test_policy_sets_or_disables_failure_threshold(cluster: Cluster, unused_port: int) -> None:
    server = UnresponsiveServer("n1", unused_port)  # not listening, so connections are refused
    await cluster.serve(server, 1)
    proxy = await cluster.start(hold_timeout_ms=1000)
    await cluster.dcs.put(KEYS.policy, DEFAULT_POLICY.with_changes({"breaker_failure_threshold": 0}).to_json())
    await until(lambda: proxy.routing.policy.breaker_failure_threshold == 0)
    with pytest.raises(psycopg.OperationalError):
        await cluster.connect()
    assert status(proxy) == {"n1": "closed"}
    await cluster.dcs.put(KEYS.policy, DEFAULT_POLICY.with_changes({"breaker_failure_threshold": 2}).to_json())
    await until(lambda: proxy.routing.policy.breaker_failure_threshold == 2)
    with pytest.raises(psycopg.OperationalError):
        await cluster.connect()
    assert status(proxy)["n1"] != "closed"
    assert [e.kind for e in await cluster.wait_for_events("breaker")] == ["breaker.opened"]


async def fetch_health(port: int) -> int:
    async with aiohttp.ClientSession() as http, http.get(f"http://127.0.0.1:{port}/health") as response:
        return response.status


async def test_proxy_stays_healthy_while_it_holds_clients(cluster: Cluster, unused_port: int) -> None:
    await cluster.serve(UnresponsiveServer("n1", 1), 1)
    proxy = await cluster.start(api_port=unused_port, hold_timeout_ms=600_000)
    client = asyncio.create_task(cluster.connect())
    try:
        await until(lambda: proxy.breakers.opened_count == 1)
        assert await fetch_health(unused_port) == 200  # the failure has not been detected yet
        await cluster.open_epoch()
        await until(lambda: not proxy.is_serving())
        assert await fetch_health(unused_port) == 200
    finally:
        client.cancel()
        await asyncio.gather(client, return_exceptions=True)


async def test_health_fails_while_primary_is_unreachable_and_recovers_without_clients(
    cluster: Cluster, make_server: ServerMaker, unused_port: int
) -> None:
    n1 = await asyncio.to_thread(make_server, "n1")
    await asyncio.to_thread(n1.kill)
    await cluster.serve(n1, 1)
    proxy = await cluster.start(api_port=unused_port, hold_timeout_ms=200)

    async def has_status(expected: int) -> bool:
        return await fetch_health(unused_port) == expected

    while not proxy.breakers.opened_count:
        with pytest.raises(psycopg.OperationalError):
            await cluster.connect()
    await until(lambda: has_status(503))
    await asyncio.to_thread(n1.start)
    await until(lambda: has_status(200))
