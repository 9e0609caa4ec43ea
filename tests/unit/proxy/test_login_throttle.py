"""Only a few logins proceed per event loop iteration."""

import asyncio
from unittest.mock import patch

import pytest

from holdfast.proxy.endpoint.login_throttle import LoginSteps, LoginThrottle
from tests.support.simulated_time import in_simulated_time


async def test_logins_proceed_in_order_and_in_small_batches() -> None:
    throttle, proceeded = LoginThrottle(batch_size=3), list[int]()

    async def one(number: int) -> None:
        await LoginSteps(throttle).wait()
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
        LoginSteps(throttle).enqueue(future)
        async with asyncio.timeout(10):
            await future


async def run_storm(step_counts: list[int]) -> list[int]:
    """Run logins that connected a second apart, and return the number of the login that took each step."""
    throttle = LoginThrottle()
    order: list[int] = []

    async def log_in(number: int, step_count: int) -> None:
        with patch("time.monotonic", return_value=float(number)):
            steps = LoginSteps(throttle)
        for _ in range(step_count):
            await steps.wait()
            order.append(number)

    await asyncio.gather(*(log_in(number, count) for number, count in enumerate(step_counts)))
    return order


async def test_oldest_login_of_a_storm_finishes_before_the_newest_begins() -> None:
    order = await run_storm([8] * 20)
    assert order[: order.index(19)].count(0) == 8


async def test_logins_with_very_many_steps_do_not_starve_a_newer_one() -> None:
    order = await run_storm([1000, 1000, 8])
    assert order[:200].count(2) == 8


@pytest.mark.parametrize(
    ("queues", "is_enabled", "peak", "end_s"),
    [([99], True, 0, None), ([100], True, 100, 20), ([101, 100], True, 101, 30), ([100], False, 0, None)],
)
@in_simulated_time
async def test_storm_is_reported_until_a_whole_period_has_had_no_long_queue(
    queues: list[int], is_enabled: bool, peak: int, end_s: int | None
) -> None:
    loop = asyncio.get_running_loop()
    events: list[tuple[str, float]] = []
    throttle = LoginThrottle(record_event=lambda kind, rule, detail: events.append((kind, loop.time())))
    throttle.is_enabled = is_enabled
    for length in queues:
        for _ in range(length):
            throttle.enqueue(loop.create_future(), 0)
        await asyncio.sleep(12)
    assert throttle.storm_waiters == peak
    await asyncio.sleep(30)
    assert events == ([("response.started", 0), ("response.ended", end_s)] if peak else [])
    assert throttle.storm_waiters == 0
