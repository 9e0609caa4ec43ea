"""Test cluster for the proxy: servers, an in-memory DCS that the test writes, and a running proxy."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import psycopg

from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.config.settings import DcsSettings, ListenerSettings, ProxySettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import (
    NO_QUORUM,
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    Member,
    NodeRecord,
    NodeState,
)
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.event import Event
from holdfast.postgres.session import ClosableConnection
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ports import free_port
from tests.support.proxy.servers import PASSWORD, USER, Server

KEYS = DcsKeys("main")
SURVIVABLE = "-c holdfast.survivable_errors=on"
"""The connection options of a session that continues after an error from the proxy."""


def member(name: str) -> Member:
    return Member(name, "00000001")


class Address(Protocol):
    """The attributes of a server that are published in the DCS."""

    name: str
    port: int


class Cluster:
    """A DCS and a proxy. ``serve``, ``open_epoch`` and ``record`` write the keys that agents would write."""

    def __init__(self, tmp_path: Path) -> None:
        self.tmp_path = tmp_path
        self.dcs = MemoryDcs("main")
        self.proxy: Proxy | None = None
        self.state: ClusterState | None = None
        self.agent_urls: dict[str, str] = {}
        """By node, for those that have an agent."""
        self.write_port = free_port()
        self.read_port = free_port()

    def settings(
        self,
        *,
        hold_timeout_ms: int = 20_000,
        server_connect_timeout_ms: int = 5000,
        proxy_lease_s: int = Timeouts().proxy_lease_s,
        **listener: Any,
    ) -> ProxySettings:
        users_file = self.tmp_path / "users"
        if not users_file.exists():
            users_file.write_text(f'{USER} "{PASSWORD}"\ntrusted anything\n')
            users_file.chmod(0o600)
        (token_file := self.tmp_path / "agent-token").write_text("reader")
        values: dict[str, Any] = {
            "agent_token_file": token_file,
            "write_port": self.write_port,
            "read_port": self.read_port,
            "users_file": users_file,
            **listener,
        }
        return ProxySettings(
            proxy=ListenerSettings(**values),
            dcs=DcsSettings(endpoints=("http://127.0.0.1:1",)),
            timeouts=Timeouts(
                hold_timeout_ms=hold_timeout_ms,
                server_connect_timeout_ms=server_connect_timeout_ms,
                proxy_lease_s=proxy_lease_s,
            ),
        )

    async def start(self, *, users: str | None = None, **settings_of: Any) -> Proxy:
        settings = self.settings(**settings_of)
        known = UserRegistry.parse(users) if users is not None else UserRegistry.load(settings.proxy.users_file)
        self.proxy = Proxy(settings, self.dcs, known)
        await self.proxy.start()
        return self.proxy

    async def disable_commit_tracking(self) -> None:
        """Report lost commits as unknown at once, instead of waiting for an agent that does not exist."""
        await self.change_policy(commit_tracking=False)

    async def change_policy(self, **changes: Any) -> None:
        """Change the stored policy, and wait until the proxy has applied it."""
        entry = await self.dcs.get(KEYS.policy)
        policy = (DEFAULT_POLICY if entry is None else Policy.from_json(entry.value)).with_changes(changes)
        await self.dcs.put(KEYS.policy, policy.to_json())
        await until(lambda: self.proxy is None or self.proxy.routing.policy == policy)

    async def close(self) -> None:
        if self.proxy is not None:
            await self.proxy.stop()
        await self.dcs.close()

    async def wait_for_events(self, kind: str, wanted: Callable[[list[Event]], object] = bool) -> list[Event]:
        """Wait until the events whose kind starts with ``kind`` satisfy ``wanted``, and return them."""
        async with asyncio.timeout(30):
            while True:
                events = [e for e in await self.dcs.read_events() if e.kind.startswith(kind)]
                if wanted(events):
                    return events
                await asyncio.sleep(0.05)  # the event log cannot be watched

    async def record(self, server: Address, state: NodeState, epoch: int) -> None:
        url = self.agent_urls.get(server.name, "http://127.0.0.1:1")
        record = NodeRecord(member(server.name), state, epoch, "127.0.0.1", server.port, url)
        await self.dcs.put(KEYS.node(server.name), record.to_json())

    async def write(self, cluster_state: ClusterState) -> None:
        self.state = cluster_state
        await self.dcs.put(KEYS.cluster_state, cluster_state.to_json())

    async def serve(self, server: Address, epoch: int) -> None:
        """Publish ``server`` as the serving primary of ``epoch``."""
        await self.record(server, NodeState.PRIMARY, epoch)
        leader = LeaderConfiguration(member(server.name), epoch, NO_QUORUM)
        if self.state is None:
            nodes = ("n1", "n2", "n3")
            await self.write(ClusterState("main", "c" * 32, "1", epoch, EpochPhase.SERVING, None, nodes, leader))
        else:
            cluster_state = replace(self.state, epoch=epoch, phase=EpochPhase.ELECTING, candidate=None)
            await self.write(cluster_state.with_leader(member(server.name), NO_QUORUM))

    async def open_epoch(self) -> None:
        assert self.state is not None
        await self.write(self.state.open_epoch())

    def dsn(self, *, read: bool = False, **more: str) -> str:
        values = {
            "host": "127.0.0.1",
            "port": str(self.read_port if read else self.write_port),
            "user": USER,
            "password": PASSWORD,
            "dbname": "app",
            "connect_timeout": "30",
            **more,
        }
        return psycopg.conninfo.make_conninfo(**values)

    async def connect(self, *, read: bool = False, **more: str) -> psycopg.AsyncConnection[tuple[Any, ...]]:
        """Connect to the proxy in autocommit mode."""
        connection = await ClosableConnection.connect(self.dsn(read=read, **more), autocommit=True)
        if more.get("dbname") == "pgbouncer":  # the console has no prepared statements
            connection.prepare_threshold = None
        return connection


async def fetch(connection: psycopg.AsyncConnection[tuple[Any, ...]], sql: str, *values: object) -> Any:
    """Return the first column of the first row."""
    cursor = await connection.execute(sql.encode(), values or None)
    row = await cursor.fetchone()
    return row[0] if row is not None else None


async def until(condition: Callable[[], bool | Awaitable[bool]]) -> None:
    """Poll until the condition is true. Only the test's timeout limits the wait."""
    while True:
        result = condition()
        if result if isinstance(result, bool) else await result:
            return
        await asyncio.sleep(0.01)


class Pair:
    """A primary, its standby and a proxy, with the steps of a failover."""

    def __init__(self, cluster: Cluster, n1: Server, n2: Server, proxy: Proxy) -> None:
        self.cluster = cluster
        self.n1 = n1
        self.n2 = n2
        self.proxy = proxy

    def held(self) -> int:
        return self.proxy.endpoints[EndpointKind.WRITE].held_count

    async def wait_until_held(self, count: int) -> None:
        await until(lambda: self.held() == count)

    async def lose_primary(self) -> None:
        """Kill the primary and open epoch 2."""
        await asyncio.to_thread(self.n1.kill)
        await self.cluster.open_epoch()
        await until(lambda: self.proxy.routing.epoch == 2)

    async def promote(self) -> None:
        """Promote the standby to primary of epoch 2 and timeline 2."""
        await asyncio.to_thread(self.n2.promote)
        await self.cluster.serve(self.n2, 2)
        await until(lambda: self.proxy.routing.get_primary() is not None)

    async def fail_over(self) -> None:
        await self.lose_primary()
        await self.promote()


async def wait_until_active(server: Server, query: str) -> None:
    sql = f"select exists (select from pg_stat_activity where state = 'active' and query = '{query}')"
    await asyncio.to_thread(server.wait_for, sql)
