"""File system calls on dedicated threads, so that stalled storage cannot block the HA loop.

The default executor is unsuitable: a few blocked calls would exhaust it and stall name resolution too.
"""

import asyncio
import contextlib
import os
import queue
import threading
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar

import psutil

from holdfast.core.model.errors import BusyError, HoldfastError, PostgresError
from holdfast.core.model.node_health import DiskSpace, ResourcePressure
from holdfast.system.procfs import read_kernel_file
from holdfast.system.waiting import Wait

_PROBE_FILE = "storage-probe"
_PROBE_BYTES = 4096
_COMPLETED_WRITE_FIELDS = (4, 15)
"""Fields of a device's ``stat``: writes completed, and flushes (since Linux 5.5)."""
_RESOURCES = ("cpu", "io", "memory")
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class DiskTimeoutError(PostgresError, BusyError):
    """A file system call that timed out and may still complete."""


class _DiskThread:
    """A daemon thread that is reused, because starting one costs more than a typical call.

    Unlike `ThreadPoolExecutor`, it does not keep the process from exiting while a call is blocked.
    """

    _idle: ClassVar[list[_DiskThread]] = []

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="disk", daemon=True)
        self._thread.start()

    @classmethod
    def submit(cls, function: Callable[[], None]) -> int:
        """Start ``function`` at once, on a new thread if none is idle, and return the kernel's ID of the thread."""
        try:
            thread = cls._idle.pop()
        except IndexError:
            thread = cls()
        thread._calls.put(function)
        assert thread._thread.native_id is not None
        return thread._thread.native_id

    def _run(self) -> None:
        while True:
            self._calls.get()()
            self._idle.append(self)


os.register_at_fork(after_in_child=_DiskThread._idle.clear)  # a forked process has none of the threads


class DiskExecutor:
    """Runner of blocking file system calls on threads, with at most one call in progress for each purpose.

    A *purpose* is any name that the caller chooses. While a call is blocked, others with the same purpose fail at once,
    so that a stalled disk does not accumulate threads.
    """

    def __init__(self) -> None:
        self._in_flight: dict[str, asyncio.Future[object]] = {}

    async def call[T](self, purpose: str, function: Callable[[], T], deadline_ms: int | None) -> T:
        """Run ``function`` on a thread; raise `DiskTimeoutError` after ``deadline_ms``, unless that is None."""
        if purpose in self._in_flight:
            raise DiskTimeoutError(f"the file system has not answered an earlier call yet ({purpose})")
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        self._in_flight[purpose] = future  # type: ignore[assignment]
        future.add_done_callback(lambda _: self._in_flight.pop(purpose, None))

        def deliver(result: T | None, error: Exception | None) -> None:
            if future.cancelled():
                return
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(result)  # type: ignore[arg-type]

        def run() -> None:
            result: T | None = None
            error: Exception | None = RuntimeError(f"unexpected error in a disk thread ({purpose}); see the log")
            try:
                result = function()
                error = None
            except (OSError, ValueError, HoldfastError, psutil.Error) as expected:
                error = expected
            finally:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(deliver, result, error)

        thread_id = _DiskThread.submit(run)
        try:
            with contextlib.suppress(TimeoutError):
                async with Wait(None if deadline_ms is None else deadline_ms / 1000, lambda: [thread_id]):
                    await asyncio.wait({future})
        except asyncio.CancelledError:
            future.add_done_callback(_discard_result)
            raise
        if not future.done():
            future.add_done_callback(_discard_result)
            raise DiskTimeoutError(f"the file system did not answer within {deadline_ms} ms ({purpose})")
        return future.result()


async def run_on_disk_thread[T](function: Callable[[], T]) -> T:
    """Run ``function`` on a thread without a timeout. If the caller is cancelled, the call continues unobserved."""
    return await DiskExecutor().call("storage", function, None)


def _discard_result[T](future: asyncio.Future[T]) -> None:
    if not future.cancelled():
        future.exception()


def write_probe(side_dir: Path) -> None:
    """Write and fsync one block next to the data directory, to measure storage latency."""
    descriptor = os.open(side_dir / _PROBE_FILE, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        os.pwrite(descriptor, b"\0" * _PROBE_BYTES, 0)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def read_disk_space(directory: Path) -> DiskSpace | None:
    """Return the space on a directory's file system, or None if it cannot be read."""
    try:
        fs_stat = os.statvfs(directory)
        device = os.stat(directory).st_dev
        boot_id = read_kernel_file(str(BOOT_ID)).decode().strip()
    except OSError:
        return None
    free = fs_stat.f_bavail * fs_stat.f_frsize
    total = fs_stat.f_blocks * fs_stat.f_frsize
    return DiskSpace(free, total, f"{boot_id}:{device}")


def read_completed_writes(device: int) -> int | None:
    """Return a block device's completed writes and flushes; None without one (network, overlay, Btrfs).

    The counters can be read while the device is stalled (Documentation/admin-guide/iostats.rst).
    """
    try:
        counts = read_kernel_file(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").split()
        return sum(int(counts[field]) for field in _COMPLETED_WRITE_FIELDS if field < len(counts))
    except OSError, ValueError:
        return None


def read_pressure() -> ResourcePressure | None:
    """Return pressure stall information, or None if the kernel has none."""
    try:
        averages = [_parse_some_avg10(read_kernel_file(f"/proc/pressure/{name}").decode()) for name in _RESOURCES]
    except OSError, ValueError, IndexError:
        return None
    return ResourcePressure(*averages)


def _parse_some_avg10(text: str) -> float:
    """Return the ten-second average of "some" (Documentation/accounting/psi.rst)."""
    return float(text.split("avg10=", 1)[1].split()[0])
