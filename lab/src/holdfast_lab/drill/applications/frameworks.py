"""The frameworks, their programs and their prerequisites."""

import os
import subprocess
import sys
import textwrap
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres.environment import build_environment

_JARS: Final = ":".join(f"/usr/share/java/{name}.jar" for name in ("HikariCP", "postgresql", "slf4j-api", "slf4j-nop"))


@dataclass(frozen=True, slots=True)
class Framework:
    """A framework and the program that uses it."""

    name: str
    language: str
    file_name: str
    interpreter: tuple[str, ...]
    version_arguments: tuple[str, ...]
    """Arguments with which the interpreter prints the framework's version, or fails if a prerequisite is missing."""
    hint: str
    is_concurrent: bool = True
    """False if each client needs a process of its own."""

    @property
    def path(self) -> Path:
        return _find_program(self.file_name)

    def read_pool_configuration(self) -> str:
        """Return the lines of the program that configure its pool."""
        lines = self.path.read_text().splitlines()
        begin, end = (number for number, line in enumerate(lines) if line.endswith((" begin pool", " end pool")))
        return textwrap.dedent("\n".join(lines[begin + 1 : end]))

    def find_version(self) -> str:
        """Return the installed version. Blocks. Raises `HostEnvironmentError` if a prerequisite is missing."""
        command = (*self.interpreter, *self.version_arguments)
        try:
            return subprocess.check_output(command, env=build_variables(), stderr=subprocess.PIPE, text=True).strip()
        except OSError as error:
            detail = f"{command[0]}: {error.strerror}"
        except subprocess.CalledProcessError as error:
            lines = (line.strip() for line in error.stderr.splitlines() if "error" in line.lower())
            detail = next(lines, f"exit status {error.returncode}")
        raise HostEnvironmentError(f"could not load {self.name}: {detail}. {self.hint}")


def build_variables(**extra: str) -> dict[str, str]:
    """Return the environment of a program. Only Debian's build of Node.js finds Debian's modules by itself."""
    return build_environment(NODE_PATH=os.environ.get("NODE_PATH", "/usr/share/nodejs"), **extra)


def _find_program(name: str) -> Path:
    return Path(__file__).with_name("programs") / name


def _define_python_framework(name: str, *modules: str) -> Framework:
    script = f"import {', '.join(modules)}; print({modules[0]}.__version__)"
    hint = f"Run the drill with ./holdfast in a clone, or run `pip install {' '.join(modules)}`"
    return Framework(name, "python", f"{modules[0]}_app.py", (sys.executable,), ("-c", script), hint)


FRAMEWORKS: Final = (
    _define_python_framework("Django", "django", "psycopg_pool"),
    _define_python_framework("SQLAlchemy", "sqlalchemy"),
    _define_python_framework("asyncpg", "asyncpg"),
    Framework(
        "HikariCP",
        "java",
        "HikariApp.java",
        ("java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData", "-cp", _JARS),
        (str(_find_program("HikariVersion.java")),),
        "Run `apt-get install default-jdk-headless libhikaricp-java libpostgresql-jdbc-java`",
    ),
    Framework(
        "node-postgres",
        "javascript",
        "node_app.js",
        ("node",),
        ("-p", "require('pg') && require('pg/package.json').version"),
        "Run `apt-get install nodejs node-pg`, or name a directory that contains the module pg in NODE_PATH",
    ),
    Framework(
        "ActiveRecord",
        "ruby",
        "active_record_app.rb",
        ("ruby",),
        ("-rpg", "-ractive_record/version", "-e", "puts ActiveRecord.version"),
        "Run `apt-get install ruby ruby-activerecord ruby-pg`",
    ),
    Framework(
        "PDO",
        "php",
        "pdo_app.php",
        ("php", "-d", "display_errors=stderr"),
        ("-r", "echo (new ReflectionExtension('pdo_pgsql'))->getVersion();"),
        "Run `apt-get install php-cli php-pgsql`",
        is_concurrent=False,
    ),
)
