"""Measurement of the CPU time and temporary file usage of statements."""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import psutil

from holdfast.core.model.client_sessions import ActiveSession, StatementId
from holdfast.postgres.instance import Instance
from holdfast.system.disk import DiskTimeoutError
from holdfast.system.file_status import is_directory

_PARALLEL_WORKERS_QUERY: Final = "SELECT leader_pid, pid FROM pg_stat_activity WHERE backend_type = 'parallel worker'"
_TEMP_FILE_PID: Final = re.compile(r"pgsql_tmp(\d+)\.")
"""Temporary files, and the directories shared with parallel workers, are named after the backend's PID."""


class ResourceUsageTracker:
    """Usage per statement. CPU time counts from the first poll that saw it, to exclude the session's earlier work."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._cpu_times: dict[StatementId, _StatementCpuTime] = {}

    async def measure(self, sessions: Sequence[ActiveSession]) -> tuple[ActiveSession, ...]:
        """Return the sessions with ``cpu_ms`` and ``temp_bytes`` filled in. Raises `PostgresError`."""
        workers: dict[int, list[int]] = defaultdict(list)
        for leader, pid in await self._instance.get_session("activity").fetch(_PARALLEL_WORKERS_QUERY):
            workers[leader].append(pid)
        scan = partial(measure_temp_files, self._instance.layout.data_dir)
        temp_sizes: Mapping[int, int] = {}
        with suppress(DiskTimeoutError, OSError):  # the other limits matter most when the disk is overloaded
            temp_sizes = await self._instance.run_disk_io("temporary files", scan)
        active = [session.id for session in sessions if session.is_active]
        self._cpu_times = {key: self._cpu_times.get(key) or _StatementCpuTime(key[0]) for key in active}
        measured = []
        for session in sessions:
            pid = session.id[0]
            cpu_time = self._cpu_times.get(session.id)
            measured.append(
                replace(
                    session,
                    cpu_ms=0 if cpu_time is None else cpu_time.sample_ms(workers[pid]),
                    temp_bytes=sum(temp_sizes.get(process_id, 0) for process_id in (pid, *workers[pid])),
                )
            )
        return tuple(measured)


class _StatementCpuTime:
    """CPU time of a backend and its parallel workers, including workers that have exited."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._baseline_ms = _read_cpu_ms(pid) or 0
        self._cpu_ms = {pid: self._baseline_ms}

    def sample_ms(self, workers: Iterable[int]) -> int:
        for pid in (self._pid, *workers):
            if (cpu_ms := _read_cpu_ms(pid)) is not None:
                self._cpu_ms[pid] = cpu_ms
        return sum(self._cpu_ms.values()) - self._baseline_ms


def _read_cpu_ms(pid: int) -> int | None:
    try:
        times = psutil.Process(pid).cpu_times()
    except psutil.Error:
        return None
    return round(1000 * (times.user + times.system))


def measure_temp_files(data_dir: Path) -> Mapping[int, int]:
    """Return the bytes of temporary files by PID, in all tablespaces. Raises `OSError`."""
    sizes: dict[int, int] = defaultdict(int)
    for temp_dir in (data_dir / "base" / "pgsql_tmp", *(data_dir / "pg_tblspc").glob("*/PG_*/pgsql_tmp")):
        for path in temp_dir.glob("pgsql_tmp*"):
            if (match := _TEMP_FILE_PID.match(path.name)) is not None:
                sizes[int(match[1])] += _measure_size(path)
    return sizes


def _measure_size(path: Path) -> int:
    try:
        return sum(map(_measure_size, path.iterdir())) if is_directory(path) else path.stat().st_size
    except FileNotFoundError:
        return 0
