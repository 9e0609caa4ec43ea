"""Base class for the test suites of client libraries."""

import os
import shutil
import subprocess
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path

from suite_results import SuiteResults

GITHUB_URL = "https://github.com/"


@dataclass(frozen=True, slots=True)
class SuiteTarget:
    """Connection parameters for a suite. The role is a superuser."""

    host: str
    port: int
    user: str
    password: str
    database: str

    @property
    def dsn(self) -> str:
        return (
            f"host={self.host} port={self.port} user={self.user} password={self.password} "
            f"dbname={self.database} sslmode=disable"
        )

    @property
    def environment(self) -> dict[str, str]:
        """The parameters as libpq environment variables."""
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
    """Directories that all suites of a run share."""

    cache: Path
    """Downloaded sources and packages, kept between runs."""
    scratch: Path
    bin_dir: Path
    """Directory of the PostgreSQL programs."""


def run(command: list[str], cwd: Path, environment: dict[str, str] | None = None) -> None:
    """Run a command. Raises SystemExit with the end of its output if it fails."""
    result = subprocess.run(command, cwd=cwd, env={**os.environ, **(environment or {})}, capture_output=True, text=True)
    if result.returncode != 0:
        raise SystemExit(f"{' '.join(command[:4])} failed:\n{(result.stdout + result.stderr)[-2000:]}")


class ClientSuite(ABC):
    """The test suite of one client library."""

    name: str
    version: str
    repository: str = ""
    """GitHub repository, as ``owner/name``."""
    tag: str = ""
    setup: tuple[str, ...] = ()
    """SQL statements to run in each new database."""

    def fetch_source(self, paths: SuitePaths) -> Path:
        """Clone the sources unless they are cached, and return their directory. Raises SystemExit on failure."""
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
        """Download and build whatever is not yet cached."""

    @abstractmethod
    def run(self, paths: SuitePaths, server: SuiteTarget, arguments: list[str]) -> SuiteResults:
        """Run all tests, or those that ``arguments`` for the suite's runner select."""

    def execute(
        self, command: list[str], cwd: Path, environment: dict[str, str], log: Path, *, output: Path | None = None
    ) -> None:
        """Run the test command, ignoring its exit status. Output goes to ``log``, or stdout to ``output`` if given."""
        with log.open("wb") as stderr, (output or log).open("ab") as stdout:
            subprocess.run(command, cwd=cwd, env={**os.environ, **environment}, stdout=stdout, stderr=stderr)
