"""Only a few logins proceed per event loop iteration."""

from __future__ import annotations

import asyncio

from holdfast.proxy.endpoint.login_throttle import LoginThrottle


async def test_logins_proceed_in_order_and_in_small_batches() -> None:
    throttle, proceeded = LoginThrottle(batch_size=3), list[int]()

    async def one(number: int) -> None:
        await throttle.wait()
        proceeded.append(number)

    tasks = [asyncio.create_task(one(number)) for number in range(20)]
    await asyncio.sleep(0)
    for gone in (4, 5, 6):
        tasks[gone].cancel()
    most, before = 0, 0
    while not all(task.done() for task in tasks):
        await asyncio.sleep(0)
        most, before = max(most, len(proceeded) - before), len(proceeded)
    assert proceeded == [number for number in range(20) if number not in (4, 5, 6)]
    assert most == 3


async def test_login_after_an_idle_period_proceeds() -> None:
    throttle = LoginThrottle(batch_size=1)
    for _ in range(3):
        future = asyncio.get_running_loop().create_future()
        throttle.enqueue(future)
        async with asyncio.timeout(10):
            await future
