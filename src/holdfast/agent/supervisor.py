"""The parent of an agent in a container, where the end of the main process would also kill PostgreSQL.

It is a program of its own, so that it keeps only the standard library in memory. Its arguments are the data directory,
the server's startup log and log directory, and the agent's command. An init process must reap orphans.
"""

import contextlib
import json
import os
import re
import signal
import sys
import threading
import time
from collections import deque
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO, Final

from holdfast.system.file_status import path_exists

SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGCHLD})
"""The signals that stay blocked, and are received synchronously."""
_STOP_SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGINT})
_FINAL_STATUSES: Final = (0, 2)
"""Exit statuses of an agent that was stopped, or whose configuration or host is unusable."""
_MIN_RESTART_DELAY_S: Final = 0.1
_MAX_RESTART_DELAY_S: Final = 5.0
_STABLE_RUN_S: Final = 30.0
_POLL_S: Final = 0.25
_DRAIN_TIMEOUT_S: Final = 2.0
_MAX_LINE_BYTES: Final = 1024**2
_CONTROL: Final = re.compile(rb"[\x00-\x08\x0b-\x1f\x7f]|\xc2[\x80-\x9f]")
"""Characters with which a database user could control the terminal of an operator who reads the log."""


class LogCopier:
    """A thread that copies new lines of the server's log files to standard output. Only this thread ever blocks."""

    def __init__(self, startup_log: Path, log_dir: Path) -> None:
        self._startup_log = startup_log
        self._log_dir = log_dir
        self._files: dict[int, BinaryIO] = {}
        """By inode, which cannot be reused while the file is open."""
        self._messages: deque[bytes] = deque(maxlen=100)
        self._closing = threading.Event()
        self._open_files()
        for file in self._files.values():
            file.seek(0, os.SEEK_END)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def warn(self, event: str, **fields: object) -> None:
        """Queue a line for standard error, in the format of the agent's log."""
        timestamp = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"
        record = {"event": event, **fields, "level": "warning", "timestamp": timestamp}
        self._messages.append(f"{json.dumps(record)}\n".encode())

    def close(self) -> None:
        """Copy the remaining lines, unless the output is blocked."""
        self._closing.set()
        self._thread.join(_DRAIN_TIMEOUT_S)

    def _open_files(self) -> set[int]:
        """Open the new files, and return the inodes of all that exist."""
        present = set()
        paths = [self._startup_log]
        with contextlib.suppress(OSError):
            paths += sorted(self._log_dir.glob("postgresql-*.log"))
        for path in paths:
            with contextlib.suppress(OSError):
                inode = path.lstat().st_ino
                if inode not in self._files:
                    self._files[inode] = os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb")
                present.add(inode)
        return present

    def _run(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._closing.wait(_POLL_S)
            while self._messages:
                _write(sys.stderr.fileno(), self._messages.popleft())
            present = self._open_files()
            for inode, file in list(self._files.items()):
                with contextlib.suppress(OSError):
                    _copy_lines(file)
                if inode not in present:
                    self._files.pop(inode).close()


def _copy_lines(file: BinaryIO) -> None:
    if os.fstat(file.fileno()).st_size < file.tell():  # truncated to free space
        file.seek(0)
    while (line := file.readline(_MAX_LINE_BYTES)).endswith(b"\n") or len(line) == _MAX_LINE_BYTES:
        _write(sys.stdout.fileno(), _CONTROL.sub(b"?", line))
    file.seek(-len(line), os.SEEK_CUR)


def _write(descriptor: int, data: bytes) -> None:
    """Write without Python's streams, whose lock a blocked thread would hold when the process exits."""
    with contextlib.suppress(OSError):
        while data:
            data = data[os.write(descriptor, data) :]


def _run_agent(command: list[str]) -> tuple[int, bool]:
    """Return the exit status, which is negative after a signal, and whether the agent was asked to stop."""
    # In this process group, the agent could receive SIGTERM twice, which would cancel its switchover.
    pid = os.posix_spawn(command[0], command, os.environ, setpgroup=0, setsigmask=())
    is_stopping = False
    while True:
        number = signal.sigwait(SIGNALS)
        if number != signal.SIGCHLD:
            is_stopping |= number in _STOP_SIGNALS
            os.kill(pid, number)
        elif (result := os.waitpid(pid, os.WNOHANG))[0]:
            return os.waitstatus_to_exitcode(result[1]), is_stopping


def _stop_server(data_dir: Path, logs: LogCopier) -> None:
    """Shut down a server that the agent has left running, for example in a paused cluster."""
    if not path_exists(data_dir / "postmaster.pid"):
        return
    import asyncio

    from holdfast.core.config.timeouts import Timeouts
    from holdfast.postgres.process import Postmaster
    from holdfast.system.logging_setup import configure_quiet_logs

    async def stop() -> None:
        if (postmaster := Postmaster.find(data_dir, asyncio.Event())) is not None:
            logs.warn("supervisor.stopping_server", pid=postmaster.pid)
            await postmaster.stop("fast", Timeouts().stop_timeout_ms, lambda: None, Timeouts.max_stop_ms)

    configure_quiet_logs()
    asyncio.run(stop())


def _supervise(command: list[str], data_dir: Path, logs: LogCopier) -> int:
    delay_s = _MIN_RESTART_DELAY_S
    while True:
        started_s = time.monotonic()
        status, is_stopping = _run_agent(command)
        if is_stopping:
            break
        if status in _FINAL_STATUSES:
            return status  # the server may belong to another agent, whose port this one could not bind
        if time.monotonic() - started_s > _STABLE_RUN_S:
            delay_s = _MIN_RESTART_DELAY_S
        logs.warn("supervisor.restarting_agent", status=status, delay_s=delay_s)
        if signal.sigtimedwait(_STOP_SIGNALS, delay_s) is not None:
            break
        delay_s = min(2 * delay_s, _MAX_RESTART_DELAY_S)
    _stop_server(data_dir, logs)
    return status if status >= 0 else 128 - status


def main() -> int:
    """Run the agent until it is stopped or cannot start, and return its exit status."""
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # inherited by an agent until it has a handler
    data_dir, startup_log, log_dir = map(Path, sys.argv[1:4])
    with contextlib.closing(LogCopier(startup_log, log_dir)) as logs:
        return _supervise(sys.argv[4:], data_dir, logs)


if __name__ == "__main__":
    sys.exit(main())
