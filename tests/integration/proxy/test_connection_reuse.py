"""Reuse of server connections in session pooling, compared with new direct connections."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, suppress
from typing import Any

import psycopg
import pytest

from holdfast.agent.catalog_routes import build_catalog_routes
from holdfast.core.config.timeouts import ProxyTimeouts, Timeouts
from holdfast.proxy import client as client_module
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.endpoint.login_throttle import LoginSteps
from holdfast.proxy.pool import reuse
from holdfast.proxy.run import Proxy
from holdfast.proxy.session.session import Session
from holdfast.system.http_server import HttpRoute, HttpServer
from holdfast.system.sockets import listen
from tests.integration.proxy.test_role_lookup import NEWCOMER, AgentRoute, agent
from tests.support.proxy.catalog_sampler import open_sampler
from tests.support.proxy.cluster import fetch, until
from tests.support.proxy.fixtures import ServerMaker, with_oldest_and_newest
from tests.support.proxy.servers import Server

__all__ = ["agent"]
pytestmark = [pytest.mark.live, with_oldest_and_newest]

LEAK = "set_config('app.tenant', '7', true)"
SCHEMA = f"""
create extension citext; create extension pg_trgm; create extension dblink; create extension postgres_fdw;
create server remote foreign data wrapper postgres_fdw; create foreign table distant (n int) server remote;
set role newcomer;
create table plain (id serial primary key, n int check (n > 0), at timestamptz default now());
create view plain_view as select count(*) from plain;
create function leak() returns text language sql as $$ select {LEAK} $$;
create function member(plain) returns text language sql as $$ select {LEAK} $$;
create function combine(int, int) returns text language sql as $$ select {LEAK} $$;
create operator ### (function = combine, leftarg = int, rightarg = int);
create function audit() returns trigger language plpgsql as $$ begin perform {LEAK}; return new; end $$;
create table audited (n int); create trigger audit before insert on audited for each row execute function audit();
create view inner_view as select {LEAK}; create view "Outer" as table inner_view;
create table defaulted (t text default {LEAK});
create domain checked as int check ({LEAK} <> ''); create table typed (n checked[]);
create table secured as select 1 n; create policy own on secured using (leak() <> '');
alter table secured enable row level security, force row level security;
create table parent (n int) partition by list (n);
create table child partition of parent (check ({LEAK} <> '')) default;
create table referenced (n int primary key); insert into referenced values (1);
create table referring (n int references referenced on update cascade check ({LEAK} <> ''));
insert into referring values (1);
create table indexed (t text); create index on indexed using gin (t gin_trgm_ops);
create table customers (name citext);
"""
UNDONE = (
    "insert into plain (n) values (1)",
    "select *, 'leak()' from plain_view, audited -- setseed",
    "set work_mem = '9MB'; set time zone 'Asia/Tokyo'; set names 'latin1'; set application_name = 'other'",
    "set role team; set search_path = ''; set session characteristics as transaction read only",
    "prepare p as select 1; declare c cursor with hold for select 1; select pg_advisory_lock(1)",
    "select 1 / 0",
    "with cte as (select extract(epoch from at) secs from plain p1) select 1 from cte c1, plain order by 1, secs",
)
LASTING = (
    "set app.tenant = 7",
    "reset app.tenant",
    f"select {LEAK}",
    "select leak()",
    "select plain.member from plain",
    "select 1 ### 2",
    "insert into audited values (1)",
    'table "Outer"',
    "insert into defaulted default values",
    "insert into typed values ('{1}')",
    "table secured",
    "insert into parent values (1)",
    "update referenced set n = n + 1",
    "insert into indexed values ('text')",
    "select 'a' % 'b'::text",
    "table customers",
    "table distant",
    "select dblink_connect('host=/nonexistent')",
    "select setseed(0)",
    "set seed = 0",
    "do 'begin end'",
    "begin; insert into plain (n) values (1)",
    "select 1 into temp scratch",
    "begin; select 1 into temp plain; rollback",
)
PROBES = (
    "select name, setting, source from pg_settings where name !~ '^tcp_keepalives' order by 1",
    "select current_setting('app.tenant', true), current_user, pg_my_temp_schema()",
    "select name from pg_prepared_statements union all select name from pg_cursors",
    "select count(*) from pg_locks where locktype = 'advisory'",
    "select lastval()",
    "select set_config('temp_buffers', '2MB', true)",
)


class Application:
    """A client that connects for each request."""

    def __init__(self, route: AgentRoute, proxy: Proxy) -> None:
        self.server = route.server
        self._cluster = route.cluster
        self.proxy = proxy

    async def connect(self, **options: Any) -> psycopg.AsyncConnection[tuple[Any, ...]]:
        return await self._cluster.connect(**{**NEWCOMER, "dbname": "shop", **options})

    async def settle(self) -> None:
        kept = self.proxy.endpoints[EndpointKind.WRITE].pools.reuse
        await until(lambda: not (self.proxy.clients or kept.is_resetting))

    async def request(self, sql: str = "select 1") -> int:
        """Run a statement in a session of its own, and return the backend's PID."""
        client = await self.connect()
        pid = client.info.backend_pid
        with suppress(psycopg.DatabaseError):
            await client.execute(sql.encode())
        if sql.startswith("prepare"):  # the proxy is still describing the statement
            await client.execute("select 1")
        await client.close()
        await self.settle()
        return pid

    async def warm_up(self) -> int | None:
        """Return the PID of an idle backend that has been reused, or None if there is no reuse."""
        previous = None
        for _ in range(reuse.SHORT_SESSIONS_MIN + 5):
            if (pid := await self.request()) == previous:
                return pid
            previous = pid
        return None

    async def observe(self, **options: Any) -> tuple[int | None, list[object]]:
        """Return the PID of a new session, or None if it is refused, and its visible state."""
        try:
            client = await self.connect(**options)
        except psycopg.OperationalError:
            return None, []
        state: list[object] = [client.info.parameter_status(name) for name in ("TimeZone", "is_superuser")]
        async with client:
            for probe in PROBES:
                try:
                    state.append(await (await client.execute(probe.encode())).fetchall())
                except psycopg.DatabaseError as error:
                    state.append(error.sqlstate)
            pid = await fetch(client, "select pg_backend_pid()")
        await self.settle()
        return pid, state

    async def compare_with_direct(self, **options: Any) -> int | None:
        pid, state = await self.observe(**options)
        assert state == (await self.observe(port=str(self.server.port), **options))[1]
        return pid


@pytest.fixture
async def app(agent: AgentRoute, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Application]:
    """Provide an application whose connections are reused sooner than usual, and however slow the machine is."""
    for name, value in {"SHORT_SESSIONS_MIN": 1, "REUSE_PAUSE_S": 0, "REUSE_IDLE_S": 60, "REUSE_SESSION_S": 60}.items():
        monkeypatch.setattr(reuse, name, value)
    monkeypatch.setattr(client_module, "REUSE_IDLE_S", 60)
    agent.server.query("create database shop owner newcomer")
    monkeypatch.setattr(ProxyTimeouts, "catalog_version_timeout_ms", 30_000)
    async with open_sampler(agent.server) as sampler:
        await agent.http.stop()
        routes = [
            HttpRoute(each.method, each.path, each.handler, ("reader",)) for each in build_catalog_routes(sampler)
        ]
        agent.http = HttpServer({}, [agent.route, *routes])
        await agent.http.start(await listen("127.0.0.1", agent.port, 16))
        yield Application(agent, await agent.start_proxy())
    agent.server.query("drop database if exists shop with (force)")


async def test_next_client_sees_the_state_of_a_direct_connection(app: Application) -> None:
    app.server.query(SCHEMA, "shop")
    _, expected = await app.observe(port=str(app.server.port))

    async def is_reused_after(sql: str) -> bool:
        assert await app.warm_up(), sql
        pid = await app.request(sql)
        next_pid, state = await app.observe()
        assert state == expected, sql
        return next_pid == pid

    for sql in UNDONE:  # a connection is also closed if its client leaves during a catalog check
        assert await is_reused_after(sql) or await is_reused_after(sql), sql
    for sql in LASTING:
        assert not await is_reused_after(sql), sql


@pytest.mark.parametrize(
    "change",
    [
        "alter role newcomer set work_mem = '7MB'",
        "alter database shop set app.tenant = '3'",
        "alter role newcomer superuser",
        "alter role newcomer nologin",
        "alter role newcomer valid until '2001-01-01'",
        "revoke team from newcomer",
        "alter role newcomer password 'second'",
        "alter role newcomer connection limit 0",
        "alter database shop connection limit 0",
        "revoke connect on database shop from public, newcomer",
        "select pg_terminate_backend(pid, 30000) from pg_stat_activity where datname = 'shop'",
    ],
)
async def test_change_while_a_connection_is_idle_applies_to_the_next_login(app: Application, change: str) -> None:
    pid = await app.warm_up()
    assert pid
    app.server.query(change)
    assert await app.compare_with_direct() != pid


async def test_other_startup_options_get_another_backend(app: Application) -> None:
    pid = await app.warm_up()
    assert pid
    assert await app.compare_with_direct(options="-c work_mem=5MB") != pid
    assert await app.compare_with_direct() == pid


async def test_view_replaced_during_a_session_prevents_reuse(app: Application) -> None:
    app.server.query("create view v as select '' t; grant select on v to public", "shop")
    pid = await app.warm_up()
    assert pid
    async with await app.connect() as client:
        app.server.query(f"create or replace view v as select {LEAK} t", "shop")
        assert await fetch(client, "table v") == "7"
        app.server.query("create or replace view v as select '' t", "shop")
    await app.settle()
    assert await app.compare_with_direct() != pid


async def test_view_created_and_dropped_during_a_session_prevents_reuse(app: Application) -> None:
    pid = await app.warm_up()
    assert pid
    untracked = "set track_counts = off;"  # as if the statistics were late
    async with await app.connect() as client:
        app.server.query(f"{untracked} create view brief as select {LEAK} t; grant all on brief to public", "shop")
        assert await fetch(client, "select t from (select) nothing, public.brief") == "7"
        app.server.query("drop view brief", "shop")
    await app.settle()
    assert await app.compare_with_direct() != pid


async def test_default_set_and_dropped_during_a_session_prevents_reuse(app: Application) -> None:
    untracked = "set track_counts = off;"  # as if the statistics were late
    app.server.query(f"{untracked} create table notes (t text); grant all on notes to public", "shop")
    pid = await app.warm_up()
    assert pid
    async with await app.connect() as client:
        app.server.query(f"{untracked} alter table notes alter t set default {LEAK}", "shop")
        assert await fetch(client, "insert into notes default values returning t") == "7"
        app.server.query("alter table notes alter t drop default", "shop")
    await app.settle()
    assert await app.compare_with_direct() != pid


async def test_late_answer_of_an_agent_does_not_admit_an_old_password(
    app: Application, agent: AgentRoute, monkeypatch: pytest.MonkeyPatch
) -> None:
    app.server.query("alter role newcomer password 'old'")
    outdated = await agent.reader.read("newcomer")
    app.server.query("alter role newcomer password 'first'")
    assert await app.warm_up()
    wait = LoginSteps.wait

    async def receive_late_answer(steps: LoginSteps) -> None:
        await wait(steps)
        app.proxy.users.update_queried_user("newcomer", outdated.secret, access=outdated.access)

    monkeypatch.setattr(LoginSteps, "wait", receive_late_answer)
    assert await app.compare_with_direct(password="old") is None


async def test_reload_applies_to_the_next_login(app: Application) -> None:
    def reload(change: str) -> None:
        ((loaded,),) = app.server.query("select pg_conf_load_time()::text")
        app.server.query(f"alter system {change}")
        app.server.query("select pg_reload_conf()")
        app.server.wait_for(f"select pg_conf_load_time() > '{loaded}'")

    pid = await app.warm_up()
    assert pid
    try:
        reload("set session_preload_libraries = plpgsql")
        assert await app.compare_with_direct() != pid
        assert await app.warm_up() is None
    finally:
        reload("reset session_preload_libraries")


async def test_session_on_a_reused_connection_moves_with_only_its_own_state(app: Application) -> None:
    app.server.query("create function enter() returns text return set_config('app.tenant', '7', false)", "shop")
    pid = await app.warm_up()
    assert await app.request("set work_mem = '9MB'; select pg_advisory_lock(1)") == pid
    async with await app.connect() as client:
        assert client.info.backend_pid == pid
        await client.execute("select enter()")
        (session,) = app.proxy._sessions.values()
        assert session.server is not None
        session.server.abort("the connection was reset")
        assert await fetch(client, "show work_mem") == "4MB"
        assert await fetch(client, "show app.tenant") == "7"


class TestFullServer:
    @pytest.fixture
    def shared_primary(self, make_server: ServerMaker) -> Server:
        server = make_server("small")
        server.query("alter system set max_connections = 48")
        server.query("alter system set superuser_reserved_connections = 1")
        server.stop()
        server.start()
        return server

    @pytest.fixture
    def direct(self, app: Application, monkeypatch: pytest.MonkeyPatch) -> Iterator[ExitStack]:
        monkeypatch.setattr(Timeouts, "catalog_idle_timeout_ms", 600_000)  # the agent must not free a slot
        with ExitStack() as connections:
            yield connections

    def fill(self, app: Application, direct: ExitStack, total: int) -> None:
        first = direct.enter_context(app.server.session("postgres"))
        while first.execute("select sum(numbackends) from pg_stat_database").fetchall()[0][0] < total:
            direct.enter_context(app.server.session("postgres"))

    async def test_nearly_full_server_keeps_no_connection(self, app: Application, direct: ExitStack) -> None:
        await app.request()
        self.fill(app, direct, 37)
        assert await app.warm_up() is None

    async def test_kept_connection_is_released_for_another_login(self, app: Application, direct: ExitStack) -> None:
        pid = await app.warm_up()
        assert pid
        self.fill(app, direct, 47)
        with pytest.raises(psycopg.OperationalError, match="remaining connection slots"):
            await app.connect(port=str(app.server.port))
        async with await app.connect(dbname="postgres") as client:
            assert await fetch(client, f"select count(*) from pg_stat_activity where pid = {pid}") == 0


async def test_login_trigger_fires_for_every_client(app: Application) -> None:
    if app.server.query("select current_setting('server_version_num')::int < 170000") == [(True,)]:
        pytest.skip("not applicable: login triggers need PostgreSQL 17")
    pid = await app.warm_up()
    assert pid
    await asyncio.to_thread(  # it waits for the agent, which runs in this thread
        app.server.query,
        f"create function greet() returns event_trigger language plpgsql as $$ begin perform {LEAK}; end $$;"
        "create event trigger greet on login execute function greet()",
        "shop",
    )
    assert await app.compare_with_direct() != pid
    assert await app.warm_up() is None


@pytest.mark.parametrize("clause", ["connection limit 50", "set session_preload_libraries = auto_explain"])
async def test_role_with_a_limit_or_a_library_gets_new_backends(app: Application, clause: str) -> None:
    app.server.query(f"alter role newcomer {clause}")
    assert await app.warm_up() is None


async def test_cancel_requests_do_not_reach_the_next_client(app: Application) -> None:
    pid = await app.warm_up()
    assert pid
    async with await app.connect():
        (session,) = (client.session for client in app.proxy.clients)
        assert isinstance(session, Session)
    await app.settle()
    is_blocked = f"select cardinality(pg_blocking_pids({pid})) > 0"
    with app.server.session("shop") as holder:
        holder.execute("select pg_advisory_lock(1)")
        async with await app.connect() as second:
            waiting = asyncio.create_task(second.execute("select pg_advisory_lock(1)"))
            await asyncio.to_thread(app.server.wait_for, is_blocked)
            await app.proxy.begin_cancel(session.process_id, session.cancel_key)
            assert app.server.query(is_blocked) == [(True,)]
            await second.cancel_safe()
            with pytest.raises(psycopg.errors.QueryCanceled):
                await waiting
    await app.settle()
    assert await app.request() != pid


@pytest.mark.parametrize("has_traffic", [False, True])
async def test_kept_connection_does_not_prevent_drop_database(
    app: Application, monkeypatch: pytest.MonkeyPatch, has_traffic: bool
) -> None:
    pid = await app.warm_up()
    assert pid
    monkeypatch.undo()
    monkeypatch.setattr(reuse, "SHORT_SESSIONS_MIN", 0)
    assert await app.request() == pid
    dropping = asyncio.create_task(asyncio.to_thread(app.server.query, "drop database shop"))
    with suppress(psycopg.OperationalError):
        while has_traffic and not dropping.done():
            await app.request()
    await dropping


async def test_occasional_sessions_get_new_backends(app: Application, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    assert len({await app.request() for _ in range(8)}) == 8
