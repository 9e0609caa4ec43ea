"""Stock changes that compete with checkouts: deliveries lock in a fixed order, and corrections check a version."""

from typing import Annotated, Any

from pydantic import BaseModel, Field, ValidationError
from sqlalchemy import select, update
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from holdfast_client import PRIMARY
from shop.catalogue import MAX_ID
from shop.checkout import Cart
from shop.context import checkout_db  # Checkouts wait for the locks taken here, so this work needs their priority.
from shop.models import Product
from shop.settings import enabled


class Correction(BaseModel):
    """A new stock level, and the version of the product from which it was calculated."""

    stock: Annotated[int, Field(ge=0, le=10**9)]
    version: int


@checkout_db.transaction()
async def add_delivery(session: AsyncSession, items: list[tuple[int, int]]) -> None:
    """Add units to the stock of several products, which are locked in the same order as in a checkout."""
    for product_id, quantity in sorted(items) if enabled("ordered_locks") else items:
        found = await session.scalar(
            update(Product)
            .where(Product.id == product_id)
            .values(stock=Product.stock + quantity, version=Product.version + 1)
            .returning(Product.id)
            .execution_options(synchronize_session=False)
        )
        if found is None:
            raise HTTPException(404, "unknown_product")


@checkout_db.transaction()
async def correct_stock(session: AsyncSession, product_id: int, correction: Correction) -> None:
    """Set the stock of a product, or raise HTTP 409 if it has changed since the operator read it."""
    product = await session.get(Product, product_id)
    if product is None:
        raise HTTPException(404, "unknown_product")
    if enabled("version_check") and product.version != correction.version:
        raise HTTPException(409, "version_conflict")
    # SQLAlchemy adds `WHERE version = ...`. If that matches no row, the transaction runs again and finds the conflict.
    product.stock = correction.stock


@checkout_db.query()
async def read_stock(session: AsyncSession, product_id: int) -> dict[str, Any]:
    row = (await session.execute(select(Product.stock, Product.version).where(Product.id == product_id))).first()
    if row is None:
        raise HTTPException(404, "unknown_product")
    return row._asdict()


async def _parse[Body: BaseModel](request: Request, model: type[Body]) -> Body:
    try:
        return model.model_validate_json(await request.body())
    except ValidationError:
        raise HTTPException(400, "invalid_body") from None


async def receive_delivery(request: Request) -> Response:
    delivery = await _parse(request, Cart)
    await add_delivery([(item.product_id, item.quantity) for item in delivery.items], scope="staff", step="delivery")
    return Response(status_code=204)


async def handle_stock(request: Request) -> Response:
    if (product_id := request.path_params["id"]) > MAX_ID:
        raise HTTPException(404, "unknown_product")
    if request.method != "PUT":
        return JSONResponse(await read_stock(product_id, after=PRIMARY))  # An old version would only cause a conflict.
    await correct_stock(product_id, await _parse(request, Correction), scope="staff", step="correction")
    return Response(status_code=204)


routes = [
    Route("/internal/deliveries", receive_delivery, methods=["POST"]),
    Route("/internal/stock/{id:int}", handle_stock, methods=["GET", "PUT"]),
]
