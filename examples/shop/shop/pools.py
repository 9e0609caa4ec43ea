"""One connection pool for each class of work, so that one class cannot take the connections of another."""

import functools
import time
from collections import Counter
from typing import Any

import structlog
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import AsyncAdaptedQueuePool, PoolProxiedConnection
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker, create_async_engine

from shop.settings import enabled, settings

POOL_TIMEOUT_S = 2.5
ALERT_FRACTION = 0.7
ALERT_INTERVAL_S = 10

log = structlog.get_logger()
_statistics: Counter[str] = Counter()
_waiting_since: list[float] = []


class MonitoredPool(AsyncAdaptedQueuePool):
    """A pool that records the longest wait for a connection, and warns before it is exhausted."""

    _next_alert = 0.0

    def connect(self) -> PoolProxiedConnection:
        started = time.monotonic()
        if self.checkedout() >= ALERT_FRACTION * self.size() and started >= self._next_alert:
            self._next_alert = started + ALERT_INTERVAL_S
            _statistics["pool_alerts"] += 1
            log.warning("pool.nearly_exhausted", pool=self.logging_name, used=self.checkedout(), size=self.size())
        _waiting_since.append(started)
        try:
            return super().connect()
        finally:
            _waiting_since.remove(started)
            waited_ms = round((time.monotonic() - started) * 1000)
            _statistics["pool_wait_max_ms"] = max(_statistics["pool_wait_max_ms"], waited_ms)


def statistics() -> dict[str, int]:
    """Return the number of warnings and the longest wait, which may be one that has not ended."""
    waiting_ms = round((time.monotonic() - _waiting_since[0]) * 1000) if _waiting_since else 0
    return {**_statistics, "pool_wait_max_ms": max(_statistics["pool_wait_max_ms"], waiting_ms)}


def connection_parameters(traffic_class: str = "normal", route: str = "primary") -> dict[str, Any]:
    """Return the libpq parameters for a connection, including the proxy's settings."""
    parameters = {"application_name": settings.name, "connect_timeout": 3, **conninfo_to_dict(settings.database_url)}
    traffic_class = traffic_class if enabled("load_shedding") else "normal"
    options = f"-c holdfast.class={traffic_class} -c holdfast.route={route} -c holdfast.survivable_errors=on"
    parameters["options"] = f"{parameters.get('options', '')} {options}"
    if not enabled("multiple_proxies"):
        parameters |= {name: str(parameters[name]).split(",")[0] for name in ("host", "port") if name in parameters}
    return parameters


def _create_engine(parameters: dict[str, Any], **pool: Any) -> AsyncEngine:
    return create_async_engine("postgresql+psycopg://", connect_args=parameters, poolclass=MonitoredPool, **pool)


@functools.cache
def _shared_engine() -> AsyncEngine:
    return _create_engine(connection_parameters())


def create_sessions(
    name: str, *, size: int, traffic_class: str, route: str = "primary"
) -> async_sessionmaker[AsyncSession]:
    """Return a session factory with its own pool of `size` connections, which are opened on demand."""
    if enabled("separate_pools"):
        parameters = connection_parameters(traffic_class, route)
        engine = _create_engine(
            parameters, pool_logging_name=name, pool_size=size, max_overflow=0, pool_timeout=POOL_TIMEOUT_S
        )
    else:
        engine = _shared_engine()
    return async_sessionmaker(engine, expire_on_commit=False)
