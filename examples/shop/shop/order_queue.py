"""Checkout during a long outage: an order waits in a Valkey server that flushes every write, and is placed later.

The queue delivers an order at least once. The database decides it at most once, because the web process and the
worker run the same transaction with the same idempotency key, and that key does not expire.
"""

import asyncio
import functools
import inspect
import json
import uuid
from typing import Any

import stamina
import structlog
from pydantic import BaseModel
from redis.asyncio import BlockingConnectionPool, Redis
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from holdfast_client import (
    PRIMARY,
    AsyncDatabase,
    KeyReused,
    OutcomeUnknown,
    RequestContext,
    Unavailable,
    current_request,
)
from shop.checkout import DEADLINE_S, check_out, customer_of, place_order
from shop.context import checkout_sessions, retry_policy
from shop.settings import enabled, settings

WAITING = "orders:waiting"
MAX_WAITING = 100_000
DURABLE = {"appendonly": "yes", "appendfsync": "always", "no-appendfsync-on-rewrite": "no", "maxmemory": "0"}
"""The settings with which the server flushes a write before it replies, and evicts nothing."""
REWRITING = ("aof_rewrite_in_progress", "aof_rewrite_scheduled")
"""After `CONFIG SET appendonly yes`, no write is durable until a rewrite has ended. `INFO` shows it like any other."""
KEY_TTL_S = 100 * 365 * 86400
"""An outage can be longer than the default of one day, after which an interrupted commit would be repeated."""
STATUS_TTL_S = 30 * 86400
TIMEOUT_S = 5
POLL_INTERVAL_S = 1

log = structlog.get_logger()
is_active = bool(settings.queue_url) and enabled("order_queue")
db = AsyncDatabase(checkout_sessions, retry=retry_policy, key_ttl=KEY_TTL_S)


class QueuedOrder(BaseModel):
    """A checkout request. `fingerprint` is the middleware's hash of it, to which the key is bound."""

    customer: str
    key: str
    items: list[tuple[int, int]]
    fingerprint: str

    @property
    def id(self) -> uuid.UUID:
        return uuid.uuid5(uuid.NAMESPACE_OID, json.dumps([self.customer, self.key, self.fingerprint]))


@functools.cache
def server() -> Any:
    timeouts = {"timeout": TIMEOUT_S, "socket_timeout": TIMEOUT_S, "socket_connect_timeout": TIMEOUT_S}
    return Redis.from_pool(BlockingConnectionPool.from_url(settings.queue_url, decode_responses=True, **timeouts))


def status_key(customer: str, request_id: uuid.UUID) -> str:
    return f"orders:status:{request_id}:{customer}"


# With the name and the parameters of `place_order`, it also finds the keys of a process that has no queue.
@db.transaction(deadline=DEADLINE_S, name="shop.checkout.place_order")
async def decide_order(session: AsyncSession, customer: str, key: str, items: list[tuple[int, int]]) -> Any:
    """Place or reject an order. A rejection is stored too, so that another copy cannot succeed after a delivery."""
    savepoint = await session.begin_nested()
    try:
        order = await inspect.unwrap(place_order)(session, customer, key, items)
    except HTTPException as rejection:
        await savepoint.rollback()
        return {"code": rejection.detail}
    await savepoint.commit()
    return order


async def place_or_queue(customer: str, key: str, items: list[tuple[int, int]]) -> Any:
    try:
        return await decide_order(customer, key, items, key=key, scope=customer)
    except Unavailable, OutcomeUnknown:
        context = current_request.get()
        assert context is not None
        order = QueuedOrder(customer=customer, key=key, items=items, fingerprint=context.fingerprint.hex())
        await add(order)
        return {"status": "queued", "status_url": f"/queued-orders/{order.id}"}


def require_durability(configuration: dict[str, str]) -> None:
    if wrong := [f"{name} {value}" for name, value in DURABLE.items() if configuration.get(name) != value]:
        log.error("order_queue.not_durable", hint=f"Start the server at SHOP_QUEUE_URL with: {', '.join(wrong)}.")
        raise HTTPException(503, "queue_not_durable", {"Retry-After": "10"})


def require_complete_file(persistence: dict[str, Any]) -> None:
    if any(persistence.get(name) != 0 for name in REWRITING):
        log.warning("order_queue.rewriting", hint="If this persists, read the log of the server at SHOP_QUEUE_URL.")
        raise HTTPException(503, "queue_not_durable", {"Retry-After": "1"})


async def add(order: QueuedOrder) -> None:
    """Return once the order is on the queue's disk. A repeated request adds a copy, so it also waits for a flush."""
    require_durability(await server().config_get(*DURABLE))
    require_complete_file(await server().info("persistence"))
    if await server().llen(WAITING) >= MAX_WAITING:
        raise HTTPException(503, "queue_full", {"Retry-After": "10"})
    async with server().pipeline(transaction=True) as pipeline:
        pipeline.config_get(*DURABLE)  # The server may have been replaced since the check.
        pipeline.info("persistence")
        pipeline.set(status_key(order.customer, order.id), json.dumps({"status": "queued"}), nx=True)
        pipeline.rpush(WAITING, order.model_dump_json())
        configuration, persistence, *_ = await pipeline.execute()
    require_durability(configuration)
    require_complete_file(persistence)


async def process_next() -> bool:
    """Decide the first order, and return whether there was one. Until that has succeeded, it stays in the queue."""
    if (entry := await server().lmove(WAITING, WAITING, "LEFT", "RIGHT")) is None:
        return False
    order = QueuedOrder.model_validate_json(entry)
    token = current_request.set(RequestContext(key=order.key, fingerprint=bytes.fromhex(order.fingerprint)))
    try:
        result = await decide_order(order.customer, order.key, order.items, key=order.key, scope=order.customer)
    except KeyReused:
        result = {"code": "idempotency_key_reused"}
    finally:
        current_request.reset(token)
    status = {"status": "rejected" if "code" in result else "placed", **result}
    async with server().pipeline(transaction=True) as pipeline:
        pipeline.set(status_key(order.customer, order.id), json.dumps(status), ex=STATUS_TTL_S)
        pipeline.lrem(WAITING, -1, entry)
        await pipeline.execute()
    return True


# stamina logs each failure. The order is then at the end of the queue, so it does not block the others.
@stamina.retry(on=Exception, attempts=None, timeout=None, wait_max=POLL_INTERVAL_S)
async def work(stop: asyncio.Event) -> None:
    while not stop.is_set():
        if not await process_next():
            await asyncio.sleep(POLL_INTERVAL_S)


async def show_status(request: Request) -> Response:
    if (stored := await server().get(status_key(customer_of(request), request.path_params["id"]))) is None:
        raise HTTPException(404, "unknown_order")
    status = json.loads(stored)
    if status["status"] == "placed" and (context := current_request.get()):
        context.position = PRIMARY  # The customer's cookie is older than the worker's commit.
    return JSONResponse(status)


if is_active:
    routes = [
        Route("/checkout", functools.partial(check_out, place=place_or_queue), methods=["POST"]),
        Route("/queued-orders/{id:uuid}", show_status),
    ]
