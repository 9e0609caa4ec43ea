"""Drills of order events: their order, and their delivery over WebSockets."""

import asyncio
import bisect
import contextlib
import math
import time
import uuid
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import aiohttp

from holdfast_lab.drill.hosts.probes import wait_until
from shop.stream_client import FIRST_WINDOW_S, follow, jittered_delay_s
from shop_drills.deployment import APPS
from shop_drills.load import Reply
from shop_drills.trial import ShopDrill, Trial

_EVENTS_PER_UPLOAD = 25
_SKEW_S = 5
_SOCKETS_PER_ORDER = 10


async def create_orders(trial: Trial, count: int) -> list[str]:
    """Insert orders without items, and return their IDs."""
    rows = await trial.shop.query(
        "INSERT INTO orders (id, customer, total_cents) "
        "SELECT gen_random_uuid(), 'customer', 0 FROM generate_series(1, %s) RETURNING id::text",
        (count,),
    )
    return [order for (order,) in rows]


def _build_upload(messages: Sequence[str], skew_s: float = 0) -> dict[str, Any]:
    """Return the arguments of a request, which can be sent several times."""
    now_us = round((time.time() + skew_s) * 1e6)
    events = [{"message": message, "sent_at_us": now_us + offset} for offset, message in enumerate(messages)]
    return {"json": {"events": events}, "headers": {"Idempotency-Key": uuid.uuid4().hex}, "timeout_s": 30}


async def _upload(trial: Trial, order: str, upload: dict[str, Any], via: str | None = None) -> Reply:
    """Send an upload, and repeat it a few times if it fails."""
    for _ in range(10):
        if (reply := await trial.request("POST", f"/orders/{order}/events", via=via, **upload)).ok:
            break
        await asyncio.sleep(1)
    return reply


class _Reader:
    """A client that polls one web process for the events after the last one that it has."""

    def __init__(self, trial: Trial, order: str, via: str) -> None:
        self.trial = trial
        self.order = order
        self.via = via
        self.events: list[dict[str, Any]] = []

    async def poll(self, until: asyncio.Event) -> None:
        """Read until a request that began after ``until`` was set returns nothing."""
        while True:
            is_last = until.is_set()
            after = self.events[-1]["sequence"] if self.events else 0
            reply = await self.trial.get(f"/orders/{self.order}/events?after={after}", via=self.via)
            if reply.ok:
                self.events += reply.json()
                if is_last and not reply.json():
                    return
            await asyncio.sleep(0 if is_last else self.trial.random.uniform(0.2, 0.8))


async def _run_message_order(trial: Trial) -> None:
    orders = await create_orders(trial, 5)
    sent: dict[str, set[str]] = {order: set() for order in orders}
    ended = asyncio.Event()
    readers = [_Reader(trial, order, app) for order in orders for app in APPS]
    polls = [trial.start(reader.poll(ended)) for reader in readers]

    async def send(number: int) -> Reply:
        order = orders[number % len(orders)]
        messages = [f"{number}.{i}" for i in range(_EVENTS_PER_UPLOAD)]
        upload = _build_upload(messages, trial.random.choice((0, -_SKEW_S)))
        await asyncio.sleep(trial.random.uniform(0, 0.5))  # Later uploads overtake this one.
        copies = APPS if number % 4 == 0 else (None,)
        replies = await asyncio.gather(*(_upload(trial, order, upload, via) for via in copies))
        if any(reply.ok for reply in replies):
            sent[order].update(messages)
        return replies[0]

    uploads = trial.scale(10_000) // _EVENTS_PER_UPLOAD
    await trial.load(send, uploads / 8, 8)
    ended.set()
    late = [_Reader(trial, order, "app1") for order in orders]
    async with asyncio.timeout(60):
        await asyncio.gather(*polls, *(reader.poll(ended) for reader in late))
    final = {reader.order: reader.events for reader in late}
    [(stored, distinct)] = await trial.shop.query("SELECT count(*), count(DISTINCT message) FROM order_events")
    missed = sum(len(sent[r.order] - {event["message"] for event in r.events}) for r in (*readers, *late))
    trial.require("events acknowledged", sum(map(len, sent.values())) / trial.scale(10_000) * 100, "%", at_least=100)
    trial.require("events stored twice", stored - distinct)
    trial.require("events missed by readers", missed)
    trial.require("readers with a different history", sum(r.events != final[r.order] for r in readers))
    if trial.protected:
        gaps = sum(events[-1]["sequence"] - len(events) for events in final.values())
        trial.require("gaps in the numbering", gaps)
    trial.note("events", distinct)


def peak_per_second(times_s: Sequence[float]) -> int:
    """Return the largest number of times that fall into any interval of one second."""
    ordered = sorted(times_s)
    return max((bisect.bisect_left(ordered, time_s + 1) - i for i, time_s in enumerate(ordered)), default=0)


class _Subscribers:
    """Reference clients, and the times at which their handshakes began and succeeded."""

    def __init__(self, trial: Trial, orders: Sequence[str]) -> None:
        self.trial = trial
        self.received: list[tuple[str, list[str]]] = [(order, []) for order in orders]
        self.attempts_s: list[float] = []
        self.connections = 0
        tracing = aiohttp.TraceConfig()
        tracing.on_request_start.append(self._on_attempt)
        tracing.on_request_end.append(self._on_response)
        self.http = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), trace_configs=[tracing])

    async def _on_attempt(self, *_: object) -> None:
        self.attempts_s.append(time.monotonic())

    async def _on_response(self, _: object, __: SimpleNamespace, end: aiohttp.TraceRequestEndParams) -> None:
        self.connections += end.response.status == 101

    async def listen(self, order: str, messages: list[str]) -> None:
        url = f"{self.trial.shop.url('nginx1')}/streams/orders/{order}"
        delay_s = jittered_delay_s if self.trial.protected else lambda _: 1.0
        async with contextlib.aclosing(follow(self.http, url, delay_s=delay_s)) as events:
            async for event in events:
                messages.append(event["message"])

    async def wait_for_connections(self, count: int) -> bool:
        """Return whether ``count`` handshakes succeed within the first two windows of the reconnection delay."""

        async def are_connected() -> bool:
            return self.connections >= count

        return await wait_until(are_connected, 3 * FIRST_WINDOW_S, 0.05)


async def _run_websocket_loss(trial: Trial) -> None:
    sockets = trial.scale(1000)
    orders = await create_orders(trial, sockets // _SOCKETS_PER_ORDER)
    sent: dict[str, list[str]] = {order: [] for order in orders}
    clients = _Subscribers(trial, orders * _SOCKETS_PER_ORDER)
    reconnected = asyncio.Event()
    listeners = []

    async def publish(number: int) -> Reply:
        order = orders[number % len(orders)]
        reply = await trial.request("POST", f"/orders/{order}/events", via="app2", **_build_upload([str(number)]))
        if reply.ok:
            sent[order].append(str(number))
        return reply

    def count_missed() -> int:
        return sum(len(set(sent[order]) - set(messages)) for order, messages in clients.received)

    async with clients.http:
        await trial.shop.kill("app2")  # so that nginx sends every socket to app1
        for count, (order, messages) in enumerate(clients.received, 1):
            listeners.append(trial.start(clients.listen(order, messages)))
            if count % 50 == 0:
                trial.confirm(await clients.wait_for_connections(count), "the clients connect before the fault")
        await trial.shop.start("app2")
        load = trial.load(publish, trial.factor, 90, until=reconnected)
        await asyncio.sleep(1)
        trial.confirm(clients.connections == sockets, "no socket was lost before the fault")
        clients.attempts_s.clear()
        killed_s = time.monotonic()
        await trial.shop.kill("app1")
        recovered = await clients.wait_for_connections(2 * sockets)
        recovery_s = time.monotonic() - killed_s if recovered else math.inf
        await asyncio.sleep(0.5)
        reconnected.set()
        uploads = await load
        deadline_s = time.monotonic() + 5
        while count_missed() and time.monotonic() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        for listener in listeners:
            listener.cancel()
        await asyncio.wait(listeners)
    trial.confirm(uploads.ok, "the remaining process accepts events")
    trial.require("events missed", count_missed())
    trial.require("events received twice", sum(len(messages) - len(set(messages)) for _, messages in clients.received))
    trial.target("reconnections in one second", 100 * peak_per_second(clients.attempts_s) / sockets, "%", at_most=25)
    trial.target("events acknowledged", uploads.ok_percent, "%", at_least=100)
    trial.note("sockets", sockets)
    trial.note("events received", sum(len(messages) for _, messages in clients.received))
    trial.note("time until all have reconnected", recovery_s, "s")


DRILLS = (
    ShopDrill(
        name="shop-message-order",
        scenario="G10",
        title="All readers see the same events in the same order",
        fault="Up to 10,000 events in uploads of 25, which are delayed, duplicated and dated by clocks 5 s apart",
        proves="No event is stored twice or missed, and the numbering has no gaps.",
        switches=("event_sequence",),
        components=APPS,
        run=_run_message_order,
    ),
    ShopDrill(
        name="shop-websocket-loss",
        scenario="G14",
        title="WebSocket clients resume on another process",
        fault="SIGKILL of a web process with up to 1,000 sockets",
        proves="No event is missed, and at most a quarter of the clients reconnect in any second.",
        switches=("stream_resume",),
        components=(*APPS, "nginx1"),
        run=_run_websocket_loss,
    ),
)
