"""Lookup of roles and HBA rules through the agents."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock, patch

import psycopg
import pytest
from aiohttp import web

from holdfast.agent.role_lookup import RoleReader
from holdfast.core.model.cluster_state import NodeRecord, NodeState
from holdfast.core.model.role_lookup import ROLE_PATH, RoleAccess
from holdfast.postgres.session import SuperuserSession
from holdfast.proxy.endpoint.login_throttle import LoginSteps
from holdfast.proxy.endpoint.role_lookup import RoleLookupClient
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast.system.http_server import HttpRoute, HttpServer
from holdfast.system.sockets import listen
from holdfast_lab.memory_dcs import DcsFault
from tests.integration.proxy.test_login import login_error
from tests.integration.proxy.test_preamble import V1, load_balancer, tls_settings
from tests.support.ports import free_port
from tests.support.proxy.cluster import KEYS, Cluster, fetch, member, until
from tests.support.proxy.servers import PASSWORD, USER, Server
from tests.support.proxy.standby_reads import AUTO

pytestmark = pytest.mark.live

NEWCOMER: dict[str, Any] = {"user": "newcomer", "password": "first", "dbname": "postgres"}
REFUSED = "password authentication failed"


class AgentRoute:
    """The agent's reader behind an HTTP server, and a proxy that uses it."""

    def __init__(self, cluster: Cluster, server: Server) -> None:
        self.cluster, self.server, self.port = cluster, server, free_port()
        self.session = SuperuserSession(lambda: str(server.home), server.port, lambda: "", 30_000)
        self.reader = RoleReader(lambda: self.session)
        self.route = HttpRoute("GET", ROLE_PATH, self._handle, ("auth",))
        self.http = HttpServer({}, [self.route])

    async def _handle(self, request: web.Request) -> web.Response:
        return web.json_response(text=(await self.reader.read(request.query["name"])).model_dump_json())

    async def publish(self, node: str, state: NodeState, epoch: int = 1) -> None:
        url = f"http://127.0.0.1:{self.port}"
        record = NodeRecord(member(node), state, epoch, "127.0.0.1", self.server.port, url)
        await self.cluster.dcs.put(KEYS.node(node), record.to_json())

    async def start_proxy(self, token: str = "auth", **more: Any) -> Proxy:
        (path := self.cluster.tmp_path / "auth-token").write_text(token)
        settings = self.cluster.settings(auth_token_file=path, **{"server_connect_timeout_ms": 30_000} | more)
        self.cluster.proxy = proxy = Proxy(settings, self.cluster.dcs, UserRegistry.from_settings(settings.proxy))
        await proxy.start()
        return proxy

    def prepend_rules(self, *rules: str) -> None:
        path = self.server.data / "pg_hba.conf"
        path.write_text("\n".join([*rules, path.read_text()]))


@pytest.fixture
async def agent(cluster: Cluster, shared_primary: Server) -> AsyncIterator[AgentRoute]:
    route, hba = AgentRoute(cluster, shared_primary), (shared_primary.data / "pg_hba.conf").read_text()
    await route.http.start(await listen("127.0.0.1", route.port, 16))
    await cluster.serve(shared_primary, 1)
    await route.publish(shared_primary.name, NodeState.PRIMARY)
    shared_primary.query("create role staff; create role team in role staff")
    shared_primary.query("create role newcomer login password 'first' valid until 'infinity' in role team")
    yield route
    await route.http.stop()
    await route.session.close()
    (shared_primary.data / "pg_hba.conf").write_text(hba)
    shared_primary.query("drop role if exists newcomer, team, staff; select pg_reload_conf()")


async def log_in(cluster: Cluster, **options: Any) -> None:
    async with await cluster.connect(**options) as client:
        assert await fetch(client, "select current_user") == options.get("user", USER)


@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_role_changes_apply_to_the_next_login(agent: AgentRoute, cluster: Cluster, pool_mode: str) -> None:
    (users := cluster.tmp_path / "stale-users").write_text("newcomer first\n")
    await agent.start_proxy(pool_mode=pool_mode, users_file=users)
    for change in ("nologin", "valid until '2001-01-01'", "valid until '-infinity'", "password null", "password 'x'"):
        agent.server.query("alter role newcomer login password 'first' valid until 'infinity'")
        await log_in(cluster, **NEWCOMER)
        agent.server.query(f"alter role newcomer {change}")
        assert REFUSED in await login_error(cluster, **NEWCOMER), change
    await log_in(cluster, **NEWCOMER | {"password": "x"})
    agent.server.query("drop role newcomer")
    assert REFUSED in await login_error(cluster, **NEWCOMER | {"password": "x"})
    assert REFUSED in await login_error(cluster, user="ü&" * 3000)


async def test_late_answer_of_an_agent_does_not_admit_an_old_password(
    agent: AgentRoute, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent.server.query("alter role newcomer password 'old'")
    outdated = await agent.reader.read("newcomer")
    agent.server.query("alter role newcomer password 'first'")
    proxy = await agent.start_proxy(pool_mode="transaction")
    await log_in(cluster, **NEWCOMER)
    wait = LoginSteps.wait

    async def receive_late_answer(steps: LoginSteps) -> None:
        await wait(steps)
        proxy.users.update_queried_user("newcomer", outdated.secret, access=outdated.access)

    monkeypatch.setattr(LoginSteps, "wait", receive_late_answer)
    assert REFUSED in await login_error(cluster, **NEWCOMER | {"password": "old"})


async def test_database_privileges_apply_despite_pooled_connections(agent: AgentRoute, cluster: Cluster) -> None:
    await agent.start_proxy(pool_mode="transaction")
    tenant = NEWCOMER | {"dbname": "tenant"}
    agent.server.query("create database tenant")
    try:
        await log_in(cluster, **tenant)
        agent.server.query("revoke connect on database tenant from public")
        assert 'permission denied for database "tenant"' in await login_error(cluster, **tenant)
        assert REFUSED in await login_error(cluster, **tenant | {"password": "wrong"})
        agent.server.query("grant connect on database tenant to staff")
        await log_in(cluster, **tenant)
        agent.server.query("alter database tenant allow_connections false")
        assert "not currently accepting connections" in await login_error(cluster, **tenant)
    finally:
        agent.server.query("drop database tenant with (force)")


async def test_rules_apply_to_the_forwarded_address(agent: AgentRoute, cluster: Cluster) -> None:
    await agent.start_proxy(users_file=None, proxy_protocol_networks=("127.0.0.1",), **tls_settings(cluster))
    async with load_balancer(cluster.write_port, V1) as port:
        assert 'does not admit host "192.0.2.7"' in await login_error(cluster, port=port)
        agent.prepend_rules("hostssl all all 192.0.2.0 255.255.255.0 scram-sha-256")
        await log_in(cluster, port=port, sslmode="require", **NEWCOMER)
        assert "no encryption" in await login_error(cluster, port=port, sslmode="disable")
        agent.prepend_rules("host all +staff all reject")
        assert "does not admit" in await login_error(cluster, port=port, sslmode="require", **NEWCOMER)
        await log_in(cluster, port=port, sslmode="require")
        agent.prepend_rules("host all all all scram-sha-256", "misspelled")  # the server would keep its rules
        assert "does not admit" in await login_error(cluster, port=port, sslmode="require", **NEWCOMER)


async def test_samenet_stands_for_the_networks_of_the_server(agent: AgentRoute, cluster: Cluster) -> None:
    await agent.start_proxy()
    agent.prepend_rules("host sameuser all samenet reject")
    assert "does not admit" in await login_error(cluster)
    await log_in(cluster, **NEWCOMER)


async def test_standby_agent_answers_while_the_primary_agent_is_down(agent: AgentRoute, cluster: Cluster) -> None:
    await cluster.record(agent.server, NodeState.PRIMARY, 1)  # with an agent URL that refuses connections
    await agent.publish("n2", NodeState.STANDBY)
    await agent.start_proxy()
    await log_in(cluster, **NEWCOMER)
    agent.server.query("alter role newcomer nologin")
    assert REFUSED in await login_error(cluster, **NEWCOMER)


async def test_logins_during_a_failover(agent: AgentRoute, cluster: Cluster) -> None:
    (users := cluster.tmp_path / "console-users").write_text("operator secret\n")
    proxy = await agent.start_proxy(users_file=users, admin_users=("operator",))
    await log_in(cluster)
    await cluster.open_epoch()
    await until(lambda: proxy.routing.epoch == 2)
    first_login = asyncio.create_task(log_in(cluster, **NEWCOMER))
    async with await cluster.connect(), await cluster.connect(user="operator", password="secret", dbname="pgbouncer"):
        assert REFUSED in await login_error(cluster, password=PASSWORD + "x")
    assert not first_login.done()
    await agent.publish("n2", NodeState.STANDBY)
    await until(lambda: proxy.users.get_access("newcomer") is not None)
    assert (proxy.users.get_access("newcomer") or RoleAccess()).member_of == {"newcomer", "team", "staff"}
    first_login.cancel()
    await asyncio.gather(first_login, return_exceptions=True)


async def test_wrong_token_refuses_logins_and_names_the_setting(agent: AgentRoute, cluster: Cluster) -> None:
    await agent.start_proxy("reader")
    with pytest.raises(psycopg.OperationalError, match=r"proxy\.auth_token_file"):
        await cluster.connect()


@pytest.mark.usefixtures("confirmed_wal")
async def test_only_physical_replication_matches_the_replication_keyword(agent: AgentRoute) -> None:
    agent.server.query("alter role newcomer replication")
    agent.prepend_rules("host replication newcomer all reject")
    await agent.start_proxy()
    refusal = await login_error(agent.cluster, replication="on", **NEWCOMER)
    assert 'does not admit host "127.0.0.1", user "newcomer", physical replication' in refusal
    await (await agent.cluster.connect(replication="database", **NEWCOMER)).close()

    agent.prepend_rules("host all newcomer all reject", "host replication newcomer all scram-sha-256")
    await until(lambda: is_refused(agent.cluster, "database"))
    assert await is_refused(agent.cluster, "f")
    assert not await is_refused(agent.cluster, "on")


async def is_refused(cluster: Cluster, replication: str) -> bool:
    try:
        await (await cluster.connect(replication=replication, **NEWCOMER)).close()
    except psycopg.OperationalError as error:
        if "pg_hba.conf does not admit" not in str(error):
            raise
        return True
    return False


async def test_slow_agent_gets_more_time_for_each_retry(agent: AgentRoute, monkeypatch: pytest.MonkeyPatch) -> None:
    proxy = await agent.start_proxy()
    role = await agent.reader.read("newcomer")

    async def read_slowly(name: str) -> object:
        await asyncio.sleep(0.3)
        return role

    monkeypatch.setattr(agent.reader, "read", read_slowly)
    client = RoleLookupClient(proxy.routing)
    assert await client.fetch("newcomer", "auth", 100, retry=True) == role


@pytest.mark.parametrize("read", [False, True])
@pytest.mark.parametrize("change", ["password 'second'", "nologin", "valid until '2001-01-01'"])
async def test_cached_login_gets_no_pooled_connection_while_lookups_fail(
    agent: AgentRoute, cluster: Cluster, change: str, read: bool
) -> None:
    await agent.start_proxy(pool_mode="transaction")
    await log_in(cluster, read=read, **NEWCOMER)
    await agent.http.stop()
    await log_in(cluster, read=read, **NEWCOMER)
    agent.server.query(f"alter role newcomer {change}")
    with pytest.raises(psycopg.OperationalError, match="authentication failed"):
        await log_in(cluster, read=read, **NEWCOMER)


@pytest.mark.parametrize("change", ["none", "password", "rule"])
async def test_cached_login_is_looked_up_again_before_its_first_statement(
    agent: AgentRoute, cluster: Cluster, change: str
) -> None:
    await agent.start_proxy(pool_mode="transaction")
    await log_in(cluster, **NEWCOMER)
    if change == "password":
        agent.server.query("alter role newcomer password 'second'")
    elif change == "rule":
        agent.prepend_rules("host all newcomer all reject")
    with patch.object(agent.reader, "read", side_effect=web.HTTPServiceUnavailable):
        client = await cluster.connect(**NEWCOMER)
    async with client:
        if change == "password":  # this gives the proxy the keys of the new password
            await log_in(cluster, **NEWCOMER | {"password": "second"})
        if change == "none":
            assert await fetch(client, "select current_user") == "newcomer"
        else:
            with pytest.raises(psycopg.OperationalError, match="authentication failed"):
                await fetch(client, "select current_user")


@pytest.mark.parametrize("is_trusted", [False, True])
async def test_lagging_standby_does_not_admit_an_old_password_to_the_primary(
    agent: AgentRoute, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_trusted: bool
) -> None:
    proxy = await agent.start_proxy(pool_mode="transaction", hold_timeout_ms=2000)
    await log_in(cluster, **NEWCOMER)
    monkeypatch.setattr(agent.reader, "read", AsyncMock(return_value=await agent.reader.read("newcomer")))
    await cluster.record(agent.server, NodeState.PRIMARY, 1)  # with an agent URL that refuses connections
    await agent.publish("n2", NodeState.STANDBY)
    await until(lambda: len(proxy.routing.list_servers()) == 2)
    agent.server.query("alter role newcomer password 'second'")
    if is_trusted:  # a login to the server then proves nothing
        agent.prepend_rules("host all newcomer all trust")
        ((loaded, _),) = agent.server.query("select pg_conf_load_time()::text, pg_reload_conf()")
        agent.server.wait_for(f"select pg_conf_load_time() > '{loaded}'")
    with pytest.raises(psycopg.OperationalError, match="could not verify" if is_trusted else "authentication failed"):
        await log_in(cluster, **NEWCOMER)


async def test_cached_login_with_read_routing_needs_no_agent(agent: AgentRoute, cluster: Cluster) -> None:
    await agent.start_proxy(pool_mode="transaction", hold_timeout_ms=3000)
    await log_in(cluster, options=AUTO, **NEWCOMER)
    await agent.http.stop()
    await log_in(cluster, options=AUTO, **NEWCOMER)
    agent.server.query("alter role newcomer password 'second'")
    assert "authentication failed" in await login_error(cluster, options=AUTO, **NEWCOMER)


async def test_cached_login_needs_no_spare_connection(agent: AgentRoute, cluster: Cluster) -> None:
    agent.server.query("alter role newcomer connection limit 1")
    await agent.start_proxy(pool_mode="transaction", hold_timeout_ms=10_000)
    async with await cluster.connect(**NEWCOMER) as first:
        await fetch(first, "select 1")
        await agent.http.stop()
        await log_in(cluster, **NEWCOMER)
        assert await fetch(first, "select current_user") == "newcomer"


async def test_slow_agent_gets_more_time_to_confirm_a_cached_login(
    agent: AgentRoute, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent.prepend_rules("host all newcomer all trust")  # a login to the server then proves nothing
    ((loaded, _),) = agent.server.query("select pg_conf_load_time()::text, pg_reload_conf()")
    agent.server.wait_for(f"select pg_conf_load_time() > '{loaded}'")
    await agent.start_proxy(pool_mode="transaction", server_connect_timeout_ms=500, hold_timeout_ms=15_000)
    await log_in(cluster, **NEWCOMER)
    role = await agent.reader.read("newcomer")

    async def read_slowly(name: str) -> object:
        await asyncio.sleep(0.7)
        return role

    monkeypatch.setattr("holdfast.proxy.endpoint.role_lookup._SLOW_AGENT_DELAY_S", 0.1)
    monkeypatch.setattr(agent.reader, "read", read_slowly)
    await log_in(cluster, **NEWCOMER)


@pytest.mark.usefixtures("confirmed_wal")
@pytest.mark.parametrize("mode", ["on", "database"])
async def test_cached_replication_login_cannot_use_the_keys_of_another_client(
    agent: AgentRoute, cluster: Cluster, mode: str
) -> None:
    agent.server.query("alter role newcomer replication")
    agent.prepend_rules("host replication newcomer all scram-sha-256")
    ((loaded, _),) = agent.server.query("select pg_conf_load_time()::text, pg_reload_conf()")
    agent.server.wait_for(f"select pg_conf_load_time() > '{loaded}'")
    await agent.start_proxy()
    await log_in(cluster, **NEWCOMER)
    outdated = await agent.reader.read("newcomer")
    with patch.object(agent.reader, "read", side_effect=web.HTTPServiceUnavailable):
        await (await cluster.connect(replication=mode, **NEWCOMER)).close()
    agent.server.query("alter role newcomer password 'second'")
    async with await cluster.connect(**{**NEWCOMER, "password": "second"}):
        await cluster.record(agent.server, NodeState.PRIMARY, 1)  # with an agent URL that refuses connections
        await agent.publish("n2", NodeState.STANDBY)
        await until(lambda: cluster.proxy is not None and len(cluster.proxy.routing.list_servers()) == 2)
        with patch.object(agent.reader, "read", AsyncMock(return_value=outdated)):
            refusal = await login_error(cluster, replication=mode, **NEWCOMER)
        assert "The proxy accepted the login" in refusal


async def test_console_admits_a_cached_administrator_through_a_standby(agent: AgentRoute, cluster: Cluster) -> None:
    console: dict[str, Any] = NEWCOMER | {"dbname": "pgbouncer"}
    proxy = await agent.start_proxy(admin_users=("newcomer",))
    await log_in(cluster, **NEWCOMER)
    await agent.publish("n2", NodeState.STANDBY)
    await cluster.open_epoch()
    await until(lambda: proxy.routing.epoch == 2)
    await (await cluster.connect(**console)).close()
    cluster.dcs.set_fault(DcsFault.REFUSED)
    await (await cluster.connect(**console)).close()
    agent.server.query("alter role newcomer password 'second'")
    assert "authentication failed" in await login_error(cluster, **console)
    cluster.dcs.set_fault(DcsFault.NONE)
