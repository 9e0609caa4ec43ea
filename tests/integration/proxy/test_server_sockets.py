"""Unix socket connections to a server on the same host."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import psycopg
import pytest

from holdfast.proxy.net.streams import connect_unix
from tests.support.proxy.cluster import Cluster, fetch
from tests.support.proxy.servers import Server

IS_UNIX_SOCKET = "select inet_client_addr() is null"


@pytest.mark.live
async def test_statements_and_cancels_use_unix_socket(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(server_sockets={shared_primary.name: shared_primary.home})
    async with await cluster.connect() as client:
        assert await fetch(client, IS_UNIX_SOCKET)
        sleeping = asyncio.create_task(fetch(client, "select pg_sleep(60)"))
        async with await cluster.connect(application_name="observer") as observer:
            while not await fetch(observer, "select count(*) from pg_stat_activity where query like '%pg_sleep(60)'"):
                pass
        await client.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await sleeping


@pytest.mark.live
async def test_missing_socket_falls_back_to_tcp(cluster: Cluster, shared_primary: Server, tmp_path: Path) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(server_sockets={shared_primary.name: tmp_path})
    async with await cluster.connect() as client:
        assert not await fetch(client, IS_UNIX_SOCKET)


@pytest.mark.live
async def test_superuser_cannot_use_the_socket_to_avoid_its_password(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(users='postgres "guessed"', server_sockets={shared_primary.name: shared_primary.home})
    with pytest.raises(psycopg.OperationalError, match="authentication failed"):
        await cluster.connect(user="postgres", password="guessed")


def test_connect_unix_does_not_block_on_full_backlog(tmp_path: Path) -> None:
    path = str(tmp_path / "s")
    assert connect_unix(path) is None
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(path)
        listening.listen(0)
        waiting = [connect_unix(path) for _ in range(3)]
        assert waiting[0] is not None
        assert waiting[-1] is None
        for sock in waiting:
            if sock is not None:
                sock.close()
