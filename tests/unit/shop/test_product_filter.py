"""The product filter never denies a product that existed when the request arrived."""

import asyncio
from typing import Any

import pytest
from starlette.exceptions import HTTPException
from starlette.requests import Request

from shop import product_filter
from shop.product_pages import parse_id


class Products:
    """The query for new IDs, which takes its snapshot at once and returns when `proceed` is set."""

    def __init__(self) -> None:
        self.ids = [1]
        self.queries = 0
        self.failing = False
        self.started, self.proceed = asyncio.Event(), asyncio.Event()

    async def __call__(self, cursor: dict[str, Any], after: str) -> tuple[list[int], dict[str, Any]]:
        self.queries += 1
        snapshot = list(self.ids)
        self.started.set()
        await self.proceed.wait()
        if self.failing:
            raise ConnectionError
        return snapshot, cursor


@pytest.fixture
def products(monkeypatch: pytest.MonkeyPatch) -> Products:
    monkeypatch.setattr(product_filter, "read_new_ids", query := Products())
    monkeypatch.setattr(product_filter, "UPDATE_INTERVAL_S", 0)
    return query


async def test_requests_that_arrive_during_an_update_share_the_next_one(products: Products) -> None:
    known = product_filter.ProductFilter()
    first = asyncio.create_task(known.update())
    await products.started.wait()
    products.ids.append(2)
    cancelled, *others = (asyncio.create_task(known.update()) for _ in range(50))
    await asyncio.sleep(0)
    cancelled.cancel()
    products.proceed.set()
    await asyncio.gather(first, *others)
    assert (2 in known, 3 in known, products.queries) == (True, False, 2)


async def test_failed_update_raises_and_the_next_one_succeeds(products: Products) -> None:
    known = product_filter.ProductFilter()
    products.proceed.set()
    products.failing = True
    with pytest.raises(ConnectionError):
        await known.update()
    assert 3 in known, "a filter that has not been loaded excludes nothing"
    products.failing = False
    await known.update()
    assert 3 not in known


@pytest.mark.parametrize("text", ["0", "-1", "01", "1.0", "\u0661", str(2**63), "9" * 5000], ids=lambda text: text[:20])
def test_impossible_id_is_answered_with_404(text: str) -> None:
    with pytest.raises(HTTPException, match="404"):
        parse_id(Request({"type": "http", "path_params": {"id": text}}))
