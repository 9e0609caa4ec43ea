"""Throughput of the proxy as a ratio to that of Debian's newest PgBouncer, in runs that include the logins.

    python bench/throughput.py [--rounds 3] [--seconds 10] [--clients 32] [--suite sid]

Measures reads, TPC-B, single inserts, and reads with a connection for each transaction. Both poolers use session
pooling, SCRAM and the same certificates. They require TLS from clients and verify the server; the script stops unless
they negotiate the same protocols and ciphers. The defaults take under five minutes. See docs/internals/benchmarks.md.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import socket
import ssl
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import peers
import psycopg
from load import SCRIPTS
from pgbench import Pgbench
from poolers import Pooler, PoolerEnvironment, PoolerLauncher, copy_sources, wait_for_primary
from results import COMPILED, PGBOUNCER

from holdfast.core.pgwire.startup import TLS_REQUEST
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER, LOOPBACK
from holdfast_lab.sandbox.startup import temporary_cluster

LOADS = {
    "reads": SCRIPTS["select-only"],
    "tpcb": SCRIPTS["tpcb"],
    "inserts": SCRIPTS["insert"],
    "connect": ("-S", "-C"),
}
TARGET_RATIO = 0.9


class RunResult(NamedTuple):
    """Transactions per second, and the pooler's CPU time for each."""

    tps: float
    cpu_us: float


def describe_tls(cluster: LocalCluster, pooler: Pooler) -> str:
    """Return the protocol and the cipher on each side of a pooler."""
    with psycopg.connect(cluster.dsn(pooler.port, APP_USER, "app", APP_DATABASE)) as connection:
        server = connection.execute("SELECT cipher, version FROM pg_stat_ssl WHERE pid = pg_backend_pid()").fetchone()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with socket.create_connection((LOOPBACK, pooler.port)) as plain:
        plain.sendall(TLS_REQUEST)
        plain.recv(1)
        with context.wrap_socket(plain) as encrypted:
            return f"clients {encrypted.cipher()}, server {server}"


def run_once(pgbench: Pgbench, pooler: Pooler, options: list[str]) -> RunResult:
    """Run pgbench, and divide by its whole duration, since its own figure omits the logins. Raises SystemExit."""
    environment = {**pgbench.environment(), "PGSSLMODE": "require", "PGGSSENCMODE": "disable"}
    cpu_s = pooler.cpu_s()
    began_s = time.monotonic()
    result = subprocess.run(pgbench.command(pooler.port, *options), env=environment, capture_output=True, text=True)
    elapsed_s = time.monotonic() - began_s
    processed = re.search(r"actually processed: ([1-9]\d*)", result.stdout)
    if result.returncode or processed is None:
        raise SystemExit(f"pgbench through {pooler.name} failed: {result.stderr[-1000:] or 'no transaction ended'}")
    count = int(processed[1])
    return RunResult(count / elapsed_s, (pooler.cpu_s() - cpu_s) * 1e6 / count)


def compare(cluster: LocalCluster, launcher: PoolerLauncher, arguments: argparse.Namespace) -> None:
    poolers = [launcher.start(name, "session") for name in (PGBOUNCER, COMPILED)]
    descriptions = {describe_tls(cluster, pooler) for pooler in poolers}
    if len(descriptions) != 1:
        raise SystemExit(f"the poolers negotiate different TLS parameters: {sorted(descriptions)}")
    print("TLS:", *descriptions)
    for load in arguments.loads:
        options = ["-n", "-c", str(arguments.clients), "-j", "2", "-T", str(arguments.seconds), *LOADS[load]]
        ratios = []
        for _ in range(arguments.rounds):
            poolers.reverse()
            runs = {pooler.name: run_once(Pgbench(cluster), pooler, options) for pooler in poolers}
            ratios.append(runs[COMPILED].tps / runs[PGBOUNCER].tps)
            print("  " + "; ".join(f"{name} {run.tps:,.0f} tps, {run.cpu_us:,.0f} µs" for name, run in runs.items()))
        median = statistics.median(ratios)
        outcome = "met" if median >= TARGET_RATIO else "missed"
        print(f"{load}: {median:.2f} ({min(ratios):.2f}–{max(ratios):.2f}), {TARGET_RATIO} {outcome}", flush=True)


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--loads", nargs="+", choices=list(LOADS), default=list(LOADS))
    add("--rounds", type=int, default=3)
    add("--seconds", type=int, default=10)
    add("--clients", type=int, default=32)
    add("--scale", type=int, default=10, help="pgbench scale factor")
    add("--suite", default="sid", help="Debian suite from which PgBouncer is unpacked [sid]")
    add("--mirror", default="http://deb.debian.org/debian")
    add("--cache", type=Path, default=peers.cache_directory(), help="download directory")
    return parser.parse_args()


async def main() -> None:
    arguments = parse_args()
    peer = peers.fetch_pgbouncer(arguments.cache.resolve(), arguments.mirror, arguments.suite)
    print(peer.version())
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        scratch = Path(directory)
        os.chmod(scratch, 0o711)  # under root, PgBouncer runs as another user
        sources = copy_sources(COMPILED, scratch)
        if sources is None:
            raise SystemExit("the proxy could not be compiled")
        limit = 100 + arguments.clients  # PgBouncer keeps its connections while the proxy is measured
        parameters = {"max_connections": str(limit)}
        async with temporary_cluster(nodes=3, progress=print, parameters=parameters, tls=True) as cluster:
            leader = await wait_for_primary(cluster)
            port = (await cluster.node_records())[leader].postgres_port
            await asyncio.to_thread(Pgbench(cluster).run, port, "-i", "-q", "-s", str(arguments.scale))
            async with await psycopg.AsyncConnection.connect(cluster.superuser_dsn(leader, "postgres")) as connection:
                cursor = await connection.execute("SELECT rolpassword FROM pg_authid WHERE rolname = %s", [APP_USER])
                ((secret,),) = await cursor.fetchall()
            environment = PoolerEnvironment(cluster, port, scratch, limit, limit, limit, scram_secret=secret)
            launcher = PoolerLauncher(environment, {PGBOUNCER: peer}, {COMPILED: sources})
            try:
                await asyncio.to_thread(compare, cluster, launcher, arguments)
            finally:
                launcher.stop()


if __name__ == "__main__":
    asyncio.run(main())
