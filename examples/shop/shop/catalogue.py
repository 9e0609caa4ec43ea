"""Browsing: reads that use their own pool, and that a standby can answer."""

from typing import Any

from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from holdfast_client import STALE_OK
from shop.context import browsing_db, counters
from shop.models import Product

MAX_ID = 2**63 - 1
PAGE_SIZE = 10


@browsing_db.query()
async def load_product(session: AsyncSession, product_id: int) -> dict[str, Any] | None:
    """Read a product from the database, or return None if there is none."""
    counters["product_loads"] += 1
    columns = select(Product.id, Product.name, Product.description, Product.price_cents, Product.stock)
    row = (await session.execute(columns.where(Product.id == product_id))).mappings().first()
    return dict(row) if row else None


@browsing_db.query()
async def load_listing(session: AsyncSession, first_id: int) -> list[dict[str, Any]]:
    columns = select(Product.id, Product.name, Product.price_cents, Product.stock)
    rows = await session.execute(columns.where(Product.id >= first_id).order_by(Product.id).limit(PAGE_SIZE))
    return [dict(row) for row in rows.mappings()]


async def show_listing(request: Request) -> Response:
    """List the products from an id onward. The listing is not cached, because it shows the current stock."""
    return JSONResponse(await load_listing(min(request.path_params["first_id"], MAX_ID), after=STALE_OK))


routes = [Route("/listing/{first_id:int}", show_listing)]
