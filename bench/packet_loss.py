"""Check that packet loss and a saturating load together cause no failover.

    python bench/packet_loss.py [--minutes 20] [--loss-percent 2] [--clients 48] [--output DIR]

Creates three hosts with TLS, a virtual IP address and default settings. Every host, including that of the clients,
drops a random share of the packets that it receives, so each direction of each path has that loss. Unthrottled TPC-B
clients and verified writers use the proxies. Packet loss makes those clients wait, so read-only clients on the
primary's host use the remaining CPU time. Requires nft (package nftables).

Exits with status 1 after a failover, a lost write or a stale read. Also reports the CPU use, etcd's elections and the
moves of the virtual address.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import math
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

import psutil
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast_lab.drill.hosts import namespaces
from holdfast_lab.drill.hosts.cluster import WRITE_PORT, HostCluster, host_cluster
from holdfast_lab.drill.observer import NullObserver
from holdfast_lab.drill.options import DrillOptions
from holdfast_lab.drill.runner import run_drill
from holdfast_lab.drill.scenario import Drill, DrillAction, DrillContext, DrillStep, Expectation, WorkloadSpec

SCALE = 20
LOCAL_CLIENTS_PER_CORE = 4
RULES = """
table inet loss {
    counter dropped {}
    chain input {
        type filter hook input priority 0
        iifname != lo numgen random mod 100 < %d counter name dropped drop
    }
}
"""


def run_nft(cluster: HostCluster, *arguments: str, stdin: str = "") -> list[str]:
    """Run nft in the network of the clients and of each host, and return the outputs."""
    commands = [["nft", *arguments], *(host.wrap_command("nft", *arguments) for host in cluster.hosts.values())]
    return [subprocess.check_output(command, input=stdin, text=True) for command in commands]


@contextlib.contextmanager
def start_pgbench(
    cluster: HostCluster, dsn: str, *arguments: str, host: str | None = None
) -> Iterator[subprocess.Popen[str]]:
    parameters = {name: str(value) for name, value in conninfo_to_dict(dsn).items()}
    environment = {**os.environ, "PGPASSWORD": parameters.pop("password")}
    command = [str(cluster.bed.postgresql.bin_dir / "pgbench"), *arguments, make_conninfo(**parameters)]
    if host is not None:
        command = cluster.hosts[host].wrap_command(*command)
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@dataclass(frozen=True, slots=True)
class LoadWithLoss(DrillAction):
    """The whole period of packet loss and load."""

    seconds: int
    loss_percent: int
    clients: int

    description = "packet loss under a saturating load"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        run_nft(cluster, "--file=-", stdin=RULES % self.loss_percent)
        common = "--no-vacuum", f"--time={self.seconds}"
        with contextlib.ExitStack() as stack:
            processes = []
            for proxy in cluster.proxies:
                clients = f"--client={self.clients // len(cluster.proxies)}"
                dsn = cluster.app_dsn([proxy], WRITE_PORT)
                processes.append(stack.enter_context(start_pgbench(cluster, dsn, *common, clients)))
            count = LOCAL_CLIENTS_PER_CORE * (os.cpu_count() or 1)
            reads = *common, "--select-only", f"--client={count}", f"--jobs={count}"
            dsn = await cluster.reader_dsn(context.primary)
            processes.append(stack.enter_context(start_pgbench(cluster, dsn, *reads, host=context.primary)))
            await self._observe(context)
            for process in processes:
                output, _ = await asyncio.to_thread(process.communicate)
                context.record_evidence(f"pgbench: status {process.returncode}, {output.splitlines()[-1:]}")
        listings = run_nft(cluster, "--json", "list", "counter", "inet", "loss", "dropped")
        dropped = sum(json.loads(listing)["nftables"][-1]["counter"]["packets"] for listing in listings)
        context.record_evidence(f"{dropped:,} packets dropped")
        run_nft(cluster, "delete", "table", "inet", "loss")

    async def _observe(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        deadline_s = time.monotonic() + self.seconds
        psutil.cpu_percent()
        leaders = []
        holders = []
        while (remaining_s := deadline_s - time.monotonic()) > 0:
            leaders.append(await cluster.find_dcs_leader())
            holders.append(await cluster.find_vip_holder())
            print(f"{remaining_s:.0f} s left: {context.workload.counters()}", file=sys.stderr)
            await asyncio.sleep(min(10, remaining_s))
        context.record_evidence(f"CPU use: {psutil.cpu_percent():.0f} %")
        for name, samples in (("etcd leader", leaders), ("virtual address", holders)):
            context.record_evidence(f"{name}, sampled every 10 s: {[host for host, _ in groupby(samples)]}")


async def measure(options: argparse.Namespace) -> bool:
    drill = Drill(
        "packet-loss",
        title="Packet loss under a saturating load",
        proves="",
        steps=(DrillStep(LoadWithLoss(int(60 * options.minutes), options.loss_percent, options.clients)),),
        expect=Expectation(failover=False, target_stall_ms=math.inf, max_stall_ms=math.inf),
        load=WorkloadSpec(long_writers=0, idle=12),
    )
    async with host_cluster(progress=print, with_vip=True) as cluster:
        with start_pgbench(cluster, cluster.write_dsn, "--initialize", "--quiet", f"--scale={SCALE}") as process:
            if await asyncio.to_thread(process.wait) != 0:
                raise SystemExit("pgbench could not create its tables")
        try:
            result = await run_drill(drill, cluster, DrillOptions(), NullObserver())
        finally:
            if options.output:
                shutil.copytree(cluster.collect_logs(), options.output, dirs_exist_ok=True)
    print(*result.evidence, *result.problems, sep="\n")
    print(
        f"{result.failovers} failovers; {result.writes.acknowledged:,} verified writes, {result.writes.lost} lost; "
        f"{result.stale_reads} stale reads; {result.connections.dropped} connections dropped; "
        f"longest stall {result.rto_ms:.0f} ms"
    )
    return result.passed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=20, help="[20]")
    parser.add_argument("--loss-percent", type=int, default=2, help="[2]")
    parser.add_argument("--clients", type=int, default=48, help="TPC-B clients [48]")
    parser.add_argument("--output", type=Path, help="keep the hosts' logs in this directory")
    options = parser.parse_args()
    namespaces.enter_namespace([sys.executable, *sys.argv])
    if shutil.which("nft") is None:
        raise SystemExit("nft was not found: install the package nftables")
    sys.exit(not asyncio.run(measure(options)))


if __name__ == "__main__":
    main()
