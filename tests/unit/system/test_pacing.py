"""Intervals of periodic tasks, in simulated time."""

import asyncio

import pytest

from holdfast.system import pacing
from holdfast_lab.sim.loop import SimulatedLoop, SimulatedProcess


@pytest.mark.parametrize(
    ("idle_ms", "resume_at_s", "expected_s"),
    [
        pytest.param(60_000, 60.0, [5, 10, 15], id="idle"),
        pytest.param(60_000, 7.5, [5, 7.5, 8.5], id="resumed"),
        pytest.param(60_000, 5.25, [5, 6, 7], id="resumed within the normal interval"),
        pytest.param(2500, 60.0, [2.5, 3.5, 4.5], id="not confirmed again"),
    ],
)
def test_pause_is_long_only_while_idle(idle_ms: int, resume_at_s: float, expected_s: list[float]) -> None:
    loop = SimulatedLoop()  # type: ignore[abstract]
    times_s: list[float] = []

    async def repeat() -> None:
        pacer = pacing.Pacer(lambda: None)
        pacing.current_pacer.set(pacer)
        pacer.confirm_idle(idle_ms)
        asyncio.get_running_loop().call_later(resume_at_s, pacing.resume)
        for _ in expected_s:
            await pacing.pause(1000, 5000)
            times_s.append(loop.time())

    loop.spawn(SimulatedProcess("agent"), repeat())
    loop.run_until(20.0)
    loop.shut_down()
    assert times_s == expected_s
