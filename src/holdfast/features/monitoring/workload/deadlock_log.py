"""Extraction of deadlock reports from the server log, the only place where all statements involved appear.

The format is that of PostgreSQL's ``DeadLockReport`` with ``lc_messages = C``. A client can imitate it with RAISE, so a
report counts only if its victim matches the PID in the line prefix, when the prefix has one.
"""

from __future__ import annotations

import re

from holdfast.features.monitoring.workload.types import Deadlock, DeadlockParticipant
from holdfast.postgres.instance import Instance
from holdfast.postgres.startup_errors import ServerLogCursor

_DETAIL = re.compile(
    r"(?!\t)(?P<prefix>(?:(?!:  ).)*)DETAIL:  Process (?P<pid>\d+) waits for .*; blocked by process \d+\.$"
)
_PREFIX_PID = re.compile(r"\[(\d+)\]")
_PROCESS_LINE = re.compile(r"\tProcess (\d+): (.*)")
_CLIENTS_QUERY = """
SELECT pid, coalesce(usename, ''), coalesce(datname, ''), application_name FROM pg_stat_activity WHERE pid = ANY(%s)
"""


def parse_deadlocks(log: str) -> list[dict[int, str]]:
    """Return the statements of each deadlock by PID, with the victim first."""
    deadlocks: list[dict[int, str]] = []
    last_pid: int | None = None
    in_report = False
    for line in log.split("\n"):  # the server indents only what follows a newline, not a carriage return
        if (detail := _DETAIL.match(line)) is not None:
            prefix_pid = _PREFIX_PID.search(detail["prefix"])
            in_report = prefix_pid is None or prefix_pid[1] == detail["pid"]
            last_pid = None
            if in_report:
                deadlocks.append({int(detail["pid"]): ""})
        elif not line.startswith("\t"):
            in_report = False
        elif in_report and (process_line := _PROCESS_LINE.match(line)) is not None:
            last_pid = int(process_line[1])
            deadlocks[-1][last_pid] = process_line[2]
        elif in_report and last_pid is not None:
            deadlocks[-1][last_pid] += "\n" + line[1:]
    return deadlocks


class DeadlockLogReader:
    """Incremental reader of deadlocks in the server log."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._cursor: ServerLogCursor | None = None
        self._last_deadlock: dict[int, str] | None = None

    async def read_new(self) -> tuple[Deadlock, ...]:
        """Return the deadlocks since the last call. Raises `PostgresError`.

        pg_stat_database.deadlocks cannot serve as a trigger, because it is updated only when the victim's transaction
        ends.
        """
        log = await self._instance.run_disk_io("log", self._read_log)
        deadlocks = parse_deadlocks(log)
        if deadlocks and deadlocks[0] == self._last_deadlock:  # logged during the previous read, so seen twice
            del deadlocks[0]
        if not deadlocks:
            return ()
        self._last_deadlock = deadlocks[-1]
        pids = sorted({pid for statements in deadlocks for pid in statements})
        rows = await self._instance.get_session("activity").fetch(_CLIENTS_QUERY, (pids,))
        clients = {pid: (str(user), str(database), str(name)) for pid, user, database, name in rows}
        return tuple(_build_deadlock(statements, clients) for statements in deadlocks)

    def _read_log(self) -> str:
        previous = self._cursor
        self._cursor = ServerLogCursor(self._instance.layout)
        return "" if previous is None else previous.read_text()


def _build_deadlock(statements: dict[int, str], clients: dict[int, tuple[str, str, str]]) -> Deadlock:
    victim, *others = (DeadlockParticipant(*clients.get(pid, ("", "", "")), text) for pid, text in statements.items())
    return Deadlock(victim, tuple(others))
