"""Discovery and download of the PgBouncer and HAProxy executables."""

import os
import shutil
import subprocess
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

PROGRAMS = ("pgbouncer", "haproxy")
PACKAGES = (
    *PROGRAMS,
    "libc-ares2",
    "libevent-2.1-7",
    "liblua5.3-0",
    "libopentracing-c-wrapper0",
    "libopentracing1",
)
"""Debian packages of the programs, and of the libraries that a minimal installation lacks."""
MIRROR = "http://deb.debian.org/debian"
_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
SYSTEM = Path("/")
_BIN_DIRS = ("usr/local/sbin", "usr/sbin", "usr/bin", "sbin")


@dataclass(frozen=True, slots=True)
class PeerProgram:
    """An executable and the extra environment variables that it needs."""

    path: Path
    environment: dict[str, str] = field(default_factory=dict)
    loader: tuple[str, ...] = ()
    """The dynamic loader and its options, if the program needs another C library than the machine's."""

    @property
    def command(self) -> list[str]:
        return [*self.loader, str(self.path)]

    def version(self) -> str:
        result = subprocess.run(
            [*self.command, "-v" if self.path.name == "haproxy" else "--version"],
            capture_output=True,
            text=True,
            env={**os.environ, **self.environment},
        )
        return (result.stdout or result.stderr).splitlines()[0]


def cache_directory() -> Path:
    """Return the default download directory."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "holdfast-bench"


def fetch(cache: Path) -> None:
    """Download and unpack the packages without installing them, unless they are cached.

    Raises SystemExit if apt-get or dpkg is missing or fails.
    """
    root = cache / "root"
    if all(_find_under(root, name) is not None for name in PROGRAMS):
        return
    cache.mkdir(parents=True, exist_ok=True)
    _run(["apt-get", "download", *PACKAGES], cache)
    for package in sorted(cache.glob("*.deb")):
        _run(["dpkg", "-x", str(package), str(root)], cache)


def fetch_pgbouncer(cache: Path, mirror: str, suite: str) -> PeerProgram:
    """Unpack PgBouncer and its libraries from a Debian suite, unless they are cached. Raises SystemExit.

    apt uses private package lists, and verifies the archive's signature.
    """
    root = cache / suite
    if not root.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as directory:
            work = Path(directory)
            _download_pgbouncer(work, mirror, suite)
            for package in (*work.glob("archives/*lib*.deb"), *work.glob("archives/pgbouncer_*.deb")):
                _run(["dpkg", "-x", str(package), "root"], work)
            (work / "root").rename(root)
    loader = next(root.glob("usr/lib/*-linux-*/ld-linux*.so.*"))
    return PeerProgram(root / "usr/sbin/pgbouncer", loader=(str(loader), "--library-path", str(loader.parent)))


def _download_pgbouncer(work: Path, mirror: str, suite: str) -> None:
    (work / "lists/partial").mkdir(parents=True)
    (work / "status").touch()
    (work / "sources.list").write_text(f"deb [signed-by={_KEYRING} target=Packages] {mirror} {suite} main\n")
    (work / "apt.conf").write_text(
        '#clear APT::Update;\nAPT::Sandbox::User "root";\nDir::Etc::SourceParts "/dev/null";\n'
        f'Dir::Etc::SourceList "{work}/sources.list";\nDir::Cache "{work}";\n'
        f'Dir::State "{work}";\nDir::State::Status "{work}/status";\n'
    )
    apt = ["apt-get", "-c", "apt.conf"]
    _run([*apt, "--error-on=any", "update"], work)
    _run([*apt, "--download-only", "--no-install-recommends", "--yes", "install", "pgbouncer"], work)


def find(name: str, cache: Path) -> PeerProgram | None:
    """Find one of `PROGRAMS`, preferring the downloaded copy to PATH."""
    root = cache / "root"
    fetched = _find_under(root, name)
    if fetched is not None:
        libraries = sorted({str(path.parent) for path in (root / "usr/lib").rglob("lib*.so.*")})
        return PeerProgram(fetched, {"LD_LIBRARY_PATH": os.pathsep.join(libraries)})
    # The sbin directories are often missing from an unprivileged user's PATH.
    executable = shutil.which(name) or shutil.which(
        name, path=os.pathsep.join(str(SYSTEM / bin_dir) for bin_dir in _BIN_DIRS)
    )
    return PeerProgram(Path(executable)) if executable else None


def format_missing_hint(name: str) -> str:
    return f"skipping {name}: not found on PATH; install the {name} package, or use --fetch (Debian only)"


def _find_under(root: Path, name: str) -> Path | None:
    return next((path for bin_dir in _BIN_DIRS if (path := root / bin_dir / name).exists()), None)


def _run(command: list[str], directory: Path) -> None:
    try:
        result = subprocess.run(command, cwd=directory, capture_output=True, text=True)
    except OSError as error:
        raise SystemExit(f"--fetch needs {command[0]}: {error}; install pgbouncer and haproxy instead") from error
    if result.returncode != 0:
        raise SystemExit(f"--fetch: {' '.join(command)} failed:\n{result.stderr.strip()}")
