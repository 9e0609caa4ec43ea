"""Download of PostgreSQL's test suites, and of the server headers that they need. Nothing is installed."""

import re
import shutil
import subprocess
import tarfile
import tempfile
import urllib.request
from pathlib import Path

from peers import cache_directory
from suite_base import run

RELEASE_URL = "https://ftp.postgresql.org/pub/source/v{version}/postgresql-{version}.tar.bz2"
DOWNLOAD_TIMEOUT_S = 60
_APT_CONFIGURATION = Path("/etc/apt")
_SUITE_FILE = re.compile(r"[^/]+/src/test/(regress|isolation)/")


def read_output(*command: str | Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def read_version(bin_dir: Path) -> str:
    """Return the release of an installation, such as ``15.18``."""
    return read_output(bin_dir / "postgres", "--version").split()[2]


def fetch_tests(bin_dir: Path) -> Path:
    """Return a cached directory with ``regress`` and ``isolation`` from the source of an installation's release.

    The source of a Debian or Ubuntu build comes from the machine's package mirrors if they still have it, and any other
    from postgresql.org. Raises SystemExit if the download fails.
    """
    version = read_version(bin_dir)
    target = cache_directory() / f"postgresql-{version}" / "test"
    if target.exists():
        return target
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as name:
        work = Path(name)
        archive = _download_source_package(bin_dir, work) or _download_release(version, work)
        with tarfile.open(archive, "r|*") as members:
            for member in members:
                is_wanted = member.isfile() and _SUITE_FILE.match(member.name)
                if is_wanted and ".." not in Path(member.name).parts:
                    members.extract(member, work, set_attrs=False)
        (work / f"postgresql-{version}/src/test").rename(target)
    return target


def fetch_server_headers(bin_dir: Path) -> Path:
    """Return the directory of ``postgres.h``, which Debian packages separately. Raises SystemExit on failure."""
    installed = Path(read_output(bin_dir / "pg_config", "--includedir-server"))
    if (installed / "postgres.h").exists():
        return installed
    target = cache_directory() / f"postgresql-{read_version(bin_dir)}" / "include"
    if target.exists():
        return target
    package = _name_package("postgresql-server-dev", bin_dir)
    if package is None:
        raise SystemExit(f"{installed} has no server headers; install PostgreSQL's development package")
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as name:
        work = Path(name)
        run([*_prepare_apt(work, "deb"), "download", package], work)
        run(["dpkg-deb", "--extract", str(next(work.glob("*.deb"))), "root"], work)
        next(work.glob("root/usr/include/postgresql/*/server")).rename(target)
    return target


def _name_package(prefix: str, bin_dir: Path) -> str | None:
    """Return ``PREFIX-MAJOR=VERSION`` for apt-get, or None if the installation is not from a Debian package."""
    build = re.search(r"\((?:Debian|Ubuntu) ((\d+)\S+)\)", read_output(bin_dir / "postgres", "--version"))
    if build is None or shutil.which("apt-get") is None:
        return None
    return f"{prefix}-{build[2]}={build[1]}"


def _prepare_apt(work: Path, archive_type: str) -> list[str]:
    """Return an apt-get command with private lists of the machine's mirrors, for ``deb`` or ``deb-src``."""
    (work / "lists/partial").mkdir(parents=True)
    (work / "sources").mkdir()
    for path in (*_APT_CONFIGURATION.glob("sources.list"), *_APT_CONFIGURATION.glob("sources.list.d/*")):
        text = re.sub(r"(?m)^deb(?=\s)", archive_type, path.read_text())
        text = re.sub(r"(?m)^Types:.*", f"Types: {archive_type}", text)
        (work / "sources" / path.name).write_text(text)
    settings = {
        "Dir::Etc::SourceList": "/dev/null",
        "Dir::Etc::SourceParts": work / "sources",
        "Dir::State::Lists": work / "lists",
        "Dir::Cache": work,
    }
    command = ["apt-get", *(f"--option={name}={value}" for name, value in settings.items())]
    subprocess.run([*command, "update"], capture_output=True)  # an unrelated mirror may fail; the download decides
    return command


def _download_source_package(bin_dir: Path, work: Path) -> Path | None:
    package = _name_package("postgresql", bin_dir)
    if package is None:
        return None
    command = [*_prepare_apt(work, "deb-src"), "source", "--download-only", package]
    if subprocess.run(command, cwd=work, capture_output=True).returncode != 0:
        return None
    return min(work.glob("*.orig.tar.*"))  # a signature has the archive's name and a further suffix


def _download_release(version: str, work: Path) -> Path:
    url = RELEASE_URL.format(version=version)
    archive = work / "source.tar.bz2"
    try:
        with urllib.request.urlopen(url, timeout=DOWNLOAD_TIMEOUT_S) as response:
            archive.write_bytes(response.read())
    except OSError as error:
        hint = f"copy the directory src/test of that release to {work.parent / 'test'}"
        raise SystemExit(f"cannot download {url}: {error}; {hint}") from error
    return archive
