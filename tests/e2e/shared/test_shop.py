"""The example shop takes orders across a failover, and rejects bad requests without changing anything."""

import asyncio
import os
from collections.abc import AsyncIterator

import aiohttp
import pytest

from holdfast_client.http import MAX_BODY_BYTES
from holdfast_lab.sandbox.cluster import LocalCluster
from shop import schema
from shop.reconciliation import reconcile
from shop_drills.customers import buy
from shop_drills.deployment import PROVIDERS, Deployment, wait_for
from shop_drills.load import Replies
from shop_drills.spawner import open_spawner
from shop_drills.trial import Trial
from tests.support.e2e.fixtures import TIMEOUT_S, connect, read_cluster_state
from tests.support.e2e.scenarios import force_failover
from tests.support.installations import oldest_and_newest, version_id
from tests.support.project_files import ROOT

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", oldest_and_newest()[-1:], indirect=True, ids=version_id, scope="module"),
]
CONTENTS = """
SELECT (SELECT count(*) FROM orders), (SELECT count(*) FROM payments), (SELECT sum(stock) FROM products)
"""


@pytest.fixture
async def shop(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Deployment]:
    """Yield a web process and the payment providers, which use the cluster's own proxy and need no nginx or Valkey."""
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}/client/src{os.pathsep}{ROOT}/examples/shop", prepend=os.pathsep)
    async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as http, open_spawner() as spawner:
        shop = Deployment(cluster, spawner, http)
        shop.components = ("app1", *PROVIDERS)
        shop.directory.mkdir()
        await schema.create(cluster.write_dsn)
        await shop.start(*shop.components)
        yield shop


async def check_rejections(trial: Trial) -> None:
    first = await trial.checkout({2: 1}, key="first", customer="ada", timeout_s=TIMEOUT_S)
    assert first.status == 202
    before = await trial.shop.query(CONTENTS)

    async def send(key: str, quantity: int = 1, padding: int = 0, cookie: str = "") -> tuple[int, object]:
        body = {"items": [{"product_id": 2, "quantity": quantity}], **({"note": " " * padding} if padding else {})}
        headers = {"Idempotency-Key": key, "X-Customer": "ada", "Cookie": cookie}
        reply = await trial.request("POST", "/checkout", json=body, headers=headers, timeout_s=TIMEOUT_S)
        return reply.status, reply.json().get("code", reply.json())

    assert await send("first") == await send('"first"') == (202, first.json())
    assert await send("first", quantity=2) == await send("first", padding=1) == (422, "idempotency_key_reused")
    assert await send("second", cookie=f"holdfast_position=1:0/0.{'0' * 32}") == (400, "invalid_position_cookie")
    assert await send("third", padding=MAX_BODY_BYTES) == (413, "body_too_large")
    assert await trial.shop.query(CONTENTS) == before


async def test_interrupted_checkouts_sell_the_stock_once_and_are_charged_once(shop: Deployment) -> None:
    async def are_all_waiting() -> bool:
        return len(await shop.query("SELECT 1 FROM pg_locks WHERE NOT granted")) >= 6

    async with Trial(shop) as trial:
        await check_rejections(trial)
        await trial.set_stock(1, 4)
        cart, key = {"items": [{"product_id": 1, "quantity": 3}] * 2}, {"Idempotency-Key": "two-lines"}
        assert (await trial.request("POST", "/checkout", json=cart, headers=key, timeout_s=TIMEOUT_S)).status == 409
        responses = Replies()
        async with await connect(await shop.cluster.reader_dsn(await shop.primary())) as blocker:
            await blocker.execute("BEGIN; SELECT FROM products WHERE id = 1 FOR UPDATE")
            purchases = [trial.start(buy(trial, {1: 1}, responses)) for _ in range(6)]
            await wait_for(are_all_waiting, "the checkouts to wait in their transactions")
            await force_failover(shop.cluster, await read_cluster_state(shop.cluster))
            await blocker.close()
        assert sorted(reply.status for reply in await asyncio.gather(*purchases)) == [202] * 4 + [409] * 2
        assert {reply.status for reply in responses} <= {202, 409, 503}
        await shop.start("worker1")
        ledgers = await reconcile(shop.cluster.write_dsn, [shop.url(name) for name in PROVIDERS], TIMEOUT_S)
        assert ledgers.matches
        assert set(ledgers.paid) == trial.acknowledged
        await shop.query("UPDATE payments SET status = 'pending'")
        await shop.query("UPDATE orders SET created_at = now() - interval '2 hours' WHERE customer = 'ada'")
        ledgers = await reconcile(shop.cluster.write_dsn, [shop.url(name) for name in PROVIDERS])
        assert (len(ledgers.overdue), len(ledgers.pending)) == (1, 4)
    assert not trial.result.missed("invariant")
