"""The events of an order over a WebSocket that any web process can resume.

The only state of a stream is the last sequence number that its client has processed, and the client keeps that.
"""

import asyncio
import contextlib
import uuid
from typing import Any

from sqlalchemy import func, select, text
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.routing import WebSocketRoute
from starlette.websockets import WebSocket, WebSocketDisconnect

from holdfast_client import PRIMARY, AsyncDatabase
from shop.context import browsing_db, retry_policy
from shop.order_events import PAGE_SIZE, OrderEvent, parse_cursor
from shop.polling import Poller
from shop.pools import create_sessions
from shop.settings import enabled

POLL_INTERVAL_S = 0.25

Cursor = tuple[uuid.UUID, int]
"""An order, and the last of its events that has been sent."""

# All sockets depend on one query, which must not wait for a connection behind requests.
stream_db = AsyncDatabase(create_sessions("streams", size=1, traffic_class="normal"), retry=retry_policy)
_waiting: dict[asyncio.Future[list[Any]], Cursor] = {}

_READ = text("""
    SELECT reader.order_id, reader.after, json_agg(event ORDER BY sequence)
    FROM unnest(CAST(:orders AS uuid[]), CAST(:afters AS bigint[])) reader (order_id, after),
    LATERAL (
        SELECT sequence, message, sent_at_us FROM order_events
        WHERE order_id = reader.order_id AND sequence > reader.after ORDER BY sequence LIMIT :limit
    ) event
    GROUP BY reader.order_id, reader.after
""")


@stream_db.query(deadline=20)
async def read_pages(session: AsyncSession, cursors: set[Cursor]) -> dict[Cursor, list[Any]]:
    orders, afters = map(list, zip(*cursors, strict=True))
    rows = await session.execute(_READ, {"orders": orders, "afters": afters, "limit": PAGE_SIZE})
    return {(order_id, after): events for order_id, after, events in rows}


async def deliver() -> bool:
    """Read the new events for all sockets in one query, so that its cost hardly depends on how many reconnect."""
    if _waiting:
        pages = await read_pages(set(_waiting.values()), after=PRIMARY)
        for future, cursor in _waiting.items():
            if cursor in pages and not future.done():
                future.set_result(pages[cursor])
    return bool(_waiting)


async def send_events(socket: WebSocket, order_id: uuid.UUID, after: int) -> None:
    """Send the events after a number, then new ones. A slow client only falls behind: nothing is queued for it."""
    with contextlib.suppress(WebSocketDisconnect):
        while True:
            future = asyncio.get_running_loop().create_future()
            _waiting[future] = (order_id, after)
            poller.wake()
            try:
                events = await future
            finally:
                del _waiting[future]
            await socket.send_json(events)
            after = events[-1]["sequence"]


async def stream_events(socket: WebSocket) -> None:
    order_id = socket.path_params["id"]
    after = parse_cursor(socket)
    if not enabled("stream_resume"):
        async with browsing_db.read(after=PRIMARY) as session:
            after = await session.scalar(select(func.max(OrderEvent.sequence)).filter_by(order_id=order_id)) or 0
    await socket.accept()
    async with asyncio.TaskGroup() as group:
        sender = group.create_task(send_events(socket, order_id, after))
        while (await socket.receive())["type"] != "websocket.disconnect":
            pass
        sender.cancel()


poller = Poller(deliver, POLL_INTERVAL_S)
background = [poller.run]
routes = [WebSocketRoute("/streams/orders/{id:uuid}", stream_events)]
