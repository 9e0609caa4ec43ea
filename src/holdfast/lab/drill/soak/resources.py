"""Sampling of memory, file descriptors, etcd's size and log volume, which must level off."""

from __future__ import annotations

import asyncio
import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import psutil
from pydantic import JsonValue

from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.event import Event
from holdfast.dcs.interface import MAX_EVENTS, Dcs, DcsEntry
from holdfast.lab.drill.errors import FaultInjectionError
from holdfast.lab.drill.hosts.cluster import DCS_DIR, HostCluster
from holdfast.lab.drill.hosts.volumes import VOLUME_DIR

_INTERVAL_S: Final = 30
_STAT_BLOCK_BYTES: Final = 512
_PARTS: Final = 3
_MAX_GROWTH: Final = 1.1
_NOISE: Final = {"memory_bytes": 0, "descriptors": 5, "database_bytes": 0, "state_bytes": 16384, "log_bytes_per_s": 50}
"""The growth that is tolerated in addition. The state includes short lists, such as the last 20 backup jobs."""

_FILLER_DETAIL: Final[dict[str, JsonValue]] = {"reason": "x" * 250}
"""Gives a stored event the usual size of about 650 bytes."""


def summarize(samples: Sequence[int]) -> list[int]:
    """Return the mean of each third of at least three samples."""
    size = len(samples)
    return [round(statistics.mean(samples[n * size // _PARTS : (n + 1) * size // _PARTS])) for n in range(_PARTS)]


def find_growth(levels: Mapping[str, Sequence[int]]) -> list[str]:
    """Describe the resources that still grew between the second third of a run and the last."""
    return [
        f"{name} does not level off: {first}, {second}, {last}"
        for name, (first, second, last) in levels.items()
        if last > _MAX_GROWTH * second + _NOISE[name.split()[-1]]
    ]


async def fill_event_log(dcs: Dcs) -> None:
    """Fill the event log to its limit, which takes a cluster months. Until then, etcd grows with every event."""
    for _ in range(MAX_EVENTS):
        timestamp = dcs.clock.tick()
        await dcs.append_event(Event(timestamp.ms, "drill", "drill.filler", 0, None, _FILLER_DETAIL, timestamp))


def measure_state(entries: Iterable[DcsEntry], keys: DcsKeys) -> int:
    """Return the bytes of the entries besides the event log and the permanent history of migrations.

    The full event log makes etcd's file too large to show a slow leak of other keys.
    """
    histories = keys.events, keys.migrations
    return sum(len(entry.key) + len(entry.value) for entry in entries if not entry.key.startswith(histories))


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
            keys = DcsKeys(self._cluster.name)
            with suppress(DcsUnavailableError):
                snapshot = await self._cluster.dcs().list(keys.prefix)
                self.samples["etcd state_bytes"].append(measure_state(snapshot.entries, keys))
            await asyncio.sleep(_INTERVAL_S)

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
