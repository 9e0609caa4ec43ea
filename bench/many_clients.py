"""Benchmark of proxy memory use and failover latency with 10,000 clients.

    python bench/many_clients.py [--clients 10000] [--workers 2] [--rounds 3] [--method failover] [--output FILE]

Creates a temporary cluster with TLS on all connections, and a compiled proxy. It uses transaction pooling, because
every client would otherwise need a backend. The clients connect, run one statement and stay idle; the memory of all of
the proxy's processes is measured before and after. Each round then kills the primary or starts a switchover, and every
client sends a statement while there is no primary. The statement returns the client's number, to detect misrouted
responses, and the server's clock, to show when it ran. Exits with status 1 if a client receives an error or another
client's response.
"""

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from poolers import Pooler, PoolerEnvironment, PoolerLauncher, copy_sources
from raw_clients import ClientResponse, ClientSwarm, raise_file_limit
from results import COMPILED, INTERPRETED
from rich.console import Console
from rich.table import Table

from holdfast.cluster.switchover import switch_over
from holdfast.core.model.cluster_state import ClusterState, EpochPhase
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import StoredStateError
from holdfast.dcs.interface import KeyPut
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER, LOOPBACK, PROXY_NAME
from holdfast_lab.sandbox.startup import temporary_cluster

FAILOVER = "failover"
SWITCHOVER = "switchover"
WARM_CLIENTS = 50
"""Clients that connect before the first memory sample, so that one-time allocations are not counted."""
TIMEOUT_S = 60.0
HEALTHY_TIMEOUT_S = 120.0
IDLE_S = 3.0
CONCURRENT_LOGINS = 50


@dataclass(frozen=True, slots=True)
class IdleCost:
    """Resources of all of the proxy's processes while the clients are idle."""

    total_bytes: int
    per_client_bytes: int
    cpu_percent: float


def connect_clients(pooler: Pooler, clients: ClientSwarm, count: int) -> IdleCost:
    """Connect ``count`` clients, each of which runs a statement. Raises SystemExit if one fails."""
    sizes_bytes = []
    for added in (WARM_CLIENTS, count - WARM_CLIENTS):
        clients.add_clients(added, CONCURRENT_LOGINS)
        for response in clients.query_all(build_statement, TIMEOUT_S):
            if response.error:
                raise SystemExit(f"the statement of client {response.client} failed: {response.error}")
        sizes_bytes.append(pooler.total_memory_bytes())
    per_client_bytes = (sizes_bytes[1] - sizes_bytes[0]) // (count - WARM_CLIENTS)
    cpu_s = pooler.cpu_s()
    time.sleep(IDLE_S)
    return IdleCost(sizes_bytes[1], per_client_bytes, round(100 * (pooler.cpu_s() - cpu_s) / IDLE_S, 1))


@dataclass(frozen=True, slots=True)
class FailoverRound:
    """Measurements of one failover or switchover. Unless noted, times count from when the new primary was serving."""

    method: str
    clients: int
    errors: int
    misrouted: int
    """Number of responses that belonged to another client."""
    stalled_ms: float
    """Time from the kill or the switchover request until the new primary was serving."""
    reached_ms: float
    """Time until the first held statement ran on the new primary, by the server's clock."""
    first_ms: float
    """Time until the first response."""
    last_ms: float
    """Time until the last response."""


async def wait_until_serving(cluster: LocalCluster, epoch: int, watching: asyncio.Event) -> float:
    """Wait until the cluster state shows a serving primary after ``epoch``, and return the Unix time."""
    keys = DcsKeys(cluster.file.cluster)
    watching.set()
    async for change in cluster.dcs().watch(keys.prefix):
        at_s = time.time()
        if isinstance(change, KeyPut) and change.entry.key == keys.cluster_state:
            cluster_state = ClusterState.from_json(change.entry.value)
            if cluster_state.phase is EpochPhase.SERVING and cluster_state.epoch > epoch:
                return at_s
    raise StoredStateError("the DCS watch ended unexpectedly")


def build_statement(number: int) -> str:
    return f"SELECT {number}, extract(epoch FROM clock_timestamp())"


async def wait_until_pool_empty(cluster: LocalCluster, pooler: Pooler) -> None:
    """Wait until the proxy has dropped its dead connections; a statement sent on one could not be held."""
    while True:
        async with cluster.http().get(f"{cluster.file.url(LOOPBACK, pooler.api_port)}/v1/status") as response:
            pools = (await response.json())["pools"]["write"]
        if not any(pool["idle"] for pool in pools):
            return


async def fail_over(
    cluster: LocalCluster, pooler: Pooler, clients: ClientSwarm, method: str
) -> tuple[FailoverRound, list[str]]:
    """Run one round, and return its measurements and the clients' errors."""
    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None or cluster_state.leader is None:
        raise SystemExit("the cluster has no primary")
    watching = asyncio.Event()
    watch = asyncio.create_task(wait_until_serving(cluster, cluster_state.epoch, watching))
    await watching.wait()
    if method == FAILOVER:
        began_s = await cluster.kill_postgres(cluster_state.leader.node) / 1000
        await wait_until_pool_empty(cluster, pooler)
    else:
        began_s = time.time()
        switching = asyncio.create_task(switch_over(cluster, None))
        await asyncio.sleep(0)
        await wait_for_switchover_start(cluster)
    responses = await asyncio.to_thread(clients.query_all, build_statement, TIMEOUT_S)
    served_s = await asyncio.wait_for(watch, TIMEOUT_S)
    if method == SWITCHOVER:
        await switching
    return evaluate_round(method, responses, began_s, served_s), [
        response.error for response in responses if response.error
    ]


async def wait_for_switchover_start(cluster: LocalCluster) -> None:
    while (cluster_state := await cluster.read_cluster_state()) is None or cluster_state.switchover_target is None:
        if cluster_state is not None and cluster_state.phase is not EpochPhase.SERVING:
            return
        await asyncio.sleep(0.001)


def evaluate_round(method: str, responses: list[ClientResponse], began_s: float, served_s: float) -> FailoverRound:
    successful = [response for response in responses if response.error is None]
    misrouted = sum(response.row[0] != str(response.client) for response in successful)
    ran_s = [float(response.row[1] or 0) for response in successful if float(response.row[1] or 0) >= served_s - 0.1]
    ended_s = [response.at_s for response in successful]

    def after_ms(at_s: float) -> float:
        return round((at_s - served_s) * 1000, 1)

    return FailoverRound(
        method,
        len(responses),
        errors=len(responses) - len(successful),
        misrouted=misrouted,
        stalled_ms=-after_ms(began_s),
        reached_ms=after_ms(min(ran_s, default=served_s)),
        first_ms=after_ms(min(ended_s, default=served_s)),
        last_ms=after_ms(max(ended_s, default=served_s)),
    )


def print_results(idle: IdleCost, rounds: list[FailoverRound], errors: list[str], console: Console) -> None:
    console.print(f"proxy memory: {idle.total_bytes / 1e6:.0f} MB, {idle.per_client_bytes / 1000:.1f} kB per client")
    console.print(f"proxy CPU with idle clients: {idle.cpu_percent} % of a core")
    table = Table(caption="milliseconds; the last three count from when the new primary was serving")
    for heading in ("round", "clients", "errors", "misrouted", "no primary", "first executed", "first response"):
        table.add_column(heading, justify="right")
    table.add_column("last response", justify="right")
    for result in rounds:
        figures = (result.stalled_ms, result.reached_ms, result.first_ms, result.last_ms)
        table.add_row(
            result.method,
            *map(str, (result.clients, result.errors, result.misrouted)),
            *(f"{ms:,.0f}" for ms in figures),
        )
    if rounds:
        reached = statistics.median(result.reached_ms for result in rounds)
        table.add_row("median", "", "", "", "", f"{reached:,.1f}", "", "")
    console.print(table)
    for error in dict.fromkeys(errors):
        console.print(f"{errors.count(error)} × {error}", markup=False)


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, default=10_000, help="[10000]")
    parser.add_argument("--rounds", type=int, default=3, help="0 measures only memory [3]")
    parser.add_argument("--method", choices=(FAILOVER, SWITCHOVER, "both"), default=FAILOVER, help="both: alternate")
    parser.add_argument("--pool-size", type=int, default=20, help="server connections per pool [20]")
    parser.add_argument("--workers", type=int, default=2, help="proxy.workers [2]")
    parser.add_argument("--tls", choices=("off", "on"), default="on", help="[on]")
    parser.add_argument("--uncompiled", action="store_true", help="run the proxy as plain Python")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    options = parser.parse_args()
    if options.clients <= WARM_CLIENTS:
        parser.error(f"--clients must be more than {WARM_CLIENTS}")
    return options


async def measure(
    options: argparse.Namespace, scratch: Path, console: Console
) -> tuple[IdleCost, list[FailoverRound], list[str]]:
    """Return the cost of the idle clients, the rounds and the clients' errors."""
    name = INTERPRETED if options.uncompiled else COMPILED
    sources = copy_sources(name, scratch)
    if sources is None:
        raise SystemExit("the proxy could not be compiled")
    tls = options.tls == "on"
    async with temporary_cluster(nodes=3, tls=tls, progress=lambda step: console.print(f"  {step}")) as cluster:
        pooler_env = PoolerEnvironment(cluster, 0, scratch, options.pool_size, options.pool_size, options.clients)
        launcher = PoolerLauncher(pooler_env, {}, {name: sources})
        pooler = await asyncio.to_thread(launcher.start, name, "transaction", workers=options.workers)
        ca_file = str(cluster.layout.tls_settings(PROXY_NAME).ca_file) if tls else None
        clients = ClientSwarm(LOOPBACK, pooler.port, APP_USER, cluster.layout.read_secret("app"), APP_DATABASE, ca_file)
        errors: list[str] = []
        rounds: list[FailoverRound] = []
        try:
            idle = await asyncio.to_thread(connect_clients, pooler, clients, options.clients)
            console.print(f"  {len(clients)} clients connected: {idle}", soft_wrap=True)
            for number in range(options.rounds):
                if not await cluster.wait_until_healthy(HEALTHY_TIMEOUT_S):
                    raise SystemExit(f"the cluster was not healthy within {HEALTHY_TIMEOUT_S:.0f} s")
                method = (FAILOVER, SWITCHOVER)[number % 2] if options.method == "both" else options.method
                result, round_errors = await fail_over(cluster, pooler, clients, method)
                console.print(f"  round {number + 1}: {result}", soft_wrap=True)
                rounds.append(result)
                errors += round_errors
        finally:
            clients.close()
            await asyncio.to_thread(launcher.stop)
    return idle, rounds, errors


async def main() -> None:
    options = parse_args()
    raise_file_limit(options.clients)
    console = Console(stderr=True)
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as scratch:
        idle, rounds, errors = await measure(options, Path(scratch), console)
    print_results(idle, rounds, errors, Console())
    if options.output:
        results = {
            "idle": asdict(idle),
            "rounds": [asdict(result) for result in rounds],
            "errors": errors,
        }
        options.output.write_text(json.dumps(results, indent=2) + "\n")
    sys.exit(1 if errors or any(result.misrouted for result in rounds) else 0)


if __name__ == "__main__":
    asyncio.run(main())
