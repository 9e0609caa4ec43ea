"""What the statements of clients use: processor time, and room for temporary files."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import psutil

from holdfast.model.activity import ClientSession, StatementId
from holdfast.postgres.disk import DiskSilent
from holdfast.postgres.instance import Instance

_HELPERS: Final = "SELECT leader_pid, pid FROM pg_stat_activity WHERE backend_type = 'parallel worker'"
_OWNER: Final = re.compile(r"pgsql_tmp(\d+)\.")
"""Temporary files, and directories of those that a statement shares with its parallel workers, begin with a process."""


class Consumption:
    """Counts from the look on at which it saw a statement first: what came before is the session's, not its own."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._ran: dict[StatementId, _ProcessorTime] = {}

    async def measure(self, sessions: Sequence[ClientSession]) -> tuple[ClientSession, ...]:
        """The same sessions with what they use; raises PostgresError."""
        helpers: dict[int, list[int]] = defaultdict(list)
        for leader, pid in await self._instance.session("activity").fetch(_HELPERS):
            helpers[leader].append(pid)
        look = partial(temporary_bytes, self._instance.layout.data_dir)
        room: Mapping[int, int] = {}
        with suppress(DiskSilent, OSError):  # all other limits are needed most when the disk has too much to do
            room = await self._instance.disk.call("temporary files", look, self._instance.timeouts.statement_ms)
        active = [session.id for session in sessions if session.is_active]
        self._ran = {statement: self._ran.get(statement) or _ProcessorTime(statement[0]) for statement in active}
        measured = []
        for session in sessions:
            pid = session.id[0]
            ran = self._ran.get(session.id)
            measured.append(
                replace(
                    session,
                    cpu_ms=0 if ran is None else ran.look(helpers[pid]),
                    temp_bytes=sum(room.get(each, 0) for each in (pid, *helpers[pid])),
                )
            )
        return tuple(measured)


class _ProcessorTime:
    """That of one statement: its session's process, and parallel workers, also those that have ended."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._before_ms = _processor_ms(pid) or 0
        self._ran_ms = {pid: self._before_ms}

    def look(self, helpers: Iterable[int]) -> int:
        """Milliseconds so far."""
        for pid in (self._pid, *helpers):
            ran_ms = _processor_ms(pid)
            if ran_ms is not None:
                self._ran_ms[pid] = ran_ms
        return sum(self._ran_ms.values()) - self._before_ms


def _processor_ms(pid: int) -> int | None:
    """What a process has used since it began; None if it has ended."""
    try:
        times = psutil.Process(pid).cpu_times()
    except psutil.Error:
        return None
    return round(1000 * (times.user + times.system))


def temporary_bytes(data_dir: Path) -> Mapping[int, int]:
    """Room that temporary files take by the process that made them, in all tablespaces; raises OSError."""
    found: dict[int, int] = defaultdict(int)
    for room in (data_dir / "base" / "pgsql_tmp", *(data_dir / "pg_tblspc").glob("*/PG_*/pgsql_tmp")):
        for path in room.glob("pgsql_tmp*"):
            owner = _OWNER.match(path.name)
            if owner is not None:
                found[int(owner[1])] += _bytes(path)
    return found


def _bytes(path: Path) -> int:
    """Of a file, or of those in a directory; 0 if the statement has ended meanwhile."""
    try:
        return sum(map(_bytes, path.iterdir())) if path.is_dir() else path.stat().st_size
    except FileNotFoundError:
        return 0
