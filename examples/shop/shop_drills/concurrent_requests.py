"""Drills of requests that interfere with each other: duplicates, opposite lock orders, and reads after writes."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

from shop_drills.deployment import APPS, PROXIES, wait_for
from shop_drills.load import Replies, Reply
from shop_drills.trial import ShopDrill, Trial

_MAX_GROUPS: Final = 6
_SHORT_TRIAL_S: Final = 4
_COPIES: Final = 5
_CONTENDED_PAIRS: Final = 10
_READS_PER_ORDER: Final = 20
_LAG_S: Final = 2


async def _repeat(trial: Trial, group: Callable[[int], Awaitable[None]], count: int, rate: float) -> int:
    """Start ``count`` groups of requests at ``rate`` per second, scaled for the trial. Return how many were started.

    These drills count wrong results and must not measure overload, so only a few groups are in progress at a time.
    Only the protected tenfold trial needs the full count; the others end after a few seconds.
    """
    slots = asyncio.Semaphore(_MAX_GROUPS)
    start_s = time.monotonic()
    end_s = math.inf if trial.protected and trial.factor == 10 else start_s + _SHORT_TRIAL_S
    started = 0

    async def run(number: int) -> None:
        await group(number)
        slots.release()

    async with asyncio.TaskGroup() as tasks:
        while started < count and time.monotonic() < end_s:
            await asyncio.sleep(start_s + started / (rate * trial.factor / 10) - time.monotonic())
            await slots.acquire()
            tasks.create_task(run(started))
            started += 1
    return started


async def _send_duplicates(trial: Trial) -> None:
    replies = Replies()
    changed = Replies()
    differing = set()

    async def order(number: int) -> None:
        key = f"order-{number}"
        product = 1 + number % 1000
        copies = await asyncio.gather(*(trial.checkout({product: 1}, key=key) for _ in range(_COPIES)))
        replies.extend(copies)
        if len({(reply.status, reply.body) for reply in copies}) > 1:
            differing.add(key)
        if number % 10 == 0:
            changed.append(await trial.checkout({product: 2}, key=key))

    count = await _repeat(trial, order, 1000, rate=40)
    [(rows, keys)] = await trial.shop.query("SELECT count(*), count(DISTINCT request_key) FROM orders")
    trial.note("orders, each sent five times", count)
    trial.require("duplicate rows", rows - keys)
    trial.require("orders without a row", count - keys)
    trial.require("failed requests", len(replies) - len(replies.ok))
    trial.require("orders with differing responses", len(differing))
    trial.require("changed bodies not answered with 422", sum(reply.status != 422 for reply in changed))


async def _add_unit(trial: Trial, product: int) -> tuple[Reply, int]:
    """Correct the stock by reading and then setting it. Return the last reply and the number of conflicts."""
    path = f"/internal/stock/{product}"
    conflicts = 0
    while (reply := await trial.get(path)).ok:
        stock = reply.json()
        reply = await trial.request("PUT", path, json={**stock, "stock": stock["stock"] + 1})
        if reply.status != 409:
            break
        conflicts += 1
    trial.supplied[product] += reply.ok
    return reply, conflicts


async def _count_deadlocks(trial: Trial) -> int:
    [(count,)] = await trial.shop.query("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()")
    return int(count)


async def _lock_in_opposite_order(trial: Trial) -> None:
    replies = Replies()
    conflicts = []

    async def deliver(products: list[int]) -> Reply:
        items = [{"product_id": product, "quantity": 3} for product in products]
        reply = await trial.request("POST", "/internal/deliveries", via="app2", json={"items": items})
        for product in products:
            trial.supplied[product] += 3 * reply.ok
        return reply

    async def correct(product: int) -> Reply:
        reply, count = await _add_unit(trial, product)
        conflicts.append(count)
        return reply

    async def compete(number: int) -> None:
        first = 1 + 2 * (number % _CONTENDED_PAIRS)
        requests = [trial.checkout({first: 1, first + 1: 1}, via="app1"), deliver([first + 1, first])]
        replies.extend(await asyncio.gather(*requests, *([correct(first)] if number % 5 == 0 else [])))

    earlier_deadlocks = await _count_deadlocks(trial)
    count = await _repeat(trial, compete, 1000, rate=50)
    stocks = await trial.shop.query(
        "SELECT id, stock + (SELECT coalesce(sum(quantity), 0) FROM order_items WHERE product_id = id) "
        "FROM products WHERE id <= %s",
        [2 * _CONTENDED_PAIRS],
    )
    trial.note("checkouts and deliveries", 2 * count)
    trial.note("stock corrections", len(conflicts))
    trial.note("version conflicts", sum(conflicts))
    trial.require("failed requests", len(replies) - len(replies.ok))
    trial.require("error in the stock", sum(abs(units - trial.supplied[product]) for product, units in stocks), "units")
    trial.note("deadlocks", await _count_deadlocks(trial) - earlier_deadlocks)


async def _count_standby_reads(trial: Trial) -> int:
    shop = trial.shop
    total = 0
    for port in (shop.cluster.file.ports.proxy_api, shop.ports[f"{PROXIES[1]}-api"]):
        async with shop.http.get(f"http://127.0.0.1:{port}/v1/status", raise_for_status=True) as response:
            total += (await response.json())["reads"]["on_standbys"]
    return total


async def _read_after_writing(trial: Trial) -> None:
    shop = trial.shop
    replies = Replies()
    stale = []
    standby = (await shop.standbys())[0]

    async def order_and_read(number: int) -> None:
        customer = f"customer-{number}"
        writer = APPS[number % 2]
        reader = APPS[1 - number % 2]
        replies.append(order := await trial.checkout(customer=customer, via=writer))
        headers = {"X-Customer": customer, "Cookie": order.headers.get("Set-Cookie", "").partition(";")[0]}
        for _ in range(_READS_PER_ORDER if order.ok else 0):
            replies.append(reply := await trial.get("/orders", via=reader, headers=headers))
            stale.append(reply.ok and order.json()["order_id"] not in (row["order_id"] for row in reply.json()))

    async def is_lagging() -> bool:
        lag = "SELECT now() - pg_last_xact_replay_timestamp() >= make_interval(secs => %s)"
        return await shop.query(lag, [_LAG_S], node=standby) == [(True,)]

    await shop.query(f"ALTER SYSTEM SET recovery_min_apply_delay = '{_LAG_S}s'", node=standby)
    try:
        await shop.query("SELECT pg_reload_conf()", node=standby)
        await wait_for(is_lagging, f"{standby} to lag by {_LAG_S} s", 15)
        before = await _count_standby_reads(trial)
        await _repeat(trial, order_and_read, 10_000 // _READS_PER_ORDER, rate=20)
        on_standbys = await _count_standby_reads(trial) - before
        trial.confirm(await is_lagging(), f"{standby} lagged until the end")
    finally:
        await shop.query("ALTER SYSTEM RESET recovery_min_apply_delay", node=standby)
        await shop.query("SELECT pg_reload_conf()", node=standby)
    trial.note("reads", len(stale))
    trial.require("stale reads", sum(stale))
    trial.require("failed requests", len(replies) - len(replies.ok))
    trial.target("reads on standbys", 100 * on_standbys / len(stale) if stale else math.nan, "%", at_least=50)


DRILLS = (
    ShopDrill(
        name="shop-duplicate-requests",
        scenario="G6",
        title="Concurrent copies of a request create one order",
        fault="each of 1,000 orders is sent five times at once, to two processes",
        proves="All copies receive the same response, and the same key with another body receives 422.",
        switches=("idempotency_keys",),
        components=APPS,
        run=_send_duplicates,
    ),
    ShopDrill(
        name="shop-deadlock",
        scenario="B3",
        title="Checkouts, deliveries and stock corrections compete for the same rows",
        fault="2,000 checkouts and deliveries list the same products in opposite order, while the stock is corrected",
        proves="No request fails, and no update is lost.",
        switches=("ordered_locks", "version_check", "retries"),
        components=APPS,
        run=_lock_in_opposite_order,
    ),
    ShopDrill(
        name="shop-read-your-writes",
        scenario="B4",
        title="Customers see their own orders although a standby lags",
        fault="one standby replays WAL 2 s late; each order is read through the other process",
        proves="None of 10,000 reads lacks the order, and standbys answer most of them.",
        switches=("read_your_writes",),
        components=APPS,
        run=_read_after_writing,
    ),
)
