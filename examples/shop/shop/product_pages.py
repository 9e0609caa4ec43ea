"""The routes of a product: JSON for programs, a page that nginx caches, and an update for the shop's staff."""

import html
import re
from typing import Any

from pydantic import BaseModel, Field, ValidationError
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.routing import Route

from shop.catalogue import MAX_ID
from shop.context import background_db, counters
from shop.models import Product
from shop.product_cache import invalidate_product
from shop.product_filter import find_product
from shop.settings import enabled

PAGE_MAX_AGE_S = 2


class Listing(BaseModel):
    """The body of a request that creates or changes a product. Stock is added separately."""

    name: str = Field(pattern=r"^[^\x00]{1,200}$")
    price_cents: int = Field(ge=0, le=10**9)


def parse_id(request: Request) -> int:
    """Return the product id in the path, or raise HTTP 404 if no product can have it."""
    text = request.path_params["id"]
    if not re.fullmatch(r"[1-9][0-9]{0,18}", text) or int(text) > MAX_ID:
        raise HTTPException(404, "unknown_product")
    return int(text)


async def _require_product(request: Request) -> dict[str, Any]:
    if (product := await find_product(parse_id(request))) is None:
        raise HTTPException(404, "unknown_product")
    return product


async def show_product(request: Request) -> Response:
    return JSONResponse(await _require_product(request))


async def show_page(request: Request) -> Response:
    """Return a page that is the same for all customers, so that a shared cache may keep it."""
    counters["page_requests"] += 1
    product = await _require_product(request)
    name = html.escape(product["name"])
    price = product["price_cents"] / 100
    lifetime = f"public, max-age={PAGE_MAX_AGE_S}" + (", stale-while-revalidate=30" if enabled("stale_pages") else "")
    page = f"<!doctype html><title>{name}</title><h1>{name}</h1><p>{price:.2f}</p>"
    return HTMLResponse(page, headers={"Cache-Control": lifetime})


@background_db.transaction(deadline=5)
async def save_product(session: AsyncSession, product_id: int, listing: Listing) -> None:
    new = insert(Product).values(id=product_id, stock=0, **listing.model_dump())
    changes = {**listing.model_dump(), "version": Product.version + 1}
    await session.execute(new.on_conflict_do_update(index_elements=[Product.id], set_=changes))


async def put_product(request: Request) -> Response:
    product_id = parse_id(request)
    try:
        listing = Listing.model_validate_json(await request.body())
    except ValidationError:
        raise HTTPException(400, "invalid_listing") from None
    await save_product(product_id, listing, scope="staff", step="product")
    await invalidate_product(product_id)
    return Response(status_code=204)


routes = [
    Route("/products/{id}", show_product),
    Route("/pages/products/{id}", show_page),
    Route("/internal/products/{id}", put_product, methods=["PUT"]),
]
