"""The objects that all modules of a process share. None of them connects before its first use."""

import functools
from collections import Counter

import aiohttp
import procrastinate
from redis.asyncio import BlockingConnectionPool, Redis

from holdfast_client import AsyncDatabase, RetryPolicy
from shop.pools import POOL_TIMEOUT_S, connection_parameters, create_sessions
from shop.settings import enabled, settings

VALKEY_TIMEOUT_S = 0.5

checkout_sessions = create_sessions("checkout", size=10, traffic_class="critical")
browsing_sessions = create_sessions("browsing", size=8, traffic_class="normal", route="auto")
background_sessions = create_sessions("background", size=4, traffic_class="background")

retry_policy = RetryPolicy(
    max_attempts=None if enabled("retries") else 1,
    budget_ratio=0.1 if enabled("retry_budget") else None,
    use_hints=enabled("retry_budget"),
)

checkout_db = AsyncDatabase(checkout_sessions, retry=retry_policy)
browsing_db = AsyncDatabase(browsing_sessions, retry=retry_policy)
background_db = AsyncDatabase(background_sessions, retry=retry_policy)

# The default pool opens a connection for each concurrent command, and fails at its limit instead of waiting.
valkey = Redis.from_pool(
    BlockingConnectionPool.from_url(
        settings.cache_url,
        max_connections=16,
        timeout=POOL_TIMEOUT_S,
        socket_timeout=VALKEY_TIMEOUT_S,
        socket_connect_timeout=VALKEY_TIMEOUT_S,
    )
)

queue = procrastinate.App(
    connector=procrastinate.PsycopgConnector(kwargs=connection_parameters(), min_size=1, max_size=4)
)
"""The job queue. Only workers open it: web processes add jobs on the connection of their own transaction."""

counters: Counter[str] = Counter()
"""Events in this process since it started, which `GET /internal/counters` reports."""


@functools.cache
def http() -> aiohttp.ClientSession:
    """Return the HTTP client for calls to other services. Call it on the event loop."""
    return aiohttp.ClientSession()
