"""Drill runner: start the load, inject the fault, wait for recovery, and check every acknowledged row on all nodes."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from datetime import UTC, datetime

import psycopg
import structlog

from holdfast.core.model.cluster_state import ClusterState, EpochPhase
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError, StoredStateError
from holdfast.core.model.event import Event
from holdfast.features.incident.phases import find_phase_end_times
from holdfast_lab.drill.checks.false_alarms import watch_for_false_alarms
from holdfast_lab.drill.cluster import ClusterUnderTest
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.evaluator import Evaluator
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.load.workload import Workload, make_monotonic_clock
from holdfast_lab.drill.observer import DrillObserver, DrillPlan, DrillStage, NullObserver
from holdfast_lab.drill.options import DrillOptions
from holdfast_lab.drill.overload.compare import COMPARISON_KEY
from holdfast_lab.drill.results.measurement import RECOVERY, make_target
from holdfast_lab.drill.results.result import DrillResult
from holdfast_lab.drill.scenario import Drill, DrillContext
from holdfast_lab.drill.scenario import DrillStep as DrillStep
from holdfast_lab.drill.stress_conditions import Stressor

log = structlog.get_logger(__name__)

_TARGET_RECOVERY_S = 60


async def run_drill(
    drill: Drill, cluster: ClusterUnderTest, options: DrillOptions, observer: DrillObserver
) -> DrillResult:
    """Run a drill once. Raises `HoldfastError` if it cannot start, or `FaultInjectionError` if the fault fails."""
    return await DrillRunner(drill, cluster, options, observer).run()


class DrillRunner:
    """State of one run."""

    def __init__(self, drill: Drill, cluster: ClusterUnderTest, options: DrillOptions, observer: DrillObserver) -> None:
        self._drill = drill
        self._cluster = cluster
        self._options = options
        self._timeouts = options.timeouts
        self._observer = observer
        self._now_ms = make_monotonic_clock()
        self._rng = random.Random(f"{options.seed}/fault")
        self._workload = self._make_workload()
        self._stressor = Stressor(self._workload.schema, self._timeouts)
        self._evaluator = Evaluator(drill, cluster, options, self._workload, self._now_ms)
        self._events: tuple[Event, ...] = ()
        self._reported_events: set[tuple[float, str, str]] = set()
        self._first_write_reported = False

    def _make_workload(self) -> Workload:
        load = self._drill.load
        cluster = self._cluster
        return Workload(
            cluster.write_dsns if isinstance(cluster, HostCluster) else cluster.write_dsn,
            cluster.read_dsn,
            run_id=f"{datetime.now(UTC):%Y%m%d_%H%M%S}_{self._options.seed}",
            writers=load.writers,
            block_writers=load.block_writers,
            readers=load.readers,
            idle=load.idle,
            primary_readers=load.primary_readers,
            long_writers=load.long_writers,
            long_transaction_ms=load.long_transaction_ms,
            ledger_clients=load.ledger_clients,
            seed=self._options.seed,
            rate_per_s=load.rate_per_s,
            now_ms=self._now_ms,
            timeouts=self._timeouts,
        )

    async def run(self) -> DrillResult:
        """Run all stages. All sessions are closed afterwards, even on cancellation."""
        context: DrillContext | None = None
        try:
            cluster_state = await self._wait_until_healthy()
            context = await self._prepare(cluster_state)
            async with self._sampling(), self._watch_alarms(context):
                await self._warm_up(context)
                await self._inject_fault(context)
                await self._run_until_recovered(context)
            self._observer.on_stage(DrillStage.CHECKING)
            await asyncio.sleep(self._timeouts.event_flush_wait_ms / 1000)
            await self._read_event_log()
            if self._options.checkpoint and not await self._stressor.was_checkpoint_interrupted():
                self._evaluator.record_problem("the CHECKPOINT ended before the fault, so it had no effect")
            result = await self._evaluator.evaluate(self._events)
            await self._clean_up(result)
            self._observer.on_end(result)
            return result
        finally:
            self._observer.close()
            if context is not None:
                await _run_cleanups(context)
            await self._stressor.close()
            await self._workload.close()

    def _watch_alarms(self, context: DrillContext) -> AbstractAsyncContextManager[None]:
        if not self._drill.expect.forbid_false_alarms:
            return nullcontext()
        return watch_for_false_alarms(context.host_cluster, context.record_problem)

    async def _wait_until_healthy(self) -> ClusterState:
        self._observer.on_stage(DrillStage.WAITING)
        if not await self._cluster.wait_until_healthy(self._timeouts.healthy_timeout_s):
            raise HoldfastError(
                f"the cluster was not healthy within {self._timeouts.healthy_timeout_s:g} s; no fault was injected. "
                "A drill requires a writable primary with all standbys streaming; see holdfast status"
            )
        cluster_state = await self._cluster.read_cluster_state()
        if cluster_state is None or cluster_state.phase is not EpochPhase.SERVING:
            raise HoldfastError("no primary is writable; no fault was injected. See holdfast status")
        return cluster_state

    async def _prepare(self, cluster_state: ClusterState) -> DrillContext:
        drill = self._drill
        load = self._drill.load
        primary = cluster_state.committed.leader.node
        self._evaluator.record_initial_state(cluster_state)
        self._observer.on_start(
            DrillPlan(
                drill=drill.name,
                title=drill.title,
                cluster=self._cluster.name,
                nodes=tuple(self._cluster.nodes),
                primary=primary,
                durability=f"ANY {cluster_state.committed.quorum.num_sync}",
                writers=load.writers,
                readers=load.readers,
                idle=load.idle,
                rate_per_s=load.rate_per_s,
                seed=self._options.seed,
                variants=self._options.variants,
            )
        )
        self._observer.on_stage(DrillStage.PREPARING)
        await self._workload.setup()
        if self._options.variants:
            await self._stressor.load_ballast(
                self._cluster.write_dsn,
                large=self._options.large_data,
                progress=lambda text: self._observer.on_stage(DrillStage.PREPARING, text),
            )
        standbys = [node for node in self._cluster.nodes if node != primary]
        self._rng.shuffle(standbys)
        return DrillContext(
            self._cluster,
            self._workload,
            primary,
            tuple(standbys),
            cluster_state.epoch,
            self._now_ms,
            self._evaluator.record_evidence,
            self._evaluator.record_problem,
            report_progress=lambda message: self._observer.on_stage(DrillStage.FAULT, message),
            record_target=self._evaluator.record_target,
        )

    async def _warm_up(self, context: DrillContext) -> None:
        self._observer.on_stage(DrillStage.WARM_UP)
        await self._workload.start()
        if self._options.long_readers:
            await self._stressor.start_long_readers({n: await self._cluster.reader_dsn(n) for n in context.standbys})
        if not self._drill.prepare_after_warm_up:
            for step in self._drill.prepare:
                await self._perform(context, step)
        await asyncio.sleep((self._timeouts.warm_up_ms + self._rng.uniform(0, self._timeouts.fault_jitter_ms)) / 1000)
        if self._drill.prepare_after_warm_up:
            for step in self._drill.prepare:
                await self._perform(context, step)
        await self._check_preconditions(context)
        try:
            if self._options.long_readers:
                await self._stressor.cause_recovery_conflict(self._cluster.write_dsn)
            if self._options.checkpoint:
                direct = await self._cluster.direct_dsn(context.primary)
                await self._stressor.start_checkpoint(direct, self._cluster.write_dsn)
        except psycopg.Error as error:
            raise HoldfastError(f"could not set up the stress conditions: {str(error).strip()}") from error

    async def _check_preconditions(self, context: DrillContext) -> None:
        state = await self._cluster.read_cluster_state()
        if state is None or state.epoch != context.epoch_before or state.phase is not EpochPhase.SERVING:
            later = [e for e in await self._cluster.events() if e.epoch > context.epoch_before]
            reason = next((f" ({e.detail.get('reason')})" for e in later if e.kind == "epoch.opened"), "")
            raise FaultInjectionError(f"the primary changed during the warm-up{reason}; no fault was injected")
        if self._workload.history.acknowledged == 0:
            raise FaultInjectionError(
                "no write was acknowledged during the warm-up; no fault was injected. Check the proxy's read-write port"
            )

    async def _inject_fault(self, context: DrillContext) -> None:
        description = self._drill.describe_fault(context.primary)
        self._observer.on_stage(DrillStage.FAULT, description)
        first, *rest = self._drill.steps
        at_ms = self._now_ms()
        await first.action.perform(context)
        at_ms = _as_number(context.saved.get("fault_at_ms"), at_ms)
        self._evaluator.record_fault(at_ms, max(0.0, self._now_ms() - at_ms))
        self._observer.on_fault(at_ms, description, context.epoch_before)
        self._evaluator.record_evidence(await first.action.verify(context))
        self._evaluator.record_comparison(context.saved.get(COMPARISON_KEY))
        for step in rest:
            await self._perform(context, step)
        self._evaluator.record_fault_complete(_as_number(context.saved.get("powered_off_at_ms"), self._now_ms()))

    async def _perform(self, context: DrillContext, step: DrillStep) -> None:
        await asyncio.sleep(step.delay_s)
        self._observer.on_stage(DrillStage.FAULT, step.action.description)
        self._evaluator.record_evidence(f"step: {step.action.description}")
        await step.action.perform(context)
        self._evaluator.record_evidence(await step.action.verify(context))

    async def _run_until_recovered(self, context: DrillContext) -> None:
        expected = self._drill.expect.failover
        if expected:
            self._observer.on_stage(DrillStage.FAILING_OVER)
            cluster_state = await self._wait_until_serving(context.epoch_before)
            if cluster_state is None:
                self._evaluator.record_problem(
                    f"no new primary became writable within {self._timeouts.failover_timeout_s:g} s"
                )
                await self._workload.stop()
                return
            self._observer.on_stage(DrillStage.SETTLING, f"{cluster_state.committed.leader.node} is the primary now")
        healthy_task = None if self._drill.repair else asyncio.create_task(self._wait_until_healthy_again())
        try:
            await asyncio.sleep(max(self._drill.observe_s, self._timeouts.settle_ms / 1000))
            if healthy_task is None:
                await self._run_repair_steps(context)
                await _run_cleanups(context)
                healthy_task = asyncio.create_task(self._wait_until_healthy_again())
            if not healthy_task.done():
                self._observer.on_stage(DrillStage.REJOINING, context.primary)
            await healthy_task
            if self._drill.repair:
                await asyncio.sleep(self._timeouts.settle_ms / 1000)
        finally:
            if healthy_task is not None:
                healthy_task.cancel()
        await self._workload.stop()

    async def _run_repair_steps(self, context: DrillContext) -> None:
        first, *rest = self._drill.repair
        await asyncio.sleep(first.delay_s)
        if self._drill.expect.require_writes_before_repair:
            await self._check_writes_continue()
        for step in (DrillStep(first.action), *rest):
            await self._perform(context, step)

    async def _check_writes_continue(self) -> None:
        """Wait for a write. Otherwise, a stall that only the repair ends would pass as a missed target."""
        history = self._workload.history
        before = history.acknowledged

        async def has_written() -> bool:
            return history.acknowledged > before

        if not await wait_until(has_written, self._timeouts.failover_timeout_s, interval_s=0.05):
            self._evaluator.record_problem("writes did not resume before the fault was repaired")

    async def _wait_until_healthy_again(self) -> None:
        timeout_s = (
            self._timeouts.rejoin_timeout_s if self._drill.expect.require_healthy else self._timeouts.settle_ms / 1000
        )
        started_ms = self._now_ms()
        if await self._cluster.wait_until_healthy(timeout_s):
            self._evaluator.record_healthy(self._now_ms())
            waited_s = round((self._now_ms() - started_ms) / 1000, 1)
            self._evaluator.record_target(make_target(RECOVERY, waited_s, "s", at_most=_TARGET_RECOVERY_S))
        elif self._drill.expect.require_healthy:
            self._evaluator.record_problem(
                f"the cluster did not become healthy again within {self._timeouts.rejoin_timeout_s:g} s"
            )

    async def _wait_until_serving(self, epoch_before: int) -> ClusterState | None:
        """Return the cluster state once a later epoch is serving, or None on timeout."""
        deadline_ms = self._now_ms() + self._timeouts.failover_timeout_s * 1000
        while self._now_ms() < deadline_ms:
            try:
                state = await self._cluster.read_cluster_state()
            except DcsUnavailableError as error:
                log.warning("could not reach the DCS", error=str(error))
                state = None
            if state is not None and state.epoch > epoch_before and state.phase is EpochPhase.SERVING:
                return state
            await asyncio.sleep(self._timeouts.sample_interval_ms / 2000)
        return None

    async def _clean_up(self, result: DrillResult) -> None:
        """Drop the drill's schema, unless the run failed and the rows are needed for diagnosis."""
        if self._options.keep_rows or not result.passed:
            return
        await self._stressor.close()
        try:
            await self._workload.drop()
        except psycopg.Error as error:
            log.warning("could not drop the drill's schema", schema=self._workload.schema, error=str(error).strip())

    @asynccontextmanager
    async def _sampling(self) -> AsyncIterator[None]:
        """Report workload counters and new events to the observer for the duration of the block."""
        task = asyncio.create_task(self._sample())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])
        if not task.cancelled():
            task.result()

    async def _sample(self) -> None:
        while True:
            self._observer.on_sample(self._workload.counters())
            # Parsing the event log delays the clients, which run in this process.
            if self._evaluator.fault_at_ms and type(self._observer) is not NullObserver:
                await self._read_event_log()
                self._report_first_write()
            await asyncio.sleep(self._timeouts.sample_interval_ms / 1000)

    def _report_first_write(self) -> None:
        serving_ms = find_phase_end_times(self._events, epoch_before=self._evaluator.epoch_before).get("barrier")
        if self._first_write_reported or serving_ms is None or not self._drill.has_phases:
            return
        if (at_ms := self._workload.history.first_acknowledged_from(serving_ms)) is not None:
            self._first_write_reported = True
            self._observer.on_first_write(at_ms)

    async def _read_event_log(self) -> None:
        try:
            self._events = await self._cluster.events()
        except (DcsUnavailableError, StoredStateError) as error:
            log.warning("could not read the event log", error=str(error))
            return
        for event in self._events:
            key = (event.at_ms, event.source, event.kind)
            after = event.epoch > self._evaluator.epoch_before or event.at_ms >= self._evaluator.fault_at_ms
            if after and self._drill.has_phases and key not in self._reported_events:
                self._reported_events.add(key)
                self._observer.on_event(event)


async def _run_cleanups(context: DrillContext) -> None:
    """Run the cleanups in reverse order, logging failures and continuing."""
    while context.cleanups:
        try:
            await context.cleanups.pop()()
        except (HoldfastError, OSError, psycopg.Error) as error:
            log.warning("could not undo a drill step", error=str(error))


def _as_number(value: object, default: float) -> float:
    return float(value) if isinstance(value, int | float) else default
