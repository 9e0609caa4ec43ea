"""The physical replication connection of the other region's relay, with the default HBA rules and role lookup."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from holdfast.agent.quorum_lsn_route import build_quorum_lsn_route
from holdfast.agent.role_lookup import build_role_route
from holdfast.model.cluster_state import Member, NodeRecord, NodeState
from holdfast.model.server_view import Upstream
from holdfast.postgres.server import Server
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast.system.http_server import HttpRoute, HttpServer
from holdfast.system.sockets import listen
from tests.support.ports import free_port
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab
from tests.support.proxy.cluster import KEYS, Cluster, member

__all__ = ["installation", "lab", "template"]
pytestmark = [pytest.mark.live, pytest.mark.extended]


@dataclass
class Home:
    """The primary ``a``, its standby ``b``, and a proxy through which the server ``r`` streams."""

    lab: Lab
    cluster: Cluster
    agents: contextlib.AsyncExitStack
    name: str = ""
    port: int = 0

    async def serve(self, server: Server, epoch: int) -> None:
        """Publish ``server`` as the primary, with the routes of its agent."""
        self.name, api_port = server.instance.node, free_port()
        self.port = self.lab.settings_of(self.name).port
        routes = build_quorum_lsn_route(server.instance), build_role_route(server.instance)
        http = HttpServer({}, [HttpRoute(r.method, r.path, r.handler, ("reader",)) for r in routes])
        await http.start(await listen("127.0.0.1", api_port, 16))
        self.agents.push_async_callback(http.stop)
        await self.cluster.serve(self, epoch)
        url = f"http://127.0.0.1:{api_port}"
        record = NodeRecord(member(self.name), NodeState.PRIMARY, epoch, "127.0.0.1", self.port, url)
        await self.cluster.dcs.put(KEYS.node(self.name), record.to_json())


@pytest.fixture
async def home(lab: Lab, cluster: Cluster) -> AsyncIterator[Home]:
    async with contextlib.AsyncExitStack() as agents:
        made = Home(lab, cluster, agents)
        await made.serve(await lab.primary(), 1)
        await lab.standby("b")
        settings = cluster.settings(
            auth_token_file=cluster.tmp_path / "agent-token", hold_timeout_ms=60_000, server_connect_timeout_ms=30_000
        )
        cluster.proxy = Proxy(settings, cluster.dcs, UserRegistry.from_settings(settings.proxy))
        await cluster.proxy.start()
        agents.push_async_callback(cluster.proxy.stop)
        await lab.make("r", relay := lab.server("r"))
        await relay.set_incarnation("0000000f")
        await lab.join(relay, "a", Member("r", "0000000f"), Upstream("", "127.0.0.1", cluster.write_port))
        yield made


async def test_relay_follows_a_failover_through_the_read_write_port(home: Home) -> None:
    lab, (a, b, _) = home.lab, home.lab.servers
    await lab.make_slots("b")
    await lab.execute("a", "CREATE TABLE t AS SELECT 1 AS epoch")
    await lab.until_equal(a, b)
    await home.cluster.open_epoch()
    await b.stop_streaming()
    await lab.replace(a, b)
    await home.serve(b, 2)
    await lab.execute("b", "CREATE TABLE u ()")
    await lab.until_rows("r", "SELECT FROM pg_tables WHERE tablename = 'u'")
    assert await lab.execute("r", "SELECT epoch FROM t") == [(1,)]
    assert (lab.data_dir("r") / "pg_wal" / "00000002.history").exists()
    assert await lab.execute("b", "SELECT slot_name FROM pg_replication_slots WHERE active") == [("holdfast_r",)]
    assert home.cluster.proxy is not None
    assert home.cluster.proxy.replication.status()["connections"] == 1
