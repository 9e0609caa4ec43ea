"""Location and version of pgBackRest. The launcher runs this module, so it imports no other package."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

FETCHED_DIR = Path(sys.prefix, "holdfast-programs")
"""Location to which the `./holdfast` launcher downloads the programs that the host lacks."""

Release = tuple[int, ...]
"""The numbers of a release, such as ``(2, 55, 1)``."""

TESTED_RELEASE: Release = (2, 55)
_FIRST_WORKING: dict[int, Release] = {14: (2, 45), 15: (2, 45), 16: (2, 46), 17: (2, 53, 1), 18: (2, 55)}
"""The oldest release that reads each PostgreSQL version (release notes), but none before Debian 12's."""
_FIRST_SUPPORTING: dict[int, Release] = {14: (2, 45), 15: (2, 45), 16: (2, 48), 17: (2, 54), 18: (2, 57)}
"""The same, without the releases that appeared before that version of PostgreSQL and treat it as unreleased."""
_FIRST_WITH_HTTP: Release = (2, 58)
_FIRST_CONCURRENT: Release = (2, 53)
"""Earlier releases hold an advisory lock during a backup, so a repository that hangs would block the other."""
_SOURCE = "from the PostgreSQL project's repository (https://www.postgresql.org/download/linux/)"
_VERSION_TIMEOUT_S = 60


def find_program(package: str, name: str) -> str | None:
    """Return the path of a program in the launcher's download of ``package``, or else on PATH."""
    return shutil.which(name, path=FETCHED_DIR / package / "bin") or shutil.which(name)


def read_pgbackrest_release() -> Release | None:
    """Return the release of this host's pgBackRest, or None if it is missing or does not start. Blocks."""
    program = find_program("pgbackrest", "pgbackrest")
    return None if program is None else _read_version(program, "version")


def format_release(release: Release) -> str:
    return ".".join(map(str, release))


def find_pgbackrest_problem(major: int, *, uses_http: bool = False, has_second: bool = False) -> str | None:
    """Return why pgBackRest cannot back up PostgreSQL ``major`` on this host, with a hint, or None. Blocks."""
    program = find_program("pgbackrest", "pgbackrest")
    if program is None:
        return f"pgBackRest is not installed: {_recommend(major)}"
    release = _read_version(program, "version")
    if release is None:
        return f"`{program} version` failed: reinstall pgBackRest"
    name = f"pgBackRest {format_release(release)}"
    if release < _get_release(_FIRST_WORKING, major):
        return f"{name} is too old for PostgreSQL {major}: {_recommend(major)}"
    if has_second and release < _FIRST_CONCURRENT:
        return f"{name} is too old for a second repository: {_recommend(major)}"
    if uses_http and release < _FIRST_WITH_HTTP:
        return f"{name} requires TLS: use https:// in backup.s3_endpoint"
    return None


def find_pgbackrest_advice(major: int) -> str | None:
    """Return a recommendation if the installed release predates the support of PostgreSQL ``major``. Blocks."""
    release = read_pgbackrest_release()
    if release is None or release >= _get_release(_FIRST_SUPPORTING, major):
        return None
    return f"pgBackRest {format_release(release)} predates the release of PostgreSQL {major}: {_recommend(major)}"


def _get_release(releases: dict[int, Release], major: int) -> Release:
    return releases.get(major, max(releases.values()))


def _recommend(major: int) -> str:
    release = max(TESTED_RELEASE, _get_release(_FIRST_SUPPORTING, major))
    return f"install the package pgbackrest, release {format_release(release)} or newer, {_SOURCE}"


def _read_version(*command: str) -> Release | None:
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=_VERSION_TIMEOUT_S, check=True)
    except OSError, subprocess.SubprocessError:
        return None
    match = re.search(r"\d+(\.\d+)+", result.stdout)
    return None if match is None else tuple(map(int, match[0].split(".")))
