"""Collection of the evidence that ties a crash of the local server to a backend."""

import asyncio
import mmap
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from holdfast.core.model.crash import BackendEvidence
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.findings import LOW_MEMORY_PERCENT
from holdfast.core.quarantine_rules import MIN_MEMORY_LIMIT_BYTES
from holdfast.postgres.crash_attribution import (
    GROWTH_BYTES,
    MemoryHistory,
    find_crashed_backend,
)
from holdfast.postgres.instance import Instance
from holdfast.postgres.process import Postmaster, read_child_titles
from holdfast.postgres.startup_errors import ServerLogCursor
from holdfast.postgres.wal.control_file import read_control
from holdfast.system import pacing, schedule
from holdfast.system.cgroups import read_memory_budget
from holdfast.system.disk import DiskTimeoutError
from holdfast.system.file_status import path_exists
from holdfast.system.procfs import read_counters, read_kernel_file, read_process_state
from holdfast.system.waiting import Wait

_log = structlog.get_logger(__name__)

POLL_S: Final = 0.04
"""Interval between reads of the host's memory use. A backend can allocate 1 GiB per second."""
IDLE_POLL_S: Final = 0.25
"""That interval on an idle cluster, until the memory use changes."""
MAX_SCAN_INTERVAL_S: Final = 2.0
"""Backends are scanned when the host's memory use changes, and at least this often."""
MAX_SCAN_CPU_SHARE: Final = 0.05
"""Share of one CPU that scans may use when the host's memory use keeps changing."""
SCAN_CPU_BURST_S: Final = 0.1
"""CPU time that scans may use before that limit applies."""
LOG_FLUSH_S: Final = 0.02
"""Time for the logging collector, which outlives the postmaster, to write the last lines."""

_PARALLEL_WORKER: Final = re.compile(r"parallel worker for PID (\d+)\s*$")


class CrashMonitor:
    """Observer of each postmaster of an instance, from its start to its exit."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._large_backends: dict[int, int] = {}
        self._has_large_backends = asyncio.Event()
        self._killed: Postmaster | None = None

    def inject_crash(self) -> None:
        """Kill the server without attributing the crash to a backend. Raises `PostgresError` if it is not running."""
        self._killed = self._instance.require_postmaster()
        self._killed.kill()

    async def wait_for_large_backends(self) -> Mapping[int, int]:
        """Wait for a scan that finds backends that could exceed a memory limit. Return their private bytes by PID.

        Scans run only during `wait_for_evidence`.
        """
        await self._has_large_backends.wait()
        self._has_large_backends.clear()
        return self._large_backends

    async def wait_for_evidence(self) -> BackendEvidence | None:
        """Wait until the running postmaster, or the next one, exits. Return the responsible backend, if any."""
        instance = self._instance
        await Wait(None, poll_s=POLL_S).until(lambda: instance.running)
        postmaster = instance.require_postmaster()
        log = instance.log_cursor
        by_memory = await self._sample_until_exit(postmaster)
        if postmaster.exited_cleanly or postmaster is self._killed:
            return None
        if postmaster.was_killed:  # no backend's exit has ended it, whatever the log says
            return by_memory
        await schedule.delay(LOG_FLUSH_S)
        logged = find_crashed_backend(await self._read_log(log), postmaster.pid, by_memory)
        # Without a kill, nothing shows that the growth has exhausted the memory.
        return logged or (by_memory and replace(by_memory, is_sudden=False))

    async def _read_log(self, mark: ServerLogCursor | None) -> str:
        with suppress(DiskTimeoutError):
            if mark is not None:
                return await self._instance.run_disk_io("crash log", mark.read_text)
        return ""

    async def _sample_until_exit(self, postmaster: Postmaster) -> BackendEvidence | None:
        """Sample on a thread, whose wake-up costs a fraction of an iteration of the event loop."""
        instance = self._instance
        cancelled = threading.Event()
        loop = asyncio.get_running_loop()

        def is_running() -> bool:
            return instance.postmaster is postmaster and not postmaster.exited.is_set() and not cancelled.is_set()

        def on_scan(sizes_bytes: Mapping[int, int]) -> None:
            large = {pid: size for pid, size in sizes_bytes.items() if size >= MIN_MEMORY_LIMIT_BYTES}
            if large and is_running():
                self._large_backends = large
                loop.call_soon_threadsafe(self._has_large_backends.set)

        pacer = pacing.current_pacer.get()

        def sleep(is_changing: bool) -> None:
            if pacer is not None and pacer.is_idle and not pacer.has_clients and not is_changing:
                cancelled.wait(IDLE_POLL_S)
            else:
                cancelled.wait(POLL_S)

        exit_watch = asyncio.create_task(postmaster.exited.wait())
        exit_watch.add_done_callback(lambda _: cancelled.set())
        try:
            return await instance.disk.call(
                "memory", partial(_sample_memory, postmaster.pid, is_running, on_scan, sleep), None
            )
        finally:
            exit_watch.cancel()
            cancelled.set()


def _sample_memory(
    postmaster_pid: int,
    is_running: Callable[[], bool],
    on_scan: Callable[[Mapping[int, int]], None],
    sleep: Callable[[bool], None],
) -> BackendEvidence | None:
    """Track the memory of the backends while ``is_running``, then return the one that explains a crash, if any."""
    history = MemoryHistory()
    titles: dict[int, str] = {}
    scanned_s = 0.0
    scanned_kib = 0
    credit_s = 0.0
    oom_kills = _count_oom_kills()
    shortage_s = changed_s = -MAX_SCAN_INTERVAL_S
    while is_running():
        used_kib, free_kib, total_kib = read_counters("/proc/meminfo", b"AnonPages:", b"MemAvailable:", b"MemTotal:")
        now_s = time.monotonic()
        if 100 * free_kib < LOW_MEMORY_PERCENT * total_kib:
            shortage_s = now_s
        earned_s = min(SCAN_CPU_BURST_S, credit_s + MAX_SCAN_CPU_SHARE * (now_s - scanned_s))
        has_changed = 1024 * abs(used_kib - scanned_kib) >= GROWTH_BYTES
        if has_changed:
            changed_s = now_s
        is_due = has_changed or now_s - scanned_s >= MAX_SCAN_INTERVAL_S
        if is_due and earned_s > 0:
            started_s = time.thread_time()
            titles = read_child_titles(postmaster_pid, known=titles)
            sizes_bytes = read_private_bytes(titles)
            # A busy event loop notices the exit late. The backends would seem to have ended before the crash.
            if not _is_process_alive(postmaster_pid):
                break
            history.record(sizes_bytes, 1000 * now_s)
            on_scan(sizes_bytes)
            budget = read_memory_budget(postmaster_pid)  # too expensive for every iteration
            if 100 * budget.available_bytes < LOW_MEMORY_PERCENT * budget.total_bytes:
                shortage_s = now_s
            scanned_s = now_s
            scanned_kib = used_kib
            credit_s = earned_s - (time.thread_time() - started_s)
            if (counted := _count_oom_kills()) != oom_kills:
                oom_kills = counted
                shortage_s = now_s
        sleep(now_s - changed_s < IDLE_POLL_S)
    now_s = time.monotonic()
    while is_running():  # the caller needs the exit status
        sleep(True)
    is_memory_low = now_s - shortage_s < MAX_SCAN_INTERVAL_S or _count_oom_kills() != oom_kills
    return history.find_responsible(1000 * now_s, out_of_memory=is_memory_low)


def _is_process_alive(pid: int) -> bool:
    state = read_process_state(pid)
    if state is None:  # also when this process is out of memory or file descriptors
        return path_exists(Path(f"/proc/{pid}"))
    return state[0] != "Z"


def read_private_bytes(titles: Mapping[int, str]) -> dict[int, int]:
    """Return private resident bytes by backend, including its parallel workers."""
    sizes_bytes: Counter[int] = Counter()
    for pid, title in titles.items():
        with suppress(OSError, ValueError):  # the process has exited
            _, resident, shared = map(int, read_kernel_file(f"/proc/{pid}/statm").split()[:3])
            leader = _PARALLEL_WORKER.search(title)
            sizes_bytes[int(leader[1]) if leader else pid] += (resident - shared) * mmap.PAGESIZE
    return sizes_bytes


def _count_oom_kills() -> int:
    return read_counters("/proc/vmstat", b"oom_kill ")[0]


async def is_crashed_primary(instance: Instance) -> bool:
    """Return whether the stopped data directory belongs to a crashed primary and is not a base backup."""
    layout = instance.layout
    if instance.running or not layout.is_complete():
        return False
    try:
        control = await read_control(instance.installation, layout.data_dir, instance.user)
    except PostgresError as error:
        _log.warning("could not read the control file", node=instance.node, error=str(error))
        return False
    is_base_backup = await asyncio.to_thread(path_exists, layout.data_dir / "backup_label")
    return control.state in ("in production", "in crash recovery") and not is_base_backup
