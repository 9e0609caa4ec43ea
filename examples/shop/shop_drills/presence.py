"""The drill of courier presence."""

import asyncio
import math
import time
from collections.abc import Iterable

from redis.asyncio import Redis

from shop_drills.deployment import APPS
from shop_drills.events import create_orders
from shop_drills.load import Reply
from shop_drills.trial import ShopDrill, Trial

_MISSED_BEATS = 3
_REASSIGNMENT_S = 10
_LOAD_S = 5
# A delivery keeps only its latest offer, so a trigger records all of them.
_AUDIT = """
    CREATE TABLE offer_audit (order_id uuid, courier bigint, offered_at timestamptz);
    CREATE FUNCTION audit_offer() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN INSERT INTO offer_audit VALUES (NEW.order_id, NEW.courier, NEW.offered_at); RETURN NULL; END';
    CREATE TRIGGER audit_offer AFTER UPDATE OF offered_at ON deliveries FOR EACH ROW EXECUTE FUNCTION audit_offer()
"""
_DROP_AUDIT = "DROP FUNCTION IF EXISTS audit_offer CASCADE; DROP TABLE IF EXISTS offer_audit"


class _Couriers:
    """Couriers that send heartbeats and accept every offer. Times are those of the system clock."""

    def __init__(self, trial: Trial, count: int) -> None:
        self.trial = trial
        self.count = count
        self.vanished: set[int] = set()
        self.last_beat_s: dict[int, float] = {}
        self.accepted: list[tuple[str, float]] = []

    async def beat(self, number: int) -> Reply:
        if (courier := number % self.count) in self.vanished:
            return Reply(time.monotonic(), time.monotonic())
        reply = await self.trial.request("POST", f"/couriers/{courier}/heartbeat")
        self.last_beat_s[courier] = time.time()
        for order in reply.json()["offers"] if reply.ok else ():
            if (await self.trial.request("PUT", f"/couriers/{courier}/deliveries/{order}")).ok:
                self.accepted.append((order, time.time()))
        return reply

    def measure_reassignments_s(self, offers: Iterable[tuple[str, int, float]]) -> list[float]:
        """Return the time from each offer to a vanished courier until its delivery was accepted."""
        accepted_s = dict(self.accepted)
        return [accepted_s.get(order, math.inf) - at_s for order, courier, at_s in offers if courier in self.vanished]


async def _run(trial: Trial) -> None:
    from shop.presence import HEARTBEAT_INTERVAL_S, ONLINE, SWEEP_LOCK

    couriers = _Couriers(trial, trial.scale(100))
    ended = asyncio.Event()
    orders = await create_orders(trial, 3 * trial.factor * _LOAD_S)
    await trial.shop.query(f"{_DROP_AUDIT}; {_AUDIT}")
    beats = trial.load(couriers.beat, couriers.count / HEARTBEAT_INTERVAL_S, 60, until=ended)
    await asyncio.sleep(1.5 * HEARTBEAT_INTERVAL_S)
    async with Redis.from_url(trial.shop.url("valkey")) as valkey:
        await valkey.set(SWEEP_LOCK, 1)  # A lock that never expires stops the sweeper in every process.
        couriers.vanished = set(trial.random.sample(range(couriers.count), couriers.count * 3 // 10))
        deadline_s = time.monotonic() + _MISSED_BEATS * HEARTBEAT_INTERVAL_S + _REASSIGNMENT_S
        await trial.load(lambda i: trial.request("PUT", f"/orders/{orders[i]}/delivery"), 3 * trial.factor, _LOAD_S)
        while len(dict(couriers.accepted)) < len(orders) and time.monotonic() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        ended.set()
        await beats
        trial.confirm(await valkey.zcard(ONLINE) == couriers.count, "the vanished couriers were not swept")
    offers = await trial.shop.query("SELECT order_id::text, courier, date_part('epoch', offered_at) FROM offer_audit")
    await trial.shop.query(_DROP_AUDIT)
    late = [
        at_s > couriers.last_beat_s[courier] + _MISSED_BEATS * HEARTBEAT_INTERVAL_S
        for _, courier, at_s in offers
        if courier in couriers.vanished
    ]
    trial.require("offers after three missed heartbeats", sum(late))
    trial.require("deliveries without a courier", len(orders) - len(dict(couriers.accepted)))
    trial.require("deliveries accepted twice", len(couriers.accepted) - len(dict(couriers.accepted)))
    trial.confirm(late or trial.factor == 1, "a vanished courier received an offer")
    if late:  # The few offers of a normal trial can all go to other couriers.
        trial.target(
            "longest reassignment", max(couriers.measure_reassignments_s(offers)), "s", at_most=_REASSIGNMENT_S
        )
    trial.note("offers to vanished couriers", len(late))
    trial.note("deliveries", len(orders))


DRILLS = (
    ShopDrill(
        name="shop-presence",
        scenario="G12",
        title="Deliveries are not left with couriers that have vanished",
        fault="30 % of the couriers stop sending heartbeats, and the sweeper stops",
        proves="No courier gets an offer after three missed heartbeats, and open offers are reassigned within 10 s.",
        switches=("presence_filter", "offer_timeout"),
        components=("valkey", *APPS),
        run=_run,
    ),
)
