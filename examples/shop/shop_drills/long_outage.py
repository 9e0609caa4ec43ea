"""``shop-long-outage``: all database servers are down for longer than the proxies hold a statement."""

import asyncio
import collections
import contextlib
import time
from typing import Any, Final

import psycopg

from holdfast.core.config.timeouts import Timeouts
from holdfast_lab.drill.hosts.probes import wait_until
from shop_drills.database_faults import list_walsenders, suspended, wait_for_rows
from shop_drills.deployment import APPS, PROVIDERS
from shop_drills.load import Reply
from shop_drills.trial import ShopDrill, Trial

_RATE: Final = 10
_SCARCE: Final = 1
"""A product of which one unit is left. Every fifth customer orders it."""
_IN_DOUBT: Final = 999
"""The customer whose commit the outage interrupts."""
_MAX_REQUESTS: Final = 5
_DRAIN_TIMEOUT_S: Final = 90


class _Customers:
    """Customers who place one order each, with their number as the key, and the last reply to each."""

    def __init__(self, trial: Trial) -> None:
        self._trial = trial
        self.replies: dict[str, Reply] = {}
        self.results: dict[str, dict[str, Any]] = {}

    async def buy(self, number: int) -> Reply:
        name = str(number)
        for _ in range(_MAX_REQUESTS):
            items = {number + 1 if number % 5 else _SCARCE: 1}
            reply = await self._trial.checkout(items, key=name, customer=name, timeout_s=40)
            if reply.status not in (0, 503):
                break
            await asyncio.sleep(int(reply.headers.get("Retry-After", 1)))
        self.replies[name] = reply
        return reply

    @property
    def queued(self) -> dict[str, str]:
        """The status URL of each customer who has received one."""
        return {name: url for name, r in self.replies.items() if r.ok and (url := r.json().get("status_url"))}

    async def read_results(self) -> bool:
        """Ask for the missing results, and return whether all are known."""
        for name, url in self.queued.items():
            if name not in self.results:
                reply = await self._trial.get(url, headers={"X-Customer": name})
                if reply.ok and reply.json()["status"] != "queued":
                    self.results[name] = reply.json()
        return len(self.results) == len(self.queued)


async def _crash_during_commit(trial: Trial, customers: _Customers, primary: str) -> asyncio.Task[Reply]:
    """Kill all servers when the standbys have an order that the primary has not acknowledged."""
    shop = trial.shop
    async with contextlib.AsyncExitStack() as stack:
        async with suspended(await list_walsenders(shop, primary)):
            purchase = trial.start(customers.buy(_IN_DOUBT))
            committing = """SELECT pid, pg_current_wal_flush_lsn() FROM pg_stat_activity JOIN pg_locks USING (pid)
                WHERE wait_event = 'SyncRep' AND relation = 'orders'::regclass LIMIT 1"""
            [(pid, lsn)] = await wait_for_rows(shop, primary, "the commit to begin", committing)
            await stack.enter_async_context(suspended([pid]))
        replicated = f"SELECT 1 FROM pg_stat_replication WHERE flush_lsn >= '{lsn}' HAVING count(*) = 2"
        await wait_for_rows(shop, primary, "the standbys to receive the commit", replicated)
        for node in sorted(shop.cluster.nodes, key=lambda node: node == primary):
            await shop.cluster.kill_postgres(node)
    return purchase


async def _crash_after_commit(trial: Trial) -> None:
    """Resume the worker. Kill it and the queue when it has committed an order, but not removed it from the queue."""
    shop = trial.shop
    primary = await shop.primary()
    [(orders,)] = await shop.query("SELECT count(*) FROM orders")
    async with await psycopg.AsyncConnection.connect(await shop.cluster.reader_dsn(primary)) as blocker:
        await blocker.execute("LOCK TABLE orders IN SHARE MODE")
        shop.thaw("worker1")
        waiting = "SELECT 1 FROM pg_locks WHERE relation = 'orders'::regclass AND NOT granted"
        await wait_for_rows(shop, primary, "the worker to place an order", waiting)
        await shop.freeze("queue")
    await wait_for_rows(shop, None, "the worker to commit", f"SELECT 1 FROM orders OFFSET {orders}")
    await shop.kill("worker1", "queue")
    await shop.start("queue", "worker1", "worker2")


async def _run(trial: Trial) -> None:
    shop = trial.shop
    customers = _Customers(trial)
    outage_s = Timeouts().hold_timeout_ms / 1000 + 5
    await trial.set_stock(_SCARCE, 1)
    for app in APPS:
        trial.confirm((await trial.checkout({2: 1}, via=app)).ok, "the shop takes orders")
    await wait_for_rows(shop, None, "the worker", "SELECT 1 FROM payments HAVING every(status = 'paid')")
    primary = await shop.primary()
    states = shop.cluster.read_supervisor_state().processes
    async with suspended(agent.pid for node in shop.cluster.nodes if (agent := states[node].process)):
        interrupted = await _crash_during_commit(trial, customers, primary)
        crashed_at = time.time()
        load = trial.load(customers.buy, trial.scale(_RATE), outage_s)
        await asyncio.sleep(outage_s - 8)
        at_risk = len(customers.queued)
        await shop.kill("queue", *APPS)
        await shop.start("queue", *APPS)
        await asyncio.sleep(8)
        await shop.freeze("worker1")
        trial.note("duration of the outage", time.time() - crashed_at, "s")
    await shop.primary()
    replies = await load
    await interrupted
    early = await shop.query("SELECT customer FROM orders WHERE created_at < to_timestamp(%s)", (crashed_at,))
    trial.confirm((str(_IN_DOUBT),) in early, "the interrupted commit took effect")
    if trial.protected:
        trial.confirm(at_risk and str(_IN_DOUBT) in customers.queued, "the interrupted order was queued")
        await _crash_after_commit(trial)
        await wait_until(customers.read_results, _DRAIN_TIMEOUT_S, 2)
    else:
        shop.thaw("worker1")
    await wait_for_rows(shop, None, "the payments", "SELECT 1 FROM payments HAVING every(status = 'paid')")

    orders = collections.defaultdict(list)
    for customer, order_id in await shop.query("SELECT customer, id::text FROM orders"):
        orders[customer].append(order_id)
    reported = {name: [r["order_id"]] if r["status"] == "placed" else [] for name, r in customers.results.items()}
    trial.acknowledged.update(*reported.values())
    unserved = sum(reply.status not in (202, 409) for reply in customers.replies.values())
    trial.require(f"orders not accepted after {_MAX_REQUESTS} requests", unserved)
    trial.require("queued orders without a result", len(customers.queued) - len(reported))
    trial.require("results that differ from the database", sum(orders[name] != ids for name, ids in reported.items()))
    trial.require("orders placed twice", sum(len(ids) > 1 for ids in orders.values()))
    trial.note("orders sent", len(customers.replies))
    trial.note("orders queued", len(customers.queued))
    trial.note("orders queued before the first kill of the queue", at_risk)
    trial.note("queued orders rejected", sum(not ids for ids in reported.values()))
    trial.note("median time to the last response", replies.latency_ms(50) / 1000, "s")


DRILLS = (
    ShopDrill(
        name="shop-long-outage",
        scenario="G18",
        title="Orders are accepted while the database is down, and decided once afterwards",
        fault="SIGKILL of all database servers during a commit, with no restart for 35 s; "
        "SIGKILL of the web processes, the queue and the worker",
        proves="Every order that was answered with 202 is placed exactly once, or its status shows the rejection.",
        switches=("order_queue",),
        components=(*APPS, "queue", "worker1", *PROVIDERS),
        run=_run,
    ),
)
