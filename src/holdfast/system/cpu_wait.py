"""Time that processes wait for a CPU, which `holdfast.system.waiting` does not count against a timeout.

A process on a saturated host is runnable most of the time. One that is stopped, blocked or idle is not, and one that
spins gets its CPU time counted. The source is ``/proc/PID/schedstat`` (Linux, Documentation/scheduler/sched-stats.rst).
"""

import contextlib
import threading
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from holdfast.system.procfs import read_kernel_file

PidSource = Callable[[], Iterable[int]]
"""Function that returns the IDs of the processes or threads on which an operation depends at the moment."""

cpu_wait_listener: Final[ContextVar[Callable[[float], None] | None]] = ContextVar("cpu_wait_listener", default=None)
"""Function that receives the seconds by which a timeout of this task, or of one that it starts, has been extended."""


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
    except OSError, ValueError, IndexError:  # it has exited, or the kernel lacks CONFIG_SCHED_INFO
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
