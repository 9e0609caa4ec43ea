"""Race-free identification and signaling of processes that are not children of this one."""

import os
import select
import signal
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from holdfast.system import linux

_BOOT_ID_PATH = Path("/proc/sys/kernel/random/boot_id")


def _read_boot_id() -> str:
    try:
        return _BOOT_ID_PATH.read_text().strip()
    except OSError:
        return ""


def _read_start_ticks(pid: int) -> int | None:
    """Return the start time in clock ticks since boot, or None if the process is gone or a zombie (proc(5))."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    fields = stat[stat.rindex(")") + 2 :].split()
    return None if fields[0] in "ZX" else int(fields[19])


@dataclass(frozen=True, slots=True)
class ProcessHandle:
    """A process identity that is never reused, unlike a PID: the PID, the start time and the boot ID."""

    pid: int
    start_ticks: int
    boot_id: str

    @classmethod
    def from_pid(cls, pid: int) -> ProcessHandle | None:
        ticks = _read_start_ticks(pid)
        return None if ticks is None else cls(pid, ticks, _read_boot_id())

    @classmethod
    def from_dict(cls, value: Any) -> ProcessHandle | None:
        """Parse the result of `to_dict`; return None if it is invalid."""
        try:
            return cls(int(value["pid"]), int(value["start_ticks"]), str(value["boot_id"]))
        except TypeError, KeyError, ValueError:
            return None

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)

    def is_alive(self) -> bool:
        return _read_start_ticks(self.pid) == self.start_ticks and _read_boot_id() == self.boot_id

    def age_s(self) -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME) - self.start_ticks / os.sysconf("SC_CLK_TCK")

    def open_pidfd(self) -> int | None:
        """Return a descriptor that becomes readable when the process exits (pidfd_open(2)), or None if it has.

        Raises `OSError` before Linux 5.3.
        """
        try:
            descriptor = linux.pidfd_open(self.pid)
        except ProcessLookupError:
            return None
        if self.is_alive():
            return descriptor
        os.close(descriptor)
        return None

    def send_signal(self, signum: signal.Signals) -> bool:
        """Send a signal. Return False if the process has exited."""
        descriptor = self.open_pidfd()
        if descriptor is None:
            return False
        try:
            linux.pidfd_send_signal(descriptor, signum)
        except ProcessLookupError:
            return False
        finally:
            os.close(descriptor)
        return True

    def wait(self, timeout_s: float) -> bool:
        """Wait for the process to exit. Return False on timeout."""
        descriptor = self.open_pidfd()
        if descriptor is None:
            return True
        try:
            poller = select.poll()
            poller.register(descriptor, select.POLLIN)
            return bool(poller.poll(timeout_s * 1000))
        finally:
            os.close(descriptor)


def find_descendants(*pids: int) -> tuple[int, ...]:
    children: dict[int, list[int]] = {}
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            try:
                stat = Path(f"/proc/{entry}/stat").read_text()
            except OSError:
                continue
            children.setdefault(int(stat[stat.rindex(")") + 2 :].split()[1]), []).append(int(entry))
    descendants: list[int] = []
    pending = list(pids)
    while pending:
        direct_children = children.get(pending.pop(), [])
        descendants += direct_children
        pending += direct_children
    return tuple(descendants)


def find_postmaster(data_dir: Path) -> ProcessHandle | None:
    """Return the running postmaster of ``data_dir``, ignoring a stale or reused PID in postmaster.pid."""
    try:
        lines = (data_dir / "postmaster.pid").read_text().splitlines()
        process = ProcessHandle.from_pid(int(lines[0]))
        if process is None:
            return None
        return process if os.path.samefile(os.readlink(f"/proc/{process.pid}/cwd"), data_dir) else None
    except OSError, ValueError, IndexError:
        return None


class PostgresProcessGroup:
    """Process descriptors for all processes of a PostgreSQL server, so that they can be killed together."""

    def __init__(self, descriptors: list[int]) -> None:
        self._descriptors = descriptors

    def kill(self) -> int:
        """Send SIGKILL to each process, starting with the postmaster, and return the number killed."""
        killed = 0
        for descriptor in self._descriptors:
            try:
                linux.pidfd_send_signal(descriptor, signal.SIGKILL)
                killed += 1
            except ProcessLookupError:
                continue
            finally:
                os.close(descriptor)
        self._descriptors = []
        return killed


def open_process_group(postmaster: ProcessHandle | None) -> PostgresProcessGroup | None:
    """Open a postmaster and its children for killing. Return None if it is not running.

    The postmaster is sent SIGSTOP so that it neither forks nor cleans up; its children keep running. Scanning /proc
    takes tens of milliseconds, so do not call this in an event loop.
    """
    if postmaster is None or not postmaster.send_signal(signal.SIGSTOP):
        return None
    children = [c for c in map(ProcessHandle.from_pid, find_descendants(postmaster.pid)) if c is not None]
    return PostgresProcessGroup([d for process in (postmaster, *children) if (d := process.open_pidfd()) is not None])


def kill_postgres(data_dir: Path) -> int:
    """Send SIGKILL to the postmaster of ``data_dir`` and its children, and return the number killed."""
    group = open_process_group(find_postmaster(data_dir))
    return 0 if group is None else group.kill()
