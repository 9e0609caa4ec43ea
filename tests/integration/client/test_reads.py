"""Reads, positions and retry hints, directly and through the proxy."""

import asyncio
from typing import Any

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import NodeState
from holdfast_client import PRIMARY, STALE_OK, Overloaded, RequestContext, UsageError, current_request
from holdfast_client.runner import AsyncRunner
from tests.support.client.fixtures import (
    DRIVERS,
    PATIENT_S,
    App,
    FaultyRelay,
    Observer,
    both_runners,
    every_driver,
    execute,
    insert,
    open_app,
)
from tests.support.proxy.cluster import KEYS, Cluster, Pair
from tests.support.proxy.fixtures import ServerMaker

pytestmark = pytest.mark.live

SETTINGS = "SELECT concat(current_setting('holdfast.route', true), ',', current_setting('holdfast.wait_for', true))"


async def show_settings(handle: Any) -> Any:
    return await execute(handle, SETTINGS)


@every_driver
async def test_read_sets_its_position_and_restores_the_session(driver: str, dsn: str, sql: Observer) -> None:
    async def fail(handle: Any) -> None:
        await insert(handle, "tea")

    async with open_app(driver, dsn, size=1) as app:
        assert await app.within(app.db.read(after="1:0/10"), show_settings) == "auto,1:0/10"
        assert await app.within(app.db.read(after=PRIMARY), show_settings) == ","
        for after in (None, "1:0/10"):
            with pytest.raises(app.errors.InternalError, match="read-only"):
                await app.within(app.db.read(after=after), fail)
        assert sql.orders == 0
        assert await app.call(app.transaction(show_settings)) == ","
        with pytest.raises(ValueError, match="invalid position"):
            await app.within(app.db.read(after="1:0/1'; DROP TABLE orders; --"), show_settings)
        current_request.set(RequestContext(position="2:0/20"))
        assert await app.call(app.query(show_settings)) == "auto,2:0/20"
        await app.call(app.transaction(execute), "SET holdfast.route = 'primary'")
        current_request.set(RequestContext(position="2:0/20"))
        assert await app.call(app.query(show_settings), after=STALE_OK) == "auto,2:0/20"
        assert await app.call(app.transaction(show_settings)) == "primary,"


@both_runners
async def test_query_is_retried_and_skips_connections_that_died_in_the_pool(
    app: App, sql: Observer, relay: FaultyRelay
) -> None:
    query = app.query(show_settings)
    relay.add("SELECT concat")
    assert await app.call(query) == ","
    assert app.db.stats.attempts == 2
    async with open_app(app.driver, sql.connection.info.dsn, size=1) as direct:
        pid = await direct.call(direct.query(execute), "SELECT pg_backend_pid()")
        sql(f"SELECT pg_terminate_backend({pid}, 60000)")
        assert await direct.within(direct.db.read(), show_settings) == ","
        assert direct.db.stats.attempts == 2


@pytest.mark.parametrize("driver", ["django"])
async def test_inner_django_read_is_refused_and_keeps_the_outer_position(app: App) -> None:
    def outer(handle: Any) -> Any:
        with pytest.raises(UsageError, match="__wrapped__"):
            app.query(show_settings)(after="2:0/20")
        return show_settings(handle)

    assert await app.within(app.db.read(after="1:0/10", deadline=PATIENT_S), outer) == "auto,1:0/10"


@pytest.mark.parametrize("driver", ["psycopg", "psycopg-async"])
async def test_exhausted_pool_is_an_overload(driver: str, dsn: str) -> None:
    async with open_app(driver, dsn, size=1) as app:

        async def take_another(handle: Any) -> None:
            app.source.timeout = 0.01
            await app.query(show_settings)() if app.is_async else app.query(show_settings)()

        with pytest.raises(Overloaded, match="pooled connection"):
            await app.within(app.db.read(), take_another)


@pytest.fixture
async def pair(cluster: Cluster, make_server: ServerMaker) -> Pair:
    """Provide a primary, a standby and a proxy that rejects statements at once while there is no primary."""
    n1 = await asyncio.to_thread(make_server, "n1")
    n2 = await asyncio.to_thread(make_server, "n2", n1)
    await cluster.serve(n1, 1)
    await cluster.record(n2, NodeState.STANDBY, 1)
    await cluster.dcs.put(KEYS.policy, Policy(read_wait_timeout_ms=1).to_json())
    return Pair(cluster, n1, n2, await cluster.start(max_held_clients=0))


async def deposit(tx: Any) -> Any:
    return await execute(tx, "UPDATE ledger SET balance = balance + 1 RETURNING balance")


async def check_read_your_writes(pair: Pair, writer: App, reader: App) -> None:
    query, counters = reader.query(execute), pair.proxy.replicas.counters

    async def read_on_standby(after: str | None) -> Any:
        while True:
            before = counters.on_standbys
            value = await reader.call(query, "SELECT balance FROM ledger", after=after)
            if counters.on_standbys > before:
                return value
            await asyncio.sleep(0.01)

    await read_on_standby(STALE_OK)
    await asyncio.to_thread(pair.n2.query, "SELECT pg_wal_replay_pause()")
    await asyncio.to_thread(pair.n2.wait_for, "SELECT pg_get_wal_replay_pause_state() = 'paused'")
    done = await writer.call(writer.transaction(deposit).run)
    assert await reader.call(query, "SELECT balance FROM ledger") == done.value, "as in a job, which has no position"
    position = await writer.call(lambda: done.position)
    assert await reader.call(query, "SELECT balance FROM ledger", after=position) == done.value
    await asyncio.to_thread(pair.n2.query, "SELECT pg_wal_replay_resume()")
    assert await read_on_standby(position) == done.value


async def test_positions_hints_and_tokens_work_through_the_proxy(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    dsn = pair.cluster.dsn()
    for driver in DRIVERS:
        reader_dsn = pair.cluster.dsn(options="-c holdfast.route=auto") if driver.endswith("async") else dsn
        async with open_app(driver, dsn, size=1) as writer, open_app(driver, reader_dsn, size=1) as reader:
            await writer.call(writer.db.install)
            await check_read_your_writes(pair, writer, reader)

    delays_s: list[float] = []

    async def promote_meanwhile(runner: AsyncRunner, seconds: float) -> None:
        delays_s.append(seconds)
        if seconds >= 0.5 and pair.proxy.routing.get_primary() is None:
            await pair.promote()

    async with open_app("sqlalchemy-async", dsn, size=1) as app:
        async with app.lease("job", ttl=PATIENT_S) as before:
            await app.transaction(deposit)(fence=before)
        lsn = pair.n1.query("SELECT pg_current_wal_lsn()")[0][0]
        await asyncio.to_thread(pair.n2.wait_for, f"SELECT pg_last_wal_replay_lsn() >= '{lsn}'")
        await pair.lose_primary()
        monkeypatch.setattr(AsyncRunner, "sleep", promote_meanwhile)
        done = await app.transaction(deposit).run()
        assert 0.5 <= delays_s[0] <= 1.5, "the range of the proxy's hints, far above the first backoff"
        async with app.lease("job", ttl=PATIENT_S) as after:
            assert (before.token, after.token, done.value) == ((1, 1), (2, 2), len(DRIVERS) + 2)
        assert (await done.position).startswith("2:")
