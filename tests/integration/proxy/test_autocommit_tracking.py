"""Writes outside a block get a commit token, and the response of a direct connection, message for message."""

import asyncio
import time

import pytest

from holdfast.core.model.cluster_state import Quorum
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.pgwire import messages as m
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.support.proxy.cluster import Pair, fetch, member, until
from tests.support.proxy.differential import SYNC, RawClient, Response, ThreeNodeCluster, execute, parse, servers, trio
from tests.support.proxy.fixtures import with_oldest_and_newest

__all__ = ["servers", "trio"]
pytestmark = pytest.mark.live

SCHEMA = """
drop schema if exists auto cascade; create schema auto authorization trusted; set role trusted; set search_path = auto;
create table plain (n int, note varchar(70000));
create table checked (n int unique deferrable initially deferred);
create table stamped (is_first bool default statement_timestamp() = now());
create unlogged table scratch (n int);
create table audited (n int); create table observed (n int); create table announced (n int);
create function tells() returns trigger language plpgsql as
  $$ begin raise notice '%', current_query(); return new; end $$;
create trigger tells before insert on audited for each row execute function tells();
create constraint trigger tells after insert on observed initially deferred for each row execute function tells();
create function announces() returns trigger language plpgsql as $$ begin notify jobs; return null; end $$;
create trigger announces after delete on announced execute function announces();
create table parted (n int) partition by list (n); create unlogged table part partition of parted default;
create view ruled as select 1 as n; create rule answers as on insert to ruled do instead select new.n;
create function routes() returns trigger language plpgsql as
  $$ begin execute format('insert into %I values (1)', 'obs' || 'erved'); return null; end $$;
create table routed (n int); create trigger routes before insert on routed for each row execute function routes();
"""
TOKENS_BY_STATEMENT = {
    "insert into plain values (1)": 1,
    "/* a; /* b */ */ insert into plain values (2, ';') returning *; -- c": 0,  # a nested comment is not examined
    "-- a\n insert into plain values (2, ';$1') returning *; -- c": 1,
    "with added as (insert into plain values (3) returning n) table added": 1,
    "update plain set n = n where n < 3 returning n": 1,
    "update plain set n = 0 where false returning n": 0,
    "insert into plain select 4, repeat('x', 60000) from generate_series(1, 9) returning *": 1,
    "delete from plain": 1,
    "insert into audited values (1) returning n": 1,
    "delete from announced": 1,
    "insert into checked values (1), (1) returning n": 1,
    "insert into checked select 1 from generate_series(1, 2) returning repeat('x', 60000)": 1,
    "insert into plain valu (1)": 0,
    "/* é */ update plain set n = missing": 0,
    "insert into plain values (1 / 0) returning n": 0,
    "insert into plain select 1 / n from generate_series(-1, 0) n returning n": 0,
    "insert into plain values ($1)": 0,
    "insert into plain values (1); insert into plain values (1 / 0)": 0,
    "insert into plain values (1) returning statement_timestamp() = now()": 0,
    "insert into plain select count(*) from pg_cursors returning n": 0,
    "insert into stamped default values returning is_first": 0,
    "insert into observed values (1)": 0,
    "insert into scratch values (1)": 0,
    "insert into parted values (1)": 0,
    "insert into ruled values (7)": 0,
    "insert into routed values (1)": 0,
    "with locked as (select from audited for update) select 1 / (count(*) - count(*)) from locked": 0,
}


async def collect(client: RawClient, sql: str) -> list[Response]:
    """Return the responses to the statement in each protocol, and to a use of the unnamed statement after a Query."""
    describe = m.message(m.DESCRIBE, b"S\0")
    batches = (
        sql,
        execute("") + SYNC,
        parse("", sql) + execute("") + SYNC,
        parse("", sql) + describe + execute("") + SYNC,
    )
    return [await client.send(batch) for batch in batches]


@with_oldest_and_newest
async def test_response_equals_that_of_a_direct_connection(trio: ThreeNodeCluster) -> None:
    tracker = trio.proxy.endpoints[EndpointKind.WRITE].commit_tracker
    responses: list[dict[str, list[Response]]] = []
    tokens = {}
    trio.run(SCHEMA)
    for port in (trio.servers[0].port, 0):
        trio.run("truncate auto.plain")
        client = await trio.connect(port, search_path="auto")
        responses.append({})
        for sql in TOKENS_BY_STATEMENT:
            before = tracker.commits
            first = await client.send(sql)
            tokens[sql] = tracker.commits - before
            responses[-1][sql] = [first, *await collect(client, sql)]
    direct, proxied = responses
    for sql in TOKENS_BY_STATEMENT:
        assert proxied[sql] == direct[sql], sql
    assert tokens == TOKENS_BY_STATEMENT


@pytest.mark.parametrize("is_frequent", [False, True])
async def test_write_meets_a_new_rule_at_once_or_after_an_idle_time(trio: ThreeNodeCluster, is_frequent: bool) -> None:
    trio.run(SCHEMA)
    direct = await trio.connect(trio.servers[0].port)
    proxied = await trio.connect()
    write = "insert into auto.plain values (1)"
    count = 60 if is_frequent else 1
    for _ in range(count):
        assert await proxied.send(write) == await direct.send(write)
    trio.run("create rule answers as on insert to auto.plain do also select 7")
    (session,) = trio.proxy._sessions.values()
    await until(lambda: not is_frequent or session.link.catalog.is_overdue(time.monotonic()))
    assert await proxied.send(write) == await direct.send(write)
    assert trio.proxy.endpoints[EndpointKind.WRITE].commit_tracker.commits == count


async def test_write_with_returning_meets_a_new_rule_at_once(trio: ThreeNodeCluster) -> None:
    trio.run(SCHEMA)
    trio.run("create table auto.counter as select 0 as n")
    trio.run("create table auto.source (n int)")
    trio.run("grant all on auto.counter, auto.source to public")
    direct = await trio.connect(trio.servers[0].port)
    proxied = await trio.connect()
    write = "insert into auto.source values (1) returning n"
    assert await proxied.send(write) == await direct.send(write)
    trio.run("create rule answers as on insert to auto.source do instead update auto.counter set n = 7 returning n")
    assert await proxied.send(write) == await direct.send(write)


async def test_write_whose_catalog_check_loses_its_server_runs_on_the_next_primary(pair: Pair) -> None:
    await asyncio.to_thread(pair.n1.query, "create table first (n int); grant all on first to app", "app")
    await until(lambda: bool(pair.n2.query("select 1 from pg_class where relname = 'first'", "app")))
    async with await pair.cluster.connect() as client:
        with pair.n1.session("app") as locking:
            locking.execute("begin; lock pg_depend")
            writing = asyncio.create_task(client.execute("insert into first values (1)"))
            await until(lambda: any(session.inspection for session in pair.proxy._sessions.values()))
            await pair.fail_over()
            locking.close()
        assert (await writing).rowcount == 1
        assert await fetch(client, "select count(*) from first") == 1


async def test_write_that_is_only_being_prepared_is_prepared_on_the_next_primary(pair: Pair) -> None:
    async with await pair.cluster.connect() as client:
        await client.execute("create table prepared (n int)")
        await until(lambda: bool(pair.n2.query("select 1 from pg_class where relname = 'prepared'", "app")))
        with pair.n1.session("app") as locking:
            locking.execute("begin; lock prepared in share mode")
            writing = asyncio.create_task(client.execute("insert into prepared values (%s)", (1,), prepare=True))
            await until(lambda: bool(pair.n1.query("select 1 from pg_locks where not granted")))
            await pair.fail_over()
            locking.close()
        assert (await writing).rowcount == 1
        assert await fetch(client, "select count(*) from prepared") == 1


async def test_repeated_executions_in_one_batch_share_a_token(trio: ThreeNodeCluster) -> None:
    tracker = trio.proxy.endpoints[EndpointKind.WRITE].commit_tracker
    trio.run(SCHEMA)
    direct = await trio.connect(trio.servers[0].port)
    proxied = await trio.connect()
    executions = b"".join(execute("", str(number)) for number in range(5000))
    batch = parse("", "insert into auto.plain values ($1) returning n") + executions + SYNC
    assert await proxied.send(batch) == await direct.send(batch)
    assert tracker.commits == 1


@pytest.mark.parametrize("binary", [False, True], ids=["Query", "Execute"])
@pytest.mark.parametrize("is_replicated", [False, True], ids=["lost", "replicated"])
async def test_generated_key_of_an_interrupted_insert_is_that_of_its_only_row(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, binary: bool, is_replicated: bool
) -> None:
    async def resolve_outcome(*arguments: object) -> TransactionOutcome:
        return TransactionOutcome.COMMITTED if is_replicated else TransactionOutcome.ABORTED

    monkeypatch.setattr(pair.proxy.endpoints[EndpointKind.WRITE].commit_tracker, "resolve_outcome", resolve_outcome)
    assert pair.cluster.state is not None
    await pair.cluster.write(pair.cluster.state.with_quorum(Quorum(frozenset((member("n2"),)), 1)))
    async with await pair.cluster.connect() as session:
        await session.execute("create table keyed (id uuid default gen_random_uuid(), n int)")
        await until(lambda: bool(pair.n2.query("select 1 from pg_class where relname = 'keyed'", "app")))
        await asyncio.to_thread(pair.n1.set_standby_names, "absent")
        if not is_replicated:
            pair.n2.query("alter system set primary_conninfo = ''")
            pair.n2.query("select pg_reload_conf()")
            await until(lambda: not pair.n1.query("table pg_stat_replication"))
        writing = asyncio.create_task(session.execute("insert into keyed (n) values (1) returning id", binary=binary))
        await until(lambda: bool(pair.n1.query("select 1 from pg_stat_activity where wait_event = 'SyncRep'")))
        await until(lambda: len(pair.n2.query("table keyed", "app")) == is_replicated)
        await pair.fail_over()
        (key,) = await (await writing).fetchone() or ()
        assert await fetch(session, "select array_agg(id) from keyed") == [key]
