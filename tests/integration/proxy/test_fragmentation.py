"""Whatever a network cuts apart: real sessions, of which every piece arrives in two, cut after each of its bytes."""

from __future__ import annotations

import asyncio

import psycopg
import pytest

from holdfast.model.server_view import Upstream
from tests.support.postgres.tcp_relay import Relay
from tests.support.proxy.cluster import Cluster
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

TURNS = 3
"""Of the event loop, in which the proxy takes the first part as it is."""


class Scissors(Relay):
    """Cuts each piece after ``at`` bytes."""

    at = 0
    cuts = 0

    async def pass_on(self, data: bytes, target: asyncio.StreamWriter) -> None:
        if 0 < self.at < len(data):
            self.cuts += 1
            target.write(data[: self.at])
            for _ in range(TURNS):
                await asyncio.sleep(0)
            data = data[self.at :]
        target.write(data)


class Address:
    """Where the proxy is told that a server is."""

    def __init__(self, upstream: Upstream) -> None:
        self.name, self.port = upstream.node, upstream.port


async def converse(connection: psycopg.AsyncConnection[tuple[object, ...]]) -> list[object]:
    """Something of every kind; returns all that was heard."""
    heard: list[object] = []
    cursor = connection.cursor()
    await cursor.execute("SELECT 1")
    heard += await cursor.fetchall()
    for _ in range(2):
        await cursor.execute("SELECT %s::text, %s::int", ("äöü", 7), prepare=True)
        heard += await cursor.fetchall()
    try:
        await cursor.execute("SELECT 1/0")
    except psycopg.Error as error:
        heard.append(error.sqlstate)
    async with connection.transaction():
        await cursor.execute("CREATE TEMP TABLE cut (id int) ON COMMIT DROP")
        async with cursor.copy("COPY cut FROM STDIN") as copy_in:
            await copy_in.write("1\n2\n3\n")
        async with cursor.copy("COPY cut TO STDOUT") as copy_out:
            heard += [bytes(row) async for row in copy_out]
    async with connection.pipeline():
        cursors = [await connection.execute("SELECT %s::int", (number,)) for number in range(3)]
    for each in cursors:
        heard += await each.fetchall()
    return heard


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_a_session_that_is_cut_after_any_byte_is_the_same(
    cluster: Cluster, lasting: Server, pooling: str
) -> None:
    before, behind = (Scissors(Upstream("n1", "127.0.0.1", port)) for port in (cluster.write_port, lasting.port))
    async with before.running(), behind.running():
        await cluster.serve(Address(behind.upstream), 1)
        await cluster.start(pool_mode=pooling)
        way = cluster.dsn(port=str(before.upstream.port), sslmode="disable")
        async with await psycopg.AsyncConnection.connect(way, autocommit=True) as connection:
            expected = await converse(connection)
            while before.cuts + behind.cuts > 0 or before.at == 0:
                before.at = behind.at = before.at + 1
                before.cuts = behind.cuts = 0
                assert await converse(connection) == expected, f"cut after {before.at} bytes"
        assert before.at > 150


async def test_a_login_that_is_cut_after_any_byte_succeeds(cluster: Cluster, lasting: Server) -> None:
    before, behind = (Scissors(Upstream("n1", "127.0.0.1", port)) for port in (cluster.write_port, lasting.port))
    async with before.running(), behind.running():
        await cluster.serve(Address(behind.upstream), 1)
        await cluster.start()
        way = cluster.dsn(port=str(before.upstream.port), sslmode="disable")
        while before.cuts + behind.cuts > 0 or before.at == 0:
            before.at = behind.at = before.at + 1
            before.cuts = behind.cuts = 0
            async with await psycopg.AsyncConnection.connect(way, autocommit=True) as connection:
                assert await (await connection.execute("SELECT 1")).fetchone() == (1,)
        assert before.at > 100
