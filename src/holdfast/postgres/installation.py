"""Discovery of the PostgreSQL binaries."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.system.account import OsUser, resolve_os_user
from holdfast.system.file_status import is_directory, path_exists

MIN_MAJOR_VERSION = 14
PROGRAMS = ("initdb", "postgres", "pg_basebackup", "pg_rewind", "pg_waldump", "pg_controldata", "pg_resetwal")
ENVIRONMENT_VARIABLE = "HOLDFAST_PG_BINDIR"
SYSTEM_BIN_PATTERNS = ("usr/lib/postgresql/*/bin", "usr/pgsql-*/bin")
"""Locations of the Debian and PGDG RPM packages. Other installations are found through PATH."""
FETCHED_BIN_DIR = Path(sys.prefix, "holdfast-programs", "postgresql", "bin")
"""Location to which the `./holdfast` launcher downloads PostgreSQL if the host has none."""
_HINT = (
    f"set postgres.bin_dir or {ENVIRONMENT_VARIABLE} to the bin directory of PostgreSQL {MIN_MAJOR_VERSION} or newer"
)
_VERSION_TIMEOUT_S = 20


@dataclass(frozen=True, slots=True)
class Installation:
    """A set of PostgreSQL binaries. `source` is "setting", "environment", "system" or "fetched"."""

    bin_dir: Path
    version: tuple[int, int]
    source: str

    @property
    def major(self) -> int:
        return self.version[0]

    def get_program_path(self, name: str) -> str:
        return str(self.bin_dir / name)

    def list_extensions(self) -> set[str]:
        """Return the names of the installed extensions. Blocks.

        Some packages lack pg_config, so the locations of the common layouts are searched.
        """
        prefix = Path(self.get_program_path("postgres")).resolve().parent.parent
        debian = f"../../../share/postgresql/{self.major}"
        directories = ("share", "share/postgresql*", "share/pgsql", debian, f"../../share/postgresql{self.major}")
        return {path.stem for directory in directories for path in prefix.glob(f"{directory}/extension/*.control")}

    def __str__(self) -> str:
        return f"PostgreSQL {self.version[0]}.{self.version[1]} ({self.source}: {self.bin_dir})"


def find_installation(
    explicit: Path | None, private_copy_dir: Path | None = None, os_user: str | None = None, major: int | None = None
) -> Installation:
    """Return the installation named by the setting or the environment variable, or else the default one.

    If the server's OS user cannot read a downloaded installation, it is copied to `private_copy_dir`. Raises
    `ConfigurationError` for an invalid setting, and `HostEnvironmentError` if no installation is usable.
    """
    if explicit is not None:
        installation = _require_installation(explicit, "setting", "postgres.bin_dir")
    elif env_dir := os.environ.get(ENVIRONMENT_VARIABLE):
        installation = _require_installation(Path(env_dir), "environment", ENVIRONMENT_VARIABLE)
    else:
        installation = find_default_installation(major)
    if installation.source == "system":
        return installation
    copy_dir = private_copy_dir if installation.source == "fetched" else None
    return ensure_readable(resolve_os_user(os_user), installation, copy_dir)


def find_default_installation(major: int | None = None) -> Installation:
    """Return the newest system installation, preferring version `major`, or else the downloaded one.

    Raises `HostEnvironmentError` if there is none.
    """
    candidates = [
        i for i in (inspect_bin_dir(d, "system") for d in _list_system_directories()) if isinstance(i, Installation)
    ]
    if usable := [i for i in candidates if i.major >= MIN_MAJOR_VERSION]:
        return max(usable, key=lambda i: (i.major == major, i.version))
    fetched = inspect_bin_dir(FETCHED_BIN_DIR.resolve(), "fetched") if path_exists(FETCHED_BIN_DIR) else ""
    if isinstance(fetched, Installation) and fetched.major >= MIN_MAJOR_VERSION:
        return fetched
    older = f" (found only {', '.join(str(i) for i in candidates)})" if candidates else ""
    broken = f" ({FETCHED_BIN_DIR}: {fetched})" if fetched else ""
    raise HostEnvironmentError(
        f"no PostgreSQL {MIN_MAJOR_VERSION} or newer on this machine{older}{broken}: install one (Debian, Ubuntu: `apt "
        "install postgresql`; Fedora: `dnf install postgresql-server`; macOS: `brew install postgresql`), or " + _HINT
    )


def list_installations() -> list[Installation]:
    """Return the supported system installations, and the downloaded one."""
    found = [inspect_bin_dir(directory, "system") for directory in _list_system_directories()]
    found.append(inspect_bin_dir(FETCHED_BIN_DIR.resolve(), "fetched"))
    return [i for i in found if isinstance(i, Installation) and i.major >= MIN_MAJOR_VERSION]


def ensure_readable(user: OsUser | None, installation: Installation, private_copy_dir: Path | None) -> Installation:
    """Return the installation, or a copy that `user` can execute. Raises `HostEnvironmentError`."""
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
    """Return the installation in a directory, or a description of the problem."""
    missing = [p for p in PROGRAMS if not os.access(bin_dir / p, os.X_OK)]
    if missing:
        return f"{', '.join(missing)} cannot be executed there"
    try:
        out = subprocess.run(
            [bin_dir / "postgres", "--version"], capture_output=True, text=True, timeout=_VERSION_TIMEOUT_S, check=True
        ).stdout
    except (OSError, subprocess.SubprocessError) as error:
        return f"`postgres --version` failed: {error}"
    match = re.search(r"(\d+)(?:\.(\d+))?", out)
    if match is None:
        return f"`postgres --version` printed {out!r}"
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
    """Copy the installation atomically, once per version, to a directory that `user` can read."""
    if directory is None:
        raise HostEnvironmentError(
            f"user {user.name}, which runs PostgreSQL, cannot read {installation.bin_dir}: "
            f"make its parent directories searchable for that user, or {_HINT}"
        )
    major, minor = installation.version
    target = directory / f"postgresql-{major}.{minor}"
    if not is_directory(target):
        directory.mkdir(mode=0o755, parents=True, exist_ok=True)
        staging = directory / f".{target.name}.{os.getpid()}"
        shutil.rmtree(staging, ignore_errors=True)
        try:
            shutil.copytree(installation.bin_dir.parent, staging, symlinks=True)
            staging.chmod(0o755)
            staging.rename(target)
        except OSError as error:
            shutil.rmtree(staging, ignore_errors=True)
            if not is_directory(target):  # another process may have created it
                raise HostEnvironmentError(f"cannot copy PostgreSQL to {target}: {error}; {_HINT}") from error
    copy = Installation(target / "bin", installation.version, installation.source)
    if not _can_run_as(copy, user):
        raise HostEnvironmentError(
            f"user {user.name}, which runs PostgreSQL, cannot read the copy in {target}: "
            f"make its parent directories searchable for that user, or {_HINT}"
        )
    return copy
