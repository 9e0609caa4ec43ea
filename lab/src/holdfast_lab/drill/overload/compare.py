"""Comparison of an overload scenario with protection off and on, on the same cluster."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import chain, pairwise
from typing import Final, cast

from holdfast.agent.observation_builder import find_leader_or_candidate
from holdfast.api.requests import send_request
from holdfast.cluster.status import read_status
from holdfast.core.model.errors import DcsUnavailableError
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.faults.machines import wait_for_recovery, wait_for_writes
from holdfast_lab.drill.load.client_group import (
    REJECTION_CODES,
    ClientGroup,
    ClientStats,
    StatementResult,
)
from holdfast_lab.drill.overload import ramp_check
from holdfast_lab.drill.overload.cpu_affinity import get_available_cpus, isolate_server_cpu, read_idle_time_s
from holdfast_lab.drill.overload.dataset import PAYMENT_SQL, SALE_SQL, create_shop_tables
from holdfast_lab.drill.overload.generator_process import GeneratorProcess, spawn_generator
from holdfast_lab.drill.overload.preparation import clear_standby_caches, recycle_wal
from holdfast_lab.drill.overload.server_load import compute_peak_load, sample_server_load, terminate_leftovers
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.results.result import PeakServerLoad, RampResult
from holdfast_lab.drill.scenario import DrillAction, DrillContext

COMPARISON_KEY: Final = "comparison"
"""Key of the `OverloadComparison` in `DrillContext.saved`."""
CRITICAL_APPLICATION: Final = "pay"
"""application_name of the critical clients."""

CAPACITY_S = 4.0
CAPACITY_ATTEMPTS = 8
"""The disk can still be busy with the preparation, and a measurement counts only if the server's CPU limited it."""
BASELINE_S = 10.0
"""Durations of the capacity measurement, and of the baseline measurement before the first trial."""
LEAD_IN_S = 2.0
"""Time for which the critical clients run before the overload of each later trial."""
SETTLE_S = 10.0
MEASURE_S = 8.0
"""Time allowed for the protection to take effect, and the length of the measurement that follows."""
CONTROL_S = 4.0
"""Length of the measurement without protection, and the time that a constant overload needs to build up before it."""
WARM_UP_S = 0.5
"""Time excluded from the baseline measurement while caches fill."""

TARGET_TPS_RATIO = 0.9
TARGET_P99_RATIO = 3.0
"""Targets for the critical clients with protection on, relative to the baseline."""
UNANNOUNCED_TARGET_P99_RATIO = 5.0
"""Target for clients that the policy does not name."""
MIN_TPS_RATIO = 0.5
"""Throughput below which the protection has failed, however the control did."""
MAX_IDLE_FRACTION = 0.25
"""Idle time of the server's CPU above which the server was not the bottleneck of the capacity measurement."""

CRITICAL_CLASS_POLICY: Final[Mapping[str, object]] = {
    "classes": {"critical": {"application_names": [CRITICAL_APPLICATION]}}
}
"""The policy of all overload drills that have a critical class."""
UNPROTECTED_POLICY: Final[Mapping[str, object]] = {
    "admission": False,
    "quarantine": "off",
    "breaker_failure_threshold": 0,
}
PAYMENTS: Final = ClientGroup(CRITICAL_APPLICATION, PAYMENT_SQL, clients=32, capacity_multiple=0.3)


@dataclass(frozen=True, slots=True)
class OverloadScenario:
    """Load and faults that are added to the critical clients' load."""

    description: str
    client_groups: tuple[ClientGroup, ...]
    """A group named `CRITICAL_APPLICATION` consists of critical clients that log in during the overload."""
    name: str = ""
    """Name that selects one of several scenarios of a drill."""
    critical: ClientGroup = PAYMENTS
    """The clients whose throughput and latency are measured."""
    prepare: tuple[DrillAction, ...] = ()
    """Actions before each trial."""
    faults: tuple[DrillAction, ...] = ()
    """Faults injected at the start of the overload."""
    head_start_s: float = 0.0
    """Time for which the client groups run before the faults."""
    max_failovers: int = 0
    """Failovers allowed with protection on."""
    bypass_proxy: bool = False
    """If true, the client groups connect directly to the primary while protection is off."""
    unprotected_policy: Mapping[str, object] = field(default_factory=lambda: UNPROTECTED_POLICY)
    unit: str = "payments"
    """Name of the critical clients' unit of work in reports."""
    is_transient: bool = False
    """If true, the overload may subside by itself, so the control is not measured before `SETTLE_S` either."""
    is_peak: bool = False
    """If true, standby caches are cold, and a third trial tests the ramp."""
    on_read_port: bool = False
    """If true, all clients use the read-only port, and the standbys get the dedicated CPU."""

    @property
    def is_unannounced(self) -> bool:
        """True if the policy does not name the measured clients."""
        return self.critical.name != CRITICAL_APPLICATION

    @property
    def protected_policy(self) -> Mapping[str, object]:
        """Policy changes, in the format of `holdfast config policy set`."""
        return {} if self.is_unannounced else CRITICAL_CLASS_POLICY

    def get_window_s(self, *, protected: bool) -> tuple[float, float]:
        """Return the start and the end of a trial's measurement, relative to the start of the overload."""
        from_s = SETTLE_S if protected or self.is_transient else CONTROL_S
        return from_s, from_s + (MEASURE_S if protected else CONTROL_S)


@dataclass(frozen=True, slots=True)
class OverloadTrial:
    """Measurements of the critical clients in one trial. Times are Unix milliseconds."""

    steady_stats: ClientStats
    """Statistics in the window of the measurement."""
    overall_stats: ClientStats
    """Statistics from the start of the overload."""
    failovers: int
    started_ms: float
    results: Sequence[StatementResult]
    baseline: ClientStats
    """Statistics before the first overload of the drill."""
    servers: PeakServerLoad | None = None
    others_tps: float | None = None
    """Throughput of the other client groups in the window of the measurement."""

    @property
    def ratios(self) -> tuple[float, float]:
        """The critical clients' throughput and p99 latency relative to the baseline."""
        return self.steady_stats.tps / self.baseline.tps, self.steady_stats.p99_ms / self.baseline.p99_ms


def measure_targets(
    scenario: OverloadScenario, trial: OverloadTrial, control: OverloadTrial | None = None
) -> tuple[Measurement, Measurement]:
    """Return the throughput and the p99 latency of a trial with protection on, relative to the baseline."""
    ratio, p99_ratio = trial.ratios
    p99_target = UNANNOUNCED_TARGET_P99_RATIO if scenario.is_unannounced else TARGET_P99_RATIO
    throughput = make_target("critical throughput", 100 * ratio, "%", at_least=100 * TARGET_TPS_RATIO)
    latency = make_target("critical p99 latency", p99_ratio, "× normal", at_most=p99_target)
    if control is None:
        return throughput, latency
    return replace(throughput, control=100 * control.ratios[0]), replace(latency, control=control.ratios[1])


def check_protected_trial(scenario: OverloadScenario, trial: OverloadTrial) -> list[str]:
    """Return the pass criteria that a trial with protection on violates."""
    ratio, _ = trial.ratios
    overall = trial.overall_stats
    problems = []
    if ratio < MIN_TPS_RATIO:
        problems.append(f"critical clients kept {ratio:.0%} of their throughput (minimum {MIN_TPS_RATIO:.0%})")
    if scenario.is_unannounced and not trial.others_tps:
        problems.append("the offender completed no statement")
    if overall.refused:
        problems.append(f"{overall.refused} statements of critical clients were rejected")
    # The first deadlocks are the only evidence against a statement, and the server chooses their victims.
    early_deadlocks = sum(r.error == "40P01" and r.at_ms < trial.started_ms + 1000 * SETTLE_S for r in trial.results)
    if overall.failed > early_deadlocks and not scenario.max_failovers:
        problems.append(f"{overall.failed - early_deadlocks} statements of critical clients failed")
    if overall.stale:
        problems.append(f"{overall.stale} reads were stale")
    if trial.failovers > scenario.max_failovers:
        problems.append(f"the cluster failed over {trial.failovers} times")
    if trial.servers is not None and trial.servers.is_full:
        problems.append(str(trial.servers))
    return [f"with protection on, {problem}" for problem in problems]


@dataclass(frozen=True, slots=True)
class OverloadComparison:
    """Trials of a scenario with protection off and on."""

    scenario: OverloadScenario
    capacity_tps: float | None
    """None if the load does not depend on it."""
    unprotected: OverloadTrial
    protected: OverloadTrial
    ramp: RampResult | None = None

    def find_problems(self) -> list[str]:
        """Return the violated pass criteria. The protection must also do measurably better than the control."""
        problems = check_protected_trial(self.scenario, self.protected)
        problems += ramp_check.check_ramp(self.ramp) if self.ramp is not None else []
        return problems + self._compare_with_control()

    def _compare_with_control(self) -> list[str]:
        off = self.unprotected.overall_stats
        has_cascaded = 0 < self.scenario.max_failovers < self.unprotected.failovers
        if off.refused or off.stale or has_cascaded:  # the protected trial may have none of these
            return []
        throughput, latency = measure_targets(self.scenario, self.protected, self.unprotected)
        compared = [throughput] if self.scenario.is_unannounced else [throughput, latency]
        if any(target.is_better_than(target.control) for target in compared):
            return []
        if all(replace(target, value=target.control).met for target in compared):
            return ["the scenario caused no overload with protection off, so the run is inconclusive"]
        return ["critical clients did not do measurably better with protection on than with it off"]

    def list_targets(self) -> list[Measurement]:
        targets = list(measure_targets(self.scenario, self.protected, self.unprotected))
        if self.ramp is not None:
            target_ms = 1000 * ramp_check.TARGET_RECOVERY_S
            targets.append(make_target("recovery of throughput", self.ramp.recovery_ms, "ms", at_most=target_ms))
        return targets


@dataclass(frozen=True, slots=True)
class CompareProtection(DrillAction):
    """Action that runs scenarios with protection on, and then off as a control.

    The protected trials come first, so that the proxies have not seen the overload before.
    """

    causes = ("dead", "memory_low", "large_backend")  # some scenarios kill the primary

    scenarios: tuple[OverloadScenario, ...]
    has_control: bool = True

    @property
    def description(self) -> str:
        return "; then ".join(scenario.description for scenario in self.scenarios)

    async def perform(self, context: DrillContext) -> None:
        await create_shop_tables(context.cluster.write_dsn, context.workload.schema)
        if self.scenarios[0].max_failovers:
            await recycle_wal(context)
        measurement = OverloadMeasurement(context)
        comparisons = []
        context.cleanups.append(lambda: apply_policy(context, {}))
        async with measurement.keep_servers_pinned():
            await measurement.measure_capacity(self.scenarios[0])
            trials = [await measurement.run_trial(scenario, protected=True) for scenario in self.scenarios]
            for scenario, protected in zip(self.scenarios, trials, strict=True):
                problems = check_protected_trial(scenario, protected)
                targets = list(measure_targets(scenario, protected))
                if self.has_control:
                    ramp = await measurement.measure_ramp(scenario) if scenario.is_peak else None
                    control = await measurement.run_trial(scenario, protected=False)
                    comparisons.append(OverloadComparison(scenario, measurement.capacity_tps, control, protected, ramp))
                    problems = comparisons[-1].find_problems()
                    targets = comparisons[-1].list_targets()
                for target in targets:
                    context.record_target(target.with_prefix(scenario.name))
                for problem in problems:
                    context.record_problem(f"{scenario.name}: {problem}" if scenario.name else problem)
        context.save(COMPARISON_KEY, max(comparisons, key=_rank_by_harm, default=None))
        context.saved.pop("fault_at_ms", None)  # measure from the start of the load, not from a later fault


def _rank_by_harm(comparison: OverloadComparison) -> tuple[bool, float]:
    return bool(comparison.find_problems()), comparison.protected.ratios[1]


@dataclass(slots=True)
class OverloadMeasurement:
    """State of one run of `CompareProtection`."""

    context: DrillContext
    capacity_tps: float | None = None
    _baselines: dict[ClientGroup, ClientStats] = field(default_factory=dict)
    _pinned: Sequence[int] = ()
    _pins_standbys: bool = False
    _is_peak: bool = False

    def _resolve_group(self, group: ClientGroup) -> ClientGroup:
        rate_per_s = group.rate_per_s + group.capacity_multiple * (self.capacity_tps or 0.0)
        schema = self.context.workload.schema
        return replace(
            group,
            statement=group.statement.replace("{shop}", schema),
            first_statement=group.first_statement.replace("{shop}", schema),
            rate_per_s=rate_per_s,
        )

    def _report(self, message: str) -> None:
        self.context.report_progress(message)
        self.context.record_evidence(message)

    async def measure_capacity(self, scenario: OverloadScenario) -> None:
        """Measure closed-loop throughput if the load depends on it.

        Raises `FaultInjectionError` if the server was not the bottleneck.
        """
        if not scenario.critical.capacity_multiple:
            return
        await apply_policy(self.context, scenario.protected_policy)
        core = min(get_available_cpus())
        group = self._resolve_group(scenario.critical)
        async with spawn_generator(self.context.cluster.write_dsn, [group], seed=1) as clients:
            clients.start()
            await asyncio.sleep(LEAD_IN_S)  # logins and first executions would understate the capacity
            for _ in range(CAPACITY_ATTEMPTS):
                idle_s = read_idle_time_s(core)
                from_ms = _now_ms()
                await asyncio.sleep(CAPACITY_S)
                idle_s = read_idle_time_s(core) - idle_s
                to_ms = _now_ms()
                idle_share = 1000 * idle_s / (to_ms - from_ms)
                if idle_share <= MAX_IDLE_FRACTION or scenario.critical.statement == SALE_SQL:  # waits for row locks
                    break
                self._report(f"the server's CPU was idle {idle_share:.0%} of the time")
            else:
                raise FaultInjectionError(
                    f"the server's CPU was idle {idle_share:.0%} of the time, so the server is not the bottleneck"
                )
            results = (await clients.read_results())[group.name]
        self.capacity_tps = ClientStats.from_results(results, from_ms, to_ms).tps
        self._report(f"capacity: {self.capacity_tps:.0f} {scenario.unit} per second")

    async def _prepare(self, scenario: OverloadScenario, policy: Mapping[str, object]) -> int:
        """Wait until the cluster is healthy, apply the policy, and return the cluster's epoch."""
        await wait_for_recovery(self.context)
        if scenario.is_peak:
            await clear_standby_caches(self.context)
        await self._perform(scenario.prepare)
        await apply_policy(self.context, policy)
        return (await self.context.read_cluster_state()).epoch

    async def _perform(self, actions: Sequence[DrillAction]) -> None:
        for action in actions:
            await action.perform(self.context)
            self.context.record_evidence(await action.verify(self.context))

    async def run_trial(self, scenario: OverloadScenario, *, protected: bool) -> OverloadTrial:
        """Run one trial; the first also measures the baseline. Raises `FaultInjectionError` if it is invalid."""
        context = self.context
        dsn = context.cluster.read_dsn if scenario.on_read_port else context.cluster.write_dsn
        self._pins_standbys = scenario.on_read_port
        self._is_peak = scenario.is_peak
        epoch = await self._prepare(scenario, scenario.protected_policy if protected else scenario.unprotected_policy)
        critical, *groups = map(self._resolve_group, (scenario.critical, *scenario.client_groups))
        names = [group.name for group in (critical, *groups)]
        from_s, to_s = scenario.get_window_s(protected=protected)
        others_dsn = await self._direct_primary_dsn() if scenario.bypass_proxy and not protected else dsn
        async with (
            spawn_generator(dsn, [critical], seed=2) as clients,
            spawn_generator(others_dsn, groups, seed=3, idle_priority=True) as others,
            sample_server_load(context, names) as samples,
        ):
            await self._start_critical_clients(scenario, clients)
            others.start()
            await asyncio.sleep(scenario.head_start_s)
            context.report_progress(f"{scenario.description}, with protection {'on' if protected else 'off'}")
            started_ms = _now_ms()
            await self._perform(scenario.faults)
            # On a saturated CPU, finding the processes to kill can take two seconds.
            fault_ms = max(started_ms, cast(float, context.saved.get("fault_at_ms", 0.0)))
            await asyncio.sleep(to_s - (_now_ms() - fault_ms) / 1000)
            results = (await clients.read_results())[critical.name]
            ends_ms = _now_ms()
            other = dict(await others.read_results())
            if protected:
                await self._report_throttling()
        await terminate_leftovers(context, names)
        if scenario.max_failovers:
            await wait_for_writes(context)  # a crash at the end of the trial counts too
        _check_delivery(groups, other)
        if cancelled := sum(result.error == "57014" for result in chain(*other.values())):
            context.record_problem(f"{cancelled} statements were cancelled, although no client asked for it")
        from_ms = fault_ms + 1000 * from_s
        overall = ClientStats.from_results(results, started_ms, ends_ms)
        if logins := other.pop(CRITICAL_APPLICATION, ()):
            overall = add_failed_logins(overall, logins)
            longest_s = max(login.duration_ms for login in logins) / 1000
            self._report(f"logins of critical clients: {_format_outcomes(logins)}, within {longest_s:.1f} s")
        trial = OverloadTrial(
            ClientStats.from_results(results, from_ms, ends_ms),
            overall,
            await self._count_failovers(epoch),
            started_ms,
            results,
            self._baselines[scenario.critical],
            compute_peak_load([sample for sample in samples if sample.at_ms >= started_ms]),
            round(ClientStats.from_results([*chain(*other.values())], from_ms, ends_ms).tps, 1),
        )
        self._report(_format_trial(scenario, trial, protected=protected))
        self._report(f"other clients: {trial.others_tps}/s; in all, {_format_outcomes([*chain(*other.values())])}")
        self._report(str(trial.servers))
        self._report(f"median/p99 latency in ms, by second: {_format_latencies(results, fault_ms, to_s)}")
        return trial

    async def _report_throttling(self) -> None:
        restrictions = (await read_status(self.context.host_cluster)).proxy_restrictions
        for line in [f.message for f in restrictions if f.code == "expensive_query"] or ["nothing is throttled"]:
            self._report(f"status: {line}")

    async def _start_critical_clients(self, scenario: OverloadScenario, clients: GeneratorProcess) -> None:
        """Run the critical clients alone, long enough for a baseline if there is none yet."""
        clients.start()
        from_ms = _now_ms() + 1000 * WARM_UP_S
        await asyncio.sleep(LEAD_IN_S if scenario.critical in self._baselines else BASELINE_S)
        if scenario.critical not in self._baselines:
            to_ms = _now_ms()
            results = (await clients.read_results())[scenario.critical.name]
            baseline = compute_baseline(results, from_ms, to_ms)
            self._baselines[scenario.critical] = baseline
            self._report(f"baseline: {_format_stats(baseline, scenario.unit)}")
            rate_per_s = self._resolve_group(scenario.critical).rate_per_s
            if baseline.tps < TARGET_TPS_RATIO * rate_per_s:
                raise FaultInjectionError(
                    f"this machine is too busy for {rate_per_s:.0f} {scenario.unit} per second without an overload"
                )

    async def measure_ramp(self, scenario: OverloadScenario) -> RampResult:
        """Run a trial with closed-loop clients, which keep the new primary at the ramp's limit."""
        context = self.context
        epoch = await self._prepare(scenario, scenario.protected_policy)
        groups = [
            self._resolve_group(scenario.critical),
            *(self._resolve_group(replace(group, capacity_multiple=0)) for group in scenario.client_groups),
        ]
        names = [group.name for group in groups]
        async with (
            spawn_generator(context.cluster.write_dsn, groups, seed=4) as clients,
            sample_server_load(context, names, ramp_check.FAST_POLL_INTERVAL_S) as samples,
        ):
            context.report_progress("running at full load to test the ramp")
            clients.start()
            await asyncio.sleep(ramp_check.PEAK_S)
            context.report_progress(f"{scenario.description}, then waiting for throughput to recover")
            failure_ms = _now_ms()
            await self._perform(scenario.faults)
            while True:
                await asyncio.sleep(ramp_check.STEADY_S)
                results = await clients.read_results()
                events = await context.cluster.events()
                peak_tps, recovery_ms = ramp_check.measure_recovery(chain(*results.values()), failure_ms)
                has_ended = any(event.kind == "ramp.ended" and event.at_ms > failure_ms for event in events)
                if (recovery_ms and has_ended) or _now_ms() > failure_ms + 1000 * ramp_check.RECOVERY_TIMEOUT_S:
                    break
        await terminate_leftovers(context, names)
        leader = (await context.read_cluster_state()).committed.leader.node
        for name in names:
            context.record_evidence(f"{name}: {_format_outcomes(results[name])}")
        return RampResult(
            steps=ramp_check.build_ramp_steps(events, [s for s in samples if s.node == leader], failure_ms),
            peak_tps=peak_tps,
            recovery_ms=recovery_ms,
            critical_refused=sum(result.error in REJECTION_CODES for result in results[scenario.critical.name]),
            failovers=await self._count_failovers(epoch),
            servers=compute_peak_load(samples),
        )

    async def _direct_primary_dsn(self) -> str:
        cluster = self.context.host_cluster
        leader = (await self.context.read_cluster_state()).committed.leader.node
        return await cluster.reader_dsn(leader)

    async def _count_failovers(self, epoch: int) -> int:
        events = await self.context.cluster.events()
        return len({event.epoch for event in events if event.kind == "epoch.serving" and event.epoch > epoch})

    async def _pin_servers(self) -> None:
        """Give the PostgreSQL of the primary, or of the standbys, a dedicated CPU. Raises `FaultInjectionError`."""
        cluster = self.context.host_cluster
        state = await self.context.read_cluster_state()
        leader = state.committed.leader.node
        if self._is_peak and (candidate := find_leader_or_candidate(state)) is not None:
            leader = candidate.node  # it would be promoted on the saturated CPU while its own is idle
        pids = []
        for node in [node for node in cluster.nodes if node != leader] if self._pins_standbys else [leader]:
            if (postmaster := cluster.postmaster(node)) is None:
                raise FaultInjectionError(f"PostgreSQL is not running on {node}")
            pids.append(postmaster.pid)
        if self._pinned != pids:
            managers = [process.pid for host in cluster.hosts.values() if (process := host.init_process) is not None]
            isolate_server_cpu(pids, managers)
            self._pinned = pids

    @asynccontextmanager
    async def keep_servers_pinned(self) -> AsyncIterator[None]:
        """Keep the loaded servers on a dedicated CPU across failovers."""

        async def keep() -> None:
            while True:
                with suppress(FaultInjectionError, DcsUnavailableError):  # a failover is in progress
                    await self._pin_servers()
                await asyncio.sleep(0.2)

        await self._pin_servers()
        task = asyncio.create_task(keep())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])


def compute_baseline(results: Sequence[StatementResult], from_ms: float, to_ms: float) -> ClientStats:
    """Return the statistics of a window, with the p99 latency of its better half.

    A single stall, such as a flush of the newly loaded tables, would otherwise make the latency criterion meaningless.
    """
    halves = pairwise((from_ms, (from_ms + to_ms) / 2, to_ms))
    p99_ms = min(ClientStats.from_results(results, *half).p99_ms for half in halves)
    return replace(ClientStats.from_results(results, from_ms, to_ms), p99_ms=p99_ms)


def add_failed_logins(stats: ClientStats, logins: Sequence[StatementResult]) -> ClientStats:
    """Count critical clients whose login failed or did not finish as rejected."""
    return replace(stats, refused=stats.refused + sum(bool(login.error) for login in logins))


async def apply_policy(context: DrillContext, changes: Mapping[str, object]) -> None:
    """Apply `changes`, and reset everything else that an overload drill sets."""
    defaults = {**dict.fromkeys([*UNPROTECTED_POLICY, "max_read_lag_ms"]), "classes": {"critical": None}}
    await send_request(context.host_cluster, "/policy", {**defaults, **changes})


def _check_delivery(groups: Sequence[ClientGroup], results: Mapping[str, Sequence[StatementResult]]) -> None:
    for group in groups:
        if group.login_storm and (opened := len(results[group.name])) < group.clients:
            raise FaultInjectionError(f"the load generator opened only {opened} of {group.clients} connections in time")


def _now_ms() -> float:
    return time.time() * 1000


def _format_trial(scenario: OverloadScenario, trial: OverloadTrial, *, protected: bool) -> str:
    ratio, p99_ratio = trial.ratios
    overall = trial.overall_stats
    return (
        f"{scenario.name} protection {'on' if protected else 'off'}: {ratio:.0%} of normal throughput, p99 "
        f"{p99_ratio:.1f} times normal; {_format_stats(trial.steady_stats, scenario.unit)}, "
        f"{overall.refused} rejected, {overall.failed} failed, {trial.failovers} failovers"
    ).lstrip()


def _format_stats(stats: ClientStats, unit: str) -> str:
    return f"{stats.tps:.0f} {unit}/s, median {stats.p50_ms:.1f} ms, 99th percentile {stats.p99_ms:.1f} ms"


def _format_latencies(results: Sequence[StatementResult], from_ms: float, duration_s: float) -> str:
    bounds_ms = (from_ms + 1000 * second for second in range(int(duration_s) + 1))
    seconds = (ClientStats.from_results(results, *window) for window in pairwise(bounds_ms))
    return " ".join(f"{stats.p50_ms:.0f}/{stats.p99_ms:.0f}" if stats.tps else "-" for stats in seconds)


def _format_outcomes(results: Sequence[StatementResult]) -> str:
    counts = Counter(result.error or "done" for result in results)
    by_frequency = sorted(counts.items(), key=lambda item: -item[1])
    return ", ".join(f"{count} {outcome}" for outcome, count in by_frequency) or "nothing"
