"""The ``replica-lag`` drill: a standby lags while clients read their own writes.

Without protection, clients use the read-only port with no effective lag limit. With protection, sessions use
``route=auto``, and a standby that exceeds the limit is excluded from reads until it has kept up for a while.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from holdfast.api.proxy_status import read_proxy_status
from holdfast.core.config.policy import Policy
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.faults.replication_lag import PauseStandbyReplay, ResumeStandbyReplay
from holdfast_lab.drill.load.client_group import ClientStats
from holdfast_lab.drill.load.read_your_writes import PairCounters, ReadYourWritesChecker
from holdfast_lab.drill.overload import compare
from holdfast_lab.drill.scenario import (
    MAX_UNAFFECTED_STALL_MS,
    Drill,
    DrillAction,
    DrillContext,
    DrillStep,
    Expectation,
    FaultTarget,
    WorkloadSpec,
)

MAX_LAG_MS = Policy().max_read_lag_ms
READMIT_DELAY_MS = Policy().standby_readmit_delay_ms
SAMPLE_AGE_MS = 250
"""Time by which the proxy's lag may exceed the length of the pause, since it counts from its last sample before it."""
TOLERANCE_MS = 3000
"""Time allowed for the proxy to notice the lag. It polls four times per second, or less often on a busy machine."""
CAUGHT_UP_MS = 500
MAX_BASELINE_P99_MS = 2000
READMIT_TIMEOUT_S = 30.0
POLL_INTERVAL_S = 0.1
CLIENTS = 8
THINK_MS = 100.0
"""Maximum time between a write and its read."""

LAG_SCENARIO: Final = compare.OverloadScenario(
    "WAL replay pauses on a standby while clients read their own writes",
    (),
    unprotected_policy={"max_read_lag_ms": 600_000},
    unit="correct reads",
)


@dataclass(frozen=True, slots=True)
class ReadRoutingSample:
    """State of a standby as reported by a proxy at `at_ms` (Unix milliseconds)."""

    at_ms: float
    serves_reads: bool
    exclusions: int


@dataclass(slots=True)
class ReadRoutingHistory:
    """Samples that show when a lagging standby was excluded from reads and readmitted."""

    samples: list[ReadRoutingSample] = field(default_factory=list)
    paused_ms: float = 0.0
    resumed_ms: float = 0.0

    @property
    def excluded_after_ms(self) -> float | None:
        """Time from the pause of WAL replay until the proxy stopped sending reads to the standby."""
        return next(
            (k.at_ms - self.paused_ms for k in self.samples if not k.serves_reads and k.at_ms >= self.paused_ms), None
        )

    @property
    def readmitted_after_ms(self) -> float | None:
        """Time from the resumption of WAL replay until the proxy sent reads to the standby again."""
        return next(
            (k.at_ms - self.resumed_ms for k in self.samples if k.serves_reads and k.at_ms >= self.resumed_ms), None
        )

    def find_problems(self) -> list[str]:
        excluded_ms = self.excluded_after_ms
        readmitted_ms = self.readmitted_after_ms
        if excluded_ms is None:
            return ["the paused standby was never excluded from reads"]
        problems = []
        if not MAX_LAG_MS - SAMPLE_AGE_MS <= excluded_ms <= MAX_LAG_MS + TOLERANCE_MS:
            problems.append(
                f"the standby was excluded {excluded_ms:.0f} ms after replay paused; the lag limit is {MAX_LAG_MS} ms"
            )
        if readmitted_ms is None:
            problems.append(f"the standby was not readmitted within {READMIT_TIMEOUT_S:g} s after replay resumed")
        elif readmitted_ms < READMIT_DELAY_MS:
            problems.append(
                f"the standby was readmitted after {readmitted_ms:.0f} ms, before the delay of {READMIT_DELAY_MS} ms"
            )
        if (times := self.samples[-1].exclusions - self.samples[0].exclusions) > 1:
            problems.append(f"the standby flapped: it was excluded {times} times")
        return problems


@dataclass(frozen=True, slots=True)
class CompareReads(DrillAction):
    """Action that measures a baseline, then makes a standby lag with protection on and off."""

    @property
    def description(self) -> str:
        return LAG_SCENARIO.description

    async def perform(self, context: DrillContext) -> None:
        context.cleanups.append(lambda: compare.apply_policy(context, {}))
        context.cleanups.append(lambda: ResumeStandbyReplay(FaultTarget.STANDBY).perform(context))
        context.report_progress("measuring the baseline")
        async with _run_read_checks(context, protected=True) as checker:
            await asyncio.sleep(compare.BASELINE_S)
            now_ms = time.time() * 1000
            baseline = ClientStats.from_results(
                checker.results, now_ms - 1000 * (compare.BASELINE_S - compare.WARM_UP_S), now_ms
            )
        context.record_evidence(
            f"baseline: {baseline.tps:.0f} correct reads per second, 99th percentile {baseline.p99_ms:.1f} ms"
        )
        if baseline.p99_ms > MAX_BASELINE_P99_MS:
            raise FaultInjectionError(
                f"the baseline p99 latency is {baseline.p99_ms:.0f} ms: this machine is too busy for a valid comparison"
            )
        protected = await self._run_trial(context, baseline, protected=True)
        unprotected = await self._run_trial(context, baseline, protected=False)
        comparison = compare.OverloadComparison(LAG_SCENARIO, None, unprotected, protected)
        context.save(compare.COMPARISON_KEY, comparison)
        for target in comparison.list_targets():
            context.record_target(target)
        for problem in comparison.find_problems():
            context.record_problem(problem)

    async def _run_trial(
        self, context: DrillContext, baseline: ClientStats, *, protected: bool
    ) -> compare.OverloadTrial:
        context.report_progress(f"{LAG_SCENARIO.description}, with protection {'on' if protected else 'off'}")
        policy = LAG_SCENARIO.protected_policy if protected else LAG_SCENARIO.unprotected_policy
        await compare.apply_policy(context, policy)
        from_s, to_s = LAG_SCENARIO.get_window_s(protected=protected)
        node = await context.resolve_node(FaultTarget.STANDBY)
        epoch = (await context.read_cluster_state()).epoch
        await _wait_until_serving_reads(context, node)
        history = ReadRoutingHistory()
        async with _run_read_checks(context, protected=protected) as checker, _monitor_standby(context, node, history):
            await asyncio.sleep(compare.LEAD_IN_S)
            started_ms = history.paused_ms = time.time() * 1000
            fault = PauseStandbyReplay(FaultTarget.STANDBY)
            await fault.perform(context)
            context.record_evidence(await fault.verify(context))
            await asyncio.sleep(to_s - (time.time() * 1000 - started_ms) / 1000)
            measure_from_ms = started_ms + 1000 * from_s
            ends_ms = started_ms + 1000 * to_s
            history.resumed_ms = time.time() * 1000
            await ResumeStandbyReplay(FaultTarget.STANDBY).perform(context)
            if protected:
                await _wait_until_readmitted(history)
            await checker.stop()
        if protected:
            await _evaluate(context, checker, history)
        stats = ClientStats.from_results(checker.results, measure_from_ms, ends_ms)
        overall = ClientStats.from_results(checker.results, started_ms, ends_ms)
        context.record_evidence(
            f"protection {'on' if protected else 'off'}: {stats.tps:.0f} correct reads per second, 99th percentile "
            f"{stats.p99_ms:.1f} ms, {overall.stale} stale, {overall.failed} failed"
        )
        return compare.OverloadTrial(
            stats, overall, (await context.read_cluster_state()).epoch - epoch, started_ms, checker.results, baseline
        )


@asynccontextmanager
async def _run_read_checks(context: DrillContext, *, protected: bool) -> AsyncIterator[ReadYourWritesChecker]:
    """Run read-your-writes clients that obtain an LSN token from one proxy and use it on the other."""
    cluster = context.host_cluster
    checker = ReadYourWritesChecker(
        cluster.write_dsns,
        clients=CLIENTS,
        schema=f"{context.workload.schema}_pairs",
        think_ms=THINK_MS,
        read_dsn=None if protected else cluster.read_dsn,
    )
    await checker.setup()
    checker.start()
    try:
        yield checker
    finally:
        await checker.close()


async def _poll_standby(context: DrillContext, node: str) -> tuple[ReadRoutingSample, float | None] | None:
    """Return a standby's state and lag in milliseconds from the first proxy, or None if it is not listed."""
    standbys = (await read_proxy_status(context.host_cluster))["reads"]["standbys"]
    for standby in standbys:
        if standby["node"] == node:
            return ReadRoutingSample(time.time() * 1000, standby["eligible"], standby["exclusions"]), standby["lag_ms"]
    return None


async def _wait_until_serving_reads(context: DrillContext, node: str) -> None:
    """Wait until the standby has caught up and serves reads. Raises `FaultInjectionError` on timeout."""
    with suppress(TimeoutError):
        async with asyncio.timeout(READMIT_TIMEOUT_S):
            while True:
                state = await _poll_standby(context, node)
                if state is not None and state[0].serves_reads and state[1] is not None and state[1] < CAUGHT_UP_MS:
                    return
                await asyncio.sleep(POLL_INTERVAL_S)
    raise FaultInjectionError(f"{node} does not serve reads before the fault, so its exclusion cannot be tested")


@asynccontextmanager
async def _monitor_standby(context: DrillContext, node: str, history: ReadRoutingHistory) -> AsyncIterator[None]:

    async def watch() -> None:
        while True:
            with suppress(HoldfastError):  # skip a late response
                if (sample := await _poll_standby(context, node)) is not None:
                    history.samples.append(sample[0])
            await asyncio.sleep(POLL_INTERVAL_S)

    task = asyncio.create_task(watch())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def _wait_until_readmitted(history: ReadRoutingHistory) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(READMIT_TIMEOUT_S):
            while history.readmitted_after_ms is None:  # noqa: ASYNC110  # the proxy can only be polled
                await asyncio.sleep(POLL_INTERVAL_S)


async def _evaluate(context: DrillContext, checker: ReadYourWritesChecker, history: ReadRoutingHistory) -> None:
    """Check that no read was stale and that standbys served reads with protection on."""
    for name, count in (("same session", checker.session), ("by token", checker.token)):
        _evaluate_counters(context, name, count)
    on_standbys = await checker.count_reads_on([await context.cluster.direct_dsn(node) for node in context.standbys])
    share = 100 * on_standbys / checker.completed if checker.completed else 0.0
    context.record_evidence(
        f"{checker.completed} write-read pairs; standbys served {on_standbys} reads ({share:.0f} %)"
    )
    if not on_standbys:
        context.record_problem("no standby served a read, although one was always up to date")
    if history.excluded_after_ms is not None and history.readmitted_after_ms is not None:
        context.record_evidence(
            f"the standby was excluded {history.excluded_after_ms:.0f} ms after replay paused, and "
            f"readmitted {history.readmitted_after_ms:.0f} ms after it resumed"
        )
    for problem in history.find_problems():
        context.record_problem(problem)


def _evaluate_counters(context: DrillContext, name: str, count: PairCounters) -> None:
    context.record_evidence(f"{name}: {count.pairs} pairs, {count.stale} stale, {count.errors} errors")
    if not count.pairs:
        context.record_problem(f"{name}: no write-read pair completed")
    if count.stale or count.errors:
        context.record_problem(f"{name}: {count.stale} stale reads, {count.errors} errors: {'; '.join(count.examples)}")


REPLICA_LAG = Drill(
    "replica-lag",
    "A standby lags while clients read their own writes",
    "no client reads stale data, and the standby is excluded from reads until it has kept up for a while",
    steps=(DrillStep(CompareReads()),),
    expect=Expectation(failover=False, target_stall_ms=1000, max_stall_ms=MAX_UNAFFECTED_STALL_MS),
    load=WorkloadSpec(writers=4, readers=2, primary_readers=1, long_writers=0, idle=10, rate_per_s=40),
    observe_s=0.0,
    scenarios=("B4",),
)
