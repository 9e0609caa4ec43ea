"""Busy processes that compete with the hosts of a test bed for one CPU."""

import contextlib
import os
import subprocess
from collections.abc import Iterator, Sequence
from typing import Final

from holdfast.system.procfs import read_kernel_file
from holdfast_lab.drill.hosts.cleanup import list_cgroups
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.host import Host
from holdfast_lab.drill.overload.cpu_affinity import pin_process

BUSY_PROCESSES: Final = 12
"""About eight of the cluster's own processes are runnable too, which leaves each a twentieth of the CPU."""


def get_starved_cpu() -> int:
    return max(os.sched_getaffinity(0))


@contextlib.contextmanager
def starve_hosts(cluster: HostCluster, hosts: Sequence[Host] = ()) -> Iterator[list[int]]:
    """Confine ``hosts``, or all, to one CPU, where the busy processes run during the block. Provide their PIDs."""
    cpus = [get_starved_cpu()]
    for host in hosts or cluster.hosts.values():
        for process in host.list_processes():
            pin_process(process.pid, cpus)
    with contextlib.ExitStack() as stack:
        pids = []
        for _ in range(BUSY_PROCESSES):
            # Linux divides a CPU between control groups or sessions first (sched(7)), so each process gets its own.
            busy = subprocess.Popen(["sh", "-c", "while :; do :; done"], cwd=cluster.bed.root, start_new_session=True)
            stack.enter_context(busy)
            stack.callback(busy.kill)
            pin_process(busy.pid, cpus)
            for cgroup in filter(os.path.exists, list_cgroups(cluster.bed.root)):
                (cgroup / str(busy.pid)).mkdir(exist_ok=True)
                (cgroup / str(busy.pid) / "cgroup.procs").write_text(str(busy.pid))
            pids.append(busy.pid)
        yield pids


def read_cpu_share_percent(pid: int) -> float:
    """Return the part of a CPU that a process's first thread got while it wanted one. Raises `OSError`."""
    fields = read_kernel_file(f"/proc/{pid}/schedstat").split()
    ran_ns = int(fields[0])
    waited_ns = int(fields[1])
    return round(100 * ran_ns / max(1, ran_ns + waited_ns), 1)
