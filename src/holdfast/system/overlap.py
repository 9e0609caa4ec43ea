"""Restart of a systemd service whose old process finishes its work while the new one already serves.

systemd starts the next main process only after the previous one has exited. The main process is therefore a parent
that only forwards signals, and that exits early in a restart. The unit needs ``KillMode=process``, ``NotifyAccess=all``
and ``RestartKillSignal=SIGUSR2`` (systemd.kill(5)), and declares this by setting `ENABLING_VARIABLE`.
The processes reach each other through its ``RuntimeDirectory``, which must be private and preserved.
"""

import ctypes
import os
import signal
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

ENABLING_VARIABLE: Final = "RESTART_OVERLAP"
RESTART_SIGNAL: Final = signal.SIGUSR2
"""systemd skips ``ExecStop`` for a service that is still starting, so this must end a process without a handler."""

_PID_FILE: Final = "main.pid"
"""Tells the unit's ``ExecStop`` that the main process handles `RESTART_SIGNAL`, which would kill an earlier version."""
_DETACHED_SIGNAL: Final = signal.SIGUSR1
_PARENT_SIGNALS: Final = {
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGCHLD,
    RESTART_SIGNAL,
    _DETACHED_SIGNAL,
}
_PR_SET_PDEATHSIG: Final = 1
"""See prctl(2)."""

_parent_pid = 0
_early_restart = threading.Event()
predecessor_sockets: set[Path] = set()
"""The Unix sockets of the processes that had detached before this one started."""


def continue_in_child() -> None:
    """Return in a child process if the unit allows that. Call this before starting any thread. Raises `OSError`."""
    global _parent_pid
    if os.environ.pop(ENABLING_VARIABLE, "") != "yes":
        return
    _parent_pid = os.getpid()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _PARENT_SIGNALS)
    directory = _get_runtime_directory()
    if directory:
        with suppress(OSError):  # without it, a restart waits for this process to exit
            Path(directory, _PID_FILE).write_text(f"{_parent_pid}\n")
    if pid := os.fork():
        _forward_signals(pid)
    set_parent_death_signal(signal.SIGKILL)
    if os.getppid() != _parent_pid:
        os._exit(1)
    if os.environ.get("LISTEN_PID") == str(_parent_pid):
        os.environ["LISTEN_PID"] = str(os.getpid())
    signal.signal(RESTART_SIGNAL, lambda *_: _early_restart.set())
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    if directory:
        predecessor_sockets.update(Path(directory).glob("replaced-*"))


def has_early_restart() -> bool:
    """Return whether `RESTART_SIGNAL` arrived before the caller installed its own handler."""
    return _early_restart.is_set()


def _get_runtime_directory() -> str:
    return os.environ.get("RUNTIME_DIRECTORY", "").partition(":")[0]


def choose_socket_path() -> Path:
    """Return a new path that later processes will have in `predecessor_sockets`. This requires `can_detach`."""
    return Path(_get_runtime_directory(), f"replaced-{os.urandom(8).hex()}")


def forget_predecessor(path: Path) -> None:
    """Remove the socket of a process that has exited."""
    predecessor_sockets.discard(path)
    with suppress(OSError):
        path.unlink()


def can_detach() -> bool:
    """Return whether this process was forked by `continue_in_child`, and its parent is still running."""
    return _parent_pid != 0 and _parent_pid == os.getppid() and bool(_get_runtime_directory())


def detach(lifetime_s: float) -> None:
    """Let the main process exit. This one is no longer supervised, so the kernel ends it after ``lifetime_s``."""
    if not can_detach():
        return
    os.environ.pop("NOTIFY_SOCKET", None)  # systemd would attribute further messages to the next process
    signal.setitimer(signal.ITIMER_REAL, lifetime_s)
    set_parent_death_signal(0)
    os.kill(_parent_pid, _DETACHED_SIGNAL)


def set_parent_death_signal(number: int) -> None:
    """Request a signal for the exit of the parent process, or none with 0. Raises `OSError`."""
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(number)):
        raise OSError(ctypes.get_errno(), "could not request a signal for the exit of the parent process")


def _forward_signals(pid: int) -> NoReturn:
    os.closerange(3, 3 + int(os.environ.get("LISTEN_FDS", "0")))  # a copy would keep a closed port listening
    while True:
        received = signal.sigwaitinfo(_PARENT_SIGNALS)
        if received.si_signo == _DETACHED_SIGNAL and received.si_pid == pid:
            os._exit(0)
        if received.si_signo != signal.SIGCHLD:
            os.kill(pid, received.si_signo)
        elif (result := os.waitpid(pid, os.WNOHANG))[0]:
            code = os.waitstatus_to_exitcode(result[1])
            if code == -signal.SIGTERM:  # a clean exit for systemd
                code = 0
            os._exit(code if code >= 0 else 128 - code)
