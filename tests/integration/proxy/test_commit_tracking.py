"""Guarded commits on a real server: what an application does in its session, the guard outlives."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import asyncpg
import psycopg
import pytest

from holdfast.config.policy import DEFAULT_POLICY
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.integration.proxy.test_admission import rule
from tests.support.proxy.cluster import KEYS, Cluster, Pair, fetch, until
from tests.support.proxy.fixtures import with_oldest_and_newest
from tests.support.proxy.servers import PASSWORD, USER, Server

pytestmark = pytest.mark.live

Connection = psycopg.AsyncConnection[tuple[Any, ...]]


@pytest.fixture(params=["session", "transaction"])
async def guarded(cluster: Cluster, lasting: Server, request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    """A running proxy that guards commits, in front of the lasting primary."""
    await cluster.serve(lasting, 1)
    await cluster.store.put(KEYS.policy, DEFAULT_POLICY.with_changes({"commit_tracking": True}).to_json())
    proxy = await cluster.start(pool_mode=request.param, default_pool_size=1)
    await until(lambda: proxy.endpoints[EndpointKind.WRITE].commit_tracker.is_enabled)
    lasting.query("drop table if exists guarded; create table guarded (n int); grant all on guarded to app", "app")
    lasting.query(
        "create or replace function forgets() returns int language plpgsql as "
        "$$ begin execute 'deallocate all'; return 1; end $$; "
        "create or replace function forgets_too() returns trigger language plpgsql as "
        "$$ begin execute 'deallocate all'; return new; end $$",
        "app",
    )
    yield cluster
    lasting.query("drop table guarded; drop function forgets, forgets_too", "app")


async def write(connection: Connection, way: str, number: int) -> None:
    """One transaction with one row."""
    plain = b"insert into guarded values (%d)" % number
    match way:
        case "query":
            await connection.execute(plain)
        case "execute":
            await connection.execute("insert into guarded values (%s)", (number,))
        case "block":
            await connection.execute("begin")
            await connection.execute(plain)
            await connection.execute("commit")
        case _:
            await connection.execute("begin")
            await connection.execute(plain)
            await connection.execute("select forgets()")
            await connection.execute("commit", binary=True)  # by the extended protocol


@with_oldest_and_newest
@pytest.mark.parametrize("forget", ["select forgets()", "do $$ begin execute 'deallocate all'; end $$"])
@pytest.mark.parametrize("way", ["query", "execute", "block", "block that forgets"])
async def test_a_function_that_deallocates_everything_fails_no_commit(guarded: Cluster, forget: str, way: str) -> None:
    assert guarded.proxy is not None
    guard = guarded.proxy.endpoints[EndpointKind.WRITE].commit_tracker
    async with await guarded.connect() as connection:
        connection.prepare_threshold = None  # its own would be gone, too
        for number in range(3):
            await write(connection, way, number)
            await connection.execute(forget.encode())
        await write(connection, way, 3)
        assert await fetch(connection, "select count(*) from guarded") == 4
    assert guard.commits == 4


@pytest.mark.parametrize("way", ["query", "execute", "block"])
async def test_nor_does_a_trigger_of_the_statement_itself(guarded: Cluster, lasting: Server, way: str) -> None:
    lasting.query("create trigger forgets before insert on guarded for each row execute function forgets_too()", "app")
    async with await guarded.connect() as connection:
        connection.prepare_threshold = None  # its own would be gone, too
        for number in range(3):
            await write(connection, way, number)
        assert await fetch(connection, "select count(*) from guarded") == 3


async def test_one_token_does_not_speak_for_two_transactions(guarded: Cluster) -> None:
    """If it were not found, the client would be told to repeat both."""
    async with await guarded.connect() as session:
        for first, is_guarded in ((b"savepoint s", True), (b"commit and chain", False)):
            await session.execute("begin; deallocate all; insert into guarded values (1)")
            async with session.pipeline():
                await session.execute(first)
                await session.execute("commit")
            made = "select exists (select from pg_prepared_statements where name = 'holdfast_commit_token')"
            assert await fetch(session, made) is is_guarded


async def test_a_write_of_which_one_row_was_fetched_is_not_called_undone(pair: Pair) -> None:
    """Its Execute ends with PortalSuspended. No agent answers here, so its outcome stays unknown."""
    await rule(pair.cluster, commit_tracking=True)
    port, lane = pair.cluster.write_port, pair.proxy.endpoints[EndpointKind.WRITE]
    session = await asyncpg.connect(host="127.0.0.1", port=port, user=USER, password=PASSWORD, database="app")
    try:
        await asyncio.to_thread(pair.n1.set_standby_names, "nobody")
        writing = asyncio.create_task(session.fetchval("insert into ledger values (7, 7) returning account"))
        await until(lambda: bool(pair.n2.query("select 1 from ledger where account = 7", "app")))
        lane.configure(pair.cluster.settings(hold_timeout_ms=2000))
        await pair.fail_over()
        with pytest.raises(asyncpg.TransactionResolutionUnknownError):
            await writing
    finally:
        session.terminate()
