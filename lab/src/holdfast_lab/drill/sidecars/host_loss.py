"""The drill ``unnoticed-host-loss``: the same faults for clients of a sidecar, and of the virtual address."""

import asyncio
import itertools
import socket
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from holdfast.core.config.timeouts import Timeouts
from holdfast_lab.drill.cdc.scenario import wait_for_primary
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import SIDECAR_HOST, WRITE_PORT, HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.replay.checks import Attempt, summarize
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.sidecars.load import FAULTS, SidecarResult, measure_wait_ms, record_failure, run_writers
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions
from holdfast_lab.timeouts import DrillTimeouts

_DEFAULT_ROUNDS: Final = 5
_ROUND_TRIP_MS: Final = 1.0
_CLIENTS: Final = {f"{kind}/{n}": WRITE_PORT for kind in ("autocommit", "returning", "django") for n in range(3)}
_MARGIN_MS: Final = 300
_SILENT_MS: Final = 1000
"""Time after a fault at which no failover can have ended. An attempt that is then in progress was interrupted."""
_CLOSED_PORT: Final = 9


def _measure_round_trip_ms(address: str) -> float:
    """Return the median time in which a host refuses a connection."""
    samples = []
    for _ in range(50):
        with socket.socket() as sock:
            started_s = time.monotonic()
            sock.connect_ex((address, _CLOSED_PORT))
            samples.append(1000 * (time.monotonic() - started_s))
    return statistics.median(samples)


async def _move_primary_to_address(cluster: HostCluster) -> None:
    """Switch over to the holder of the virtual address, whose clients would otherwise fare like a sidecar's."""

    async def is_holder() -> bool:
        primary = await wait_for_primary(cluster)
        holder = await cluster.find_vip_holder()
        if holder not in (None, primary):
            await cluster.holdfast("switchover", "--to", str(holder))
        return holder == primary

    if not await wait_until(is_holder, DrillTimeouts().recovery_timeout_s):
        raise FaultInjectionError("could not make the holder of the virtual address the primary")


def _measure(
    attempts: Sequence[Attempt], faults: Sequence[tuple[str, float]], report: Callable[[str], None]
) -> Iterator[Measurement]:
    kinds = summarize(attempts, [(at_ms + _SILENT_MS, at_ms + _SILENT_MS) for _, at_ms in faults])
    for kind, stats in kinds.items():
        report(f"{kind}: {stats.acknowledged} acknowledged, {stats.interrupted} interrupted, errors: {stats.errors}")
    interrupted = sum(stats.interrupted for stats in kinds.values())
    yield Measurement("interrupted statements", "note", interrupted)
    failed = sum(stats.failed for stats in kinds.values())
    yield make_target("those with an error", 100 * failed / max(interrupted, 1), "%", at_most=1)
    limit_ms = Timeouts().unreachable_timeout_ms + _MARGIN_MS
    for fault in FAULTS:
        waits_ms = [measure_wait_ms(attempts, at_ms) for name, at_ms in faults if name == fault]
        report(f"{fault}: the slowest client waited {', '.join(map(str, waits_ms))} ms")
        yield make_target(f"slowest client ({fault})", max(waits_ms), "ms", at_most=limit_ms)


def _count_unknown(attempts: Sequence[Attempt]) -> Counter[str]:
    """Count the unknown outcomes. pgbench prints no SQLSTATE, so any failure of its COMMIT counts."""
    unknown = (a for a in attempts if a.error in ("08007", "disconnected", "aborted") and a.has_sent_commit)
    return Counter(f"{attempt.kind}: {attempt.error}" for attempt in unknown)


async def _run_layout(cluster: HostCluster, options: StandaloneOptions, result: SidecarResult, layout: str) -> None:
    is_sidecar = layout == "sidecar"
    faults = []
    dsn = cluster.sidecar_dsn if is_sidecar else cluster.write_dsns[0]
    async with run_writers(cluster, result, dsn, _CLIENTS, with_pgbench=True) as writers:
        for number, fault in itertools.product(range(options.rounds or _DEFAULT_ROUNDS), FAULTS):
            if not is_sidecar:
                await writers.wait_for_writes(await wait_for_primary(cluster))
                await _move_primary_to_address(cluster)
            options.report(f"{layout}, round {number + 1}: {fault}")
            faults.append((fault, await writers.lose_host(fault)))
    targets = list(_measure(writers.attempts, faults, options.report))
    unknown = _count_unknown(writers.attempts)
    targets.append(Measurement("unknown outcomes", "note", unknown.total()))
    if is_sidecar and unknown:
        result.problems.append(f"clients of the sidecar did not learn an outcome: {dict(unknown)}")
    if not is_sidecar:  # its figures are for comparison
        targets = [Measurement(target.name, "note", target.value, target.unit) for target in targets]
    result.targets += [target.with_prefix(layout) for target in targets]


async def run_host_loss(options: StandaloneOptions) -> SidecarResult:
    """Run the drill once, and save its logs. Raises `HoldfastError` if no cluster forms."""
    async with host_cluster(
        progress=options.report, with_sidecar=True, with_vip=True, round_trip_ms=_ROUND_TRIP_MS
    ) as cluster:
        with record_failure(cluster, options, UNNOTICED_HOST_LOSS.name) as result:
            address = cluster.hosts["n1"].address
            measured_ms = await asyncio.to_thread(cluster.hosts[SIDECAR_HOST].call, _measure_round_trip_ms, address)
            result.targets.append(make_target("round trip between hosts", measured_ms, "ms", at_least=_ROUND_TRIP_MS))
            for layout in ("sidecar", "virtual address"):
                await _run_layout(cluster, options, result, layout)
        return result


UNNOTICED_HOST_LOSS: Final = DrillDefinition(
    name="unnoticed-host-loss",
    title="The primary's host is lost, and the clients of a sidecar only wait",
    fault="Power loss, freeze and partition of the primary's host, five times each",
    proves="No write is lost or duplicated, and every client of a sidecar learns the outcome of each statement.",
    run=run_host_loss,
    scenarios=("A5",),
    needs_hosts=True,
)
