"""The forms and outcomes of a wait, on injected clocks."""

import asyncio
import math

import pytest

from holdfast.core.model.deadline import Backoff, WaitOutcome, compute_slowdown
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.waiting import Wait, WaitClock
from tests.support.simulated_time import in_simulated_time


class ManualClock(WaitClock):
    def __init__(self, waiting_share: float = 0) -> None:
        self._waiting_share = waiting_share
        self._now_s = 0.0

    def now_s(self) -> float:
        return self._now_s

    def measure_cpu_wait_s(self, elapsed_s: float) -> float:
        return self._waiting_share * elapsed_s

    def block(self, duration_s: float) -> None:
        self._now_s += duration_s


@pytest.mark.parametrize(
    ("share", "outcome"), [(0, WaitOutcome.STALLED), (0.75, WaitOutcome.STALLED), (1, WaitOutcome.UNKNOWN)]
)
def test_wait_is_extended_by_the_same_factor_as_the_timeouts_of_the_rules(share: float, outcome: WaitOutcome) -> None:
    clock = ManualClock(share)
    assert Wait(4, max_factor=10, poll_s=1, clock=clock).until_sync(lambda: False) is outcome
    assert clock.now_s() == 4 * compute_slowdown(share, 10)


@pytest.mark.parametrize(("stops_s", "outcome", "end_s"), [(999, WaitOutcome.DONE, 500), (50, WaitOutcome.STALLED, 54)])
def test_timeout_counts_from_the_last_progress(stops_s: int, outcome: WaitOutcome, end_s: int) -> None:
    clock = ManualClock()
    wait = Wait(4, progress=lambda: min(clock.now_s(), stops_s), poll_s=1, clock=clock)
    assert wait.until_sync(lambda: clock.now_s() >= 500) is outcome
    assert clock.now_s() == end_s


@in_simulated_time
async def test_nothing_extends_a_fixed_wait() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(WaitClock, "measure_cpu_wait_s", lambda _, elapsed_s: elapsed_s)
        wait = Wait.fixed(4, poll_s=1)
        while await wait.pause():
            wait.restart()
        assert (wait.outcome, monotonic_ms()) == (WaitOutcome.UNKNOWN, 4000)
        with pytest.raises(TimeoutError):
            async with Wait.fixed(4):
                await asyncio.Event().wait()
    assert monotonic_ms() == 8000


@in_simulated_time
async def test_slow_poll_is_counted_but_not_cancelled() -> None:
    assert await Wait(4).until(lambda: asyncio.sleep(10, True)) is WaitOutcome.DONE
    assert await Wait(4).until(lambda: asyncio.sleep(10, False)) is WaitOutcome.STALLED
    assert monotonic_ms() == 20_000


@pytest.mark.parametrize(
    ("dies_ms", "limit_s", "outcome", "end_ms"),
    [
        (2500, math.inf, WaitOutcome.STALLED, 3000),
        (math.inf, math.inf, WaitOutcome.UNKNOWN, 16_000),
        (math.inf, 5, WaitOutcome.UNKNOWN, 5000),
    ],
)
@in_simulated_time
async def test_block_lasts_while_its_peer_is_alive(
    dies_ms: float, limit_s: float, outcome: WaitOutcome, end_ms: int
) -> None:
    wait = Wait(1, is_alive=lambda: monotonic_ms() < dies_ms, alive_limit_s=limit_s)
    with pytest.raises(TimeoutError):
        async with wait:
            await asyncio.Event().wait()
    assert (wait.outcome, monotonic_ms()) == (outcome, end_ms)


@in_simulated_time
async def test_late_evidence_does_not_affect_a_block_that_has_ended() -> None:
    async with Wait(1, is_alive=lambda: asyncio.sleep(2, False)) as wait:
        await asyncio.sleep(2)
    await asyncio.sleep(5)
    assert wait.outcome is WaitOutcome.DONE


@in_simulated_time
async def test_next_attempt_gets_more_time() -> None:
    timeout = Backoff(1)
    with pytest.raises(TimeoutError):
        async with Wait(timeout):
            await asyncio.sleep(1.5)
    async with Wait(timeout):
        await asyncio.sleep(1.5)
    assert timeout.current_s == 3


@in_simulated_time
async def test_retry_delay_doubles_up_to_its_limit() -> None:
    backoff = Backoff(1, 4)
    for expected_ms in (1000, 3000, 7000, 11_000):
        await schedule.back_off(backoff)
        assert monotonic_ms() == expected_ms
