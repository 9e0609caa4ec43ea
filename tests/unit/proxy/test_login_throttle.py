"""Logins take turns: however many come at once, few go on between two looks at everybody else."""

from __future__ import annotations

import asyncio

from holdfast.proxy.endpoint.login_throttle import LoginThrottle


async def test_few_go_on_in_each_turn_of_the_event_loop_and_in_order() -> None:
    turns, went_on = LoginThrottle(batch_size=3), list[int]()

    async def one(number: int) -> None:
        await turns.wait()
        went_on.append(number)

    tasks = [asyncio.create_task(one(number)) for number in range(20)]
    await asyncio.sleep(0)
    for gone in (4, 5, 6):
        tasks[gone].cancel()
    most, before = 0, 0
    while not all(task.done() for task in tasks):
        await asyncio.sleep(0)
        most, before = max(most, len(went_on) - before), len(went_on)
    assert went_on == [number for number in range(20) if number not in (4, 5, 6)]
    assert most == 3


async def test_who_comes_later_has_his_turn_too() -> None:
    turns = LoginThrottle(batch_size=1)
    for _ in range(3):
        future = asyncio.get_running_loop().create_future()
        turns.enqueue(future)
        async with asyncio.timeout(10):
            await future
