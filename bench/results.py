"""Samples and statistics of `proxy.py`: percentiles, per-round ratios, medians and ranges."""

import math
import statistics
from bisect import bisect
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from holdfast_lab.drill.results.measurement import Measurement, make_target

COMPILED = "compiled"
INTERPRETED = "plain"
PGBOUNCER = "pgbouncer"
HAPROXY = "haproxy"
DIRECT = "direct"
"""Names of the measured targets. "plain" is the uncompiled proxy; "direct" connects without a proxy."""
PREVIOUS = "previous"
"""The proxy of another revision. If it is measured, it replaces `BASELINE` in the ratios of each case."""
HOLDFAST_BUILDS = (COMPILED, INTERPRETED)
UNPOOLED = (HAPROXY, DIRECT)
"""Targets that need one server connection per client and are not measured with TLS."""
BASELINE = PGBOUNCER
"""The denominator of all ratios."""
TARGET_RATIOS = {"select-only": 0.9, "tpcb": 0.9, "insert": 0.8}
"""The compiled proxy's throughput relative to `BASELINE`, by script."""

_FIELDS = 6  # per line of the pgbench log: client, transaction, latency, script, second, microsecond


@dataclass(frozen=True, slots=True, order=True)
class BenchCase:
    """Parameters of one pgbench workload."""

    script: str
    mode: str
    clients: int
    tls: bool
    pooling: str


@dataclass(frozen=True, slots=True)
class BenchSample:
    """Measurements of one case through one pooler in one round."""

    case: BenchCase
    pooler: str
    round: int
    tps: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    """CPU time of the pooler's processes per transaction."""


@dataclass(frozen=True, slots=True)
class MemorySample:
    """Memory that one pooler uses per idle client connection."""

    pooler: str
    tls: bool
    connections: int
    bytes_per_connection: float


@dataclass(frozen=True, slots=True)
class MedianRange:
    """Median, minimum and maximum of a series."""

    median: float
    low: float
    high: float

    @property
    def spread(self) -> list[float]:
        return [self.low, self.high]


def summarize(values: Iterable[float]) -> MedianRange | None:
    ordered = sorted(values)
    return MedianRange(statistics.median(ordered), ordered[0], ordered[-1]) if ordered else None


def percentile(ordered: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank percentile of sorted values; ``fraction`` is 0 to 1. Raises ValueError if empty."""
    if not ordered:
        raise ValueError("nothing was measured")
    return ordered[max(0, math.ceil(fraction * len(ordered)) - 1)]


def parse_pgbench_log(log: Iterable[str], slices: Sequence[tuple[float, float]]) -> tuple[int, list[float]]:
    """Return the transaction count and the sorted latencies (ms) from a pgbench ``--log`` file.

    ``slices`` are ascending (begin, end) pairs in Unix time. A transaction is counted if it ended within a slice, and
    its latency is used if it also began in that slice. Failed transactions and a truncated last line are ignored.
    """
    begins_s = [begin_s for begin_s, _ in slices]
    count = 0
    latencies_ms = []
    for fields in map(str.split, log):
        if len(fields) < _FIELDS or not fields[2].isdigit():
            continue
        latency_us = int(fields[2])
        ended_s = int(fields[4]) + int(fields[5]) / 1e6
        begin_s, end_s = slices[max(bisect(begins_s, ended_s) - 1, 0)]
        if begin_s < ended_s <= end_s:
            count += 1
            if ended_s - latency_us / 1e6 >= begin_s:
                latencies_ms.append(latency_us / 1000)
    return count, sorted(latencies_ms)


def compute_ratios(samples: Iterable[BenchSample], metric: str) -> dict[tuple[BenchCase, str], list[float]]:
    """Divide each sample's ``metric`` (a `BenchSample` field) by the baseline's for the same case and round.

    Rounds in which the baseline is missing or 0 are omitted.
    """
    samples = list(samples)
    baseline = PREVIOUS if any(sample.pooler == PREVIOUS for sample in samples) else BASELINE
    bases = {(s.case, s.round): float(getattr(s, metric)) for s in samples if s.pooler == baseline}
    result: dict[tuple[BenchCase, str], list[float]] = {}
    for sample in samples:
        base = bases.get((sample.case, sample.round))
        if base:
            result.setdefault((sample.case, sample.pooler), []).append(getattr(sample, metric) / base)
    return result


@dataclass(frozen=True, slots=True)
class BenchRow:
    """Medians of one pooler and case over all rounds. The ratios are None if the baseline was not measured."""

    case: BenchCase
    pooler: str
    rounds: int
    tps: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    tps_ratio: MedianRange | None
    p50_ratio: MedianRange | None
    p99_ratio: MedianRange | None
    cpu_ratio: MedianRange | None


def build_rows(samples: Sequence[BenchSample]) -> list[BenchRow]:
    """Return one row per case and pooler, in order of first appearance."""
    metrics = ("tps", "p50_ms", "p99_ms", "cpu_us")
    by_metric = {metric: compute_ratios(samples, metric) for metric in metrics}
    rows = []
    for case, pooler in dict.fromkeys((s.case, s.pooler) for s in samples):
        matching = [s for s in samples if (s.case, s.pooler) == (case, pooler)]
        medians = [statistics.median(getattr(s, metric) for s in matching) for metric in metrics]
        compared = [summarize(by_metric[metric].get((case, pooler), ())) for metric in metrics]
        rows.append(BenchRow(case, pooler, len(matching), *medians, *compared))
    return rows


def list_measurements(rows: Iterable[BenchRow]) -> list[Measurement]:
    """Return the CPU time of the compiled proxy and of PgBouncer, and the ratio of their throughputs."""
    measurements = []
    for row in rows:
        script = row.case.script
        if row.pooler == PGBOUNCER:
            measurements.append(Measurement(f"{script}: CPU time of PgBouncer", "note", row.cpu_us, "µs"))
        elif row.pooler == COMPILED:
            ratio = None if row.tps_ratio is None else row.tps_ratio.median
            measurements += [
                Measurement(f"{script}: CPU time of Holdfast", "note", row.cpu_us, "µs"),
                make_target(f"{script}: throughput", ratio, "× PgBouncer", at_least=TARGET_RATIOS[script]),
            ]
    return measurements


def to_json(samples: Sequence[BenchSample], memory: Sequence[MemorySample]) -> dict[str, Any]:
    """Return the content of the file of ``--samples``. ``cells`` are Holdfast's rows, and ``peers`` the others."""
    rows = build_rows(samples)
    bases = {entry.tls: entry.bytes_per_connection for entry in memory if entry.pooler == BASELINE}
    return {
        "cells": [
            {**_row_to_dict(row), "compiled": row.pooler == COMPILED} for row in rows if row.pooler in HOLDFAST_BUILDS
        ],
        "peers": [{**_row_to_dict(row), "pooler": row.pooler} for row in rows if row.pooler not in HOLDFAST_BUILDS],
        "memory": [
            {**asdict(entry), "ratio": entry.bytes_per_connection / bases[entry.tls] if bases.get(entry.tls) else None}
            for entry in memory
        ],
        "samples": [{**asdict(s.case), **{k: v for k, v in asdict(s).items() if k != "case"}} for s in samples],
    }


def _row_to_dict(row: BenchRow) -> dict[str, Any]:
    metrics: dict[str, Any] = {
        **asdict(row.case),
        "rounds": row.rounds,
        "tps": row.tps,
        "p50_ms": row.p50_ms,
        "p99_ms": row.p99_ms,
        "cpu_us": row.cpu_us,
    }
    for name in ("tps_ratio", "p50_ratio", "p99_ratio", "cpu_ratio"):
        summary: MedianRange | None = getattr(row, name)
        metrics[name] = None if summary is None else summary.median
        metrics[f"{name}_spread"] = None if summary is None else summary.spread
    return metrics
