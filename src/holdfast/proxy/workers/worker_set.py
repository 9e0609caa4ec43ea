"""The supervisor's records of its workers, and calls to all of them."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any

from holdfast.proxy.net.channel import Channel, ChannelClosedError


@dataclass(slots=True, eq=False)
class WorkerSlot:
    """A worker number and the process that currently has it."""

    number: int
    pid: int | None = None
    channel: Channel | None = None
    has_started: bool = False
    """True while a process runs that has got past its configuration."""
    restarts: int = 0
    problem: str = ""
    """The reason why the previous process ended."""
    has_reported_problem: bool = False
    """True if the latest process has reported why it cannot start, which says more than its exit status."""


def call_workers(slots: Iterable[WorkerSlot], method: str, *arguments: object) -> dict[int, asyncio.Future[Any]]:
    """Send a call to each worker that has a process, and return the futures by worker number."""
    return {slot.number: slot.channel.call(method, *arguments) for slot in slots if slot.channel is not None}


def is_answered(call: asyncio.Future[Any]) -> bool:
    return call.done() and not isinstance(call.exception(), ChannelClosedError)


async def wait_for_answers(calls: Collection[asyncio.Future[Any]], grace_s: float | None = None) -> list[Any]:
    """Return the results of the workers that do not exit first.

    With ``grace_s``, omit those that need that much longer than the fastest. On a slow host, all workers are slow.
    """
    while (pending := [call for call in calls if not call.done()]) and not any(map(is_answered, calls)):
        await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
    if pending:
        await asyncio.wait(pending, timeout=grace_s)
    return [call.result() for call in calls if is_answered(call)]
