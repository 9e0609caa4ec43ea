"""Discovery of the PostgreSQL binaries."""

import os
import re
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.model.host_facts import MAX_TESTED_MAJOR
from holdfast.system.account import OsUser, resolve_os_user
from holdfast.system.file_status import find_paths, is_directory, path_exists
from holdfast.system.files import make_directory, remove_durably, write_durably

if TYPE_CHECKING:
    from holdfast.core.config.settings import PostgresSettings

MIN_MAJOR_VERSION = 14
PROGRAMS = ("initdb", "postgres", "pg_basebackup", "pg_rewind", "pg_waldump", "pg_controldata", "pg_resetwal")
ENVIRONMENT_VARIABLE = "HOLDFAST_PG_BINDIR"
SYSTEM_BIN_PATTERNS = ("usr/lib/postgresql/*/bin", "usr/pgsql-*/bin")
"""Locations of the Debian and PGDG RPM packages. Other installations are found through PATH."""
FETCHED_BIN_DIR = Path(sys.prefix, "holdfast-programs", "postgresql", "bin")
"""Location to which the `./holdfast` launcher downloads PostgreSQL if the host has none."""
PRIVATE_DIR = "postgresql"
"""Directory in `node.state_dir` for copies of downloaded programs, and the paths that upgrades have named."""
_HINT = (
    f"set postgres.bin_dir or {ENVIRONMENT_VARIABLE} to the bin directory of PostgreSQL {MIN_MAJOR_VERSION} or newer"
)
_VERSION_TIMEOUT_S = 20


@dataclass(frozen=True, slots=True)
class Installation:
    """A set of PostgreSQL binaries. `source` is "setting", "environment", "upgrade", "system" or "fetched"."""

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

    If that is not of version `major`, one that is takes its place, so that a major upgrade needs no edited file.
    If the server's OS user cannot read a downloaded installation, it is copied to `private_copy_dir`. Raises
    `ConfigurationError` for an invalid setting, and `HostEnvironmentError` if no installation is usable.
    """
    installation = choose_installation(explicit, private_copy_dir, major)
    if installation.source == "system":
        return installation
    copy_dir = private_copy_dir if installation.source == "fetched" else None
    return ensure_readable(resolve_os_user(os_user), installation, copy_dir)


def choose_installation(explicit: Path | None, private_dir: Path | None, major: int | None) -> Installation:
    """Return the choice of `find_installation`, without regard to the server's OS user."""
    named = None
    if explicit is not None:
        named = _require_installation(explicit, "setting", "postgres.bin_dir")
    elif env_dir := os.environ.get(ENVIRONMENT_VARIABLE):
        named = _require_installation(Path(env_dir), "environment", ENVIRONMENT_VARIABLE)
    if major is None or (named is not None and named.major == major):
        return named or find_default_installation()
    return _find_version(major, private_dir) or named or find_default_installation()


def require_installation(
    settings: PostgresSettings, state_dir: Path, major: int | None, bin_dir: Path | None = None
) -> Installation:
    """Return a node's installation of version `major`, or that in `bin_dir`, which may come from a request.

    Blocks. Raises `HostEnvironmentError` or `ConfigurationError`.
    """
    if bin_dir is None:
        found = find_installation(settings.bin_dir, state_dir / PRIVATE_DIR, settings.os_user, major)
    else:
        inspected = _inspect_untrusted(bin_dir)
        if isinstance(inspected, str):
            raise HostEnvironmentError(f"cannot use the programs in {bin_dir}: {inspected}")
        found = ensure_readable(resolve_os_user(settings.os_user), inspected, None)
    if major not in (None, found.major):
        raise HostEnvironmentError(
            f"PostgreSQL {major} is not installed: found {found}. Install the package postgresql-{major}, or on "
            "Kubernetes, use an image that has it"
        )
    return found


def require_tested_or_allowed(installation: Installation, settings: PostgresSettings) -> None:
    """Raise `ConfigurationError` for an untested major version to which the operator has not consented.

    Call it only before a cluster begins to use a version. A start, a clone or a failover must not depend on it.
    """
    major = installation.major
    if major > MAX_TESTED_MAJOR and major != settings.allow_untested_version:
        raise ConfigurationError(
            f"{installation} is not tested with this release of Holdfast, so a failover may not work: use version "
            f"{MIN_MAJOR_VERSION} to {MAX_TESTED_MAJOR}, or accept the risk with postgres.allow_untested_version = "
            f"{major} in each agent's file, and restart the agents"
        )


def remember_installation(state_dir: Path, installation: Installation) -> None:
    """Make a node find `installation` whenever it needs that major version. Raises OSError."""
    if installation.source == "upgrade":  # any other is found again
        make_directory(state_dir / PRIVATE_DIR, None, 0o755)
        write_durably(state_dir / PRIVATE_DIR / f"{installation.major}.path", str(installation.bin_dir), None, 0o644)


def forget_newer_installations(state_dir: Path, major: int) -> None:
    """Undo `remember_installation`, so that the next upgrade does not use abandoned programs. Raises OSError."""
    for path in find_paths(state_dir / PRIVATE_DIR, "[0-9][0-9].path"):
        if int(path.stem) > major:
            remove_durably(path)


def _find_version(major: int, private_dir: Path | None) -> Installation | None:
    if private_dir is not None:
        with suppress(OSError, ValueError):
            # Root may be reading a file that the server's user can write.
            remembered = _inspect_untrusted(Path((private_dir / f"{major}.path").read_text()))
            if isinstance(remembered, Installation) and remembered.major == major:
                return remembered
    matching = [installation for installation in list_installations() if installation.major == major]
    return max(matching, key=lambda i: (i.source == "system", i.version), default=None)


def _inspect_untrusted(bin_dir: Path) -> Installation | str:
    """Call `inspect_bin_dir`, unless a user other than root or this one can have put a program there."""
    if not bin_dir.is_absolute():
        return "the path is not absolute"
    try:
        directory = bin_dir.resolve(strict=True)
        programs = [program.resolve() for program in directory.iterdir() if path_exists(program)]
        for path in sorted({directory, *directory.parents, *programs, *(up for p in programs for up in p.parents)}):
            status = path.stat()
            others = stat.S_IWOTH if status.st_gid in (0, os.getegid()) else stat.S_IWOTH | stat.S_IWGRP
            # As in /tmp. The prefix does not qualify, because libraries are loaded from below it.
            is_sticky = status.st_mode & stat.S_ISVTX and path in directory.parent.parents
            if status.st_uid not in (0, os.geteuid()) or (status.st_mode & others and not is_sticky):
                return f"another user can change {path}. Give it to root, and remove the write permission of others"
    except (OSError, RuntimeError) as error:
        return str(error)
    return inspect_bin_dir(directory, "upgrade")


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
        except OSError, subprocess.SubprocessError:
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
    except OSError, subprocess.SubprocessError:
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
