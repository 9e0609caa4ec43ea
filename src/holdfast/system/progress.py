"""The sign of progress of a program that prints nothing during long phases."""

import contextlib
from dataclasses import dataclass

from holdfast.system.cpu_wait import list_process_tree
from holdfast.system.procfs import read_counters, read_kernel_file


class ProgramActivity:
    """The work of a process and its descendants. Waiting for a CPU or a disk counts as work."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._usage: dict[int, _Usage] = {}
        self._active_samples = 0

    def sample(self) -> int:
        """Return a number that has grown if the program has worked since the previous call."""
        current = _read_usage(self._pid)
        if any(usage.has_advanced(self._usage.get(pid)) for pid, usage in current.items()):
            self._usage = current
            self._active_samples += 1
        return self._active_samples


@dataclass(frozen=True, slots=True)
class _Usage:
    is_busy: bool
    cpu_ticks: int
    io_bytes: int

    def has_advanced(self, earlier: _Usage | None) -> bool:
        if earlier is None or self.is_busy:
            return True
        # A process that only wakes up to send keepalives also gains a tick at times.
        return self.io_bytes != earlier.io_bytes or self.cpu_ticks > earlier.cpu_ticks + 1


def _read_usage(root: int) -> dict[int, _Usage]:
    """Return, by PID, the counters of a process and of the descendants that it may be waiting for. See proc(5)."""
    channel = b""
    with contextlib.suppress(OSError):
        channel = read_kernel_file(f"/proc/{root}/wchan")
    waits_for_network = b"poll" in channel or b"select" in channel
    usage = {}
    for pid in list_process_tree(root):
        try:
            fields = read_kernel_file(f"/proc/{pid}/stat").rpartition(b")")[2].split()
        except OSError:
            continue
        state = fields[0]
        cpu_ticks = int(fields[11]) + int(fields[12])
        io_bytes = sum(read_counters(f"/proc/{pid}/io", b"rchar:", b"wchar:"))
        usage[pid] = _Usage(state in (b"R", b"D"), cpu_ticks, io_bytes)
        is_stopped = state in (b"T", b"t")
        if pid == root and (waits_for_network or is_stopped):
            break  # the child of pg_basebackup keeps streaming WAL while the copy makes no progress
    return usage
