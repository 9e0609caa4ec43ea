"""Load generators. `generate` is open-loop: requests start on schedule, however long earlier ones take."""

import asyncio
import json
import math
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import aiohttp

MAX_PENDING = 32
_MAX_CATCH_UP_S = 0.1


@dataclass(slots=True)
class Reply:
    """The outcome of one request. Times are those of `time.monotonic`."""

    started_s: float
    """Under load, the time at which the request was due, so that the latency includes any delay in sending it."""
    ended_s: float
    status: int = 0
    """0 if there was no response; ``error`` then names the exception."""
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    error: str = ""

    @property
    def ok(self) -> bool:
        return 200 <= self.status < 300

    @property
    def latency_ms(self) -> float:
        return (self.ended_s - self.started_s) * 1000

    @property
    def outcome(self) -> str:
        """The status and the shop's error code, or the name of the exception."""
        code = None if self.ok else re.search(rb'"code": ?"(\w+)"', self.body)
        return self.error or f"{self.status} {code[1].decode() if code else ''}".strip()

    def json(self) -> Any:
        return json.loads(self.body)


def percentile(values: Iterable[float], percent: float) -> float:
    """Return a percentile by the nearest-rank method, or NaN, which meets no criterion, if there are no values."""
    ordered = sorted(values)
    return ordered[max(math.ceil(len(ordered) * percent / 100) - 1, 0)] if ordered else math.nan


class Replies(list[Reply]):
    """The replies to a load, in the order of the requests."""

    def where(self, condition: Callable[[Reply], bool]) -> Replies:
        return Replies(filter(condition, self))

    def between(self, start_s: float, end_s: float = math.inf) -> Replies:
        """Return the replies to the requests that were due in an interval."""
        return self.where(lambda reply: start_s <= reply.started_s < end_s)

    @property
    def ok(self) -> Replies:
        return self.where(lambda reply: reply.ok)

    @property
    def ok_percent(self) -> float:
        return 100 * len(self.ok) / len(self) if self else math.nan

    @property
    def failed(self) -> Replies:
        """The replies with a status of 500 or more, and the requests without a response."""
        return self.where(lambda reply: not 0 < reply.status < 500)

    def latency_ms(self, percent: float = 99) -> float:
        return percentile((reply.latency_ms for reply in self), percent)


async def send(http: aiohttp.ClientSession, method: str, url: str, timeout_s: float, **options: Any) -> Reply:
    """Send one request. A failure is returned as a `Reply` with status 0."""
    started_s = time.monotonic()
    try:
        async with asyncio.timeout(timeout_s), http.request(method, url, **options) as response:
            body = await response.read()
    except (aiohttp.ClientError, TimeoutError) as error:
        return Reply(started_s, time.monotonic(), error=type(error).__name__)
    return Reply(started_s, time.monotonic(), response.status, response.headers, body)


async def generate(
    request: Callable[[int], Awaitable[Reply]],
    rate: float,
    duration_s: float,
    delays_ms: list[float],
    until: asyncio.Event | None = None,
) -> Replies:
    """Call ``request`` with 0, 1, ... at ``rate`` per second for ``duration_s``, or ``until`` the event is set.

    Return once all requests have ended. How late each one started is appended to ``delays_ms``.
    """

    async def call(number: int, due_s: float) -> Reply:
        delays_ms.append(max(time.monotonic() - due_s, 0) * 1000)
        reply = await request(number)
        reply.started_s = min(reply.started_s, due_s)
        return reply

    start_s = time.monotonic()
    tasks = []
    async with asyncio.TaskGroup() as group:
        for number in range(round(rate * duration_s)):
            due_s = start_s + number / rate
            if (wait_s := due_s - time.monotonic()) > 0:
                await asyncio.sleep(max(wait_s, 0.001))  # the resolution of uvloop's timers
            if until is not None and until.is_set():
                break
            tasks.append(group.create_task(call(number, due_s)))
    return Replies(task.result() for task in tasks)


async def generate_bounded(request: Callable[[int], Awaitable[Reply]], rate: float, until: asyncio.Event) -> Replies:
    """Call ``request`` with 0, 1, ... at ``rate`` per second, but wait while `MAX_PENDING` calls have not ended.

    This is for drills that count the work that requests cause; it would understate latencies. With `generate`, a
    saturated shop gets a new connection for every request, until most time out before they cause any such work.
    """
    slots = asyncio.Semaphore(MAX_PENDING)

    async def call(number: int) -> Reply:
        try:
            return await request(number)
        finally:
            slots.release()

    due_s = time.monotonic()
    tasks: list[asyncio.Task[Reply]] = []
    async with asyncio.TaskGroup() as group:
        while not until.is_set():
            await slots.acquire()
            tasks.append(group.create_task(call(len(tasks))))
            due_s = max(due_s + 1 / rate, time.monotonic() - _MAX_CATCH_UP_S)
            if (wait_s := due_s - time.monotonic()) > 0:
                await asyncio.sleep(max(wait_s, 0.001))
    return Replies(task.result() for task in tasks)
