"""The memory and CPUs that a process may use, according to the host and its control groups of either version.

Sources: cgroups(7), and the kernel's admin-guide/cgroup-v2 and admin-guide/cgroup-v1/memory.
"""

import os
from contextlib import suppress
from functools import lru_cache
from pathlib import PurePath
from typing import NamedTuple

from holdfast.system.procfs import read_counters, read_kernel_file

_PROC = "/proc"
_MEMORY_FILES = {
    "memory.max": (b"anon ", b"shmem ", b"pagetables ", b"slab_unreclaimable "),
    "memory.limit_in_bytes": (b"total_rss ", b"total_shmem "),
}
"""For each version, the file with the limit, and the entries of ``memory.stat`` that only swapping could free."""


class MemoryBudget(NamedTuple):
    """The lowest limit, and the amount that can still be allocated without swapping."""

    total_bytes: int
    available_bytes: int


def read_memory_budget(pid: int | None = None) -> MemoryBudget:
    """Return the memory of a process, by default this one. A limit that cannot be read is ignored."""
    total_kib, available_kib = read_counters(f"{_PROC}/meminfo", b"MemTotal:", b"MemAvailable:")
    total_bytes = 1024 * total_kib
    available_bytes = 1024 * available_kib
    for group in list_groups(pid, "memory"):
        for name, counters in _MEMORY_FILES.items():
            with suppress(OSError, ValueError):  # there is no limit at this level
                if (limit_bytes := int(read_kernel_file(f"{group}/{name}"))) < 1024 * total_kib:
                    used_bytes = sum(read_counters(f"{group}/memory.stat", *counters))
                    total_bytes = min(total_bytes, limit_bytes)
                    available_bytes = min(available_bytes, max(0, limit_bytes - used_bytes))
    return MemoryBudget(total_bytes, available_bytes)


def count_cpus(pid: int | None = None) -> float:
    """Return the CPUs that the affinity and the quotas allow a process, by default this one. Raises `OSError`."""
    cpus: float = len(os.sched_getaffinity(pid or 0))
    for group in list_groups(pid, "cpu"):
        for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
            with suppress(OSError, ValueError):  # there is no limit at this level
                text = b" ".join(read_kernel_file(f"{group}/{name}") for name in names)
                quota_us, period_us = map(int, text.split())
                if quota_us > 0:
                    cpus = min(cpus, quota_us / period_us)
    return cpus


def list_groups(pid: int | None, controller: str) -> tuple[str, ...]:
    """Return the directories of a process's group and of its ancestors, in the hierarchy that has ``controller``."""
    try:
        return _locate_groups(read_kernel_file(f"{_PROC}/{pid or 'self'}/cgroup"), controller)
    except OSError:
        return ()


@lru_cache(maxsize=8)
def _locate_groups(membership: bytes, controller: str) -> tuple[str, ...]:
    """Return the directories of a group and its visible ancestors. A container may have only a subtree mounted."""
    entries = (line.split(":", 2) for line in os.fsdecode(membership).splitlines())
    paths = {name: path for _, names, path in entries for name in names.split(",")}
    is_version_1 = controller in paths
    group = PurePath(paths.get(controller if is_version_1 else "", ""))
    for line in reversed(os.fsdecode(read_kernel_file(f"{_PROC}/self/mountinfo")).splitlines()):
        _, _, _, root, mount_point, *_, kind, _, options = line.split(" ")
        is_match = kind == "cgroup" and controller in options.split(",") if is_version_1 else kind == "cgroup2"
        if is_match and group.is_relative_to(root):
            relative = group.relative_to(root)
            return tuple(str(mount_point / path) for path in (relative, *relative.parents))
    return ()
