"""Evaluation of a ramp from server load samples and client results."""

from dataclasses import replace

import pytest

from holdfast.core.model.event import Event
from holdfast_lab.drill.load.client_group import StatementResult
from holdfast_lab.drill.overload.compare import OverloadComparison
from holdfast_lab.drill.overload.ramp_check import build_ramp_steps, measure_recovery
from holdfast_lab.drill.overload.server_load import ServerLoadSample
from holdfast_lab.drill.overload.summary import to_result_fields
from holdfast_lab.drill.report import render_report
from holdfast_lab.drill.results.result import DrillResult, PeakServerLoad, RampResult, RampStepResult
from holdfast_lab.drill.results.summary import format_figures
from lab.tests.unit.drill.test_overload import make_comparison, make_results, make_trial
from lab.tests.unit.drill.test_report import make_result, make_samples

RAMP_EVENTS = [("started", -9000, 99), ("started", 500, 8), ("step", 1500, 16), ("step", 2500, 8), ("ended", 5000, 0)]
"""Ramp events as (kind, time, limit). The primary fails at 0; the first event is from an earlier failover."""


def steps(active_by_ms: dict[int, int], possibly_long: int = 0) -> tuple[RampStepResult, ...]:
    events = [Event(at_ms, "proxy", f"ramp.{kind}", 2, detail={"limit": limit}) for kind, at_ms, limit in RAMP_EVENTS]
    samples = [ServerLoadSample(at_ms, "n2", active, possibly_long, 30, 97) for at_ms, active in active_by_ms.items()]
    return build_ramp_steps(events, samples, 0)


def ramp_comparison(**changes: object) -> OverloadComparison:
    ramp_steps = steps({600: 8, 1600: 16, 2600: 15, 3600: 7, 5100: 40})
    servers = PeakServerLoad(active=40, connections=50, max_connections=97)
    good = RampResult(
        steps=ramp_steps, peak_tps=500, recovery_ms=7000, critical_refused=0, failovers=1, servers=servers
    )
    return replace(make_comparison(make_trial(make_results(60))), ramp=good.model_copy(update=changes))


def test_respected_ramp_passes_and_is_reported() -> None:
    comparison = ramp_comparison()
    assert comparison.find_problems() == []
    result = DrillResult.model_validate({**make_result().model_dump(), **to_result_fields(comparison)})
    assert dict(format_figures(result))["ramp: peak concurrency of limit"] == "8 of 8, 16 of 16, 7 of 8"
    assert '<td class="n">8</td><td class="n">7</td>' in render_report(result, make_samples(), [], comparison)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"steps": steps({600: 9})}, "ran 9 statements concurrently while the ramp limit was 8"),
        ({"steps": steps({400: 30})}, "ran 30 statements"),
        ({"steps": steps({600: 14}, possibly_long=5)}, "ran 9 statements"),
        ({"steps": steps({600: 19}, possibly_long=13)}, "ran 11 statements"),
        ({"steps": steps({600: 8, 3600: 15})}, "ran 15 statements"),
        ({"steps": steps({600: 7, 1600: 5})}, "inconclusive"),
        ({"steps": build_ramp_steps([], [], 0)}, "without a ramp"),
        ({"failovers": 2}, "2 times"),
        ({"servers": PeakServerLoad(active=1, connections=97, max_connections=97)}, "97 of 97 connections"),
        ({"recovery_ms": None}, "did not recover to 90% within 180 s"),
        ({"critical_refused": 1}, "critical clients were rejected"),
    ],
)
def test_ramp_violation_fails_drill(changes: dict[str, object], message: str) -> None:
    (problem,) = ramp_comparison(**changes).find_problems()
    assert message in problem


def test_slow_recovery_only_misses_a_target() -> None:
    comparison = ramp_comparison(recovery_ms=70_000)
    assert comparison.find_problems() == []
    assert [target.name for target in comparison.list_targets() if not target.met] == ["recovery of throughput"]


def test_recovery_requires_sustained_throughput() -> None:
    def done(from_s: int, to_s: int, error: str = "") -> list[StatementResult]:
        return [StatementResult(at_ms, 1, error) for at_ms in range(1000 * from_s, 1000 * to_s, 10)]

    assert measure_recovery([*done(-15, 0), *done(2, 4), *done(10, 60)], 0) == (100, 14_500)
    assert measure_recovery([*done(-15, 0), *done(0, 60, "53400")], 0) == (100, None)
    assert measure_recovery([], 0) == (0, None)
