"""Calls to an optional service, which must not slow checkout when it fails."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator

import aiohttp
from purgatory import AsyncCircuitBreakerFactory
from purgatory.domain.model import OpenedState

from shop.context import counters, http
from shop.settings import enabled, settings

BUDGET_S = 0.02
"""The time after the start of the call at which a request that has finished its own work stops waiting."""
TIMEOUT_S = 1
"""The time after which a call counts as a failure of the service."""
MAX_CALLS = 3
"""Concurrent calls per process. This also limits the trial calls, all of which a half-open breaker would admit."""

breakers = AsyncCircuitBreakerFactory(default_threshold=3, default_ttl=10)
_calls: set[asyncio.Task[list[int]]] = set()


async def fetch(product_id: int) -> list[int]:
    url = f"{settings.recommendations_url}/recommendations"
    async with http().get(url, params={"product_id": product_id}, raise_for_status=True) as response:
        return [int(related) for related in await response.json()]


async def fetch_or_omit(product_id: int) -> list[int]:
    try:
        # The timeout is inside the breaker, so that the breaker counts it as a failure.
        async with await breakers.get_breaker("recommendations"), asyncio.timeout(TIMEOUT_S):
            return await fetch(product_id)
    except OpenedState:
        counters["recommendations_skipped"] += 1
    except aiohttp.ClientError, TimeoutError, TypeError, ValueError:
        counters["recommendations_failed"] += 1
    return []


@contextlib.asynccontextmanager
async def related_products(product_id: int) -> AsyncIterator[list[int]]:
    """Fetch recommendations while the block runs. After the block, the list has those that arrived in time."""
    related: list[int] = []
    if not settings.recommendations_url:
        yield related
    elif not enabled("service_isolation"):
        yield related
        related += await fetch(product_id)
    elif len(_calls) >= MAX_CALLS:  # Skip the call. A queue for the next free slot would be a wait, too.
        counters["recommendations_skipped"] += 1
        yield related
    else:
        deadline = time.monotonic() + BUDGET_S
        call = asyncio.create_task(fetch_or_omit(product_id))
        _calls.add(call)
        call.add_done_callback(_calls.discard)
        yield related
        if not call.done():
            await asyncio.wait([call], timeout=max(deadline - time.monotonic(), 0))
        if call.done():
            related += call.result()
