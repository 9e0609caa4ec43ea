"""A minimal clone of the repository on a simulated machine.

The clone has the real launcher and server discovery; the rest of the package is a stub. The machine has its own PATH,
with stubs of PostgreSQL and etcd, and local wheels in place of a package index.
"""

import base64
import hashlib
import json
import os
import shutil
import subprocess
import sys
import zipfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from holdfast.postgres.installation import PROGRAMS

REPOSITORY = Path(__file__).resolve().parents[3]
STUB_COMMAND = """
import json, os, sys
print(json.dumps({"argv": sys.argv[1:], "pid": os.getpid(), "prefix": sys.prefix, "cwd": os.getcwd(),
                  "path": sys.path, "environ": dict(os.environ)}), flush=True)
sys.exit(3 if "fail" in sys.argv else 0)
"""
LOCKED: dict[str, dict[str, tuple[str, ...]]] = {  # lock file -> package -> modules
    "requirements/run.lock": {"stubruntime": ("aiohttp", "click", "psycopg", "pydantic")},
    "requirements/lab.lock": {"stublab": ("networkx",)},
    "requirements/extras.lock": {"stubextras": ("obstore", "pyrage")},
    "requirements/shop.lock": {"stubruntime": ("aiohttp", "click", "psycopg", "pydantic"), "stubshop": ("uvicorn",)},
    "requirements/dev.lock": {
        "stubruntime": ("aiohttp", "click", "psycopg", "pydantic"),
        "stubdev": ("pytest",),
    },
}
FINDERS = (
    "lab/src/holdfast_lab/sandbox/inventory.py",
    "src/holdfast/features/backup/engines/programs.py",
    "src/holdfast/core/model/errors.py",
    "src/holdfast/system/account.py",
    "src/holdfast/system/file_status.py",
    "src/holdfast/postgres/installation.py",
    "lab/src/holdfast_lab/sandbox/etcd_installation.py",
    "src/holdfast/dcs/etcd_version.py",
)
"""Modules that the launcher uses to discover servers."""


def write_program(path: Path, text: str) -> Path:
    """Write an executable Python script that does not depend on PATH."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!{sys.executable} -I\n{text}\n")
    path.chmod(0o755)
    return path


@dataclass(frozen=True)
class Machine:
    """Programs installed outside the clone, in the only directory on PATH."""

    bin: Path

    def install_etcd(self, version: str) -> None:
        """Put an etcd on PATH."""
        write_program(self.bin / "etcd", f"print('etcd Version: {version}')")

    def install_engines(self) -> None:
        """Put pgBackRest and the shop's servers on PATH."""
        for program in ("pgbackrest", "nginx", "valkey-server"):
            write_program(self.bin / program, "print('99.0')")

    def install_postgresql(self) -> None:
        """Put a PostgreSQL on PATH that is newer than any real installation."""
        for program in PROGRAMS:
            write_program(self.bin / program, "print('postgres (PostgreSQL) 99.1')")


def write_wheel(directory: Path, name: str, modules: tuple[str, ...], tag: str = "py3-none-any") -> str:
    """Write a wheel and return its SHA-256 hash."""
    files = {f"{module}.py": STUB_COMMAND if module == "pytest" else "" for module in modules}
    info = f"{name}-1.0.dist-info"
    files[f"{info}/METADATA"] = f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n"
    files[f"{info}/WHEEL"] = f"Wheel-Version: 1.0\nGenerator: tests\nRoot-Is-Purelib: true\nTag: {tag}\n"
    record = ""
    for path, text in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).rstrip(b"=").decode()
        record += f"{path},sha256={digest},{len(text.encode())}\n"
    files[f"{info}/RECORD"] = record + f"{info}/RECORD,,\n"
    wheel = directory / f"{name}-1.0-{tag}.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        for path, text in files.items():
            archive.writestr(zipfile.ZipInfo(path), text)  # no timestamp, so that the hash is reproducible
    return hashlib.sha256(wheel.read_bytes()).hexdigest()


def fastest_installer() -> str:
    if shutil.which("uv"):
        return "uv"
    has_pip = subprocess.run([sys.executable, "-m", "pip", "--version"], capture_output=True, check=False)
    return "pip" if has_pip.returncode == 0 else "venv"


@dataclass
class Clone:
    """A clone of the repository, and the environment variables with which it is started."""

    root: Path
    home: Path
    machine: Machine
    environ: dict[str, str] = field(default_factory=dict)

    @property
    def environments(self) -> list[Path]:
        """The virtual environments inside the clone."""
        return sorted(path for path in (self.root / ".venv-holdfast").glob("*-*") if path.is_dir())

    @property
    def programs(self) -> Path:
        """The directory for downloaded servers."""
        return self.root / ".venv-holdfast/programs"

    def lock(self, lock: str, **hashes: str) -> None:
        """Write a lock file with these packages and hashes."""
        lines = [f"{name}==1.0 \\\n    --hash=sha256:{digest}\n" for name, digest in hashes.items()]
        (self.root / lock).write_text("".join(lines))

    def use_index(self, url: str) -> None:
        """Take packages from an index instead of the wheels."""
        for name in ("PIP_NO_INDEX", "PIP_FIND_LINKS", "UV_CONFIG_FILE"):
            del self.environ[name]
        self.environ |= {"PIP_INDEX_URL": url, "UV_DEFAULT_INDEX": url, "UV_NO_CONFIG": "1"}
        self.environ |= {"PIP_RETRIES": "1", "UV_HTTP_RETRIES": "0"}

    def start(self, *arguments: str, cwd: Path | None = None, **environ: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, str(self.root / "holdfast"), *arguments],
            cwd=cwd or self.home,
            env={**self.environ, **environ},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, *arguments: str, cwd: Path | None = None, **environ: str) -> LaunchResult:
        """Run ./holdfast and wait for it to exit."""
        process = self.start(*arguments, cwd=cwd, **environ)
        output, errors = process.communicate(timeout=380)
        return LaunchResult(process.pid, process.returncode, output, errors)


@dataclass(frozen=True)
class LaunchResult:
    pid: int
    status: int
    output: str
    errors: str

    @property
    def invocation(self) -> dict[str, Any]:
        """The arguments and environment that the stub command printed."""
        assert self.output, self.errors
        seen: dict[str, Any] = json.loads(self.output)
        return seen


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    """Create a machine with PostgreSQL, etcd, pgBackRest and the programs that the installers need."""
    made = Machine(tmp_path / "bin")
    made.install_etcd("3.5.21")
    made.install_postgresql()
    made.install_engines()
    (made.bin / "python3").write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
    (made.bin / "python3").chmod(0o755)
    for program in ("env", "uv"):
        if found := shutil.which(program):
            (made.bin / program).symlink_to(found)
    return made


@pytest.fixture
def clone(tmp_path: Path, machine: Machine) -> Clone:
    root, wheels, home = tmp_path / "clone", tmp_path / "wheels", tmp_path / "home"
    for directory in (root / "tools", root / "requirements", root / "src/holdfast/cli", wheels, home):
        directory.mkdir(parents=True)
    shutil.copy(REPOSITORY / "holdfast", root)
    for name in ("__init__.py", "compile.py", "register_project.py"):
        shutil.copy(REPOSITORY / "tools" / name, root / "tools")
    shutil.copytree(
        REPOSITORY / "tools/launcher", root / "tools/launcher", ignore=shutil.ignore_patterns("__pycache__")
    )
    for name in (*FINDERS, "lab/pyproject.toml", ".python-version"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(REPOSITORY / name, root / name)
    (root / "src/holdfast/cli/__main__.py").write_text(STUB_COMMAND)
    for package in (root / "src/holdfast", *(root / "src/holdfast").iterdir()):
        (package / "__init__.py").touch()
    made = Clone(root, home, machine)
    for lock, packages in LOCKED.items():
        made.lock(lock, **{name: write_wheel(wheels, name, modules) for name, modules in packages.items()})
    made.environ = {
        "PATH": str(machine.bin),
        "HOME": str(home),
        "HOLDFAST_INSTALLER": fastest_installer(),
        "PIP_CONFIG_FILE": os.devnull,
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": str(wheels),
        "UV_CONFIG_FILE": str(tmp_path / "uv.toml"),
        "UV_CACHE_DIR": str(tmp_path / "uv-cache"),
    }
    (tmp_path / "uv.toml").write_text(f'no-index = true\nfind-links = ["{wheels}"]\n')
    return made
