"""Comparison of an overload scenario with protection off and on, on the same cluster."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, Final

from holdfast.api.requests import send_request
from holdfast.drill.errors import FaultInjectionError
from holdfast.drill.load.client_group import (
    REJECTION_CODES,
    ClientGroup,
    ClientStats,
    GeneratorReport,
    StatementResult,
)
from holdfast.drill.overload import ramp_check
from holdfast.drill.overload.cold_cache import clear_standby_caches
from holdfast.drill.overload.cpu_affinity import get_available_cpus, isolate_server_cpu, read_idle_time_s
from holdfast.drill.overload.dataset import PAYMENT_SQL, create_shop_tables
from holdfast.drill.overload.generator_process import spawn_generator
from holdfast.drill.overload.server_load import compute_peak_load, sample_server_load
from holdfast.drill.results.result import PeakServerLoad, RampResult
from holdfast.drill.scenario import DrillAction, DrillContext
from holdfast.model.errors import DcsUnavailableError
from holdfast.sandbox.layout import APP_DATABASE, APP_USER

COMPARISON_KEY: Final = "comparison"
"""Key of the `OverloadComparison` in `DrillContext.saved`."""
CRITICAL_APPLICATION: Final = "pay"
"""application_name of the critical clients."""
CRITICAL_CLIENTS = 32
BASELINE_LOAD_FRACTION = 0.3
"""Load of the critical clients as a fraction of the measured capacity."""

CAPACITY_S, BASELINE_S = 5.0, 10.0
"""Durations of the capacity measurement, and of the baseline measurement before each trial."""
LEAD_IN_S = 2.0
"""Time between the baseline measurement and the start of the overload."""
SETTLE_S, MEASURE_S = 10.0, 8.0
"""Time allowed for the protection to take effect, and the length of the measurement that follows."""
WARM_UP_S = 0.5
"""Time excluded from capacity and baseline measurements while caches fill."""

MIN_TPS_RATIO, MAX_P99_RATIO = 0.9, 3.0
"""Pass criteria for the critical clients with protection on, relative to the baseline."""
MAX_GENERATOR_CPU_FRACTION = 0.8
"""CPU usage above which the load generator, not the server, was the bottleneck."""
MAX_IDLE_FRACTION = 0.25
"""Idle time of the server's CPU above which the server was not the bottleneck of the capacity measurement."""

UNPROTECTED_POLICY: Final[Mapping[str, object]] = {
    "admission": False,
    "quarantine": "off",
    "breaker_failure_threshold": 0,
}


@dataclass(frozen=True, slots=True)
class OverloadScenario:
    """Load and faults that are added to the critical clients' load."""

    description: str
    client_groups: tuple[ClientGroup, ...]
    """A group named `CRITICAL_APPLICATION` consists of critical clients that log in during the overload."""
    protected_policy: Mapping[str, object]
    """Policy changes, in the format of `holdfast policy set`."""
    critical_statement: str = PAYMENT_SQL
    faults: tuple[DrillAction, ...] = ()
    """Faults injected at the start of the overload."""
    max_failovers: int = 0
    """Failovers allowed with protection on."""
    bypass_proxy: bool = False
    """If true, the client groups connect directly to the primary while protection is off."""
    unprotected_policy: Mapping[str, object] = field(default_factory=lambda: UNPROTECTED_POLICY)
    unit: str = "payments"
    """Name of the critical clients' unit of work in reports."""
    duration_s: float = SETTLE_S + MEASURE_S
    """Duration of the overload. The first `SETTLE_S` are excluded from the steady-state statistics."""
    is_peak: bool = False
    """If true, the load starts before the faults, standby caches are cold, and a third trial tests the ramp alone."""


@dataclass(frozen=True, slots=True)
class OverloadTrial:
    """Measurements of the critical clients in one trial. Times are Unix milliseconds."""

    steady_stats: ClientStats
    """Statistics from `SETTLE_S` after the start of the overload."""
    overall_stats: ClientStats
    """Statistics from the start of the overload."""
    failovers: int
    started_ms: float
    results: Sequence[StatementResult]
    baseline: ClientStats
    """Statistics immediately before the overload."""
    servers: PeakServerLoad | None = None
    others_tps: float | None = None
    """Throughput of the other client groups during the overload."""


@dataclass(frozen=True, slots=True)
class OverloadComparison:
    """Trials of a scenario with protection off and on."""

    scenario: OverloadScenario
    capacity_tps: float | None
    """None if the critical clients run closed-loop."""
    unprotected: OverloadTrial
    protected: OverloadTrial
    ramp: RampResult | None = None

    @property
    def baseline(self) -> ClientStats:
        """The baseline with the lower p99 latency, since the first trial may have affected the second."""
        return min(self.unprotected.baseline, self.protected.baseline, key=lambda stats: stats.p99_ms)

    def ratios(self, trial: OverloadTrial) -> tuple[float, float]:
        """Return the critical clients' throughput and p99 latency relative to the baseline."""
        return trial.steady_stats.tps / self.baseline.tps, trial.steady_stats.p99_ms / self.baseline.p99_ms

    def find_problems(self) -> list[str]:
        """Return the violated pass criteria. A scenario that does no harm without protection is also a failure."""
        ratio, p99_ratio = self.ratios(self.protected)
        problems = []
        if ratio < MIN_TPS_RATIO:
            problems.append(f"with protection on, critical clients kept {ratio:.0%} of their throughput (minimum 90%)")
        if p99_ratio > MAX_P99_RATIO:
            problems.append(f"with protection on, the p99 latency of critical clients was {p99_ratio:.1f} times normal")
        overall = self.protected.overall_stats
        if overall.refused:
            problems.append(f"with protection on, {overall.refused} statements of critical clients were rejected")
        if overall.failed and not self.scenario.max_failovers:
            problems.append(f"with protection on, {overall.failed} statements of critical clients failed")
        if overall.stale:
            problems.append(f"with protection on, {overall.stale} reads were stale")
        if self.protected.failovers > self.scenario.max_failovers:
            problems.append(f"with protection on, the cluster failed over {self.protected.failovers} times")
        if self.protected.servers is not None and self.protected.servers.is_full:
            problems.append(f"with protection on, {self.protected.servers}")
        problems += ramp_check.check_ramp(self.ramp) if self.ramp is not None else []
        ratio, p99_ratio = self.ratios(self.unprotected)
        off = self.unprotected.overall_stats
        if ratio >= MIN_TPS_RATIO and p99_ratio <= MAX_P99_RATIO and not off.refused and not off.stale:
            problems.append("the scenario caused no overload with protection off, so the run is inconclusive")
        return problems


@dataclass(frozen=True, slots=True)
class CompareProtection(DrillAction):
    """Action that measures capacity, then runs the scenario with protection off and on."""

    scenario: OverloadScenario

    @property
    def description(self) -> str:
        return self.scenario.description

    async def perform(self, context: DrillContext) -> None:
        comparison = await OverloadMeasurement(context, self.scenario).run()
        context.save(COMPARISON_KEY, comparison)
        context.saved.pop("fault_at_ms", None)  # measure from the start of the load, not from a later fault
        for problem in comparison.find_problems():
            context.record_problem(problem)


@dataclass(slots=True)
class OverloadMeasurement:
    """State of one run of `CompareProtection`."""

    context: DrillContext
    scenario: OverloadScenario
    _pinned: tuple[str, int] | None = None
    _capacity: float = 0.0

    async def run(self) -> OverloadComparison:
        """Run all trials. Raises `FaultInjectionError` if the measurement is invalid."""
        context = self.context
        await create_shop_tables(context.cluster.write_dsn, context.workload.schema)
        context.cleanups.append(self._reset_policy)
        async with self._keep_primary_pinned():
            await self._reset_policy()  # lets the proxies learn the baseline concurrency
            context.report_progress("measuring server capacity")
            self._capacity = await self._measure_capacity_tps()
            context.record_evidence(f"capacity: {self._capacity:.0f} payments per second")
            critical = self._resolve_group(replace(self._critical_group, capacity_multiple=BASELINE_LOAD_FRACTION))
            unprotected = await self._run_trial(critical, protected=False)
            protected = await self._run_trial(critical, protected=True)
            ramp = await self._measure_ramp(critical) if self.scenario.is_peak else None
        return OverloadComparison(self.scenario, self._capacity, unprotected, protected, ramp)

    @property
    def _critical_group(self) -> ClientGroup:
        return ClientGroup(CRITICAL_APPLICATION, self.scenario.critical_statement, CRITICAL_CLIENTS)

    def _resolve_group(self, group: ClientGroup) -> ClientGroup:
        rate_per_s = group.rate_per_s + group.capacity_multiple * self._capacity
        return replace(
            group, statement=group.statement.replace("{shop}", self.context.workload.schema), rate_per_s=rate_per_s
        )

    async def _measure_capacity_tps(self) -> float:
        """Measure closed-loop throughput. Raises `FaultInjectionError` if the server was not the bottleneck."""
        core = min(get_available_cpus())
        before_s, started_s = read_idle_time_s(core), time.monotonic()
        results = await self._run_group(self._resolve_group(self._critical_group), CAPACITY_S)
        idle_share = (read_idle_time_s(core) - before_s - (time.monotonic() - started_s - CAPACITY_S)) / CAPACITY_S
        if idle_share > MAX_IDLE_FRACTION:
            raise FaultInjectionError(
                f"the server's CPU was idle {idle_share:.0%} of the time, so the server is not the bottleneck"
            )
        ends_ms = results[-1].at_ms
        return ClientStats.from_results(results, ends_ms - 1000 * (CAPACITY_S - WARM_UP_S), ends_ms).tps

    async def _run_group(self, group: ClientGroup, duration_s: float) -> Sequence[StatementResult]:
        async with spawn_generator(self.context.cluster.write_dsn, [group], seed=1) as clients:
            clients.start(duration_s)
            report = await clients.read_report()
        return _validate_report(report)[group.name]

    async def _prepare(self) -> int:
        """Reset the policy, wait until the cluster is healthy, and return its epoch."""
        await self._reset_policy()
        if not await self.context.cluster.wait_until_healthy(60.0):
            raise FaultInjectionError("the cluster did not become healthy within 60 s after the overload")
        if self.scenario.is_peak:
            await clear_standby_caches(self.context)
        return (await self.context.read_cluster_state()).epoch

    async def _inject_faults(self) -> None:
        for fault in self.scenario.faults:
            await fault.perform(self.context)
            self.context.record_evidence(await fault.verify(self.context))

    async def _run_trial(self, critical: ClientGroup, *, protected: bool) -> OverloadTrial:
        context, scenario, epoch = self.context, self.scenario, await self._prepare()
        async with AsyncExitStack() as stack:
            dsn = context.cluster.write_dsn
            critical_generator = await stack.enter_async_context(spawn_generator(dsn, [critical], seed=2))
            groups = [self._resolve_group(group) for group in scenario.client_groups]
            others_dsn = await self._direct_primary_dsn() if scenario.bypass_proxy and not protected else dsn
            others = await stack.enter_async_context(spawn_generator(others_dsn, groups, seed=3, idle_priority=True))
            samples = await stack.enter_async_context(
                sample_server_load(context, [item.name for item in (critical, *groups)])
            )
            context.report_progress("measuring the baseline of the critical clients")
            critical_generator.start(BASELINE_S + LEAD_IN_S + scenario.duration_s)
            baseline_ms = time.time() * 1000
            await asyncio.sleep(BASELINE_S)
            await self._apply_policy(protected=protected)
            ahead_s = LEAD_IN_S if scenario.is_peak else 0.0
            await asyncio.sleep(LEAD_IN_S - ahead_s)
            others.start(ahead_s + scenario.duration_s)
            await asyncio.sleep(ahead_s)
            context.report_progress(f"{scenario.description}, with protection {'on' if protected else 'off'}")
            started_ms = time.time() * 1000
            await self._inject_faults()
            results = _validate_report(await critical_generator.read_report())[critical.name]
            other = dict(_validate_report(await others.read_report()))
        for group in groups:
            if group.login_storm and (connected := len(other[group.name])) < group.clients:
                raise FaultInjectionError(
                    f"the load generator opened only {connected} of {group.clients} connections in time"
                )
        measure_from_ms, ends_ms = started_ms + 1000 * SETTLE_S, started_ms + 1000 * scenario.duration_s
        stats, overall = (
            ClientStats.from_results(results, measure_from_ms, ends_ms),
            ClientStats.from_results(results, started_ms, ends_ms),
        )
        baseline = ClientStats.from_results(results, baseline_ms + 1000 * WARM_UP_S, baseline_ms + 1000 * BASELINE_S)
        if logins := other.pop(CRITICAL_APPLICATION, ()):
            overall = add_failed_logins(overall, logins)
            longest_ms = max(login.duration_ms for login in logins)
            context.record_evidence(
                f"logins of critical clients: {_format_outcomes(logins)}, within {longest_ms / 1000:.1f} s"
            )
        others_tps = round(ClientStats.from_results([*chain(*other.values())], started_ms, ends_ms).tps, 1)
        context.record_evidence(f"baseline: {_format_stats(baseline)}")
        context.record_evidence(
            f"protection {'on' if protected else 'off'}: {_format_stats(stats)}, {overall.refused} rejected, "
            f"{overall.failed} failed"
        )
        context.record_evidence(str(servers := compute_peak_load([s for s in samples if s.at_ms >= started_ms])))
        for name, group_results in other.items():
            context.record_evidence(f"{name}: {_format_outcomes(group_results)}")
        return OverloadTrial(
            stats, overall, await self._count_failovers(epoch), started_ms, results, baseline, servers, others_tps
        )

    async def _measure_ramp(self, critical: ClientGroup) -> RampResult:
        """Run a trial with closed-loop clients and no concurrency limit, since a low limit would hide the ramp."""
        context, epoch = self.context, await self._prepare()
        await send_request(
            context.namespace_cluster, "/policy", {"classes": {"critical": {"application_names": [critical.name]}}}
        )
        groups = [
            critical,
            *(self._resolve_group(replace(group, capacity_multiple=0)) for group in self.scenario.client_groups),
        ]
        async with (
            spawn_generator(context.cluster.write_dsn, groups, seed=4) as clients,
            sample_server_load(context, [group.name for group in groups], ramp_check.FAST_POLL_INTERVAL_S) as samples,
        ):
            context.report_progress("running at full load with no concurrency limit except the ramp")
            clients.start(ramp_check.PEAK_S + ramp_check.RECOVERY_TIMEOUT_S)
            await asyncio.sleep(ramp_check.PEAK_S)
            context.report_progress(f"{self.scenario.description}, then waiting a minute for throughput to recover")
            failure_ms = time.time() * 1000
            await self._inject_faults()
            results = _validate_report(await clients.read_report())
        leader = (await context.read_cluster_state()).committed.leader.node
        peak_tps, recovery_ms = ramp_check.measure_recovery(chain(*results.values()), failure_ms)
        for group in groups:
            context.record_evidence(f"{group.name}: {_format_outcomes(results[group.name])}")
        return RampResult(
            steps=ramp_check.build_ramp_steps(
                await context.cluster.events(), [sample for sample in samples if sample.node == leader], failure_ms
            ),
            peak_tps=peak_tps,
            recovery_ms=recovery_ms,
            critical_refused=sum(result.error in REJECTION_CODES for result in results[critical.name]),
            failovers=await self._count_failovers(epoch),
            servers=compute_peak_load(samples),
        )

    async def _direct_primary_dsn(self) -> str:
        cluster = self.context.namespace_cluster
        leader = (await self.context.read_cluster_state()).committed.leader.node
        port, address = cluster.file.ports.nodes[leader].postgres, cluster.file.address(leader)
        return cluster.dsn(port, APP_USER, "app", APP_DATABASE, address)

    async def _count_failovers(self, epoch: int) -> int:
        events = await self.context.cluster.events()
        return len({event.epoch for event in events if event.kind == "epoch.serving" and event.epoch > epoch})

    async def _apply_policy(self, *, protected: bool) -> None:
        if protected:
            changes = {**dict.fromkeys(UNPROTECTED_POLICY), **self.scenario.protected_policy}
        else:
            changes = {**build_policy_reset(self.scenario.protected_policy), **UNPROTECTED_POLICY}
        await send_request(self.context.namespace_cluster, "/policy", changes)

    async def _reset_policy(self) -> None:
        reset = {**build_policy_reset(self.scenario.protected_policy), **dict.fromkeys(UNPROTECTED_POLICY)}
        await send_request(self.context.namespace_cluster, "/policy", reset)

    async def _pin_primary(self) -> int:
        """Give the current primary's PostgreSQL a dedicated CPU and return its PID. Raises `FaultInjectionError`."""
        cluster = self.context.namespace_cluster
        leader = (await self.context.read_cluster_state()).committed.leader.node
        postmaster = cluster.postmaster(leader)
        if postmaster is None:
            raise FaultInjectionError(f"PostgreSQL is not running on the primary {leader}")
        if self._pinned != (leader, postmaster.pid):
            supervisors = [process.pid for name in cluster.hosts if (process := cluster.supervisor(name)) is not None]
            isolate_server_cpu(postmaster.pid, supervisors)
            self._pinned = leader, postmaster.pid
        return postmaster.pid

    @asynccontextmanager
    async def _keep_primary_pinned(self) -> AsyncIterator[None]:
        """Keep the current primary on a dedicated CPU across failovers."""

        async def keep() -> None:
            while True:
                with suppress(FaultInjectionError, DcsUnavailableError):  # a failover is in progress
                    await self._pin_primary()
                await asyncio.sleep(0.2)

        await self._pin_primary()
        task = asyncio.create_task(keep())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])


def add_failed_logins(stats: ClientStats, logins: Sequence[StatementResult]) -> ClientStats:
    """Count critical clients whose login failed or did not finish as rejected."""
    return replace(stats, refused=stats.refused + sum(bool(login.error) for login in logins))


def build_policy_reset(protection: Mapping[str, object]) -> dict[str, Any]:
    """Return the policy changes that undo `protection`."""
    classes = protection.get("classes")
    names = classes if isinstance(classes, Mapping) else {}
    return {**dict.fromkeys(protection), **({"classes": dict.fromkeys(names)} if names else {})}


def _validate_report(report: GeneratorReport) -> Mapping[str, Sequence[StatementResult]]:
    """Return the results. Raises `FaultInjectionError` if the generator was the bottleneck."""
    if report.cpu_fraction > MAX_GENERATOR_CPU_FRACTION:
        raise FaultInjectionError(f"the load generator used {report.cpu_fraction:.0%} of a CPU and was the bottleneck")
    return report.results


def _format_stats(stats: ClientStats) -> str:
    return f"{stats.tps:.0f} payments/s, median {stats.p50_ms:.1f} ms, 99th percentile {stats.p99_ms:.1f} ms"


def _format_outcomes(results: Sequence[StatementResult]) -> str:
    counts = Counter(result.error or "done" for result in results)
    by_frequency = sorted(counts.items(), key=lambda item: -item[1])
    return ", ".join(f"{count} {outcome}" for outcome, count in by_frequency) or "nothing"
