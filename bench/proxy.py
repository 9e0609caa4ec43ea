"""What a transaction costs in the proxy, beside PgBouncer and HAProxy: pgbench through each, in interleaved rounds.

    python bench/proxy.py [--fetch] [--rounds 5] [--seconds 5] [--clients 8,32,128,1000] [--output FILE]

Makes a cluster of its own, and in front of its primary starts Holdfast's proxy (its sources compiled, and not
compiled), PgBouncer, and HAProxy as what a relay costs that pools nothing. In each round every load (script, protocol
mode, clients, TLS) goes through all of them: one that only reads by turns of a quarter of a second, one that writes
through one after the other, since who is stopped in a transaction keeps its locks. It prints
throughput, latency and the pooler's own CPU time for a transaction, and what an idle connection takes of its memory;
each as a ratio to PgBouncer in the same round: median, lowest and highest. See docs/internals/benchmarks.md.

Prepared statements are measured with session pooling, since PgBouncer before 1.21 has them with no other; all else
with transaction pooling unless --pooling says otherwise. Loads with session pooling, and HAProxy, which pools nothing,
are left out where clients are more than --sessions-max; HAProxy also with TLS. `relay` and `relay-uring` are the floor:
a program in C that only passes bytes on, with epoll and with io_uring.
"""

from __future__ import annotations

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
from cells import (
    BASELINE,
    COMPILED,
    DIRECT,
    HAPROXY,
    HOLDFAST_BUILDS,
    INTERPRETED,
    PGBOUNCER,
    RELAY,
    RELAY_URING,
    UNPOOLED,
    BenchCase,
    BenchRow,
    BenchSample,
    MedianRange,
    MemorySample,
    build_rows,
)
from cells import to_json as figures_of
from load import SCRIPTS, PgbenchLoad, make_certificate, measure_idle_memory
from plan import BenchPlan
from poolers import PoolerEnvironment, PoolerLauncher, compile_relay, copy_sources
from rich.console import Console
from rich.table import Table

from holdfast.sandbox.startup import temporary_cluster

MODES = ("simple", "extended", "prepared")
DEFAULT_POOLERS = (PGBOUNCER, COMPILED, INTERPRETED, HAPROXY)
POOLERS = (*DEFAULT_POOLERS, RELAY, RELAY_URING, DIRECT)
POOLING = ("transaction", "session")
ON_OFF = ("off", "on")
SPARE_CONNECTIONS = 60
"""For the cluster itself, and for the pools of shared connections."""


def build_cases(arguments: argparse.Namespace) -> list[BenchCase]:
    """The loads that were asked for, in the order of asking."""
    cases = []
    for script in arguments.scripts:
        for mode in arguments.modes:
            pooling = "session" if mode == "prepared" and not arguments.pooling else arguments.pooling
            for clients in arguments.clients:
                for tls in arguments.tls:
                    cases.append(BenchCase(script, mode, clients, tls == "on", pooling or "transaction"))
    return cases


def print_results(lines: list[BenchRow], memory: list[MemorySample], console: Console) -> None:
    """One line for each load and pooler."""
    table = Table("load", "through", "tps", "ratio", "p50 ms", "p99 ms", "ratio", "CPU µs", "ratio")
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
        console.print(f"{entry.pooler}: {entry.bytes_per_connection / 1024:.1f} KiB for an idle connection{tls}")


def format_ratio(ratio: MedianRange | None) -> str:
    """``median (lowest–highest)``."""
    return "–" if ratio is None else f"{ratio.median:.2f} ({ratio.low:.2f}–{ratio.high:.2f})"


def find_poolers(arguments: argparse.Namespace, scratch: Path) -> tuple[dict[str, peers.PeerProgram], dict[str, Path]]:
    """The programs and the sources of those that can be measured; says what is missing."""
    if arguments.fetch:
        peers.fetch(arguments.cache)
    programs, sources = {}, {}
    for name in arguments.poolers:
        if name in peers.PROGRAMS:
            program = peers.find(name, arguments.cache)
            if program is None:
                print(peers.format_missing_hint(name), file=sys.stderr)
            else:
                print(f"{name}: {program.version()}", file=sys.stderr)
                programs[name] = program
        elif name in (RELAY, RELAY_URING):
            if (relay := compile_relay(scratch)) is not None:
                programs[name] = relay
        elif name in HOLDFAST_BUILDS and (copy := copy_sources(name, scratch)) is not None:
            sources[name] = copy
    if BASELINE not in programs:
        print(f"without {BASELINE} there are no ratios", file=sys.stderr)
    return programs, sources


def parse_args() -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--scripts", type=_choice_list(tuple(SCRIPTS)), default=list(SCRIPTS), help=f"of {', '.join(SCRIPTS)}")
    add("--modes", type=_choice_list(MODES), default=list(MODES), help=f"of {', '.join(MODES)}")
    add("--clients", type=_parse_int_list, default=[8, 32, 128, 1000])
    add("--tls", type=_choice_list(ON_OFF), default=list(ON_OFF), help="between clients and proxy: off, on or off,on")
    add("--poolers", type=_choice_list(POOLERS), default=list(DEFAULT_POOLERS), help=f"of {', '.join(POOLERS)}")
    add("--pooling", choices=POOLING, help="in all modes (default: session for prepared, else transaction)")
    add("--pool-size", type=int, default=16, help="server connections with transaction pooling")
    add("--sockets", action="store_true", help="the poolers (but HAProxy) reach the server by its Unix socket")
    add("--sessions-max", type=int, default=128, help="server connections with session pooling")
    add("--scale", type=int, default=10, help="of pgbench's tables")
    add("--rounds", type=int, default=5)
    add("--seconds", type=int, default=5, help="that each pooler has of every load, in each round")
    add("--idle", type=int, default=1000, help="idle connections that the memory is measured with; 0: it is not")
    add("--fetch", action="store_true", help="download Debian's packages of PgBouncer and HAProxy, without installing")
    add("--cache", type=Path, default=peers.cache_directory(), help="where --fetch puts them")
    add("--output", type=Path)
    arguments = parser.parse_args()
    if arguments.seconds < 1 or arguments.rounds < 1:
        parser.error("--seconds and --rounds must be at least 1")
    return arguments


def _choice_list(known: tuple[str, ...]) -> Callable[[str], list[str]]:
    def split(text: str) -> list[str]:
        names = text.split(",")
        for name in names:
            if name not in known:
                raise argparse.ArgumentTypeError(f"{name!r} is none of {', '.join(known)}")
        return names

    return split


def _parse_int_list(text: str) -> list[int]:
    return [int(number) for number in text.split(",")]


def measure(
    plan: BenchPlan, load: PgbenchLoad, launcher: PoolerLauncher, idle: int, console: Console
) -> tuple[list[BenchSample], list[MemorySample]]:
    """All of it."""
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
    """Parse, run, print."""
    arguments = parse_args()
    console = Console(stderr=True)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard if hard != resource.RLIM_INFINITY else max(soft, 65536), hard))
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        scratch = Path(directory)
        os.chmod(scratch, 0o711)  # PgBouncer runs as another user if we are root
        programs, sources = find_poolers(arguments, scratch)
        names = [name for name in arguments.poolers if name in programs or name in sources or name == DIRECT]
        plan = BenchPlan(build_cases(arguments), names, arguments.rounds, arguments.sessions_max)
        certificate = make_certificate(scratch) if "on" in arguments.tls else None
        connections = SPARE_CONNECTIONS + 4 * arguments.pool_size + 2 * arguments.sessions_max
        parameters = {"max_connections": str(connections)}
        async with temporary_cluster(
            nodes=3, progress=lambda step: console.print(f"  {step}"), parameters=parameters
        ) as cluster:
            cluster_state = await cluster.read_cluster_state()
            if cluster_state is None or cluster_state.leader is None:
                raise SystemExit("the cluster does not serve")
            leader = cluster_state.leader.node
            primary_port = (await cluster.node_records())[leader].postgres_port
            primary_socket = (leader, cluster.layout.socket_dir(cluster.file, leader)) if arguments.sockets else None
            client_limit = max([arguments.idle, *arguments.clients]) + 100
            sizes = arguments.pool_size, arguments.sessions_max, client_limit
            pooler_env = PoolerEnvironment(cluster, primary_port, scratch, certificate, *sizes, primary_socket)
            load = PgbenchLoad(pooler_env, arguments.seconds)
            await asyncio.to_thread(load.prepare, arguments.scale)
            launcher = PoolerLauncher(pooler_env, programs, sources)
            try:
                samples, memory = await asyncio.to_thread(measure, plan, load, launcher, arguments.idle, console)
            finally:
                launcher.stop()
    print_results(build_rows(samples), memory, Console(width=160))
    if arguments.output:
        arguments.output.write_text(json.dumps(figures_of(samples, memory), indent=2) + "\n")


if __name__ == "__main__":
    asyncio.run(main())
