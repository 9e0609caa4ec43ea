"""The definition of a drill, and the interface through which it runs one trial."""

import asyncio
import collections
import math
import random
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, Final

from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.results.measurement import Kind, Measurement
from shop.models import INITIAL_STOCK, PRODUCTS
from shop_drills.deployment import APPS, PROVIDERS, Deployment
from shop_drills.load import Replies, Reply, generate, percentile, send
from shop_drills.results import TRIALS, TrialResult

_MAX_MEDIAN_DELAY_MS: Final = 50
"""A generator that cannot keep its rate falls further and further behind; a busy machine delays only some requests."""


@dataclass(frozen=True, slots=True)
class ShopDrill:
    """A drill of one scenario. ``run`` performs one trial; in a control trial, the shop's ``switches`` are off."""

    name: str
    scenario: str
    title: str
    fault: str
    proves: str
    switches: tuple[str, ...]
    components: tuple[str, ...]
    """The processes that run when a trial begins, besides the cluster and its proxies; see `Deployment`."""
    run: Callable[[Trial], Coroutine[Any, Any, None]]
    needs_kafka: bool = False


class Trial:
    """One run of a drill on a shop that has just been reset. Use it as an asynchronous context manager.

    On exit, it cancels the tasks of `start` and checks the invariants.
    """

    def __init__(self, shop: Deployment, name: str = "on-10", seed: int = 1) -> None:
        self.shop = shop
        self.protected, self.factor = TRIALS[name]
        self.random = random.Random(seed)
        self.result = TrialResult(name)
        self.acknowledged: set[str] = set()
        """The IDs of the orders that the shop has accepted. `checkout` adds to it."""
        self.supplied: dict[int, int] = collections.defaultdict(lambda: INITIAL_STOCK)
        """The units ever put in stock, by product. A drill that restocks a product adds to it."""
        self._tasks: list[asyncio.Task[Any]] = []
        self._delays_ms: list[float] = []
        self._requests = 0

    def scale(self, count: int) -> int:
        """Return ``count`` in a tenfold trial, and a tenth of it in a normal one."""
        return max(count * self.factor // 10, 1)

    def require(
        self, name: str, value: float, unit: str = "", *, at_most: float | None = None, at_least: float | None = None
    ) -> None:
        """Record a requirement, which fails the drill if a protected trial misses it. The default limit is 0."""
        self._record(name, "requirement", value, unit, 0 if at_most is None and at_least is None else at_most, at_least)

    def target(
        self, name: str, value: float, unit: str = "", *, at_most: float | None = None, at_least: float | None = None
    ) -> None:
        """Record a rate or a latency. A miss is reported, but does not fail the drill."""
        self._record(name, "target", value, unit, at_most, at_least)

    def require_answers(self, name: str, failed: Replies) -> None:
        """Record requests that should have succeeded.

        The shop refuses a request that has waited too long for a connection. That depends on the machine's speed, so
        it misses a target. Any other failure fails the drill.
        """
        refused = failed.where(lambda reply: reply.outcome == "503 overloaded" and "Retry-After" in reply.headers)
        self.require(f"{name}, except refusals for overload", len(failed) - len(refused))
        self.target(name, len(failed), at_most=0)

    def note(self, name: str, value: float, unit: str = "") -> None:
        """Record a value that has no criterion."""
        self._record(name, "note", value, unit)

    def _record(self, name: str, kind: Kind, value: float, unit: str = "", *limits: float | None) -> None:
        finite = float(value) if math.isfinite(value) else None
        self.result.measurements.append(Measurement(name, kind, finite, unit, *limits))

    def confirm(self, condition: object, expectation: str) -> None:
        """Raise `FaultInjectionError` unless the fault took effect, for example ``"the primary changed"``."""
        if not condition:
            raise FaultInjectionError(f"could not confirm that {expectation}")

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in the background, at most until the end of the trial."""
        self._tasks.append(task := asyncio.create_task(work))
        return task

    def load(
        self,
        request: Callable[[int], Awaitable[Reply]],
        rate: float,
        duration_s: float,
        *,
        until: asyncio.Event | None = None,
    ) -> asyncio.Task[Replies]:
        """Start calling ``request`` with 0, 1, ... at ``rate`` per second. Await the task for the replies."""
        return self.start(generate(request, rate, duration_s, self._delays_ms, until))

    async def request(
        self, method: str, path: str, *, via: str | None = None, timeout_s: float = 10, **options: Any
    ) -> Reply:
        """Send a request to the component ``via``: by default nginx1 if the drill has it, else each app in turn.

        ``options`` are those of `aiohttp.ClientSession.request`. Cookies are not kept.
        """
        if via is None:
            components = self.shop.components
            entries = ["nginx1"] if "nginx1" in components else [app for app in APPS if app in components]
            self._requests += 1
            via = entries[self._requests % len(entries)]
        reply = await send(self.shop.http, method, self.shop.url(via) + path, timeout_s, **options)
        self.result.responses[reply.outcome] = self.result.responses.get(reply.outcome, 0) + 1
        return reply

    async def get(self, path: str, **options: Any) -> Reply:
        return await self.request("GET", path, **options)

    async def checkout(
        self,
        items: Mapping[int, int] | None = None,
        *,
        key: str | None = None,
        customer: str | None = None,
        headers: Mapping[str, str] | None = None,
        **options: Any,
    ) -> Reply:
        """Send one order for ``items`` (quantities by product), and remember it if the shop accepts it.

        The defaults are one unit of a random product, a new key, and a customer derived from the key.
        """
        key = key or uuid.uuid4().hex
        items = items or {self.random.randint(1, PRODUCTS): 1}
        reply = await self.request(
            "POST",
            "/checkout",
            json={"items": [{"product_id": product, "quantity": quantity} for product, quantity in items.items()]},
            headers={"Idempotency-Key": key, "X-Customer": customer or f"customer-{key}", **(headers or {})},
            **options,
        )
        if reply.ok and "status_url" not in reply.json():  # a queued order has no ID yet
            self.acknowledged.add(str(reply.json()["order_id"]))
        return reply

    async def set_stock(self, product: int, units: int) -> None:
        """Set the stock of a product that has not been ordered yet."""
        await self.shop.query("UPDATE products SET stock = %s WHERE id = %s", (units, product))
        self.supplied[product] = units

    async def __aenter__(self) -> Trial:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        outcomes = await asyncio.gather(*self._tasks, return_exceptions=True)
        if kind is not None:
            return
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome
        await self.check_invariants()
        if self._delays_ms:
            self.result.generator_delay_p99_ms = round(percentile(self._delays_ms, 99), 1)
            if (median_ms := percentile(self._delays_ms, 50)) > _MAX_MEDIAN_DELAY_MS:
                self.result.error = (
                    f"the load generator was the bottleneck: it sent half of the requests {median_ms:.0f} ms late "
                    "or more; run the drill on an idle machine"
                )

    async def check_invariants(self) -> None:
        orders = await self.shop.query("SELECT id::text, customer, request_key FROM orders")
        # Two orders for one request count as one purchase.
        purchases = {order: (customer, key or order) for order, customer, key in orders}
        charges = collections.Counter(purchases.get(order, order) for order in await self._list_charged_orders())
        products = await self.shop.query(
            "SELECT id, stock, coalesce(sum(quantity), 0)::bigint FROM products "
            "LEFT JOIN order_items ON product_id = id GROUP BY id"
        )
        # A unit that was sold but is still in stock will be sold again.
        oversold = sum(max(sold + max(stock, 0) - self.supplied[product], 0) for product, stock, sold in products)
        self.result.acknowledged = len(self.acknowledged)
        self.result.lost = len(self.acknowledged - purchases.keys())
        self._record("acknowledged orders lost", "invariant", self.result.lost, "", 0)
        self._record("double charges", "invariant", charges.total() - len(charges), "", 0)
        self._record("units oversold", "invariant", oversold, "", 0)

    async def _list_charged_orders(self) -> list[str]:
        providers = [name for name in PROVIDERS if self.shop.log_file(name).exists()]
        await self.shop.start(*providers)
        orders = []
        for name in providers:
            self.shop.thaw(name)
            reply = await send(self.shop.http, "GET", f"{self.shop.url(name)}/ledger", 30)
            self.confirm(reply.ok, f"{name} returns its ledger")
            orders += [entry["order_id"] for entry in reply.json() if entry["status"] == "charged"]
        return orders
