"""A minimal drill."""

from __future__ import annotations

import asyncio

from shop_drills.trial import ShopDrill, Trial


async def _run(trial: Trial) -> None:
    orders = trial.load(lambda _: trial.checkout(), rate=3 * trial.factor, duration_s=4)
    await asyncio.sleep(1)
    failed = await trial.shop.kill_primary()
    await trial.shop.primary(other_than=failed)
    await trial.shop.kill("proxy1")
    replies = await orders
    trial.require("failed checkouts", len(replies.failed))
    trial.target("checkout p99", replies.latency_ms(99), "ms", at_most=3000)
    trial.note("checkouts", len(replies))


DRILLS = (
    ShopDrill(
        name="shop-example",
        scenario="A5",
        title="Checkout continues through a failover",
        fault="SIGKILL of the primary, then of a proxy",
        proves="No checkout fails.",
        switches=("multiple_proxies", "retries"),
        components=("app1", "app2", "nginx1", "valkey", "provider1", "provider2", "worker1"),
        run=_run,
    ),
)
