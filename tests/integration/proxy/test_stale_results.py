"""Cached results for reads that accept stale data while the database is unavailable."""

import asyncio
from dataclasses import replace
from typing import Any

import asyncpg
import psycopg
import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from tests.support.proxy.cluster import KEYS, SURVIVABLE, Cluster, Pair, fetch, until
from tests.support.proxy.servers import PASSWORD, USER, Server

pytestmark = pytest.mark.live
READ = "/* holdfast: stale=300 */ select price from goods where id = 1"
Connection = psycopg.AsyncConnection[tuple[Any, ...]]


class StaleCacheHarness:
    """A proxy with the stale result cache enabled, and a table to query."""

    def __init__(self, cluster: Cluster, server: Server) -> None:
        self.cluster = cluster
        self.server = server
        self.notices: list[str] = []

    async def begin(self, *, pooling: str = "session", hold_timeout_ms: int = 300, **policy: Any) -> None:
        self.server.query("drop table if exists goods; create table goods as select 1 as id, 10 as price", "app")
        self.server.query(f"grant all on goods to {USER}", "app")
        await self.cluster.serve(self.server, 1)
        await self.cluster.start(pool_mode=pooling, hold_timeout_ms=hold_timeout_ms)
        await self.set_policy(stale_cache_mib=8, **policy)

    async def set_policy(self, **policy: Any) -> None:
        wanted = DEFAULT_POLICY.with_changes(policy)
        await self.cluster.dcs.put(KEYS.policy, wanted.to_json())
        await until(lambda: self.cluster.proxy is not None and self.cluster.proxy.routing.policy == wanted)

    async def connect(self, **more: Any) -> Connection:
        connection = await self.cluster.connect(**more)
        connection.add_notice_handler(lambda notice: self.notices.append(f"{notice.sqlstate} {notice.message_primary}"))
        return connection

    async def start_switchover(self) -> None:
        await self._set_switchover_target("n2")

    async def cancel_switchover(self) -> None:
        await self._set_switchover_target(None)

    async def _set_switchover_target(self, to: str | None) -> None:
        cluster_state = self.cluster.state
        assert cluster_state is not None
        await self.cluster.write(replace(cluster_state, switchover_target=to))
        await until(lambda: self.endpoint.routing.is_switchover_pending() is (to is not None))

    @property
    def endpoint(self) -> Endpoint:
        assert self.cluster.proxy is not None
        return self.cluster.proxy.endpoints[EndpointKind.WRITE]

    @property
    def hits(self) -> int:
        return self.endpoint.stale_cache.hits


@pytest.fixture
def harness(cluster: Cluster, shared_primary: Server) -> StaleCacheHarness:
    return StaleCacheHarness(cluster, shared_primary)


async def expect_error(connection: Connection, sql: str) -> None:
    with pytest.raises(psycopg.OperationalError, match="retry_after_ms"):
        await connection.execute(sql.encode())


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_annotated_read_gets_cached_result_while_primary_is_unavailable(
    harness: StaleCacheHarness, pooling: str
) -> None:
    await harness.begin(pooling=pooling, survivable_errors=USER)
    async with await harness.connect() as one, await harness.connect(application_name="another") as two:
        assert await fetch(one, READ) == 10
        assert harness.notices == []
        harness.server.query("update goods set price = 11", "app")
        await harness.start_switchover()
        for connection in (one, two):
            assert await fetch(connection, READ) == 10
        assert [notice[:31] for notice in harness.notices] == ["01000 returning a cached result"] * 2
        await expect_error(one, "select price from goods where id = 1")
        await expect_error(one, READ.replace("id = 1", "id = 2"))
        await expect_error(one, "/* holdfast: stale=300 */ update goods set price = 12")
        assert await fetch(one, READ) == 10
        await harness.cancel_switchover()
        assert await fetch(one, READ) == 11
    assert harness.hits == 3


async def test_result_is_cached_also_if_the_read_had_to_wait_for_a_connection(harness: StaleCacheHarness) -> None:
    await harness.begin()
    failing = READ.replace("price", "price / 0")
    assert harness.cluster.proxy is not None
    async with await harness.connect() as connection:
        (session,) = harness.cluster.proxy._sessions.values()
        await until(session.move.release_idle_server)
        with pytest.raises(psycopg.errors.DivisionByZero):
            await fetch(connection, failing)
        await until(session.move.release_idle_server)
        assert await fetch(connection, READ) == 10
        await harness.start_switchover()
        assert await fetch(connection, READ) == 10
        await expect_error(connection, failing)
    assert harness.hits == 1


async def test_cached_result_requires_same_user_and_settings(harness: StaleCacheHarness) -> None:
    await harness.begin()
    harness.server.query("grant all on goods to public", "app")
    async with await harness.connect() as one, await harness.connect() as two:
        await two.execute("set datestyle = 'German'")
        other = await harness.connect(user="trusted", password="anything")
        assert await fetch(one, READ) == 10
        await harness.start_switchover()
        for connection in (two, other):
            await expect_error(connection, READ)
        await other.close()
        assert await fetch(one, READ) == 10


async def test_expired_result_is_not_returned(harness: StaleCacheHarness) -> None:
    await harness.begin(max_staleness_s_by_query={fingerprint(b"select price from goods").id: 300})
    async with await harness.connect(options=SURVIVABLE) as one:
        assert await fetch(one, "/* holdfast: stale=1 */ select id from goods") == 1
        assert await fetch(one, "select price from goods") == 10
        await harness.start_switchover()
        await asyncio.sleep(1.01)  # lets the cached result expire
        await expect_error(one, "/* holdfast: stale=1 */ select id from goods")
        assert await fetch(one, "select price from goods") == 10, "the policy allows staleness without a comment"


async def test_cache_is_not_used_inside_transaction(harness: StaleCacheHarness) -> None:
    await harness.begin()
    async with await harness.connect() as one, await harness.connect() as two:
        assert await fetch(one, READ) == 10
        await two.execute("begin")
        assert await fetch(two, READ) == 10
        await harness.start_switchover()
        assert await fetch(two, READ) == 10, "an open transaction still uses the server"
        assert harness.notices == []
        await two.execute("rollback")
    assert harness.hits == 0


PRICE = "/* holdfast: stale=300 */ select price + $1::int from goods"


async def prepared(harness: StaleCacheHarness) -> tuple[asyncpg.Connection, asyncpg.prepared_stmt.PreparedStatement]:
    where = {"host": "127.0.0.1", "port": harness.cluster.write_port, "database": "app"}
    one = await asyncpg.connect(**where, user=USER, password=PASSWORD)
    return one, await one.prepare(PRICE)


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_named_statement_uses_cache_and_works_afterward(harness: StaleCacheHarness, pooling: str) -> None:
    await harness.begin(pooling=pooling, survivable_errors=USER)
    one, price = await prepared(harness)
    for _ in range(2):  # the first execution shares a batch with the Parse
        assert await price.fetch(1) == [(11,)]
    harness.server.query("update goods set price = 20", "app")
    await harness.start_switchover()
    assert await price.fetch(1) == [(11,)]
    with pytest.raises(asyncpg.CannotConnectNowError):
        await price.fetch(2)
    await harness.cancel_switchover()
    assert await price.fetch(1) == [(21,)]
    assert harness.hits == 1
    await one.close()


async def test_parameter_types_are_part_of_cache_key(harness: StaleCacheHarness) -> None:
    """10 < 9 is false for integers and true for text."""
    await harness.begin()
    less = b"/* holdfast: stale=300 */ select %t < '9'"
    async with await harness.connect() as one, await harness.connect() as two:
        for closed in (False, True):
            for connection, value, is_less in ((two, "10", True), (one, 10, False)):
                cursor = await connection.execute(less, [value], prepare=True)
                assert await cursor.fetchone() == (is_less,)
            if not closed:
                await harness.start_switchover()
    assert harness.hits == 2


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_unnamed_statement_uses_cache(harness: StaleCacheHarness, pooling: str) -> None:
    await harness.begin(pooling=pooling, survivable_errors=USER)
    async with await harness.connect() as one:
        assert await fetch(one, PRICE.replace("$1::int", "%s"), 5) == 15
        await harness.start_switchover()
        assert await fetch(one, PRICE.replace("$1::int", "%s"), 5) == 15
        with pytest.raises(psycopg.OperationalError):
            await fetch(one, PRICE.replace("$1::int", "%s"), 6)
        await harness.cancel_switchover()
        assert await fetch(one, PRICE.replace("$1::int", "%s"), 6) == 16
    assert harness.hits == 1


async def test_unnamed_statement_bypasses_cache_if_server_is_attached(harness: StaleCacheHarness) -> None:
    """Otherwise the server would miss the Parse of the unnamed statement."""
    await harness.begin(max_concurrent_statements=1, classes={"normal": {"max_queue_length": 0}})
    async with await harness.connect(options=SURVIVABLE) as one, await harness.connect(options=SURVIVABLE) as two:
        assert await fetch(two, PRICE.replace("$1::int", "%s"), 5) == 15
        await one.execute("begin")
        with pytest.raises(psycopg.errors.TooManyConnections):
            await fetch(two, PRICE.replace("$1::int", "%s"), 5)
        await one.execute("rollback")
        assert await fetch(two, PRICE.replace("$1::int", "%s"), 5) == 15
    assert harness.hits == 0


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_rejected_or_timed_out_read_gets_cached_result(harness: StaleCacheHarness, pooling: str) -> None:
    classes: dict[str, Any] = {"normal": {"max_queue_length": 1, "queue_timeout_ms": 200}}
    await harness.begin(pooling=pooling, max_concurrent_statements=1, classes=classes)
    async with await harness.connect() as one, await harness.connect() as two, await harness.connect() as three:
        assert await fetch(two, READ) == 10
        await one.execute("begin")
        limiter = harness.endpoint.admission.limiter
        waiting = asyncio.create_task(fetch(two, READ))
        await until(lambda: limiter.waiting == 1 or waiting.done())
        assert await fetch(three, READ) == 10, "the queue is full"
        assert await waiting == 10, "the wait timed out"
        assert harness.hits == 2
        assert len(harness.notices) == 2
        await one.execute("rollback")
        for connection in (two, three):
            assert await fetch(connection, "select 2") == 2


async def test_canceled_read_gets_no_cached_result(harness: StaleCacheHarness) -> None:
    await harness.begin(max_concurrent_statements=1)
    async with await harness.connect() as one, await harness.connect() as two:
        assert await fetch(two, READ) == 10
        await one.execute("begin")
        waiting = asyncio.create_task(fetch(two, READ))
        limiter = harness.endpoint.admission.limiter
        await until(lambda: limiter.waiting == 1)
        await two.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await waiting
        await one.execute("rollback")


async def test_zero_cache_size_disables_and_clears_cache(harness: StaleCacheHarness) -> None:
    await harness.begin()
    async with await harness.connect() as one, await harness.connect() as two:
        assert await fetch(one, READ) == 10
        await harness.set_policy(stale_cache_mib=0)
        await harness.start_switchover()
        await expect_error(one, READ)
        await harness.set_policy(stale_cache_mib=8)
        await expect_error(two, READ)
    assert harness.hits == 0


async def test_one_read_waits_for_failed_primary_while_others_use_cache(pair: Pair) -> None:
    policy = DEFAULT_POLICY.with_changes({"stale_cache_mib": 8})
    await pair.cluster.dcs.put(KEYS.policy, policy.to_json())
    await until(lambda: pair.proxy.routing.policy == policy)
    stale = pair.proxy.endpoints[EndpointKind.WRITE].stale_cache
    async with await pair.cluster.connect() as one, await pair.cluster.connect() as two:
        await one.execute("create table priced as select 10 as price")
        read = "/* holdfast: stale=300 */ select price from priced"
        assert await fetch(one, read) == 10
        await asyncio.to_thread(pair.n1.kill)
        trying = asyncio.create_task(fetch(one, read))
        await pair.wait_until_held(1)
        assert await fetch(two, read) == 10
        assert (stale.hits, trying.done()) == (1, False)
        await pair.cluster.open_epoch()
        await pair.promote()
        assert await trying == 10
        assert await fetch(two, read) == 10
    assert stale.hits == 1
