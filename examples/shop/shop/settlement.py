"""Daily settlement: one process at a time, under a lease whose token the database and the storage both check."""

import asyncio
import json
from contextlib import AbstractAsyncContextManager
from datetime import UTC, date, datetime, time, timedelta
from typing import Any

from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from holdfast_client import PRIMARY, Lease, LeaseHeld
from shop import storage
from shop.context import background_db
from shop.models import Base, Order
from shop.settings import enabled, settings

LEASE_TTL_S = 5
"""The time for which a process that has failed delays the next one. A healthy holder renews its lease."""

Report = dict[str, Any]


class Settlement(Base):
    """The totals of one day. A later settlement of the same day replaces them."""

    __tablename__ = "settlements"

    day: Mapped[date] = mapped_column(primary_key=True)
    orders: Mapped[int]
    total_cents: Mapped[int]
    settled_by: Mapped[str]


def lease_day(day: date) -> AbstractAsyncContextManager[Lease]:
    return background_db.lease(f"settlement/{day}", ttl=LEASE_TTL_S, wait=0)


@background_db.query()
async def prepare_report(session: AsyncSession, day: date) -> Report:
    start = datetime.combine(day, time(), UTC)
    totals = select(func.count(), func.sum(Order.total_cents))
    rows = await session.execute(totals.where(Order.created_at >= start, Order.created_at < start + timedelta(1)))
    orders, total_cents = rows.one()
    return {"orders": orders, "total_cents": int(total_cents or 0), "settled_by": settings.name}


@background_db.transaction()
async def write_settlement(session: AsyncSession, day: date, report: Report) -> None:
    await session.merge(Settlement(day=day, **report))


async def record(day: date, report: Report, lease: Lease) -> None:
    """Write the report to the database, or raise `LeaseLost`. The lease is checked in the same transaction."""
    await write_settlement.run(day, report, scope="staff", step="settle", fence=lease if enabled("fencing") else None)


async def publish(day: date, report: Report, lease: Lease) -> None:
    """Write the report to the storage, or raise `storage.StaleToken`."""
    await asyncio.to_thread(storage.put, str(day), json.dumps(report), lease.token)


async def settle(day: date) -> Report:
    """Settle a day, or raise `LeaseHeld` if another process is doing so."""
    async with lease_day(day) as lease:
        report = await prepare_report(day, after=PRIMARY)
        # The process may be suspended here for longer than the lease lasts, and cannot know that it was.
        await record(day, report, lease)
        await publish(day, report, lease)
        return {**report, "token": tuple(lease.token)}


async def start_settlement(request: Request) -> Response:
    try:
        day = date.fromisoformat(request.path_params["day"])
    except ValueError:
        raise HTTPException(400, "invalid_date") from None
    try:
        return JSONResponse(await settle(day))
    except LeaseHeld:
        raise HTTPException(409, "settlement_in_progress") from None
    except storage.StaleToken:
        raise HTTPException(409, "lease_lost") from None


routes = [Route("/internal/settlements/{day}", start_settlement, methods=["POST"])]
