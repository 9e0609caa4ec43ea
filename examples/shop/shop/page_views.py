"""Write-behind counters: Valkey counts page views, and one transaction adds a whole batch to PostgreSQL."""

import uuid
from collections import Counter
from typing import Annotated

from pydantic import BaseModel, Field
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from shop.bodies import parse_body
from shop.catalogue import MAX_ID
from shop.context import background_db, counters, valkey
from shop.models import Base
from shop.polling import Poller
from shop.settings import enabled

FLUSH_INTERVAL_S = 0.5
PENDING = "{views}:pending"
BATCH = "{views}:batch"
BATCH_KEY = "{views}:batch-key"


class PageViews(Base):
    """The number of views of a product. It is not a column of `products`, whose rows checkouts lock."""

    __tablename__ = "page_views"

    product_id: Mapped[int] = mapped_column(primary_key=True)
    views: Mapped[int]


class Beacon(BaseModel):
    """The product pages that a browser has shown since its last report."""

    product_ids: list[Annotated[int, Field(ge=1, le=MAX_ID)]] = Field(min_length=1, max_length=100)


_count = valkey.register_script("for _, id in ipairs(ARGV) do redis.call('HINCRBY', KEYS[1], id, 1) end")
_take_batch = valkey.register_script("""
    if redis.call('EXISTS', KEYS[2]) == 0 then
        if redis.call('EXISTS', KEYS[1]) == 0 then return nil end
        redis.call('RENAME', KEYS[1], KEYS[2])
        redis.call('DEL', KEYS[3])
    end
    redis.call('SETNX', KEYS[3], ARGV[1])
    return {redis.call('GET', KEYS[3]), redis.call('HGETALL', KEYS[2])}
""")
_drop_batch = valkey.register_script(
    "if redis.call('GET', KEYS[2]) == ARGV[1] then redis.call('DEL', unpack(KEYS)) end"
)

_ADD = text("""
    INSERT INTO page_views (product_id, views)
    SELECT id, views FROM unnest(CAST(:ids AS bigint[]), CAST(:views AS bigint[])) batch (id, views)
    JOIN products USING (id) ORDER BY id
    ON CONFLICT (product_id) DO UPDATE SET views = page_views.views + excluded.views
""")


@background_db.transaction(deadline=20)
async def add_views(session: AsyncSession, views: list[tuple[int, int]]) -> None:
    """Add pairs of product id and count. Unknown products are ignored, so they cannot make a batch fail."""
    await session.execute(_ADD, {"ids": [id for id, _ in views], "views": [count for _, count in views]})


async def flush() -> bool:
    """Move one batch to PostgreSQL, and return whether there was one.

    A batch keeps its contents and its key until it is deleted, so any process can repeat it without counting twice.
    """
    batch = await _take_batch([PENDING, BATCH, BATCH_KEY], [uuid.uuid4().hex])
    if batch is None:
        return False
    key, fields = batch
    views = sorted(zip(map(int, fields[::2]), map(int, fields[1::2]), strict=True))
    done = await add_views.run(views, key=key.decode(), scope="page-views")
    counters["view_commits"] += 1
    counters["view_batches_repeated"] += done.repeated
    await _drop_batch([BATCH, BATCH_KEY], [key])
    return True


async def count_views(request: Request) -> Response:
    beacon = await parse_body(request, Beacon)
    if enabled("write_behind"):
        await _count([PENDING], beacon.product_ids)
        flusher.wake()
    else:
        await add_views(sorted(Counter(beacon.product_ids).items()))
        counters["view_commits"] += 1
    return Response(status_code=202)


flusher = Poller(flush, FLUSH_INTERVAL_S)
background = [flusher.run]
routes = [Route("/views", count_views, methods=["POST"])]
