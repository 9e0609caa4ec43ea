"""The customers' activity: a table that grows with every request, and has one partition per day."""

import uuid
from datetime import datetime

from psycopg.errors import CheckViolation
from pydantic import AwareDatetime, BaseModel, Field
from sqlalchemy import text
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from holdfast_client import AsyncDatabase
from shop import retention
from shop.bodies import parse_body
from shop.checkout import customer_of
from shop.context import queue, retry_policy
from shop.models import Base
from shop.pools import create_sessions

# These writes are frequent, and must not take the connections of the background tasks.
db = AsyncDatabase(create_sessions("activity", size=8, traffic_class="background"), retry=retry_policy)


class Activity(Base):
    """An action of a customer. There is no default partition, because it would rule out DETACH CONCURRENTLY."""

    __tablename__ = "activity"
    __table_args__ = ({"postgresql_partition_by": "RANGE (occurred_at)"},)

    id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    occurred_at: Mapped[datetime] = mapped_column(primary_key=True)
    customer: Mapped[str]
    action: Mapped[str]


class Event(BaseModel):
    """A report from a device, which may have been offline for a long time."""

    id: uuid.UUID
    occurred_at: AwareDatetime
    action: str = Field(pattern=r"^[^\x00]+$", max_length=200)


@db.transaction(idempotent=True)
async def add_event(session: AsyncSession, customer: str, event: Event) -> None:
    await session.execute(insert(Activity).values(customer=customer, **event.model_dump()).on_conflict_do_nothing())


async def record_event(request: Request) -> Response:
    try:
        await add_event(customer_of(request), await parse_body(request, Event))
    except IntegrityError as error:
        if isinstance(error.orig, CheckViolation):
            raise HTTPException(422, "no_partition") from None
        raise
    return Response(status_code=204)


@queue.periodic(cron="17 * * * *")
@queue.task(queue="bulk")
def maintain_partitions(timestamp: int) -> None:
    retention.maintain()


async def setup(session: AsyncSession) -> None:
    await session.execute(text(retention.CREATE_PARTITIONS))


routes = [Route("/activity", record_event, methods=["POST"])]
