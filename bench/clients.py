"""Compatibility check that runs client libraries' own test suites directly and through the proxy.

    python bench/clients.py psycopg [asyncpg ...]            # or: all
    python bench/clients.py psycopg -- tests/test_copy.py    # arguments for the suite's test runner

Creates a temporary cluster and a proxy. Each suite runs twice as a superuser in a new database: against the primary,
and through the proxy. Tests that fail both times are ignored. Failures that any pooler causes are listed with their
reasons in bench/differences.toml. Any other failure is printed, and the exit status is 1. Sources and packages are
downloaded once, into --cache. See docs/internals/benchmarks.md.
"""

import argparse
import asyncio
import json
import secrets
import sys
import tempfile
from pathlib import Path

import peers
import psycopg
from poolers import SOURCES, PoolerEnvironment, PoolerLauncher
from results import INTERPRETED
from rich.console import Console
from rich.table import Table
from suite_base import ClientSuite, SuitePaths, SuiteTarget
from suite_results import SuiteComparison, SuiteResults, compare, load_known_differences
from suites import SUITES

from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import LOOPBACK
from holdfast_lab.sandbox.startup import temporary_cluster

ROLE = "suite"
PARAMETERS = {"max_connections": "300", "max_prepared_transactions": "20"}
TIMEOUT_S = 60.0


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("suites", nargs="+", metavar="CLIENT", help=f"all, or any of: {', '.join(SUITES)}")
    parser.add_argument("--pooling", choices=("transaction", "session"), default="transaction")
    parser.add_argument("--pool-size", type=int, default=60, help="server connections per pool [60]")
    parser.add_argument("--cache", type=Path, default=peers.cache_directory() / "clients", help="[%(default)s]")
    parser.add_argument("--max-chars", type=int, default=600, help="output to print per failure [600]")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    argv = sys.argv[1:]
    separator = argv.index("--") if "--" in argv else len(argv)
    options = parser.parse_args(argv[:separator])
    options.arguments = argv[separator + 1 :]
    options.suites = list(SUITES) if options.suites == ["all"] else options.suites
    for name in options.suites:
        if name not in SUITES:
            parser.error(f"{name!r} is not one of {', '.join(SUITES)}")
    if options.arguments and len(options.suites) > 1:
        parser.error("arguments after -- require exactly one client")
    return options


def recreate_database(cluster: LocalCluster, primary: str, name: str, suite: ClientSuite) -> None:
    with psycopg.connect(cluster.superuser_dsn(primary, "postgres"), autocommit=True) as connection:
        connection.execute(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)".encode())
        connection.execute(f"CREATE DATABASE {name} OWNER {ROLE} TEMPLATE template0".encode())
    with psycopg.connect(cluster.superuser_dsn(primary, name), autocommit=True) as connection:
        connection.execute(f"SET ROLE {ROLE}".encode())
        for statement in suite.setup:
            connection.execute(statement.encode())


def create_role(cluster: LocalCluster, primary: str) -> str:
    """Create a superuser that can connect directly and through the proxy, and return its password."""
    password = secrets.token_hex(16)  # lowercase only: an SQLAlchemy test treats capitals as placeholders
    with psycopg.connect(cluster.superuser_dsn(primary, "postgres"), autocommit=True) as connection:
        verifier = connection.pgconn.encrypt_password(password.encode(), ROLE.encode(), b"scram-sha-256").decode()
        connection.execute(f"CREATE ROLE {ROLE} SUPERUSER LOGIN PASSWORD '{verifier}'".encode())
    return password


def print_results(
    name: str, pooling: str, suite: ClientSuite, comparison: SuiteComparison, max_chars: int, console: Console
) -> None:
    reasons, _ = load_known_differences(name, pooling)
    table = Table(title=f"{name} {suite.version}", show_header=False, title_justify="left")
    table.add_column(justify="right")
    table.add_column()
    table.add_row(str(comparison.passed), "passed through the proxy")
    table.add_row(str(comparison.skipped), "skipped by the suite itself")
    table.add_row(str(len(comparison.failed_directly)), "also failed without the proxy")
    for reason, names in comparison.known_failures.items():
        table.add_row(str(len(names)), f"failed: {reasons[reason]}")
    table.add_row(str(len(comparison.failed)), "failed unexpectedly")
    console.print(table)
    for test, output in comparison.failed.items():
        console.print(f"\n--- {test}\n{output[-max_chars:].strip()}", markup=False, highlight=False)


async def main() -> None:
    options = parse_args()
    console = Console(stderr=True)
    options.cache.mkdir(parents=True, exist_ok=True)
    comparisons: dict[str, SuiteComparison] = {}
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        scratch = Path(directory)
        async with temporary_cluster(
            nodes=3, progress=lambda step: console.print(f"  {step}"), parameters=PARAMETERS
        ) as cluster:
            cluster_state = await cluster.read_cluster_state()
            if cluster_state is None or cluster_state.leader is None:
                raise SystemExit("the cluster has no primary")
            primary = cluster_state.leader.node
            password = await asyncio.to_thread(create_role, cluster, primary)
            pooler_env = PoolerEnvironment(cluster, 0, scratch, options.pool_size, options.pool_size, 1000)
            launcher = PoolerLauncher(pooler_env, {}, {INTERPRETED: SOURCES})
            try:
                pooler = await asyncio.to_thread(launcher.start, INTERPRETED, options.pooling)
                ports = {"direct": cluster.file.ports.nodes[primary].postgres, "proxied": pooler.port}
                paths = SuitePaths(options.cache.resolve(), scratch, Path(cluster.file.postgresql.path))
                for name in options.suites:
                    suite = SUITES[name]
                    console.print(f"  {name}: fetching sources and packages")
                    await asyncio.to_thread(suite.prepare, paths)
                    outcomes: dict[str, SuiteResults] = {}
                    for route, port in ports.items():
                        database = f"{name.replace('-', '_')}_{route}"
                        await asyncio.to_thread(recreate_database, cluster, primary, database, suite)
                        console.print(f"  {name}: {route}")
                        server = SuiteTarget(LOOPBACK, port, ROLE, password, database)
                        outcomes[route] = await asyncio.to_thread(suite.run, paths, server, options.arguments)
                    comparisons[name] = compare(
                        outcomes["direct"], outcomes["proxied"], load_known_differences(name, options.pooling)[1]
                    )
            finally:
                await asyncio.to_thread(launcher.stop)
    for name, comparison in comparisons.items():
        print_results(name, options.pooling, SUITES[name], comparison, options.max_chars, Console())
    if options.output:
        counts = {
            name: {
                "version": SUITES[name].version,
                "passed": result.passed,
                "skipped": result.skipped,
                "failed_directly": result.failed_directly,
                "known_failures": result.known_failures,
                "failed": list(result.failed),
            }
            for name, result in comparisons.items()
        }
        options.output.write_text(json.dumps(counts, indent=2) + "\n")
    sys.exit(1 if any(result.failed for result in comparisons.values()) else 0)


if __name__ == "__main__":
    asyncio.run(main())
