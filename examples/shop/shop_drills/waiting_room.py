"""The drill of the waiting room."""

import asyncio
import itertools
from collections.abc import Sequence
from typing import Any

from shop_drills.deployment import APPS
from shop_drills.load import Reply
from shop_drills.trial import ShopDrill, Trial

_WINDOW_S = 5
_CONCURRENCY = 12


def peak_rate(samples: Sequence[tuple[float, int]]) -> float:
    """Return the largest increase per second within `_WINDOW_S`, from times and values of a counter that can reset."""
    return max(
        (later - earlier) / _WINDOW_S
        for start_s, earlier in samples
        for end_s, later in samples
        if 0 <= end_s - start_s < _WINDOW_S
    )


class _Customers:
    """The customers of a sale, and the first place that each was given."""

    def __init__(self, trial: Trial) -> None:
        self.trial = trial
        self.places: dict[str, dict[str, Any]] = {}
        self._names = (f"customer-{number}" for number in itertools.count())

    async def draw(self, customer: str) -> Reply:
        return await self.trial.request("POST", "/waiting-room", headers={"X-Customer": customer}, timeout_s=30)

    async def poll(self, customer: str) -> Reply:
        headers = {"X-Customer": customer, "X-Ticket": self.places[customer]["ticket"]}
        return await self.trial.get("/waiting-room", headers=headers)

    async def arrive(self, _: int = 0) -> Reply:
        customer = next(self._names)
        if (reply := await self.draw(customer)).ok:
            self.places[customer] = reply.json()
        return reply

    async def fill(self, waiting: int) -> None:
        """Add customers until ``waiting`` of them have not been admitted."""
        admitted = first = 0
        while not admitted or len(self.places) - (admitted - first + 1) < waiting:
            replies = await asyncio.gather(*(self.arrive() for _ in range(_CONCURRENCY)))
            admitted = max((reply.json()["admitted"] for reply in replies if reply.ok), default=0)
            first = first or min((place["number"] for place in self.places.values()), default=0)

    async def has_kept_place(self, customer: str, first_newcomer: int) -> bool:
        """Return whether the ticket is valid, is ahead of all newcomers, and has not moved back in the queue."""
        before = self.places[customer]
        reply = await self.poll(customer)
        if not reply.ok or before["number"] >= first_newcomer or reply.json()["admitted"] < before["admitted"]:
            return False
        if before["number"] % 10:
            return True
        again = await self.draw(customer)  # This customer has mislaid the ticket.
        return again.ok and bool(again.json()["number"] == before["number"])

    async def check_out(self, customer: str, token: str) -> Reply:
        headers = {"X-Customer": customer, "X-Pass": token, "Idempotency-Key": customer}
        cart = {"items": [{"product_id": 1, "quantity": 1}]}
        if (reply := await self.trial.request("POST", "/sale/checkout", json=cart, headers=headers)).ok:
            self.trial.acknowledged.add(reply.json()["order_id"])
        return reply


async def _run(trial: Trial) -> None:
    from shop.waiting_room import BATCH_INTERVAL_S, BATCH_SIZE

    customers = _Customers(trial)
    set_rate = BATCH_SIZE / BATCH_INTERVAL_S
    async with asyncio.timeout(120):
        await customers.fill(trial.scale(2000))
    waiting = sorted(customers.places, key=lambda customer: customers.places[customer]["number"])
    first = waiting[0]
    last = waiting[-1]
    ended = asyncio.Event()
    polls = trial.load(lambda _: customers.poll(last), 20, 90, until=ended)
    await asyncio.sleep(1)
    admitted_pass = (await customers.poll(first)).json().get("pass", "")
    await trial.shop.kill("valkey")
    await trial.shop.primary(other_than=await trial.shop.kill_primary())
    await trial.shop.start("valkey")
    await trial.load(customers.arrive, 2 * trial.factor, _WINDOW_S)
    ended.set()
    replies = await polls
    newcomers = [place["number"] for place in list(customers.places.values())[len(waiting) :]]
    trial.confirm(newcomers, "customers can join after the failover")
    kept = []
    for start in range(0, len(waiting), _CONCURRENCY):
        batch = waiting[start : start + _CONCURRENCY]
        kept += await asyncio.gather(*(customers.has_kept_place(customer, min(newcomers)) for customer in batch))
    invalid = [
        await customers.check_out(last, token) for token in ("", customers.places[last]["ticket"], admitted_pass)
    ]
    samples = [(reply.ended_s, reply.json()["admitted"]) for reply in replies.ok]
    trial.require("places lost", kept.count(False))
    trial.require("checkouts without a valid pass", sum(reply.status != 403 for reply in invalid))
    trial.require("valid passes rejected", not (await customers.check_out(first, admitted_pass)).ok)
    trial.target("peak admission, relative to the set rate", peak_rate(samples) / set_rate, "×", at_most=1.1)
    trial.target("admission after the faults", peak_rate(samples[-20 * _WINDOW_S :]), "/s", at_least=set_rate / 2)
    trial.target("polls answered", replies.ok_percent, "%", at_least=100)
    trial.note("tickets before the faults", len(waiting))


DRILLS = (
    ShopDrill(
        name="shop-waiting-room",
        scenario="G11",
        title="Waiting customers keep their places",
        fault="SIGKILL of Valkey and of the primary while up to 2,000 customers wait",
        proves="No place is lost, and admission stays within 1.1 times the set rate.",
        switches=("durable_tickets",),
        components=("valkey", *APPS),
        run=_run,
    ),
)
