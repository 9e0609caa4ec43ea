"""Sampling of memory, file descriptors, etcd's size and log volume, which must be bounded."""

import asyncio
import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

import psutil

from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.dcs.interface import MAX_EVENTS
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import DCS_DIR, HostCluster
from holdfast_lab.drill.hosts.volumes import VOLUME_DIR

_INTERVAL_S: Final = 30
_STAT_BLOCK_BYTES: Final = 512
_PARTS: Final = 3
_MAX_GROWTH: Final = 1.1
_NOISE: Final = {"memory_bytes": 0, "descriptors": 5, "database_bytes": 0, "log_bytes_per_s": 50, "state_bytes": 4096}

EVENTS: Final = "etcd events"
"""Name of the number of stored events. They are the audit trail, so none is deleted until there are `MAX_EVENTS`."""
STATE: Final = "etcd state_bytes"
"""Name of the size of all other keys and values, which shows a leak that the allowance for events would hide."""
_BYTES_PER_EVENT: Final = 4096
"""Growth of etcd's file that one event explains: a page. In a full log, an event takes about 1,200 bytes."""


def summarize(samples: Sequence[int]) -> list[int]:
    """Return the mean of each third of at least three samples."""
    size = len(samples)
    return [round(statistics.mean(samples[n * size // _PARTS : (n + 1) * size // _PARTS])) for n in range(_PARTS)]


def find_growth(levels: Mapping[str, Sequence[int]]) -> list[str]:
    """Describe the resources that still grew between the second third of a run and the last, and have no bound.

    etcd's file may grow with the event log, as long as that is below its limit.
    """
    _, earlier_events, events = levels.get(EVENTS, (0, 0, 0))
    new_events = max(0, min(events, MAX_EVENTS) - earlier_events)
    problems = []
    if events > _MAX_GROWTH * MAX_EVENTS:  # writers trim the log in batches
        problems.append(f"the event log has {events} events, but its limit is {MAX_EVENTS}")
    for name, (first, second, last) in levels.items():
        if name == EVENTS:
            continue
        kind = name.split()[-1]
        explained = new_events * _BYTES_PER_EVENT if kind == "database_bytes" else 0
        if last > _MAX_GROWTH * second + _NOISE[kind] + explained:
            problems.append(f"{name} does not level off: {first}, {second}, {last}")
    return problems


def describe_event_log(levels: Mapping[str, Sequence[int]]) -> str:
    """Return the evidence that etcd's size is bounded."""
    return (
        f"by third of the run, etcd held {levels[EVENTS]} of at most {MAX_EVENTS} events, "
        f"and {levels[STATE]} bytes of other keys"
    )


class ResourceSampler:
    """The samples of one run, by names such as ``n1 agent memory_bytes``."""

    def __init__(self, cluster: HostCluster) -> None:
        self._cluster = cluster
        self._processes: dict[str, psutil.Process] = {}
        self._log_bytes: dict[str, int] = {}
        self.samples: defaultdict[str, list[int]] = defaultdict(list)

    async def run(self) -> None:
        """Sample until cancelled. Raises `FaultInjectionError` if a process restarts, which would hide its leaks."""
        while True:
            for node in self._cluster.nodes:
                await asyncio.to_thread(self._sample, node)
            await wait_for(self._sample_keys, "etcd to list its keys")
            await asyncio.sleep(_INTERVAL_S)

    async def _sample_keys(self) -> bool:
        """Return False if etcd did not respond in time."""
        keys = DcsKeys(self._cluster.name)
        try:
            entries = (await self._cluster.dcs().list(keys.prefix)).entries
        except DcsUnavailableError:
            return False
        others = [entry for entry in entries if not entry.key.startswith(keys.event_logs)]
        self.samples[EVENTS].append(len(entries) - len(others))
        self.samples[STATE].append(sum(len(entry.key) + len(entry.value) for entry in others))
        return True

    def _sample(self, node: str) -> None:
        host = self._cluster.hosts[node]
        for service in ("agent", "proxy", "etcd"):
            name = f"{node} {service}"
            if name not in self._processes and (handle := host.find_service(f"holdfast-{service}")):
                self._processes[name] = psutil.Process(handle.pid)
            process = self._processes.get(name)
            if process is None or not process.is_running():
                raise FaultInjectionError(f"the {service} of {node} has exited")
            self.samples[f"{name} memory_bytes"].append(process.memory_info().rss)
            self.samples[f"{name} descriptors"].append(process.num_fds())
        database = host.path(f"{DCS_DIR}/member/snap/db").stat()  # a sparse file, whose length rises in steps of 16 MB
        self.samples[f"{node} etcd database_bytes"].append(_STAT_BLOCK_BYTES * database.st_blocks)
        volume = host.path(VOLUME_DIR)
        logs = *volume.glob("*/*.log"), *volume.glob("*/log/*.log")
        log_bytes = len(host.read_log()) + sum(log.stat().st_size for log in logs)
        written_bytes = max(0, log_bytes - self._log_bytes.get(node, log_bytes))
        self.samples[f"{node} log_bytes_per_s"].append(written_bytes // _INTERVAL_S)
        self._log_bytes[node] = log_bytes
