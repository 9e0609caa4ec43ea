"""Finds the PostgreSQL programs to use."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from holdfast.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.system.account import OsUser, resolve_os_user

MIN_MAJOR_VERSION = 14
PROGRAMS = ("initdb", "postgres", "pg_basebackup", "pg_rewind", "pg_waldump", "pg_controldata", "pg_resetwal")
ENVIRONMENT_VARIABLE = "HOLDFAST_PG_BINDIR"
SYSTEM_BIN_PATTERNS = ("usr/lib/postgresql/*/bin", "usr/pgsql-*/bin")
"""Of Debian's packages and of PostgreSQL's own RPMs; others are on PATH."""
FETCHED_BIN_DIR = Path(sys.prefix, "holdfast-programs", "postgresql", "bin")
"""Where ./holdfast puts them if the machine has none; nowhere for who installed Holdfast otherwise."""
_HINT = (
    f"set postgres.bin_dir or {ENVIRONMENT_VARIABLE} to the bin directory of PostgreSQL {MIN_MAJOR_VERSION} or newer"
)
_VERSION_TIMEOUT_S = 20


@dataclass(frozen=True, slots=True)
class Installation:
    """One set of PostgreSQL programs. ``source`` says where it was found: setting, environment, system or fetched."""

    bin_dir: Path
    version: tuple[int, int]
    source: str

    @property
    def major(self) -> int:
        """The major version: data directories of another one cannot be used."""
        return self.version[0]

    def get_program_path(self, name: str) -> str:
        """The full path of one program."""
        return str(self.bin_dir / name)

    def __str__(self) -> str:
        return f"PostgreSQL {self.version[0]}.{self.version[1]} ({self.source}: {self.bin_dir})"


def find_installation(
    explicit: Path | None, private_copy_dir: Path | None = None, os_user: str | None = None, major: int | None = None
) -> Installation:
    """The PostgreSQL to use: the setting, else the environment variable, else the system's, else the fetched.

    Of the system's it is the newest of the ``major`` version that a data directory was made by, else the newest of all.

    ``private_copy_dir``: where to copy what ./holdfast fetched if the user that runs PostgreSQL cannot read it; what
    was named is used where it is or not at all. Raises ConfigurationError for a wrong setting and EnvironmentFault if
    there is none; both name the fix.
    """
    if explicit is not None:
        return ensure_readable(
            resolve_os_user(os_user), _require_installation(explicit, "setting", "postgres.bin_dir"), None
        )
    if env_dir := os.environ.get(ENVIRONMENT_VARIABLE):
        return ensure_readable(
            resolve_os_user(os_user), _require_installation(Path(env_dir), "environment", ENVIRONMENT_VARIABLE), None
        )
    installation = find_default_installation(major)
    return (
        installation
        if installation.source == "system"
        else ensure_readable(resolve_os_user(os_user), installation, private_copy_dir)
    )


def find_default_installation(major: int | None = None) -> Installation:
    """What is used if nothing is named, of this major version if there is one; raises EnvironmentFault."""
    candidates = [
        i for i in (inspect_bin_dir(d, "system") for d in _list_system_directories()) if isinstance(i, Installation)
    ]
    if usable := [i for i in candidates if i.major >= MIN_MAJOR_VERSION]:
        return max(usable, key=lambda i: (i.major == major, i.version))
    fetched = inspect_bin_dir(FETCHED_BIN_DIR.resolve(), "fetched") if FETCHED_BIN_DIR.exists() else ""
    if isinstance(fetched, Installation) and fetched.major >= MIN_MAJOR_VERSION:
        return fetched
    older = f" (found only {', '.join(str(i) for i in candidates)})" if candidates else ""
    broken = f" ({FETCHED_BIN_DIR}: {fetched})" if fetched else ""
    raise HostEnvironmentError(
        f"no PostgreSQL {MIN_MAJOR_VERSION} or newer on this machine{older}{broken}: install one (Debian, Ubuntu: `apt "
        "install postgresql`; Fedora: `dnf install postgresql-server`; macOS: `brew install postgresql`), or " + _HINT
    )


def ensure_readable(user: OsUser | None, installation: Installation, private_copy_dir: Path | None) -> Installation:
    """The installation, or a copy of it that ``user`` can read; raises EnvironmentFault if there can be none."""
    if user is None or _can_run_as(installation, user):
        return installation
    return _make_private_copy(installation, private_copy_dir, user)


def _require_installation(bin_dir: Path, source: str, name: str) -> Installation:
    installation = inspect_bin_dir(bin_dir, source)
    if not isinstance(installation, Installation):
        raise ConfigurationError(f"{name} = {str(bin_dir)!r}: {installation}; {_HINT}")
    if installation.major < MIN_MAJOR_VERSION:
        raise ConfigurationError(f"{name} = {str(bin_dir)!r}: PostgreSQL {installation.major} is too old; {_HINT}")
    return installation


def inspect_bin_dir(bin_dir: Path, source: str) -> Installation | str:
    """The installation in a directory, or what is wrong with it."""
    missing = [p for p in PROGRAMS if not os.access(bin_dir / p, os.X_OK)]
    if missing:
        return f"{', '.join(missing)} cannot be executed there"
    try:
        out = subprocess.run(
            [bin_dir / "postgres", "--version"], capture_output=True, text=True, timeout=_VERSION_TIMEOUT_S, check=True
        ).stdout
    except (OSError, subprocess.SubprocessError) as error:
        return f"`postgres --version` fails: {error}"
    match = re.search(r"(\d+)(?:\.(\d+))?", out)
    if match is None:
        return f"`postgres --version` says {out!r}"
    return Installation(bin_dir.absolute(), (int(match[1]), int(match[2] or 0)), source)


def _list_system_directories() -> Iterator[Path]:
    for pattern in SYSTEM_BIN_PATTERNS:
        yield from sorted(Path("/").glob(pattern))
    if postgres := shutil.which("postgres"):
        yield Path(postgres).resolve().parent
    if pg_config := shutil.which("pg_config"):
        try:
            out = subprocess.run(
                [pg_config, "--bindir"], capture_output=True, text=True, timeout=_VERSION_TIMEOUT_S, check=True
            ).stdout
        except (OSError, subprocess.SubprocessError):
            return
        yield Path(out.strip())


def _can_run_as(installation: Installation, user: OsUser) -> bool:
    try:
        subprocess.run(
            [installation.get_program_path("postgres"), "--version"],
            user=user.uid,
            group=user.gid,
            extra_groups=[],
            capture_output=True,
            timeout=_VERSION_TIMEOUT_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError):
        return False
    return True


def _make_private_copy(installation: Installation, directory: Path | None, user: OsUser) -> Installation:
    """Copy the programs to where ``user`` can read them; done once per version, complete or not at all."""
    if directory is None:
        raise HostEnvironmentError(
            f"user {user.name}, who runs PostgreSQL, cannot read {installation.bin_dir}: "
            f"make the directories above it searchable for that user, or {_HINT}"
        )
    major, minor = installation.version
    target = directory / f"postgresql-{major}.{minor}"
    if not target.is_dir():
        directory.mkdir(mode=0o755, parents=True, exist_ok=True)
        staging = directory / f".{target.name}.{os.getpid()}"
        shutil.rmtree(staging, ignore_errors=True)
        try:
            shutil.copytree(installation.bin_dir.parent, staging, symlinks=True)
            staging.chmod(0o755)
            staging.rename(target)
        except OSError as error:
            shutil.rmtree(staging, ignore_errors=True)
            if not target.is_dir():  # somebody else may have been faster
                raise HostEnvironmentError(f"cannot copy PostgreSQL to {target}: {error}; {_HINT}") from error
    copy = Installation(target / "bin", installation.version, installation.source)
    if not _can_run_as(copy, user):
        raise HostEnvironmentError(
            f"user {user.name}, who runs PostgreSQL, cannot read the copy in {target}: "
            f"make the directories above it searchable for that user, or {_HINT}"
        )
    return copy
