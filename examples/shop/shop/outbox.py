"""Events that commit with their orders. Debezium copies them to Kafka; see `deploy/kafka`."""

import asyncio
import uuid
from datetime import datetime, timedelta
from typing import Any

from pydantic import AwareDatetime, BaseModel, Field
from sqlalchemy import delete, func, select
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column

from shop.context import background_sessions
from shop.models import Base, Order
from shop.settings import enabled, settings

RETENTION = timedelta(days=14)
"""The time for which a lost event can be published again."""
PURGE_INTERVAL_S = 600
PURGE_ROWS = 10_000


class OutboxEvent(Base):
    """An event, with the columns that Debezium's event router expects."""

    __tablename__ = "outbox"
    __mapper_args__ = {"eager_defaults": False}  # noqa: RUF012

    id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    aggregatetype: Mapped[str]
    """The end of the topic's name."""
    aggregateid: Mapped[str]
    """The key of the message, which selects its partition."""
    payload: Mapped[dict[str, Any]] = mapped_column(JSONB)
    created_at: Mapped[datetime] = mapped_column(server_default=func.now(), index=True)


class OrderPlaced(BaseModel):
    """The payload of an event."""

    event_id: uuid.UUID
    order_id: uuid.UUID
    customer: str
    total_cents: int = Field(ge=0)
    placed_at: AwareDatetime


def publish(session: AsyncSession, order: Order) -> None:
    """Add the order's event to its transaction, if the shop uses Kafka."""
    if not settings.kafka_servers:
        return
    event = OrderPlaced(
        event_id=uuid.uuid7(),
        order_id=order.id,
        customer=order.customer,
        total_cents=order.total_cents,
        placed_at=datetime.now().astimezone(),
    )
    # Customers spread the load evenly, whereas a sale would send most orders to the partition of one product.
    key = order.customer if enabled("customer_key") else str(order.items[0].product_id)
    payload = event.model_dump(mode="json")
    session.add(OutboxEvent(id=event.event_id, aggregatetype="orders", aggregateid=key, payload=payload))


async def purge() -> None:
    expired = select(OutboxEvent.id).where(OutboxEvent.created_at < func.now() - RETENTION).limit(PURGE_ROWS)
    while settings.kafka_servers:
        async with background_sessions.begin() as session:
            statement = delete(OutboxEvent).where(OutboxEvent.id.in_(expired)).returning(OutboxEvent.id)
            deleted = (await session.scalars(statement)).all()
        await asyncio.sleep(1 if deleted else PURGE_INTERVAL_S)


background = [purge]
