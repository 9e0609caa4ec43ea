"""Benchmark of the first write and the slowest client after a fault, in the layout that `holdfast init` sets up.

    python bench/failover.py [--baseline CHECKOUT] [--rounds 3] [--series NAME ...] [--faults NAME ...] [--output DIR]

Each series creates three hosts with TLS and default settings. Twelve verified writers and three readers use the
connection string that `holdfast init` prints, and each fault hits the primary's host. The series are:

    hosts        the connection string lists the three proxies, and the clients are spread over them
    vip          the clients use the virtual IP address; as the worst case, its holder is made the primary
    etcd-leader  like hosts, but etcd's leader is moved to the primary's host just before the fault

A failed host returns when every client has written again, or else 20 s after the failover. With --baseline, the drill
`power-loss` of that checkout runs first, and the figures are also shown as ratios to its median stall. Exits with
status 1 if a drill's check fails, or if a client waits for the host. The exception is a frozen host without a virtual
address, because its kernel still answers.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import shutil
import statistics
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import psycopg
from rich.console import Console
from rich.table import Table

from holdfast.cluster.ops.switchover import switch_over
from holdfast_lab.drill.faults.dcs import MoveDcsLeader
from holdfast_lab.drill.faults.machines import (
    CrashPostgres,
    FreezeHost,
    KillHost,
    PowerOff,
    PowerOn,
    ResumeProcesses,
    WaitForAllWriters,
)
from holdfast_lab.drill.faults.network import PartitionHost, RestoreNetwork
from holdfast_lab.drill.faults.operator_actions import RunSwitchover
from holdfast_lab.drill.hosts import namespaces
from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
from holdfast_lab.drill.observer import NullObserver
from holdfast_lab.drill.options import DrillOptions
from holdfast_lab.drill.results.result import DrillResult
from holdfast_lab.drill.runner import run_drill
from holdfast_lab.drill.scenario import (
    Drill,
    DrillAction,
    DrillContext,
    DrillStep,
    Expectation,
    FaultTarget,
    WorkloadSpec,
)

SERIES = ("hosts", "vip", "etcd-leader")
FAULTS: dict[str, tuple[DrillAction, DrillAction | None]] = {
    "postgres-killed": (CrashPostgres(FaultTarget.PRIMARY), None),
    "all-killed": (KillHost(FaultTarget.PRIMARY), PowerOn()),
    "freeze": (FreezeHost(FaultTarget.PRIMARY), ResumeProcesses()),
    "link-down": (PartitionHost(FaultTarget.PRIMARY), RestoreNetwork()),
    "power-loss": (PowerOff(FaultTarget.PRIMARY), PowerOn()),
    "switchover": (RunSwitchover(), None),
}
"""The fault and, if it affects the whole host, its repair."""
LOAD = WorkloadSpec(
    writers=6, rate_per_s=200, long_writers=6, long_transaction_ms=10, readers=0, primary_readers=3, idle=0
)
"""Half of the writers use transaction blocks, whose interrupted commits the proxy has to look up."""
MAX_OUTAGE_S = 17.0
"""Wait for the clients, which follows the 3 s for which a drill observes the new primary."""

console = Console(stderr=True, soft_wrap=True)


@dataclass(slots=True)
class RecordPlacement(DrillAction):
    """Observation of what else fails with the primary's host."""

    has_dcs_leader: bool = False
    has_vip: bool = False

    description = "look for the etcd leader and the virtual address"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        self.has_dcs_leader = await cluster.find_dcs_leader() == context.primary
        self.has_vip = await cluster.find_vip_holder() == context.primary


@dataclass(slots=True)
class WaitForClients(DrillAction):
    """Wait for all writers, but for at most `MAX_OUTAGE_S`."""

    has_timed_out: bool = False

    description = "wait for the clients"

    async def perform(self, context: DrillContext) -> None:
        try:
            await asyncio.wait_for(WaitForAllWriters().perform(context), MAX_OUTAGE_S)
        except TimeoutError:
            self.has_timed_out = True


@dataclass(frozen=True, slots=True)
class Sample:
    """One fault."""

    series: str
    result: DrillResult
    placement: RecordPlacement
    has_waited_for_host: bool

    @property
    def is_acceptable(self) -> bool:
        may_wait = self.result.drill == "freeze" and self.series != "vip"
        return self.result.passed and (may_wait or not self.has_waited_for_host)

    @property
    def is_reported_correctly(self) -> bool:
        """True if the incident report is within 10 % or 100 ms of the first write."""
        reported_ms = self.result.reported_outage_ms
        return reported_ms is not None and abs(reported_ms - self.result.rto_ms) <= max(100, self.result.rto_ms / 10)


async def switch_over_to_vip(cluster: HostCluster) -> None:
    # A holder without clients would give the address away.
    async with await psycopg.AsyncConnection.connect(cluster.write_dsns[0]):
        holder = await cluster.find_vip_holder()
        state = await cluster.read_cluster_state()
        if state is not None and state.committed.leader.node != holder:
            await switch_over(cluster, holder)
            await cluster.wait_until_healthy(60)


async def measure_fault(cluster: HostCluster, series: str, name: str, seed: int) -> Sample:
    fault, repair = FAULTS[name]
    placement = RecordPlacement()
    wait = WaitForClients()
    prepare = [DrillStep(placement)]
    if series == "vip":
        await switch_over_to_vip(cluster)
    if series == "etcd-leader":
        # The transfer itself prolongs all leases until their next renewal.
        prepare = [DrillStep(MoveDcsLeader(FaultTarget.PRIMARY)), DrillStep(placement, delay_s=0.7)]
    drill = Drill(
        name,
        title=name,
        proves="",
        prepare=tuple(prepare),
        prepare_after_warm_up=True,
        steps=(DrillStep(fault),),
        repair=() if repair is None else (DrillStep(wait), DrillStep(repair)),
        expect=Expectation(failover=True, target_stall_ms=math.inf, max_stall_ms=math.inf),
        load=LOAD,
    )
    result = await run_drill(drill, cluster, DrillOptions(seed=seed), NullObserver())
    phases = ", ".join(f"{phase} {ms:.0f}" for phase, ms in result.phases_ms.in_order())
    console.print(
        f"{result.fault_at:%T.%f} {series}, {name} of {result.old_primary}: first write {result.rto_ms:.0f} ms, "
        f"slowest client {result.slowest_client_ms:.0f} ms, reported {result.reported_outage_ms} ms ({phases})",
        *result.problems,
    )
    return Sample(series, result, placement, wait.has_timed_out)


async def measure_series(series: str, options: argparse.Namespace) -> list[Sample]:
    faults = [name for name in options.faults if series != "etcd-leader" or FAULTS[name][1] is not None]
    samples = []
    async with host_cluster(progress=console.print, with_vip=series == "vip") as cluster:
        try:
            for seed, name in enumerate(faults * options.rounds, start=1):
                samples.append(await measure_fault(cluster, series, name, seed))
        finally:
            if options.output:
                directory = shutil.copytree(cluster.collect_logs(), options.output / series, dirs_exist_ok=True)
                for sample in samples:
                    (directory / f"{sample.result.seed}.json").write_text(sample.result.to_json())
    return samples


def measure_baseline(checkout: Path, rounds: int) -> float:
    """Return the median stall of another checkout's drill ``power-loss``, in milliseconds."""
    stalls_ms = []
    for seed in range(1, rounds + 1):
        command = [
            str(checkout.resolve() / "holdfast"),
            "lab",
            "drill",
            "run",
            "power-loss",
            f"--seed={seed}",
            "--json",
        ]
        with tempfile.TemporaryDirectory() as directory:
            done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        if not done.stdout:
            raise SystemExit(f"the drill of the baseline did not run: {done.stderr[-1000:]}")
        stalls_ms.append(float(json.loads(done.stdout)["rto_ms"]))
        console.print(f"baseline: {stalls_ms[-1]:.0f} ms")
    return statistics.median(stalls_ms)


def format_times(times_ms: list[float], baseline_ms: float | None) -> str:
    median_ms = statistics.median(times_ms)
    text = f"{median_ms / 1000:.2f} ({min(times_ms) / 1000:.2f}-{max(times_ms) / 1000:.2f})"
    return text if baseline_ms is None else f"{text}, {median_ms / baseline_ms:.2f}x"


def print_results(samples: list[Sample], baseline_ms: float | None) -> None:
    columns = "series", "fault", "first write", "slowest client", "etcd leader lost", "VIP lost", "report correct"
    table = Table(*columns, caption="seconds: median (range), ratio to the baseline")
    for key in dict.fromkeys((sample.series, sample.result.drill) for sample in samples):
        group = [sample for sample in samples if (sample.series, sample.result.drill) == key]
        slowest = format_times([sample.result.slowest_client_ms or 0 for sample in group], baseline_ms)
        table.add_row(
            *key,
            format_times([sample.result.rto_ms for sample in group], baseline_ms),
            "until the host returned" if any(sample.has_waited_for_host for sample in group) else slowest,
            str(sum(sample.placement.has_dcs_leader for sample in group)),
            str(sum(sample.placement.has_vip for sample in group)),
            f"{sum(sample.is_reported_correctly for sample in group)} of {len(group)}",
        )
    results = [sample.result for sample in samples]
    Console(width=150).print(
        table,
        f"{sum(result.writes.acknowledged for result in results):,} writes acknowledged, "
        f"{sum(result.writes.lost or 0 for result in results)} lost; "
        f"{sum(result.primary_reads for result in results):,} reads, "
        f"{sum(result.stale_reads or 0 for result in results)} stale; "
        f"{sum(not sample.is_acceptable for sample in samples)} of {len(samples)} runs failed",
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=Path, help="a checkout in which `./holdfast demo` has run")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each fault in each series [3]")
    parser.add_argument("--series", nargs="+", choices=SERIES, default=SERIES, help="[all]")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS), help="[all]")
    parser.add_argument("--output", type=Path, help="keep the results and the hosts' logs in this directory")
    options = parser.parse_args()
    namespaces.enter_namespace([sys.executable, *sys.argv])
    baseline_ms = None if options.baseline is None else measure_baseline(options.baseline, options.rounds)
    samples = [sample for series in options.series for sample in asyncio.run(measure_series(series, options))]
    print_results(samples, baseline_ms)
    sys.exit(not all(sample.is_acceptable for sample in samples))


if __name__ == "__main__":
    main()
