"""Drills of the product cache, the page cache and the memory limits."""

import asyncio
import itertools
import json
import math
import re
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

from redis.asyncio import Redis
from redis.asyncio.client import Monitor
from redis.exceptions import RedisError

from shop.models import PRODUCTS
from shop.product_cache import TTL_S
from shop.product_pages import PAGE_MAX_AGE_S
from shop_drills.deployment import APPS
from shop_drills.load import Reply, generate_bounded
from shop_drills.trial import ShopDrill, Trial

_CYCLE_S: Final = 0.75 * TTL_S
"""The mean time between two loads of a popular product."""
_EXPIRY_TIMEOUT_S: Final = 180
_MEMORY_CAP_MIB: Final = 256


async def _read_counter(trial: Trial, name: str) -> tuple[float, float]:
    """Return the time, and the sum of a counter over the web processes."""
    value = (await trial.shop.counters())[name]
    return time.monotonic(), value


def _rate(first: tuple[float, float], last: tuple[float, float]) -> float:
    return (last[1] - first[1]) / (last[0] - first[0])


def _ratio(value: float, normal: float) -> float:
    return value / normal if normal else math.nan


def _browse(trial: Trial, choose: Callable[[int], int]) -> Callable[[int], Awaitable[Reply]]:
    return lambda number: trial.get(f"/products/{choose(number)}")


async def _put_product(trial: Trial, product: int, price_cents: int, via: str) -> None:
    listing = {"name": f"Product {product}", "price_cents": price_cents}
    for _ in range(10):
        reply = await trial.request("PUT", f"/internal/products/{product}", json=listing, via=via, timeout_s=30)
        if reply.status != 503:  # this is background work, which an overloaded shop refuses first
            break
        await asyncio.sleep(int(reply.headers.get("Retry-After", 1)))
    trial.confirm(reply.ok, f"{via} saves a product (status {reply.status})")


async def _count_valkey_keys(trial: Trial) -> int | None:
    """Return the number of keys, or None if Valkey does not answer."""
    try:
        async with asyncio.timeout(0.5), Redis.from_url(trial.shop.url("valkey")) as valkey:
            return int(await valkey.dbsize())
    except RedisError, TimeoutError:
        return None


async def _lose_cache(trial: Trial) -> None:
    products = range(1, trial.scale(200) + 1)
    zipf = list(itertools.accumulate(1 / rank for rank in products))
    browse = _browse(trial, lambda _: trial.random.choices(products, cum_weights=zipf)[0])
    done = asyncio.Event()
    load = trial.load(browse, 20 * trial.factor, 60, until=done)
    # Both periods last one cycle, so each contains one refresh of every popular product.
    await asyncio.sleep(TTL_S - _CYCLE_S)
    warm = await _read_counter(trial, "product_loads")
    await asyncio.sleep(_CYCLE_S)
    trial.confirm(await _count_valkey_keys(trial), "Valkey holds products")
    failed = await _read_counter(trial, "product_loads")
    for fault in (trial.shop.freeze, trial.shop.kill):
        await fault("valkey")
        keys, _ = await asyncio.gather(_count_valkey_keys(trial), asyncio.sleep(_CYCLE_S / 3))
        trial.confirm(keys is None, "Valkey does not answer")
    await trial.shop.start("valkey")
    await asyncio.sleep(_CYCLE_S / 3)
    ended = await _read_counter(trial, "product_loads")
    done.set()
    replies = (await load).between(failed[0])
    trial.target("requests answered", replies.ok_percent, "%", at_least=99)
    trial.target("database reads", _ratio(_rate(failed, ended), _rate(warm, failed)), "× normal", at_most=2)
    trial.note("normal database reads", _rate(warm, failed), "/s")
    trial.note("latency p99", replies.latency_ms(), "ms")


async def _expire_hot_key(trial: Trial) -> None:
    async def burst() -> list[Reply]:
        return await asyncio.gather(*(trial.get("/products/1", timeout_s=60) for _ in range(trial.scale(200))))

    await burst()
    await _put_product(trial, 1, 1, "app1")
    await asyncio.sleep(1.1)  # until the other process has to check its copy
    _, before = await _read_counter(trial, "product_loads")
    replies = await burst()
    _, after = await _read_counter(trial, "product_loads")
    trial.confirm(after > before, "the hot key has expired")
    trial.require("loads of the hot key", after - before, at_most=1)
    trial.require("callers without the new value", sum(not r.ok or r.json()["price_cents"] != 1 for r in replies))


async def _expire_many_keys(trial: Trial) -> None:
    """Load many keys in one pass, keep requesting them, and measure the reads when their lifetimes end."""
    keys = trial.scale(1000)
    pass_s = 4
    step_s = 0.25
    await _put_product(trial, 1, 2, "app1")
    _, before = await _read_counter(trial, "product_loads")
    samples = [(time.monotonic(), before)]
    started_s = time.monotonic()
    done = asyncio.Event()
    load = trial.start(generate_bounded(_browse(trial, lambda number: number % keys + 1), keys / pass_s, done))
    # A key's lifetime begins when it is loaded, which is later on a slow machine.
    while samples[-1][1] - before < 2 * keys or time.monotonic() - started_s < TTL_S + 1.5 * pass_s:
        trial.confirm(time.monotonic() - started_s < _EXPIRY_TIMEOUT_S, "the keys have expired")
        await asyncio.sleep(step_s)
        samples.append(await _read_counter(trial, "product_loads"))
    done.set()
    replies = await load
    trial.note("requests", len(replies) / (time.monotonic() - started_s), "/s")
    times = [at for (_, old), (at, new) in itertools.pairwise(samples) for _ in range(int(new - old))]
    first = times[:keys]
    second = times[keys : 2 * keys]
    # The rate at which the same keys would be loaded if their lifetimes were evenly staggered.
    normal = keys / (statistics.fmean(second) - statistics.fmean(first))
    later = [sample for sample in samples if sample[0] >= first[-1]]
    peak = max(map(_rate, later, later[round(2 / step_s) :], strict=False), default=math.nan)
    trial.target("peak database reads", peak / normal, "× normal", at_most=2)
    trial.note("normal database reads", normal, "/s")
    trial.note("requests answered", replies.ok_percent, "%")


async def _stampede(trial: Trial) -> None:
    await _expire_hot_key(trial)
    await _expire_many_keys(trial)


async def _create_and_read(trial: Trial, number: int) -> Reply:
    """Ask one process for a product before and after the other one creates it."""
    reader = APPS[number % 2]
    writer = APPS[1 - number % 2]
    product = trial.random.randrange(10**12, 10**13)
    before = await trial.get(f"/products/{product}", via=reader)
    trial.confirm(not before.ok, "a new product did not exist before")
    await _put_product(trial, product, 100, writer)
    return await trial.get(f"/products/{product}", via=reader)


async def _request_unknown_keys(trial: Trial) -> None:
    # The control needs no more than a sample to show that every ID reaches the database.
    rate = 50 * trial.factor
    duration_s = 20 if trial.protected else 2
    unknown = trial.random.sample(range(PRODUCTS + 1, 10**12), rate * duration_s)
    for app in APPS:
        await trial.get(f"/products/{10**14}", via=app)
    for node in await trial.shop.standbys():
        await trial.shop.pause_replay(node)
    before = await trial.shop.counters()
    created = trial.load(lambda number: _create_and_read(trial, number), 1, duration_s)
    replies = await trial.load(_browse(trial, unknown.__getitem__), rate, duration_s)
    new = await created
    after = await trial.shop.counters()
    loads, updates = (after[name] - before[name] for name in ("product_loads", "product_filter_updates"))
    trial.require("false 404s for new products", sum(reply.status == 404 for reply in new))
    trial.target("unknown IDs looked up in the database", 100 * (loads - len(new.ok)) / len(replies), "%", at_most=2)
    # The updates do not depend on the request rate, so both trials have the limit of the higher one: 2% of 500/s.
    trial.target("lookups and filter updates", (loads - len(new.ok) + updates) / duration_s, "/s", at_most=10)
    trial.target("answered with 404", 100 * sum(r.status == 404 for r in replies) / len(replies), "%", at_least=99)
    trial.note("unknown IDs", len(replies))
    trial.note("new products found", len(new.ok))
    trial.note("latency p99", replies.latency_ms(), "ms")


async def _count_hot_reads(valkey: Redis, monitor: Monitor) -> int:
    """Return the reads of the hot key so far. Valkey has buffered them, so that parsing does not delay the load."""
    await valkey.echo("end")
    reads = 0
    async for event in monitor.listen():
        if event["command"] == "ECHO end":
            break
        reads += bool(re.fullmatch(r"GET product:(value:)?1", event["command"]))
    return reads


async def _read_hot_key(trial: Trial) -> None:
    price_cents = 1
    for app in APPS:
        await trial.get("/products/1", via=app)
    browse = _browse(trial, lambda number: 1 if number % 5 else trial.random.randint(2, 21))
    done = asyncio.Event()
    async with Redis.from_url(trial.shop.url("valkey"), socket_timeout=None) as valkey, valkey.monitor() as monitor:
        started_s = time.monotonic()
        load = trial.start(generate_bounded(browse, 75 * trial.factor, done))
        await asyncio.sleep(2)
        await _put_product(trial, 1, price_cents, "app1")
        changed_s = time.monotonic()
        await asyncio.sleep(4)
        done.set()
        replies = await load
        duration_s = time.monotonic() - started_s
        reads = await _count_hot_reads(valkey, monitor)
    last = [await trial.get("/products/1", via=app) for app in APPS]
    trial.require(
        "processes without the new price", sum(not r.ok or r.json()["price_cents"] != price_cents for r in last)
    )
    trial.note("requests", len(replies) / duration_s, "/s")
    hot = [reply for reply in replies.ok if reply.json()["id"] == 1]
    outdated = [reply.started_s - changed_s for reply in hot if reply.json()["price_cents"] != price_cents]
    trial.confirm(reads and hot, "Valkey reports the reads of the hot key")
    # Each process reads once a second at any request rate, so both trials have the limit of the higher: 1% of 600/s.
    trial.target("Valkey reads of the hot key", reads / duration_s, "/s", at_most=6)
    trial.note("hot requests that reach Valkey", 100 * reads / len(hot), "%")
    trial.target("staleness", max([0, *outdated]), "s", at_most=2)
    trial.target("requests answered", replies.ok_percent, "%", at_least=99)


async def _lose_edge(trial: Trial) -> None:
    caches = ("nginx1", "nginx2")
    period_s = PAGE_MAX_AGE_S + 1
    pages = [f"/pages/products/{product}" for product in range(1, trial.scale(50) + 1)]

    async def fetch(number: int) -> Reply:
        """Try the other address if one does not answer, as a browser does with the addresses of a host name."""
        page = trial.random.choice(pages)
        reply = await trial.get(page, via=caches[number % 2])
        return reply if reply.status else await trial.get(page, via=caches[1 - number % 2])

    for page, cache in itertools.product(pages, caches):
        trial.confirm((await trial.get(page, via=cache)).ok, f"{cache} has fetched {page}")
    done = asyncio.Event()
    load = trial.load(fetch, 30 * trial.factor, 60, until=done)
    warm = await _read_counter(trial, "page_requests")
    await asyncio.sleep(period_s)
    cache_lost = await _read_counter(trial, "page_requests")
    await trial.shop.kill("nginx1")
    await asyncio.sleep(period_s)
    origin_lost = await _read_counter(trial, "page_requests")
    await trial.shop.kill(*APPS)
    await asyncio.sleep(period_s + 1)
    done.set()
    replies = await load
    trial.confirm(not (await trial.get("/health", via="nginx1")).status, "nginx1 does not answer")
    trial.confirm((await trial.get("/products/1", via="nginx2")).status == 503, "the origin does not answer")
    origin_load = _ratio(_rate(cache_lost, origin_lost), _rate(warm, cache_lost))
    with_one_cache = replies.between(cache_lost[0], origin_lost[0])
    trial.target("pages served by one cache", with_one_cache.ok_percent, "%", at_least=99)
    trial.target("origin load with one cache", origin_load, "× normal", at_most=3)
    trial.target("pages served without the origin", replies.between(origin_lost[0]).ok_percent, "%", at_least=99)


def _read_peak_rss_mib(pid: int) -> float:
    """Return the kernel's high-water mark, which includes peaks between two calls."""
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024


class _MemoryCap:
    """The kernel's out-of-memory killer and a supervisor, which need privileges, imitated for one process."""

    def __init__(self, trial: Trial, name: str) -> None:
        self.kills = 0
        self.peak_mib = 0.0
        self._shop = trial.shop
        self._name = name

    async def enforce(self, until: asyncio.Event) -> None:
        last = False
        while not last:
            await asyncio.sleep(0.02)
            last = until.is_set()
            mib = _read_peak_rss_mib(self._shop.pid(self._name))
            self.peak_mib = max(self.peak_mib, mib)
            if mib >= _MEMORY_CAP_MIB:
                self.kills += 1
                await self._shop.restart(self._name)


async def _stream_large_cart() -> AsyncIterator[bytes]:
    """Yield a valid cart and 64 MiB of white space. The request has no Content-Length that would give it away."""
    yield json.dumps({"items": [{"product_id": 1, "quantity": 1}]}).encode()
    for chunk in itertools.repeat(b" " * (1 << 18), 256):
        yield chunk


async def _exhaust_memory(trial: Trial) -> None:
    async def upload(number: int) -> Reply:
        via = ("app1", "nginx1")[number % 2]
        headers = {"Idempotency-Key": f"large-{number}"}
        return await trial.request("POST", "/checkout", via=via, data=_stream_large_cart(), headers=headers)

    products = trial.scale(400)
    await trial.shop.query(
        "INSERT INTO products (id, name, description, price_cents, stock) "
        "SELECT id, 'Large', repeat('x', 500000), 100, 0 FROM generate_series(%s::int, %s::int) id",
        (PRODUCTS + 1, PRODUCTS + products),
    )
    cap = _MemoryCap(trial, "app1")
    done = asyncio.Event()
    enforcement = trial.start(cap.enforce(done))

    async def browse(number: int) -> Reply:
        reply = await trial.get(f"/products/{PRODUCTS + 1 + number}", via="app1")
        reply.body = b""
        return reply

    replies = await trial.load(browse, products / 12, 12)
    trial.note("peak RSS before the uploads", cap.peak_mib, "MiB")
    uploads = await asyncio.gather(*map(upload, range(2 * trial.scale(5))))
    done.set()
    await enforcement
    trial.require("kills at the memory cap", cap.kills)
    trial.require("orders from oversized bodies", (await trial.shop.query("SELECT count(*) FROM orders"))[0][0])
    trial.target("peak RSS", 100 * cap.peak_mib / _MEMORY_CAP_MIB, "% of the cap", at_most=70)
    trial.target("products served", replies.ok_percent, "%", at_least=99)
    trial.target(
        "uploads answered with 413", 100 * statistics.fmean(r.status == 413 for r in uploads), "%", at_least=99
    )


DRILLS = (
    ShopDrill(
        name="shop-cache-loss",
        scenario="G1",
        title="Browsing continues without Valkey",
        fault="SIGSTOP of Valkey, then SIGKILL, then a restart without data",
        proves="At least 99% of the requests are answered, and database reads at most double.",
        switches=("product_cache",),
        components=("valkey", *APPS),
        run=_lose_cache,
    ),
    ShopDrill(
        name="shop-stampede",
        scenario="G2",
        title="Expiring keys cause no stampede",
        fault="A key expires before 200 concurrent requests; then 1,000 keys that were loaded together expire",
        proves="The hot key is loaded once, and database reads at most double.",
        switches=("product_cache",),
        components=("valkey", *APPS),
        run=_stampede,
    ),
    ShopDrill(
        name="shop-unknown-keys",
        scenario="G3",
        title="Unknown IDs do not reach the database",
        fault="Requests for 10,000 distinct unknown IDs, while products are created and both standbys lag",
        proves="At most 2% of the IDs reach the database, and no new product is reported as unknown.",
        switches=("product_filter",),
        components=("valkey", *APPS),
        run=_request_unknown_keys,
    ),
    ShopDrill(
        name="shop-hot-key",
        scenario="G4",
        title="A hot key does not overload Valkey",
        fault="80% of the reads ask for one product, whose price changes",
        proves="At most 1% of these reads reach Valkey, and the new price is shown within 2 s.",
        switches=("product_cache",),
        components=("valkey", *APPS),
        run=_read_hot_key,
    ),
    ShopDrill(
        name="shop-edge-loss",
        scenario="G15",
        title="Cached pages survive the loss of a cache and of the origin",
        fault="SIGKILL of one of two nginx caches, then of both web processes",
        proves="At least 99% of the cached pages are served, and the origin's load at most triples.",
        switches=("stale_pages",),
        components=("valkey", *APPS, "nginx1", "nginx2"),
        run=_lose_edge,
    ),
    ShopDrill(
        name="shop-memory",
        scenario="G16",
        title="A web process stays within its memory",
        fault=f"400 distinct products of 500 kB, then ten bodies of 64 MiB; the drill kills at {_MEMORY_CAP_MIB} MiB",
        proves="The process is never killed, and uses at most 70% of the cap.",
        switches=("memory_limits",),
        components=("valkey", "app1", "nginx1"),
        run=_exhaust_memory,
    ),
)
