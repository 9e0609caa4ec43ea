"""Session state that the text of a statement does not show: kept or reported, and never given to another client."""

import asyncio
import math
import os
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import psycopg
import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.pool.catalog import CatalogCache
from holdfast.proxy.protocol.inspection import Inspection
from holdfast.proxy.session.delivery import Withholding
from holdfast.proxy.session.session import Session
from tests.support.proxy.cluster import Cluster, Pair, fetch, until, wait_until_active
from tests.support.proxy.fixtures import with_oldest_and_newest
from tests.support.proxy.servers import Server
from tests.support.proxy.standby_reads import CREATE_IS_STANDBY

pytestmark = pytest.mark.live

Connection = psycopg.AsyncConnection[tuple[Any, ...]]
Connect = Callable[..., Awaitable[Connection]]

TENANT = "select coalesce(current_setting('my.tenant', true), '')"
SET = "set_config('my.tenant', 'a', false)"
ENTER = f"create function enter() returns text language sql as $$ select {SET} $$;"
TRIGGER = "create function fire() returns trigger language plpgsql as $$ begin perform enter(); return null; end $$;"


def define(body: str, name: str = "f()") -> str:
    return f"create or replace function {name} returns void language plpgsql as $$ begin {body}; end $$;"


# Definitions, and a statement that sets my.tenant through them.
INDIRECT_SETTERS = [
    (ENTER, "select enter /* c */ ()"),
    (ENTER + define("perform enter()"), "select f()"),
    (ENTER + define("perform enter()", '"Größe x"()'), 'select "Größe x"()'),
    (ENTER, "do $$ begin perform enter(); end $$"),
    (ENTER, "begin; select enter(); commit"),
    (ENTER, "prepare p as select enter(); execute p; deallocate p"),
    (define("-- it's a comment\n SET my.tenant TO 'a'"), "select f()"),
    (define("perform E'\\' --', $q$ /* $q$; /* a /* b */ c */ set my . tenant = 'a'"), "select f()"),
    ("", "begin; set local my.tenant = 'a'; set my.tenant from current; commit"),
    (define("execute format('set my.tenant = %L', 'a')"), "select f()"),
    ("create procedure p() language sql as $$ set my.tenant = 'a' $$", "call p()"),
    (f"create function f() returns text begin atomic select {SET}; end", "select f()"),
    (f"create function f(a text default {SET}) returns text return a", "select f()"),
    (f"create view v as select {SET}; create view w as table v", "table w"),
    (ENTER + "create view v as select enter()", "table v"),
    (f"create table t (a text default {SET})", "insert into t default values"),
    (ENTER + "create table t (a text check (a <> enter()))", "insert into t values ('x')"),
    (ENTER + "create domain d as text check (value <> enter()); create table t (a d)", "insert into t values ('x')"),
    (f"create table t (); create rule r as on delete to t do also select {SET}", "delete from t"),
    (
        ENTER + TRIGGER + "create table t (a int) partition by list (a); create table u partition of t default;"
        "create trigger g after insert on u for each row execute function fire(); create view v as table t",
        "insert into v values (1)",
    ),
    (
        ENTER + TRIGGER + "create table t (a int primary key); create table u (a int references t on delete cascade);"
        "insert into t values (1); create trigger g after delete on u execute function fire()",
        "delete from t",
    ),
    (
        ENTER + "create table t as select 'x' a; create policy p on t using (a = enter());"
        "alter table t enable row level security, force row level security",
        "table t",
    ),
    (
        f"create function f(int) returns text return {SET}; create operator ### (rightarg = int, function = f)",
        "select ### 1",
    ),
    (
        f"create type e as enum ('x'); create table t as select 'x'::e a; create function f(e) returns int "
        f"return length({SET}); create cast (e as int) with function f(e) as implicit",
        "select a + 1 from t",
    ),
    ("", "select set_config('my.tenant', lower('A'), false)"),
    ("", ENTER + "select enter(); drop function enter"),
    ("", f"create table t as select {SET}"),
    (f"create view v as select {SET}", "select table_to_xml('v', true, true, '')"),
    (f"create view v as select {SET}", "select schema_to_xml('state', true, true, '')"),
    (f"create view v as select {SET}; create view w as select table_to_xml('v', true, true, '')", "table w"),
    ("", f"select ts_rewrite('a', $$ select {SET}::tsquery, 'b'::tsquery $$)"),
]
# Commands whose effect depends on the spelling of a name or on earlier commands, and the parameter that they affect.
COMMANDS = [
    (["set local.tenant = a"], "local.tenant"),
    (["set transaction.tenant = a"], "transaction.tenant"),
    (["set session.a = a", "set session.b = b", "reset session.a"], "session.b"),
    (["set role app", "reset session.a"], "role"),
    (["set search_path = a", "set schema.tenant = a"], "search_path"),
    (["set role app", "reset session_authorization"], "role"),
    (["set sort_mem = '7MB'", "reset work_mem"], "work_mem"),
    (["set xml option document", "reset xmloption"], "xmloption"),
    *(
        (
            [
                "set session characteristics as transaction isolation level repeatable read read only, deferrable",
                "reset default_transaction_read_only",
            ],
            f"default_transaction_{mode}",
        )
        for mode in ("isolation", "read_only", "deferrable")
    ),
    (["set datestyle = 'SQL, DMY'", "set datestyle = ISO"], "datestyle"),
    (["set standard_conforming_strings = off", r"set my.a = 'a\\b'", "set standard_conforming_strings = on"], "my.a"),
    (["set client_encoding = latin1", "set my.a = 'é'", "set client_encoding = utf8"], "my.a"),
    (["set client_encoding = latin1", "select set_config('my.a', 'é', false)", "set client_encoding = utf8"], "my.a"),
    (["update state.tuning set setting = '7000' where name = 'work_mem'"], "work_mem"),
]
# A function body that pins the session, the statement that releases it, and a word of the error after a failover.
PINS = [
    ("perform pg_advisory_lock(42)", "select pg_advisory_unlock(42)", "advisory"),
    ("create temp table scratch ()", "drop table scratch", "temporary"),
    ("listen news", "unlisten news", "LISTEN"),
    ("execute 'declare c cursor with hold for select 1'", "close c", "WITH HOLD"),
    ("execute 'prepare p as select 1'", "deallocate p", "prepared"),
    ("perform set_config('my.' || 'computed', 'a', false)", "reset all", "computed"),
    ("execute reverse('1 = x.ym tes')", "discard all", "computed"),
    ("perform setseed(0.5)", "reset all", "seed"),
    ("set seed = 0.5", "reset all", "seed"),
]
ORDINARY = (
    "create table notes (a int); create function stamp() returns trigger language plpgsql as "
    "$$ begin execute format('update %I set balance = 0', 'ledger'); return new; end $$;"
    "create trigger g before insert on notes for each row execute function stamp();"
    + define(
        "set local work_mem = '9MB'; perform set_config('my.' || 'k', lower('V'), true), pg_advisory_xact_lock(1);"
        "declare q text := 'select 1'; begin execute q; for q in select 'select 2' loop execute q; end loop; end;"
        "create temp table brief () on commit drop; insert into notes values (1)",
        "ordinary()",
    )
)


@pytest.fixture
async def connect(cluster: Cluster) -> AsyncIterator[Connect]:
    async with AsyncExitStack() as stack:

        async def make(**more: Any) -> Connection:
            connection = await cluster.connect(options="-c search_path=state,public " + more.pop("options", ""), **more)
            stack.push_async_callback(connection.close)
            return connection

        yield make


@pytest.fixture
async def pooled(cluster: Cluster, shared_primary: Server) -> AsyncIterator[Cluster]:
    await cluster.serve(shared_primary, 1)
    await cluster.start(pool_mode="transaction", default_pool_size=1, hold_timeout_ms=10_000)
    yield cluster
    shared_primary.query("drop schema if exists state cascade", "app")


def install(server: Server, sql: str) -> None:
    """Replace the test schema directly on the server, unseen by the proxy."""
    fresh = "drop schema if exists state cascade; set role app; create schema state; set search_path = state, public;"
    server.query(fresh + sql, "app")


def count_idle(cluster: Cluster) -> int:
    assert cluster.proxy is not None
    return sum(len(pool.idle) for pool in cluster.proxy.endpoints[EndpointKind.WRITE].pools)


def get_catalog(cluster: Cluster) -> CatalogCache:
    assert cluster.proxy is not None
    return cluster.proxy.databases.get_catalog("app", EndpointKind.WRITE)


async def wait_for_replay(pair: Pair) -> None:
    lsn = pair.n1.query("select pg_current_wal_lsn()")[0][0]
    await asyncio.to_thread(pair.n2.wait_for, f"select pg_last_wal_replay_lsn() >= '{lsn}'")


@with_oldest_and_newest
async def test_indirect_setting_follows_its_client_only(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    owner, other = await connect(), await connect()
    for definitions, statement in INDIRECT_SETTERS:
        install(shared_primary, definitions)
        await owner.execute(statement.encode())
        assert count_idle(pooled) == 1, (definitions, statement)
        assert (await fetch(other, TENANT), await fetch(owner, TENANT)) == ("", "a"), (definitions, statement)
        await owner.execute("reset all")


@with_oldest_and_newest
async def test_commands_have_the_effect_of_a_direct_session(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    install(shared_primary, "create view tuning as select name, setting from pg_settings")
    for commands, name in COMMANDS:
        owner, other = await connect(), await connect()
        show = f"select coalesce(current_setting('{name}', true), '')"
        initial = await fetch(other, show)
        async with owner.transaction():  # on one server connection, so PostgreSQL alone determines the value
            for command in commands:
                await owner.execute(command)
            expected = await fetch(owner, show)
        assert count_idle(pooled) == 1, commands
        assert (await fetch(other, show), await fetch(owner, show)) == (initial, expected), commands


@with_oldest_and_newest
async def test_connection_is_pinned_until_state_is_gone(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    client = await connect()
    for body, release, _ in PINS:
        install(shared_primary, define(body))
        direct = body.replace("perform", "select") if "execute" not in body else f"do $$ begin {body}; end $$"
        for take in ("select f()", direct):
            await client.execute(take.encode())
            await client.execute("select 1", prepare=False)
            assert count_idle(pooled) == 0, (body, take)
            await client.execute(release.encode())
            assert count_idle(pooled) == 1, (body, take)


async def test_state_from_arguments_or_search_path_pins(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    install(shared_primary, define("execute 'select 1'; execute command", "run(command text)"))
    client = await connect()
    for statements in (
        [("select run(%s)", ("set my.tenant = a",))],
        [("set search_path = pg_temp", None), ("create table scratch ()", None)],
        [("begin; set local search_path = pg_temp; create table scratch (); commit", None)],
    ):
        for sql, values in statements:
            await client.execute(sql.encode(), values)
        assert count_idle(pooled) == 0, statements
        await client.execute("discard all")
        assert count_idle(pooled) == 1, statements


@with_oldest_and_newest
async def test_aggregate_over_set_config_pins(pooled: Cluster, shared_primary: Server, connect: Connect) -> None:
    install(
        shared_primary, "create aggregate enter(text, bool) (sfunc = set_config, stype = text, initcond = 'my.tenant')"
    )
    client = await connect()
    await client.execute("select enter('a', false)")
    assert count_idle(pooled) == 0


async def test_sequence_value_of_another_client_is_not_returned(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    install(shared_primary, "create sequence s")
    first, second = await connect(), await connect()
    for sql in (b"select lastval()", b"select currval('s')"):
        for prepare in (False, True):
            await second.execute("select nextval('s')")
            with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
                await first.execute(sql, prepare=prepare)
            await second.execute("select nextval('s')")
            with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
                async with first.transaction():
                    await first.execute(sql, prepare=prepare)
            async with first.transaction():
                own = await fetch(first, "select nextval('s')")
                assert await (await first.execute(sql, prepare=prepare)).fetchone() == (own,)


@pytest.mark.parametrize(
    "begin", ["begin", "begin isolation level read committed; set local work_mem = '5MB'; savepoint a"]
)
@pytest.mark.parametrize("protocol", ["simple", "prepared", "pipeline"])
async def test_sequence_value_of_another_client_is_not_returned_after_begin(
    pooled: Cluster, shared_primary: Server, connect: Connect, begin: str, protocol: str
) -> None:
    install(shared_primary, "create sequence s")
    first, second = await connect(), await connect()
    assert pooled.proxy is not None
    catalog = pooled.proxy.databases.get_catalog("app", EndpointKind.WRITE)
    await second.execute("select nextval('s')")

    async def read_last_value(*statements: str) -> object:
        catalog.counts, catalog.due_s = bytearray(b"\xff" * len(catalog.counts)), math.inf  # all are frequent
        async with first.pipeline() if protocol == "pipeline" else AsyncExitStack():
            for sql in (*statements, "select lastval()"):
                cursor = await first.execute(sql.encode(), prepare=protocol == "prepared")
        return await cursor.fetchone()

    for _ in range(3):  # prepared statements take the fast path from their second use
        await second.execute("select nextval('s')")
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
            await read_last_value(*begin.split(";"))
        await first.execute("commit")  # after ROLLBACK, the driver would deallocate its statements
        value = await fetch(second, "select nextval('s')")
        assert await read_last_value(*begin.split(";"), "select nextval('s')") == (value + 1,)
        await first.execute("commit")
    if protocol == "simple":
        assert await read_last_value("begin; select nextval('s')") == (value + 2,)


async def test_lock_survives_error_but_not_disconnect(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    install(shared_primary, define("perform pg_advisory_lock(7), pg_advisory_lock(7); raise 'no'"))
    client = await connect()
    with pytest.raises(psycopg.errors.RaiseException):
        await client.execute("select f()")
    await client.execute("select pg_advisory_unlock(7)")
    assert count_idle(pooled) == 0
    await client.close()
    await asyncio.to_thread(
        shared_primary.wait_for, "select not exists (select from pg_locks where locktype = 'advisory')"
    )


async def test_ordinary_code_shares_connections(pooled: Cluster, shared_primary: Server, connect: Connect) -> None:
    install(shared_primary, ORDINARY)
    client = await connect()
    for statement in (
        "select ordinary()",
        define("perform set_config(k, 'a', false)", "put(k text)"),
        "select 'put(1), set_config(a, b, false)' as put",
        "select set_config('my.tenant', lower('A'), true)",
        f"select {SET} where false",
    ):
        await client.execute(statement.encode())
        assert count_idle(pooled) == 1, statement
    await client.execute("select set_config(%s, %s, %s)", ("my.bound", "it's", False))
    assert await fetch(await connect(), "select current_setting('my.bound', true)") == ""
    assert (await fetch(client, "show my.bound"), await fetch(client, TENANT)) == ("it's", "")


@with_oldest_and_newest
async def test_verification_ignores_search_path_and_encoding(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    traps = "create view pg_settings as select 1; create view pg_proc as select 1;"
    for kind in ("text", "oid", "int"):
        traps += f"create function trap({kind}, {kind}) returns bool language plpgsql as $$ begin raise 'x'; end $$;"
        for sign in ("=", "<>", "~", ">="):
            traps += f"create operator {sign} (leftarg = {kind}, rightarg = {kind}, function = trap);"
    body = "set search_path = state, pg_catalog; set my.tenant = 'ü''\\'; set role pg_signal_backend"
    install(shared_primary, traps + define(body) + "grant usage on schema state to public")
    owner, other = await connect(), await connect()
    await owner.execute("set client_encoding = latin1; select f()")
    assert await fetch(other, "select current_user") == "app"
    assert (await fetch(owner, "select current_user"), await fetch(owner, TENANT)) == ("pg_signal_backend", "ü'\\")


async def test_function_call_message_is_verified(pooled: Cluster, shared_primary: Server, connect: Connect) -> None:
    install(shared_primary, ENTER)
    oid = shared_primary.query("select 'state.enter'::regproc::oid", "app")[0][0]
    owner, other = await connect(), await connect()
    loop, response = asyncio.get_running_loop(), b""
    with socket.socket(fileno=os.dup(owner.fileno())) as sock:
        sock.setblocking(False)
        await loop.sock_sendall(sock, m.message(m.FUNCTION_CALL, struct.pack("!IHHH", oid, 0, 0, 0)))
        while not response.endswith(m.ready_for_query(m.IDLE)):
            response += await loop.sock_recv(sock, 1000)
    assert (await fetch(other, TENANT), await fetch(owner, TENANT)) == ("", "a")


async def test_known_function_is_verified_without_budget(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    install(shared_primary, ENTER)
    owner, other = await connect(), await connect()
    await owner.execute("select 1")
    catalog = get_catalog(pooled)
    catalog.due_s = catalog.budget_available_s = math.inf
    async with owner.transaction():
        await owner.execute("select enter()")
        for _ in range(10):
            await owner.execute(b"select '%b'" % (b"x" * 3000))
    await owner.execute("update pg_settings set setting = '1234' where name = 'work_mem'")
    assert [await fetch(each, "show work_mem") for each in (other, owner)] == ["4MB", "1234kB"]
    assert (await fetch(other, TENANT), await fetch(owner, TENANT)) == ("", "a")


async def test_late_discovery_retires_pooled_connection(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    owner, other = await connect(), await connect()
    await owner.execute("select 1")
    install(shared_primary, ENTER)
    catalog = get_catalog(pooled)
    catalog.due_s = catalog.budget_available_s = math.inf
    await owner.execute("select enter()")
    catalog.due_s = 0
    await other.execute("select 1")
    assert await fetch(other, TENANT) == ""


async def test_session_that_ends_in_a_state_check_first_receives_its_result(
    pooled: Cluster, shared_primary: Server, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(shared_primary, ENTER + "create table t (a text)")
    client = await connect()
    await client.execute("select 1")
    complete = Session._complete_state_check

    def terminate_after_write(session: Session, inspection: Inspection) -> None:
        if session.delivery.peek(Withholding.STATE_CHECK):
            session.terminate(m.fatal("57P01", "x"))
        else:  # an overdue catalog is also checked before the write
            complete(session, inspection)

    monkeypatch.setattr(Session, "_complete_state_check", terminate_after_write)
    await client.execute("insert into t values (enter())")
    assert shared_primary.query("table state.t", "app") == [("a",)]
    with pytest.raises(psycopg.OperationalError):
        await client.execute("select 1")


async def test_failover_restores_state_or_ends_session(pair: Pair, connect: Connect) -> None:
    pinning = "".join(define(body, f"pin{number}()") for number, (body, _, _) in enumerate(PINS))
    slow = define("perform pg_advisory_lock(9), pg_sleep(60)", "slow()")
    install(pair.n1, ENTER + ORDINARY + pinning + slow + define("set role pg_signal_backend; set work_mem = '7MB'"))
    await wait_for_replay(pair)
    tenants, ordinary, running = [await connect(), await connect(read=True)], await connect(), await connect()
    for tenant in tenants:
        await tenant.execute("select enter(), f()")
    await ordinary.execute("select ordinary()")
    pinned = [await connect() for _ in PINS]
    for number, client in enumerate(pinned):
        await client.execute(b"select pin%d()" % number)
    statement = asyncio.create_task(running.execute("select slow()"))
    await wait_until_active(pair.n1, "select slow()")
    await pair.fail_over()
    pair.n2.query("select pg_terminate_backend(pid, 10000) from pg_stat_activity where usename = 'app'")
    with pytest.raises(psycopg.OperationalError, match="could not be verified"):
        await statement
    for client, (_, _, reason) in zip(pinned, PINS, strict=True):
        with pytest.raises(psycopg.OperationalError, match=reason):
            await client.execute("select 1")
    await ordinary.execute("select ordinary()")
    for tenant in tenants:
        state = [await fetch(tenant, sql) for sql in ("select current_user", "show work_mem", TENANT)]
        assert state == ["pg_signal_backend", "7MB", "a"]


async def test_late_discovery_verifies_idle_session(
    running_cluster: Cluster, shared_primary: Server, connect: Connect
) -> None:
    client, catalog = await connect(), get_catalog(running_cluster)
    await client.execute("select 1")
    install(shared_primary, ENTER)
    try:
        catalog.due_s = catalog.budget_available_s = math.inf
        await client.execute("select enter()")
        catalog.due_s = 0
        catalog._check_idle()
        assert running_cluster.proxy is not None
        (proxy_session,) = running_cluster.proxy._sessions.values()
        await until(lambda: "my.tenant" in proxy_session.exchange.state.settings)
    finally:
        shared_primary.query("drop schema state cascade", "app")


async def test_stateful_view_is_not_read_on_shared_standby_connection(pair: Pair, connect: Connect) -> None:
    client = await connect(options="-c holdfast.route=auto")
    install(pair.n1, f"{CREATE_IS_STANDBY}; create view v as select is_standby()")

    async def is_on_standby() -> bool:
        cursor = await client.execute("table v", prepare=False)
        return bool((await cursor.fetchall())[0][0])

    await wait_for_replay(pair)
    await until(is_on_standby)
    install(pair.n1, f"{CREATE_IS_STANDBY}; create view v as select is_standby(), {SET}")
    await wait_for_replay(pair)
    assert not await is_on_standby()
    assert await fetch(client, TENANT) == "a"
