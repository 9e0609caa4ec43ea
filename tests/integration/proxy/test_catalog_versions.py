"""Catalog checks that the agent answers: they send no statements, and find what the proxy's own would."""

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

import pytest
from aiohttp import web
from aiohttp.typedefs import Handler

from holdfast.agent.catalog_routes import build_catalog_routes
from holdfast.core.config.timeouts import ProxyTimeouts, Timeouts
from holdfast.core.model.cluster_state import NodeState
from holdfast.postgres.catalog_version import CatalogSampler
from holdfast.proxy.pool import catalog
from tests.integration.proxy.test_session_state import (
    ENTER,
    INDIRECT_SETTERS,
    ORDINARY,
    PINS,
    SET,
    TENANT,
    TRIGGER,
    Connect,
    Connection,
    connect,
    define,
    get_catalog,
    install,
    wait_for_replay,
)
from tests.support.ports import free_port
from tests.support.proxy.catalog_sampler import open_sampler
from tests.support.proxy.cluster import Cluster, Pair, fetch, until
from tests.support.proxy.fixtures import ServerMaker, with_oldest_and_newest
from tests.support.proxy.servers import Server

__all__ = ["connect"]
pytestmark = pytest.mark.live

SCHEMA = (
    "create table orders (id serial primary key, note text, total int default 0 check (total >= 0))",
    "create table totals as select 0 as n",
    "create function tally() returns trigger language plpgsql as $$ begin -- count\n update totals\n set n = n + 1;"
    " return new; end $$",
    "create trigger tally before insert on orders for each row execute function tally()",
    "create function twice(int) returns int language sql as 'select 2 * $1'",
    "create view recent as select twice(id) from orders",
)
DRIVER_COMMANDS = (
    "set client_min_messages to 'warning'",
    "set datestyle to 'ISO'",
    "set session characteristics as transaction isolation level read committed",
    "select set_config('TimeZone', 'Europe/Berlin', false), set_config('my.user', 'a', false)",
    "SELECT pg_advisory_unlock_all();\nCLOSE ALL;\nUNLISTEN *;\nRESET ALL;",
)
AGENT_SESSIONS = "select 1 from pg_stat_activity where application_name = 'holdfast_agent' and datname <> 'postgres'"


@dataclass
class Agent:
    """The agent's catalog routes for one server. They respond only while ``is_running`` is set."""

    sampler: CatalogSampler
    is_running: asyncio.Event = field(default_factory=asyncio.Event)
    request_count: int = 0


StartAgent = Callable[[Server], Awaitable[Agent]]


@pytest.fixture
async def start_agent(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[StartAgent]:
    monkeypatch.setattr(ProxyTimeouts, "catalog_version_timeout_ms", 30_000)
    monkeypatch.setattr(ProxyTimeouts, "catalog_release_timeout_ms", 30_000)
    monkeypatch.setattr(Timeouts, "catalog_exit_timeout_ms", 30_000)

    async def start(server: Server) -> Agent:
        @web.middleware
        async def wait_until_running(request: web.Request, handler: Handler) -> web.StreamResponse:
            agent.request_count += 1
            await agent.is_running.wait()
            return await handler(request)

        agent = Agent(await stack.enter_async_context(open_sampler(server)))
        agent.is_running.set()
        app = web.Application(middlewares=[wait_until_running])
        for route in build_catalog_routes(agent.sampler):
            app.router.add_route(route.method, f"/v1{route.path}", route.handler)
        runner = web.AppRunner(app)
        await runner.setup()
        port = free_port()
        await web.TCPSite(runner, "127.0.0.1", port).start()
        cluster.agent_urls[server.name] = f"http://127.0.0.1:{port}"
        stack.push_async_callback(runner.cleanup)
        stack.callback(agent.is_running.set)
        return agent

    async with AsyncExitStack() as stack:
        yield start


@pytest.fixture
async def server(make_server: ServerMaker) -> Server:
    server = await asyncio.to_thread(make_server, "n1")
    server.query("alter role app set log_statement = 'all'")
    return server


@pytest.fixture
async def agent(cluster: Cluster, server: Server, start_agent: StartAgent, request: pytest.FixtureRequest) -> Agent:
    """Start an agent and a proxy, whose pool mode is the parameter."""
    agent = await start_agent(server)
    await cluster.serve(server, 1)
    await cluster.start(pool_mode=getattr(request, "param", "session"), default_pool_size=1)
    return agent


def read_log(server: Server) -> str:
    return (server.home / f"{server.name}.log").read_text()


async def run_application(client: Connection, rounds: int) -> None:
    for number in range(rounds):
        for command in DRIVER_COMMANDS:
            await client.execute(command.encode(), prepare=False)
        async with client.transaction():
            await client.execute("select set_config('my.tenant', lower(%s), true), pg_advisory_xact_lock(1)", ("A",))
            await client.execute("insert into orders (note) values (%s) on conflict do nothing", (str(number),))
        await client.execute(b"select twice(%d), count(*), 'note %d' from recent" % (number, number))


async def lose_connections(cluster: Cluster, server: Server) -> None:
    proxy = cluster.proxy
    assert proxy is not None
    server.query("select pg_terminate_backend(pid) from pg_stat_activity where usename = 'app'")
    await until(lambda: not any(connection.is_open for connection in proxy.databases.connections))
    await until(lambda: all(session.server is None for session in proxy._sessions.values()))


def count_own_statements(server: Server) -> int:
    return read_log(server).count("execute holdfast_inspection")


async def wait_until_quiet(cluster: Cluster, server: Server, client: Connection) -> None:
    """Run catalog checks until one sends no statement."""

    async def is_quiet() -> bool:
        count = count_own_statements(server)
        get_catalog(cluster).due_s = 0
        await client.execute("select 1", prepare=False)
        return count_own_statements(server) == count

    await until(is_quiet)


async def start_logging_server(make_server: ServerMaker) -> Server:
    server = await asyncio.to_thread(make_server, "n1")
    server.query("alter system set shared_preload_libraries = pg_stat_statements")
    server.query("alter role app set log_statement = 'all'")
    server.stop()
    server.start()
    server.query("create extension pg_stat_statements", "template1")
    return server


@with_oldest_and_newest
async def test_server_sees_only_commit_tokens_beyond_a_direct_session(
    cluster: Cluster, make_server: ServerMaker, start_agent: StartAgent
) -> None:
    server = await start_logging_server(make_server)
    await start_agent(server)
    await cluster.serve(server, 1)
    await cluster.start()

    async def observe(database: str, port: int) -> Counter[str]:
        server.query(f"create database {database} owner app")
        start = len(read_log(server))
        async with await cluster.connect(dbname=database, port=str(port)) as client:
            login = re.findall(r"LOG:  (?:statement|execute).*", read_log(server)[start:])
            assert len(login) == (port != server.port), "a new server connection has only its role check"
            server.query("select pg_stat_statements_reset()", database)
            start = len(read_log(server))
            for sql in SCHEMA:
                await client.execute(sql.encode())
            await run_application(client, 30)
            assert cluster.proxy is not None
            cluster.proxy.databases.expire_catalogs(database)  # as the passage of time would
            for sql in (
                "alter table orders add extra text",
                "create index on orders (extra)",
                "drop index orders_extra_idx",
            ):
                await client.execute(sql.encode())
            await run_application(client, 30)
        seen = Counter(re.findall(r"LOG:  ((?:statement|execute|fastpath).*)", read_log(server)[start:]))
        for query, calls in server.query(
            "select query, calls from pg_stat_statements where userid = 'app'::regrole", database
        ):
            seen[query] += calls
        return seen

    direct = await observe("direct", server.port)
    proxied = await observe("proxied", cluster.write_port)
    tokens = Counter({text: count for text, count in proxied.items() if "pg_logical_emit_message" in text})
    assert tokens.total() == 60
    assert direct.total() > 1000
    assert proxied - tokens == direct


@with_oldest_and_newest
async def test_statements_of_transaction_pooling_are_marked(cluster: Cluster, make_server: ServerMaker) -> None:
    server = await start_logging_server(make_server)
    install(server, ENTER)
    await cluster.serve(server, 1)
    await cluster.start(pool_mode="transaction")
    server.query("select pg_stat_statements_reset()", "template1")
    async with await cluster.connect() as client:
        await client.execute("select state.enter()")
    rows = server.query("select query from pg_stat_statements where userid = 'app'::regrole", "template1")
    assert len(rows) > 1
    assert [query for (query,) in rows if not re.match(r"\w+ /\* holdfast \*/", query)] == ["select state.enter()"]


@with_oldest_and_newest
async def test_agent_finds_all_stateful_definitions(server: Server, agent: Agent) -> None:
    install(server, ";".join(SCHEMA))
    assert not (await agent.sampler.sample("app")).has_stateful_code
    for definitions in (
        *(definitions for definitions, _ in INDIRECT_SETTERS if definitions),
        *(define(body) for body, _, _ in PINS),
        define("set local client_min_messages = error"),
        define("perform pg_notify('a', 'b')"),
        define("perform lastval()"),
        "create view latest as select lastval()",
        "create view tuning as select name, setting from pg_settings",
        "create aggregate enter(text, bool) (sfunc = set_config, stype = text)",
        "create operator ### (rightarg = float8, function = setseed)",
        "reset role; revoke execute on function pg_current_xact_id_if_assigned from public",
    ):
        install(server, definitions)
        version = await agent.sampler.sample("app")
        assert version.checksum, definitions
        assert version.has_stateful_code, definitions


@with_oldest_and_newest
async def test_checksum_changes_with_every_definition(server: Server, agent: Agent) -> None:
    install(server, ENTER + TRIGGER + "create table t (a text); create table u (a text); create domain d as text")
    seen = {""}
    for change in (
        "create view v as select '' as a",
        f"create or replace view v as select {SET} as a",
        "alter view v rename to w",
        "create or replace function enter() returns text return ''",
        "create trigger g after delete on t execute function fire()",
        f"create or replace trigger g after delete on t when ({SET} = '') execute function fire()",
        "create policy p on t using (true)",
        f"alter policy p on t using ({SET} = '')",
        "alter table t alter a set default ''",
        f"alter table t alter a set default {SET}",
        "alter table t inherit u",
        "alter table u alter a type d",
        f"alter domain d set default {SET}",
        f"alter domain d add check (value <> {SET})",
        "alter table t set unlogged",
        "drop trigger g on t",
        "revoke execute on function pg_current_xact_id_if_assigned from public",
    ):
        server.query(f"set search_path = state; {change}", "app")
        version = await agent.sampler.sample("app")
        assert version.checksum not in seen, change
        seen.add(version.checksum)
    server.query("update ledger set balance = 1; analyze ledger", "app")
    assert (await agent.sampler.sample("app")).checksum == version.checksum


@pytest.mark.parametrize("agent", ["session", "transaction"], indirect=True)
async def test_state_survives_code_that_is_created_used_and_dropped(
    cluster: Cluster, server: Server, agent: Agent, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalog, "_COMPLETE_READ_PAUSE_FACTOR", 0)
    owner, other = await connect(), await connect()
    install(server, "")
    for definitions, statement in INDIRECT_SETTERS:
        await wait_until_quiet(cluster, server, other)
        get_catalog(cluster).budget_available_s = 0
        install(server, definitions)
        await owner.execute(statement.encode())
        install(server, "")
        assert await fetch(other, TENANT) == "", definitions
        await lose_connections(cluster, server)
        assert await fetch(owner, TENANT) == "a", definitions
        await owner.execute("reset all")


@pytest.mark.parametrize("agent", ["session", "transaction"], indirect=True)
async def test_unchanged_stateful_code_is_read_once(
    cluster: Cluster, server: Server, agent: Agent, connect: Connect
) -> None:
    install(server, ENTER + ";".join(SCHEMA))
    client = await connect()
    await client.execute("select 1")
    count = count_own_statements(server)
    assert count > 0
    await run_application(client, 10)
    await client.execute("select set_config(%s, %s, true)", ("my.claims", '{"a": 1}'))
    assert count_own_statements(server) == count
    assert agent.request_count > 10


async def test_listener_with_a_lock_causes_no_routine_statements(
    server: Server, agent: Agent, connect: Connect
) -> None:
    client = await connect()
    await client.execute("listen news; select pg_advisory_lock(1)")
    count = count_own_statements(server)
    await client.execute("table ledger")
    assert count_own_statements(server) == count


async def test_temporary_table_causes_no_routine_statements(
    cluster: Cluster, server: Server, agent: Agent, connect: Connect
) -> None:
    install(server, define("drop table scratch", "clean()"))
    client = await connect()
    await client.execute("create temp table scratch ()")
    await wait_until_quiet(cluster, server, client)
    get_catalog(cluster).due_s = 0
    await client.execute("select clean()")
    await lose_connections(cluster, server)
    assert await fetch(client, "select 1") == 1


async def test_setting_that_only_its_reader_names_survives(
    cluster: Cluster, server: Server, agent: Agent, connect: Connect
) -> None:
    install(server, "create function region() returns text language sql as $$ select current_setting('my.region') $$")
    server.query("create table steps as select 'set my.region = north' step; grant all on steps to app", "app")
    client = await connect()
    await client.execute("do $$ begin execute 'select 1; ' || (table public.steps); end $$")
    await lose_connections(cluster, server)
    assert await fetch(client, "select region()") == "north"


async def test_proxy_reads_the_catalog_while_the_agent_is_frozen(
    cluster: Cluster, server: Server, agent: Agent, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await connect()
    await client.execute("select 1")
    agent.is_running.clear()
    install(server, ENTER)
    with monkeypatch.context() as patch:
        patch.setattr(ProxyTimeouts, "catalog_version_timeout_ms", 50)
        await client.execute("select enter()")
    await lose_connections(cluster, server)
    assert await fetch(client, TENANT) == "a"
    agent.is_running.set()
    await wait_until_quiet(cluster, server, client)


async def test_slow_login_of_the_agent_does_not_leave_the_check_to_the_proxy(
    server: Server, agent: Agent, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeout_s = 2
    monkeypatch.setattr(ProxyTimeouts, "catalog_version_timeout_ms", 1000 * timeout_s)
    client = await connect()
    logged = len(read_log(server))
    agent.is_running.clear()
    asyncio.get_running_loop().call_later(1.5 * timeout_s, agent.is_running.set)
    await client.execute("select 1")
    assert agent.request_count > 0
    assert "/* holdfast" not in read_log(server)[logged:]


async def test_late_answer_does_not_reach_the_next_connection(
    cluster: Cluster, server: Server, agent: Agent, connect: Connect
) -> None:
    client = await connect()
    agent.is_running.clear()
    first = asyncio.create_task(fetch(client, "select 1"))
    await until(lambda: agent.request_count == 1)
    await lose_connections(cluster, server)
    assert await first == 1
    async with client.transaction():
        agent.is_running.set()
        await agent.sampler.sample("app")
        assert await fetch(client, "select 2") == 2
    assert await fetch(client, "select 3") == 3


async def test_job_queue_has_tokens_and_survives(
    cluster: Cluster, server: Server, agent: Agent, connect: Connect
) -> None:
    client = await connect()
    install(server, ORDINARY + define("drop table scratch", "clean()"))
    for _ in range(10):
        await client.execute("select pg_try_advisory_lock(1)")
        await client.execute("create temp table scratch ()")
        await client.execute("select clean()")
        await client.execute("select pg_advisory_unlock(1)")
        async with client.transaction():
            await client.execute("insert into notes values (1)")
    assert read_log(server).count('fastpath function call: "pg_logical_emit_message"') == 10
    await lose_connections(cluster, server)
    assert await fetch(client, "select count(*) from notes") == 10


async def test_sessions_survive_a_crash_after_a_deployment(
    pair: Pair, start_agent: StartAgent, connect: Connect
) -> None:
    pair.n1.query("alter role app set log_statement = 'all'")
    await start_agent(pair.n1)
    successor = await start_agent(pair.n2)
    await pair.cluster.record(pair.n1, NodeState.PRIMARY, 1)
    clients = [await connect() for _ in range(20)]
    install(pair.n1, ";".join(SCHEMA))
    for client in clients:
        await client.execute("set work_mem = '7MB'; select twice(1)")
    await wait_for_replay(pair)
    await pair.fail_over()
    assert set(await asyncio.gather(*(fetch(client, "show work_mem") for client in clients))) == {"7MB"}
    assert successor.request_count > 0
    assert count_own_statements(pair.n2) == 0


@pytest.mark.parametrize("prepare", [False, True])
async def test_agent_leaves_before_a_command_needs_the_database(
    server: Server, agent: Agent, connect: Connect, monkeypatch: pytest.MonkeyPatch, prepare: bool
) -> None:
    monkeypatch.setattr(Timeouts, "catalog_idle_timeout_ms", 600_000)
    server.query("alter role app createdb")
    owner = await connect(dbname="postgres")
    for command in (
        "drop database shop with (force)",
        "alter database shop rename to old",
        "select pg_terminate_backend(pid) from pg_stat_activity where datname = 'shop'",
    ):
        await owner.execute("create database shop")
        async with await connect(dbname="shop") as client:
            await client.execute("select 1")
        assert server.query(AGENT_SESSIONS)
        await owner.execute(command.encode(), prepare=prepare)
        assert not server.query(AGENT_SESSIONS)


@with_oldest_and_newest
async def test_owner_can_force_the_drop_of_a_sampled_database_directly(
    cluster: Cluster, server: Server, agent: Agent
) -> None:
    async def keep_sampling(database: str) -> None:
        while (await agent.sampler.sample(database)).checksum:
            pass

    async def drop(database: str) -> None:
        async with await cluster.connect(port=str(server.port)) as owner:
            assert (await agent.sampler.sample(database)).checksum
            await owner.execute(f"drop database {database} with (force)".encode())

    for database in ("idle", "busy"):
        server.query(f"create database {database} owner app")
    await asyncio.gather(drop("idle"), drop("busy"), keep_sampling("busy"))


async def test_lock_on_a_database_is_renewed_and_does_not_hinder_vacuum(
    server: Server, agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Timeouts, "catalog_session_ms", 100)
    server.query("create database shop owner app")
    starts: set[object] = set()
    while len(starts) < 3:
        assert (await agent.sampler.sample("shop")).checksum
        ((start, xmin, lock_type),) = server.query(
            "select xact_start, backend_xmin, locktype from pg_stat_activity join pg_locks using (pid)"
            " where state = 'idle in transaction' and locktype <> 'virtualxid'"
        )
        assert (xmin, lock_type) == (None, "object")
        starts.add(start)


async def test_agent_leaves_an_unused_database(server: Server, agent: Agent) -> None:
    assert (await agent.sampler.sample("app")).checksum
    await until(lambda: not server.query(AGENT_SESSIONS))
    assert (await agent.sampler.sample("app")).checksum


async def test_agent_declines_where_it_could_hinder_or_mislead(server: Server, agent: Agent) -> None:
    server.query("alter database app connection limit 5")
    for database in ("app", "template1", "absent", "a\0"):
        assert not (await agent.sampler.sample(database)).checksum
    assert not server.query(AGENT_SESSIONS)
    server.query("alter system set client_min_messages = error")
    server.query("select pg_reload_conf()")
    server.wait_for("select current_setting('client_min_messages') = 'error'")
    server.query("alter system reset client_min_messages")  # which has no effect until the next reload
    assert not (await agent.sampler.sample("postgres")).checksum
