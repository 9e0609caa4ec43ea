"""The limit on concurrent server logins."""

import asyncio

from holdfast.proxy.endpoint.connect_slots import ConnectSlots
from holdfast.system.tasks import cancel_and_wait


async def test_each_user_keeps_one_slot_while_another_has_all() -> None:
    slots = ConnectSlots(2)
    started: list[str] = []

    async def log_in(name: str) -> None:
        async with slots.use(name[0]):
            started.append(name)
            await asyncio.Event().wait()

    async def end(*names: str) -> list[str]:
        started.clear()
        await cancel_and_wait(*(tasks.pop(name) for name in names))
        for _ in range(5):
            await asyncio.sleep(0)
        return started

    tasks = {name: asyncio.create_task(log_in(name)) for name in ("a1", "a2", "a3", "a4", "b1", "b2")}
    assert await end() == ["a1", "a2", "b1"]
    assert await end("b1") == ["b2"]
    assert await end("b2", "a3") == []
    assert await end("a1") == ["a4"]
    await end(*tasks)
