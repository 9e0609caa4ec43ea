"""Leases exclude each other, and a fenced transaction commits only under the current one."""

import asyncio
from typing import Any

import pytest

from holdfast.core.pgwire import messages as m
from holdfast_client import LeaseHeld, LeaseLost, RetryPolicy
from tests.support.client.fixtures import (
    PATIENT_S,
    App,
    FaultyRelay,
    Observer,
    both_runners,
    every_driver,
    execute,
    open_app,
)
from tests.support.proxy.cluster import until

pytestmark = pytest.mark.live

EXPIRE = "UPDATE holdfast_client.leases SET expires_at = now()"


@every_driver
async def test_expired_lease_changes_nothing_and_its_successor_has_a_greater_token(app: App, sql: Observer) -> None:
    order = app.transaction()
    async with app.lease("job", ttl=PATIENT_S) as first:
        await app.call(order, "tea", key="before", scope=1, fence=first)
        with pytest.raises(LeaseHeld):
            async with app.lease("job", wait=0):
                pass
        sql(EXPIRE)
        with pytest.raises(LeaseLost, match="'job' has expired"):
            await app.call(order, "tea", fence=first)
        assert first.lost
        assert (await app.call(order.run, "tea", key="before", scope=1, fence=first)).repeated
        async with app.lease("job", ttl=PATIENT_S, wait=0) as second:
            await app.call(app.transaction(idempotent=True), "tea", fence=second)
            sql("UPDATE holdfast_client.leases SET holder = 'other'")
            with pytest.raises(LeaseLost):
                await app.call(app.transaction(idempotent=True), "tea", fence=second)
    assert (first.token, second.token, sql.orders) == ((1, 1), (1, 2), 2)
    assert sql("SELECT expires_at > now() FROM holdfast_client.leases"), "former holders release nothing"


@pytest.mark.parametrize("driver", ["psycopg-async"])
async def test_fenced_transaction_blocks_a_takeover_but_not_an_update_of_the_term(app: App, sql: Observer) -> None:
    async def work(tx: Any) -> None:
        assert await execute(tx, "SHOW idle_in_transaction_session_timeout") == "5min"
        sql(EXPIRE)
        with pytest.raises(LeaseHeld):
            async with app.lease("job", wait=0):
                pass

    async with app.lease("job", ttl=PATIENT_S) as lease:
        await app.transaction(work)(fence=lease)


@pytest.mark.parametrize("driver", ["psycopg-async"])
async def test_fence_that_waits_for_a_takeover_fails(app: App, sql: Observer) -> None:
    async with app.lease("job", ttl=PATIENT_S) as lease:
        with sql.connection.transaction():
            sql("SELECT 1 FROM holdfast_client.leases FOR UPDATE")
            sql("UPDATE holdfast_client.leases SET holder = 'other'")
            stale = asyncio.create_task(app.transaction()("tea", fence=lease))
            await sql.wait_for_locks(1)
        with pytest.raises(LeaseLost):
            await stale


@both_runners
async def test_waiting_holder_acquires_a_released_lease_despite_lost_responses(app: App, relay: FaultyRelay) -> None:
    async def acquire() -> Any:
        async with app.lease("job", ttl=PATIENT_S) as lease:
            return lease.token

    relay.add("WITH available", m.error("VC001", "committed"), is_delivered=True)
    relay.add("WITH available", is_delivered=True)
    async with app.lease("job", ttl=PATIENT_S, wait=0) as first:
        second = asyncio.create_task(acquire())
    assert await second > first.token


@both_runners
async def test_renewal_survives_an_error_and_reports_the_loss(app: App, sql: Observer, relay: FaultyRelay) -> None:
    app.configure(retry=RetryPolicy(max_attempts=1))
    ttl_s, is_renewed = 0.3, False
    while not is_renewed:  # a loaded machine can miss the term
        sql(EXPIRE)
        async with app.lease("job", ttl=ttl_s) as lease:
            first_end = sql("SELECT expires_at FROM holdfast_client.leases")
            relay.faults.clear()
            relay.add("SET expires_at = clock_timestamp")
            is_later = f"SELECT expires_at > '{first_end}' FROM holdfast_client.leases"
            await until(lambda: bool(lease.lost or sql(is_later)))  # noqa: B023
            is_renewed = not lease.lost and not relay.faults
            sql(EXPIRE)
            await until(lambda: bool(lease.lost))
        ttl_s *= 2
        assert ttl_s < 60


async def test_serializable_transaction_fails_if_its_lease_is_taken_over_meanwhile(dsn: str, sql: Observer) -> None:
    async def work(tx: Any) -> None:
        await execute(tx, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        assert await execute(tx, "SHOW idle_in_transaction_session_timeout") == "5min"
        await execute(tx, "INSERT INTO orders DEFAULT VALUES")
        sql(EXPIRE)
        async with app.lease("job", ttl=PATIENT_S, wait=0):
            pass

    async with open_app("psycopg-async", dsn) as app, app.lease("job", ttl=PATIENT_S) as lease:
        with pytest.raises(LeaseLost):
            await app.transaction(work)(fence=lease)
    assert sql.orders == 0
