"""Measurements, evaluation and load generator of the overload drills."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.drill.load.client_group import (
    CLIENT_TIMEOUT,
    STALE,
    UNFINISHED,
    ClientGroup,
    ClientStats,
    GeneratorReport,
    StatementResult,
)
from holdfast.drill.overload.compare import (
    CompareProtection,
    OverloadComparison,
    OverloadScenario,
    OverloadTrial,
    add_failed_logins,
    build_policy_reset,
)
from holdfast.drill.overload.drills import OVERLOAD_DRILLS
from holdfast.drill.overload.generator_process import spawn_generator
from holdfast.drill.overload.lag import ReadRoutingHistory, ReadRoutingSample
from holdfast.drill.overload.summary import to_result_fields
from holdfast.drill.report import render_report
from holdfast.drill.results.result import DrillResult
from holdfast.drill.results.summary import format_figures, format_headline, format_summary
from tests.support.drill.servers import Server
from tests.unit.drill.test_report import make_result, make_samples

BEGAN_MS = 1_700_000_000_000.0
NORMAL = ClientStats(tps=40, p50_ms=10, p99_ms=30, refused=0, failed=0)


def make_results(duration_ms: float, per_s: int = 40, error: str = "") -> list[StatementResult]:
    """Build results from 2 s before the overload to its end."""
    return [StatementResult(BEGAN_MS - 2000 + 1000 * n / per_s, duration_ms, error) for n in range(20 * per_s)]


def make_trial(measured: Sequence[StatementResult], failovers: int = 0) -> OverloadTrial:
    stats = ClientStats.from_results(measured, BEGAN_MS + 10_000, BEGAN_MS + 18_000)
    return OverloadTrial(
        stats, ClientStats.from_results(measured, BEGAN_MS, BEGAN_MS + 18_000), failovers, BEGAN_MS, measured, NORMAL
    )


def make_comparison(protected: OverloadTrial, unprotected: OverloadTrial | None = None) -> OverloadComparison:
    scenario = OverloadScenario("too much", (), {"max_concurrent_statements": 4})
    return OverloadComparison(scenario, 130.0, unprotected or make_trial(make_results(3000, per_s=10)), protected)


def test_client_stats_separate_successes_rejections_and_failures() -> None:
    measured = [
        *make_results(5),
        StatementResult(BEGAN_MS + 10_001, 900, UNFINISHED),
        StatementResult(BEGAN_MS + 10_002, 300, CLIENT_TIMEOUT),
    ]
    stats = ClientStats.from_results(
        [*measured, StatementResult(BEGAN_MS + 10_003, 1, "40P01")], BEGAN_MS + 10_000, BEGAN_MS + 18_000
    )
    assert stats == ClientStats(tps=40, p50_ms=5, p99_ms=5, refused=1, failed=1)
    assert ClientStats.from_results([], BEGAN_MS, BEGAN_MS + 8000).p99_ms == 8000


def test_baseline_is_taken_from_faster_trial() -> None:
    fast, slow = (
        make_trial(make_results(60)),
        replace(make_trial(make_results(3000, per_s=10)), baseline=replace(NORMAL, p99_ms=300)),
    )
    assert make_comparison(fast, slow).baseline == make_comparison(slow, fast).baseline == NORMAL


def test_comparison_evaluates_both_trials() -> None:
    good = make_trial(make_results(60))
    assert make_comparison(good).find_problems() == []
    (slow,) = make_comparison(make_trial(make_results(100))).find_problems()
    assert "was 3.3 times normal" in slow
    assert "kept 75%" in make_comparison(make_trial(make_results(60, per_s=30))).find_problems()[0]
    refused = [*make_results(60), StatementResult(BEGAN_MS + 1, 1, "53400")]
    assert make_comparison(make_trial(refused)).find_problems() == [
        "with protection on, 1 statements of critical clients were rejected"
    ]
    assert "failed over 1 times" in make_comparison(replace(good, failovers=1)).find_problems()[0]
    assert "inconclusive" in make_comparison(good, unprotected=good).find_problems()[0]


def test_stale_reads_do_not_count_as_throughput() -> None:
    stale = make_trial([*make_results(20, per_s=20), *make_results(20, per_s=20, error=STALE)])
    assert (stale.steady_stats.tps, stale.overall_stats.stale, stale.overall_stats.failed) == (20, 360, 0)
    right = make_trial(make_results(20))
    assert make_comparison(right, unprotected=stale).find_problems() == []
    assert "360 reads were stale" in make_comparison(stale).find_problems()[1]
    result = DrillResult.model_validate(
        {**make_result().model_dump(), **to_result_fields(make_comparison(right, unprotected=stale))}
    )
    assert "There were 360 stale reads with protection off and 0 with it on." in format_summary(result)


def routing_history(left_s: float, back_s: float, left: int = 1) -> ReadRoutingHistory:
    """Build one sample per second for a standby whose replay is paused from 1 s to 20 s."""
    measured = ReadRoutingHistory(paused_ms=1000, resumed_ms=20_000)
    for at_s in range(60):
        is_out = left_s <= at_s < back_s
        measured.samples.append(ReadRoutingSample(1000.0 * at_s, not is_out, left if at_s >= left_s else 0))
    return measured


def test_lagging_standby_must_be_excluded_and_readmitted_on_time() -> None:
    assert routing_history(3, 23).find_problems() == []
    assert "never excluded" in routing_history(99, 99).find_problems()[0]
    assert "excluded 9000 ms after" in routing_history(10, 23).find_problems()[0]
    assert "before the delay" in routing_history(3, 21).find_problems()[0]
    assert "not readmitted within" in routing_history(3, 99).find_problems()[0]
    assert "excluded 4 times" in routing_history(3, 23, left=4).find_problems()[0]


def test_result_and_report_show_both_trials() -> None:
    measured = make_comparison(make_trial(make_results(60)))
    result = DrillResult.model_validate({**make_result().model_dump(), **to_result_fields(measured)})
    assert result.unprotected is not None
    assert result.protected is not None
    assert (result.protected.critical.tps_ratio, result.protected.critical.p99_ratio) == (1.0, 2.0)
    assert result.unprotected.critical.tps_ratio == 0.25
    assert result.protected.policy == {"max_concurrent_statements": 4}
    assert format_headline(result).startswith(
        "Critical clients kept 100% of their throughput with protection on, and 25%"
    )
    assert dict(format_figures(result))["critical clients, protection on"].startswith(
        "100% of normal throughput, 2.0 times"
    )
    page = render_report(result, make_samples(), [], measured)
    data = re.search(r'id="data">(.*?)</script>', page, re.DOTALL)
    assert data is not None
    series = json.loads(data[1])["comparison"]
    assert [series[mode][key][0] for mode in ("off", "on") for key in ("tps", "p99_ms")] == [10, 3000, 40, 60]
    assert re.search(r"<td[^>]*>\+0\.25</td><td[^>]*>10</td><td[^>]*>40</td><td[^>]*>3000</td><td[^>]*>60</td>", page)
    assert 'id="throughput"' not in page


def test_policy_reset_clears_every_setting() -> None:
    policy = {"max_concurrent_statements": 4, "classes": {"critical": {"weight": 100}, "normal": {"weight": 5}}}
    assert build_policy_reset(policy) == {
        "max_concurrent_statements": None,
        "classes": {"critical": None, "normal": None},
    }


def test_every_scenario_defines_critical_class() -> None:
    scenarios = [
        step.action.scenario
        for drill in OVERLOAD_DRILLS
        for step in drill.steps
        if isinstance(step.action, CompareProtection)
    ]
    assert len(scenarios) == len(OVERLOAD_DRILLS) - 1  # the read routing drill has only critical clients
    for scenario in scenarios:
        classes = scenario.protected_policy["classes"]
        assert isinstance(classes, dict)
        assert classes["critical"]["application_names"] == ["pay"]


@pytest.fixture
async def server(open_path: Path, bin_dir: Path) -> AsyncIterator[Server]:
    instance = Server(open_path, "one", bin_dir)
    instance.init()
    await instance.start()
    yield instance
    instance.kill()


async def test_generator_applies_rate_and_timeout(server: Server) -> None:
    steady = ClientGroup("steady", "SELECT %(account)s", clients=4, rate_per_s=100)
    timed_out = ClientGroup("hurried", "SELECT pg_sleep(60)", clients=2, timeout_s=0.2)
    async with spawn_generator(f"{server.dsn} password=x", [steady, timed_out], seed=1) as clients:
        clients.start(2.0)
        report = await clients.read_report()
    assert report == GeneratorReport.from_dict(report.to_dict())
    steady_results = report.results["steady"]
    assert 100 <= len(steady_results) <= 201
    assert {result.error for result in steady_results} <= {"", UNFINISHED}
    assert {result.error for result in report.results["hurried"]} == {CLIENT_TIMEOUT, UNFINISHED}


def test_failed_logins_count_as_rejections() -> None:
    logins = [StatementResult(BEGAN_MS, 900, error) for error in ("", "53300", UNFINISHED)]
    assert add_failed_logins(replace(NORMAL, refused=1), logins) == replace(NORMAL, refused=3)
