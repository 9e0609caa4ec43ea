import asyncio
import random
from types import SimpleNamespace

import pytest

from holdfast.proxy import clock
from holdfast.proxy.admission import admission, quarantine, ramp_control, server_load


@pytest.fixture
def loop_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make admission control read monotonic and Unix time from the running loop, and use the mean jitter."""

    def read_s() -> float:
        return asyncio.get_running_loop().time()

    for module in (admission, clock, quarantine, ramp_control, server_load):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=read_s, time=read_s))
    monkeypatch.setattr(random, "random", lambda: 0.5)
