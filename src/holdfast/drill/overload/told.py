"""A comparison in the result, in words and as what charts are drawn from."""

from __future__ import annotations

from typing import Any

from holdfast.drill.overload.compare import Comparison, Half
from holdfast.drill.overload.crowd import UNFINISHED, Answer, percentile
from holdfast.drill.result import Critical
from holdfast.drill.result import Half as HalfResult

BUCKET_MS = 500.0
"""Fine enough to see a pause, coarse enough for a percentile."""


def in_result(found: Comparison) -> dict[str, Any]:
    """The fields of the drill's result."""
    protection = dict(found.trouble.protection)
    return {
        "capacity_tps": None if found.capacity_tps is None else round(found.capacity_tps, 1),
        "unprotected": _half(found, found.unprotected, dict(found.trouble.unprotected)),
        "protected": _half(found, found.protected, protection),
        "ramp": found.climb,
    }


def _half(found: Comparison, half: Half, policy: dict[str, Any]) -> HalfResult:
    tps_ratio, p99_ratio = found.ratios(half)
    felt = half.felt
    critical = Critical(
        tps_ratio=round(tps_ratio, 3),
        p99_ratio=round(p99_ratio, 2),
        refused=half.whole.refused,
        stale=half.whole.stale,
        failovers=half.failovers,
        tps=round(felt.tps, 1),
        p50_ms=round(felt.p50_ms, 1),
        p99_ms=round(felt.p99_ms, 1),
    )
    return HalfResult(critical=critical, policy=policy, servers=half.servers, others_tps=half.others_tps)


def over_time(half: Half, from_s: float, to_s: float) -> dict[str, list[Any]]:
    """Payments a second and their 99th percentile, in buckets; seconds count from the beginning of the trouble."""
    count = int((to_s - from_s) * 1000 / BUCKET_MS)
    buckets: list[list[Answer]] = [[] for _ in range(count)]
    for answer in half.answers:
        index = int((answer.at_ms - half.began_ms - from_s * 1000) // BUCKET_MS)
        if 0 <= index < count and answer.error != UNFINISHED:
            buckets[index].append(answer)
    took_ms = [sorted(answer.took_ms for answer in bucket if not answer.error) for bucket in buckets]
    return {
        "at_s": [round(from_s + (i + 0.5) * BUCKET_MS / 1000, 2) for i in range(count)],
        "tps": [len(took) * 1000 / BUCKET_MS for took in took_ms],
        "p99_ms": [percentile(took, 0.99) if took else None for took in took_ms],
        "refused": [sum(bool(answer.error) for answer in bucket) for bucket in buckets],
    }
