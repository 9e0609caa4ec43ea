"""Browsing: reads that use their own pool, and that a standby can answer."""

from typing import Any

from sqlalchemy import select
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from shop.context import browsing_db, counters
from shop.models import Product

MAX_ID = 2**63 - 1


async def load_product(product_id: int) -> dict[str, Any] | None:
    """Read a product from the database, or return None if there is none."""
    counters["product_loads"] += 1
    columns = select(Product.id, Product.name, Product.description, Product.price_cents, Product.stock)
    async with browsing_db.read() as session:
        row = (await session.execute(columns.where(Product.id == product_id))).mappings().first()
    return dict(row) if row else None


async def show_product(request: Request) -> Response:
    product_id = request.path_params["id"]
    product = await load_product(product_id) if product_id <= MAX_ID else None
    return JSONResponse(product) if product else JSONResponse({"error": "unknown_product"}, 404)


routes = [Route("/products/{id:int}", show_product)]
