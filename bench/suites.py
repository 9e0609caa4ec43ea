"""The client test suites that `clients.py` can run."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from suite_base import GITHUB_URL, ClientSuite, SuitePaths, SuiteTarget, run
from suite_results import CaseOutcome, CaseResult, SuiteResults, parse_go_test, parse_junit


class PythonSuite(ClientSuite):
    """A suite that runs with pytest in its own virtual environment."""

    packages: tuple[str, ...] = ()
    tests: str = "tests"
    copy_tests = True
    """True to copy the tests out of the source tree, so that they import the installed package."""

    def python(self, paths: SuitePaths) -> Path:
        return paths.cache / f"{self.name}-{self.version}-env" / "bin" / "python"

    def prepare(self, paths: SuitePaths) -> None:
        python = self.python(paths)
        ready = python.parent.parent / "ready"
        if not ready.exists():
            shutil.rmtree(python.parent.parent, ignore_errors=True)
            run([sys.executable, "-m", "venv", str(python.parent.parent)], paths.cache)
            run([str(python), "-m", "pip", "install", "--quiet", *self.packages], paths.cache)
            ready.touch()
        self.fetch_source(paths)

    def run(self, paths: SuitePaths, server: SuiteTarget, arguments: list[str]) -> SuiteResults:
        directory = self.fetch_source(paths)
        if self.copy_tests:
            directory = paths.scratch / self.name
            shutil.copytree(self.fetch_source(paths) / self.tests, directory / self.tests, dirs_exist_ok=True)
        report = paths.scratch / f"{server.database}.xml"
        command = [str(self.python(paths)), "-m", "pytest", "-q", "--tb=short", f"--junitxml={report}", "--timeout=60"]
        command += self.options(server) + (arguments or self.default_tests())
        self.execute(command, directory, self.environment(server), paths.scratch / f"{server.database}.log")
        return parse_junit([report], paths.scratch / f"{server.database}.log")

    def options(self, server: SuiteTarget) -> list[str]:
        """Return additional pytest options."""
        return []

    def default_tests(self) -> list[str]:
        return [self.tests]

    def environment(self, server: SuiteTarget) -> dict[str, str]:
        return server.environment


class Psycopg(PythonSuite):
    """The tests of psycopg 3 and its pool."""

    name = "psycopg"
    version = "3.3.4"
    repository = "psycopg/psycopg"
    tag = "3.3.4"
    packages = ("psycopg[binary]==3.3.4", "psycopg-pool", "anyio", "dnspython", "pytest", "pytest-timeout")

    def options(self, server: SuiteTarget) -> list[str]:
        """Exclude the typing tests, which need no server."""
        return ["--test-dsn", server.dsn, "-m", "not mypy and not flakey"]

    def environment(self, server: SuiteTarget) -> dict[str, str]:
        """Return no variables, because ``--test-dsn`` names the server."""
        return {}


class Asyncpg(PythonSuite):
    """The tests of asyncpg."""

    name = "asyncpg"
    version = "0.31.0"
    repository = "MagicStack/asyncpg"
    tag = "v0.31.0"
    packages = ("asyncpg==0.31.0", "distro", "pytest", "pytest-timeout")


class Sqlalchemy(PythonSuite):
    """SQLAlchemy's PostgreSQL dialect tests and its generic dialect compliance tests."""

    version = "2.0.52"
    repository = "sqlalchemy/sqlalchemy"
    tag = "rel_2_0_52"
    packages = (
        "psycopg[binary]==3.3.4",
        "asyncpg==0.31.0",
        "greenlet",
        "typing-extensions",
        "pytest",
        "pytest-timeout",
    )
    copy_tests = False
    files = (
        *(f"dialect/postgresql/test_{name}.py" for name in ("async_pg", "dialect", "on_conflict", "query", "types")),
        *("engine/test_execute.py", "engine/test_reconnect.py", "engine/test_transaction.py", "ext/asyncio"),
        *("dialect/test_suite.py", "sql/test_insert_exec.py", "sql/test_returning.py"),
    )
    setup = (
        "CREATE SCHEMA test_schema",
        "CREATE SCHEMA test_schema_2",
        "CREATE EXTENSION hstore",
        "CREATE EXTENSION citext",
        'CREATE COLLATION "en_US" FROM "C"',
    )

    def __init__(self, driver: str) -> None:
        self.name = f"sqlalchemy-{driver}"
        self._driver = driver

    def options(self, server: SuiteTarget) -> list[str]:
        address = f"{server.user}:{server.password}@{server.host}:{server.port}/{server.database}"
        return ["--maxfail=100000", "--dburi", f"postgresql+{self._driver}://{address}"]

    def default_tests(self) -> list[str]:
        """Select the tests that use a server, except for 8,000 range comparisons."""
        return ["-k", "not Range", *(f"test/{path}" for path in self.files)]


class Django(PythonSuite):
    """Django's PostgreSQL backend tests and its most database-dependent model tests."""

    name = "django"
    version = "5.2.20"
    packages = ("Django==5.2.20", "psycopg[binary]==3.3.4", "psycopg-pool", "unittest-xml-reporting")
    labels = (
        *("async", "backends", "basic", "bulk_create", "constraints", "custom_pk", "delete", "get_or_create"),
        *("indexes", "inspectdb", "introspection", "migrations", "postgres_tests", "queries", "raw_query", "schema"),
        *("select_for_update", "transaction_hooks", "transactions"),
    )

    def fetch_source(self, paths: SuitePaths) -> Path:
        """Download the source distribution from PyPI, which includes the tests."""
        directory = paths.cache / f"{self.name}-{self.version}"
        if not directory.exists():
            pip_args = ["--no-deps", "--no-binary", ":all:", f"Django=={self.version}"]
            pip = [str(self.python(paths)), "-m", "pip"]
            run([*pip, "download", "--quiet", *pip_args, "-d", str(paths.cache)], paths.cache)
            run(["tar", "-x", "--no-same-owner", "-f", f"django-{self.version}.tar.gz"], paths.cache)
        return directory

    def run(self, paths: SuitePaths, server: SuiteTarget, arguments: list[str]) -> SuiteResults:
        """Use Django's own runner, which creates its own databases."""
        reports = paths.scratch / f"{server.database}-reports"
        reports.mkdir()
        settings = paths.scratch / f"settings_{server.database}.py"
        settings.write_text(self._settings(server, reports))
        command = [str(self.python(paths)), "runtests.py", f"--settings={settings.stem}", "--noinput", "--parallel=1"]
        directory = self.fetch_source(paths) / "tests"
        log = paths.scratch / f"{server.database}.log"
        self.execute([*command, *(arguments or self.labels)], directory, {"PYTHONPATH": str(paths.scratch)}, log)
        return parse_junit(sorted(reports.glob("*.xml")), log)

    def _settings(self, server: SuiteTarget, reports: Path) -> str:
        common = {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": server.host,
            "PORT": server.port,
            "USER": server.user,
            "PASSWORD": server.password,
        }
        databases = {alias: {**common, "NAME": f"{server.database}_{alias}"} for alias in ("default", "other")}
        return (
            f"DATABASES = {databases!r}\nSECRET_KEY = 'tests'\nUSE_TZ = False\n"
            "PASSWORD_HASHERS = ['django.contrib.auth.hashers.MD5PasswordHasher']\n"
            "DEFAULT_AUTO_FIELD = 'django.db.models.AutoField'\n"
            "TEST_RUNNER = 'xmlrunner.extra.djangotestrunner.XMLTestRunner'\n"
            f"TEST_OUTPUT_DIR = {str(reports)!r}\n"
        )


class GoSuite(ClientSuite):
    """A Go suite. With GO111MODULE=off, its dependencies must be in GOPATH."""

    module: str
    default_tests = "./..."

    def fetch_source(self, paths: SuitePaths) -> Path:
        """Clone the sources into GOPATH."""
        directory = paths.cache / "go" / "src" / self.module
        if not directory.exists():
            directory.parent.mkdir(parents=True, exist_ok=True)
            clone = ["git", "clone", "--quiet", "--depth=1", "-c", "advice.detachedHead=false", "--branch", self.tag]
            run([*clone, f"{GITHUB_URL}{self.repository}", str(directory)], paths.cache)
        return directory

    def prepare(self, paths: SuitePaths) -> None:
        """Compile the tests."""
        if shutil.which("go") is None:
            raise SystemExit(f"{self.name} needs Go: install golang-go")
        run(["go", "test", "-run=^$", self.default_tests], self.fetch_source(paths), self.go_environment(paths))

    def go_environment(self, paths: SuitePaths) -> dict[str, str]:
        return {"GOPATH": os.pathsep.join(filter(None, (str(paths.cache / "go"), os.environ.get("GOPATH"))))}

    def run(self, paths: SuitePaths, server: SuiteTarget, arguments: list[str]) -> SuiteResults:
        output = paths.scratch / f"{server.database}.json"
        command = ["go", "test", "-json", "-count=1", "-p=1", "-timeout=30m", *(arguments or [self.default_tests])]
        log = paths.scratch / f"{server.database}.log"
        variables = {**self.go_environment(paths), **self.environment(server)}
        self.execute(command, self.fetch_source(paths), variables, log, output=output)
        return parse_go_test(output, log)

    def environment(self, server: SuiteTarget) -> dict[str, str]:
        return server.environment


class Pgx(GoSuite):
    """The tests of the Go driver pgx."""

    name = "pgx"
    version = "5.5.5"
    repository = "jackc/pgx"
    tag = "v5.5.5"
    module = "github.com/jackc/pgx/v5"
    setup = ("CREATE EXTENSION hstore", "CREATE EXTENSION ltree", "CREATE DOMAIN uint64 AS numeric(20,0)")

    def environment(self, server: SuiteTarget) -> dict[str, str]:
        """Return pgx's own connection variables, including the one that enables its pooler tests."""
        names = ("DATABASE", "TCP_CONN_STRING", "SCRAM_PASSWORD_CONN_STRING", "PGBOUNCER_CONN_STRING")
        return {f"PGX_TEST_{name}": server.dsn for name in names}


class Pq(GoSuite):
    """The tests of the Go driver lib/pq."""

    name = "pq"
    version = "1.10.9"
    repository = "lib/pq"
    tag = "v1.10.9"
    module = "github.com/lib/pq"
    default_tests = "."


class Pgjdbc(ClientSuite):
    """The JDBC driver's tests, compiled with javac against Debian's libraries instead of with Gradle."""

    name = "pgjdbc"
    version = "42.7.3"
    repository = "pgjdbc/pgjdbc"
    tag = "REL42.7.3"
    jars = Path("/usr/share/java")
    jar_patterns = (
        *("checker-qual", "scram-client", "scram-common", "saslprep", "stringprep"),
        *("jna", "jna-platform", "osgi.core", "osgi.cmpn"),
        *("junit-jupiter-*", "junit-platform-*", "junit-vintage-engine", "junit4", "hamcrest*", "opentest4j*"),
        *("apiguardian-api", "picocli", "univocity-parsers", "open-test-reporting*"),
    )
    packages = "default-jdk-headless junit5 libscram-java libchecker-framework-java libosgi-core-java "
    packages += "libosgi-compendium-java libjna-java libhamcrest-java"
    excluded_imports = ("systemstubs", "classloader.leak", "com.sun.jna", "waffle.windows", "org.osgi")
    """Imports whose users are not compiled: Windows, OSGi, and two libraries that Debian lacks."""
    hanging_test = "@Test\n  void lockReleaseOnCancelFailure("
    """A `CopyTest` case that terminates its backend by PID and writes until that fails; it never ends behind a proxy.
    """

    def prepare(self, paths: SuitePaths) -> None:
        """Compile the driver and its tests."""
        if shutil.which("javac") is None or not (self.jars / "junit-jupiter-api.jar").exists():
            raise SystemExit(f"{self.name} needs Debian's packages {self.packages}")
        source = self.fetch_source(paths)
        if (source / "out" / "ready").exists():
            return
        java = source / "pgjdbc" / "src"
        version = source / "out" / "DriverInfo.java"
        version.parent.mkdir(exist_ok=True)
        text = (java / "main/version/org/postgresql/util/DriverInfo.java").read_text()
        version.write_text(text.replace("/*$jdbc.specification.version$*/", "4.2"))
        copies = java / "test/java/org/postgresql/test/jdbc2/CopyTest.java"
        copies.write_text(copies.read_text().replace(self.hanging_test, self.hanging_test.removeprefix("@Test")))
        self._compile(source, "main", [version, *(java / "main/java").rglob("*.java")])
        self._compile(source, "test", [*(java / "testFixtures/java").rglob("*.java"), *self._tests(java)])
        (source / "out" / "ready").touch()

    def _tests(self, java: Path) -> list[Path]:
        return list((java / "test/java").rglob("*.java"))

    def _compile(self, source: Path, name: str, files: list[Path]) -> None:
        selected = [path for path in files if not any(word in path.read_text() for word in self.excluded_imports)]
        listing = source / "out" / f"{name}.txt"
        options = ["-nowarn", "-proc:none", "-Xmaxerrs", "10000", "-encoding", "UTF-8", "-d", f"out/{name}"]
        options += ["-cp", self._class_path(source), f"@{listing}"]
        while True:
            listing.write_text("\n".join(map(str, selected)))
            result = subprocess.run(["javac", *options], cwd=source, capture_output=True, text=True)
            if result.returncode == 0:
                return
            faulty = {Path(path) for path in re.findall(r"^(.+\.java):\d+: error", result.stderr, re.MULTILINE)}
            if name == "main" or not faulty & {*selected}:
                raise SystemExit(f"javac failed:\n{result.stderr[-2000:]}")
            # Drop the tests that need another library version, and then those that depend on them.
            print(f"skipping: {', '.join(sorted(path.stem for path in faulty))}")
            selected = [path for path in selected if path not in faulty]

    def _class_path(self, source: Path) -> str:
        jars = [str(path) for name in self.jar_patterns for path in sorted(self.jars.glob(f"{name}.jar"))]
        java = source / "pgjdbc" / "src"
        build_paths = [source / "out/test", source / "out/main", java / "test/resources", java / "main/resources"]
        return os.pathsep.join([*map(str, build_paths), *jars])

    def run(self, paths: SuitePaths, server: SuiteTarget, arguments: list[str]) -> SuiteResults:
        source = self.fetch_source(paths)
        reports = paths.scratch / f"{server.database}-reports"
        log = paths.scratch / f"{server.database}.log"
        values = {
            "server": server.host,
            "port": str(server.port),
            "database": server.database,
            "username": server.user,
            "password": server.password,
            "privilegedUser": server.user,
            "privilegedPassword": server.password,
            "preparethreshold": "5",
            "protocolVersion": "0",
            "build.properties.relative.path": f"{source}/",
        }
        command = ["java", *(f"-D{name}={value}" for name, value in values.items()), "-cp", self._class_path(source)]
        command += ["org.junit.platform.console.ConsoleLauncher", "--details=none", f"--reports-dir={reports}"]
        command += arguments or ["--scan-classpath=out/test", "--include-classname=.*Test.*"]
        self.execute(command, source, {}, log)
        return parse_junit(sorted(reports.glob("*.xml")), log)


class PgbenchSuite(ClientSuite):
    """A suite with one test per pgbench script and protocol mode, which passes if no transaction fails."""

    name = "pgbench"
    version = "(bundled)"
    modes = ("simple", "extended", "prepared")
    scripts = ("select-only", "simple-update", "tpcb-like")

    def prepare(self, paths: SuitePaths) -> None:
        """Do nothing: pgbench is installed with PostgreSQL."""

    def run(self, paths: SuitePaths, server: SuiteTarget, arguments: list[str]) -> SuiteResults:
        self._pgbench(paths, server, ["--initialize", "--quiet", "--scale=2"])
        pipeline = paths.scratch / "pipeline.sql"
        pipeline.write_text(
            "\\set n random(1, 1000)\n\\startpipeline\nSELECT abalance FROM pgbench_accounts WHERE aid = :n;\n"
            "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = :n;\n\\endpipeline\n"
        )
        runs = {
            f"{mode} {script}": [f"-M{mode}", f"--builtin={script}"] for mode in self.modes for script in self.scripts
        }
        runs |= {f"{mode} pipeline": [f"-M{mode}", f"--file={pipeline}"] for mode in self.modes[1:]}
        runs |= {f"{name} connect": [*options, "--connect"] for name, options in runs.items() if "select-only" in name}
        return {
            f"pgbench::{name}": self._pgbench(paths, server, ["--client=16", "--time=3", *options, *arguments])
            for name, options in runs.items()
        }

    def _pgbench(self, paths: SuitePaths, server: SuiteTarget, options: list[str]) -> CaseResult:
        command = [str(paths.bin_dir / "pgbench"), "--no-vacuum", *options]
        variables = {**os.environ, **server.environment}
        result = subprocess.run(command, env=variables, cwd=paths.scratch, capture_output=True, text=True)
        return CaseResult(
            CaseOutcome.PASSED if result.returncode == 0 else CaseOutcome.FAILED, result.stdout + result.stderr
        )


SUITES: dict[str, ClientSuite] = {
    suite.name: suite
    for suite in (
        *(PgbenchSuite(), Psycopg(), Asyncpg(), Sqlalchemy("psycopg"), Sqlalchemy("asyncpg"), Django()),
        *(Pgx(), Pq(), Pgjdbc()),
    )
}
"""Suites by name, in the order in which ``all`` runs them."""
