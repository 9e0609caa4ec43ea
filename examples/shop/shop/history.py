"""Order history: read from standbys, but never from one that lacks the customer's last order."""

from typing import Any

from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from holdfast_client import STALE_OK, current_request
from shop.checkout import customer_of
from shop.context import browsing_db
from shop.models import Order
from shop.settings import enabled

PAGE_SIZE = 20


@browsing_db.query()
async def read_history(session: AsyncSession, customer: str) -> list[dict[str, Any]]:
    """Return the newest orders, from a server that has reached the position in the request's cookie."""
    query = select(Order.id, Order.total_cents).where(Order.customer == customer)
    rows = await session.execute(query.order_by(Order.created_at.desc()).limit(PAGE_SIZE))
    return [{"order_id": str(order_id), "total_cents": total_cents} for order_id, total_cents in rows]


async def show_history(request: Request) -> Response:
    if not enabled("read_your_writes"):
        current_request.set(None)
        return JSONResponse(await read_history(customer_of(request), after=STALE_OK))
    return JSONResponse(await read_history(customer_of(request)))


routes = [Route("/orders", show_history)]
