"""The physical replication connection of the other region's relay, with the default HBA rules and role lookup."""

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace

import pytest

from holdfast.agent.quorum_lsn_route import build_quorum_lsn_route
from holdfast.agent.role_lookup import build_role_routes
from holdfast.core.model.cluster_state import ClusterState, Member, NodeRecord, NodeState, Region
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.region import REGION_APPLICATION_NAME
from holdfast.core.model.server_view import Upstream
from holdfast.postgres.server import Server
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast.system.http_server import HttpRoute, HttpServer
from holdfast.system.sockets import listen
from tests.integration.proxy.test_login import login_error
from tests.support.ports import free_port
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import PASSWORD, Lab
from tests.support.proxy.cluster import KEYS, Cluster, member, until

__all__ = ["installation", "lab", "template"]
pytestmark = [pytest.mark.live, pytest.mark.extended]

REGION = Region(0, 0, "dr", "d" * 32, ())
RELAY_WALSENDER = f"FROM pg_stat_replication WHERE application_name = '{REGION_APPLICATION_NAME}'"


@dataclass
class Home:
    """The primary ``a``, its standby ``b``, and a proxy through which the server ``r`` streams."""

    lab: Lab
    cluster: Cluster
    agents: contextlib.AsyncExitStack
    name: str = ""
    port: int = 0

    @property
    def proxy(self) -> Proxy:
        assert self.cluster.proxy is not None
        return self.cluster.proxy

    async def start_region_switchover(self) -> ClusterState:
        """Connect ``r`` under the relay's name, announce the switchover, and return the state that does so."""
        conninfo = f"current_setting('primary_conninfo') || ' application_name={REGION_APPLICATION_NAME}'"
        ((command,),) = await self.lab.execute(
            "r", f"SELECT format('ALTER SYSTEM SET primary_conninfo=%L', {conninfo})"
        )
        await self.lab.execute("r", command)
        await self.lab.execute("r", "SELECT pg_reload_conf()")
        await self.lab.until_rows("a", f"SELECT {RELAY_WALSENDER} AND state = 'streaming'")
        assert self.cluster.state is not None
        await self.cluster.write(self.cluster.state.start_region_switchover(REGION))
        await until(self.proxy.routing.is_switchover_pending)
        return self.cluster.state

    async def serve(self, server: Server, epoch: int) -> None:
        """Publish ``server`` as the primary, with the routes of its agent."""
        self.name, api_port = server.instance.node, free_port()
        self.port = self.lab.settings_of(self.name).port
        routes = build_quorum_lsn_route(server.instance), *build_role_routes(server.instance)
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
    assert home.proxy.replication.status()["connections"] == 1


async def test_relay_receives_the_shutdown_checkpoint_only_after_the_demotion(home: Home) -> None:
    lab, (a, _, _) = home.lab, home.lab.servers
    switching = await home.start_region_switchover()
    await a.stop("fast", 30_000, escalate=False)
    assert "due to replication timeout" not in lab.server_log("a")
    ((text,),) = await lab.execute("b", "SELECT pg_last_wal_receive_lsn()::text")
    end = Lsn.parse(text)
    assert await lab.execute("r", f"SELECT pg_last_wal_receive_lsn() < '{end}'") == [(True,)]
    await home.cluster.write(switching.demote_region(replace(REGION, term=1, final_position=WalPosition(1, end))))
    await lab.until_rows("r", f"SELECT WHERE pg_last_wal_receive_lsn() = '{end}'")
    await until(lambda: home.proxy.replication.status()["connections"] == 0)
    refusal = await login_error(home.cluster, user="holdfast_replication", password=PASSWORD, replication="on")
    assert "a standby region does not accept physical replication connections" in refusal


async def test_cancelled_region_switchover_ends_the_connection(home: Home) -> None:
    switching = await home.start_region_switchover()
    (session,) = home.proxy.replication
    await home.cluster.write(replace(switching, switchover_target=None, region=REGION))
    await until(lambda: session.has_ended)
