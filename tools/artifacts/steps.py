"""Execution of build tools, and the directories in which they work."""

import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tools.launcher.installing import install_environ

ROOT = Path(__file__).resolve().parents[2]
CACHE_DIR = Path(sys.prefix).parent / "artifacts"
"""Beside the launcher's environments."""


class BuildError(Exception):
    """A missing prerequisite or a failed build tool."""


def run(*command: str | Path, cwd: Path | None = None, **variables: str) -> str:
    """Return the standard output of a command, which also finds this environment's programs. Raises `BuildError`."""
    path = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    environment = {**install_environ(), "PATH": path, **variables}
    done = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise BuildError(f"command failed: {shlex.join(map(str, command))}\n{done.stdout}{done.stderr}")
    return done.stdout


def hash_texts(*texts: str) -> str:
    """Return a short digest for the name of a directory."""
    return hashlib.sha256("\0".join(texts).encode()).hexdigest()[:12]


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Provide a temporary directory on the file system of the cache, so that files can be linked and renamed."""
    CACHE_DIR.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE_DIR) as name:
        yield Path(name)


def move_to_output(artifact: Path, output: Path) -> Path:
    """Move a finished artifact into the directory ``output``, and return its absolute path."""
    output.mkdir(parents=True, exist_ok=True)
    return Path(shutil.move(artifact, output.absolute() / artifact.name))
