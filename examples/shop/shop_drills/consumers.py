"""Drills of the consumers of the topic of orders."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

from shop.consumer import PARTITIONS
from shop.models import PRODUCTS
from shop.sales import MAX_LAG_S
from shop_drills.kafka.pipeline import Pipeline, open_pipeline
from shop_drills.trial import ShopDrill, Trial

_ORDERS_PER_S: Final = 2.5
_LOAD_S: Final = 40
_FINAL_S: Final = 10
"""The end of the load, in which the lag must have recovered."""
_SLOW_UPDATES: Final = """
    CREATE OR REPLACE FUNCTION delay_update() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_sleep(0.08); RETURN NEW; END';
    CREATE TRIGGER delay_update BEFORE INSERT ON customer_sales FOR EACH ROW EXECUTE FUNCTION delay_update()"""
"""One consumer then applies at most 12 events a second."""


@contextlib.asynccontextmanager
async def _open_slow_pipeline(trial: Trial, consumers: int) -> AsyncIterator[Pipeline]:
    """Yield a pipeline whose read model is slow to update. Afterwards, require that model to become correct."""
    shop = trial.shop
    async with open_pipeline(shop, shop.cluster) as pipeline:
        await shop.restart("app1")  # it publishes from now on
        await pipeline.start_consumers(consumers)
        await asyncio.gather(*(trial.checkout() for _ in range(4 * PARTITIONS)))
        trial.confirm(await pipeline.count_wrong_customers() == 0, "the consumers work")
        await shop.query(_SLOW_UPDATES)
        try:
            yield pipeline
        finally:
            await shop.query("DROP FUNCTION delay_update CASCADE")
        trial.require("customers with a wrong read model afterwards", await pipeline.count_wrong_customers())


async def _measure_lag(trial: Trial, pipeline: Pipeline, choose_product: Callable[[], int]) -> None:
    """Place orders, and act as the monitoring system and the autoscaler."""
    clock = asyncio.get_running_loop().time
    final_s = clock() + _LOAD_S - _FINAL_S
    orders = trial.load(lambda _: trial.checkout({choose_product(): 1}), _ORDERS_PER_S * trial.factor, _LOAD_S)
    peak_s = 0.0
    final = []
    while not orders.done():
        if (reply := await trial.get("/internal/sales-lag")).ok:
            report = reply.json()
            peak_s = max(peak_s, *report["lag_s"].values())
            await pipeline.start_consumers(report["consumers_needed"])
            if clock() >= final_s:
                final.append(report)
        await asyncio.wait([orders], timeout=1)
    trial.confirm(final, "the shop reports the lag")
    lag_s = max(seconds for report in final for seconds in report["lag_s"].values())
    trial.require(f"longest lag in the last {_FINAL_S} s of the load", lag_s, "s", at_most=2 * MAX_LAG_S)
    trial.note("longest lag", peak_s, "s")
    trial.note("partitions that are late at the end", sum(lag > MAX_LAG_S for lag in final[-1]["lag_s"].values()))
    trial.note("consumers at the end", sum(name.startswith("consumer") for name in trial.shop.running))
    trial.note("orders", len(orders.result().ok))


async def _run_consumer_lag(trial: Trial) -> None:
    async with _open_slow_pipeline(trial, 1) as pipeline:
        await _measure_lag(trial, pipeline, lambda: trial.random.randint(1, PRODUCTS))


async def _run_hot_partition(trial: Trial) -> None:
    def choose_product() -> int:
        return 1 if trial.random.random() < 0.9 else trial.random.randint(2, PRODUCTS)

    async with _open_slow_pipeline(trial, PARTITIONS) as pipeline:
        await _measure_lag(trial, pipeline, choose_product)


DRILLS = (
    ShopDrill(
        name="shop-consumer-lag",
        scenario="G9",
        title="Consumers of a topic fall behind",
        fault="Each update of the read model takes 80 ms, while one consumer is running",
        proves="The lag is measured in seconds, and recovers with more consumers. No event is applied twice.",
        switches=("consumer_scaling",),
        components=("app1", "valkey"),
        run=_run_consumer_lag,
        needs_kafka=True,
    ),
    ShopDrill(
        name="shop-hot-partition",
        scenario="G9",
        title="One partition receives most messages",
        fault="Nine of ten orders are for one product, while each update of the read model takes 80 ms",
        proves="A key with many values spreads the load, which a consumer for each partition cannot do.",
        switches=("customer_key",),
        components=("app1", "valkey"),
        run=_run_hot_partition,
        needs_kafka=True,
    ),
)
