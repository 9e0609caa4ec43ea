"""Events that commit with their orders. `deploy/kafka` has their table, and the connector that copies them to Kafka."""

import uuid
from datetime import UTC, datetime

from pydantic import AwareDatetime, BaseModel, Field
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from shop.models import Order
from shop.settings import enabled, settings

_INSERT = text("INSERT INTO debezium.outbox VALUES (:id, 'orders', :key, CAST(:payload AS jsonb))")


class OrderPlaced(BaseModel):
    """The payload of an event."""

    event_id: uuid.UUID
    order_id: uuid.UUID
    customer: str
    total_cents: int = Field(ge=0)
    placed_at: AwareDatetime


async def publish(session: AsyncSession, order: Order) -> None:
    """Add the order's event to its transaction, if the shop uses Kafka."""
    if not settings.kafka_servers:
        return
    event = OrderPlaced(
        event_id=uuid.uuid7(),
        order_id=order.id,
        customer=order.customer,
        total_cents=order.total_cents,
        placed_at=datetime.now(UTC),
    )
    # The key selects the partition. A sale would send most orders to that of one product.
    key = order.customer if enabled("customer_key") else str(order.items[0].product_id)
    await session.execute(_INSERT, {"id": event.event_id, "key": key, "payload": event.model_dump_json()})
