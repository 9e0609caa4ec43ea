"""The kernel watchdog protocol, tested on a FIFO: a write resets the timer, and "V" before closing disarms it."""

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.agent.fencing.watchdog import Watchdog, WatchdogDevice
from holdfast.core.config.settings import FencingSettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.system.cpu_wait import CpuWaitMeter
from holdfast.system.waiting import Wait
from tests.support.agent.context import returning
from tests.support.simulated_time import in_simulated_time, running


class FakeDevice:
    """FIFO that stands in for the watchdog device."""

    def __init__(self, path: Path) -> None:
        os.mkfifo(path)
        self.path = path
        self._descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)

    def read(self) -> bytes:
        try:
            return os.read(self._descriptor, 4096)
        except BlockingIOError:
            return b""

    def close(self) -> None:
        os.close(self._descriptor)


@pytest.fixture
def fifo(tmp_path: Path) -> Iterator[FakeDevice]:
    device = FakeDevice(tmp_path / "watchdog")
    yield device
    device.close()


def test_device_is_armed_by_write_and_disarmed_by_magic_close(fifo: FakeDevice) -> None:
    device = WatchdogDevice(fifo.path, 15)
    device.keep_alive()
    device.keep_alive()
    assert (device.armed, fifo.read()) == (True, b"\0\0")
    device.disarm()
    device.disarm()
    assert (device.armed, fifo.read()) == (False, b"V")


def test_missing_device_is_reported_at_startup(tmp_path: Path) -> None:
    settings = FencingSettings(watchdog_device=tmp_path / "none")
    with pytest.raises(ConfigurationError, match=r"fencing\.watchdog_device"):
        Watchdog(settings, tmp_path, lambda: True).check()
    Watchdog(FencingSettings(), tmp_path, lambda: True).check()


@in_simulated_time
async def test_watchdog_is_fed_only_on_primary_while_ha_loop_runs(
    fifo: FakeDevice, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_after(duration_s: float) -> bytes:
        await asyncio.sleep(duration_s)
        return fifo.read()

    monkeypatch.setattr(asyncio, "to_thread", returning(lambda function, state: function(state)))
    monkeypatch.setattr(CpuWaitMeter, "measure_wait_s", lambda _, elapsed_s: 0)
    is_primary = True
    settings = FencingSettings(watchdog_device=fifo.path, watchdog_timeout_s=10)
    watchdog = Watchdog(settings, fifo.path.parent, lambda: is_primary)
    assert not watchdog.adopt()
    async with running(watchdog.run()):
        assert await read_after(3) == b""
        watchdog.on_iteration_done()
        assert await read_after(20) == b"\0\0", "every 2 s, for less than half of the timeout"
        await asyncio.sleep(0.001)
        watchdog.on_iteration_done()
        assert await read_after(20) == b"\0\0\0"
        successor = Watchdog(settings, fifo.path.parent, lambda: True)
        assert successor.adopt()
        successor.on_dcs_connected()
        async with running(successor.run()):
            assert await read_after(3) == b"", "the grace period ends with the wait for the DCS"
        is_primary = False
        assert await read_after(20) == b"V"
        is_primary = True
        watchdog.on_iteration_done()
        assert await read_after(2) == b"\0"
    assert fifo.read() == b""
    watchdog.close()
    assert (fifo.read(), Watchdog(settings, fifo.path.parent, lambda: True).adopt()) == (b"V", False)


@in_simulated_time
async def test_watchdog_survives_a_missing_device_and_state_directory(tmp_path: Path) -> None:
    watchdog = Watchdog(FencingSettings(watchdog_device=tmp_path / "none"), tmp_path / "none", lambda: True)
    watchdog.on_iteration_done()
    async with running(watchdog.run()):
        await asyncio.sleep(5)
    watchdog.close()
    assert not watchdog.adopt()
    assert not Watchdog(FencingSettings(), tmp_path, lambda: True).adopt()


async def run_briefly(fifo: FakeDevice, *, on_primary: bool = True, iterates: bool = False) -> bytes:
    """Return the bytes written to the device by an agent that is killed soon after starting."""
    watchdog = Watchdog(FencingSettings(watchdog_device=fifo.path), fifo.path.parent, lambda: on_primary)
    watchdog.adopt()
    if iterates:
        watchdog.on_iteration_done()
    others = asyncio.all_tasks()
    task = asyncio.create_task(watchdog.run())
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait(asyncio.all_tasks() - others)
    return fifo.read()


async def test_restarted_agent_adopts_armed_watchdog(fifo: FakeDevice, tmp_path: Path) -> None:
    (tmp_path / "watchdog-armed").write_text("of another boot")
    assert await run_briefly(fifo, on_primary=False) == b""
    assert await run_briefly(fifo, iterates=True) == b"\0"
    assert await run_briefly(fifo) == b"\0", "fed once while waiting for the DCS"
    assert await run_briefly(fifo) == b"", "not fed again without an HA loop iteration"
    assert await run_briefly(fifo, on_primary=False) == b"\0V"
    assert await run_briefly(fifo, on_primary=False) == b""


@pytest.mark.parametrize(("waiting_share", "fed_s"), [(0.0, 7), (0.75, 29), (1.0, 239)])
async def test_time_that_ha_loop_waits_for_a_cpu_is_no_stall(
    fifo: FakeDevice, monkeypatch: pytest.MonkeyPatch, waiting_share: float, fed_s: int
) -> None:
    now_s = 0
    watchdog = Watchdog(FencingSettings(watchdog_device=fifo.path), fifo.path.parent, lambda: True)
    assert watchdog._device is not None
    with monkeypatch.context() as patch:
        patch.setattr("holdfast.agent.fencing.watchdog.monotonic_ms", lambda: 1000 * now_s)
        patch.setattr(asyncio.get_running_loop(), "time", lambda: now_s)
        patch.setattr(CpuWaitMeter, "measure_wait_s", lambda _, elapsed_s: waiting_share * elapsed_s)
        watchdog.follow_cpu_waits()
        watchdog.on_iteration_done()
        deadline = Wait(600)
        while now_s < 300:
            now_s += 1
            assert not deadline.has_expired()
            watchdog._update_device(watchdog._device)
    assert fifo.read() == bytes(fed_s)
    watchdog.close()
