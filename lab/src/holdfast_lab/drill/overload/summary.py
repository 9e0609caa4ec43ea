"""Conversion of an overload comparison to result fields and chart series."""

from typing import Any

from holdfast_lab.drill.load.client_group import UNFINISHED, StatementResult, percentile
from holdfast_lab.drill.overload.compare import OverloadComparison, OverloadTrial
from holdfast_lab.drill.results.result import CriticalClientStats, OverloadTrialResult

BUCKET_MS = 500.0
"""Bucket width: short enough to show a stall, long enough to compute a percentile."""


def to_result_fields(comparison: OverloadComparison) -> dict[str, Any]:
    """Return the `DrillResult` fields that describe the comparison."""
    protection = dict(comparison.scenario.protected_policy)
    return {
        "capacity_tps": None if comparison.capacity_tps is None else round(comparison.capacity_tps, 1),
        "unprotected": _build_trial_result(
            comparison, comparison.unprotected, dict(comparison.scenario.unprotected_policy)
        ),
        "protected": _build_trial_result(comparison, comparison.protected, protection),
        "ramp": comparison.ramp,
    }


def _build_trial_result(
    comparison: OverloadComparison, trial: OverloadTrial, policy: dict[str, Any]
) -> OverloadTrialResult:
    tps_ratio, p99_ratio = trial.ratios
    stats = trial.steady_stats
    critical = CriticalClientStats(
        tps_ratio=round(tps_ratio, 3),
        p99_ratio=round(p99_ratio, 2),
        refused=trial.overall_stats.refused,
        stale=trial.overall_stats.stale,
        failovers=trial.failovers,
        tps=round(stats.tps, 1),
        p50_ms=round(stats.p50_ms, 1),
        p99_ms=round(stats.p99_ms, 1),
    )
    return OverloadTrialResult(
        critical=critical,
        policy=policy,
        scenario=comparison.scenario.name,
        servers=trial.servers,
        others_tps=trial.others_tps,
    )


def build_time_series(trial: OverloadTrial, from_s: float, to_s: float) -> dict[str, list[Any]]:
    """Return throughput and p99 latency of the critical clients per bucket, relative to the start of the overload."""
    count = int((to_s - from_s) * 1000 / BUCKET_MS)
    buckets: list[list[StatementResult]] = [[] for _ in range(count)]
    for result in trial.results:
        index = int((result.at_ms - trial.started_ms - from_s * 1000) // BUCKET_MS)
        if 0 <= index < count and result.error != UNFINISHED:
            buckets[index].append(result)
    duration_ms = [sorted(result.duration_ms for result in bucket if not result.error) for bucket in buckets]
    return {
        "at_s": [round(from_s + (i + 0.5) * BUCKET_MS / 1000, 2) for i in range(count)],
        "tps": [len(done) * 1000 / BUCKET_MS for done in duration_ms],
        "p99_ms": [percentile(latencies, 0.99) if latencies else None for latencies in duration_ms],
        "refused": [sum(bool(result.error) for result in bucket) for bucket in buckets],
    }
