"""Instructions that the compiled proxy executes per transaction, compared with another revision. Requires Valgrind.

    python bench/proxy_instructions.py [PREVIOUS/src] [--cases read,tpcb] [--statements 1400] [--profiles DIRECTORY]
    python bench/proxy_instructions.py --record | --check

Unlike CPU time, the count does not depend on other load. It covers the user-space handling of client and server
sockets. The proxy's clock is stopped, because periodic work would grow with Valgrind's slowdown. One client runs each
case with two numbers of transactions, so that the difference excludes its first login.
Clients use TLS, and the proxy uses the server's Unix socket. See docs/internals/benchmarks.md.
"""

import argparse
import asyncio
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import psycopg
from instruction_counts import RECORD, RISE_PERCENT, describe_toolchain, find_regressions, read_counts, record_counts
from load import SCRIPTS, PgbenchLoad
from pgbench import Pgbench
from poolers import Pooler, PoolerEnvironment, PoolerLauncher, copy_sources, wait_for_primary
from results import COMPILED, PREVIOUS

from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER, LOOPBACK
from holdfast_lab.sandbox.startup import temporary_cluster

_COPY_ROWS = 1000
_SHORT_RUN_DIVISOR = 15
_SOCKET_PAUSE_S = 5
"""Time for which a proxy uses TCP after an agent has answered too late."""
_STOP_CLOCK = Path(__file__).with_name("stop_clock.c")
_PIPELINE = Path(__file__).resolve().with_name("pipeline.sql")

Client = Callable[[LocalCluster, int, int], None]
"""Function that runs a number of transactions (the last argument) through a port."""


def run_pgbench(options: Sequence[str], cluster: LocalCluster, port: int, transactions: int) -> None:
    Pgbench(cluster).run(port, "-n", *options, "-t", str(transactions))


def connect(cluster: LocalCluster, port: int, database: str = APP_DATABASE) -> psycopg.Connection:
    password = cluster.layout.read_secret("app")
    return psycopg.connect(host=LOOPBACK, port=port, user=APP_USER, password=password, dbname=database, autocommit=True)


def uses_socket(cluster: LocalCluster, port: int, database: str = APP_DATABASE) -> bool:
    with connect(cluster, port, database) as connection:
        return connection.execute("SELECT inet_client_addr() IS NULL").fetchone() == (True,)


def copy_out(cluster: LocalCluster, port: int, transactions: int) -> None:
    with connect(cluster, port) as connection:
        for _ in range(transactions):
            with connection.cursor().copy(f"COPY (SELECT generate_series(1, {_COPY_ROWS})) TO STDOUT") as copy:
                list(copy)


def copy_in(cluster: LocalCluster, port: int, transactions: int) -> None:
    with connect(cluster, port) as connection:
        for _ in range(transactions):
            with connection.cursor().copy("COPY pgbench_history (aid) FROM STDIN") as copy:
                for number in range(_COPY_ROWS):
                    copy.write(b"%d\n" % number)  # one CopyData message


@dataclass(frozen=True, slots=True)
class ProxySetup:
    """The properties of a measured proxy. Cases with the same ones share a process."""

    pooling: str = "session"
    counts_tasks: bool = False
    """If true, the whole process is counted, because the work is done in asyncio tasks."""


@dataclass(frozen=True, slots=True)
class Case:
    """A kind of transaction."""

    client: Client
    weight: int = 1
    """The number of `--statements` that one transaction counts as."""
    warm_up: int = 300
    """Transactions before the measurement. A statement is frequent, and rarely checked, after 50 executions."""
    setup: ProxySetup = ProxySetup()


CASES = {
    "read": Case(partial(run_pgbench, SCRIPTS["select-only"])),
    "tpcb": Case(partial(run_pgbench, SCRIPTS["tpcb"]), weight=7),
    "insert": Case(partial(run_pgbench, SCRIPTS["insert"])),
    "pooled-read": Case(partial(run_pgbench, ("-S", "-M", "prepared")), setup=ProxySetup("transaction")),
    "pipeline": Case(partial(run_pgbench, ("-f", str(_PIPELINE), "-M", "extended")), weight=20, warm_up=60),
    "copy-out": Case(copy_out, weight=70, warm_up=60),
    "copy-in": Case(copy_in, weight=70, warm_up=60),
    "login": Case(partial(run_pgbench, ("-S", "-C")), weight=70, warm_up=60, setup=ProxySetup(counts_tasks=True)),
}


@dataclass(frozen=True, slots=True)
class Counter:
    """Runner of proxies under Callgrind."""

    cluster: LocalCluster
    clock: Path
    profiles: Path
    cases: Sequence[str]
    statements: int
    repetitions: int

    def measure(self, name: str, setup: ProxySetup, launcher: PoolerLauncher) -> dict[tuple[str, str], int]:
        """Return the instructions per transaction of the cases with ``setup``, by the names of case and proxy."""
        options = ["--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={self.profiles}/%p"]
        if not setup.counts_tasks:
            options.append("--toggle-collect=__pyx_f_*Socket_on_ready")
        pooler = launcher.start(name, setup.pooling, wrapper=("env", f"LD_PRELOAD={self.clock}", "valgrind", *options))
        if "/proxy/net/reactor." not in Path(f"/proc/{pooler.pid}/maps").read_text():
            raise SystemExit(f"the {name} proxy is not compiled: run its tools/compile.py")
        # Valgrind delays the first request for the socket. A pool must not keep that connection for the cases.
        if not uses_socket(self.cluster, pooler.port, "postgres"):
            time.sleep(_SOCKET_PAUSE_S)
        CASES["read"].client(self.cluster, pooler.port, 20)
        os.kill(pooler.pid, signal.SIGWINCH)
        if not uses_socket(self.cluster, pooler.port):
            if name == COMPILED:
                raise SystemExit("the proxy uses TCP instead of the Unix socket: repeat this with less other load")
            print(f"  the {name} proxy uses TCP and TLS to the server", flush=True)
        results = {(case, name): self._measure_case(pooler, case) for case in self.cases if CASES[case].setup == setup}
        os.kill(pooler.pid, signal.SIGWINCH)
        pooler.stop()
        return results

    def _measure_case(self, pooler: Pooler, name: str) -> int:
        case = CASES[name]
        run = partial(case.client, self.cluster, pooler.port)
        run(case.warm_up)
        base = case.warm_up // _SHORT_RUN_DIVISOR
        transactions = max(1, self.statements // case.weight)
        # Unrelated work, such as a new connection to an agent, can only add instructions.
        short = min(self._count(pooler, partial(run, base)) for _ in range(self.repetitions))
        totals = [self._count(pooler, partial(run, base + transactions)) for _ in range(self.repetitions)]
        samples = [round((total - short) / transactions) for total in totals]
        print(f"  {pooler.name}, process {pooler.pid}, {name}: {samples}", flush=True)
        return min(samples)

    def _count(self, pooler: Pooler, action: Callable[[], None]) -> int:
        """Return the instructions that the proxy executes during ``action``."""
        control = partial(subprocess.run, check=True, capture_output=True)
        control(["vgdb", f"--pid={pooler.pid}", "instrumentation", "on", "-c", "zero"])
        action()
        control(["vgdb", f"--pid={pooler.pid}", "dump"])
        profile = max(self.profiles.glob(f"{pooler.pid}.*"), key=lambda path: int(path.suffix[1:])).read_text()
        return int(re.findall(r"^totals: (\d+)", profile, re.MULTILINE)[0])


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("previous", type=Path, nargs="?", help="compiled src directory of another revision")
    parser.add_argument("--cases", type=lambda text: text.split(","), default=list(CASES), help=",".join(CASES))
    parser.add_argument("--statements", type=int, default=1400, help="statements per case and repetition")
    parser.add_argument("--repetitions", type=int, default=3, help="runs per case, of which the lowest counts")
    parser.add_argument("--profiles", type=Path, help="existing directory in which to keep Callgrind's profiles")
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--record", action="store_true", help=f"write the counts to {RECORD.name}")
    action.add_argument("--check", action="store_true", help=f"fail if one is {RISE_PERCENT} %% above the record")
    arguments = parser.parse_args()
    if (arguments.record or arguments.check) and arguments.statements != parser.get_default("statements"):
        parser.error("the recorded counts are valid only for the default of --statements")
    if unknown := set(arguments.cases) - set(CASES):
        parser.error(f"unknown cases: {', '.join(sorted(unknown))}; choose from {', '.join(CASES)}")
    return arguments


async def main() -> None:
    arguments = parse_arguments()
    os.environ["PYTHONHASHSEED"] = "0"
    # A host may prefer a group such as P-384, whose handshake would be nine tenths of a login.
    os.environ["OPENSSL_CONF"] = os.devnull
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        scratch = Path(directory)
        current = copy_sources(COMPILED, scratch)
        if current is None:
            raise SystemExit(1)
        clock = scratch / "stop_clock.so"
        await asyncio.to_thread(subprocess.check_call, ["cc", "-O2", "-shared", "-fPIC", "-o", clock, _STOP_CLOCK])
        sources = {COMPILED: current}
        if arguments.previous is not None:
            sources[PREVIOUS] = arguments.previous.resolve()
        async with temporary_cluster(nodes=3, tls=True, progress=lambda step: None) as cluster:
            port = cluster.file.ports.nodes[await wait_for_primary(cluster)].postgres
            pooler_env = PoolerEnvironment(cluster, port, scratch, 4, 4, 100)
            await asyncio.to_thread(PgbenchLoad(pooler_env, 0).prepare, 1)
            profiles = arguments.profiles or scratch
            counter = Counter(cluster, clock, profiles, arguments.cases, arguments.statements, arguments.repetitions)
            setups = {CASES[case].setup for case in arguments.cases}
            launchers = {(name, setup): PoolerLauncher(pooler_env, {}, sources) for setup in setups for name in sources}
            try:
                runs = (asyncio.to_thread(counter.measure, *key, launcher) for key, launcher in launchers.items())
                counts = {key: count for result in await asyncio.gather(*runs) for key, count in result.items()}
            finally:
                for launcher in launchers.values():
                    launcher.stop()
    for case in arguments.cases:
        now = counts[case, COMPILED]
        if before := counts.get((case, PREVIOUS)):
            print(f"{case}: {before:,.0f} before, {now:,.0f} now, ratio {now / before:.3f}")
        else:
            print(f"{case}: {now:,.0f}")
    current_counts = {case: counts[case, COMPILED] for case in arguments.cases}
    toolchain = describe_toolchain()
    if arguments.record:
        record_counts(toolchain, current_counts)
    if arguments.check and (problems := find_regressions(read_counts().get(toolchain, {}), current_counts)):
        raise SystemExit("\n".join([*problems, f"Toolchain: {toolchain}. To accept the counts, use --record."]))


if __name__ == "__main__":
    asyncio.run(main())
