"""A daemon's handling of SIGHUP while it starts, and the replacement of its program within the same process."""

import asyncio
import contextlib
import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import NoReturn

_early_sighup = threading.Event()


def defer_sighup() -> None:
    """Keep a SIGHUP for `handle_sighup`. By default it would end the process, which systemd takes for a clean exit."""
    signal.signal(signal.SIGHUP, lambda *_: _early_sighup.set())


def handle_sighup(callback: Callable[[], object]) -> None:
    """Call ``callback`` in the running event loop for each SIGHUP, including one since `defer_sighup`."""
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGHUP, callback)
    if _early_sighup.is_set():
        _early_sighup.clear()
        loop.call_soon(callback)


def get_own_command() -> list[str]:
    """Return the command that starts this program again, in the version that is installed now."""
    script = os.path.abspath(sys.argv[0])
    if sys.orig_argv[1:] == sys.argv and os.access(script, os.X_OK):
        # After an upgrade, the script can name another environment than this process's.
        return [script, *sys.argv[1:]]
    return [sys.executable, *sys.orig_argv[1:]]


def reexecute() -> NoReturn:
    """Run this process's command again, with the code that is installed now. Raises `OSError`.

    The process ID and the children are kept, so the service manager notices nothing.
    """
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # inherited, until the new program has called `defer_sighup`
    sys.stdout.flush()
    sys.stderr.flush()
    command = get_own_command()
    os.execv(command[0], command)


def reap_inherited_children() -> None:
    """Wait in the background for the children from before `reexecute`. Call this before starting any other.

    A postmaster that remained a zombie would keep its lock file valid, so that no other could start.
    """
    import psutil

    for child in psutil.Process().children():
        reap_in_background(child.pid)


def reap_in_background(pid: int) -> None:
    """Wait for the exit of a child on a thread, so that it does not remain a zombie."""

    def reap() -> None:
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, 0)

    threading.Thread(target=reap, name=f"reap-{pid}", daemon=True).start()
