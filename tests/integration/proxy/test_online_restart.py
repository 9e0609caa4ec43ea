"""Online restart: a new proxy takes over the ports and clients of a running one."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from typing import Any

import psycopg
import pytest

from holdfast.admission.ramp import MIN_CONCURRENCY
from holdfast.model.errors import HostEnvironmentError
from holdfast.model.ramp import RampAction, RampRequest
from holdfast.proxy import online_restart
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.online_restart import TakeoverChannel, TakeoverClient, _build_takeover_address, find_predecessor
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from tests.support.ports import free_port
from tests.support.proxy.cluster import KEYS, Cluster, fetch, until, wait_until_active
from tests.support.proxy.servers import USER, Server

pytestmark = pytest.mark.live

Connection = psycopg.AsyncConnection[tuple[Any, ...]]
both_pool_modes = pytest.mark.parametrize("pooling", ["session", "transaction"])


async def connect_to_predecessor(old: Proxy) -> TakeoverClient:
    """Connect to the old proxy's takeover socket, which opens shortly after its ports."""
    predecessors: list[TakeoverClient] = []

    async def is_there() -> bool:
        one = await find_predecessor(old.settings.proxy)
        predecessors.extend([one] if one is not None else [])
        return one is not None

    await until(is_there)
    return predecessors[0]


class OnlineRestart:
    """The old proxy and its successors."""

    def __init__(self, cluster: Cluster, pooling: str) -> None:
        self.cluster = cluster
        self.pooling = pooling
        self.new: list[Proxy] = []

    @property
    def old(self) -> Proxy:
        assert self.cluster.proxy is not None
        return self.cluster.proxy

    async def predecessor(self) -> TakeoverClient:
        return await connect_to_predecessor(self.old)

    async def take_over(self, predecessor: TakeoverClient | None = None, **listener: Any) -> Proxy:
        """Start a new proxy that takes over from the old one."""
        settings = self.cluster.settings(pool_mode=self.pooling, **listener)
        proxy = Proxy(settings, self.cluster.dcs, UserRegistry.load(settings.proxy.users_file))
        self.new.append(proxy)
        await proxy.start(predecessor or await self.predecessor())
        return proxy


@pytest.fixture
async def restart(cluster: Cluster, shared_primary: Server, pooling: str) -> AsyncIterator[OnlineRestart]:
    await cluster.serve(shared_primary, 1)
    await cluster.start(pool_mode=pooling)
    made = OnlineRestart(cluster, pooling)
    yield made
    for proxy in made.new:
        await proxy.stop()


@both_pool_modes
async def test_active_clients_see_no_errors_during_restart(restart: OnlineRestart) -> None:
    """Eight clients run transactions continuously while another reconnects in a loop."""
    counts, stop = [0] * 8, asyncio.Event()

    async def ask(number: int) -> None:
        async with await restart.cluster.connect(application_name=f"client {number}") as connection:
            await connection.execute("set work_mem = '7MB'")
            while not stop.is_set():
                async with connection.transaction():
                    assert await fetch(connection, "select %s::int + 1", counts[number]) == counts[number] + 1
                    assert await fetch(connection, "show work_mem") == "7MB"
                counts[number] += 1

    async def come_and_go() -> None:
        while not stop.is_set():
            async with await restart.cluster.connect() as connection:
                assert await fetch(connection, "select 1") == 1

    tasks = [asyncio.create_task(ask(number)) for number in range(8)] + [asyncio.create_task(come_and_go())]
    await until(lambda: min(counts) > 10)
    new = await restart.take_over()
    await restart.old.takeover_server.completed.wait()
    snapshot = list(counts)
    await until(lambda: all(now > then + 5 for now, then in zip(counts, snapshot, strict=True)))
    assert restart.old.clients == set()
    assert len(new.clients) >= 8
    stop.set()
    await asyncio.gather(*tasks)


@both_pool_modes
async def test_session_state_and_cancel_key_survive_restart(restart: OnlineRestart, shared_primary: Server) -> None:
    connection = await restart.cluster.connect(application_name="mover")
    await connection.execute("set statement_timeout = '77s'")
    await connection.execute("prepare by_sql (int) as select $1 + 1")
    await connection.execute("select %s::int * 2", [21], prepare=True)
    before = connection.info.backend_pid
    new = await restart.take_over()
    await restart.old.takeover_server.completed.wait()
    await restart.old.stop()
    assert await fetch(connection, "show statement_timeout") == "77s"
    assert await fetch(connection, "show application_name") == "mover"
    assert await fetch(connection, "execute by_sql (41)") == 42
    assert await (await connection.execute("select %s::int * 2", [21], prepare=True)).fetchone() == (42,)
    assert connection.info.backend_pid == before
    sleeping = asyncio.create_task(connection.execute("select pg_sleep(60)"))
    await until(lambda: any(endpoint.admission.limiter.in_flight for endpoint in new.endpoints.values()))
    await wait_until_active(shared_primary, "select pg_sleep(60)")  # an earlier cancel is dropped
    await connection.cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await sleeping
    await connection.close()


@pytest.mark.parametrize("pooling", ["transaction"])
async def test_new_proxy_inherits_baseline_for_next_ramp(restart: OnlineRestart, shared_primary: Server) -> None:
    old, stop = restart.old.endpoints[EndpointKind.WRITE].admission, asyncio.Event()

    async def ask() -> None:
        async with await restart.cluster.connect() as connection:
            while not stop.is_set():
                await connection.execute("select pg_sleep(0.1)")

    tasks = [asyncio.create_task(ask()) for _ in range(12)]
    await until(lambda: old.status()["baseline"] > MIN_CONCURRENCY)
    stop.set()
    await asyncio.gather(*tasks)
    new = await restart.take_over()
    await restart.old.takeover_server.completed.wait()
    admission = new.endpoints[EndpointKind.WRITE].admission
    assert (admission.epoch, admission.ramp) == (1, None)
    await restart.cluster.serve(shared_primary, 2)
    await until(lambda: admission.epoch == 2)
    assert admission.ramp is not None
    assert admission.ramp.baseline > MIN_CONCURRENCY


@pytest.mark.parametrize("pooling", ["transaction"])
async def test_ramp_in_progress_restarts_on_new_proxy(restart: OnlineRestart, shared_primary: Server) -> None:
    old = restart.old.endpoints[EndpointKind.WRITE].admission
    old.import_baseline({"epoch": 1, "peaks": [100], "medians_ms": [1.0]})
    await restart.cluster.serve(shared_primary, 2)
    await restart.cluster.dcs.put(KEYS.ramp_request, RampRequest(2, RampAction.HOLD).to_json())
    await until(lambda: old.ramp is not None and old.ramp.is_held)
    new = (await restart.take_over()).endpoints[EndpointKind.WRITE].admission
    await until(lambda: new.epoch == 2)
    assert new.ramp is not None
    assert (new.ramp.baseline, new.ramp.is_held) == (100, True)


@pytest.mark.parametrize("pooling", ["transaction"])
async def test_takeover_works_without_baseline_from_older_version(restart: OnlineRestart) -> None:
    connection, predecessor = await restart.cluster.connect(), await restart.predecessor()
    predecessor._greeting = {name: value for name, value in predecessor._greeting.items() if name != "baseline"}
    await restart.take_over(predecessor)
    await restart.old.takeover_server.completed.wait()
    assert await fetch(connection, "select 1") == 1
    await connection.close()


@both_pool_modes
async def test_indirect_settings_survive_online_restart(restart: OnlineRestart) -> None:
    async with await restart.cluster.connect() as client:
        await client.execute("do $$ begin set role pg_signal_backend; set my.tenant = 'a'; end $$")
        await restart.take_over()
        await restart.old.takeover_server.completed.wait()
        assert (
            await fetch(client, "select current_user || ' ' || current_setting('my.tenant')") == "pg_signal_backend a"
        )


@both_pool_modes
async def test_unmovable_session_stays_and_cancel_is_forwarded(restart: OnlineRestart, shared_primary: Server) -> None:
    listening, busy = await restart.cluster.connect(), await restart.cluster.connect()
    await listening.execute("listen news")
    running = asyncio.create_task(busy.execute("select pg_sleep(60)"))
    await until(lambda: restart.old.endpoints[EndpointKind.WRITE].admission.limiter.in_flight == 1)
    new = await restart.take_over()
    await until(lambda: bool(new.ports.listeners) and not restart.old.ports.listeners)
    await wait_until_active(shared_primary, "select pg_sleep(60)")
    await busy.cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await running
    await until(lambda: len(restart.old.clients) == 1)
    await fetch(busy, "select pg_notify('news', 'good')")
    assert [note.payload async for note in listening.notifies(timeout=20, stop_after=1)] == ["good"]
    assert not restart.old.takeover_server.completed.is_set()
    await listening.close()
    await restart.old.takeover_server.completed.wait()
    await busy.close()


@pytest.mark.parametrize("pooling", ["transaction"])
async def test_unmovable_session_is_terminated_after_restart_timeout(cluster: Cluster, restart: OnlineRestart) -> None:
    settings = cluster.settings(online_restart_timeout_s=0.3, pool_mode="transaction")
    restart.old.configure(settings)
    connection = await cluster.connect()
    await connection.execute("listen news")
    await restart.take_over()
    await restart.old.takeover_server.completed.wait()
    await restart.old.stop()
    with pytest.raises(psycopg.OperationalError, match="the proxy is shutting down"):
        await connection.execute("select 1")


@pytest.mark.parametrize("pooling", ["transaction"])
async def test_old_proxy_resumes_if_new_proxy_fails(restart: OnlineRestart) -> None:
    """The new proxy fails once before and once after taking over the ports."""
    connection = await restart.cluster.connect()
    await connection.execute("listen news")  # keeps the old proxy from finishing immediately
    (await restart.predecessor())._channel.close()
    async with await restart.cluster.connect() as another:
        assert await fetch(another, "select 2") == 2
    new = await restart.take_over()
    await until(lambda: not restart.old.ports.listeners)
    await new.stop()
    await until(lambda: bool(restart.old.ports.listeners))
    async with await restart.cluster.connect() as another:
        assert await fetch(another, "select 3") == 3
    assert await fetch(connection, "select 4") == 4
    await restart.take_over()
    await connection.close()
    await restart.old.takeover_server.completed.wait()


@pytest.mark.parametrize("pooling", ["transaction"])
async def test_paused_and_disabled_databases_survive_restart(restart: OnlineRestart) -> None:
    restart.old.databases.get("app").is_disabled = True
    restart.old.databases.get("other").is_paused = True
    new = await restart.take_over()
    await restart.old.takeover_server.completed.wait()
    assert not new.databases.accepts_logins("app")
    assert new.databases.is_database_paused("other")
    assert not new.databases.is_database_paused("app")


@pytest.mark.parametrize("pooling", ["transaction"])
async def test_restart_can_change_ports(restart: OnlineRestart) -> None:
    before, after = restart.cluster.read_port, free_port()
    await restart.take_over(read_port=after)
    await restart.old.takeover_server.completed.wait()
    await restart.old.stop()
    restart.cluster.read_port = after
    async with await restart.cluster.connect(read=True) as connection:
        assert await fetch(connection, "select 1") == 1
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", before)


async def test_unresponsive_predecessor_is_reported(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(online_restart, "RESPONSE_TIMEOUT_S", 0.1)
    settings = cluster.settings().proxy
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(_build_takeover_address(settings))
        silent.listen()
        with pytest.raises(HostEnvironmentError, match=r"does not respond \(not within 0.1 s\): check that .* stop it"):
            await find_predecessor(settings)


async def test_channel_transfers_large_message_and_descriptor() -> None:
    ours, theirs = socket.socketpair()
    first, second = TakeoverChannel(ours), TakeoverChannel(theirs)
    with socket.socket() as file:
        message = {"long": "x" * 3_000_000}
        sending = asyncio.create_task(first.send(message, [file.fileno()]))
        received, (number,) = await second.receive()
        await sending
        assert received == message
        socket.socket(fileno=number).close()
    assert first.is_trusted
    first.close()
    with pytest.raises(ConnectionResetError):
        await second.receive()
    second.close()


async def test_send_succeeds_if_peer_closes_right_after_last_message(monkeypatch: pytest.MonkeyPatch) -> None:
    ours, theirs = socket.socketpair()
    send_fds = socket.send_fds

    def send_and_lose(*arguments: Any) -> int:
        sent = send_fds(*arguments)
        theirs.close()
        return sent

    monkeypatch.setattr(socket, "send_fds", send_and_lose)
    await TakeoverChannel(ours).send({"done": True})
    ours.close()


async def test_no_predecessor_is_found_without_running_proxy(cluster: Cluster) -> None:
    settings = cluster.settings().proxy
    assert await find_predecessor(settings) is None
    assert str(settings.write_port) in _build_takeover_address(settings)


async def test_session_of_removed_user_is_terminated_after_restart(cluster: Cluster, shared_primary: Server) -> None:
    """The keys cached by the old proxy must not keep the user valid."""
    await cluster.serve(shared_primary, 1)
    ((secret,),) = shared_primary.query(f"select rolpassword from pg_authid where rolname = '{USER}'")
    old = await cluster.start(users=f"{USER} {secret}", pool_mode="transaction")
    client = await cluster.connect()
    assert await fetch(client, "select 1") == 1
    new = Proxy(old.settings, cluster.dcs, UserRegistry.parse(""))
    await new.start(await connect_to_predecessor(old))
    try:
        await old.takeover_server.completed.wait()
        with pytest.raises(psycopg.OperationalError, match="restarted proxy does not accept this user"):
            await client.execute("select 1")
    finally:
        await new.stop()
