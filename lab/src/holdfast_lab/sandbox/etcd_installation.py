"""Discovery of an etcd executable."""

import os
import pwd
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.dcs.etcd_version import is_supported, parse_version, survives_kill
from holdfast.features.backup.engines.programs import format_release

ENVIRONMENT_VARIABLE = "HOLDFAST_ETCD"
FETCHED_ETCD_PATH = Path(sys.prefix, "holdfast-programs", "etcd", "bin", "etcd")
"""The location to which the ./holdfast launcher downloads etcd."""
_INSTALL_HINT = (
    "install etcd 3.4.22, 3.5.6 or newer (Debian, Ubuntu: `apt install etcd-server`; Fedora: `dnf install etcd`; "
    f"macOS: `brew install etcd`), or set {ENVIRONMENT_VARIABLE} to the executable of one"
)
_VERSION_TIMEOUT_S = 20


@dataclass(frozen=True, slots=True)
class EtcdInstallation:
    """A working etcd executable. ``version`` is like ``3.5.1``; ``source`` says how it was found."""

    path: Path
    version: str
    source: str

    @property
    def survives_kill(self) -> bool:
        """True if this version keeps its data consistent after SIGKILL."""
        version = parse_version(self.version)
        return version is not None and survives_kill(version)

    @property
    def series(self) -> tuple[int, ...]:
        """The first two numbers of the version."""
        return (parse_version(self.version) or ())[:2]

    def __str__(self) -> str:
        return f"etcd {self.version} ({self.source}: {self.path})"


def find_etcd(
    explicit: Path | None = None, *, os_user: str | None = None, copy_dir: Path | None = None
) -> EtcdInstallation:
    """Find etcd: ``explicit``, else HOLDFAST_ETCD, else the first on PATH, else the launcher's download.

    Of the last two, a version that survives SIGKILL is preferred, and then the newer series. An executable that
    ``os_user`` cannot run in place is copied to ``copy_dir``. Raises `ConfigurationError` if a configured path does not
    work, and `HostEnvironmentError` if none is configured and none is found.
    """
    if (configured := _get_configured_path(explicit)) is not None:
        path, source = configured
        try:
            return _probe_executable(path, source, os_user, copy_dir)
        except HostEnvironmentError as error:
            raise ConfigurationError(f"{source}: {error}; {_INSTALL_HINT}") from error
    problems = []
    usable = []
    for path, source in _list_candidates():
        try:
            usable.append(_probe_executable(path, source, os_user, copy_dir))
        except HostEnvironmentError as error:
            problems.append(str(error))
    if usable:
        return max(usable, key=lambda installation: (installation.survives_kill, installation.series))
    raise HostEnvironmentError(f"no usable etcd ({'; '.join(problems) or 'none on PATH'}): {_INSTALL_HINT}")


def _get_configured_path(explicit: Path | None) -> tuple[Path, str] | None:
    if explicit is not None:
        return explicit, "as given"
    value = os.environ.get(ENVIRONMENT_VARIABLE)
    return (Path(value), ENVIRONMENT_VARIABLE) if value else None


def _list_candidates() -> list[tuple[Path, str]]:
    on_path = shutil.which("etcd")
    result = [(Path(on_path).resolve(), "system")] if on_path else []
    return [*result, (FETCHED_ETCD_PATH.resolve(), "fetched")] if FETCHED_ETCD_PATH.exists() else result


def _probe_executable(path: Path, source: str, os_user: str | None, copy_dir: Path | None) -> EtcdInstallation:
    if not path.exists():
        raise HostEnvironmentError(f"{path} does not exist")
    if path.is_dir():
        raise HostEnvironmentError(f"{path} is a directory, not the etcd executable")
    try:
        output = _run_version(path, os_user)
    except PermissionError as error:
        if copy_dir is None:
            raise HostEnvironmentError(f"{path} cannot be executed{format_user_suffix(os_user)}") from error
        _require_etcd(path)
        path = _copy_executable(path, copy_dir)
        try:
            output = _run_version(path, os_user)
        except PermissionError as retry_error:
            raise HostEnvironmentError(
                f"the copy {path} cannot be executed{format_user_suffix(os_user)} either: choose a data directory "
                "that all users can enter, on a file system that is not mounted noexec"
            ) from retry_error
    version = parse_version(output) if output.startswith("etcd") else None
    if version is None:
        raise HostEnvironmentError(f"{path} is not etcd (its --version says {output[:60]!r})")
    if not is_supported(version):
        raise HostEnvironmentError(f"{path} is version {format_release(version)}, too old")
    return EtcdInstallation(path.absolute(), format_release(version), source)


def _require_etcd(path: Path) -> None:
    """Verify that a file is etcd before it is copied to a world-readable location."""
    if not os.access(path, os.X_OK):
        raise HostEnvironmentError(f"{path} cannot be executed")
    try:
        output = _run_version(path, None)
    except PermissionError as error:
        raise HostEnvironmentError(f"{path} cannot be executed") from error
    if not output.startswith("etcd"):
        raise HostEnvironmentError(f"{path} is not etcd (its --version says {output[:60]!r})")


def _run_version(path: Path, os_user: str | None) -> str:
    """Run ``etcd --version``. Raises `PermissionError` if the user may not, and otherwise `HostEnvironmentError`."""
    user = resolve_os_user(os_user)
    try:
        done = subprocess.run(
            [path.absolute(), "--version"],
            user=user.pw_uid if user else None,
            group=user.pw_gid if user else None,
            extra_groups=[] if user else None,
            cwd="/",
            env=build_environment(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_VERSION_TIMEOUT_S,
            check=False,
        )
    except PermissionError:
        raise
    except (OSError, subprocess.SubprocessError) as error:
        raise HostEnvironmentError(f"{path} does not run: {error}") from error
    return done.stdout.strip()


def _copy_executable(path: Path, copy_dir: Path) -> Path:
    """Create a world-executable copy atomically."""
    try:
        origin = path.stat()
        # The name identifies the original, so a copy that another cluster runs is never replaced.
        target = copy_dir / f"etcd-{origin.st_size:x}-{origin.st_mtime_ns:x}"
        if target.exists() and _is_same_file(origin, target.stat()):
            return target
        copy_dir.mkdir(mode=0o755, parents=True, exist_ok=True)
        descriptor, scratch = tempfile.mkstemp(dir=copy_dir, prefix=".etcd-")
        os.close(descriptor)
        try:
            shutil.copyfile(path, scratch)
            Path(scratch).chmod(0o755)
            os.utime(scratch, ns=(origin.st_atime_ns, origin.st_mtime_ns))
            Path(scratch).replace(target)
        except OSError:
            Path(scratch).unlink(missing_ok=True)
            raise
    except OSError as error:
        raise HostEnvironmentError(f"{path} cannot be copied into {copy_dir}: {error}") from error
    return target


def _is_same_file(origin: os.stat_result, copy: os.stat_result) -> bool:
    return (origin.st_size, origin.st_mtime_ns) == (copy.st_size, copy.st_mtime_ns)


def format_user_suffix(os_user: str | None) -> str:
    return f" by user {os_user!r}" if os_user is not None else ""


def resolve_os_user(os_user: str | None) -> pwd.struct_passwd | None:
    """Return the user to switch to, or None if no switch is needed. Raises `ConfigurationError`."""
    if os_user is None:
        return None
    try:
        entry = pwd.getpwnam(os_user)
    except KeyError as error:
        raise ConfigurationError(
            f"os_user {os_user!r} is not a user of this machine: specify an existing user"
        ) from error
    if entry.pw_uid == os.geteuid():
        return None
    if os.geteuid() != 0:
        raise ConfigurationError(f"os_user {os_user!r}: only root can run a server as another user: remove the setting")
    return entry


def build_environment() -> dict[str, str]:
    """Return the environment without ETCD_* variables, which etcd would interpret as settings."""
    return {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
