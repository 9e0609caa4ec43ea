"""Drills of connection pools and overload: scenarios A5, B1, B8 and B9."""

import asyncio
import itertools
import re
import time
from collections.abc import Iterable
from typing import Final

import psycopg

from shop.models import PRODUCTS
from shop_drills.deployment import APPS, PROVIDERS, wait_for
from shop_drills.load import Replies, Reply
from shop_drills.nginx import TEMPLATE
from shop_drills.trial import ShopDrill, Trial

_TIMELY_MS: Final = 1000
"""The longest response time that counts as normal service."""


def _is_timely(reply: Reply) -> bool:
    return reply.ok and reply.latency_ms <= _TIMELY_MS


def _find_longest_stall_ms(successes_s: Iterable[float], start_s: float, end_s: float) -> float:
    """Return the longest part of an interval in which nothing succeeded."""
    times_s = [start_s, *sorted(at_s for at_s in successes_s if start_s < at_s < end_s), end_s]
    return 1000 * max(later - earlier for earlier, later in itertools.pairwise(times_s))


def _require_retry_hints(trial: Trial, replies: Replies) -> None:
    """Require that every failure is a 503 with Retry-After."""
    unhinted = replies.failed.where(lambda reply: reply.status != 503 or "Retry-After" not in reply.headers)
    trial.require("failures other than 503 with Retry-After", len(unhinted))


async def _browse(trial: Trial, number: int, timeout_s: float = 30) -> Reply:
    """Request a listing, which always reads the database."""
    return await trial.get(f"/listing/{number % PRODUCTS + 1}", timeout_s=timeout_s)


async def _record_commits(trial: Trial, commits_s: list[float]) -> None:
    """Write through the second proxy without the shop, and append the time of each commit."""
    port = trial.shop.ports["proxy2"]
    dsn = trial.shop.cluster.write_dsn
    while True:
        try:
            async with await psycopg.AsyncConnection.connect(dsn, port=port, autocommit=True) as probe:
                while True:
                    await probe.execute("UPDATE products SET name = name WHERE id = 1")
                    commits_s.append(time.monotonic())
                    await asyncio.sleep(0.05)
        except psycopg.Error:
            await asyncio.sleep(0.05)


async def _pool_recovery(trial: Trial) -> None:
    shop = trial.shop
    ended = asyncio.Event()
    commits_s: list[float] = []

    async def are_pools_in_use() -> bool:
        return bool(trial.acknowledged and commits_s)

    trial.start(_record_commits(trial, commits_s))
    orders = trial.load(lambda _: trial.checkout(timeout_s=30), 2 * trial.factor, 120, until=ended)
    views = trial.load(lambda number: _browse(trial, number), 2 * trial.factor, 120, until=ended)
    await asyncio.sleep(2)
    await wait_for(are_pools_in_use, "the first checkout and commit")
    start_s = time.monotonic()
    await shop.primary(other_than=await shop.kill_primary())
    await asyncio.sleep(2)
    await shop.kill("proxy1")
    await asyncio.sleep(3)
    ended.set()
    end_s = time.monotonic()

    checkouts = await orders
    pages = await views
    database_stall_ms = _find_longest_stall_ms(commits_s, start_s, end_s)
    stall_ms = _find_longest_stall_ms((reply.ended_s for reply in checkouts.ok), start_s, end_s)
    trial.note("requests", len(checkouts) + len(pages))
    trial.require_answers("HTTP 5xx or no response", Replies(checkouts + pages).failed)
    probes = [trial.checkout(via=app, timeout_s=30) for app in APPS]
    probes += [trial.get("/listing/1", via=app, timeout_s=30) for app in APPS]
    trial.require("pools that did not recover", sum(not reply.ok for reply in await asyncio.gather(*probes)))
    trial.note("database stall", database_stall_ms, "ms")
    trial.target("checkout stall beyond the database's", max(stall_ms - database_stall_ms, 0), "ms", at_most=1000)
    trial.note("slowest checkout", checkouts.latency_ms(100), "ms")


async def _contend_for_product(trial: Trial) -> None:
    """Lock a product for 4 s while more customers order it than the checkout pool has connections."""
    async with await psycopg.AsyncConnection.connect(trial.shop.dsn) as blocker:
        await blocker.execute("SELECT FROM products WHERE id = 1 FOR UPDATE")
        orders = trial.load(lambda _: trial.checkout({1: 1}, timeout_s=4), rate=30, duration_s=0.5)
        await asyncio.sleep(4)
    trial.confirm((await orders).where(lambda reply: not _is_timely(reply)), "the lock delayed checkouts")


async def _pool_exhaustion(trial: Trial) -> None:
    shop = trial.shop
    for provider in PROVIDERS:
        await trial.request("PUT", "/admin", via=provider, json={"fault": "slow", "delay_s": 30})

    async def is_payment_waiting() -> bool:
        return bool((await trial.get("/admin", via="provider1")).json()["in_flight"])

    orders = trial.load(lambda _: trial.checkout(timeout_s=4), trial.factor, 7)
    views = trial.load(lambda number: _browse(trial, number, timeout_s=4), 5 * trial.factor, 7)
    await wait_for(is_payment_waiting, "a payment to reach the slow provider")
    await asyncio.sleep(1)
    await _contend_for_product(trial)

    checkouts = await orders
    pages = await views
    counters = await shop.counters()
    trial.target("longest wait for a connection", counters["pool_wait_max_ms"], "ms", at_most=3000)
    trial.target("browsing succeeded", pages.ok_percent, "%", at_least=99.9)
    trial.require("alerts at 70 % of a pool", counters["pool_alerts"], at_least=1)
    trial.note("browsing p99", pages.latency_ms(99), "ms")
    trial.note("other checkouts accepted", checkouts.ok_percent, "%")


async def _traffic_spike(trial: Trial) -> None:
    (capacity,) = map(int, re.findall(r"zone=checkout:\S+ rate=(\d+)r/s", TEMPLATE.read_text()))
    rate = 20 * trial.factor
    duration_s = 5

    async def offer(rate: float, duration_s: float) -> tuple[Replies, Replies]:
        orders = trial.load(lambda _: trial.checkout(timeout_s=5), rate, duration_s)
        views = trial.load(lambda number: _browse(trial, number, timeout_s=5), rate, duration_s)
        return await orders, await views

    await offer(rate / 10, 2)
    start_s = time.monotonic()
    checkouts, pages = await offer(rate, duration_s)

    # The first second is left out, because nginx's burst allowance would flatter it.
    goodput = len(checkouts.between(start_s + 1).where(_is_timely)) / (duration_s - 1)
    completed = checkouts.ok.where(lambda reply: start_s + 1 <= reply.ended_s < start_s + duration_s)
    everything = Replies([*checkouts, *pages])
    refusals = everything.where(lambda reply: reply.status == 503)
    trial.confirm(rate <= capacity or everything.failed or checkouts.latency_ms(99) > _TIMELY_MS, "there was overload")
    trial.note("checkouts offered", rate, "/s")
    trial.note("checkouts accepted, however late", len(completed) / (duration_s - 1), "/s")
    trial.target("checkout goodput, of provisioned capacity", 100 * goodput / min(rate, capacity), "%", at_least=90)
    trial.note("refusals", len(refusals))
    trial.target("refusal p99", refusals.latency_ms(99) if refusals else 0, "ms", at_most=50)
    _require_retry_hints(trial, everything)


async def _retry_storm(trial: Trial) -> None:
    shop = trial.shop
    ended = asyncio.Event()
    orders = trial.load(lambda _: trial.checkout(timeout_s=30), 4 * trial.factor, 120, until=ended)
    await asyncio.sleep(1)
    await shop.set_policy(classes={"critical": {"max_statements_per_s": 0.5, "max_queue_length": 0}})
    try:
        before = await shop.counters()
        start_s = time.monotonic()
        await asyncio.sleep(10)
        after = await shop.counters()
        end_s = time.monotonic()
    finally:
        await shop.set_policy(classes={"critical": None})
    await asyncio.sleep(6)
    ended.set()

    replies = await orders
    abnormal = replies.where(lambda reply: not _is_timely(reply))
    shed = replies.between(start_s, end_s)
    trial.confirm(len(abnormal.between(start_s, end_s)) > len(shed) / 2, "the proxy rejected most checkouts")
    calls, attempts = (after[name] - before[name] for name in ("checkout_calls", "checkout_attempts"))
    trial.note("calls while shedding", calls)
    trial.target("attempts per call", attempts / calls, at_most=1.1)
    trial.note("answered with 503", len(replies.where(lambda reply: reply.status == 503)))
    _require_retry_hints(trial, replies)
    trial.target("time until normal", max(abnormal[-1].started_s - end_s, 0), "s", at_most=5)


DRILLS = (
    ShopDrill(
        name="shop-pool-recovery",
        scenario="A5",
        title="Connection pools recover from the loss of the primary and of a proxy",
        fault="SIGKILL of the primary, then of the proxy that the pools use",
        proves="Every pool recovers, and no request fails unless its pool is full.",
        switches=("multiple_proxies", "retries"),
        components=("app1", "app2", "valkey"),
        run=_pool_recovery,
    ),
    ShopDrill(
        name="shop-pool-exhaustion",
        scenario="B1",
        title="Slow checkouts do not take the connections that browsing needs",
        fault="payments take 30 s, and a product that 15 customers order is locked for 4 s",
        proves="No request waits more than 3 s for a connection, and 99.9 % of browsing succeeds.",
        switches=("separate_pools", "payment_queue"),
        components=("app1", "valkey", *PROVIDERS, "worker1"),
        run=_pool_exhaustion,
    ),
    ShopDrill(
        name="shop-traffic-spike",
        scenario="B8",
        title="nginx rejects the excess of a traffic spike",
        fault="traffic rises tenfold at once",
        proves="Checkout keeps 90 % of its provisioned capacity, and refusals take at most 50 ms.",
        switches=("load_shedding",),
        components=("app1", "valkey", "nginx1"),
        run=_traffic_spike,
    ),
    ShopDrill(
        name="shop-retry-storm",
        scenario="B9",
        title="Rejected checkouts do not multiply",
        fault="the proxy rejects nearly all checkouts for 10 s",
        proves="There are at most 1.1 attempts per call, every 503 has Retry-After, and service is normal within 5 s.",
        switches=("retry_budget",),
        components=("app1",),
        run=_retry_storm,
    ),
)
