"""The simulated event loop and its processes."""

import asyncio
import contextlib

from holdfast_lab.sim.loop import SimulatedLoop, SimulatedProcess


def make_loop() -> SimulatedLoop:
    return SimulatedLoop()  # type: ignore[abstract]


async def tick(seen: list[float], loop: SimulatedLoop) -> None:
    while True:
        seen.append(round(loop.time(), 3))
        await asyncio.sleep(1)


def test_time_jumps_to_the_next_timer() -> None:
    loop = make_loop()
    seen: list[float] = []
    loop.spawn(SimulatedProcess("a"), tick(seen, loop))
    loop.run_until(3600.5)
    assert seen == [float(n) for n in range(3601)]
    loop.shut_down()


def test_frozen_process_resumes_and_killed_process_does_not() -> None:
    loop = make_loop()
    frozen, killed = SimulatedProcess("frozen"), SimulatedProcess("killed")
    seen: dict[SimulatedProcess, list[float]] = {frozen: [], killed: []}
    for process, times in seen.items():
        loop.spawn(process, tick(times, loop))
    loop.schedule(1500, loop.freeze, frozen)
    loop.schedule(1500, loop.kill, killed)
    loop.schedule(4200, loop.thaw, frozen)
    loop.run_until(6.0)
    assert seen[killed] == [0.0, 1.0]
    assert seen[frozen] == [0.0, 1.0, 4.2, 5.2]
    loop.shut_down()


def test_killed_process_runs_no_cleanup() -> None:
    loop, process, cleaned = make_loop(), SimulatedProcess("a"), []

    async def work() -> None:
        try:
            await asyncio.sleep(10)
        finally:
            cleaned.append(loop.time())

    loop.spawn(process, work())
    loop.schedule(1000, loop.kill, process)
    loop.run_until(60.0)
    assert cleaned == []
    loop.shut_down()


def test_task_group_cancellation_order_is_deterministic() -> None:
    """A task group keeps its tasks in a set, whose order would otherwise depend on memory addresses."""

    async def work(number: int, ended: list[int]) -> None:
        try:
            await asyncio.sleep(3600)
        finally:
            ended.append(number)

    async def group(ended: list[int], padding: list[object]) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1), asyncio.TaskGroup() as tasks:
                for number in range(40):
                    tasks.create_task(work(number, ended))
                    padding.extend(bytearray(300 + number) for _ in range(number % 7))

    orders: list[list[int]] = []
    for _ in range(2):
        loop = make_loop()
        ended: list[int] = []
        padding: list[object] = []
        loop.spawn(SimulatedProcess("a"), group(ended, padding))
        loop.run_until(5.0)
        loop.shut_down()
        orders.append(ended)
    assert sorted(orders[0]) == list(range(40))
    assert orders[0] == orders[1]
