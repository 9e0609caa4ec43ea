"""CPU time and memory of the services on the hosts of the test bed, by component.

A component includes all descendants of its service, also those that end during the measurement.
"""

import asyncio
import contextlib
import sys
import time
from collections.abc import Iterator, Mapping

import psutil

from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.hosts.cluster import SIDECAR_HOST, HostCluster

NODE_UNITS = {"agents": "holdfast-agent", "etcd": "holdfast-etcd", "proxies": "holdfast-proxy"}
POSTGRESQL = "PostgreSQL"
MB = 1 << 20
SETTLE_S = 15.0
"""Time for the work that follows the start of a cluster to end."""

Units = Mapping[str, str]
"""The systemd unit of each component of a host."""
Processes = Mapping[psutil.Process, str]
"""The main process of each service, with its component."""


def report_progress(message: str) -> None:
    print(f"  {time.strftime('%T')} {message}", file=sys.stderr)


def find_host_processes(cluster: HostCluster, units: Mapping[str, Units]) -> Processes:
    """Return the processes of each host's ``units``, and each node's postmaster. Raises `HoldfastError`."""
    services = {}
    for name, host_units in units.items():
        handles = {component: cluster.hosts[name].find_main_process(unit) for component, unit in host_units.items()}
        if name != SIDECAR_HOST:
            handles[POSTGRESQL] = cluster.postmaster(name)
        for component, handle in handles.items():
            if handle is None:
                raise HoldfastError(f"could not find the process of {component} on {name}")
            services[psutil.Process(handle.pid)] = component
    return services


def list_tree(process: psutil.Process, services: Processes) -> Iterator[psutil.Process]:
    """Yield a process and its descendants, except other services."""
    yield process
    with contextlib.suppress(psutil.NoSuchProcess):
        for child in process.children():
            if child not in services:
                yield from list_tree(child, services)


def read_tree_cpu_s(service: psutil.Process, services: Processes) -> float:
    """Return the CPU time of a service and of its running and ended descendants."""
    cpu_s = 0.0
    for process in list_tree(service, services):
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            cpu_s += times.user + times.system + times.children_user + times.children_system
    return cpu_s


async def measure_cpu_percent(services: Processes, seconds: float) -> dict[str, float]:
    """Return the CPU time of each component during ``seconds``, in percent of a core."""
    before = {process: (time.monotonic(), read_tree_cpu_s(process, services)) for process in services}
    await asyncio.sleep(seconds)
    percent = dict.fromkeys(services.values(), 0.0)
    for process, (started_s, cpu_s) in before.items():
        elapsed_s = time.monotonic() - started_s
        percent[services[process]] += 100 * (read_tree_cpu_s(process, services) - cpu_s) / elapsed_s
    return percent


def measure_memory_mb(services: Processes) -> float:
    """Return the sum of the proportional set sizes."""
    memory_mb = 0.0
    for service in services:
        for process in list_tree(service, services):
            with contextlib.suppress(psutil.NoSuchProcess):
                memory_mb += process.memory_full_info().pss / MB
    return memory_mb
