"""The other end of a channel between the supervisor and a worker, in simulated time."""

import asyncio
from collections.abc import Callable
from typing import Any, cast

from holdfast.proxy.net.channel import Channel, ChannelClosedError
from holdfast.proxy.workers.worker_set import WorkerSlot
from holdfast_lab.sim.loop import resolve_future


class ScriptedChannel:
    """A process that answers each method with a value, or with a function of the arguments."""

    def __init__(self, **answers: Any) -> None:
        self.answers = answers
        self.delay_s = 0.0
        self.calls: list[tuple[Any, ...]] = []
        self.unanswered_count = 0
        self._futures: list[asyncio.Future[Any]] = []
        self._closed = asyncio.Event()

    def call(self, method: str, *arguments: object) -> asyncio.Future[Any]:
        self.calls.append((method, *arguments))
        answer = self.answers.get(method)
        result = answer(*arguments) if callable(answer) else answer
        loop = asyncio.get_running_loop()
        future = loop.create_future()
        loop.call_later(self.delay_s, resolve_future, future, result)
        self._futures.append(future)
        return future

    def take_calls(self) -> list[tuple[Any, ...]]:
        calls, self.calls = self.calls, []
        return calls

    async def run(self) -> None:
        await self._closed.wait()

    def close(self) -> None:
        self._closed.set()
        for future in self._futures:
            if not future.done():
                future.set_exception(ChannelClosedError())


def build_slots(*channels: ScriptedChannel) -> list[WorkerSlot]:
    return [WorkerSlot(n, 100 + n, cast(Channel, channel), has_started=True) for n, channel in enumerate(channels, 1)]


def record_to(log: list[Any], name: str) -> Callable[..., None]:
    """Return a function that appends its name and its arguments to ``log``."""
    return lambda *arguments: log.append((name, *arguments) if arguments else name)
