"""Benchmark of the proxy against PgBouncer and HAProxy, with pgbench.

    python bench/proxy.py [--suite sid] [--rounds 7] [--seconds 3] [--clients 32] [--output FILE]

Creates a temporary cluster and starts the compiled proxy and PgBouncer in front of its primary. The defaults are those
of `holdfast init`: TLS on both sides, session pooling and the default policy. Each round runs every case (script,
protocol mode, clients) through each pooler. Reads and single inserts alternate every 250 ms. TPC-B runs sequentially,
because a suspended client would keep its locks. Reports throughput, latency and CPU time per transaction, with ratios
to PgBouncer in the same round (median and range). See docs/internals/benchmarks.md.

Prepared statements with transaction pooling need PgBouncer 1.21. Session pooling and HAProxy are skipped above
--sessions-max clients. HAProxy and `direct` need --tls off.
"""

import argparse
import asyncio
import json
import os
import resource
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import peers
from load import SCRIPTS, PgbenchLoad, measure_idle_memory
from plan import BenchPlan
from poolers import PoolerEnvironment, PoolerLauncher, copy_sources, wait_for_primary
from results import (
    BASELINE,
    COMPILED,
    DIRECT,
    HAPROXY,
    HOLDFAST_BUILDS,
    INTERPRETED,
    PGBOUNCER,
    PREVIOUS,
    UNPOOLED,
    BenchCase,
    BenchRow,
    BenchSample,
    MedianRange,
    MemorySample,
    build_rows,
    list_measurements,
    to_json,
)
from rich.console import Console
from rich.table import Table
from run_result import write_result

from holdfast_lab.sandbox.startup import temporary_cluster

MODES = ("simple", "extended", "prepared")
DEFAULT_POOLERS = (PGBOUNCER, COMPILED)
POOLERS = (*DEFAULT_POOLERS, INTERPRETED, HAPROXY, DIRECT)
POOLING = ("transaction", "session")
ON_OFF = ("off", "on")
SPARE_CONNECTIONS = 60
"""Server connections reserved for the cluster itself and for the transaction pools."""


def build_cases(arguments: argparse.Namespace) -> list[BenchCase]:
    return [
        BenchCase(script, mode, clients, arguments.tls == "on", arguments.pooling)
        for script in arguments.scripts
        for mode in arguments.modes
        for clients in arguments.clients
    ]


def print_results(lines: list[BenchRow], memory: list[MemorySample], console: Console) -> None:
    table = Table("case", "pooler", "tps", "ratio", "p50 ms", "p99 ms", "ratio", "CPU µs", "ratio")
    last: BenchCase | None = None
    for line in lines:
        case = line.case
        name = f"{case.script} {case.mode} {case.clients}{' TLS' if case.tls else ''} ({case.pooling})"
        table.add_row(
            name if case != last else "",
            line.pooler,
            f"{line.tps:,.0f}",
            format_ratio(line.tps_ratio),
            f"{line.p50_ms:.2f}",
            f"{line.p99_ms:.2f}",
            format_ratio(line.p99_ratio),
            f"{line.cpu_us:.1f}",
            format_ratio(line.cpu_ratio),
        )
        last = case
    console.print(table)
    for entry in memory:
        tls = " with TLS" if entry.tls else ""
        console.print(f"{entry.pooler}: {entry.bytes_per_connection / 1024:.1f} KiB per idle connection{tls}")


def format_ratio(ratio: MedianRange | None) -> str:
    return "–" if ratio is None else f"{ratio.median:.2f} ({ratio.low:.2f}–{ratio.high:.2f})"


def find_poolers(arguments: argparse.Namespace, scratch: Path) -> tuple[dict[str, peers.PeerProgram], dict[str, Path]]:
    """Return the available programs and Holdfast source trees, and report those that are missing."""
    if arguments.fetch:
        peers.fetch(arguments.cache)
    programs = {}
    sources = {}
    for name in arguments.poolers:
        if name in peers.PROGRAMS:
            program = peers.find(name, arguments.cache)
            if name == PGBOUNCER and arguments.suite:
                program = peers.fetch_pgbouncer(arguments.cache.resolve(), peers.MIRROR, arguments.suite)
            if program is None:
                print(peers.format_missing_hint(name), file=sys.stderr)
            else:
                print(f"{name}: {program.version()}", file=sys.stderr)
                programs[name] = program
        elif name in HOLDFAST_BUILDS and (copy := copy_sources(name, scratch)) is not None:
            sources[name] = copy
    if arguments.previous is not None:
        sources[PREVIOUS] = arguments.previous.resolve()
    elif BASELINE not in programs:
        print(f"{BASELINE} is not measured, so no ratios are reported", file=sys.stderr)
    return programs, sources


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--scripts", type=_choice_list(tuple(SCRIPTS)), default=list(SCRIPTS), help=f"list of: {', '.join(SCRIPTS)}")
    add("--modes", type=_choice_list(MODES), default=["simple"], help=f"list of: {', '.join(MODES)}")
    add("--clients", type=_parse_int_list, default=[32], help="list of client counts")
    add("--tls", choices=ON_OFF, default="on", help="TLS on all connections [on]")
    add("--poolers", type=_choice_list(POOLERS), default=list(DEFAULT_POOLERS), help=f"list of: {', '.join(POOLERS)}")
    add("--previous", type=Path, help="compiled src directory of another revision, to which all ratios then refer")
    add("--pooling", choices=POOLING, default="session", help="pool mode [session]")
    add("--pool-size", type=int, default=16, help="server connections with transaction pooling")
    add("--sessions-max", type=int, default=128, help="server connections with session pooling")
    add("--scale", type=int, default=10, help="pgbench scale factor")
    add("--rounds", type=int, default=7)
    add("--seconds", type=int, default=3, help="duration of each case per pooler and round")
    add("--idle", type=int, default=0, help="idle connections for the memory measurement; 0 skips it")
    add("--fetch", action="store_true", help="download Debian's packages of PgBouncer and HAProxy, without installing")
    add("--suite", help="download PgBouncer from this Debian suite, such as sid, without installing it")
    add("--cache", type=Path, default=peers.cache_directory(), help="download directory")
    add("--samples", type=Path, help="write all samples and their statistics to this file as JSON")
    add("--output", type=Path, help="write the figures that have a target or a use in sizing to this file as JSON")
    arguments = parser.parse_args()
    if arguments.seconds < 1 or arguments.rounds < 1:
        parser.error("--seconds and --rounds must be at least 1")
    if arguments.tls == "on" and (unpooled := set(arguments.poolers) & set(UNPOOLED)):
        parser.error(f"{', '.join(sorted(unpooled))} cannot terminate TLS: add --tls off")
    if arguments.previous is not None:
        if not any(arguments.previous.glob("holdfast/proxy/session/*.so")):
            parser.error(f"--previous has no compiled proxy: run its tools/compile.py --root {arguments.previous}")
        arguments.poolers.append(PREVIOUS)
    return arguments


def _choice_list(known: tuple[str, ...]) -> Callable[[str], list[str]]:
    def split(text: str) -> list[str]:
        names = text.split(",")
        for name in names:
            if name not in known:
                raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(known)}")
        return names

    return split


def _parse_int_list(text: str) -> list[int]:
    return [int(number) for number in text.split(",")]


def measure(
    plan: BenchPlan, load: PgbenchLoad, launcher: PoolerLauncher, idle: int, console: Console
) -> tuple[list[BenchSample], list[MemorySample]]:
    pooling = list(dict.fromkeys(case.pooling for case in plan.cases))
    running = {(name, kind): launcher.start(name, kind) for name in plan.poolers if name != DIRECT for kind in pooling}
    memory = []
    for name in [name for name in plan.poolers if idle and name not in UNPOOLED]:
        for tls in dict.fromkeys(case.tls for case in plan.cases):
            console.print(f"  {idle} idle connections through {name}{' with TLS' if tls else ''}")
            pooler = launcher.start(name, "transaction")
            memory.append(MemorySample(name, tls, idle, measure_idle_memory(load, pooler, idle, tls)))
            pooler.stop()
    samples = []
    for round_number, case, names in plan.runs():
        round_samples = load.run(round_number, case, {name: running.get((name, case.pooling)) for name in names})
        label = f"{case.script} {case.mode} {case.clients}{' TLS' if case.tls else ''}"
        figures = "; ".join(
            f"{sample.pooler} {sample.tps:,.0f} tps, {sample.cpu_us:.1f} µs" for sample in round_samples
        )
        console.print(f"  round {round_number + 1} of {plan.rounds}: {label}: {figures}", soft_wrap=True)
        samples += round_samples
    return samples, memory


async def main() -> None:
    arguments = parse_args()
    console = Console(stderr=True)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard if hard != resource.RLIM_INFINITY else max(soft, 65536), hard))
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        scratch = Path(directory)
        os.chmod(scratch, 0o711)  # under root, PgBouncer runs as another user
        programs, sources = find_poolers(arguments, scratch)
        names = [name for name in arguments.poolers if name in programs or name in sources or name == DIRECT]
        plan = BenchPlan(build_cases(arguments), names, arguments.rounds, arguments.sessions_max)
        connections = SPARE_CONNECTIONS + 4 * arguments.pool_size + 2 * arguments.sessions_max
        parameters = {"max_connections": str(connections)}
        async with temporary_cluster(
            nodes=3, progress=lambda step: console.print(f"  {step}"), parameters=parameters, tls=arguments.tls == "on"
        ) as cluster:
            software = {"PostgreSQL": cluster.postgresql_version}
            if PGBOUNCER in programs:
                software["PgBouncer"] = programs[PGBOUNCER].version().split()[1]
            leader = await wait_for_primary(cluster)
            primary_port = (await cluster.node_records())[leader].postgres_port
            primary_socket = cluster.layout.socket_dir(cluster.file, leader)
            client_limit = max([arguments.idle, *arguments.clients]) + 100
            sizes = arguments.pool_size, arguments.sessions_max, client_limit
            pooler_env = PoolerEnvironment(cluster, primary_port, scratch, *sizes, primary_socket)
            load = PgbenchLoad(pooler_env, arguments.seconds)
            await asyncio.to_thread(load.prepare, arguments.scale)
            launcher = PoolerLauncher(pooler_env, programs, sources)
            try:
                samples, memory = await asyncio.to_thread(measure, plan, load, launcher, arguments.idle, console)
            finally:
                launcher.stop()
    print_results(build_rows(samples), memory, Console(width=160))
    if arguments.samples:
        arguments.samples.write_text(json.dumps(to_json(samples, memory), indent=2) + "\n")
    if arguments.output:
        write_result(arguments.output, list_measurements(build_rows(samples)), [], software)


if __name__ == "__main__":
    asyncio.run(main())
