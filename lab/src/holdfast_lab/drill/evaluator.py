"""Evaluation of a drill from the client history, the final table contents and the event log."""

import asyncio
import math
from collections.abc import Callable, Sequence
from datetime import UTC, datetime

import psycopg
import structlog

from holdfast.accounting.lost_reports import read_lost_reports
from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.cluster_state import ClusterState, EpochPhase
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError, HostEnvironmentError
from holdfast.core.model.event import Event
from holdfast.core.model.formatting import format_duration
from holdfast.features.incident.analysis import Incident, build_incidents
from holdfast.features.incident.lost.operations import read_loss_assessment
from holdfast.features.incident.phases import compute_phase_durations
from holdfast_lab.drill.checks.history_checker import (
    STALL_MS,
    HistoryCheckResult,
    check_history,
    find_slowest_client_ms,
)
from holdfast_lab.drill.checks.lost_transactions import LossVerifier
from holdfast_lab.drill.cluster import ClusterUnderTest
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.load.history import WriteOutcome, WrittenRow
from holdfast_lab.drill.load.workload import Workload
from holdfast_lab.drill.options import DrillOptions
from holdfast_lab.drill.overload.compare import OverloadComparison
from holdfast_lab.drill.overload.summary import to_result_fields
from holdfast_lab.drill.report import write_report
from holdfast_lab.drill.results.incident_reports import compare_causes, compare_outage, write_incident_reports
from holdfast_lab.drill.results.measurement import STALL, Measurement, make_target
from holdfast_lab.drill.results.result import (
    DrillClusterInfo,
    DrillConnectionStats,
    DrillReadStats,
    DrillResult,
    LostTransactionStats,
    OutcomeCounts,
    PhaseDurations,
    WriteStats,
    find_rejoin_time_ms,
)
from holdfast_lab.drill.results.series import DrillChartData
from holdfast_lab.drill.scenario import FIRST_ASYNC_WRITER, Drill
from holdfast_lab.sandbox.cluster import LocalCluster

log = structlog.get_logger(__name__)


DEFAULT_DRILL = "primary-crash"
"""The drill whose result has an empty `fault`; its report uses a fixed description."""


LOST_TAIL_MS = 1000.0
"""Upper bound on the lag of an asynchronous standby on the drill's network."""


class Evaluator:
    """Collector of the observations of one run, from which it computes the result."""

    def __init__(
        self,
        drill: Drill,
        cluster: ClusterUnderTest,
        options: DrillOptions,
        workload: Workload,
        now_ms: Callable[[], float],
    ) -> None:
        self._drill = drill
        self._cluster = cluster
        self._options = options
        self._timeouts = options.timeouts
        self._workload = workload
        self._now_ms = now_ms
        self._started_at_ms = now_ms()
        self._problems: list[str] = []
        self._targets: list[Measurement] = []
        self._evidence: list[str] = []
        self._injection_ms = 0.0
        self._healthy_at_ms: float | None = None
        self._durability = ""
        self._old_primary = ""
        self._new_primary: str | None = None
        self._standbys_consistent: dict[str, bool] = {}
        self._lost_transactions: LostTransactionStats | None = None
        self._no_loss_proven: bool | None = None
        self._client_responses: dict[ClientResponse, int] = {}
        self._reported_outage_ms: int | None = None
        self._comparison: OverloadComparison | None = None
        self.fault_at_ms = 0.0
        self._fault_complete_at_ms = 0.0
        self.epoch_before = 0

    def record_initial_state(self, cluster_state: ClusterState) -> None:
        self._old_primary = cluster_state.committed.leader.node
        self._durability = f"ANY {cluster_state.committed.quorum.num_sync}"
        self.epoch_before = cluster_state.epoch

    def record_fault(self, at_ms: float, injection_ms: float) -> None:
        self.fault_at_ms = at_ms
        self._injection_ms = injection_ms

    def record_fault_complete(self, at_ms: float) -> None:
        self._fault_complete_at_ms = at_ms

    def record_evidence(self, message: str) -> None:
        if message:
            after_ms = self._now_ms() - self.fault_at_ms if self.fault_at_ms else None
            self._evidence.append(message if after_ms is None else f"+{format_duration(after_ms)}: {message}")

    def record_healthy(self, at_ms: float) -> None:
        self._healthy_at_ms = at_ms

    def record_comparison(self, comparison: object) -> None:
        self._comparison = comparison if isinstance(comparison, OverloadComparison) else None

    def record_problem(self, message: str) -> None:
        self._problems.append(message)

    def record_target(self, target: Measurement) -> None:
        self._targets.append(target)

    async def evaluate(self, events: Sequence[Event]) -> DrillResult:
        """Run all checks and write the report."""
        check_result = await self._check_rows()
        failovers = len({e.epoch for e in events if e.kind == "epoch.serving" and e.epoch > self.epoch_before})
        check = check_result or self._check_history([])
        if check_result is not None:
            self._add_violations(check_result)
            if self._drill.expect.allow_data_loss:
                self._check_loss_window(check_result)
                await self._verify_lost_transactions(check_result)
            await self._check_no_loss_proof(check_result)
        self._check_expectations(check, failovers)
        incidents = [incident for incident in build_incidents(events) if incident.number > self.epoch_before]
        self._check_outage(incidents, check.rto_ms)
        self._problems += compare_causes(incidents, self._drill.causes)
        return await self._write_report(self._build_result(events, check, check_result is not None, failovers), events)

    async def _check_rows(self) -> HistoryCheckResult | None:
        """Check the history against the primary's rows. Return None if no primary is available."""
        try:
            cluster_state = await self._cluster.read_cluster_state()
        except DcsUnavailableError as error:
            self._problems.append(f"could not reach the DCS at the end of the run: {error}")
            return None
        if cluster_state is None or cluster_state.phase is not EpochPhase.SERVING:
            return None
        if self._drill.expect.failover and cluster_state.epoch == self.epoch_before:
            return None
        self._new_primary = cluster_state.committed.leader.node
        try:
            rows = await self._workload.fetch_rows(await self._cluster.reader_dsn(self._new_primary))
        except psycopg.Error as error:
            self._problems.append(f"could not read the rows on {self._new_primary}: {str(error).strip()}")
            return None
        await self._compare_standbys(self._new_primary, rows)
        return self._check_history(rows)

    def _check_history(self, rows: list[WrittenRow]) -> HistoryCheckResult:
        stopped_at_ms = self._workload.stopped_at_ms
        return check_history(
            self._workload.history,
            rows,
            fault_at_ms=self.fault_at_ms,
            stopped_at_ms=self._now_ms() if stopped_at_ms is None else stopped_at_ms,
            injection_ms=self._injection_ms,
            expected_payload=self._workload.expected_payload,
            may_lose=self._drill.expect.allow_data_loss,
            first_async_writer=FIRST_ASYNC_WRITER if self._drill.load.has_async_writers else None,
        )

    async def _compare_standbys(self, primary: str, rows: list[WrittenRow]) -> None:
        """Check that every standby, including the old primary, ends with the same rows as the primary."""
        expected = sorted(rows, key=_row_key)
        for node in (name for name in self._cluster.nodes if name != primary):
            matches, problem = await self._wait_for_rows(node, expected)
            self._standbys_consistent[node] = matches
            if not matches and self._drill.expect.require_healthy:
                self._problems.append(problem)

    async def _wait_for_rows(self, node: str, expected: list[WrittenRow]) -> tuple[bool, str]:
        problem = f"{node} does not have the rows of the primary"
        deadline_ms = self._now_ms() + self._timeouts.replay_timeout_s * 1000
        while True:
            try:
                rows = await self._workload.fetch_rows(await self._cluster.reader_dsn(node))
                if sorted(rows, key=_row_key) == expected:
                    return True, ""
                problem = f"{node} has {len(rows)} rows that differ from the primary's {len(expected)}"
            except psycopg.Error as error:
                problem = f"could not read the rows on {node}: {str(error).strip()}"
            if self._now_ms() > deadline_ms:
                return False, problem
            await asyncio.sleep(self._timeouts.sample_interval_ms / 1000)

    def _add_violations(self, check_result: HistoryCheckResult) -> None:
        violations = {
            "{} acknowledged writes are lost": () if self._drill.expect.allow_data_loss else check_result.lost,
            "{} rows are duplicated": check_result.duplicated,
            "{} rows differ from what the client wrote": check_result.altered,
            "{} rows were committed although the client received an error": check_result.false_errors,
            "{} rows exist that no client wrote": check_result.unexpected_rows,
            "{} reads on the read-write port were stale": check_result.stale_reads,
            "{} writes were acknowledged by a server after another had been promoted": check_result.split_brain_writes,
        }
        self._problems += [text.format(len(items)) for text, items in violations.items() if items]
        if not check_result.recovered and self._drill.expect.require_writes_resume:
            self._problems.append("writes had not resumed when the load was stopped")

    def _check_loss_window(self, check_result: HistoryCheckResult) -> None:
        """Check that an asynchronous cluster lost only writes that were acknowledged around the time of the fault."""
        if not check_result.lost:
            self._problems.append("no writes were lost, so loss reporting was not tested")
            return
        missing = set(check_result.lost)
        ends_ms = sorted(a.end_ms for a in self._workload.history if (a.writer, a.sequence) in missing)
        first_ms = ends_ms[0] - self.fault_at_ms
        last_ms = ends_ms[-1] - self.fault_at_ms
        self._evidence.append(
            f"{len(missing)} acknowledged writes are lost, acknowledged from {first_ms:+.0f} ms to {last_ms:+.0f} ms"
        )
        if first_ms < -LOST_TAIL_MS or ends_ms[-1] > self._fault_complete_at_ms + LOST_TAIL_MS:
            self._problems.append(
                f"lost writes were acknowledged more than {format_duration(LOST_TAIL_MS)} before or after the fault"
            )

    async def _verify_lost_transactions(self, check_result: HistoryCheckResult) -> None:
        """Check that the lost transaction report is complete and correct, and that its script restores all rows."""
        if self._new_primary is None or not isinstance(self._cluster, LocalCluster | HostCluster):
            return
        verifier = LossVerifier(self._cluster, self._workload, self._new_primary)
        try:
            self._lost_transactions = await verifier.verify(check_result.lost)
        except (psycopg.Error, HoldfastError) as error:
            self._problems.append(f"could not verify the lost transactions: {str(error).strip()}")
        self._problems += verifier.problems
        for message in verifier.evidence:
            self.record_evidence(message)

    async def _check_no_loss_proof(self, check_result: HistoryCheckResult) -> None:
        """Check that the cluster never claims zero data loss after a loss. It may fail to prove it when it is true."""
        if not isinstance(self._cluster, LocalCluster | HostCluster):
            return
        try:
            reports, unresponsive = await read_lost_reports(self._cluster)
            proof, _ = await read_loss_assessment(self._cluster, reports, unresponsive)
        except HoldfastError as error:
            self._evidence.append(f"could not query the cluster for lost transactions: {error}")
            return
        self._no_loss_proven = proof.nothing_lost
        self._client_responses = proof.responses
        self._evidence += [f"the cluster cannot prove zero data loss: {doubt}" for doubt in proof.doubts]
        if proof.nothing_lost and (check_result.lost or check_result.lost_async):
            self._problems.append("the cluster reports zero data loss, but acknowledged writes are missing")

    def _check_expectations(self, check_result: HistoryCheckResult, failovers: int) -> None:
        expect = self._drill.expect
        counters = self._workload.connection_counters
        if expect.failover is False and failovers:
            self._problems.append(f"the cluster failed over {failovers} times, but no failover was expected")
        if expect.failover and not failovers:
            self._problems.append("the expected failover did not occur")
        if math.isfinite(expect.target_stall_ms):
            stall_s = round(check_result.rto_ms / 1000, 3)
            self.record_target(make_target(STALL, stall_s, "s", at_most=expect.target_stall_ms / 1000))
        if check_result.rto_ms > expect.max_stall_ms:
            limit = format_duration(expect.max_stall_ms)
            self._problems.append(f"writes stalled for {format_duration(check_result.rto_ms)}; the limit is {limit}")
        if not expect.allow_errors:
            error_counts = {
                "writes were not acknowledged": check_result.errors + check_result.unknown,
                "reads on the read-write port failed": counters.primary_read_errors,
                "connections were dropped": counters.dropped,
                "connections were refused": counters.failed_connects,
            }
            self._problems += [
                f"{count} {message}, but this drill allows no client errors"
                for message, count in error_counts.items()
                if count
            ]

    def _check_outage(self, incidents: Sequence[Incident], stall_ms: float) -> None:
        outages = [incident.outage for incident in incidents if incident.outage is not None]
        outage = max(outages, key=lambda outage: outage.ms, default=None)
        self._reported_outage_ms = None if outage is None else outage.ms
        if self._drill.expect.verify_outage and (problem := compare_outage(outage, stall_ms)):
            self._problems.append(problem)

    def _compute_phases(self, events: Sequence[Event], acknowledged_at_ms: Sequence[float]) -> PhaseDurations:
        if not self._drill.has_phases:
            return PhaseDurations()
        durations = compute_phase_durations(
            events, began_at_ms=self.fault_at_ms, epoch_before=self.epoch_before, acknowledged_at_ms=acknowledged_at_ms
        )
        return PhaseDurations(**durations)

    def _find_slowest_client_ms(self) -> float:
        load = self._drill.load
        writers = load.writers
        if load.long_transaction_ms < STALL_MS:  # a longer transaction would look like a stall
            writers += load.long_writers
        slowest_ms = find_slowest_client_ms(
            self._workload.history,
            writers,
            fault_at_ms=self.fault_at_ms,
            stopped_at_ms=self._workload.stopped_at_ms or self._now_ms(),
            injection_ms=self._injection_ms,
        )
        return round(slowest_ms, 1)

    def _build_result(
        self, events: Sequence[Event], effective_check: HistoryCheckResult, rows_checked: bool, failovers: int
    ) -> DrillResult:
        load = self._drill.load
        counters = self._workload.connection_counters
        history = self._workload.history
        rejoin_at_ms = find_rejoin_time_ms(events, self._old_primary, epoch_before=self.epoch_before)
        if rejoin_at_ms is None:
            rejoin_at_ms = self._healthy_at_ms
        healthy = self._healthy_at_ms is not None
        return DrillResult(
            drill=self._drill.name,
            seed=self._options.seed,
            passed=not self._problems,
            settings=self._cluster.settings_hash,
            cluster=DrillClusterInfo(
                nodes=len(self._cluster.nodes),
                durability=self._durability,
                postgresql=self._cluster.postgresql_version,
                etcd=self._cluster.etcd_version,
            ),
            rto_ms=round(effective_check.rto_ms, 1),
            phases_ms=self._compute_phases(events, history.acknowledged_at_ms()),
            writes=_build_write_stats(effective_check, self._workload, rows_checked=rows_checked),
            connections=DrillConnectionStats(
                clients=load.writers + load.long_writers,
                idle=load.idle,
                dropped=counters.dropped,
                dropped_writers=counters.dropped_writers,
                dropped_readers=counters.dropped_readers,
                dropped_idle=counters.dropped_idle,
                failed_connects=counters.failed_connects,
            ),
            old_primary=self._old_primary,
            new_primary=self._new_primary,
            rejoined=healthy,
            rejoin_ms=round(rejoin_at_ms - self.fault_at_ms, 1) if healthy and rejoin_at_ms is not None else None,
            report=None,
            reported_outage_ms=self._reported_outage_ms,
            slowest_client_ms=self._find_slowest_client_ms(),
            problems=tuple(self._problems),
            targets=tuple(self._targets),
            variants=self._options.variants,
            reads=DrillReadStats(answered=len(history.read_end_ms), errors=len(history.read_error_ms)),
            availability=round(effective_check.availability, 5),
            standbys_consistent=self._standbys_consistent,
            started_at=datetime.fromtimestamp(self._started_at_ms / 1000, UTC),
            fault_at=datetime.fromtimestamp(self.fault_at_ms / 1000, UTC),
            duration_ms=round(self._now_ms() - self._started_at_ms, 1),
            rate_per_s=load.rate_per_s,
            fault="" if self._drill.name == DEFAULT_DRILL else self._drill.describe_fault(self._old_primary),
            evidence=tuple(self._evidence),
            failovers=failovers,
            stale_reads=len(effective_check.stale_reads) if load.primary_readers else None,
            split_brain_writes=len(effective_check.split_brain_writes),
            primary_reads=len(history.primary_reads),
            primary_read_errors=counters.primary_read_errors,
            injection_ms=round(self._injection_ms, 1),
            lost_transactions=self._lost_transactions,
            no_loss_proven=self._no_loss_proven,
            client_responses=self._client_responses,
            **(to_result_fields(self._comparison) if self._comparison is not None else {}),
        )

    async def _write_report(self, result: DrillResult, events: Sequence[Event]) -> DrillResult:
        path = self._options.report_path
        if path is None:
            return result
        incident_reports = await write_incident_reports(self._cluster, self.epoch_before, path)
        updated = result.model_copy(update={"report": str(path), "incident_reports": incident_reports})
        stopped_at_ms = self._workload.stopped_at_ms or self._now_ms()
        data = DrillChartData.from_history(
            self._workload.history, fault_at_ms=self.fault_at_ms, stopped_at_ms=stopped_at_ms
        )
        try:
            run_events = [e for e in events if e.epoch >= self.epoch_before]
            write_report(path, updated, data, run_events, self._comparison)
        except HostEnvironmentError as error:
            log.warning("could not write the drill report", error=str(error))
            return result
        return updated


def _row_key(row: WrittenRow) -> tuple[int, int, str]:
    return row.writer, row.sequence, row.payload


def _count_outcomes(workload: Workload, *, in_blocks: bool) -> OutcomeCounts | None:
    outcomes = [write.outcome for write in workload.history if (write.writer in workload.block_writers) == in_blocks]
    if not outcomes:
        return None
    return OutcomeCounts(
        acknowledged=outcomes.count(WriteOutcome.ACKNOWLEDGED),
        errors=outcomes.count(WriteOutcome.ERROR),
        unknown=outcomes.count(WriteOutcome.UNKNOWN),
    )


def _build_write_stats(check_result: HistoryCheckResult, workload: Workload, *, rows_checked: bool) -> WriteStats:
    def count(ids: tuple[tuple[int, int], ...]) -> int | None:
        return len(ids) if rows_checked else None

    return WriteStats(
        acknowledged=check_result.acknowledged,
        lost=count(check_result.lost),
        duplicated=count(check_result.duplicated),
        unknown=check_result.unknown,
        errors=check_result.errors,
        altered=count(check_result.altered),
        false_errors=count(check_result.false_errors),
        unexpected_rows=count(check_result.unexpected_rows),
        read_then_lost=count(check_result.read_then_lost),
        unknown_committed=count(check_result.unknown_committed),
        lost_async=count(check_result.lost_async),
        failed_in_flight=check_result.failed_in_flight,
        failed_later=check_result.failed_later,
        sqlstates=workload.history.count_sqlstates(),
        transaction_blocks=_count_outcomes(workload, in_blocks=True),
        single_statements=_count_outcomes(workload, in_blocks=False),
    )
