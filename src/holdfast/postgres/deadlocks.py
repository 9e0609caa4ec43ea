"""Deadlocks with both sides: PostgreSQL tells the loser that there was one, and only its log says who was in it.

The text is that of `DeadLockReport` (``lc_messages`` is C). A client can imitate it with RAISE, so a report counts
only if its victim is the process in the line's prefix, where the prefix names one.
"""

from __future__ import annotations

import re

from holdfast.model.activity import Deadlock, DeadlockSide
from holdfast.postgres.faults import LogMark
from holdfast.postgres.instance import Instance

_DETAIL = re.compile(
    r"(?!\t)(?P<prefix>(?:(?!:  ).)*)DETAIL:  Process (?P<pid>\d+) waits for .*; blocked by process \d+\.$"
)
_WRITER = re.compile(r"\[(\d+)\]")
_SIDE = re.compile(r"\tProcess (\d+): (.*)")
_WHO = """
SELECT pid, coalesce(usename, ''), coalesce(datname, ''), application_name FROM pg_stat_activity WHERE pid = ANY(%s)
"""


def read_deadlocks(log: str) -> list[dict[int, str]]:
    """The statements of each deadlock in a part of a server's log by process; the one that lost is the first."""
    found: list[dict[int, str]] = []
    last: int | None = None
    is_inside = False
    for line in log.split("\n"):  # the server indents only what follows a newline, not a carriage return
        if (detail := _DETAIL.match(line)) is not None:
            writer = _WRITER.search(detail["prefix"])
            is_inside, last = writer is None or writer[1] == detail["pid"], None
            if is_inside:
                found.append({int(detail["pid"]): ""})
        elif not line.startswith("\t"):
            is_inside = False
        elif is_inside and (side := _SIDE.match(line)) is not None:
            last = int(side[1])
            found[-1][last] = side[2]
        elif is_inside and last is not None:
            found[-1][last] += "\n" + line[1:]
    return found


class DeadlockLog:
    """Tells of deadlocks that are new since it was last asked."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._mark: LogMark | None = None
        self._last: dict[int, str] | None = None

    async def new(self) -> tuple[Deadlock, ...]:
        """Raises PostgresError. The server's own count is of no use: it counts when the loser's transaction is over."""
        log = await self._instance.disk.call("log", self._read, self._instance.timeouts.statement_ms)
        found = read_deadlocks(log)
        if found and found[0] == self._last:  # written between the two steps of the last look
            del found[0]
        if not found:
            return ()
        self._last = found[-1]
        pids = sorted({pid for each in found for pid in each})
        rows = await self._instance.session("activity").fetch(_WHO, (pids,))
        who = {pid: (str(user), str(database), str(name)) for pid, user, database, name in rows}
        return tuple(_deadlock(each, who) for each in found)

    def _read(self) -> str:
        before, self._mark = self._mark, LogMark(self._instance.layout)
        return "" if before is None else before.text()


def _deadlock(statements: dict[int, str], who: dict[int, tuple[str, str, str]]) -> Deadlock:
    loser, *others = (DeadlockSide(*who.get(pid, ("", "", "")), text) for pid, text in statements.items())
    return Deadlock(loser, tuple(others))
