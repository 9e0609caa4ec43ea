"""Real sessions in which every write is split in two, at each byte offset in turn."""

import asyncio

import psycopg
import pytest

from holdfast.core.model.server_view import Upstream
from tests.support.postgres.tcp_relay import Relay
from tests.support.proxy.cluster import Cluster
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

LOOP_ITERATIONS = 3
"""Event loop iterations that let the proxy process the first fragment alone."""


class SplittingRelay(Relay):
    """Relay that splits each write after ``at`` bytes."""

    at = 0
    cuts = 0

    async def pass_on(self, data: bytes, target: asyncio.StreamWriter) -> None:
        if 0 < self.at < len(data):
            self.cuts += 1
            target.write(data[: self.at])
            for _ in range(LOOP_ITERATIONS):
                await asyncio.sleep(0)
            data = data[self.at :]
        target.write(data)


class Address:
    """Server address to publish in the DCS."""

    def __init__(self, upstream: Upstream) -> None:
        self.name, self.port = upstream.node, upstream.port


async def run_workload(connection: psycopg.AsyncConnection[tuple[object, ...]]) -> list[object]:
    """Exercise each protocol feature, and return all results."""
    results: list[object] = []
    cursor = connection.cursor()
    await cursor.execute("SELECT 1")
    results += await cursor.fetchall()
    for _ in range(2):
        await cursor.execute("SELECT %s::text, %s::int", ("äöü", 7), prepare=True)
        results += await cursor.fetchall()
    try:
        await cursor.execute("SELECT 1/0")
    except psycopg.Error as error:
        results.append(error.sqlstate)
    async with connection.transaction():
        await cursor.execute("CREATE TEMP TABLE cut (id int) ON COMMIT DROP")
        async with cursor.copy("COPY cut FROM STDIN") as copy_in:
            await copy_in.write("1\n2\n3\n")
        async with cursor.copy("COPY cut TO STDOUT") as copy_out:
            results += [bytes(row) async for row in copy_out]
    async with connection.pipeline():
        cursors = [await connection.execute("SELECT %s::int", (number,)) for number in range(3)]
    for each in cursors:
        results += await each.fetchall()
    return results


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_session_results_do_not_depend_on_fragmentation(
    cluster: Cluster, shared_primary: Server, pooling: str
) -> None:
    client_side, server_side = (
        SplittingRelay(Upstream("n1", "127.0.0.1", port)) for port in (cluster.write_port, shared_primary.port)
    )
    async with client_side.running(), server_side.running():
        await cluster.serve(Address(server_side.upstream), 1)
        await cluster.start(pool_mode=pooling)
        dsn = cluster.dsn(port=str(client_side.upstream.port), sslmode="disable")
        async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
            expected = await run_workload(connection)
            while client_side.cuts + server_side.cuts > 0 or client_side.at == 0:
                client_side.at = server_side.at = client_side.at + 1
                client_side.cuts = server_side.cuts = 0
                assert await run_workload(connection) == expected, f"cut after {client_side.at} bytes"
        assert client_side.at > 150


@pytest.mark.extended
async def test_login_succeeds_with_any_fragmentation(cluster: Cluster, shared_primary: Server) -> None:
    client_side, server_side = (
        SplittingRelay(Upstream("n1", "127.0.0.1", port)) for port in (cluster.write_port, shared_primary.port)
    )
    async with client_side.running(), server_side.running():
        await cluster.serve(Address(server_side.upstream), 1)
        await cluster.start()
        dsn = cluster.dsn(port=str(client_side.upstream.port), sslmode="disable")
        while client_side.cuts + server_side.cuts > 0 or client_side.at == 0:
            client_side.at = server_side.at = client_side.at + 1
            client_side.cuts = server_side.cuts = 0
            async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
                assert await (await connection.execute("SELECT 1")).fetchone() == (1,)
        assert client_side.at > 100
