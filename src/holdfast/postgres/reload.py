"""Whether everybody who lets commits end has taken the settings that were loaded last.

A commit waits for standbys only if the checkpointer has told the sessions that there are names to wait for, and a
walsender lets go whoever the names confirm that it read last (PostgreSQL's syncrep.c). Both read settings when they get
round to it: a checkpointer that waits for the disk may take a minute. PostgreSQL does not say whether they have; but
the kernel says of a process whether a signal is still on its way to it, and whether it sleeps (proc(5)).
"""

from __future__ import annotations

import signal
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

_SIGHUP_MASK: Final = 1 << signal.SIGHUP - 1


class ReloadTracker:
    """Follows one reload after the other, look by look."""

    def __init__(self) -> None:
        self._loaded_at = ""
        self._pending: dict[int, bool] | None = None
        """Processes that may still have the settings of before; True: the signal has arrived. None: not known yet."""

    def is_applied(self, loaded_at: str, idle_by_pid: Mapping[int, bool], postmaster_pid: int) -> bool:
        """Whether nobody works by older settings any more.

        ``loaded_at`` tells reloads apart, as a session sees them. ``at_rest`` has the processes in question, and
        whether each waited for something to do when the session looked: they take new settings on the way there.
        """
        if loaded_at != self._loaded_at:
            self._loaded_at, self._pending = loaded_at, None
        if self._pending is None:
            if not _is_asleep_without_sighup(
                postmaster_pid
            ):  # it passes the signal on; who comes later has the new settings
                return False
            self._pending = dict.fromkeys(idle_by_pid, False)
        for pid, is_delivered in list(self._pending.items()):
            if pid not in idle_by_pid or (is_delivered and idle_by_pid[pid]):
                del self._pending[pid]
            elif not is_delivered:
                self._pending[pid] = _is_asleep_without_sighup(pid)
        return not self._pending


def _is_asleep_without_sighup(pid: int) -> bool:
    """Whether a process sleeps, and has got every SIGHUP that was sent to it."""
    status: dict[str, str] = {}
    with suppress(OSError):  # it has ended
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            name, _, value = line.partition(":")
            status[name] = value.strip()
    pending = int(status.get("SigPnd", "0"), 16) | int(status.get("ShdPnd", "0"), 16)
    return not pending & _SIGHUP_MASK and status.get("State", "S").startswith("S")
