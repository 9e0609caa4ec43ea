"""The incident that ``holdfast demo shop`` plays. Each phase confirms that it took effect."""

import asyncio
import contextlib
import itertools
import os
import time
from collections.abc import Callable
from typing import Final

import psycopg

from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.drill.overload.cpu_affinity import pin_process
from holdfast_lab.sandbox.processes import find_descendants, find_postmaster
from shop.models import PRODUCTS
from shop.reconciliation import reconcile
from shop_drills.customers import buy
from shop_drills.deployment import APPS, PROVIDERS, Deployment, wait_for
from shop_drills.load import Replies, Reply
from shop_drills.results import TrialResult
from shop_drills.trial import Trial

_NORMAL_CHECKOUTS_PER_S: Final = 1
_VIEWS_PER_CHECKOUT: Final = 3
_SALE_PRODUCT: Final = 1
_SALE_UNITS: Final = 40
_REPORT_SESSIONS: Final = 12
_REPORT: Final = "SELECT count(*) FROM products a, products b WHERE a.id <= 300 AND md5(a.name || b.name) < '01'"
_PHASE_S: Final = 5
_HANG_S: Final = 1.5


class _Incident:
    def __init__(self, trial: Trial, report: Callable[[str], None]) -> None:
        self._trial = trial
        self._shop = trial.shop
        self._report = report
        self._responses = Replies()
        """Every response to a checkout request, including those that the customer repeated."""
        self._views = Replies()
        self._loads: list[asyncio.Task[Replies]] = []
        self._purchases: list[asyncio.Task[Replies]] = []
        self._closing = asyncio.Event()
        self._summarized_s = time.monotonic()

    def _announce(self, text: str) -> None:
        self._report("")
        self._report(text)

    def _explain(self, text: str) -> None:
        self._report(f"  {text}")

    def _summarize(self) -> None:
        """Print the service since the last summary."""
        since_s = self._summarized_s
        self._summarized_s = time.monotonic()
        elapsed_s = self._summarized_s - since_s
        checkouts, views = (all_.where(lambda r: r.ended_s >= since_s) for all_ in (self._responses, self._views))
        self._explain(
            f"{len(checkouts.ok) / elapsed_s:.1f} orders/s (median {checkouts.latency_ms(50):.0f} ms, slowest "
            f"{checkouts.latency_ms(100):.0f} ms), {len(views.ok) / elapsed_s:.0f} views/s, "
            f"{len(checkouts.failed) + len(views.failed)} requests refused or failed."
        )

    def _add_customers(self, checkouts_per_s: float) -> None:
        trial = self._trial

        async def order(number: int) -> Reply:
            product = _SALE_PRODUCT if number % 5 == 0 else trial.random.randint(_SALE_PRODUCT + 1, PRODUCTS)
            return await buy(trial, {product: 1}, self._responses)

        async def view(_: int) -> Reply:
            product = min(int(trial.random.paretovariate(0.5)), PRODUCTS)
            self._views.append(reply := await trial.get(f"/products/{product}", timeout_s=40))
            return reply

        self._purchases.append(trial.load(order, checkouts_per_s, 300, until=self._closing))
        self._loads.append(trial.load(view, checkouts_per_s * _VIEWS_PER_CHECKOUT, 300, until=self._closing))

    async def raise_traffic(self) -> None:
        self._announce(f"The shop opens. One customer in five wants the offer, of which there are {_SALE_UNITS} units.")
        self._add_customers(_NORMAL_CHECKOUTS_PER_S)
        await asyncio.sleep(_PHASE_S)
        self._summarize()
        normal = (await self._shop.counters())["checkout_calls"]
        self._announce("The peak hour begins: traffic rises tenfold.")
        self._add_customers(9 * _NORMAL_CHECKOUTS_PER_S)
        await asyncio.sleep(_PHASE_S)
        self._summarize()

        async def has_arrived() -> bool:
            received = (await self._shop.counters())["checkout_calls"] - normal
            return received >= 10 * _NORMAL_CHECKOUTS_PER_S * _PHASE_S

        await wait_for(has_arrived, "the shop to receive the higher traffic", 2 * _PHASE_S)

    async def _repeat_report(self) -> None:
        while True:
            try:
                async with await psycopg.AsyncConnection.connect(self._shop.dsn, autocommit=True) as session:
                    while True:
                        await session.execute(_REPORT)
            except psycopg.Error:
                await asyncio.sleep(0.5)

    async def saturate_primary(self) -> list[asyncio.Task[None]]:
        """Start the sessions of an expensive report, and return them once the proxy throttles it."""
        shop = self._shop
        primary = await self._shop.primary()
        # With two CPUs, the same number of sessions saturates the server on any machine.
        if postmaster := find_postmaster(shop.cluster.layout.data_dir(primary)):
            for pid in (postmaster.pid, *find_descendants(postmaster.pid)):
                pin_process(pid, sorted(os.sched_getaffinity(0))[:2])
        self._announce(f"A report with a bad join runs in {_REPORT_SESSIONS} sessions on the primary, {primary}.")
        started_s = time.monotonic()
        sessions = [self._trial.start(self._repeat_report()) for _ in range(_REPORT_SESSIONS)]

        async def is_throttled() -> bool:
            await asyncio.sleep(0.25)
            return any(e.kind == "throttle.started" and "md5" in str(e.detail) for e in await shop.cluster.events())

        await wait_for(is_throttled, "the report to saturate the primary", 30)
        self._explain(f"It saturates the primary. After {time.monotonic() - started_s:.1f} s, the proxy throttles it.")
        await asyncio.sleep(_PHASE_S)
        self._summarize()
        return sessions

    async def fail_primary(self) -> None:
        shop = self._shop
        trial = self._trial
        failed = await shop.freeze_primary()
        frozen_s = time.monotonic()
        self._announce(f"{failed} hangs (SIGSTOP), with checkouts in progress.")
        await asyncio.sleep(_HANG_S)
        trial.confirm(not self._responses.ok.between(frozen_s, frozen_s + _HANG_S / 3), "the hang stalled checkout")
        with contextlib.suppress(HostEnvironmentError):  # its agent may have killed it already
            await shop.cluster.kill_postgres(failed)
        self._announce(f"{failed} crashes (SIGKILL).")
        promoted = await shop.primary(other_than=failed)

        async def has_resumed() -> bool:
            return bool(self._responses.ok.between(frozen_s))

        await wait_for(has_resumed, "checkout to resume")
        stall_s = min(reply.ended_s for reply in self._responses.ok.between(frozen_s)) - frozen_s
        trial.note("checkout stall", stall_s, "s")
        self._explain(f"{promoted} is promoted. Checkout resumes {stall_s:.1f} s after the hang began.")
        await asyncio.sleep(_PHASE_S)
        counters = await shop.counters()
        repeated = counters["checkout_attempts"] - counters["checkout_calls"]
        self._explain(f"The shop ran {repeated:.0f} transactions again, each under its idempotency key.")
        self._summarize()

    async def sell_out(self) -> None:
        self._announce("The operator stops the report, and the former primary rejoins as a standby.")
        await self._shop.wait_until_healthy()

        async def is_sold_out() -> bool:
            return len(self._responses.where(lambda reply: reply.status == 409)) >= 5

        await asyncio.gather(wait_for(is_sold_out, "the offer to sell out"), asyncio.sleep(_PHASE_S))
        self._summarize()

    async def reconcile(self) -> None:
        shop = self._shop
        trial = self._trial
        self._closing.set()
        purchases = Replies(itertools.chain(*await asyncio.gather(*self._purchases)))
        await asyncio.gather(*self._loads)
        self._announce("The shop closes, and its orders are reconciled with the ledgers of both payment providers.")
        ledgers = await reconcile(shop.dsn, [shop.url(name) for name in PROVIDERS], wait_s=60)
        query = "SELECT sum(quantity)::int FROM order_items WHERE product_id = %s"
        ((sold,),) = await shop.query(query, (_SALE_PRODUCT,))
        too_late = len(purchases.where(lambda reply: reply.status == 409))
        self._explain(f"{len(trial.acknowledged)} orders were acknowledged, and {len(ledgers.paid)} were charged once.")
        self._explain(f"{sold} of {_SALE_UNITS} units of the offer were sold; {too_late} customers found it sold out.")
        self._report("")
        unsettled = ledgers.pending + ledgers.double_charged + ledgers.orphaned + ledgers.mismatched
        trial.note("orders acknowledged", len(trial.acknowledged))
        trial.require("units of the offer sold", sold, at_least=_SALE_UNITS, at_most=_SALE_UNITS)
        trial.require("orders that differ from the ledgers", len(unsettled))
        # A machine that is too slow for the peak makes the shop refuse customers, as it should.
        trial.target("customers who gave up", len(purchases.where(lambda r: r.status not in (202, 409))), at_most=0)
        trial.require("checkouts answered with 500", len(self._responses.where(lambda reply: reply.status == 500)))


async def run_demo(shop: Deployment, report: Callable[[str], None], seed: int) -> TrialResult:
    """Play the incident, and return its measurements, which include the invariants of every trial."""
    report("starting nginx, two web processes, Valkey, a worker and two payment providers")
    await shop.reset(("nginx1", *APPS, "valkey", *PROVIDERS, "worker1"))
    async with Trial(shop, seed=seed) as trial:
        await trial.set_stock(_SALE_PRODUCT, _SALE_UNITS)
        incident = _Incident(trial, report)
        await incident.raise_traffic()
        sessions = await incident.saturate_primary()
        await incident.fail_primary()
        for session in sessions:
            session.cancel()
        await incident.sell_out()
        await incident.reconcile()
    return trial.result
