"""What `proxy.py` has measured, and the arithmetic on it: percentiles, ratios within a round, medians and spreads."""

from __future__ import annotations

import math
import statistics
from bisect import bisect
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from typing import Any

COMPILED, INTERPRETED, PGBOUNCER, HAPROXY, DIRECT = "compiled", "plain", "pgbouncer", "haproxy", "direct"
"""Who is measured: Holdfast compiled and not, its peers, and no proxy at all."""
RELAY, RELAY_URING = "relay", "relay-uring"
"""`relay.c`, which only passes bytes on: with epoll, and with io_uring."""
HOLDFAST_BUILDS = (COMPILED, INTERPRETED)
UNPOOLED = (HAPROXY, RELAY, RELAY_URING, DIRECT)
"""With a server connection for each client, and no TLS."""
BASELINE = PGBOUNCER
"""Whose figures all others are divided by."""

_FIELDS = 6  # of a line in pgbench's log: client, number, latency, script, second, microsecond


@dataclass(frozen=True, slots=True, order=True)
class BenchCase:
    """One load."""

    script: str
    mode: str
    clients: int
    tls: bool
    pooling: str


@dataclass(frozen=True, slots=True)
class BenchSample:
    """One load through one pooler in one round."""

    case: BenchCase
    pooler: str
    round: int
    tps: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    """Of the pooler's processes, for a transaction."""


@dataclass(frozen=True, slots=True)
class MemorySample:
    """Of one pooler, for one idle client connection."""

    pooler: str
    tls: bool
    connections: int
    bytes_per_connection: float


@dataclass(frozen=True, slots=True)
class MedianRange:
    """A median and what it lies between."""

    median: float
    low: float
    high: float

    @property
    def spread(self) -> list[float]:
        """The lowest and the highest."""
        return [self.low, self.high]


def summarize(values: Iterable[float]) -> MedianRange | None:
    """None of no values."""
    ordered = sorted(values)
    return MedianRange(statistics.median(ordered), ordered[0], ordered[-1]) if ordered else None


def percentile(ordered: Sequence[float], fraction: float) -> float:
    """The nearest rank: the smallest value that at least that share (0 to 1) does not exceed; raises ValueError."""
    if not ordered:
        raise ValueError("nothing was measured")
    return ordered[max(0, math.ceil(fraction * len(ordered)) - 1)]


def parse_pgbench_log(log: Iterable[str], slices: Sequence[tuple[float, float]]) -> tuple[int, list[float]]:
    """How many of pgbench's log (``--log``) ended within the turns, and the latencies, in order of size, of those that
    also began in the same one.

    Turns are their beginning and end, in seconds of Unix time, one after the other. What failed has no latency and is
    left out, and so is a last line that was cut.
    """
    begins_s = [begin_s for begin_s, _ in slices]
    count, latencies_ms = 0, []
    for fields in map(str.split, log):
        if len(fields) < _FIELDS or not fields[2].isdigit():
            continue
        latency_us, ended_s = int(fields[2]), int(fields[4]) + int(fields[5]) / 1e6
        begin_s, end_s = slices[max(bisect(begins_s, ended_s) - 1, 0)]
        if begin_s < ended_s <= end_s:
            count += 1
            if ended_s - latency_us / 1e6 >= begin_s:
                latencies_ms.append(latency_us / 1000)
    return count, sorted(latencies_ms)


def compute_ratios(samples: Iterable[BenchSample], metric: str) -> dict[tuple[BenchCase, str], list[float]]:
    """Each pooler's ``figure`` (a field of `BenchSample`) divided by the baseline's in the same round of the same cell.

    Rounds in which the baseline has no figure, or 0, are left out.
    """
    samples = list(samples)
    bases = {(s.case, s.round): float(getattr(s, metric)) for s in samples if s.pooler == BASELINE}
    result: dict[tuple[BenchCase, str], list[float]] = {}
    for sample in samples:
        base = bases.get((sample.case, sample.round))
        if base:
            result.setdefault((sample.case, sample.pooler), []).append(getattr(sample, metric) / base)
    return result


@dataclass(frozen=True, slots=True)
class BenchRow:
    """One pooler's medians in one cell, over its rounds; ratios are None without the baseline."""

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
    """One for each cell and pooler, in the order in which they were met first."""
    figures = ("tps", "p50_ms", "p99_ms", "cpu_us")
    by_metric = {metric: compute_ratios(samples, metric) for metric in figures}
    rows = []
    for case, pooler in dict.fromkeys((s.case, s.pooler) for s in samples):
        matching = [s for s in samples if (s.case, s.pooler) == (case, pooler)]
        medians = [statistics.median(getattr(s, metric) for s in matching) for metric in figures]
        compared = [summarize(by_metric[metric].get((case, pooler), ())) for metric in figures]
        rows.append(BenchRow(case, pooler, len(matching), *medians, *compared))
    return rows


def to_json(samples: Sequence[BenchSample], memory: Sequence[MemorySample]) -> dict[str, Any]:
    """``cells`` are Holdfast's, ``peers`` the others'; of ratios the median, and in ``…_spread`` lowest and highest."""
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
        "samples": [{**asdict(s.case), **{k: v for k, v in asdict(s).items() if k != "cell"}} for s in samples],
    }


def _row_to_dict(row: BenchRow) -> dict[str, Any]:
    figures: dict[str, Any] = {
        **asdict(row.case),
        "rounds": row.rounds,
        "tps": row.tps,
        "p50_ms": row.p50_ms,
        "p99_ms": row.p99_ms,
        "cpu_us": row.cpu_us,
    }
    for name in ("tps_ratio", "p50_ratio", "p99_ratio", "cpu_ratio"):
        summary: MedianRange | None = getattr(row, name)
        figures[name] = None if summary is None else summary.median
        figures[f"{name}_spread"] = None if summary is None else summary.spread
    return figures
