"""Commit tracking on a real server, with sessions that deallocate the proxy's prepared statement."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import asyncpg
import psycopg
import pytest

from holdfast.config.policy import DEFAULT_POLICY
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.integration.proxy.test_admission import set_policy
from tests.support.proxy.cluster import KEYS, Cluster, Pair, fetch, until
from tests.support.proxy.fixtures import with_oldest_and_newest
from tests.support.proxy.servers import PASSWORD, USER, Server

pytestmark = pytest.mark.live

Connection = psycopg.AsyncConnection[tuple[Any, ...]]


@pytest.fixture(params=["session", "transaction"])
async def tracking_cluster(
    cluster: Cluster, shared_primary: Server, request: pytest.FixtureRequest
) -> AsyncIterator[Cluster]:
    """Start a proxy with commit tracking in front of the shared primary."""
    await cluster.serve(shared_primary, 1)
    await cluster.dcs.put(KEYS.policy, DEFAULT_POLICY.with_changes({"commit_tracking": True}).to_json())
    proxy = await cluster.start(pool_mode=request.param, default_pool_size=1)
    await until(lambda: proxy.endpoints[EndpointKind.WRITE].commit_tracker.is_enabled)
    shared_primary.query(
        "drop table if exists tracked; create table tracked (n int); grant all on tracked to app", "app"
    )
    shared_primary.query(
        "create or replace function forgets() returns int language plpgsql as "
        "$$ begin execute 'deallocate all'; return 1; end $$; "
        "create or replace function forgets_too() returns trigger language plpgsql as "
        "$$ begin execute 'deallocate all'; return new; end $$",
        "app",
    )
    yield cluster
    shared_primary.query("drop table tracked; drop function forgets, forgets_too", "app")


async def write(connection: Connection, method: str, number: int) -> None:
    """Insert one row in one transaction."""
    plain = b"insert into tracked values (%d)" % number
    match method:
        case "query":
            await connection.execute(plain)
        case "execute":
            await connection.execute("insert into tracked values (%s)", (number,))
        case "block":
            await connection.execute("begin")
            await connection.execute(plain)
            await connection.execute("commit")
        case _:
            await connection.execute("begin")
            await connection.execute(plain)
            await connection.execute("select forgets()")
            await connection.execute("commit", binary=True)  # uses the extended protocol


@with_oldest_and_newest
@pytest.mark.parametrize("forget", ["select forgets()", "do $$ begin execute 'deallocate all'; end $$"])
@pytest.mark.parametrize("method", ["query", "execute", "block", "block that forgets"])
async def test_deallocate_all_in_function_does_not_fail_commit(
    tracking_cluster: Cluster, forget: str, method: str
) -> None:
    assert tracking_cluster.proxy is not None
    tracker = tracking_cluster.proxy.endpoints[EndpointKind.WRITE].commit_tracker
    async with await tracking_cluster.connect() as connection:
        connection.prepare_threshold = None  # psycopg's statements would be deallocated too
        for number in range(3):
            await write(connection, method, number)
            await connection.execute(forget.encode())
        await write(connection, method, 3)
        assert await fetch(connection, "select count(*) from tracked") == 4
    assert tracker.commits == 4


@pytest.mark.parametrize("method", ["query", "execute", "block"])
async def test_deallocate_all_in_trigger_does_not_fail_commit(
    tracking_cluster: Cluster, shared_primary: Server, method: str
) -> None:
    shared_primary.query(
        "create trigger forgets before insert on tracked for each row execute function forgets_too()", "app"
    )
    async with await tracking_cluster.connect() as connection:
        connection.prepare_threshold = None  # psycopg's statements would be deallocated too
        for number in range(3):
            await write(connection, method, number)
        assert await fetch(connection, "select count(*) from tracked") == 3


async def test_batch_with_two_commits_is_not_tracked(tracking_cluster: Cluster) -> None:
    """A missing token would tell the client to retry both transactions."""
    async with await tracking_cluster.connect() as session:
        for first, is_tracked in ((b"savepoint s", True), (b"commit and chain", False)):
            await session.execute("begin; deallocate all; insert into tracked values (1)")
            async with session.pipeline():
                await session.execute(first)
                await session.execute("commit")
            made = "select exists (select from pg_prepared_statements where name = 'holdfast_commit_token')"
            assert await fetch(session, made) is is_tracked


async def test_partly_fetched_write_is_not_reported_as_rolled_back(pair: Pair) -> None:
    """Its Execute ends with PortalSuspended. Without an agent, the outcome stays unknown."""
    await set_policy(pair.cluster, commit_tracking=True)
    port, endpoint = pair.cluster.write_port, pair.proxy.endpoints[EndpointKind.WRITE]
    session = await asyncpg.connect(host="127.0.0.1", port=port, user=USER, password=PASSWORD, database="app")
    try:
        await asyncio.to_thread(pair.n1.set_standby_names, "absent")
        writing = asyncio.create_task(session.fetchval("insert into ledger values (7, 7) returning account"))
        await until(lambda: bool(pair.n2.query("select 1 from ledger where account = 7", "app")))
        endpoint.configure(pair.cluster.settings(hold_timeout_ms=2000))
        await pair.fail_over()
        with pytest.raises(asyncpg.TransactionResolutionUnknownError):
            await writing
    finally:
        session.terminate()
