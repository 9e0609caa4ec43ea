"""Differential test of sessions with and without read routing."""

import asyncio
import random

import psycopg
import pytest

from holdfast.core.config.timeouts import ProxyTimeouts
from tests.integration.proxy.test_read_only_transactions import begin_on_standby, get_sqlstate
from tests.support.proxy.cluster import Pair, fetch
from tests.support.proxy.standby_reads import AUTO, Connection, both_pool_modes, pair, read_on_standby

__all__ = ["pair"]
pytestmark = pytest.mark.live

STATEMENTS = (
    "select balance from ledger",
    "select balance from ledger",
    "select sum(balance) from ledger where account = 1",
    "table ledger",
    "with one as (select * from ledger) select count(*) from one",
    "update ledger set balance = balance + 1",
    "update ledger set balance = balance + 1 returning balance",
    "insert into ledger values (2, 5)",
    "delete from ledger where account = 2",
    "select own_next()",
    "select * from bumping",
    "select nowhere from ledger",
    "selec",
    "select 1 / (balance - balance) from ledger",
    "begin",
    "begin read only",
    "commit",
    "rollback",
    "savepoint s",
    "set datestyle = 'German'",
    "reset datestyle",
    "select date '2030-02-01'::text",
    "show datestyle",
    "create temp table if not exists passing as select 9 as balance",
    "select count(*) from passing",
    "discard all",
    "discard all",
    "discard all",
    "prepare p as select balance from ledger",
    "execute p",
    "deallocate all",
    "select balance from ledger for update",
    "select 1; select 2",
    "select a from noted",
    "update noted set a = a + 1",
    "",
)


@both_pool_modes
@pytest.mark.parametrize("seed", range(2))
async def test_routed_session_matches_unrouted_session(pair: Pair, pooling: str, seed: int) -> None:
    """Both sessions run the same random statements, each in its own schema."""
    rng = random.Random(f"{seed} {pooling}")
    schema_sql = "; ".join(
        f"create schema {name}; create table {name}.ledger as select 1 as account, 0 as balance; "
        f"create unlogged table {name}.noted as select 1 as a; create sequence {name}.counted; "
        f"create function {name}.own_next() returns bigint language sql as $$ select nextval('{name}.counted') $$; "
        f"create view {name}.bumping as select nextval('{name}.counted') as n"
        for name in ("routed", "plain")
    )
    async with await pair.cluster.connect() as maker:
        await maker.execute(schema_sql.encode())
    path = "-c search_path={},public"
    async with (
        await pair.cluster.connect(options=f"{AUTO} {path.format('routed')}") as routed,
        await pair.cluster.connect(options=path.format("plain")) as plain,
    ):
        for _ in range(150):
            sql, by_parameters = rng.choice(STATEMENTS), rng.random() < 0.5
            expected = await _observe(plain, sql, by_parameters)
            assert await _observe(routed, sql, by_parameters) == expected, sql
            await asyncio.sleep(rng.choice((0, 0, 0.005)))
        for connection in (routed, plain):
            await connection.rollback()
            await connection.execute("discard all")
        assert await read_on_standby(pair, routed, "select balance from ledger") == await fetch(
            plain, "select balance from ledger"
        )


OBJECTS = """
create extension file_fdw; create extension citext; create extension pg_trgm;
create server files foreign data wrapper file_fdw;
create foreign table directory (path text) server files options (program 'pwd');
create table parent (path text); alter foreign table directory inherit parent;
create function compiled() returns bool stable language internal as 'pg_is_in_recovery';
grant all on all tables in schema public to app; grant create on schema public to app; set role app;
create sequence numbers; create sequence "Big Counters"; select nextval('numbers'), nextval('"Big Counters"');
create view over_sequence as table numbers; create view over_compiled as select compiled();
create view senders as select count(*) from pg_stat_replication; create view nested as table senders;
create view recovery as select pg_is_in_recovery(); create view port as select current_setting('port');
create table guarded as select 1; create policy p on guarded using (not pg_is_in_recovery());
alter table guarded enable row level security, force row level security;
create schema other; create sequence other.shadowed; select nextval('other.shadowed'); create table shadowed ();
create function other.upper(int) returns int language plpgsql as 'begin return inet_server_port(); end';
create function differs(int, int) returns bool return pg_is_in_recovery();
create operator ### (function = differs, leftarg = int, rightarg = int);
create function started(ledger) returns text language sql as 'select pg_postmaster_start_time()::text';
create type place as (port int); create function to_place(int) returns place return row(inet_server_port())::place;
create cast (int as place) with function to_place;
create domain checked as int check (pg_is_in_recovery());
create table parts (n int) partition by list (n); create unlogged table part partition of parts default;
create table users (id serial primary key, email citext, version int, at timestamptz default clock_timestamp());
insert into users (email) values ('A'); alter table users enable row level security, force row level security;
create policy p on users using (current_setting('my.tenant', true) is null);
create function audit() returns trigger language plpgsql as 'begin perform inet_client_addr(); return new; end';
create trigger t before insert on users for each row execute function audit();
create function newest() returns int language sql as 'select max(u.version) from users u';
create view summary as select newest(), at::date, extract(year from at), id || 'x' as label from users where at < now();
create materialized view stored as table senders; create view changing as select false as value"""
SERVER_DEPENDENT = (
    *("select * from numbers", 'table "Big Counters"', "table over_sequence", "table senders", "table nested"),
    *("table recovery", "table port", "table over_compiled", "table guarded", "table directory", "table parent"),
    *("table shadowed", "select upper/**/(1)", "select 1 ### 2", "select l.started from ledger l", "select 1::place"),
    *("select 1::checked", "table parts", r'table U&"n\0075mbers"'),
)
REPLICATED = ("select u.version from users u where email = 'a'", "table summary", "table stored", "table changing")


@pytest.mark.parametrize("options", [AUTO, "-c holdfast.class=background"], ids=["auto", "prefer_standbys"])
async def test_read_of_any_object_matches_a_direct_connection(
    pair: Pair, options: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # No periodic check, and none for infrequent statements, may find the changes by chance.
    monkeypatch.setattr(ProxyTimeouts, "catalog_check_interval_ms", 600_000)
    await pair.cluster.change_policy(classes={"background": {"prefer_standbys": True}}, read_wait_timeout_ms=30_000)
    await asyncio.to_thread(pair.n1.query, OBJECTS, "app")
    path = "-c search_path=other,public"
    dsn = pair.cluster.dsn(options=path)
    async with (
        await pair.cluster.connect(options=f"{options} {path}") as routed,
        await psycopg.AsyncConnection.connect(dsn, port=pair.n1.port, autocommit=True) as direct,
        await psycopg.AsyncConnection.connect(dsn, port=pair.n2.port, autocommit=True) as standby,
    ):

        async def read_on_any_standby(sql: str = "select 1") -> None:
            async with asyncio.timeout(30):
                assert await read_on_standby(pair, routed, sql) == await fetch(direct, sql)

        for sql in REPLICATED:
            await read_on_any_standby(sql)
        for catalog in pair.proxy.databases.get("app").catalogs.values():
            catalog.counts = bytearray(b"\xff" * len(catalog.counts))

        for number, sql in enumerate(SERVER_DEPENDENT):
            expected = await _observe(direct, sql, False)
            assert await _observe(standby, sql, False) != expected, sql
            await read_on_any_standby()
            assert await _observe(routed, sql, False) == expected, sql
            await begin_on_standby(pair, routed)
            await direct.execute("begin read only")
            assert await _observe(routed, sql, number % 2 == 0) == await _observe(direct, sql, False), sql
            await direct.rollback()
            await routed.rollback()

        await read_on_any_standby()
        cursor = await routed.execute("begin read only; table recovery")
        assert cursor.nextset()
        assert await cursor.fetchall() == [(False,)]
        await routed.rollback()

        await begin_on_standby(pair, routed)
        for sql in (*REPLICATED, "select count(*) from information_schema.columns"):
            assert await fetch(routed, sql) == await fetch(direct, sql)
        assert await get_sqlstate(routed, "table nested") == "0A000"
        await routed.rollback()

        author = routed if options == AUTO else direct
        await author.execute("create or replace view public.changing as select pg_is_in_recovery() as value")
        await read_on_any_standby()
        assert await fetch(routed, "table changing") is False
        await author.execute("alter policy p on users using (not pg_is_in_recovery())")
        await begin_on_standby(pair, routed)
        assert await fetch(routed, "select count(*) from users") == 1


async def _observe(connection: Connection, sql: str, by_parameters: bool) -> object:
    """Run a statement with the simple or extended protocol, and return everything that the client can observe."""
    try:
        cursor = await connection.execute(sql.encode(), () if by_parameters else None, prepare=by_parameters)
        rows = await cursor.fetchall() if cursor.description else None
        result: object = (rows, cursor.statusmessage)
    except psycopg.Error as error:
        result = error.sqlstate
    return result, connection.info.transaction_status, connection.info.parameter_status("DateStyle")
