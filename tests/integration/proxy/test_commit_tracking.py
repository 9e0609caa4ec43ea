"""Commit tracking on a real server, which must be invisible and must not make a commit fail."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import asyncpg
import psycopg
import pytest

from holdfast.core.model.outcome import TransactionOutcome
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.support.proxy.cluster import Cluster, Pair, fetch, until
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
@pytest.mark.parametrize("method", ["block", "block that forgets"])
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


@pytest.mark.parametrize("method", ["block", "block that forgets"])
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


def count_tokens(cluster: Cluster) -> int:
    assert cluster.proxy is not None
    return cluster.proxy.endpoints[EndpointKind.WRITE].commit_tracker.commits


async def test_only_transactions_that_write_get_a_token(tracking_cluster: Cluster, shared_primary: Server) -> None:
    shared_primary.query(
        "create or replace function adds() returns void as 'insert into tracked values (1)' language sql", "app"
    )
    async with await tracking_cluster.connect() as connection:
        for binary in (False, True):  # a binary result needs the extended protocol
            for statements, tokens in (
                (("begin", "select count(*) from tracked", "commit"), 0),
                (("begin read only", "select pg_backend_pid()", "commit"), 0),
                (("begin", "update tracked set n = 1 where false", "commit"), 0),
                (("delete from tracked where false",), 0),
                (("begin", "select adds()", "commit"), 1),
                (("begin", "notify jobs", "commit"), 1),
                (("begin read only", "select pg_notify('jobs', '')", "commit"), 1),
                (("insert into tracked values (1)",), 1),
                (("begin", "savepoint s", "insert into tracked values (1)", "commit"), 1),
                (("begin", "insert into tracked values (1)", "set transaction read only", "commit"), 1),
                (("begin", "with i as (insert into tracked values (1) returning n) table i", "commit"), 1),
            ):
                before = count_tokens(tracking_cluster)
                for statement in statements:
                    await connection.execute(statement.encode(), binary=binary)
                assert count_tokens(tracking_cluster) - before == tokens, statements
        assert not await fetch(connection, "select count(*) from pg_prepared_statements where name ~ 'plain|token'")
    shared_primary.query("drop function adds", "app")


async def test_server_sees_the_same_statement_as_without_tracking(
    tracking_cluster: Cluster, shared_primary: Server
) -> None:
    shared_primary.query(
        "create or replace function forgets_too() returns trigger language plpgsql as $$ begin "
        "raise notice '%', (current_query(), (select query from pg_stat_activity where pid = pg_backend_pid()), "
        "current_query() ~ '^insert' and statement_timestamp() = now(), "
        "array(select name from pg_cursors), array(select name from pg_prepared_statements)); return null; end $$;"
        "create constraint trigger observes after insert on tracked initially deferred "
        "for each row execute function forgets_too()",
        "app",
    )
    insert = "insert into tracked values (1)"
    hidden_insert = f"with i as ({insert}) select"
    logging = "set local client_min_messages = log", "set local debug_print_parse = on"

    async def collect_notices() -> list[str | None]:
        notices: list[str | None] = []
        async with await tracking_cluster.connect() as connection:
            connection.prepare_threshold = None
            connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
            for binary in (False, True):
                for statement in (insert, "begin", insert, "commit", "begin", hidden_insert, "commit"):
                    await connection.execute(statement.encode(), binary=binary)
                for statement in ("begin", *logging, "delete from tracked where false", "commit"):
                    await connection.execute(statement.encode(), binary=binary)
        return notices

    tracked = await collect_notices()
    assert count_tokens(tracking_cluster) == 4
    await tracking_cluster.disable_commit_tracking()
    assert tracked == await collect_notices()


async def test_errors_are_the_same_as_without_tracking(tracking_cluster: Cluster, shared_primary: Server) -> None:
    shared_primary.query("alter table tracked add unique (n) deferrable initially deferred", "app")
    duplicate = "insert into tracked values (1), (1)"

    async def collect_errors() -> list[object]:
        errors: list[object] = []
        async with await tracking_cluster.connect() as connection:
            for binary in (False, True):
                for *earlier, failing in (
                    (duplicate,),
                    (duplicate + " returning n",),
                    ("begin", duplicate, "commit"),
                    ("insert into tracked valu (1)",),
                    ("/* x */ update tracked set n = missing",),
                    ("insert into tracked values ($1)",),
                    ("insert into tracked select 1 from pg_cancel_backend(pg_backend_pid()), pg_sleep(60)",),
                ):
                    for statement in earlier:
                        await connection.execute(statement.encode(), binary=binary)
                    with pytest.raises(psycopg.Error) as caught:
                        await connection.execute(failing.encode(), binary=binary)
                    diag, status = caught.value.diag, connection.info.transaction_status
                    errors.append((diag.sqlstate, diag.statement_position, status))
        return errors

    tracked = await collect_errors()
    await tracking_cluster.disable_commit_tracking()
    assert tracked == await collect_errors()


@pytest.mark.parametrize("method", ["block", "block that forgets"])
async def test_revoked_privilege_turns_tracking_off(
    tracking_cluster: Cluster, shared_primary: Server, method: str
) -> None:
    """A connection that was opened before the REVOKE learns of it from one failed commit."""
    assert tracking_cluster.proxy is not None
    signature = shared_primary.query("select 3577::regprocedure", "app")[0][0]
    try:
        async with await tracking_cluster.connect() as connection:
            connection.prepare_threshold = None
            await write(connection, method, 0)
            shared_primary.query(f"revoke execute on function {signature} from public", "app")
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                await write(connection, method, 1)
            assert connection.info.transaction_status is psycopg.pq.TransactionStatus.IDLE
            await write(connection, method, 2)
        tracking_cluster.proxy.reconnector.reconnect()
        async with await tracking_cluster.connect() as connection:
            await write(connection, method, 3)
            assert await fetch(connection, "select array_agg(n order by n) from tracked") == [0, 2, 3]
        assert count_tokens(tracking_cluster) == 1
    finally:
        shared_primary.query(f"grant execute on function {signature} to public", "app")


async def test_proxy_without_agent_token_writes_no_tokens(tracking_cluster: Cluster) -> None:
    assert tracking_cluster.proxy is not None
    tracking_cluster.proxy.configure(tracking_cluster.settings(agent_token_file=None))
    async with await tracking_cluster.connect() as connection:
        await write(connection, "block", 1)
    assert count_tokens(tracking_cluster) == 0


async def test_batch_with_two_commits_is_not_tracked(tracking_cluster: Cluster) -> None:
    """A missing token would tell the client to retry both transactions."""
    async with await tracking_cluster.connect() as session:
        for first, is_tracked in ((b"savepoint s", True), (b"commit and chain", False)):
            await session.execute("begin; deallocate all; insert into tracked values (1)")
            before = count_tokens(tracking_cluster)
            async with session.pipeline():
                await session.execute(first)
                await session.execute("insert into tracked values (2)")
                await session.execute("commit")
            assert count_tokens(tracking_cluster) - before == is_tracked


async def test_notification_in_the_batch_of_the_commit_gets_a_token(tracking_cluster: Cluster) -> None:
    async with await tracking_cluster.connect() as session:
        await session.execute("begin")
        async with session.pipeline():
            await session.execute("notify jobs")
            await session.execute("commit")
    assert count_tokens(tracking_cluster) == 1


async def test_missing_token_does_not_prove_that_untracked_effects_were_undone(
    tracking_cluster: Cluster, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def resolve_outcome(*arguments: object) -> TransactionOutcome:
        return TransactionOutcome.ABORTED

    assert tracking_cluster.proxy is not None
    tracker = tracking_cluster.proxy.endpoints[EndpointKind.WRITE].commit_tracker
    monkeypatch.setattr(tracker, "resolve_outcome", resolve_outcome)
    shared_primary.query(
        "create foreign data wrapper elsewhere; create server elsewhere foreign data wrapper elsewhere; "
        "create foreign table remote (n int) server elsewhere; create schema effects; "
        "grant usage on schema effects to app; "
        "create function effects.sends() returns void language plpgsql as "
        "$$ begin if false then insert into remote values (1); end if; end $$; "
        "create function effects.wakes() returns void language plpgsql as $$ begin notify jobs; end $$; "
        "create function effects.dies() returns trigger language plpgsql as "
        "$$ begin perform pg_terminate_backend(pg_backend_pid()), pg_sleep(60); return null; end $$; "
        "create constraint trigger dies after insert on tracked initially deferred "
        "for each row execute function effects.dies(); "
        "create function effects.adds() returns void as 'insert into tracked values (1)' language sql",
        "app",
    )
    try:
        for statements, sqlstate in (
            (("select effects.adds()",), "40001"),
            (("select effects.sends()", "insert into tracked values (1)"), "08007"),
            (("select effects.wakes()", "select effects.adds()"), "08007"),
            (("select effects.wakes()", "insert into tracked values (1)"), "40001"),
        ):
            async with await tracking_cluster.connect() as session:
                for statement in ("select 1", "begin", *statements):  # the first makes the proxy read the catalog
                    await session.execute(statement.encode())
                with pytest.raises(psycopg.Error) as caught:
                    await session.execute("commit")
                assert caught.value.sqlstate == sqlstate, statements
    finally:
        shared_primary.query("drop schema effects cascade; drop foreign data wrapper elsewhere cascade", "app")


async def test_partly_fetched_write_is_not_reported_as_rolled_back(pair: Pair) -> None:
    """Its Execute ends with PortalSuspended."""
    port, endpoint = pair.cluster.write_port, pair.proxy.endpoints[EndpointKind.WRITE]
    session = await asyncpg.connect(
        host="127.0.0.1",
        port=port,
        user=USER,
        password=PASSWORD,
        database="app",
        server_settings={"holdfast.survivable_errors": "on"},
    )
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
