"""A process's view of the workers of its proxy service (``proxy.workers``)."""

from __future__ import annotations

import asyncio
import mmap
from enum import IntEnum
from typing import Any

from holdfast.proxy.net.channel import CallHandler, Channel


class WorkerGauge(IntEnum):
    """A number that each worker publishes in shared memory."""

    CLIENTS = 0
    HELD_WRITE = 1
    HELD_READ = 2
    BASELINE = 3
    """Normal number of concurrent statements on the read-write port."""
    HEARTBEAT_MS = 4
    """Monotonic time at which the worker's event loop last ran."""


class SharedGauges:
    """Memory that forked processes share. Each value has one writer, so a stopped worker blocks no other."""

    def __init__(self, workers: int) -> None:
        self.workers = workers
        self._values = memoryview(mmap.mmap(-1, 8 * workers * len(WorkerGauge))).cast("q")

    def write(self, gauge: WorkerGauge, number: int, value: int) -> None:
        self._values[gauge * self.workers + number - 1] = value

    def read(self, gauge: WorkerGauge) -> list[int]:
        """Return the values of all workers, in the order of their numbers."""
        return self._values[gauge * self.workers : (gauge + 1) * self.workers].tolist()


class WorkerGroup:
    """The identity of this process and its access to the other workers. The default is a single process."""

    def __init__(self, number: int = 0, gauges: SharedGauges | None = None) -> None:
        self.number = number
        """From 1 to `count`, and kept by a replacement; 0 for a single process."""
        self.count = 1 if gauges is None else gauges.workers
        self.handlers: dict[str, CallHandler] = {}
        """The functions that the supervisor and the other workers can call, by name."""
        self.supervisor: Channel | None = None
        self.needs_share = asyncio.Event()
        """Set when a statement may be waiting for this worker's share of a limit to grow."""
        self._gauges = gauges

    async def call_siblings(self, method: str, *arguments: object, only: int | None = None) -> list[Any]:
        """Return the results of a handler in the other running workers, or in worker ``only``. There is no timeout."""
        if self.supervisor is None:
            return []
        return list(await self.supervisor.call("relay", only, method, arguments))

    def notify_siblings(self, method: str, *arguments: object) -> None:
        """Start a handler in the other running workers."""
        if self.supervisor is not None:
            self.supervisor.call("relay", None, method, arguments)

    def publish(self, gauge: WorkerGauge, value: int) -> int:
        """Set this worker's value, and return the sum over all workers."""
        if self._gauges is None:
            return value
        self._gauges.write(gauge, self.number, value)
        return sum(self._gauges.read(gauge))

    def try_increment(self, gauge: WorkerGauge, current: int, limit: int) -> bool:
        """Publish ``current`` + 1, unless the sum would exceed ``limit``."""
        if self.publish(gauge, current + 1) <= limit:  # written first, so that concurrent attempts see each other
            return True
        self.publish(gauge, current)
        return False

    def divide(self, total: int) -> int:
        """Return this worker's fixed part of ``total``. The parts differ by at most one."""
        return total // self.count + (0 < self.number <= total % self.count)
