"""What every test suite of a client is: where it comes from, and how it is run against one server."""

from __future__ import annotations

import os
import shutil
import subprocess
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path

from outcomes import SuiteResults

GITHUB_URL = "https://github.com/"


@dataclass(frozen=True, slots=True)
class SuiteTarget:
    """Where a suite connects to; the role is a superuser."""

    host: str
    port: int
    user: str
    password: str
    database: str

    @property
    def dsn(self) -> str:
        """For libpq and its like."""
        return (
            f"host={self.host} port={self.port} user={self.user} password={self.password} "
            f"dbname={self.database} sslmode=disable"
        )

    @property
    def environment(self) -> dict[str, str]:
        """The same as variables."""
        return {
            "PGHOST": self.host,
            "PGPORT": str(self.port),
            "PGUSER": self.user,
            "PGPASSWORD": self.password,
            "PGDATABASE": self.database,
            "PGSSLMODE": "disable",
        }


@dataclass(frozen=True, slots=True)
class SuitePaths:
    """What the suites of one run share."""

    cache: Path
    """Sources and packages, kept for the next run."""
    scratch: Path
    bin_dir: Path
    """Of PostgreSQL: psql, pgbench."""


def run(command: list[str], cwd: Path, environment: dict[str, str] | None = None) -> None:
    """Raises SystemExit with its last words if it fails."""
    result = subprocess.run(command, cwd=cwd, env={**os.environ, **(environment or {})}, capture_output=True, text=True)
    if result.returncode != 0:
        raise SystemExit(f"{' '.join(command[:4])} failed:\n{(result.stdout + result.stderr)[-2000:]}")


class ClientSuite(ABC):
    """One client's."""

    name: str
    version: str
    repository: str = ""
    """Of GitHub: ``owner/name``."""
    tag: str = ""
    setup: tuple[str, ...] = ()
    """SQL for each fresh database."""

    def fetch_source(self, paths: SuitePaths) -> Path:
        """Its sources, brought here once; raises SystemExit."""
        directory = paths.cache / f"{self.name}-{self.version}"
        if not directory.exists():
            clone = ["git", "clone", "--quiet", "--depth=1", "-c", "advice.detachedHead=false", "--branch", self.tag]
            partial = directory.with_name(f"{directory.name}.part")
            shutil.rmtree(partial, ignore_errors=True)
            run([*clone, f"{GITHUB_URL}{self.repository}", str(partial)], paths.cache)
            partial.rename(directory)
        return directory

    @abstractmethod
    def prepare(self, paths: SuitePaths) -> None:
        """Bring here what is needed, once."""

    @abstractmethod
    def run(self, paths: SuitePaths, server: SuiteTarget, arguments: list[str]) -> SuiteResults:
        """Run all of it, or what ``arguments`` of its own runner choose."""

    def execute(
        self, command: list[str], cwd: Path, environment: dict[str, str], log: Path, *, output: Path | None = None
    ) -> None:
        """Run the tests; that some fail is no fault here. What it prints goes to ``log`` (or ``output``)."""
        with log.open("wb") as stderr, (output or log).open("ab") as stdout:
            subprocess.run(command, cwd=cwd, env={**os.environ, **environment}, stdout=stdout, stderr=stderr)
