"""The messages and status changes of an order, numbered by the database instead of by their senders' clocks."""

import uuid
from typing import Any

from pydantic import BaseModel, Field
from sqlalchemy import Identity, UniqueConstraint, insert, select, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column
from starlette.exceptions import HTTPException
from starlette.requests import HTTPConnection, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from holdfast_client import PRIMARY
from shop.bodies import parse_body
from shop.catalogue import MAX_ID
from shop.context import browsing_db
from shop.models import Base
from shop.settings import enabled

PAGE_SIZE = 500


class EventCounter(Base):
    """The last sequence number of an order."""

    __tablename__ = "order_event_counters"

    order_id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    last_sequence: Mapped[int]


class OrderEvent(Base):
    """An event. `sequence` is null only in a control trial, which orders events by `sent_at_us`."""

    __tablename__ = "order_events"
    __table_args__ = (UniqueConstraint("order_id", "sequence"),)

    id: Mapped[int] = mapped_column(Identity(), primary_key=True)
    order_id: Mapped[uuid.UUID]
    sequence: Mapped[int | None]
    sent_at_us: Mapped[int]
    message: Mapped[str]


class Event(BaseModel):
    """An event with the time on its sender's clock, which is only for display."""

    message: str = Field(max_length=2000, pattern=r"^[^\x00]*$")
    sent_at_us: int = Field(ge=0, le=MAX_ID)


class Upload(BaseModel):
    """One or more events. A sender that gets no response repeats the same upload with the same key."""

    events: list[Event] = Field(min_length=1, max_length=100)


_RESERVE = text("""
    INSERT INTO order_event_counters AS counter SELECT id, :count FROM orders WHERE id = :order_id
    ON CONFLICT (order_id) DO UPDATE SET last_sequence = counter.last_sequence + excluded.last_sequence
    RETURNING last_sequence
""")


@browsing_db.transaction(deadline=20)
async def append_events(session: AsyncSession, order_id: uuid.UUID, upload: Upload) -> int:
    """Store events under the order's next numbers, and return the last of them.

    The counter row stays locked until the commit, so events become visible in the order of their numbers, and a
    rollback returns the numbers. A PostgreSQL sequence does neither.
    """
    last: int | None = await session.scalar(_RESERVE, {"order_id": order_id, "count": len(upload.events)})
    if last is None:
        raise HTTPException(404, "unknown_order")
    rows = [
        {"order_id": order_id, "sequence": sequence if enabled("event_sequence") else None, **event.model_dump()}
        for sequence, event in enumerate(upload.events, last - len(upload.events) + 1)
    ]
    await session.execute(insert(OrderEvent).returning(OrderEvent.id), rows)  # RETURNING makes it one statement.
    return last


@browsing_db.query(deadline=20)
async def read_events(session: AsyncSession, order_id: uuid.UUID, cursor: int) -> list[dict[str, Any]]:
    column = OrderEvent.sequence if enabled("event_sequence") else OrderEvent.sent_at_us
    query = select(column.label("sequence"), OrderEvent.message, OrderEvent.sent_at_us)
    query = query.where(OrderEvent.order_id == order_id, column > cursor).order_by(column).limit(PAGE_SIZE)
    return [dict(row) for row in (await session.execute(query)).mappings()]


def parse_cursor(connection: HTTPConnection) -> int:
    """Return the parameter `after`: the number of the last event that the reader has, or 0."""
    after = connection.query_params.get("after", "0")
    if not (after.isdecimal() and len(after) <= 18):
        raise HTTPException(400, "invalid_after")
    return int(after)


async def post_events(request: Request) -> Response:
    if not (key := request.headers.get("idempotency-key")):
        raise HTTPException(400, "idempotency_key_required")
    if not enabled("event_sequence"):
        key = uuid.uuid4().hex
    order_id = request.path_params["id"]
    done = await append_events.run(order_id, await parse_body(request, Upload), key=key, scope=f"events:{order_id}")
    return JSONResponse({"last_sequence": done.value}, 201)


async def list_events(request: Request) -> Response:
    # A standby can show a commit that the quorum has not confirmed, whose numbers a failover would assign again.
    return JSONResponse(await read_events(request.path_params["id"], parse_cursor(request), after=PRIMARY))


routes = [
    Route("/orders/{id:uuid}/events", post_events, methods=["POST"]),
    Route("/orders/{id:uuid}/events", list_events),
]
