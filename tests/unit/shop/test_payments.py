"""Payments, reconciliation and recommendations, against the stand-in providers."""

import asyncio
import dataclasses
import itertools
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import stamina
from aiohttp.test_utils import TestServer as Server
from purgatory import AsyncCircuitBreakerFactory

from shop import payments, providers, recommendations
from shop.context import http
from shop.reconciliation import OrderPayment, Reconciliation, compare
from shop.settings import settings


@pytest.fixture
async def urls(tmp_path: Path) -> AsyncIterator[list[str]]:
    http.cache_clear()
    first, second = (Server(providers.create_app(tmp_path / name)) for name in "ab")
    async with first, second, http():
        with stamina.set_testing(True):
            yield [f"http://127.0.0.1:{server.port}" for server in (first, second)]
    http.cache_clear()


async def call(url: str, method: str = "GET", **options: Any) -> Any:
    async with http().request(method, url, raise_for_status=True, **options) as response:
        return await response.json()


async def set_fault(url: str, fault: str) -> None:
    await call(f"{url}/admin", "PUT", json={"fault": fault, "delay_s": 600})


async def list_chargers(urls: list[str], order_id: str) -> list[str]:
    ledgers = {url: await call(f"{url}/ledger") for url in urls}
    return [url for url in urls for e in ledgers[url] if (e["order_id"], e["status"]) == (order_id, "charged")]


async def test_repeated_and_concurrent_runs_charge_once_whatever_the_providers_did_before(
    urls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(payments, "TIMEOUT", aiohttp.ClientTimeout())
    states = list(itertools.product(("none", "refuse", "down"), repeat=2))
    for number, history in enumerate(itertools.product(states, (("none", "none"), ("refuse", "none")))):
        answers: set[object] = set()
        for faults in history:
            await asyncio.gather(*map(set_fault, urls, faults, strict=False))
            runs = [payments.charge_once(str(number), 100, urls) for _ in range(2)]
            results = await asyncio.gather(*runs, return_exceptions=True)
            answers |= {result for result in results if not isinstance(result, aiohttp.ClientError)}
        (answer,) = answers
        assert await list_chargers(urls, str(number)) == ([answer] if answer else []), history


async def test_timeout_is_settled_by_lookup_and_never_causes_fallback(
    urls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    charge = payments.charge

    async def time_out(provider: str, order_id: str, *arguments: Any) -> bool:
        if order_id == "charged":
            await charge(provider, order_id, *arguments)
        raise TimeoutError

    monkeypatch.setattr(payments, "TIMEOUT", aiohttp.ClientTimeout())
    monkeypatch.setattr(payments, "charge", time_out)
    assert await payments.charge_once("charged", 100, urls) == urls[0]
    with pytest.raises(aiohttp.ClientResponseError, match="404"):
        await payments.charge_once("unknown", 100, urls)
    assert (await call(f"{urls[1]}/admin"))["calls"] == 0


async def test_payment_is_not_sent_after_providers_may_have_forgotten_its_key(urls: list[str]) -> None:
    await payments.collect_payment("late", 100, urls, expires_at=0)
    assert await list_chargers(urls, "late") == []


async def test_provider_keeps_ledger_across_restart_and_rejects_reused_key(urls: list[str], tmp_path: Path) -> None:
    await payments.charge(urls[0], "order", 100, aiohttp.ClientTimeout())
    async with Server(providers.create_app(tmp_path / "a")) as restarted:
        with pytest.raises(aiohttp.ClientResponseError, match="422"):
            await payments.charge(f"http://127.0.0.1:{restarted.port}", "order", 200, aiohttp.ClientTimeout())


@pytest.mark.parametrize(
    ("order", "charged_by", "expected"),
    [
        (OrderPayment(100, "paid", "b"), "b", "paid"),
        (OrderPayment(100, "declined", None), "", "declined"),
        (OrderPayment(100, "pending", None), "a", "pending"),
        (OrderPayment(100, "pending", None), "ab", "double_charged"),
        (OrderPayment(100, "overdue", None), "", "overdue"),
        (None, "a", "orphaned"),
        (OrderPayment(100, "paid", "a"), "", "mismatched"),
        (OrderPayment(100, "paid", "a"), "b", "mismatched"),
        (OrderPayment(99, "paid", "a"), "a", "mismatched"),
        (OrderPayment(100, "declined", None), "a", "mismatched"),
        (OrderPayment(100, None, None), "", "mismatched"),
    ],
)
def test_reconciliation_classifies_order(order: OrderPayment | None, charged_by: str, expected: str) -> None:
    ledgers = {
        name: [{"order_id": "1", "amount_cents": 100, "status": "charged" if name in charged_by else "refused"}]
        for name in "ab"
    }
    result = compare({"1": order} if order else {}, ledgers)
    assert result == Reconciliation(**{expected: ["1"]})
    assert result.matches == (expected in ("paid", "declined"))


async def test_recommendations_are_limited_then_skipped_and_resume_after_service_recovers(
    urls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def recommend() -> list[int]:
        async with recommendations.related_products(1) as related:
            pass
        return related

    breakers = AsyncCircuitBreakerFactory(default_threshold=recommendations.MAX_CALLS, default_ttl=600)
    monkeypatch.setattr(recommendations, "breakers", breakers)
    monkeypatch.setattr(recommendations, "settings", dataclasses.replace(settings, recommendations_url=urls[0]))
    monkeypatch.setattr(recommendations, "BUDGET_S", 600)
    monkeypatch.setattr(recommendations, "TIMEOUT_S", 600)
    await set_fault(urls[0], "down")
    for _ in range(2):
        assert await asyncio.gather(*(recommend() for _ in range(20))) == [[]] * 20
        assert (await call(f"{urls[0]}/admin"))["calls"] == recommendations.MAX_CALLS
    await set_fault(urls[0], "none")
    (await breakers.get_breaker("recommendations")).context.ttl = -1
    assert await recommend() == [1, 2, 3]
