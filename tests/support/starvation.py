"""Starvation of single processes, which costs the rest of the machine only a part of one core."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_NICENESS = 13
"""A weight of 56, against the rival's 1024."""


@contextmanager
def starve(pid: int) -> Iterator[None]:
    """Leave a session leader about a twentieth of a core. Its priority is not restored.

    With much less, such as under ``SCHED_IDLE``, it may not run at all for longer than a wait can be extended.
    """
    cpus = {min(os.sched_getaffinity(0))}
    # In pytest's session, the rival would share the weight of its autogroup with the other workers.
    with subprocess.Popen(["sh", "-c", "while :; do :; done"], start_new_session=True) as rival:
        try:
            os.sched_setaffinity(rival.pid, cpus)
            os.sched_setaffinity(pid, cpus)
            os.setpriority(os.PRIO_PROCESS, pid, os.getpriority(os.PRIO_PROCESS, 0) + _NICENESS)
            # With autogroups, priorities count only within a session (sched(7)), and every backend has its own.
            autogroup = Path(f"/proc/{pid}/autogroup")
            if os.getsid(pid) == pid and autogroup.exists():
                autogroup.write_text(str(_NICENESS))
            yield
        finally:
            rival.kill()
