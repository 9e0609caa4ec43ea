"""Programs that outlive a killed process, and their removal by its successor.

They have process sessions of their own and get a new parent, so only a variable in their environment identifies them.
"""

import os
import signal
from contextlib import suppress
from contextvars import ContextVar
from typing import Final

from holdfast.system.procfs import read_kernel_file

OWNER_VARIABLE: Final = "HOLDFAST_PROGRAM_OWNER"

program_owner: Final[ContextVar[str | None]] = ContextVar("program_owner", default=None)
"""A name that only this process and its successors use on this host."""


def build_owner_variables() -> dict[str, str]:
    """Return the variables with which `kill_orphans` of a later process finds a program and its children."""
    owner = program_owner.get()
    return {} if owner is None else {OWNER_VARIABLE: f"{owner} {os.getpid()}"}


def kill_orphans(owner: str) -> list[int]:
    """Kill the programs that other processes have started as ``owner``, and return their PIDs.

    This blocks while the memory of any readable process is locked, for example by a stalled disk.
    """
    prefix = os.fsencode(f"{OWNER_VARIABLE}={owner}")
    killed = []
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError):  # it has exited, or belongs to another user
            for entry in read_kernel_file(f"/proc/{pid}/environ").split(b"\0"):
                name, _, starter = entry.rpartition(b" ")
                if name == prefix and starter != b"%d" % os.getpid():
                    os.kill(pid, signal.SIGKILL)
                    killed.append(pid)
    return killed
