"""Timeouts that distinguish a slow operation from one that has stopped."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass

from holdfast.core.config.timeouts import MAX_TIMEOUT_PERIODS
from holdfast.system.cpu_wait import CpuAwareTimeout, list_process_tree
from holdfast.system.procfs import read_counters, read_kernel_file

_SAMPLES_PER_TIMEOUT = 20

WaitCondition = Callable[[], bool | Awaitable[bool]]
"""Function that returns whether a response can still be expected. It must not raise."""


@contextlib.asynccontextmanager
async def timeout_unless(
    should_wait: WaitCondition, timeout_s: float, limit_s: float = math.inf
) -> AsyncIterator[None]:
    """Raise `TimeoutError` after ``timeout_s``, unless ``should_wait`` then grants the same time again.

    The block gets at most `MAX_TIMEOUT_PERIODS` such periods, and no new one once they add up to ``limit_s``.
    Unlike a retry, this keeps the work that a slow peer has already done, and is safe for a request that must not
    be repeated.
    """

    async def expire() -> None:
        try:
            for period in range(1, MAX_TIMEOUT_PERIODS + 1):
                with contextlib.suppress(TimeoutError):
                    async with CpuAwareTimeout(timeout_s):
                        await asyncio.Event().wait()
                if period * timeout_s >= limit_s:
                    return
                answer = should_wait()
                if not isinstance(answer, bool):
                    answer = await answer
                if not answer:
                    return
        finally:
            if not task.cancelling():
                scope.reschedule(0)

    async with asyncio.timeout(None) as scope:
        task = asyncio.create_task(expire())
        try:
            yield
        finally:
            task.cancel()


@contextlib.asynccontextmanager
async def timeout_when_idle(pid: int, timeout_s: float) -> AsyncIterator[None]:
    """Raise `TimeoutError` once a program has neither worked nor waited for a CPU or a disk for ``timeout_s``."""

    async def watch() -> None:
        previous: dict[int, _Usage] = {}
        while True:
            await asyncio.sleep(timeout_s / _SAMPLES_PER_TIMEOUT)
            current = _read_usage(pid)
            if any(usage.has_advanced(previous.get(member)) for member, usage in current.items()):
                previous = current
                timeout.restart()

    async with CpuAwareTimeout(timeout_s) as timeout:
        task = asyncio.create_task(watch())
        try:
            yield
        finally:
            task.cancel()


@dataclass(frozen=True, slots=True)
class _Usage:
    is_busy: bool
    cpu_ticks: int
    io_bytes: int

    def has_advanced(self, earlier: _Usage | None) -> bool:
        if earlier is None or self.is_busy:
            return True
        # A process that only wakes up to send keepalives also gains a tick at times.
        return self.io_bytes != earlier.io_bytes or self.cpu_ticks > earlier.cpu_ticks + 1


def _read_usage(root: int) -> dict[int, _Usage]:
    """Return, by PID, the counters of a process and of the descendants that it may be waiting for. See proc(5)."""
    channel = b""
    with contextlib.suppress(OSError):
        channel = read_kernel_file(f"/proc/{root}/wchan")
    waits_for_network = b"poll" in channel or b"select" in channel
    usage = {}
    for pid in list_process_tree(root):
        try:
            fields = read_kernel_file(f"/proc/{pid}/stat").rpartition(b")")[2].split()
        except OSError:
            continue
        state = fields[0]
        cpu_ticks = int(fields[11]) + int(fields[12])
        io_bytes = sum(read_counters(f"/proc/{pid}/io", b"rchar:", b"wchar:"))
        usage[pid] = _Usage(state in (b"R", b"D"), cpu_ticks, io_bytes)
        is_stopped = state in (b"T", b"t")
        if pid == root and (waits_for_network or is_stopped):
            break  # the child of pg_basebackup keeps streaming WAL while the copy makes no progress
    return usage
