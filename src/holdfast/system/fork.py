"""Child processes that continue with the parent's code and memory, and never outlive it."""

import gc
import os
import signal
import sys
import traceback
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from holdfast.system.logging_setup import drain_logs, restart_log_threads
from holdfast.system.overlap import set_parent_death_signal

_PARENT_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


def fork_child(run: Callable[[], None], sockets: Collection[int], *, keeps_files: bool = True) -> int:
    """Call ``run`` in a new process, and return its PID. Call this in the main thread. Raises `OSError`.

    The child keeps no sockets other than the descriptors in ``sockets``, and needs an event loop of its own. It ignores
    SIGTERM, SIGINT and SIGHUP, which terminals and service managers send to the parent at the same time.
    Without ``keeps_files``, it also releases pipes, locked files and devices, such as the watchdog.
    """
    parent_pid = os.getpid()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _PARENT_SIGNALS)
    try:
        if pid := os.fork():
            return pid
        gc.freeze()  # a collection would copy the parent's pages, and finalize its objects
        signal.set_wakeup_fd(-1)
        for number in _PARENT_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:
        restart_log_threads()
        set_parent_death_signal(signal.SIGKILL)
        if os.getppid() == parent_pid:
            _release_descriptors(sockets, keeps_files)
            run()
    finally:
        has_failed = sys.exception() is not None
        try:
            drain_logs()
            if has_failed:
                os.write(2, traceback.format_exc().encode())
        finally:
            os._exit(has_failed)  # the child must never return into the parent's code


def _release_descriptors(kept: Collection[int], keeps_files: bool) -> None:
    """Replace the descriptors instead of closing them, because the parent's objects still refer to their numbers."""
    with Path(os.devnull).open("rb") as null:
        for path in list(Path("/proc/self/fd").iterdir()):
            descriptor = int(path.name)
            with suppress(FileNotFoundError):  # the descriptor of the listing itself
                is_socket = str(path.readlink()).startswith(("socket:", "anon_inode:"))
                if (is_socket or not keeps_files) and descriptor > 2 and descriptor not in (*kept, null.fileno()):
                    os.dup2(null.fileno(), descriptor, inheritable=False)
