"""The catalog check that precedes a replay or the retry of a read, against real outside effects."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing
from itertools import product

import psycopg
import pytest

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.sql.catalog_walk import SOURCE_BYTES_MAX
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.pool.server_connection import log_in
from holdfast.proxy.protocol.effects import Effect, summarize_texts
from tests.integration.proxy.test_admission import set_policy
from tests.integration.proxy.test_transaction_replay import WAITING_SESSIONS, Connection, enable_replay, get_results
from tests.support.proxy.cluster import Cluster, Pair, until
from tests.support.proxy.fixtures import with_oldest_and_newest
from tests.support.proxy.servers import PASSWORD, Server
from tests.support.proxy.standby_reads import AUTO, CREATE_IS_STANDBY, both_pool_modes, wait_for_standby_read

pytestmark = pytest.mark.live

CHANNELS = {
    "link": "select dblink_exec('{dsn}', 'do $d$ begin perform nextval(''{name}''); end $d$') is not null",
    "foreign": "select n > 0 from remote_{name}",
    "compiled": "select compiled('{dsn}', 'do $d$ begin perform nextval(''{name}''); end $d$') is not null",
}
"""Queries that advance a sequence on a third server. No rollback undoes that."""
PATHS = {
    "trigger": """create table {name} (n int);
        create function fire_{name}() returns trigger language plpgsql
            as $$ begin perform ({query}); return new; end $$;
        create trigger t before insert on {name} for each row execute function fire_{name}()""",
    "view": "create view {name} (ok) as {query}",
    "default": """create function get_{name}() returns bool return ({query});
        create table {name} (ok bool default get_{name}())""",
    "policy": """create table {name} as select true as ok; alter table {name} enable row level security;
        create policy p on {name} using (({query}))""",
    "dynamic": """create function run_{name}() returns bool language plpgsql
        as $$ begin execute 'select ' || reverse($q${reversed}$q$); return true; end $$;
        create view {name} (ok) as select run_{name}()""",
}
WRITTEN_PATHS = ("trigger", "default")


@pytest.fixture
def scratch(shared_primary: Server) -> Iterator[Server]:
    """Provide the shared primary with the empty database ``scratch``."""
    shared_primary.query("create database scratch owner app")
    yield shared_primary
    shared_primary.query("drop database scratch with (force)")


def create_outside_effects(server: Server, outside: Server) -> dict[str, str]:
    """Return, by the name of a sequence on ``outside``, the statement that advances it once."""
    dsn = f"host=127.0.0.1 port={outside.port} dbname=scratch user=app password=''{PASSWORD}''"
    local = f"""create extension dblink; create extension postgres_fdw;
        create function compiled(text, text) returns text stable language c as 'dblink', 'dblink_exec';
        create server s foreign data wrapper postgres_fdw
            options (host '127.0.0.1', port '{outside.port}', dbname 'scratch');
        create user mapping for public server s options (user 'app', password '{PASSWORD}');
        create function pause(bool) returns bool language plpgsql as 'begin perform from blocked; return $1; end';
        create view plain as select true as ok; create view slow_plain as select pause(ok) from plain;"""
    remote = "set role app;"
    statements = {}
    for channel, path in product(CHANNELS, PATHS):
        name = f"{channel}_{path}"
        query = CHANNELS[channel].format(dsn=dsn, name=name)
        remote += f"create sequence {name}; create view remote_{name} as select nextval('{name}') as n;"
        local += f"create foreign table remote_{name} (n bigint) server s;"
        local += PATHS[path].format(name=name, query=query, reversed=f"({query})"[::-1]) + ";"
        if path in WRITTEN_PATHS:
            statements[name] = f"insert into {name} default values"
        else:
            local += f"create view slow_{name} as select pause(ok) from {name};"
            local += f"alter view slow_{name} owner to app;"  # a superuser would bypass the policy
            statements[name] = f"table {name}"
    outside.query(remote, "scratch")
    server.query(local + "grant all on all tables in schema public to app", "app")
    return statements


@pytest.mark.parametrize("is_declared_safe", [False, True], ids=["default", "control"])
async def test_outside_effect_happens_once_unless_the_operator_declares_it_safe(
    pair: Pair, scratch: Server, is_declared_safe: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_effects() -> dict[str, int]:
        return dict(scratch.query("select sequencename, last_value from pg_sequences", "scratch"))

    # This earlier search finds some of the cases, and would hide them from the check and from the control.
    monkeypatch.setattr("holdfast.proxy.session.interruption.may_write_remotely", lambda links: False)
    monkeypatch.setattr(ProxyTimeouts, "max_retryable_read_ms", 60_000)
    await enable_replay(pair, "session")
    await set_policy(pair.cluster, admission=False, transaction_replay="app" if is_declared_safe else "other")
    statements = await asyncio.to_thread(create_outside_effects, pair.n1, scratch)
    await until(lambda: pair.n2.query("select to_regclass('plain') is not null", "app") == [(True,)])
    read_names = [name for name in statements if not name.endswith(WRITTEN_PATHS)]
    async with AsyncExitStack() as stack:
        connections = [await pair.cluster.connect() for _ in range(len(statements) + len(read_names) + 2)]
        for connection in connections:
            stack.push_async_callback(connection.close)
        blocks = {sql: connections.pop() for sql in ("insert into orders values (1)", *statements.values())}
        for sql, connection in blocks.items():
            await connection.execute("begin")
            await connection.execute(sql)
        locking = pair.n1.session("app")
        stack.callback(locking.close)
        locking.execute("begin; lock table blocked")
        reads = [
            asyncio.create_task(connections.pop().execute(f"table slow_{name}")) for name in ("plain", *read_names)
        ]
        await until(lambda: pair.n1.query(WAITING_SESSIONS) == [(len(reads),)])
        before = count_effects()
        assert before == {name: 1 + (name in read_names) for name in statements}
        await pair.fail_over()
        commits = [asyncio.create_task(connection.execute("commit")) for connection in blocks.values()]
        await asyncio.wait([*commits, *reads])
    errors = [type(task.exception()) for task in (*commits, *reads) if task.exception()]
    assert count_effects() == {name: count * (2 if is_declared_safe else 1) for name, count in before.items()}
    assert pair.n2.query("table orders", "app") == [(1,)]
    assert reads[0].exception() is None
    if not is_declared_safe:
        assert errors.count(psycopg.errors.TransactionResolutionUnknown) == len(read_names)
        assert len(errors) == len(statements) + len(read_names)
        assert get_results(pair) == {"replayed": 1, "catalog": len(errors)}


@both_pool_modes
async def test_outside_effect_of_a_routed_read_happens_once(pair: Pair, scratch: Server, pooling: str) -> None:
    await enable_replay(pair, pooling)
    await asyncio.to_thread(create_outside_effects, pair.n1, scratch)
    # Only false declarations let such reads reach a standby.
    views = f"""{CREATE_IS_STANDBY}; alter function compiled immutable;
        create view failing as select 1 / (ok <> is_standby())::int from compiled_view;
        create view sleeping as select pg_sleep(60 * (ok = is_standby())::int)::text from compiled_view;
        grant select on failing, sleeping to app"""
    pair.n1.query(views, "app")
    await until(lambda: pair.n2.query("select to_regclass('failing') is not null", "app") == [(True,)])
    runs: Counter[str] = Counter()

    async def repeat_until_error(connection: Connection, view: str, sequence: str) -> None:
        while True:  # the primary answers while the standby's position is not known
            await wait_for_standby_read(pair, connection)
            runs[sequence] += 1
            await connection.execute(f"table {view}")

    async with asyncio.timeout(60), await pair.cluster.connect(options=AUTO) as connection:
        with pytest.raises(psycopg.errors.DivisionByZero):
            await repeat_until_error(connection, "failing", "compiled_view")
        reading = asyncio.create_task(repeat_until_error(connection, "sleeping", "compiled_view"))
        await until(lambda: bool(pair.n2.query("select 1 from pg_stat_activity where wait_event = 'PgSleep'")))
        await asyncio.to_thread(pair.n2.kill)
        with pytest.raises(psycopg.OperationalError):
            await reading
    effects = scratch.query("select sequencename, last_value from pg_sequences where last_value > 0", "scratch")
    assert dict(effects) == runs


SCHEMA = """
create extension pg_stat_statements; create extension citext; create extension pgcrypto; create extension pg_trgm;
create extension bloom; create extension dict_int; create extension hstore;
create extension btree_gist; create extension "uuid-ossp";
create type span as range (subtype = float8); create domain positive as int check (value > 0);
create function outside(int) returns int immutable language internal as 'int4abs';
create function fire() returns trigger language plpgsql as 'begin perform outside(1); return new; end';
create table users (id serial primary key, email citext unique, key uuid default uuid_generate_v4(), at timestamptz);
create table posts (id int generated always as identity, n positive, comment text,
    author int references users on delete cascade deferrable initially deferred);
create table audit (id int primary key, comment text);
create function touch() returns trigger language plpgsql as $$ begin  -- do not execute or copy
    insert into audit (id, comment) values (new.id, 'drop') on conflict do nothing;
    new.at := clock_timestamp(); perform pg_notify('users', ''); return new; end $$;
create trigger touch before update on users for each row execute function touch();
"""
INSERT = "insert into s.t values (1)"
TRIGGER = "create trigger x after insert or delete on u for each row execute function fire()"
FUNCTION = "create function f() returns void language plpgsql as $$ begin %s; end $$"
HIDDEN_SELECT_INTO = "perform 1 as n into u; exception when others then null"
EVENT_TRIGGER = (
    "create function e() returns event_trigger language plpgsql as 'begin perform public.outside(1); end';"
    "create event trigger e on ddl_command_start execute function e()"
)
CASES = {
    Effect.READS: [
        ("", "select count(*), max(email), now(), random() from users join posts on author = users.id"),
        ("", 'begin; set local work_mem = 100; select 1 as "größe"'),
        (f"create table u (); {TRIGGER}", "table s.u"),
        (FUNCTION % "perform from t", "select s.f()"),
        (FUNCTION % "declare x int; begin perform 1; select n into x from t; end", "select s.f()"),
        ("create function f() returns bigint return (select count(*) from t)", "select s.f()"),
    ],
    Effect.WRITES: [
        ("", "update users set email = crypt('a', gen_salt('bf')) returning id"),
        ("", 'INSERT INTO "posts" ("author") VALUES ($1)'),
        ("", "notify c"),
        (FUNCTION % "if true then delete from t; end if", "select s.f()"),
        (FUNCTION % "set work_mem = 100", "select s.f()"),
        ("create function f() returns void language sql as 'select 1 as n into u'", "select s.f()"),
        ("create function f() returns void begin atomic insert into t values (1); end", "select s.f()"),
        ("create function f() returns int begin atomic with d as (delete from t) select 1; end", "select s.f()"),
        ("", "set work_mem = 100"),
        ("create view v as select nextval('users_id_seq')", "table s.v"),
    ],
    Effect.UNLOGGED: [("create unlogged table u (); create view v as table u", "table s.v")],
    Effect.LOCKS: [
        ("", "select from users for no key\nupdate"),
        ("create view v as table t for share", "table s.v"),
        (FUNCTION % "lock t", "select s.f()"),
        (FUNCTION % "perform from t for update", "select s.f()"),
        (FUNCTION % "perform pg_advisory_xact_lock(1)", "select s.f()"),
    ],
    Effect.UNKNOWN: [
        ("", "select pg_current_xact_id()"),
        ("", "select (1).OUTSIDE"),
        ("", "select outside(1) from users for update"),
        ("", "select table_to_xml('t', true, true, '')"),
        (FUNCTION % "copy t to program 'true'", "select s.f()"),
        (FUNCTION % "do 'begin end'", "select s.f()"),
        (FUNCTION % "null".ljust(SOURCE_BYTES_MAX), "select s.f()"),
        (FUNCTION % "perform setval('users_id_seq', 1)", "select s.f()"),
        ("create view v as select pg_logical_emit_message(false, '', '')", "table s.v"),
        ('create view "V" as select outside(1)', 'table s."V"'),
        ('create view "ä ""b" as select outside(1)', 'table s."ä ""b"'),
        (f"create view {'v' * 70} as select outside(1)", f"table s.{'v' * 80}"),
        ("create view users as select outside(1)", "table users"),
        ("create function f(n int = outside(1)) returns int return n", "select s.f()"),
        ("create aggregate a(int) (sfunc = int4pl, stype = int, finalfunc = outside)", "select s.a(1)"),
        ("create operator !! (rightarg = int, function = outside)", "select !! 1"),
        ("create operator !! (rightarg = int, function = pg_cancel_backend)", "select !! 1"),
        ("create function f(t) returns int return outside(1); create cast (t as int) with function f", "select 1"),
        ("create domain d as int check (outside(value) > 0); alter table t add m d", INSERT),
        ("create domain d as int default outside(1); alter table t add m d", INSERT),
        ("create rule r as on insert to t do also select outside(1)", INSERT),
        ("alter table t add check (outside(n) > 0)", INSERT),
        ("alter table t add m int generated always as (outside(n)) stored", INSERT),
        ("create index on t (outside(n))", INSERT),
        ("create table p (n int) partition by list (outside(n)); alter table p attach partition t default", INSERT),
        (
            f"create table p (n int) partition by list (n); create table u partition of p default; {TRIGGER}",
            "delete from s.p",
        ),
        (f"create table u (n int references t on delete cascade); {TRIGGER}", "delete from s.t"),
        (f"create table u (); {TRIGGER}; {FUNCTION % 'delete from u'}", "select s.f()"),
        ("create constraint trigger x after insert on t deferrable for each row execute function fire()", INSERT),
        (EVENT_TRIGGER, INSERT),
        (f"{FUNCTION % HIDDEN_SELECT_INTO}; {EVENT_TRIGGER}", "select s.f()"),
        ("revoke select on pg_trigger from public", "select 1"),
    ],
}
"""Definitions in schema ``s``, which also has the table ``t``, each with a statement."""


@with_oldest_and_newest
async def test_catalog_shows_the_effect_of_a_statement(running_cluster: Cluster, scratch: Server) -> None:
    await check_effects(running_cluster, scratch, SCHEMA, CASES)


@with_oldest_and_newest
def test_select_into_in_perform_fires_event_triggers(scratch: Server) -> None:
    """This is why such a function does not count as a read, although the command always fails."""
    definitions = f"""create sequence fired; {FUNCTION % HIDDEN_SELECT_INTO};
        create function e() returns event_trigger language plpgsql as $$ begin perform nextval('fired'); end $$;
        create event trigger e on ddl_command_start execute function e()"""
    scratch.query(definitions, "scratch")
    scratch.query("select f()", "scratch")
    assert scratch.query("select is_called from fired", "scratch") == [(True,)]


VECTORS = "create table u (v vector(2)); create index on u using hnsw (v vector_l2_ops)"
PLACES = "create table u (g geography(point)); create index on u using gist (g)"
EXTENSION_CASES = {
    "vector": {
        Effect.READS: [(VECTORS, "select l2_normalize(v) from s.u order by v <-> '[1,2]'")],
        Effect.WRITES: [(VECTORS, "insert into s.u values ('[1,2]'::vector)")],
    },
    "postgis": {
        Effect.READS: [
            ("", "table s.t"),
            (PLACES, "select st_astext(g), st_distance(g, g) from s.u where st_dwithin(g, 'POINT(1 2)', 9)"),
        ],
        Effect.WRITES: [(PLACES, "insert into s.u values (st_setsrid(st_makepoint(1, 2), 4326)::geography)")],
        Effect.UNKNOWN: [
            ("", "select addgeometrycolumn('t', 'g', 4326, 'POINT', 2)"),
            ("", "select st_fromflatgeobuftotable('s', 'u', '')"),
        ],
    },
}


@pytest.mark.extended
@with_oldest_and_newest
async def test_catalog_shows_the_effects_of_pgvector_and_postgis(running_cluster: Cluster, scratch: Server) -> None:
    names = EXTENSION_CASES.keys() & {row[0] for row in scratch.query("select name from pg_available_extensions")}
    if not names:
        pytest.skip("this PostgreSQL has neither pgvector nor PostGIS")
    for name in names:
        schema = f"drop schema if exists s cascade; create extension {name};"
        await check_effects(running_cluster, scratch, schema, EXTENSION_CASES[name])


async def check_effects(
    cluster: Cluster, scratch: Server, schema: str, cases_by_effect: dict[Effect, list[tuple[str, str]]]
) -> None:
    proxy = cluster.proxy
    assert proxy is not None
    endpoint = proxy.endpoints[EndpointKind.WRITE]
    await until(lambda: proxy.routing.get_primary() is not None)
    target = proxy.routing.get_primary()
    assert target is not None
    login = {"user": "app", "database": "scratch"}
    wrong = []
    with scratch.session("scratch") as owner:
        owner.execute(f"{schema} create schema s; set search_path = s, public")
        with closing(await log_in(endpoint.reactor, target, login, endpoint.users, 30_000)) as server:
            for expected, cases in cases_by_effect.items():
                for ddl, sql in cases:
                    owner.execute(f"drop schema s cascade; create schema s; create table t (n int primary key); {ddl}")
                    effect = await endpoint.replays.effects.rate(server, summarize_texts([sql.encode()]), time.time())
                    if effect is not expected:
                        wrong.append((ddl, sql, effect))
    assert wrong == []
