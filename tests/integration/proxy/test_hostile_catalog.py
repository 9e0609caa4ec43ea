"""Objects that the proxy cannot examine count as stateful, and do not keep it from examining the others."""

import asyncio
import time

import psycopg
import pytest

from holdfast.proxy.pool import catalog
from holdfast.proxy.protocol import stateful_objects
from holdfast.proxy.protocol.stateful_objects import StateChangeRisk
from tests.integration.proxy.test_session_state import SET, Connect, connect, get_catalog, install, pooled
from tests.support.proxy.cluster import Cluster, fetch, until
from tests.support.proxy.fixtures import with_oldest_and_newest
from tests.support.proxy.servers import Server

__all__ = ["connect", "pooled"]
pytestmark = pytest.mark.live

ORDINARY = f"create function enter() returns text return {SET}; create function one() returns int return 1;"
WORDS = "(select string_agg({}, '') from generate_series(1, 15000) i)"


@pytest.mark.parametrize(
    "body_sql",
    [
        "repeat('select 1;', 1000000)",
        WORDS.format("'execute v' || i || '; v' || i || ' := 1;'"),
        WORDS.format("' w' || i"),
    ],
    ids=["large", "slow", "many words"],
)
async def test_function_beyond_a_bound_counts_as_stateful(
    pooled: Cluster, shared_primary: Server, connect: Connect, monkeypatch: pytest.MonkeyPatch, body_sql: str
) -> None:
    if "' w'" in body_sql:
        monkeypatch.setattr(catalog, "KEYS_MAX", 10_000)
    install(
        shared_primary,
        f"{ORDINARY} set check_function_bodies = off; do $$ begin "
        f"execute format('create function flood() returns void language sql as %L', {body_sql}); end $$",
    )
    began_s = time.thread_time()
    assert await fetch(await connect(), "select one()") == 1
    await until(lambda: get_catalog(pooled).is_loaded)
    assert time.thread_time() - began_s < 3
    risks = get_catalog(pooled).hazards.risks
    assert risks[b"flood("] is StateChangeRisk.OPAQUE
    assert risks[b"enter("] is StateChangeRisk.LIKELY
    assert b"one(" not in risks


async def test_function_with_many_dependents_is_rated_in_steps(
    pooled: Cluster, shared_primary: Server, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalog, "STEP_SIZE", 10)
    monkeypatch.setattr(stateful_objects, "STEP_SIZE", 10)
    callers = "".join(f"create function caller{number}() returns text return base();" for number in range(200))
    install(shared_primary, f"create function base() returns text return ''; {callers}")
    clients = [await connect(), await connect()]
    await fetch(clients[0], "select base()")
    await until(lambda: get_catalog(pooled).is_loaded)
    shared_primary.query(f"create or replace function state.base() returns text return {SET}", "app")
    calls = asyncio.gather(*(fetch(client, "select caller7()") for client in clients))
    turns = 0
    while not calls.done():
        turns += get_catalog(pooled)._installation is not None
        await asyncio.sleep(0)
    await calls
    assert turns > 1
    assert {get_catalog(pooled).hazards.risks[b"caller%d(" % number] for number in range(200)} == {
        StateChangeRisk.LIKELY
    }
    assert pooled.proxy is not None
    assert all(session.exchange.state.settings for session in pooled.proxy._sessions.values())


@with_oldest_and_newest
async def test_locked_view_counts_as_stateful_until_it_can_be_read(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    install(shared_primary, f"{ORDINARY} create view guarded as select set_config('my.a', 'a', true)")
    client = await connect()
    async with await psycopg.AsyncConnection.connect(
        host=str(shared_primary.home), port=shared_primary.port, user="postgres", dbname="app"
    ) as locker:
        await locker.execute("lock state.guarded")
        assert await fetch(client, "select one()") == 1
        risks = get_catalog(pooled).hazards.risks
        assert (risks[b"guarded"], risks[b"enter("]) == (StateChangeRisk.OPAQUE, StateChangeRisk.LIKELY)
    await fetch(client, "select 1 as guarded")
    assert b"guarded" not in get_catalog(pooled).hazards.risks


@with_oldest_and_newest
@pytest.mark.parametrize(
    "definition",
    [
        "create temp view one as select setseed(0)::text",
        "create temp view one as select state.seed()",
        'create function pg_temp."?"() returns void return setseed(0)',
        "create domain pg_temp.one as int check (setseed(0) is null)",
        "create operator pg_temp.+ (function = setseed, rightarg = float8)",
        "create domain pg_temp.one as float8; create cast (pg_temp.one as bool) with function state.seeds(float8)",
    ],
)
async def test_temporary_object_pins_no_other_session(
    pooled: Cluster, shared_primary: Server, connect: Connect, definition: str
) -> None:
    install(
        shared_primary,
        f"{ORDINARY} create function seed() returns text return setseed(0)::text;"
        "create function seeds(float8) returns bool return setseed(0) is null",
    )
    async with await psycopg.AsyncConnection.connect(
        host=str(shared_primary.home), port=shared_primary.port, user="postgres", dbname="app", autocommit=True
    ) as other:
        await other.execute(definition.encode())
        assert await fetch(await connect(), "select one() + 1") == 2
        await until(lambda: get_catalog(pooled).is_loaded)
        keys = {key for key in get_catalog(pooled).hazards.risks if not key.startswith(b"holdfast_call_")}
        assert keys == {b"enter(", b"seed(", b"seeds("}


@with_oldest_and_newest
async def test_temporary_objects_add_no_work_to_the_checks_of_other_sessions(
    pooled: Cluster, shared_primary: Server, connect: Connect
) -> None:
    install(shared_primary, ORDINARY)
    async with await psycopg.AsyncConnection.connect(
        host=str(shared_primary.home), port=shared_primary.port, user="postgres", dbname="app", autocommit=True
    ) as other:
        await other.execute("create temp view flood1 as select; create domain pg_temp.flood2 as int")
        await other.execute("create function pg_temp.flood3() returns int return 1")
        assert await fetch(await connect(), "select one() as flood1, 2 as flood2, 3 as flood3") == 1
        await until(lambda: get_catalog(pooled).is_loaded)
        assert b"one" in get_catalog(pooled)._versions
        assert not [name for name in get_catalog(pooled)._versions if name.startswith(b"flood")]


@pytest.mark.parametrize(
    "definition",
    ["create temp view v as select seed()", "create function pg_temp.f() returns text language sql as 'select seed()'"],
)
async def test_temporary_object_counts_for_its_own_session(
    pooled: Cluster, shared_primary: Server, connect: Connect, definition: str
) -> None:
    install(shared_primary, "create function seed() returns text return setseed(0)::text")
    client = await connect()
    await client.execute(definition.encode())
    await client.execute("discard temp")
    await client.execute("select 1")
    assert pooled.proxy is not None
    (session,) = pooled.proxy._sessions.values()
    assert session.exchange.state.pins
