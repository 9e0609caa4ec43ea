"""A read model of each customer's purchases, to which each event from Kafka is applied exactly once.

Kafka can deliver an event again after any failure. Its ID is the idempotency key of the transaction that applies it.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any

from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.errors import KafkaError, for_code
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from holdfast_client import PRIMARY, AsyncDatabase
from shop.context import background_db, background_sessions, retry_policy
from shop.models import Base
from shop.outbox import OrderPlaced
from shop.pools import create_sessions
from shop.settings import enabled, settings

TOPIC = "shop.orders"
GROUP = "sales"
OUTBOX_RETENTION = timedelta(days=14)
MAX_EVENT_AGE = timedelta(days=28)
"""Longer than the retention of the outbox and that of the topic together."""
KEY_TTL = MAX_EVENT_AGE + timedelta(days=2)
MAX_LAG_S = 3
OVERDUE_AFTER = timedelta(seconds=8)
OVERDUE_WINDOW = timedelta(minutes=1)
"""The report of the lag examines only these events, because it is requested often."""
PURGE_INTERVAL_S = 600
REQUEST_TIMEOUT_MS = 10_000

sales_db = AsyncDatabase(
    create_sessions("sales", size=1, traffic_class="normal"), retry=retry_policy, key_ttl=KEY_TTL.total_seconds()
)


class CustomerSales(Base):
    """The number and the value of a customer's orders."""

    __tablename__ = "customer_sales"

    customer: Mapped[str] = mapped_column(primary_key=True)
    orders: Mapped[int]
    total_cents: Mapped[int]


_ADD = text("""
    INSERT INTO customer_sales AS sales VALUES (:customer, 1, :total_cents)
    ON CONFLICT (customer) DO UPDATE
    SET orders = sales.orders + 1, total_cents = sales.total_cents + excluded.total_cents
""")
IS_APPLIED = f"EXISTS (SELECT FROM holdfast_client.keys WHERE scope = '{GROUP}' AND key = id::text)"
"""A condition on a row of the outbox."""
_MISSING = text(f"""
    SELECT count(*), min(created_at), max(created_at) FROM debezium.outbox
    WHERE created_at BETWEEN :since AND :until AND NOT {IS_APPLIED}
""")
_PURGE = text(f"""
    DELETE FROM debezium.outbox WHERE id IN (
        SELECT id FROM debezium.outbox WHERE created_at < now() - :retention AND {IS_APPLIED} LIMIT 10000
    ) RETURNING 1
""")


@sales_db.transaction(name="sales.add")
async def add_order(session: AsyncSession, customer: str, total_cents: int) -> None:
    await session.execute(_ADD, {"customer": customer, "total_cents": total_cents})


async def apply(value: bytes) -> None:
    """Apply a message, unless that has been done. Raise `ValueError` if it is not valid, or too old to tell."""
    event = OrderPlaced.model_validate_json(value)
    if datetime.now(UTC) - event.placed_at > MAX_EVENT_AGE:
        raise ValueError("the event's idempotency key may have expired")
    await add_order(event.customer, event.total_cents, key=str(event.event_id), scope=GROUP)


@background_db.query()
async def find_missing(session: AsyncSession, since: datetime, until: datetime) -> tuple[Any, ...]:
    """Return the number of events of a period that have not been applied, and the times of the first and the last."""
    return tuple((await session.execute(_MISSING, {"since": since, "until": until})).one())


async def purge_outbox() -> None:
    """Delete old events, but none that the read model still lacks."""
    while settings.kafka_servers:
        async with background_sessions.begin() as session:
            deleted = (await session.scalars(_PURGE, {"retention": OUTBOX_RETENTION})).all()
        await asyncio.sleep(1 if deleted else PURGE_INTERVAL_S)


@contextlib.asynccontextmanager
async def inspect_group() -> AsyncIterator[tuple[AIOKafkaAdminClient, AIOKafkaConsumer]]:
    """Yield clients for the topics, and for the group's positions. Assigning partitions does not join the group."""
    options = {"bootstrap_servers": settings.kafka_servers, "request_timeout_ms": REQUEST_TIMEOUT_MS}
    reader_options = {"enable_auto_commit": False, "auto_offset_reset": "earliest", "fetch_max_wait_ms": 10}
    async with contextlib.AsyncExitStack() as stack:
        admin = AIOKafkaAdminClient(**options)
        stack.push_async_callback(admin.close)
        await admin.start()
        yield admin, await stack.enter_async_context(AIOKafkaConsumer(group_id=GROUP, **options, **reader_options))


async def list_partitions(admin: AIOKafkaAdminClient) -> list[TopicPartition]:
    (topic,) = await admin.describe_topics([TOPIC])
    if topic["error_code"]:
        raise for_code(topic["error_code"])(TOPIC)
    return [TopicPartition(TOPIC, partition["partition"]) for partition in topic["partitions"]]


async def measure_lag() -> dict[int, float]:
    """Return for each partition the seconds for which its next message has waited. This needs no running consumer."""
    async with inspect_group() as (admin, reader):
        partitions = await list_partitions(admin)
        reader.assign(partitions)
        lag_s = {}
        for partition, end in (await reader.end_offsets(partitions)).items():
            lag_s[partition.partition] = 0.0
            if await reader.position(partition) < end:
                message = await reader.getone(partition)
                lag_s[partition.partition] = round(time.time() - message.timestamp / 1000, 1)
    return lag_s


async def show_lag(request: Request) -> Response:
    """Report the lag for monitoring and for an autoscaler. A partition is read by at most one consumer."""
    if not settings.kafka_servers:
        raise HTTPException(404, "kafka_not_configured")
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_MS / 1000):
            lag_s = await measure_lag()
    except KafkaError, TimeoutError:
        raise HTTPException(503, "kafka_unavailable") from None
    late = sum(seconds > MAX_LAG_S for seconds in lag_s.values())
    needed = max(1, late) if enabled("consumer_scaling") else 1
    # An event that never reaches Kafka causes no lag there.
    until = datetime.now(UTC) - OVERDUE_AFTER
    overdue, _, _ = await find_missing(until - OVERDUE_WINDOW, until, after=PRIMARY)
    return JSONResponse({"lag_s": lag_s, "overdue": overdue, "alert": late + overdue > 0, "consumers_needed": needed})


routes = [Route("/internal/sales-lag", show_lag)]
background = [purge_outbox]
