"""A primary with two standbys, and a protocol-level client to compare the proxy with a direct connection."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest

from holdfast.core.model.cluster_state import NodeState
from holdfast.core.pgwire import messages as m
from holdfast.proxy.run import Proxy
from tests.support.proxy.cluster import Cluster, until
from tests.support.proxy.fixtures import new_home
from tests.support.proxy.servers import Server

Response = list[tuple[str, Any]]
SYNC = m.SYNC_MESSAGE


def parse(name: str, sql: str) -> bytes:
    return m.parse(name.encode(), sql.encode() + bytes(3))


def execute(name: str, *values: str) -> bytes:
    """Build Bind and Execute."""
    bound = len(values).to_bytes(2) + b"".join(len(value).to_bytes(4) + value.encode() for value in values)
    return m.message(m.BIND, f"\0{name}\0\0\0".encode() + bound + bytes(2)) + m.message(m.EXECUTE, bytes(5))


def sqlstates(response: Response) -> list[str]:
    return [fields["C"].decode() for kind, fields in response if kind == "E"]


def values(response: Response) -> list[str]:
    """Return the first column of each row of a successful response."""
    assert not sqlstates(response), response
    return [(m.read_data_row(body)[0] or b"").decode() for kind, body in response if kind == "D"]


@dataclass
class RawClient:
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    greeting: Response = field(default_factory=list)

    async def send(self, *batches: bytes | str) -> Response:
        """Pipeline simple queries (str) and batches that end in Sync (bytes), and read all responses."""
        self.writer.write(b"".join(m.query(batch) if isinstance(batch, str) else batch for batch in batches))
        return [message for _ in batches for message in await self.read()]

    async def read(self) -> Response:
        """Read up to ReadyForQuery or the end of the connection. Errors are dictionaries without the source line."""
        response: Response = []
        async with asyncio.timeout(30):
            while not response or response[-1][0] != "Z":
                try:
                    head = await self.reader.readexactly(5)
                except asyncio.IncompleteReadError, ConnectionResetError:
                    return [*response, ("closed", None)]
                body: Any = await self.reader.readexactly(int.from_bytes(head[1:]) - 4)
                if head[0] == m.ERROR:
                    body = {chr(part[0]): part[1:] for part in body.split(b"\0") if part[:1] not in b"L"}
                if head[0] != m.AUTHENTICATION:
                    response.append((chr(head[0]), body))
        return response


@dataclass
class ThreeNodeCluster:
    cluster: Cluster
    proxy: Proxy
    servers: list[Server]
    clients: list[RawClient] = field(default_factory=list)

    async def connect(self, port: int = 0, **parameters: str) -> RawClient:
        """Log in, by default on the read-write port."""
        client = RawClient(*await asyncio.open_connection("127.0.0.1", port or self.cluster.write_port))
        self.clients.append(client)
        client.greeting = await client.send(m.startup_message({"user": "trusted", "database": "app", **parameters}))
        return client

    def run(self, sql: str) -> None:
        """Run SQL on the primary, and wait until the standbys have replayed it."""
        self.servers[0].query(sql, "app")
        ((lsn,),) = self.servers[0].query("select pg_current_wal_flush_lsn()")
        for standby in self.servers[1:]:
            standby.wait_for(f"select pg_last_wal_replay_lsn() >= '{lsn}'")

    async def replace_connections(self) -> None:
        """Close all server connections, as a switchover does."""
        await until(
            lambda: all(proxy_session.move.release_idle_server() for proxy_session in self.proxy._sessions.values())
        )
        for endpoint in self.proxy.endpoints.values():
            endpoint.pools.close()


@pytest.fixture(scope="module")
def servers(template: Server) -> Iterator[list[Server]]:
    home = new_home()
    made = [Server(home, name, template.bin_dir) for name in ("n1", "n2", "n3")]
    try:
        for server in made:
            server.copy(template)
            (server.data / "pg_hba.conf").write_text(
                "local all all trust\nhost all,replication all 127.0.0.1/32 trust\n"
            )
            if server is not made[0]:
                server.follow(made[0])
            server.start()
        yield made
    finally:
        for server in made:
            server.kill()
        shutil.rmtree(home)


@pytest.fixture(params=["session", "transaction"])
async def trio(
    cluster: Cluster, servers: list[Server], request: pytest.FixtureRequest
) -> AsyncIterator[ThreeNodeCluster]:
    await cluster.serve(servers[0], 1)
    for standby in servers[1:]:
        await cluster.record(standby, NodeState.STANDBY, 1)
    made = ThreeNodeCluster(cluster, await cluster.start(pool_mode=request.param, auth_type="trust"), servers)
    yield made
    for client in made.clients:
        client.writer.close()
