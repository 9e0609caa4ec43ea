"""The product cache: the memory of each process, over Valkey, over the database."""

import contextlib
import dataclasses
import json
import sys
from typing import Any

from redis.exceptions import RedisError

from holdfast_client import STALE_OK
from holdfast_client.cache import Cache
from shop.catalogue import load_product
from shop.context import valkey
from shop.settings import enabled, settings

TTL_S = 10
"""Short, because orders change the stock without invalidating the product. Checkout never uses the cache."""
LOCAL_MAX_BYTES = 16 << 20

cache = Cache(
    settings.cache_url,
    namespace="product",
    ttl=TTL_S,
    stale_ttl=300,
    local_ttl=1,
    local_max_bytes=LOCAL_MAX_BYTES if enabled("memory_limits") else sys.maxsize,
    max_loads=4,  # half of the browsing pool
)


async def get_product(product_id: int) -> dict[str, Any] | None:
    """Return a product, or None if it did not exist a few seconds ago."""
    if not enabled("product_cache"):
        return await _get_without_protection(product_id)
    return await cache.get(str(product_id), lambda: load_product(product_id, after=STALE_OK))


async def invalidate_product(product_id: int) -> None:
    """Make every process read a product again. Call this after the change has been committed."""
    if enabled("product_cache"):
        await cache.invalidate(str(product_id))
    else:
        await valkey.delete(f"product:{product_id}")


async def _get_without_protection(product_id: int) -> dict[str, Any] | None:
    with contextlib.suppress(RedisError):
        if cached := await valkey.get(f"product:{product_id}"):
            return dict(json.loads(cached))
    if product := await load_product(product_id, after=STALE_OK):
        with contextlib.suppress(RedisError):
            await valkey.set(f"product:{product_id}", json.dumps(product), ex=TTL_S)
    return product


def statistics() -> dict[str, int]:
    return {f"product_cache_{name}": value for name, value in dataclasses.asdict(cache.stats).items()}
