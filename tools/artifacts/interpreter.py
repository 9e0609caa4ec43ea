"""The interpreter of the Debian package: conda-forge's build, because no stable release of Debian has this version."""

import json
import re
import shutil
import sys
import time
from pathlib import Path

from tools.artifacts.dpkg import write
from tools.artifacts.licenses import format_sections
from tools.artifacts.steps import CACHE_DIR, ROOT, BuildError, hash_texts, run, scratch_directory
from tools.launcher.environment import print_status, read_python_version

UNPACKED_DIR = "usr/lib/holdfast/unpacked"
"""Where dpkg puts the interpreter. OpenSSL reads its configuration below this path, which only root can write."""

_LIBRARIES = (
    "bzip2",
    "libexpat",
    "libffi",
    "liblzma",
    "libmpdec",
    "libsqlite",
    "libuuid",
    "libzlib",
    "openssl",
    "zstd",
)
_WANTED = re.compile(r"bin/python3\.\d+$|lib/python3\.\d+/|lib/lib(?!python)[^/]+\.so\.")
_UNUSED = re.compile(
    r"/(__pycache__|config-[^/]+|curses|ensurepip|idlelib|test|tkinter|turtledemo)/"
    r"|/lib-dynload/(_curses|_test|_tkinter|readline)"
)
_SYSTEM_LINKS = {"ssl": "/usr/lib/ssl", "share/zoneinfo": "/usr/share/zoneinfo"}
"""The host's certificate authorities, TLS policy and time zones apply."""
_PUBLIC_DOMAIN = "blessing"  # the SPDX name of SQLite's terms
_CHECK = "import bz2, compression.zstd, ctypes, decimal, lzma, pyexpat, sqlite3, ssl, uuid, zlib"


def provide_interpreter() -> tuple[Path, str]:
    """Return a directory with the interpreter, and its license texts, whose titles name every build.

    They are cached until the end of the day, so that a later build receives security updates. Raises `BuildError`.
    """
    version = read_python_version()
    prefix = time.strftime("python-%Y%m%d-")
    cached = CACHE_DIR / f"{prefix}{hash_texts(version, Path(__file__).read_text())}"
    if not cached.exists():
        print_status(f"packaging Python {version} from conda-forge")
        with scratch_directory() as scratch:
            _assemble(version, scratch)
            if not cached.exists():  # a concurrent build may have been faster
                (scratch / "result").rename(cached)
    for other in CACHE_DIR.glob("python-*"):
        if other.name < prefix:
            shutil.rmtree(other, ignore_errors=True)
    return cached / "files", (cached / "licenses").read_text()


def _assemble(version: str, scratch: Path) -> None:
    installed = scratch / "installed"
    files = scratch / "result/files"
    run(sys.executable, ROOT / "tools/conda_python.py", version, installed, scratch / "cache", f"/{UNPACKED_DIR}")
    sections = {}
    for path in sorted(installed.glob("conda-meta/*.json")):
        record = json.loads(path.read_text())
        if record["name"] in ("python", *_LIBRARIES):
            _copy_needed_files(record["files"], installed, files)
            sections[path.stem] = _read_license(record["license"], Path(record["extracted_package_dir"]))
    write(scratch / "result/licenses", format_sections(sections))

    # This also excludes the packages in the user's home directory, in child processes too.
    write(files / "pyvenv.cfg", "include-system-site-packages = false\n")
    python = files / "bin/python"
    python.symlink_to(f"python{version}")
    run(python, "-IB", "-c", _CHECK)
    compile_bytecode(python, files, files / f"lib/python{version}")
    for name, target in _SYSTEM_LINKS.items():
        (files / name).parent.mkdir(exist_ok=True)
        (files / name).symlink_to(target)


def _copy_needed_files(names: list[str], source: Path, target: Path) -> None:
    for name in names:
        if _WANTED.match(name) and not _UNUSED.search(name):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source / name, target / name, follow_symlinks=False)
            if not (source / name).is_symlink():  # the group can write some files of conda's packages
                (target / name).chmod((source / name).stat().st_mode & 0o755)


def _read_license(expression: str, package_dir: Path) -> str:
    texts = [path.read_text() for path in sorted(package_dir.glob("info/licenses/**/*")) if path.is_file()]
    if not texts and expression != _PUBLIC_DOMAIN:
        raise BuildError(f"no license text was found for {package_dir.name}: report this to conda-forge")
    return "\n".join(["Source: conda-forge", f"License: {expression}", *texts])


def compile_bytecode(python: Path, environment: Path, directory: Path) -> None:
    """Compile the modules in ``directory``, and omit the path ``environment`` from their file names."""
    # The services cannot write bytecode, and an image builder may change the modification times.
    options = ("-q", "-f", "-j0", "--invalidation-mode=checked-hash", "-s", environment)
    run(python, "-IB", "-m", "compileall", *options, directory)
