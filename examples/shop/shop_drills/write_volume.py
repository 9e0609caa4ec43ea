"""Drills of writes that are too frequent to store one by one: page views and courier positions."""

import asyncio
import time
from collections import Counter
from typing import Any

from redis.asyncio import Redis

from shop_drills.load import Reply, percentile
from shop_drills.trial import ShopDrill, Trial

_VIEWS_PER_BEACON = 10
_COURIERS = 20
_REPORTS_PER_S = 2
_REGIONS = ("north", "east", "south", "west")
_PHASE_S = 4


async def _run_write_behind(trial: Trial) -> None:
    acknowledged: Counter[int] = Counter()
    unanswered: Counter[int] = Counter()

    async def report(_: int) -> Reply:
        products = [trial.random.randint(1, 100) for _ in range(_VIEWS_PER_BEACON)]
        reply = await trial.request("POST", "/views", json={"product_ids": products}, timeout_s=30)
        (acknowledged if reply.ok else unanswered).update(products)
        return reply

    started_s = time.monotonic()
    load = trial.load(report, trial.scale(2000) / _VIEWS_PER_BEACON, 6)
    await asyncio.sleep(2)
    await trial.shop.primary(other_than=await trial.shop.kill_primary())
    replies = await load
    async with Redis.from_url(trial.shop.url("valkey")) as valkey, asyncio.timeout(60):
        while await valkey.dbsize():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    elapsed_s = time.monotonic() - started_s
    stored = Counter(dict(await trial.shop.query("SELECT product_id, views FROM page_views")))
    counters = await trial.shop.counters()
    trial.require("acknowledged views lost", (acknowledged - stored).total())
    trial.require("views counted twice", (stored - acknowledged - unanswered).total())
    trial.target("commits", counters["view_commits"] / elapsed_s, "/s", at_most=10)
    trial.target("views acknowledged", replies.ok_percent, "%", at_least=100)
    trial.note("views stored", stored.total())
    trial.note("batches repeated by another process", counters["view_batches_repeated"])
    trial.note("request p99", replies.latency_ms(), "ms")


def _now_ms() -> int:
    return round(time.time() * 1000)


class _Fleet:
    """Couriers that report their positions, and a map that displays them."""

    def __init__(self, trial: Trial) -> None:
        self.trial = trial
        self.latest_ms: dict[int, int] = {}
        self.ages_ms: list[int] = []

    async def report(self, number: int, recorded_at_ms: int | None = None) -> Reply:
        courier = number % _COURIERS
        recorded_at_ms = recorded_at_ms or _now_ms()
        region = _REGIONS[courier % len(_REGIONS)]
        position = {"region": region, "latitude": 50, "longitude": 8, "recorded_at_ms": recorded_at_ms}
        reply = await self.trial.request("PUT", f"/couriers/{courier}/position", json=position)
        if reply.ok:
            self.latest_ms[courier] = max(self.latest_ms.get(courier, 0), recorded_at_ms)
        return reply

    async def display(self, number: int) -> Reply:
        reply = await self.trial.get(f"/regions/{_REGIONS[number % len(_REGIONS)]}/positions")
        if reply.ok:
            self.ages_ms += [_now_ms() - position["recorded_at_ms"] for position in reply.json().values()]
        return reply

    async def count_outdated(self) -> int:
        """Return the number of couriers whose stored position is older than their latest acknowledged report."""
        stored: dict[Any, Any] = {}
        for region in _REGIONS:
            stored |= (await self.trial.get(f"/regions/{region}/positions")).json()
        return sum(
            stored.get(str(courier), {}).get("recorded_at_ms", 0) < latest_ms
            for courier, latest_ms in self.latest_ms.items()
        )


async def _run_write_storm(trial: Trial) -> None:
    fleet = _Fleet(trial)
    rate = _COURIERS * _REPORTS_PER_S
    async with Redis.from_url(trial.shop.url("valkey")) as valkey:

        async def count_writes() -> int:
            return int((await valkey.info("commandstats")).get("cmdstat_hset", {}).get("calls", 0))

        await trial.load(fleet.report, rate, _PHASE_S)
        await asyncio.sleep(1.5)  # for the last flush
        normal = await count_writes()
        # The positions from before the pause would count as old.
        await valkey.flushdb()
        storm = trial.load(fleet.report, rate * trial.factor, _PHASE_S)
        await trial.load(fleet.display, 20, _PHASE_S)
        replies = await storm
        await asyncio.sleep(1.5)
        writes = await count_writes() - normal
    await asyncio.gather(*(fleet.report(courier, _now_ms() - 60_000) for courier in range(_COURIERS)))
    await asyncio.sleep(1.5)
    trial.confirm(normal, "Valkey counts the writes")
    trial.require("positions outdated after a delayed report", await fleet.count_outdated())
    trial.target("writes to Valkey, relative to normal", writes / normal, "×", at_most=1.5)
    trial.target("position age p99", percentile(fleet.ages_ms, 99), "ms", at_most=2000)
    trial.target("reports acknowledged", replies.ok_percent, "%", at_least=100)
    trial.note("reports", len(replies))
    trial.note("writes to Valkey", writes)


DRILLS = (
    ShopDrill(
        name="shop-write-behind",
        scenario="B12",
        title="Page views are counted exactly with few commits",
        fault="Up to 2,000 page views per second, ten per request, and SIGKILL of the primary",
        proves="The views take at most 10 commits per second, and none is lost or counted twice.",
        switches=("write_behind",),
        components=("valkey", "app1", "app2"),
        run=_run_write_behind,
    ),
    ShopDrill(
        name="shop-write-storm",
        scenario="G13",
        title="Position updates are coalesced",
        fault="20 couriers report up to ten times as often as normal; then an old report of each arrives",
        proves="Writes rise by at most half, positions are at most 2 s old, and no old report replaces a newer one.",
        switches=("coalesced_positions",),
        components=("valkey", "app1"),
        run=_run_write_storm,
    ),
)
