"""The shared schedule of the background process."""

from contextlib import closing

import pytest

from holdfast.system.clock import CoalescingLoop


@pytest.mark.parametrize(
    ("now_s", "delay_s", "due_s"), [(10.02, 1, 11), (10.4, 5, 16), (10.51, 0.5, 11), (10.25, 0.125, 10.375)]
)
def test_only_long_timers_are_aligned(now_s: float, delay_s: float, due_s: float) -> None:
    class StoppedLoop(CoalescingLoop):
        def time(self) -> float:
            return now_s

    with closing(StoppedLoop()) as loop:
        assert loop.call_later(delay_s, print).when() == due_s
