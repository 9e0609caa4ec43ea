"""Disk access on threads, so that a hung file system blocks only one thread."""

import asyncio
import os
from pathlib import Path

import pytest

from holdfast.system.disk import (
    DiskExecutor,
    DiskTimeoutError,
    read_completed_writes,
    read_disk_space,
    read_pressure,
    write_probe,
)


@pytest.fixture
def hanging(tmp_path: Path) -> Path:
    """Return a directory whose probe file is a FIFO without a reader, so that opening it for writing blocks."""
    os.mkfifo(tmp_path / "storage-probe")
    return tmp_path


async def test_hung_call_times_out_without_blocking_others(hanging: Path) -> None:
    disk = DiskExecutor()
    with pytest.raises(DiskTimeoutError, match="did not answer within 50 ms"):
        await disk.call("probe", lambda: write_probe(hanging), 50)
    with pytest.raises(DiskTimeoutError, match="has not answered an earlier call yet"):
        await disk.call("probe", lambda: write_probe(hanging), 50)
    assert await disk.call("other", lambda: 7, 5000) == 7
    released = os.open(hanging / "storage-probe", os.O_RDONLY | os.O_NONBLOCK)  # unblocks the thread
    os.close(released)


async def test_exception_on_thread_propagates_to_caller() -> None:
    def fail() -> None:
        raise FileNotFoundError("no such file")

    disk = DiskExecutor()
    for _ in range(2):
        with pytest.raises(FileNotFoundError, match="no such file"):
            await disk.call("fails", fail, 5000)


async def test_cancelled_call_raises_no_late_exception(hanging: Path) -> None:
    disk = DiskExecutor()
    task = asyncio.create_task(disk.call("probe", lambda: write_probe(hanging), None))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    released = os.open(hanging / "storage-probe", os.O_RDONLY | os.O_NONBLOCK)
    os.close(released)


def test_disk_space_and_pressure_are_plausible(tmp_path: Path) -> None:
    space = read_disk_space(tmp_path)
    assert space is not None
    assert 0 < space.free_bytes <= space.total_bytes
    assert read_disk_space(tmp_path / "missing") is None
    waits = read_pressure()
    assert waits is None or 0 <= waits.cpu <= 100


def test_completed_writes_are_counted_only_for_block_devices(tmp_path: Path) -> None:
    assert read_completed_writes(os.makedev(0, 5)) is None  # tmpfs, network and overlay file systems
    device = os.stat(tmp_path).st_dev
    before = read_completed_writes(device)
    write_probe(tmp_path)
    after = read_completed_writes(device)
    assert (before is None) == (after is None)
    assert before is None or after is None or after > before
