"""Session pooling: the proxy sends no routine queries, and examines a session's state when the session moves."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Iterator

import psycopg
import pytest

from holdfast.core.model.stateful_code import CODE_VERSION_SQL, HAS_STATEFUL_CODE_SQL
from holdfast.proxy.protocol import history
from holdfast.proxy.session import state_check
from tests.integration.proxy.test_session_state import (
    ENTER,
    INDIRECT_SETTERS,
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
from tests.integration.proxy.test_switchover_announcement import announce, count_closed
from tests.support.proxy.cluster import KEYS, Cluster, Pair, fetch, until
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
HARMLESS = "create or replace function enter() returns text return ''"


@pytest.fixture
def server(running_cluster: Cluster, shared_primary: Server) -> Iterator[Server]:
    yield shared_primary
    shared_primary.query("drop schema if exists state cascade", "app")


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
    await until(lambda: all(session.server is None for session in proxy._sessions.values()))


async def assert_ended(client: Connection) -> None:
    with pytest.raises(psycopg.OperationalError, match="cannot be moved"):
        await client.execute("select 1")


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
    cluster: Cluster, make_server: ServerMaker
) -> None:
    server = await start_logging_server(make_server)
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
            await cluster.report_code(server, database)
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
async def test_agent_query_finds_all_stateful_definitions(server: Server) -> None:
    install(server, ";".join(SCHEMA))
    assert server.query(HAS_STATEFUL_CODE_SQL, "app") == [("false",)]
    install(server, "")
    empty = server.query(CODE_VERSION_SQL, "app")
    for definitions in (
        *(definitions for definitions, _ in INDIRECT_SETTERS if definitions),
        *(define(body) for body, _, _ in PINS),
        define("set local client_min_messages = error"),
        define("perform pg_notify('a', 'b')"),
        "create view tuning as select name, setting from pg_settings",
        "create aggregate enter(text, bool) (sfunc = set_config, stype = text)",
        "create operator ### (rightarg = float8, function = setseed)",
    ):
        install(server, definitions)
        assert server.query(HAS_STATEFUL_CODE_SQL, "app") == [("true",)], definitions
        assert server.query(CODE_VERSION_SQL, "app") != empty, definitions


async def test_session_with_unreported_state_ends_with_its_server(
    cluster: Cluster, server: Server, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_check, "IMMEDIATE_CHECKS_MAX", 0)
    assert cluster.proxy is not None
    for definitions, statement in INDIRECT_SETTERS:
        install(server, definitions)
        cluster.proxy.databases.get("app").catalogs.clear()
        owner, other = await connect(), await connect()
        await owner.execute(statement.encode())
        await other.execute("table ledger")
        await lose_connections(cluster, server)
        await assert_ended(owner)
        assert await fetch(other, "select 1") == 1, statement
        await other.close()


@pytest.mark.parametrize(
    ("definitions", "statement", "change"),
    [
        (ENTER, "select enter()", HARMLESS),
        (ENTER, "select enter()", "drop function enter"),
        (ENTER, "select enter()", "alter function enter rename to other"),
        (f"create view v as select {SET} as a", "table v", "create or replace view v as select '' as a"),
        (
            ENTER + TRIGGER + "create table t (); create trigger g after delete on t execute function fire()",
            "delete from t",
            HARMLESS,
        ),
    ],
    ids=["replaced", "dropped", "renamed", "view", "trigger"],
)
async def test_session_ends_if_code_that_it_used_has_changed_unseen(
    cluster: Cluster, server: Server, connect: Connect, definitions: str, statement: str, change: str
) -> None:
    owner, other = await connect(), await connect()
    install(server, definitions)
    await owner.execute(statement.encode())
    await other.execute("table ledger")
    server.query("set search_path = state;" + change, "app")
    await lose_connections(cluster, server)
    await assert_ended(owner)
    assert await fetch(other, "select 1") == 1


async def test_session_ends_after_a_reported_trigger_was_dropped(
    cluster: Cluster, server: Server, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_check, "IMMEDIATE_CHECKS_MAX", 0)
    install(server, ENTER + TRIGGER + "create table t (); create trigger g after delete on t execute function fire()")
    client = await connect()
    await client.execute("delete from t")
    await cluster.report_code(server)
    await until(lambda: get_catalog(cluster).has_hazards)
    server.query("drop function state.enter, state.fire cascade", "app")
    await cluster.report_code(server)
    await until(lambda: not get_catalog(cluster).has_hazards)
    await lose_connections(cluster, server)
    await assert_ended(client)


@pytest.mark.parametrize("definitions", [ENTER, HARMLESS], ids=["stateful", "harmless"])
async def test_overflowing_history_counts_as_using_every_object(
    cluster: Cluster, server: Server, connect: Connect, monkeypatch: pytest.MonkeyPatch, definitions: str
) -> None:
    monkeypatch.setattr(history, "NAMES_BYTES_MAX", 50)
    install(server, definitions)
    client = await connect()
    await client.execute("select enter()")
    for number in range(30):
        await client.execute(b"select 1 as column_%d" % number)
    await lose_connections(cluster, server)
    if definitions == ENTER:
        await assert_ended(client)
    else:
        assert await fetch(client, "select 1") == 1


async def test_proxy_checks_the_catalog_itself_without_a_report(
    cluster: Cluster, server: Server, connect: Connect
) -> None:
    client = await connect()
    await cluster.dcs.delete(KEYS.stateful_code)
    await until(lambda: cluster.proxy is not None and cluster.proxy.databases.code_report is None)
    install(server, ENTER)
    await client.execute("select enter()")
    await lose_connections(cluster, server)
    assert await fetch(client, TENANT) == "a"


async def test_ordinary_sessions_survive_a_crash_and_share_its_queries(pair: Pair, connect: Connect) -> None:
    install(pair.n1, ENTER)
    pair.n1.query("alter role app set log_statement = 'all'")
    clients = [await connect()]
    for sql in SCHEMA:
        await clients[0].execute(sql.encode())
    clients += [await connect() for _ in range(20)]
    for number, client in enumerate(clients):
        await run_application(client, state_check.IMMEDIATE_CHECKS_MAX + 1)
        await client.execute(b"set work_mem = '7MB'; select 1 as column_%d" % number)
    await wait_for_replay(pair)
    await pair.fail_over()
    assert set(await asyncio.gather(*(fetch(client, "show work_mem") for client in clients))) == {"7MB"}
    assert 0 < read_log(pair.n2).count("holdfast_inspection: BEGIN") <= 4


async def test_switchover_asks_the_old_primary_for_state_that_is_in_doubt(pair: Pair, connect: Connect) -> None:
    install(pair.n1, define("perform set_config('my.tenant', tenant, false)", "use(tenant text)"))
    pair.n1.query("alter role app set log_statement = 'all'")
    await pair.cluster.report_code(pair.n1)
    routine, locking, unreported, migrated = clients = [await connect() for _ in range(4)]
    for number in range(20):
        if number == state_check.IMMEDIATE_CHECKS_MAX:
            start = len(read_log(pair.n1))
        await routine.execute("select use(%s)", (str(number),))
        await locking.execute("select pg_advisory_lock(1)")
        await locking.execute("select pg_advisory_unlock(1)")
    assert "holdfast" not in read_log(pair.n1)[start:]
    pair.n1.query("set search_path = state;" + ENTER + define("null"), "app")
    await unreported.execute("select enter()")
    await migrated.execute("select f()")
    await announce(pair)
    await until(lambda: count_closed(pair) == len(clients))
    await wait_for_replay(pair)
    await pair.fail_over()
    assert [await fetch(client, TENANT) for client in clients] == ["19", "", "a", ""]
