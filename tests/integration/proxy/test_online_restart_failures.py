"""Failures and races during an online restart."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import subprocess
import sys
from typing import Any

import psycopg
import pytest

from holdfast.proxy.online_restart import _build_takeover_address, find_predecessor
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast.proxy.session.serialization import SessionSnapshot
from tests.integration.proxy.test_online_restart import Connection, OnlineRestart, connect_to_predecessor, restart
from tests.support.ports import free_port
from tests.support.proxy.cluster import KEYS, Cluster, fetch, until
from tests.support.proxy.servers import USER

__all__ = ["restart"]  # a fixture

pytestmark = [pytest.mark.live, pytest.mark.parametrize("pooling", ["transaction"])]


def new_proxy(restart: OnlineRestart, **listener: Any) -> Proxy:
    settings = restart.cluster.settings(pool_mode=restart.pooling, **listener)
    proxy = Proxy(settings, restart.cluster.dcs, UserRegistry.load(settings.proxy.users_file))
    restart.new.append(proxy)
    return proxy


async def serves(restart: OnlineRestart) -> bool:
    async with asyncio.timeout(20), await restart.cluster.connect() as connection:
        return bool(await fetch(connection, "select 1") == 1)


async def connect_clients(restart: OnlineRestart, count: int) -> list[Connection]:
    return [await restart.cluster.connect() for _ in range(count)]


async def count_alive(connections: list[Connection]) -> int:
    """Count the connections that still work, and close all of them."""
    count = 0
    for connection in connections:
        try:
            async with asyncio.timeout(20):
                count += await fetch(connection, "select 1") == 1
        except psycopg.OperationalError:
            pass
        await connection.close()
    return count


async def wait_until_replaced(old: Proxy, new: Proxy) -> None:
    await until(lambda: bool(new.ports.listeners) and not old.ports.listeners)


async def listener(restart: OnlineRestart) -> Connection:
    """Open a session that cannot be transferred."""
    connection = await restart.cluster.connect()
    await connection.execute("listen news")
    return connection


async def test_new_proxy_starts_if_old_proxy_stops_during_takeover(restart: OnlineRestart) -> None:
    predecessor = await restart.predecessor()
    await restart.old.stop()
    await new_proxy(restart).start(predecessor)
    assert await serves(restart)


async def test_old_proxy_keeps_clients_if_new_proxy_dies_before_adopting_any(restart: OnlineRestart) -> None:
    clients = await connect_clients(restart, 20)
    predecessor = await restart.predecessor()
    ports = [sock.getsockname()[1] for sockets in predecessor.ports.values() for sock in sockets]
    await predecessor._channel.send({"ports": ports})
    await until(lambda: not restart.old.clients)
    assert not restart.old.takeover_server.completed.is_set()
    predecessor._channel.close()
    for sockets in predecessor.ports.values():
        for sock in sockets:
            sock.close()
    await until(lambda: bool(restart.old.ports.listeners))
    assert await count_alive(clients) == 20
    assert await serves(restart)


async def test_address_record_passes_between_old_and_new_proxy(restart: OnlineRestart) -> None:
    async def read_revision() -> int:
        return max((e.revision for e in (await restart.cluster.dcs.list(KEYS.proxy_addresses)).entries), default=0)

    async def wait_for_write(after: int) -> int:
        while (revision := await read_revision()) <= after:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return revision

    revision = await wait_for_write(0)
    await restart.cluster.dcs.delete_prefix(KEYS.proxy_addresses)  # as a successor does if it stops
    revision = await wait_for_write(revision)
    new = await restart.take_over()
    revision = await wait_for_write(revision)
    await restart.old.takeover_server.completed.wait()
    await restart.old.stop()
    assert await read_revision() == revision
    await new.stop()
    assert await read_revision() == 0


async def test_old_proxy_keeps_remaining_clients_if_new_proxy_stops(restart: OnlineRestart) -> None:
    clients = await connect_clients(restart, 80)
    new, stops, stayed = new_proxy(restart), list[asyncio.Task[None]](), list[int]()
    adopt = new.adopt_client

    def take_some(sock: socket.socket, snapshot: SessionSnapshot) -> None:
        adopt(sock, snapshot)
        if len(new.clients) == 30 and not stops:
            stayed.append(len(restart.old.clients))
            stops.append(asyncio.create_task(new.stop()))

    new.adopt_client = take_some  # type: ignore[method-assign]
    await new.start(await restart.predecessor())
    await until(lambda: bool(stops))
    await stops[0]
    await until(lambda: bool(restart.old.ports.listeners))
    assert await count_alive(clients) >= stayed[0] > 0


async def test_client_is_transferred_again_if_its_descriptor_is_dropped(
    restart: OnlineRestart, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new proxy is briefly out of file descriptors (recvmsg(2), MSG_CTRUNC)."""
    clients = await connect_clients(restart, 15)
    predecessor, receive, came = await restart.predecessor(), socket.recv_fds, list[int]()

    def drop_the_fifth(*arguments: Any) -> Any:
        data, files, flags, address = receive(*arguments)
        came.extend(files)
        if files and len(came) == 5:
            os.close(files.pop())
        return data, files, flags, address

    monkeypatch.setattr(socket, "recv_fds", drop_the_fifth)
    new = new_proxy(restart)
    await new.start(predecessor)
    await restart.old.takeover_server.completed.wait()
    assert await count_alive(clients) == 15


async def test_chained_restarts_keep_session_on_first_proxy(restart: OnlineRestart) -> None:
    staying = await listener(restart)
    first, second = restart.old, await restart.take_over()
    await wait_until_replaced(first, second)
    third = new_proxy(restart)
    await third.start(await connect_to_predecessor(second))
    await wait_until_replaced(second, third)
    others = await connect_clients(restart, 10)
    assert len(first.clients) == 1
    running = asyncio.create_task(staying.execute("select pg_sleep(60)"))
    await until(lambda: any(endpoint.admission.limiter.in_flight for endpoint in first.endpoints.values()))
    await staying.cancel_safe()  # forwarded by the third and second proxies
    with pytest.raises(psycopg.errors.QueryCanceled):
        await running
    assert not second.takeover_server.completed.is_set()
    await staying.close()
    await first.takeover_server.completed.wait()
    await second.takeover_server.completed.wait()
    assert await count_alive(others) == 10


async def test_takeover_survives_descriptor_exhaustion_in_accept(
    restart: OnlineRestart, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, failed = asyncio.get_running_loop(), asyncio.Event()
    accept = loop.sock_accept

    async def fail_once(listening: socket.socket) -> Any:
        if not failed.is_set():
            failed.set()
            raise OSError(errno.EMFILE, "Too many open files")
        return await accept(listening)

    monkeypatch.setattr(loop, "sock_accept", fail_once)
    (await restart.predecessor())._channel.close()  # makes the old proxy call accept again
    await failed.wait()
    new = await restart.take_over()
    await restart.old.takeover_server.completed.wait()
    assert new.ports.listeners


async def test_session_in_disabled_database_survives_restart(restart: OnlineRestart) -> None:
    connection = await restart.cluster.connect()
    restart.old.databases.get("app").is_disabled = True
    new = await restart.take_over()
    await restart.old.takeover_server.completed.wait()
    assert await count_alive([connection]) == 1
    assert not new.databases.accepts_logins("app")


async def test_admin_console_session_is_closed_by_restart(restart: OnlineRestart) -> None:
    """Its commands would not reach the proxy that now has the clients."""
    restart.old.configure(restart.cluster.settings(pool_mode=restart.pooling, admin_users=(USER,)))
    console = await psycopg.AsyncConnection.connect(restart.cluster.dsn(dbname="pgbouncer"), autocommit=True)
    await restart.take_over(admin_users=(USER,))
    await restart.old.takeover_server.completed.wait()
    with pytest.raises(psycopg.OperationalError, match="the proxy was replaced"):
        await console.execute("PAUSE app")
    await console.close()


async def test_removed_port_refuses_connections_immediately(restart: OnlineRestart) -> None:
    staying, before = await listener(restart), restart.cluster.read_port
    await wait_until_replaced(restart.old, await restart.take_over(read_port=free_port()))
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", before)
    await staying.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
async def test_takeover_socket_of_another_user_is_ignored(cluster: Cluster, pooling: str) -> None:
    name = _build_takeover_address(cluster.settings(pool_mode=pooling).proxy)
    script = (
        "import os, socket, sys\nos.setgid(65534); os.setuid(65534)\n"
        f"s = socket.socket(socket.AF_UNIX); s.bind({name!r}); s.listen(); print(flush=True); sys.stdin.read()"
    )
    pipe = subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", script, stdin=pipe, stdout=pipe)
    assert process.stdout is not None
    await process.stdout.readline()
    try:
        assert await find_predecessor(cluster.settings(pool_mode=pooling).proxy) is None
    finally:
        await process.communicate(b"")
