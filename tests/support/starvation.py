"""Starvation of single processes, which costs the rest of the machine only a part of one core."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def starve(pid: int) -> Iterator[None]:
    """Leave a process at most a twentieth of a core. Its priority is not restored."""
    cpus = {min(os.sched_getaffinity(0))}
    # In pytest's session, the rival would share the weight of its autogroup with the other workers.
    with subprocess.Popen(["sh", "-c", "while :; do :; done"], start_new_session=True) as rival:
        try:
            os.sched_setaffinity(rival.pid, cpus)
            os.setpriority(os.PRIO_PROCESS, rival.pid, max(12, os.getpriority(os.PRIO_PROCESS, 0)))
            os.sched_setaffinity(pid, cpus)
            os.sched_setscheduler(pid, os.SCHED_IDLE, os.sched_param(0))
            # With autogroups, priorities count only within a session (sched(7)), and every backend has its own.
            autogroup = Path(f"/proc/{pid}/autogroup")
            if os.getsid(pid) == pid and autogroup.exists():
                autogroup.write_text("19")
            yield
        finally:
            rival.kill()
