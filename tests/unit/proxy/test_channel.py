"""Calls between two ends of a socket pair."""

import asyncio
import socket

import pytest

from holdfast.proxy.net.channel import Channel, ChannelClosedError
from holdfast.system.tasks import cancel_and_wait


async def divide(dividend: int, divisor: int) -> float:
    return dividend / divisor


async def test_each_call_gets_its_result_or_the_end_of_the_other_process() -> None:
    near, far = socket.socketpair()
    release = asyncio.Event()
    caller, callee = Channel(near, {}), Channel(far, {"divide": divide, "wait": release.wait})
    caller.call("divide", 1, 1).cancel()
    early = caller.call("divide", 6, 3)
    unanswered = caller.call("wait")
    caller.call("wait").cancel()
    calling, serving = asyncio.create_task(caller.run()), asyncio.create_task(callee.run())
    assert await early == 2
    with pytest.raises(RuntimeError, match="divide"):
        await caller.call("divide", 1, 0)
    assert caller.unanswered_count == 2
    await cancel_and_wait(serving)
    release.set()
    await calling
    for call in (unanswered, caller.call("divide", 1, 1)):
        assert isinstance(call.exception(), ChannelClosedError)
