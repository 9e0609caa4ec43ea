"""Time that processes wait for a CPU, and a timeout that does not count it.

A process on a saturated host is runnable most of the time. One that is stopped, blocked or idle is not, and one that
spins gets its CPU time counted. The source is ``/proc/PID/schedstat`` (Linux, Documentation/scheduler/sched-stats.rst).
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from types import TracebackType
from typing import Final, Self

from holdfast.core.model.retry_timeout import RetryTimeout
from holdfast.system.procfs import read_kernel_file

_MIN_SAMPLES: Final = 4
_MAX_SAMPLE_INTERVAL_S: Final = 1.0
_TIMER_RESOLUTION_S: Final = 0.005

PidSource = Callable[[], Iterable[int]]
"""Function that returns the IDs of the processes or threads on which an operation depends at the moment."""

cpu_wait_listener: Final[ContextVar[Callable[[float], None] | None]] = ContextVar("cpu_wait_listener", default=None)
"""Function that receives the seconds by which a timeout of this task, or of one that it starts, has been extended."""


def _report_extension(extension_s: float) -> None:
    if (listener := cpu_wait_listener.get()) is not None:
        listener(extension_s)


@dataclass(frozen=True, slots=True)
class _SchedulerTimes:
    ran_s: float
    waited_s: float
    is_runnable: bool
    sleeps: int
    """Number of times that the process has blocked."""


def _read_scheduler_times(pid: int) -> _SchedulerTimes | None:
    try:
        status = read_kernel_file(f"/proc/{pid}/status")
        sleeps = int(status.partition(b"\nvoluntary_ctxt_switches:")[2].split()[0])
        fields = read_kernel_file(f"/proc/{pid}/schedstat").split()
        return _SchedulerTimes(int(fields[0]) / 1e9, int(fields[1]) / 1e9, b"\nState:\tR" in status, sleeps)
    except (OSError, ValueError, IndexError):  # it has exited, or the kernel lacks CONFIG_SCHED_INFO
        return None


def list_process_tree(pid: int) -> list[int]:
    """Return ``pid`` and the IDs of its descendants, without those that other threads than the first have started."""
    tree = [pid]
    with contextlib.suppress(OSError):
        for child in read_kernel_file(f"/proc/{pid}/task/{pid}/children").split():
            tree += list_process_tree(int(child))
    return tree


class CpuWaitMeter:
    """Sampler of the CPU wait of the calling thread and of the processes that ``list_pids`` returns."""

    def __init__(self, list_pids: PidSource = tuple) -> None:
        self._list_pids = list_pids
        self._times: dict[int, _SchedulerTimes] = {}

    def measure_wait_s(self, elapsed_s: float) -> float:
        """Return the longest time that one of them has waited since the previous call, made ``elapsed_s`` ago."""
        previous = self._times
        self._times = {}
        longest_s = 0.0
        own_id = threading.get_native_id()
        for pid in {own_id, *self._list_pids()}:
            times = _read_scheduler_times(pid)
            if times is None:
                continue
            self._times[pid] = times
            if pid == own_id and pid not in previous:
                continue  # a thread always finds itself runnable
            before = previous.get(pid, times)
            longest_s = max(longest_s, times.waited_s - before.waited_s)
            if before.is_runnable and times.sleeps == before.sleeps:
                # The kernel adds a wait only when it ends, and may omit throttling by a cgroup's CPU limit.
                longest_s = max(longest_s, elapsed_s - (times.ran_s - before.ran_s))
        return min(longest_s, elapsed_s)


class CpuAwareTimeout:
    """A variant of `asyncio.timeout` that does not count waiting for a CPU. It raises `TimeoutError`.

    The clock stops while this process, or one that ``list_pids`` returns, waits for a CPU, and while this process is
    suspended. It must therefore not bound a lease. A ``timeout_s`` of None never expires. An operation that ends within
    a quarter of the time causes no system call.
    """

    def __init__(self, timeout_s: float | None, list_pids: PidSource = tuple, *, max_factor: int = 30) -> None:
        """Expire after ``max_factor`` times ``timeout_s`` in any case."""
        self._max_factor = max_factor
        self._timeout_s = timeout_s
        self._meter = CpuWaitMeter(list_pids)
        self._scope = asyncio.timeout(None)
        self._timer: asyncio.TimerHandle | None = None
        self._interval_s = 0.0
        self._remaining_s = 0.0
        self._limit_s = 0.0

    async def __aenter__(self) -> Self:
        await self._scope.__aenter__()
        self.restart()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timeout_s = None
        await self._scope.__aexit__(kind, error, trace)

    def restart(self) -> None:
        """Grant the whole time again, because the operation has made progress. This has no effect after expiry."""
        if self._timeout_s is None:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._interval_s = min(self._timeout_s / _MIN_SAMPLES, _MAX_SAMPLE_INTERVAL_S)
        self._remaining_s = self._timeout_s
        self._limit_s = asyncio.get_running_loop().time() + self._max_factor * self._timeout_s
        self._schedule()

    def _schedule(self) -> None:
        loop = asyncio.get_running_loop()
        step_s = min(self._interval_s, self._remaining_s)
        self._timer = loop.call_later(step_s, self._count, loop.time(), step_s)

    def _count(self, since_s: float, step_s: float) -> None:
        now_s = asyncio.get_running_loop().time()
        elapsed_s = now_s - since_s
        counted_s = min(elapsed_s - self._meter.measure_wait_s(elapsed_s), step_s)
        self._remaining_s -= counted_s
        _report_extension(elapsed_s - counted_s)
        if self._remaining_s > _TIMER_RESOLUTION_S and now_s < self._limit_s:
            self._schedule()
            return
        self._timeout_s = None
        # This takes effect in a later iteration of the loop, so that a response that has already arrived counts.
        self._scope.reschedule(now_s + min(self._remaining_s, _TIMER_RESOLUTION_S))


class CpuAwareDeadline:
    """The equivalent of `CpuAwareTimeout` for a polling loop whose steps must not be cancelled."""

    def __init__(self, timeout_s: float, list_pids: PidSource = tuple, *, max_factor: int = 30) -> None:
        self._meter = CpuWaitMeter(list_pids)
        self._interval_s = min(timeout_s / _MIN_SAMPLES, _MAX_SAMPLE_INTERVAL_S)
        self._remaining_s = timeout_s
        self._counted_at_s = asyncio.get_running_loop().time()
        self._limit_s = self._counted_at_s + max_factor * timeout_s

    def has_passed(self) -> bool:
        """Return whether the time is used up. Call this at least four times within it, and once a second."""
        now_s = asyncio.get_running_loop().time()
        elapsed_s = now_s - self._counted_at_s
        if elapsed_s >= min(self._interval_s, self._remaining_s):
            self._counted_at_s = now_s
            counted_s = min(elapsed_s - self._meter.measure_wait_s(elapsed_s), self._interval_s)
            self._remaining_s -= counted_s
            _report_extension(elapsed_s - counted_s)
        return self._remaining_s <= 0 or now_s >= self._limit_s


@contextlib.asynccontextmanager
async def limit_attempt(timeout: RetryTimeout) -> AsyncIterator[None]:
    """Limit one request to a remote process with a `CpuAwareTimeout`, and adjust ``timeout`` for the next one."""
    clock = asyncio.get_running_loop().time
    started_s = clock()
    allowed_s = timeout.current_s
    try:
        async with CpuAwareTimeout(allowed_s):
            yield
    except TimeoutError:
        timeout.record_timeout(allowed_s)
        raise
    timeout.record_response(clock() - started_s)
