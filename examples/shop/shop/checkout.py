"""Checkout: one transaction reserves the stock, records the order and queues its payment."""

import uuid
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from pydantic import BaseModel, Field, ValidationError
from sqlalchemy import select, update
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from holdfast_client import current_request
from shop import outbox, payments
from shop.catalogue import MAX_ID
from shop.context import browsing_db, checkout_db
from shop.models import Order, OrderItem, Product
from shop.recommendations import related_products
from shop.settings import enabled

DEADLINE_S = 20
"""Longer than a failover, so that the customer sees a slow response instead of an error."""


class Item(BaseModel):
    """A line of a cart."""

    product_id: int = Field(ge=1, le=MAX_ID)
    quantity: int = Field(ge=1, le=1000)


class Cart(BaseModel):
    """The body of a checkout request."""

    items: list[Item] = Field(min_length=1, max_length=100)


@checkout_db.transaction(deadline=DEADLINE_S, idempotent=not enabled("idempotency_keys"))
async def place_order(session: AsyncSession, customer: str, key: str, items: list[tuple[int, int]]) -> dict[str, Any]:
    """Place an order for pairs of product id and quantity, or raise HTTP 409 if a product is not in stock."""
    order = Order(id=uuid.uuid4(), customer=customer, request_key=key, total_cents=0)
    for product_id, quantity in items:
        # The condition is evaluated under the row lock, so concurrent orders cannot take the same unit.
        price_cents = await session.scalar(
            update(Product)
            .where(Product.id == product_id, Product.stock >= quantity)
            .values(stock=Product.stock - quantity, version=Product.version + 1)
            .returning(Product.price_cents)
            .execution_options(synchronize_session=False)
        )
        if price_cents is None:
            raise HTTPException(409, "out_of_stock")
        order.total_cents += price_cents * quantity
        order.items.append(OrderItem(product_id=product_id, quantity=quantity))
    session.add(order)
    await outbox.publish(session, order)
    await payments.enqueue(session, order)
    return {"order_id": str(order.id), "total_cents": order.total_cents}


def customer_of(request: Request) -> str:
    """Return the customer's id. A real shop takes it from the authenticated session instead of a header."""
    return request.headers.get("x-customer", "anonymous")


async def place_now(customer: str, key: str, items: list[tuple[int, int]]) -> dict[str, Any]:
    return await place_order(customer, key, items, key=key if enabled("idempotency_keys") else None, scope=customer)


async def check_out(request: Request, place: Callable[..., Awaitable[dict[str, Any]]] = place_now) -> Response:
    context = current_request.get()  # The middleware has validated the key and removed its quotation marks.
    customer = customer_of(request)
    key = context and context.key
    if not key:
        raise HTTPException(400, "idempotency_key_required")
    try:
        cart = Cart.model_validate_json(await request.body())
    except ValidationError:
        raise HTTPException(400, "invalid_cart") from None
    quantities: Counter[int] = Counter()
    for item in cart.items:
        quantities[item.product_id] += item.quantity
    # Transactions that lock products in one order cannot deadlock.
    items = sorted(quantities.items()) if enabled("ordered_locks") else list(quantities.items())

    async with related_products(items[0][0]) as related:
        result = await place(customer, key, items)
    if "code" in result:  # a rejection that `order_queue` has stored under the key
        raise HTTPException(409, result["code"])
    # Recommendations go in a header, because a repeated request must get the same body.
    links = ", ".join(f"</products/{product_id}>; rel=related" for product_id in related)
    return JSONResponse(result, 202, {"Link": links} if links else None)


@browsing_db.query()
async def read_total(session: AsyncSession, customer: str, order_id: uuid.UUID) -> int | None:
    return await session.scalar(select(Order.total_cents).where(Order.id == order_id, Order.customer == customer))


async def show_order(request: Request) -> Response:
    """Return one of the customer's orders. The position cookie makes the read wait for the customer's last write."""
    order_id = request.path_params["id"]
    if (total_cents := await read_total(customer_of(request), order_id)) is None:
        raise HTTPException(404, "unknown_order")
    return JSONResponse({"order_id": str(order_id), "total_cents": total_cents})


def statistics() -> dict[str, int]:
    return {"checkout_calls": checkout_db.stats.calls, "checkout_attempts": checkout_db.stats.attempts}


routes = [Route("/checkout", check_out, methods=["POST"]), Route("/orders/{id:uuid}", show_order)]
