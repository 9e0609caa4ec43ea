"""The assignment of deliveries: an offer that its courier does not confirm in time goes to another courier."""

import random
import uuid
from datetime import datetime, timedelta
from typing import cast

from sqlalchemy import Index, func, literal, select, text, update
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from shop import presence
from shop.catalogue import MAX_ID
from shop.context import background_db, browsing_db, valkey
from shop.models import Base, Order
from shop.polling import Poller
from shop.settings import enabled

OFFER_TIMEOUT_S = 3
DISPATCH_INTERVAL_S = 0.25
BATCH_SIZE = 100


class Delivery(Base):
    """The delivery of an order, with its latest offer."""

    __tablename__ = "deliveries"
    __table_args__ = (Index("deliveries_open", "offered_at", postgresql_where=text("NOT accepted")),)

    order_id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    courier: Mapped[int | None]
    offered_at: Mapped[datetime | None]
    accepted: Mapped[bool] = mapped_column(server_default="false")


@background_db.transaction(deadline=20, idempotent=True)
async def make_offers(session: AsyncSession) -> list[Delivery] | None:
    """Offer the deliveries that are new or whose offer has expired. Return them, or None if all are accepted."""
    if not (now := await session.scalar(select(func.now()).where(~Delivery.accepted).limit(1))):
        return None
    due = Delivery.offered_at.is_(None) | (Delivery.offered_at < now - timedelta(seconds=OFFER_TIMEOUT_S))
    query = select(Delivery).where(~Delivery.accepted, due if enabled("offer_timeout") else Delivery.courier.is_(None))
    query = query.order_by(Delivery.offered_at).limit(BATCH_SIZE).with_for_update(skip_locked=True)
    deliveries = list(await session.scalars(query))
    if not (online := await presence.list_online() if deliveries else []):
        return []
    for delivery in deliveries:
        delivery.courier = random.choice([courier for courier in online if courier != delivery.courier] or online)
        delivery.offered_at = now
    return deliveries


async def dispatch() -> bool:
    """Make offers and notify their couriers. A notification that is lost has the effect of an unanswered offer."""
    offers = await make_offers()
    async with valkey.pipeline(transaction=False) as pipeline:
        for offer in offers or ():
            pipeline.sadd(f"offers:{offer.courier}", str(offer.order_id))
            pipeline.expire(f"offers:{offer.courier}", OFFER_TIMEOUT_S)
        await pipeline.execute()
    return offers is not None


@browsing_db.transaction(deadline=20, idempotent=True)
async def add_delivery(session: AsyncSession, order_id: uuid.UUID) -> bool:
    statement = insert(Delivery).from_select(["order_id"], select(Order.id).filter_by(id=order_id))
    statement = statement.on_conflict_do_update(index_elements=["order_id"], set_={"order_id": order_id})
    return bool(await session.scalar(statement.returning(literal(True))))


@browsing_db.transaction(deadline=20, idempotent=True)
async def confirm_offer(session: AsyncSession, order_id: uuid.UUID, courier: int) -> bool:
    """Assign a delivery unless it has been offered to another courier since. The row lock decides a race."""
    statement = update(Delivery).filter_by(order_id=order_id, courier=courier).values(accepted=True)
    return bool(await session.scalar(statement.returning(Delivery.accepted)))


async def request_delivery(request: Request) -> Response:
    if not await add_delivery(request.path_params["id"]):
        raise HTTPException(404, "unknown_order")
    dispatcher.wake()
    return Response(status_code=202)


def courier_of(request: Request) -> int:
    """Return the courier's id. A real shop takes it from the authenticated session instead of the path."""
    if (courier := int(request.path_params["courier"])) > MAX_ID:
        raise HTTPException(404, "unknown_courier")
    return courier


async def receive_heartbeat(request: Request) -> Response:
    courier = courier_of(request)
    await presence.record_heartbeat(courier)
    dispatcher.wake()  # The process that made an offer may have failed since.
    offers = cast("list[bytes]", await valkey.spop(f"offers:{courier}", BATCH_SIZE))
    return JSONResponse({"offers": [offer.decode() for offer in offers]})


async def accept_offer(request: Request) -> Response:
    if not await confirm_offer(request.path_params["id"], courier_of(request)):
        raise HTTPException(409, "offer_withdrawn")
    return Response(status_code=204)


dispatcher = Poller(dispatch, DISPATCH_INTERVAL_S)
background = [dispatcher.run]
routes = [
    Route("/orders/{id:uuid}/delivery", request_delivery, methods=["PUT"]),
    Route("/couriers/{courier:int}/heartbeat", receive_heartbeat, methods=["POST"]),
    Route("/couriers/{courier:int}/deliveries/{id:uuid}", accept_offer, methods=["PUT"]),
]
