"""Location and versions of the engines' programs. The launcher runs this module, so it imports no other package."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

FETCHED_DIR = Path(sys.prefix, "holdfast-programs")
"""Location to which the `./holdfast` launcher downloads the programs that the host lacks."""
BARMAN_HINT = "run `pipx install 'barman[cloud,lz4]>=3.19'` and add its programs to PATH"
_FIRST_PGBACKREST = {14: (2, 45), 15: (2, 45), 16: (2, 46), 17: (2, 52), 18: (2, 55)}
"""The oldest usable release for each PostgreSQL version (release notes); 2.45 is the oldest that is tested."""
_FIRST_PGBACKREST_WITH_HTTP = (2, 58)
_FIRST_BARMAN = (3, 19)
_VERSION_TIMEOUT_S = 60


def find_program(package: str, name: str) -> str | None:
    """Return the path of a program in the launcher's download of ``package``, or else on PATH."""
    return shutil.which(name, path=FETCHED_DIR / package / "bin") or shutil.which(name)


def find_pgbackrest_problem(major: int, *, uses_http: bool = False) -> str | None:
    """Return why pgBackRest cannot back up PostgreSQL ``major`` on this host, with a hint, or None. Blocks."""
    program = find_program("pgbackrest", "pgbackrest")
    if program is None:
        return "pgBackRest is not installed: install the package pgbackrest"
    version = _read_version(program, "version")
    if version is None:
        return f"`{program} version` failed: reinstall pgBackRest"
    required = _FIRST_PGBACKREST.get(major, max(_FIRST_PGBACKREST.values()))
    name = f"pgBackRest {version[0]}.{version[1]}"
    if version < required:
        return f"{name} is too old for PostgreSQL {major}: install {required[0]}.{required[1]} or newer"
    if uses_http and version < _FIRST_PGBACKREST_WITH_HTTP:
        return f"{name} requires TLS: use https:// in backup.s3_endpoint"
    return None


def find_barman_problem() -> str | None:
    """Return why Barman cannot be used on this host, with a hint, or None. Blocks."""
    program = find_program("barman", "barman-cloud-backup")
    if program is None:
        return f"Barman is not installed: {BARMAN_HINT}"
    # Asking for the version takes most of a second, and the launcher's is locked.
    if not program.startswith(str(FETCHED_DIR)) and (_read_version(program, "--version") or ()) < _FIRST_BARMAN:
        return f"{program} is too old or does not start: {BARMAN_HINT}"
    return None


def _read_version(*command: str) -> tuple[int, int] | None:
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=_VERSION_TIMEOUT_S, check=True)
    except (OSError, subprocess.SubprocessError):
        return None
    match = re.search(r"(\d+)\.(\d+)", result.stdout)
    return None if match is None else (int(match[1]), int(match[2]))
