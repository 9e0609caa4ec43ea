"""Benchmark of switchovers and crashes of a primary that is saturated by pgbench.

    python bench/switchover.py [--rounds 3] [--faults switchover,crash] [--scale 100] [--dir DIR] [--output FILE]
    python bench/switchover.py --faults crash --rounds 5 --clients 32
    python bench/switchover.py --faults switchover --rounds 5 --baseline CHECKOUT
    python bench/switchover.py --faults divergence --rounds 1 --baseline CHECKOUT

Runs TPC-B through the proxy of a three-node cluster. Each round switches over once, and kills the primary's PostgreSQL
processes once. The *stall* is the longest time without a completed transaction, up to two seconds after the new primary
serves. The cluster is *healthy* when the former primary is a synchronous standby again. Both times are divided into
phases according to the event log. The policy is the default one. A client that aborts
is counted and replaced, so the load continues.

All connections use TLS. Whether a crash needs a rewind is a matter of chance. The fault "divergence" is a crash that
always does, and loses transactions, because the WAL senders are suspended just before it. Its load begins after a
checkpoint on every node, so that --warmup-s determines the amount of WAL to replay.

With --baseline, the same measurement runs first with the script and the policy of another checkout. Run ./holdfast
in both checkouts beforehand, so that both proxies are compiled.
With --dir, the cluster is stopped at the end but kept, and the next run uses its tables.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import signal
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path

from pgbench import Pgbench
from rich.console import Console
from rich.table import Table

from holdfast.cluster.ops.switchover import switch_over
from holdfast.core.model.event import Event
from holdfast.postgres.session import connect
from holdfast.proxy.session import fast_path
from holdfast.system.logging_setup import configure_quiet_logs
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import ClusterLayout
from holdfast_lab.sandbox.startup import bring_up

PHASE_END_EVENTS = {
    "switchover": {
        "prepare and drain": "switchover.started",
        "stop": "epoch.opened",
        "promote": "primary.promoted",
        "barrier": "epoch.serving",
        "start as a standby": "postgres.started",
    },
    "crash": {
        "detect": "epoch.opened",
        "elect": "candidate.chosen",
        "promote": "primary.promoted",
        "barrier": "epoch.serving",
        "capture": "capture.done",
        "rewind": "rewind.done",
        "start as a standby": "postgres.started",
    },
}
"""The phases of each fault in order, each with the event that ends it."""
PHASE_END_EVENTS["divergence"] = PHASE_END_EVENTS["crash"]
LAST_PHASE = "catch up"
STALL_WINDOW_MS = 2000
DIVERGE_S = 0.2
HEALTHY_TIMEOUT_S = 180

console = Console(stderr=True, highlight=False, soft_wrap=True)


@dataclass(frozen=True, slots=True)
class Measurement:
    """The result of one fault. ``tps`` is the throughput before it."""

    fault: str
    tps: float
    stall_ms: float
    healthy_ms: float
    aborted_clients: int
    phases_ms: dict[str, float]


class Load:
    """TPC-B clients, each in a pgbench process of its own that is restarted if it aborts."""

    def __init__(self, cluster: LocalCluster, clients: int) -> None:
        self._cluster = cluster
        self._clients = clients
        self._processes: list[asyncio.subprocess.Process] = []
        self._is_stopping = False
        self.errors: list[str] = []
        self.completed_ms: list[float] = []
        """Unix time of each completed transaction, in order; available after the load has stopped."""

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as logs:
            tasks = [asyncio.create_task(self._run_client(logs)) for _ in range(self._clients)]
            try:
                yield
            finally:
                self._is_stopping = True
                while not all(task.done() for task in tasks):
                    for process in self._processes:
                        with contextlib.suppress(ProcessLookupError):
                            process.send_signal(signal.SIGALRM)  # ends the run as --time would, with a complete log
                    await asyncio.wait(tasks, timeout=1)
            self.completed_ms = read_completion_times(Path(logs))

    async def _run_client(self, logs: str) -> None:
        pgbench = Pgbench(self._cluster)
        command = pgbench.command(self._cluster.file.ports.write, "--no-vacuum", "--time=86400", "--log")
        while not self._is_stopping:
            process = await asyncio.create_subprocess_exec(
                *command,
                env=pgbench.environment(),
                cwd=logs,
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.PIPE,
            )
            self._processes.append(process)
            _, stderr = await process.communicate()
            if not self._is_stopping:
                self.errors.append(stderr.decode().partition("\n")[0])


def read_completion_times(logs: Path) -> list[float]:
    """Return the sorted times in pgbench's transaction logs (PostgreSQL manual, "Per-Transaction Logging")."""
    rows = (line.split() for path in logs.iterdir() for line in path.read_text().splitlines())
    return sorted(int(row[4]) * 1000 + int(row[5]) / 1000 for row in rows if row[2].isdigit())


def compute_phases(fault: str, events: Sequence[Event], began_ms: float, healthy_ms: float) -> dict[str, float]:
    """Return the milliseconds spent in each phase; 0 if its event is missing."""
    reached_ms = began_ms
    phases = {}
    for phase, kind in PHASE_END_EVENTS[fault].items():
        ended_ms = max(reached_ms, min((e.at_ms for e in events if e.kind == kind), default=reached_ms))
        phases[phase] = ended_ms - reached_ms
        reached_ms = ended_ms
    return phases | {LAST_PHASE: healthy_ms - reached_ms}


async def wait_until_healthy(cluster: LocalCluster, min_epoch: int = 0) -> None:
    """Poll slowly, because the benchmark shares the CPUs with the cluster."""
    async with asyncio.timeout(HEALTHY_TIMEOUT_S):
        while True:
            state = await cluster.read_cluster_state()
            if state is not None and state.epoch >= min_epoch and await cluster.wait_until_healthy(0):
                return
            await asyncio.sleep(0.25)


async def checkpoint_all(cluster: LocalCluster) -> None:
    for node in cluster.nodes * 2:  # a restartpoint needs the primary's checkpoint
        async with await connect(await cluster.direct_dsn(node)) as connection:
            await connection.execute("CHECKPOINT")


async def suspend_walsenders(cluster: LocalCluster, node: str) -> None:
    async with await connect(await cluster.direct_dsn(node)) as connection:
        for (pid,) in await (await connection.execute("SELECT pid FROM pg_stat_replication")).fetchall():
            os.kill(pid, signal.SIGSTOP)
    await asyncio.sleep(DIVERGE_S)


async def measure(cluster: LocalCluster, fault: str, options: argparse.Namespace) -> Measurement:
    if fault == "divergence":
        await checkpoint_all(cluster)
    load = Load(cluster, options.clients)
    async with load.running():
        await asyncio.sleep(options.warmup_s)
        if (state := await cluster.read_cluster_state()) is None:
            raise SystemExit("the DCS has no cluster state")
        began_ms = time.time() * 1000
        if fault == "divergence":
            await suspend_walsenders(cluster, state.committed.leader.node)
        if fault != "switchover":
            began_ms = await cluster.kill_postgres(state.committed.leader.node)
        else:
            await switch_over(cluster, None)
        await asyncio.sleep(STALL_WINDOW_MS / 1000)
        await wait_until_healthy(cluster, state.epoch + 1)
        healthy_ms = time.time() * 1000
    events = [event for event in await cluster.events() if event.at_ms >= began_ms]
    until_ms = min(event.at_ms for event in events if event.kind == "epoch.serving") + STALL_WINDOW_MS
    gaps = ((b - a, a) for a, b in pairwise(load.completed_ms) if b >= began_ms and a <= until_ms)
    stall_ms, stalled_at_ms = max(gaps)
    if options.events:
        console.print(f"    stall from {stalled_at_ms - began_ms:.0f} to {stalled_at_ms + stall_ms - began_ms:.0f} ms")
        for event in events:
            text = f"{event.at_ms - began_ms:9.0f} {event.source} {event.kind} {event.detail}"
            console.print(text[:160], markup=False)
    tps = sum(ms < began_ms for ms in load.completed_ms) / options.warmup_s
    console.print(
        f"  {fault}: {tps:.0f} tps, stall {stall_ms:.0f} ms, healthy after {(healthy_ms - began_ms) / 1000:.1f} s, "
        f"{len(load.errors)} clients aborted {load.errors[:1] or ''}",
        markup=False,
    )
    phases = compute_phases(fault, events, began_ms, healthy_ms)
    return Measurement(fault, tps, stall_ms, healthy_ms - began_ms, len(load.errors), phases)


@contextlib.asynccontextmanager
async def open_cluster(directory: Path, options: argparse.Namespace) -> AsyncIterator[LocalCluster]:
    """Start the cluster in ``directory``. Create it and pgbench's tables unless they exist."""
    if not ClusterLayout.from_directory(directory).exists():
        parameters = {"shared_buffers": options.shared_buffers}
        LocalCluster.create(directory, nodes=3, temporary=True, tls=True, parameters=parameters)
    cluster = LocalCluster.open(directory)
    try:
        cluster, _ = await bring_up(directory, nodes=None, port=None, progress=lambda step: None)
        async with await connect(cluster.write_dsn) as connection:
            cursor = await connection.execute("SELECT FROM pg_class WHERE relname = 'pgbench_accounts_pkey'")
            has_tables = bool(await cursor.fetchall())
        if not has_tables:
            console.print(f"  creating the tables at scale {options.scale}")
            arguments = ("--initialize", "--init-steps=dtGvp", f"--scale={options.scale}")
            await asyncio.to_thread(Pgbench(cluster).run, cluster.file.ports.write, *arguments)
        await wait_until_healthy(cluster)
        yield cluster
    finally:
        await cluster.stop()
        await cluster.close()


async def measure_baseline(options: argparse.Namespace, directory: Path, output: Path) -> list[Measurement]:
    """Run the other checkout's version of this script in its environment, which alone finds its compiled proxy."""
    names = ("rounds", "faults", "clients", "warmup_s", "scale", "shared_buffers")
    arguments = [f"--{name.replace('_', '-')}={getattr(options, name)}" for name in names]
    python = max(
        options.baseline.glob(".venv-holdfast/[dr]*-*/bin/python"), key=lambda p: p.lstat().st_mtime, default=None
    )
    if python is None:
        raise SystemExit(f"{options.baseline} has no environment: run ./holdfast there first")
    console.print(f"baseline: {options.baseline}")
    process = await asyncio.create_subprocess_exec(
        python,
        options.baseline / "bench/switchover.py",
        *arguments,
        f"--dir={directory}",
        f"--output={output}",
    )
    if await process.wait() != 0:
        raise SystemExit("the measurement of the baseline failed")
    return [Measurement(**result) for result in json.loads(await asyncio.to_thread(output.read_text))]


def compute_median(figure: str, fault: str, results: Sequence[Measurement]) -> float:
    return statistics.median(float(getattr(result, figure)) for result in results if result.fault == fault)


def print_results(fault: str, results: Sequence[Measurement]) -> None:
    table = Table("", "median", "min", "max", title=f"{fault}, {len(results)} rounds")
    rows: dict[str, Sequence[float]] = {
        "transactions per second": [r.tps for r in results],
        "aborted clients": [r.aborted_clients for r in results],
        "stall (ms)": [r.stall_ms for r in results],
        "healthy after (ms)": [r.healthy_ms for r in results],
        **{f"  {phase}": [r.phases_ms[phase] for r in results] for phase in results[0].phases_ms},
    }
    for name, values in rows.items():
        table.add_row(name, *(f"{figure:.0f}" for figure in (statistics.median(values), min(values), max(values))))
    Console().print(table)
    Console().print(f"{fault}: {sum(r.aborted_clients for r in results)} clients aborted in all rounds")


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="[3]")
    parser.add_argument("--faults", default="switchover,crash", help="the faults of each round [switchover,crash]")
    parser.add_argument("--clients", type=int, default=16, help="[16]")
    parser.add_argument("--warmup-s", type=float, default=10.0, help="duration of the load before each fault [10]")
    parser.add_argument("--scale", type=int, default=100, help="pgbench scale of a new cluster [100]")
    parser.add_argument("--shared-buffers", default="2GB", help="shared_buffers of a new cluster [2GB]")
    parser.add_argument("--dir", type=Path, help="keep the cluster in this directory [a temporary one]")
    parser.add_argument("--events", action="store_true", help="print the events of each fault")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="compare with this checkout of Holdfast")
    options = parser.parse_args()
    if options.baseline and not (options.baseline / "src/holdfast").is_dir():
        parser.error(f"--baseline {options.baseline}: not a checkout of Holdfast")
    faults = options.faults.split(",")
    if not set(faults) <= PHASE_END_EVENTS.keys():
        parser.error(f"--faults {options.faults}: use {' or '.join(PHASE_END_EVENTS)}, separated by commas")
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as scratch:
        os.chmod(scratch, 0o711)  # the servers may run as another user
        directory = options.dir or Path(scratch, "cluster")
        baseline = []
        if options.baseline:
            baseline = await measure_baseline(options, Path(f"{directory}-baseline"), Path(scratch, "baseline.json"))
        console.print(f"the proxy is {'not ' if str(fast_path.__file__).endswith('.py') else ''}compiled")
        async with open_cluster(directory, options) as cluster:
            results = [await measure(cluster, fault, options) for fault in faults * options.rounds]
    for fault in dict.fromkeys(result.fault for result in results):
        print_results(fault, [result for result in results if result.fault == fault])
        for figure in ("stall_ms", "healthy_ms") if baseline else ():
            ratio = compute_median(figure, fault, results) / compute_median(figure, fault, baseline)
            Console().print(f"{fault}: the median of {figure} is {ratio:.2f} times that of the baseline")
    if options.output:
        options.output.write_text(json.dumps([asdict(result) for result in results], indent=2) + "\n")


if __name__ == "__main__":
    configure_quiet_logs()
    asyncio.run(main())
