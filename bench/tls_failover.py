"""Benchmark of the write stall during a failover with TLS on every link, compared with a cluster without TLS.

    python bench/tls_failover.py [--rounds 25] [--minutes 4.5] [--fault postgres|host] [--output FILE]

Creates two temporary clusters that differ only in TLS. In each round, both clusters in turn receive the writers of a
drill and lose their primary to SIGKILL; the order alternates. The stall is the longest interval between two
acknowledged writes. Reports the medians, their ratio and its bootstrap confidence interval, and exits with status 1 if
the ratio exceeds 1.15.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import random
import signal
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path

from rich.console import Console
from rich.table import Table

from holdfast.incident.phases import PHASES, compute_phase_durations
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.load.workload import Workload
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.startup import temporary_cluster

MAX_RATIO = 1.15
WARM_UP_S = 1.0
TIMEOUT_S = 60.0
LABELS = ("without TLS", "with TLS")


@dataclass(frozen=True, slots=True)
class FailoverSample:
    """One failover. The stall starts at the last acknowledgment, and the phases at the fault."""

    stall_ms: float
    phases_ms: Mapping[str, float]


@contextlib.contextmanager
def kill_agent(cluster: LocalCluster, node: str) -> Iterator[None]:
    """Kill an agent, and keep the supervisor from restarting it until the block ends."""
    state = cluster.read_supervisor_state()
    supervisor = state.supervisor
    agent = state.processes[node].process
    if supervisor is None or agent is None:
        raise SystemExit(f"the agent of {node} is not running")
    supervisor.send_signal(signal.SIGSTOP)
    try:
        agent.send_signal(signal.SIGKILL)
        yield
    finally:
        supervisor.send_signal(signal.SIGCONT)


async def wait_until_healthy(cluster: LocalCluster) -> None:
    if not await cluster.wait_until_healthy(TIMEOUT_S):
        raise SystemExit(f"the cluster was not healthy within {TIMEOUT_S:g} s")


async def measure_failover(cluster: LocalCluster, number: int, fault: str) -> FailoverSample:
    """Kill the primary under load, and wait until it has rejoined so that it does not disturb the next failover."""
    before = await cluster.read_cluster_state()
    if before is None:
        raise SystemExit("the DCS has no cluster state")
    primary = before.committed.leader.node
    workload = Workload(cluster.write_dsn, cluster.read_dsn, run_id=f"round_{number}", readers=0, idle=0)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(workload.close)
        await workload.setup()
        await workload.start()
        await asyncio.sleep(WARM_UP_S + random.uniform(0, 0.5))  # vary the phase of the heartbeat
        if fault == "host":
            stack.enter_context(kill_agent(cluster, primary))
        fault_at_ms = await cluster.kill_postgres(primary)
        resumed = workload.history.acknowledged + 100  # more than can have been in flight

        async def has_resumed() -> bool:
            return workload.history.acknowledged >= resumed

        if not await wait_until(has_resumed, TIMEOUT_S):
            raise SystemExit(f"writes did not resume within {TIMEOUT_S:g} s")
        await workload.stop()
    await wait_until_healthy(cluster)
    acknowledged_ms = workload.history.acknowledged_at_ms()
    phases_ms = compute_phase_durations(
        await cluster.events(), began_at_ms=fault_at_ms, epoch_before=before.epoch, acknowledged_at_ms=acknowledged_ms
    )
    return FailoverSample(max(b - a for a, b in pairwise(acknowledged_ms) if b > fault_at_ms), phases_ms)


def compute_ratio(plain_ms: Sequence[float], tls_ms: Sequence[float]) -> tuple[float, float, float]:
    """Return the ratio of the medians, and the limits of its 95 % confidence interval by percentile bootstrap."""
    rng = random.Random(0)

    def resample(values: Sequence[float]) -> float:
        return statistics.median(rng.choices(values, k=len(values)))

    limits = statistics.quantiles((resample(tls_ms) / resample(plain_ms) for _ in range(2000)), n=40)
    return statistics.median(tls_ms) / statistics.median(plain_ms), limits[0], limits[-1]


def print_results(samples: Sequence[Sequence[FailoverSample]]) -> None:
    table = Table("", *LABELS, title=f"{len(samples[0])} failovers each", caption="milliseconds: median (range)")

    def add_row(name: str, columns: list[list[float]]) -> None:
        table.add_row(name, *(f"{statistics.median(c):.0f} ({min(c):.0f}-{max(c):.0f})" for c in columns))

    add_row("no write acknowledged", [[sample.stall_ms for sample in column] for column in samples])
    for phase in PHASES:
        add_row(f"  {phase}", [[sample.phases_ms[phase] for sample in column] for column in samples])
    Console().print(table)


async def measure(rounds: int, minutes: float, fault: str) -> list[list[FailoverSample]]:
    """Return the samples in the order of `LABELS`."""
    console = Console(stderr=True)
    deadline = time.monotonic() + 60 * minutes
    samples: list[list[FailoverSample]] = [[], []]
    async with contextlib.AsyncExitStack() as stack:
        clusters = []
        for tls in (False, True):
            starting = temporary_cluster(nodes=3, tls=tls, progress=lambda step: console.print(f"  {step}"))
            clusters.append(await stack.enter_async_context(starting))
            await wait_until_healthy(clusters[-1])
        for number in range(1, rounds + 1):
            for index in (0, 1) if number % 2 else (1, 0):
                samples[index].append(await measure_failover(clusters[index], number, fault))
                console.print(f"  round {number} of {rounds}, {LABELS[index]}: {samples[index][-1].stall_ms:.0f} ms")
            if time.monotonic() > deadline:
                break
    return samples


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=25, help="failovers of each cluster [25]")
    parser.add_argument("--minutes", type=float, default=4.5, help="start no further round after this time [4.5]")
    parser.add_argument(
        "--fault", choices=("postgres", "host"), default="postgres", help="`host` also kills the agent [postgres]"
    )
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    options = parser.parse_args()
    samples = await measure(options.rounds, options.minutes, options.fault)
    ratio, low, high = compute_ratio(*([sample.stall_ms for sample in column] for column in samples))
    print_results(samples)
    Console().print(f"ratio of the medians: {ratio:.2f} (95 % interval {low:.2f}-{high:.2f}); limit: {MAX_RATIO}")
    if options.output:
        plain, tls = ([asdict(sample) for sample in column] for column in samples)
        options.output.write_text(json.dumps({"ratio": ratio, "interval": [low, high], "plain": plain, "tls": tls}))
    sys.exit(ratio > MAX_RATIO)


if __name__ == "__main__":
    asyncio.run(main())
