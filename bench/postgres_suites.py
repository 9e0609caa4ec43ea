"""Compatibility check that runs PostgreSQL's regression and isolation suites directly and through the proxy.

    python bench/postgres_suites.py                                    # both suites, default settings
    python bench/postgres_suites.py --pooling transaction
    python bench/postgres_suites.py --suite isolation deadlock-simple  # selected tests

Each route gets a new temporary cluster with TLS. The exit status is 1 if a test passes directly but fails through the
proxy, unless bench/differences.toml lists it for transaction pooling. The source is downloaded once; a C compiler is
required. See docs/internals/benchmarks.md.
"""

import argparse
import asyncio
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path

import psycopg
from poolers import SOURCES, PoolerEnvironment, PoolerLauncher
from postgres_source import fetch_server_headers, fetch_tests, read_output, read_version
from results import INTERPRETED
from suite_base import run
from suite_results import CaseOutcome, CaseResult, SuiteResults, compare, load_known_differences, parse_pg_regress

from holdfast.postgres.installation import find_default_installation
from holdfast_lab.sandbox import prerequisites
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.configs import build_proxy_settings
from holdfast_lab.sandbox.layout import LOOPBACK
from holdfast_lab.sandbox.startup import temporary_cluster

DIRECT = "direct"
PARAMETERS = {"max_prepared_transactions": "10"}
"""Server settings without which the tests of two-phase commit check nothing."""
DATABASE_SETTINGS = {
    **dict.fromkeys(("lc_messages", "lc_monetary", "lc_numeric", "lc_time"), "C"),
    "compute_query_id": "regress",  # keeps query IDs out of EXPLAIN
}
CLOSED_WITHOUT_TLS = (
    b"server closed the connection unexpectedly\n"
    b"\tThis probably means the server terminated abnormally\n\tbefore or while processing the request.\n"
)
CLOSED_WITH_TLS = b"SSL connection has been closed unexpectedly\n"
"""libpq's message for the same event, which the expected outputs do not allow for."""
NEVER_ENDS = "lock-wait"
"""The reason in differences.toml whose tests run only if they are named."""


@dataclass(frozen=True, slots=True)
class Suite:
    """One of the suites in ``src/test``."""

    name: str
    program: str
    schedule: str
    database: str
    timeout_s: int
    """Limit for one call of the program."""


REGRESS = Suite("regress", "pg_regress", "parallel_schedule", "regression", 3600)
ISOLATION = Suite("isolation", "pg_isolation_regress", "isolation_schedule", "isolation_regression", 600)
SUITES = {suite.name: suite for suite in (REGRESS, ISOLATION)}


@dataclass(frozen=True, slots=True)
class SuiteRun:
    """The results of one suite on one route."""

    tests: list[str]
    passed: list[str]
    duration_s: float

    def select(self, tests: list[str]) -> SuiteResults:
        """Return the results of ``tests``. One that did not run has failed."""
        return {test: CaseResult(CaseOutcome.PASSED if test in self.passed else CaseOutcome.FAILED) for test in tests}


class SuiteRunner:
    """Runs of one suite against one port. ``work`` is a new directory that the server can reach."""

    def __init__(self, suite: Suite, cluster: LocalCluster, primary: str, port: int, work: Path) -> None:
        self._suite = suite
        self._cluster = cluster
        self._primary = primary
        self._port = port
        self._work = work
        self._bin_dir = Path(cluster.file.postgresql.path)
        self._lib_dir = Path(read_output(self._bin_dir / "pg_config", "--pkglibdir"))

    def run(self, tests: list[str], output: Path) -> SuiteRun:
        """Run ``tests``, and write ``log`` and ``diffs`` in the directory ``output``."""
        self._copy_files()
        self._recreate_database()
        if self._suite is ISOLATION:
            calls = [[test] for test in tests]  # so that the tables that a failed test leaves do not fail others
        elif tests == list_tests(self._suite, self._bin_dir):
            calls = [[f"--schedule={self._suite.schedule}"]]
        else:
            calls = [tests]
        start_s = time.monotonic()
        for arguments in calls:
            if not self._call(arguments, output) and arguments is not calls[-1]:
                self._recreate_database()
        duration_s = time.monotonic() - start_s
        results = parse_pg_regress(output / "log")
        passed = [test for test, result in results.items() if result.outcome is CaseOutcome.PASSED]
        return SuiteRun(tests, passed, duration_s)

    def _copy_files(self) -> None:
        """Provide the data files and libraries that the server reads, and the directories that it writes."""
        shutil.copytree(fetch_tests(self._bin_dir) / self._suite.name, self._work)
        (self._work / "results").mkdir()
        if self._suite is REGRESS:
            if shutil.which("cc") is None:
                raise SystemExit("cannot build regress.so: cc was not found; install a C compiler")
            options = ["-shared", "-fPIC", "-w", "-D_GNU_SOURCE", f"-I{fetch_server_headers(self._bin_dir)}"]
            options.append(f"-I{read_output(self._bin_dir / 'pg_config', '--includedir')}")
            run(["cc", *options, "-o", "regress.so", "regress.c"], self._work)
            for library in ("autoinc.so", "refint.so"):
                shutil.copy(self._lib_dir / library, self._work)
        for path in list(self._work.glob("expected/*.out")):
            expected = path.read_bytes()
            if CLOSED_WITHOUT_TLS in expected:
                path.write_bytes(expected.replace(CLOSED_WITHOUT_TLS, CLOSED_WITH_TLS))
        owner = prerequisites.get_owner_ids(prerequisites.find_server_user())
        if owner is not None:
            for path in (self._work.parent, self._work, *self._work.rglob("*")):
                os.chown(path, *owner)

    def _recreate_database(self) -> None:
        name = self._suite.database
        with psycopg.connect(self._cluster.superuser_dsn(self._primary, "postgres"), autocommit=True) as connection:
            connection.execute(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)".encode())
            connection.execute(f"CREATE DATABASE {name} TEMPLATE template0".encode())
            for setting, value in DATABASE_SETTINGS.items():
                connection.execute(f"ALTER DATABASE {name} SET {setting} = '{value}'".encode())

    def _call(self, arguments: list[str], output: Path) -> bool:
        """Call the suite's program, and return whether all tests passed."""
        suite = self._suite
        command = [str(self._lib_dir / "pgxs/src/test" / suite.name / suite.program), "--use-existing"]
        command += [f"--bindir={self._bin_dir}", f"--dlpath={self._work}", f"--dbname={suite.database}"]
        command += [f"--host={LOOPBACK}", f"--port={self._port}", "--user=postgres", *arguments]
        variables = {**os.environ, "PGPASSWORD": self._cluster.layout.read_secret("superuser")}
        with (output / "log").open("ab") as log:
            process = subprocess.Popen(command, cwd=self._work, env=variables, stdout=log, stderr=log, process_group=0)
            try:
                process.wait(suite.timeout_s)
            except subprocess.TimeoutExpired:
                log.write(f"\nstopped after {suite.timeout_s} s\n".encode())
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait()
                with contextlib.suppress(FileNotFoundError), (output / "diffs").open("ab") as diffs:
                    diffs.write((self._work / "regression.diffs").read_bytes())
        return process.returncode == 0


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tests", nargs="*", metavar="TEST", help="tests of --suite, in order [its whole schedule]")
    parser.add_argument("--suite", choices=SUITES, help="[both]")
    parser.add_argument("--pooling", choices=("session", "transaction"), default="session", help="[%(default)s]")
    parser.add_argument("--reuse-direct", action="store_true", help="reuse an earlier direct run of the same tests")
    parser.add_argument("--direct-only", action="store_true", help="stop after the direct run")
    parser.add_argument("--json", action="store_true", help="print the comparison as JSON")
    options = parser.parse_args()
    if options.tests and options.suite is None:
        parser.error("test names require --suite")
    return options


def report_progress(step: str) -> None:
    print(f"  {step}", file=sys.stderr)


def list_tests(suite: Suite, bin_dir: Path) -> list[str]:
    schedule = (fetch_tests(bin_dir) / suite.name / suite.schedule).read_text()
    return " ".join(re.findall(r"(?m)^test: (.*)", schedule)).split()


def start_transaction_pooler(cluster: LocalCluster, scratch: Path, cleanup: contextlib.ExitStack) -> int:
    """Start a proxy that differs from the cluster's own only in its pool mode, and return its port."""
    defaults = build_proxy_settings(cluster.layout, cluster.file).proxy
    size = defaults.default_pool_size
    environment = PoolerEnvironment(cluster, 0, scratch, size, size, defaults.max_client_conn)
    launcher = PoolerLauncher(environment, {}, {INTERPRETED: SOURCES})
    cleanup.callback(launcher.stop)
    return launcher.start(INTERPRETED, "transaction").port


async def run_route(route: str, selection: dict[Suite, list[str]], results: Path) -> None:
    """Run the selected tests in a new cluster, and store each suite's `SuiteRun` under ``results``."""
    async with temporary_cluster(nodes=3, progress=report_progress, parameters=PARAMETERS, tls=True) as cluster:
        await cluster.wait_until_joined(report_progress)
        cluster_state = await cluster.read_cluster_state()
        if cluster_state is None or cluster_state.leader is None:
            raise SystemExit("the cluster has no primary")
        primary = cluster_state.leader.node
        with contextlib.ExitStack() as cleanup:
            scratch = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="holdfast-bench-")))
            # asyncio's own handler would let the blocking calls below run to their end.
            for number in (signal.SIGINT, signal.SIGTERM):
                cleanup.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
            if route == DIRECT:
                port = cluster.file.ports.nodes[primary].postgres
            elif route == "session":
                port = cluster.file.ports.write
            else:
                port = start_transaction_pooler(cluster, scratch, cleanup)
            for suite, tests in selection.items():
                output = results / suite.name / route
                shutil.rmtree(output, ignore_errors=True)
                output.mkdir(parents=True)
                report_progress(f"{suite.name}, {route}: {len(tests)} tests; progress is in {output / 'log'}")
                result = SuiteRunner(suite, cluster, primary, port, scratch / suite.name).run(tests, output)
                (output / "run.json").write_text(json.dumps(asdict(result)))


def load_run(directory: Path) -> SuiteRun:
    """Return the stored run, which is empty if none has finished."""
    path = directory / "run.json"
    return SuiteRun(**json.loads(path.read_text())) if path.exists() else SuiteRun([], [], 0.0)


def print_comparison(suite: Suite, pooling: str, results: Path, *, as_json: bool) -> bool:
    """Compare the stored runs of a suite, and return whether every difference is listed."""
    direct = load_run(results / suite.name / DIRECT)
    proxied = load_run(results / suite.name / pooling)
    reasons, known = load_known_differences(suite.name, pooling)
    comparison = compare(direct.select(direct.tests), proxied.select(direct.tests), known)
    ratio = proxied.duration_s / direct.duration_s if direct.tests == proxied.tests else None
    if as_json:
        durations = {"direct_s": direct.duration_s, "proxied_s": proxied.duration_s, "ratio": ratio}
        print(json.dumps({"suite": suite.name, **asdict(comparison), "failed": list(comparison.failed), **durations}))
    else:
        print(f"{suite.name}: {len(direct.tests)} tests; outputs are in {results / suite.name}")
        print(f"  direct: {len(direct.passed)} passed in {direct.duration_s:.0f} s")
        print(f"  {pooling} pooling: {len(proxied.passed)} passed in {proxied.duration_s:.0f} s")
        if ratio is not None:
            print(f"  ratio of the durations: {ratio:.2f}")
        print(f"  also failed without the proxy: {' '.join(comparison.failed_directly) or 'none'}")
        for reason, tests in comparison.known_failures.items():
            print(f"  known difference ({reasons[reason]}): {' '.join(tests)}")
        print(f"  failed only through the proxy: {' '.join(comparison.failed) or 'none'}")
    return bool(direct.passed) and not comparison.failed


def main() -> None:
    options = parse_args()
    bin_dir = find_default_installation().bin_dir
    report_progress(f"fetching the tests of PostgreSQL {read_version(bin_dir)}")
    results = fetch_tests(bin_dir).with_name("selected-results" if options.tests else "results")
    suites = [SUITES[options.suite]] if options.suite else list(SUITES.values())
    direct: dict[Suite, list[str]] = {}
    proxied: dict[Suite, list[str]] = {}
    for suite in suites:
        schedule = list_tests(suite, bin_dir)
        if unknown := [test for test in options.tests if test not in schedule]:
            raise SystemExit(f"no such test: {' '.join(unknown)}; see {fetch_tests(bin_dir) / suite.name}")
        tests = options.tests or schedule
        if not options.reuse_direct or load_run(results / suite.name / DIRECT).tests != tests:
            direct[suite] = tests
        endless = load_known_differences(suite.name, options.pooling)[1].get(NEVER_ENDS, [])
        proxied[suite] = options.tests or [test for test in schedule if test not in endless]
    if direct:
        asyncio.run(run_route(DIRECT, direct, results))
    if options.direct_only:
        return
    asyncio.run(run_route(options.pooling, proxied, results))
    matches = [print_comparison(suite, options.pooling, results, as_json=options.json) for suite in suites]
    sys.exit(0 if all(matches) else 1)


if __name__ == "__main__":
    main()
