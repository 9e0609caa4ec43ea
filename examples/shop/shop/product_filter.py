"""A Bloom filter of the product ids, which keeps lookups of unknown ids away from Valkey and the database.

A filter alone would deny a product that another process has just created. So no request is answered with "unknown"
until a query that began after its arrival has added the new ids. All waiting requests share that query.
"""

import asyncio
import contextvars
import time
import uuid
from typing import Any

from rbloom import Bloom
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from holdfast_client import PRIMARY
from shop.catalogue import load_product
from shop.context import browsing_db, counters
from shop.product_cache import cache, get_product
from shop.settings import enabled

CAPACITY = 1_000_000
"""The number of products up to which the false positive rate holds. The filter takes 1.8 MB."""
FALSE_POSITIVE_RATE = 0.001
UPDATE_INTERVAL_S = 0.25

# Ids and timestamps do not follow the commit order, but every transaction below a snapshot's xmin has ended.
# A crash or failover can reuse transaction ids, so all products are read again if the server has changed.
_NEW_IDS = text("""
    SELECT pg_postmaster_start_time(), pg_snapshot_xmin(pg_current_snapshot())::text::bigint, ARRAY(
        SELECT id FROM products
        WHERE created_xid >= CASE WHEN pg_postmaster_start_time() = :server THEN :xmin ELSE 0 END
    )
""")


@browsing_db.query(deadline=5)
async def read_new_ids(session: AsyncSession, cursor: dict[str, Any]) -> tuple[list[int], dict[str, Any]]:
    """Return the ids of at least the products created since `cursor`, and the next cursor."""
    counters["product_filter_updates"] += 1
    server, xmin, ids = (await session.execute(_NEW_IDS, cursor)).one()
    return ids, {"server": server, "xmin": xmin}


class ProductFilter:
    """The ids that may exist. `version` changes whenever an update finds products."""

    def __init__(self) -> None:
        self.version = ""
        self._bloom = Bloom(CAPACITY, FALSE_POSITIVE_RATE)
        self._cursor: dict[str, Any] = {"server": None, "xmin": 0}
        self._lock = asyncio.Lock()
        self._next: asyncio.Task[None] | None = None
        self._next_at = 0.0

    def __contains__(self, product_id: int) -> bool:
        # Strings have a secret hash seed, so a client cannot compute false positives.
        return not self.version or str(product_id) in self._bloom

    async def update(self) -> None:
        """Wait until the filter contains every product that was committed before this call."""
        if self._next is None:
            self._next = asyncio.create_task(self._update(), context=contextvars.Context())
        await asyncio.shield(self._next)

    async def _update(self) -> None:
        async with self._lock:
            await asyncio.sleep(self._next_at - time.monotonic())
            self._next = None
            self._next_at = time.monotonic() + UPDATE_INTERVAL_S
            ids, self._cursor = await read_new_ids(self._cursor, after=PRIMARY)
            self._bloom.update(map(str, ids))
            if ids or not self.version:
                self.version = uuid.uuid4().hex


known = ProductFilter()


async def find_product(product_id: int) -> dict[str, Any] | None:
    """Return a product, or None if it did not exist at the time of the call."""
    if not enabled("product_filter"):
        return await get_product(product_id)
    if product_id in known and (product := await get_product(product_id)):
        return product
    await known.update()
    if product_id not in known:
        return None
    # A new product or a false positive. With the version in the key, a cached None is never older than the filter.
    return await cache.get(f"{product_id}@{known.version}", lambda: load_product(product_id, after=PRIMARY))


async def load_filter() -> None:
    await known.update()


background = [load_filter] if enabled("product_filter") else []
