"""Detection of when a new `synchronous_standby_names` has taken effect.

Commits wait only after the checkpointer has published that the setting is non-empty, and each walsender releases them
according to the value that it last read (syncrep.c). Both reload late: a checkpointer that waits for I/O can take a
minute. PostgreSQL does not report this, so pending signals and process states are read from /proc (proc(5)).
"""

import signal
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

_SIGHUP_MASK: Final = 1 << signal.SIGHUP - 1


class ReloadTracker:
    """Tracker of the latest configuration reload across successive polls."""

    def __init__(self) -> None:
        self._loaded_at = ""
        self._pending: dict[int, bool] | None = None
        """Processes that may still have the old settings, each with True once it has received SIGHUP."""

    def is_applied(self, loaded_at: str, idle_by_pid: Mapping[int, bool], postmaster_pid: int) -> bool:
        """Return whether all relevant processes have reloaded.

        `loaded_at` is `pg_conf_load_time()`. `idle_by_pid` tells whether each process was in its main wait loop, which
        it enters only after handling SIGHUP.
        """
        if loaded_at != self._loaded_at:
            self._loaded_at = loaded_at
            self._pending = None
        if self._pending is None:
            # Wait until the postmaster has forwarded the signal. Later children inherit the new settings.
            if not _is_asleep_without_sighup(postmaster_pid):
                return False
            self._pending = dict.fromkeys(idle_by_pid, False)
        for pid, is_delivered in list(self._pending.items()):
            if pid not in idle_by_pid or (is_delivered and idle_by_pid[pid]):
                del self._pending[pid]
            elif not is_delivered:
                self._pending[pid] = _is_asleep_without_sighup(pid)
        return not self._pending


def _is_asleep_without_sighup(pid: int) -> bool:
    status: dict[str, str] = {}
    with suppress(OSError):  # the process has exited
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            name, _, value = line.partition(":")
            status[name] = value.strip()
    pending = int(status.get("SigPnd", "0"), 16) | int(status.get("ShdPnd", "0"), 16)
    return not pending & _SIGHUP_MASK and status.get("State", "S").startswith("S")
