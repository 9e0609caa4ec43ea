"""The comparison of a canary with the unchanged standbys, and the stages in which its share grows.

Reads that are close in time are not independent: one checkpoint or stall delays hundreds of them. The unit of the test
is therefore a period. For each, it takes the fraction of the canary's reads beyond a tolerance, minus the fraction of
the control's reads beyond the reference, which cancels noise that both have in common. A one-sided t-test of these
differences finds harm only if it persists (the method of batch means; Law, Simulation Modeling and Analysis, ch. 9).
"""

import math
import re
import statistics
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from holdfast.core.config.policy import Policy
from holdfast.core.model.canary import FAILED_BUCKET, find_bucket, get_duration_ms
from holdfast.core.model.formatting import pluralize
from holdfast.features.canary.types import Assessment, CanaryResult, Histograms, Period, Stage

MIN_READS: Final = 1000
"""Measured reads that the canary and the control each need at equal shares. Ten of them lie beyond the p99."""
MAX_EXTENSION_S: Final = 60
"""Time for which the last stage continues while the result is inconclusive."""
_SIGNIFICANCE: Final = 0.01
"""The level of one assessment, which its tests share (Bonferroni). Assessments are repeated, but the tolerances
keep a harmless change far from the boundary of each test."""
_DOUBT: Final = 0.05
"""The level at which a single statement keeps a change from passing."""
_HARMFUL_ERROR_RATE: Final = 0.01
_MAX_BATCHES: Final = 20
_MAX_ERROR_BATCHES: Final = 40
_MIN_OFFSET_READS: Final = 30
_NOT_EXERCISED: Final = re.compile(
    r"(wal|checkpoint|autovacuum|vacuum|archive|bgwriter|commit|synchronous|maintenance|logical|gin_pending)(_|\Z)"
    r"|(min|max)_(wal|slot|replication|logical|sync|prepared|parallel_(maintenance|apply)|connections)"
    r"|default_(statistics|toast|table)|backend_flush_after|(local|session)_preload_libraries"
)


class _Tolerance(NamedTuple):
    """The amount by which the canary may be worse in the periods of ``stages``."""

    stages: tuple[Stage, ...]
    min_periods: int
    quantile: float | None
    """None for errors."""
    factor: float = 1.0
    margin: float = 0.0
    """Milliseconds, or a fraction of the reads for errors."""


# A server with few reads has colder caches, so only gross harm counts while the shares differ.
_WARM: Final = (Stage.SMALL_SHARE, Stage.EQUAL_SHARE)
_TOLERANCES: Final = (
    _Tolerance(tuple(Stage), 4, None, margin=0.05),
    _Tolerance((Stage.EQUAL_SHARE,), 8, None, margin=0.001),
    *(_Tolerance(_WARM, 4, quantile, 4.0, 2.0) for quantile in (0.99, 0.5)),
    *(_Tolerance((Stage.EQUAL_SHARE,), 8, quantile, math.sqrt(2), 0.2) for quantile in (0.99, 0.5)),
)


class _Difference(NamedTuple):
    """The canary's fraction of bad reads minus the control's, and its variance if reads were independent."""

    value: float
    variance: float
    weight: float


class _Test(NamedTuple):
    """The result of one t-test. ``excess`` is the fraction of the canary's reads beyond the tolerance."""

    tolerance: _Tolerance
    fingerprint: str | None
    """None for all statements together."""
    excess: float
    standard_error: float
    p_value: float


def plan_stages(standby_count: int, observation_s: int, *, has_restarted: bool) -> list[tuple[Stage, int]]:
    """Return the stage and the canary's share in percent for each second. The last one repeats if necessary."""
    equal = round(100 / standby_count)  # a larger share would compare servers under different loads
    tenth = min(10, equal)
    start = [(Stage.WARM_UP, 1)] + [(Stage.WARM_UP if has_restarted else Stage.SMALL_SHARE, 1)] * 2
    refill = [(Stage.WARM_UP, tenth)] * (observation_s // 2 if has_restarted else 0)
    small = [(Stage.SMALL_SHARE, tenth)] * 4
    return [*start, *refill, *small, (Stage.WARM_UP, equal), *[(Stage.EQUAL_SHARE, equal)] * observation_s]


def choose_canary(standbys: Iterable[str], primary: str, policy: Policy) -> str:
    """Return the standby that is least likely to be promoted."""

    def rank(node: str) -> tuple[bool, int, bool, str]:
        tags = policy.get_tags(node)
        return tags.promotable, tags.priority, tags.zone == policy.get_tags(primary).zone, node

    return min(standbys, key=rank)


def list_unexercised(names: Iterable[str]) -> list[str]:
    """Return the parameters whose main effect is on writes, maintenance, replication or logins."""
    return sorted(filter(_NOT_EXERCISED.match, names))


def compute_offsets_ms(before: Sequence[Period]) -> dict[str, float]:
    """Return by how much the canary's median was higher before the change, for example because of its distance."""
    return {
        fingerprint: max(0.0, _find_quantile_ms(canary, 0.5) - _find_quantile_ms(control, 0.5))
        for fingerprint, (canary, control) in _add_up(before).items()
        if min(_count_successes(canary), _count_successes(control)) >= _MIN_OFFSET_READS
    }


def assess(periods: Sequence[Period], offsets_ms: Mapping[str, float]) -> Assessment:
    """Compare the canary with the control in the periods since the change."""
    tests = [test for tolerance in _TOLERANCES for test in _run_tests(periods, tolerance, offsets_ms)]
    if harmful := [test for test in tests if test.p_value * len(tests) < _SIGNIFICANCE]:
        worst = min(harmful, key=lambda test: (test.fingerprint is None, test.p_value))
        return Assessment(CanaryResult.HARMFUL, _describe(worst, periods))
    tests = [test for test in tests if test.tolerance.stages == (Stage.EQUAL_SHARE,)]
    compared = [pair for pair in _add_up(p for p in periods if p.stage is Stage.EQUAL_SHARE).values() if all(pair)]
    canary, control = (sum(pair[side].total() for pair in compared) for side in (0, 1))
    reads = f"{canary:,} reads on the canary and {control:,} on the unchanged standbys"
    if min(canary, control) < MIN_READS or not tests:
        return Assessment(CanaryResult.INCONCLUSIVE, f"only {reads} were comparable, and each needs {MIN_READS:,}")
    if doubtful := [test for test in tests if _is_doubtful(test)]:
        detail = _describe(min(doubtful, key=lambda test: test.p_value), periods)
        return Assessment(CanaryResult.INCONCLUSIVE, f"harm was neither shown nor ruled out: {detail}")
    statements = pluralize(len({test.fingerprint for test in tests} - {None}), "statement")
    return Assessment(CanaryResult.PASSED, f"errors and latency are no worse for {statements}, in {reads}")


def _is_doubtful(test: _Test) -> bool:
    if test.fingerprint is not None:
        return test.p_value < _DOUBT
    highest = test.excess + test.tolerance.margin + 2 * test.standard_error
    return highest > _HARMFUL_ERROR_RATE if test.tolerance.quantile is None else test.excess > 0


def _run_tests(periods: Sequence[Period], tolerance: _Tolerance, offsets_ms: Mapping[str, float]) -> Iterator[_Test]:
    """Test each statement, and all together. The latter is stratified, so that different mixes do not matter."""
    periods = [period for period in periods if period.stage in tolerance.stages]
    by_period: list[list[_Difference]] = [[] for _ in periods]
    usual_offset_ms = statistics.median(offsets_ms.values() or [0.0])
    for fingerprint, totals in _add_up(periods).items():
        limits = None
        if tolerance.quantile is not None:
            reference_ms = _find_quantile_ms(totals.control, tolerance.quantile)
            expected_ms = reference_ms + offsets_ms.get(fingerprint, usual_offset_ms)
            limit_ms = max(tolerance.factor * expected_ms, expected_ms + tolerance.margin)
            limits = find_bucket(limit_ms), find_bucket(reference_ms)
        differences = []
        for period, others in zip(periods, by_period, strict=True):
            if fingerprint in period.statements and (found := _subtract(period.statements[fingerprint], limits)):
                differences.append(found)
                others.append(found)
        if len(differences) >= tolerance.min_periods:
            yield _test_mean(differences, tolerance, fingerprint)
    if len(combined := [_average(differences) for differences in by_period if differences]) >= tolerance.min_periods:
        yield _test_mean(combined, tolerance, None)


def _subtract(histograms: Histograms, limits: tuple[int, int] | None) -> _Difference | None:
    """Compare the reads above each side's bucket in ``limits``, or without ``limits`` the failed ones."""
    if limits is None:
        bad = [side[FAILED_BUCKET] for side in histograms]
        total = [side.total() for side in histograms]
    else:
        bad = [sum(n for b, n in side.items() if b > limit) for side, limit in zip(histograms, limits, strict=True)]
        total = [_count_successes(side) for side in histograms]
    if not all(total):
        return None
    pooled = sum(bad) / sum(total)
    weight = 1 / (1 / total[0] + 1 / total[1])
    return _Difference(bad[0] / total[0] - bad[1] / total[1], pooled * (1 - pooled) / weight, weight)


def _average(differences: Sequence[_Difference]) -> _Difference:
    weight = sum(d.weight for d in differences)
    value = sum(d.value * d.weight for d in differences) / weight
    return _Difference(value, sum(d.variance * d.weight**2 for d in differences) / weight**2, weight)


def _test_mean(differences: Sequence[_Difference], tolerance: _Tolerance, fingerprint: str | None) -> _Test:
    # Longer batches absorb disturbances that last longer. Latency drifts, whereas errors come in short bursts.
    size = math.ceil(len(differences) / (_MAX_ERROR_BATCHES if tolerance.quantile is None else _MAX_BATCHES))
    batches = [_average(differences[start : start + size]) for start in range(0, len(differences), size)]
    count = len(batches)
    excess = statistics.fmean(b.value for b in batches)
    # A few batches can agree by chance, so the variance is at least that of independent reads.
    observed = sum((b.value - excess) ** 2 for b in batches) / (count - 1)
    standard_error = math.sqrt(max(observed, statistics.fmean(b.variance for b in batches)) / count)
    excess -= tolerance.margin if tolerance.quantile is None else 0.0
    p_value = _compute_t_tail(excess / standard_error, count - 1) if excess > 0 else 1.0
    return _Test(tolerance, fingerprint, excess, standard_error, p_value)


def _compute_t_tail(t: float, degrees: int) -> float:
    """Return P(T > t) for Student's distribution and t > 0 (Wallace, Ann. Math. Statist. 30, 1959)."""
    z = math.sqrt(degrees * math.log1p(t * t / degrees)) * (8 * degrees + 1) / (8 * degrees + 3)
    return math.erfc(z / math.sqrt(2)) / 2


def _describe(test: _Test, periods: Sequence[Period]) -> str:
    totals = _add_up(period for period in periods if period.stage in test.tolerance.stages)
    chosen = [pair for fingerprint, pair in totals.items() if test.fingerprint in (None, fingerprint)]
    sides = [sum((pair[side] for pair in chosen), Counter[int]()) for side in (0, 1)]
    if (quantile := test.tolerance.quantile) is None:
        metric = "error rate"
        values = [f"{100 * side[FAILED_BUCKET] / side.total():.1f} %" for side in sides]
    else:
        metric = f"p{100 * quantile:.0f}"
        values = [f"{_find_quantile_ms(side, quantile):,.1f} ms" for side in sides]
    subject = "all statements" if test.fingerprint is None else f"statement {test.fingerprint}"
    return f"the {metric} of {subject} was {values[0]} on the canary and {values[1]} on the unchanged standbys"


def _add_up(periods: Iterable[Period]) -> dict[str, Histograms]:
    totals: dict[str, Histograms] = {}
    for period in periods:
        for fingerprint, (canary, control) in period.statements.items():
            total = totals.setdefault(fingerprint, Histograms(Counter(), Counter()))
            total.canary.update(canary)
            total.control.update(control)
    return totals


def _count_successes(histogram: Counter[int]) -> int:
    return histogram.total() - histogram[FAILED_BUCKET]


def _find_quantile_ms(histogram: Counter[int], quantile: float) -> float:
    remaining = quantile * _count_successes(histogram)
    for bucket in sorted(histogram.keys() - {FAILED_BUCKET}):
        if (remaining := remaining - histogram[bucket]) <= 0:
            return get_duration_ms(bucket)
    return 0.0
