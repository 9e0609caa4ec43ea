"""Runs of pytest with `tools.mutation.probe` in each of their Python processes."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil

from tests.support.tiers import find_memory_dir

ROOT = Path(__file__).resolve().parents[2]
SOURCES = ROOT / "src" / "holdfast"


@contextlib.contextmanager
def probe_directory(worker_count: int, *, needs_disk: bool) -> Iterator[Path]:
    """Yield the directory of one run. On exit, kill the processes that the run has left, and remove it."""
    parent = None if needs_disk else find_memory_dir(worker_count)
    with tempfile.TemporaryDirectory(prefix="m", dir=parent, ignore_cleanup_errors=True) as name:
        os.chmod(name, 0o1777)  # servers run as other users
        try:
            yield Path(name)
        finally:
            _kill_processes_of(name)


def _kill_processes_of(directory: str) -> None:
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            # PostgreSQL overwrites its environment, but runs in its data directory.
            if process.environ().get("HOLDFAST_PROBE_DIR") == directory or process.cwd().startswith(f"{directory}/"):
                process.kill()


def start_pytest(directory: Path, arguments: Sequence[str], *, is_silent: bool) -> subprocess.Popen[bytes]:
    """Start pytest, whose output goes to standard error or nowhere.

    It does not receive the terminal's signals, because an interrupted test would look like a failed one.
    """
    environ = os.environ | {"HOLDFAST_PROBE_DIR": str(directory), "TMPDIR": str(directory)}
    environ.pop("PYTHONPATH", None)  # the launcher sets it only for this command
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tools.mutation.plugin", "-p", "no:cacheprovider"]
    output = subprocess.DEVNULL if is_silent else 2
    return subprocess.Popen(
        [*command, *arguments],
        cwd=ROOT,
        env=environ,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        start_new_session=True,
    )


def read_events(directory: Path) -> list[tuple[str, str, float]]:
    """Return the test's ID, "started", its outcome or "ended", and the duration in seconds, for each event so far."""
    lines = [line for path in directory.glob("*.events") for line in path.read_text().splitlines(keepends=True)]
    return [tuple(json.loads(line)) for line in lines if line.endswith("\n")]
