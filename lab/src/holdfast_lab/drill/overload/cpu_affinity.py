"""CPU pinning that keeps an overloaded primary from slowing the clients and the proxy."""

import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.sandbox.processes import find_descendants


def isolate_server_cpu(postmaster_pids: Collection[int], other_pids: Iterable[int]) -> None:
    """Pin the postmasters' process trees to the first CPU, and the other process trees to the remaining CPUs.

    Later children inherit the affinity. Raises `FaultInjectionError` if only one CPU is available.
    """
    first, *rest = sorted(get_available_cpus())
    if not rest:
        raise FaultInjectionError("overload drills require at least two CPUs, one of them dedicated to the server")
    for pid in postmaster_pids:
        pin_process(pid, [first])  # before listing its children, because it keeps forking
    for pid in {os.getpid(), *find_descendants(*other_pids), *other_pids} - {*postmaster_pids}:
        pin_process(pid, rest)
    for pid in find_descendants(*postmaster_pids):
        pin_process(pid, [first])


def get_available_cpus() -> set[int]:
    """Return the CPUs that this process is permitted to use, regardless of its current affinity."""
    affinity = os.sched_getaffinity(0)
    try:
        os.sched_setaffinity(0, range(os.cpu_count() or 1))
        return os.sched_getaffinity(0)
    finally:
        os.sched_setaffinity(0, affinity)


def pin_process(pid: int, cores: Iterable[int]) -> None:
    """Pin all threads of a process. Do nothing if it has exited."""
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), cores)


def read_idle_time_s(core: int) -> float:
    """Return a CPU's idle time since boot."""
    for line in Path("/proc/stat").read_text().splitlines():
        name, *ticks = line.split()
        if name == f"cpu{core}":
            return int(ticks[3]) / os.sysconf("SC_CLK_TCK")
    return 0.0
