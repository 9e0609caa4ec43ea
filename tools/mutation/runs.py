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

ROOT = Path(__file__).resolve().parents[2]
SOURCES = ROOT / "src" / "holdfast"
_MEMORY_DIR = "/dev/shm"


@contextlib.contextmanager
def probe_directory() -> Iterator[Path]:
    """Yield the directory of one run. On exit, kill the processes that the run has left, and remove it."""
    parent = os.environ.get("TMPDIR") or (_MEMORY_DIR if os.access(_MEMORY_DIR, os.W_OK) else None)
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
    """Start pytest, whose output goes to standard error or nowhere."""
    environ = os.environ | {"HOLDFAST_PROBE_DIR": str(directory), "TMPDIR": str(directory)}
    environ.pop("PYTHONPATH", None)  # the launcher sets it only for this command
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tools.mutation.plugin", "-p", "no:cacheprovider"]
    output = subprocess.DEVNULL if is_silent else 2
    return subprocess.Popen(
        [*command, *arguments], cwd=ROOT, env=environ, stdin=subprocess.DEVNULL, stdout=output, stderr=output
    )


def read_events(directory: Path) -> list[tuple[str, str, float]]:
    """Return the test's ID, "started" or its outcome, and the duration in seconds, for each event so far."""
    lines = [line for path in directory.glob("*.events") for line in path.read_text().splitlines(keepends=True)]
    return [tuple(json.loads(line)) for line in lines if line.endswith("\n")]
