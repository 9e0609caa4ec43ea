"""The clock by which `holdfast up` gives up."""

from types import SimpleNamespace

import pytest

from holdfast.system.cpu_wait import CpuWaitMeter
from holdfast_lab.sandbox import startup_progress
from holdfast_lab.sandbox.startup_progress import StallClock


@pytest.mark.parametrize(
    ("states", "cpu_wait_s", "stalled_s"),
    [
        (["copying 1%", "copying 2%", "copying 3%", "copying 4%"], 0, 0),
        (["starting", "stopped", "starting", "stopped"], 0, 200),
        (["starting"] * 4, 90, 30),
    ],
    ids=["progress", "loop", "starved"],
)
def test_clock_counts_neither_progress_nor_cpu_wait(
    monkeypatch: pytest.MonkeyPatch, states: list[str], cpu_wait_s: int, stalled_s: int
) -> None:
    monkeypatch.setattr(startup_progress, "time", SimpleNamespace(monotonic=iter(range(0, 1000, 100)).__next__))
    monkeypatch.setattr(CpuWaitMeter, "measure_wait_s", lambda *_: cpu_wait_s)
    clock = StallClock()
    for state in states:
        clock.advance([state])
    assert clock.stalled_s == stalled_s
