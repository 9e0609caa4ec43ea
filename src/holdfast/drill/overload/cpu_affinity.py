"""The primary's PostgreSQL on a core of its own, so that an overload of it is not one of the clients or the proxy."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from holdfast.drill.scenario import FaultInjectionError
from holdfast.sandbox.processes import find_descendants


def isolate_server_cpu(postmaster_pid: int, other_pids: Iterable[int]) -> None:
    """Pin a postmaster and all below it to the first core, and other processes, with all below them, to the rest.

    What they start later stays with them. Raises NotInjected on a machine of one core.
    """
    first, *rest = sorted(get_available_cpus())
    if not rest:
        raise FaultInjectionError("one core is not enough: the load must not take it from the server")
    pin_process(postmaster_pid, [first])  # before its children are listed: a new primary forks all the time
    for pid in {os.getpid(), *find_descendants(*other_pids), *other_pids} - {postmaster_pid}:
        pin_process(pid, rest)
    for pid in find_descendants(postmaster_pid):
        pin_process(pid, [first])


def get_available_cpus() -> set[int]:
    """The cores that this machine lets us have, whatever we are pinned to (sched_setaffinity(2) leaves out others)."""
    affinity = os.sched_getaffinity(0)
    try:
        os.sched_setaffinity(0, range(os.cpu_count() or 1))
        return os.sched_getaffinity(0)
    finally:
        os.sched_setaffinity(0, affinity)


def pin_process(pid: int, cores: Iterable[int]) -> None:
    """All threads of a process; nothing happens if it has ended."""
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), cores)


def read_idle_time_s(core: int) -> float:
    """For how long a core had nothing to do since the machine started (proc(5), "stat")."""
    for line in Path("/proc/stat").read_text().splitlines():
        name, *ticks = line.split()
        if name == f"cpu{core}":
            return int(ticks[3]) / os.sysconf("SC_CLK_TCK")
    return 0.0
