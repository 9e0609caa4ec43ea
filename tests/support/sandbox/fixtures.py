"""Temporary directory for clusters, removed after the test together with the processes that use it."""

import os
import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast_lab.sandbox.processes import ProcessHandle, find_descendants


def processes_below(directory: Path) -> list[ProcessHandle]:
    """Return the processes whose command line contains the directory, and their descendants."""
    pids = []
    for entry in os.listdir("/proc"):
        if entry.isdigit() and int(entry) != os.getpid():
            try:
                cmdline = Path(f"/proc/{entry}/cmdline").read_bytes()
            except OSError:
                continue
            if os.fsencode(directory) in cmdline:
                pids.append(int(entry))
    return [p for p in map(ProcessHandle.from_pid, {*pids, *find_descendants(*pids)}) if p is not None]


@pytest.fixture
def place() -> Iterator[Path]:
    """Create a directory that the server's OS user can enter, unlike pytest's ``tmp_path``."""
    directory = Path(tempfile.mkdtemp(prefix="holdfast-test-"))
    directory.chmod(0o711)
    try:
        yield directory
    finally:
        for process in processes_below(directory):
            process.send_signal(signal.SIGKILL)
            process.wait(10)
        shutil.rmtree(directory, ignore_errors=True)
