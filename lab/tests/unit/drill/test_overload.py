"""Measurements, evaluation and load generator of the overload drills."""

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast_lab.drill.load.client_group import (
    CLIENT_TIMEOUT,
    STALE,
    UNFINISHED,
    ClientGroup,
    ClientStats,
    StatementResult,
)
from holdfast_lab.drill.overload.compare import (
    CompareProtection,
    OverloadComparison,
    OverloadScenario,
    OverloadTrial,
    add_failed_logins,
    compute_baseline,
)
from holdfast_lab.drill.overload.drills import OVERLOAD_DRILLS, SHORT_TRANSACTIONS, select_trials
from holdfast_lab.drill.overload.generator_process import spawn_generator
from holdfast_lab.drill.overload.lag import LAG_SCENARIO, ReadRoutingHistory, ReadRoutingSample
from holdfast_lab.drill.overload.summary import to_result_fields
from holdfast_lab.drill.report import render_report
from holdfast_lab.drill.results.result import DrillResult
from holdfast_lab.drill.results.summary import format_figures, format_headline, format_summary
from lab.tests.unit.drill.test_report import make_result, make_samples
from tests.support.drill.servers import Server
from tests.support.messages import assert_facts

BEGAN_MS = 1_700_000_000_000.0
CRITICAL_POLICY = {"classes": {"critical": {"application_names": ["pay"]}}}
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
    scenario = OverloadScenario("too much", ())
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


def test_single_stall_does_not_raise_the_baseline() -> None:
    stall = [StatementResult(BEGAN_MS + 1000, 500, "")] * 20
    assert compute_baseline([*make_results(10), *stall], BEGAN_MS, BEGAN_MS + 10_000).p99_ms == 10


def test_unannounced_overload_requires_throughput_and_progress_but_not_latency() -> None:
    scenario = OverloadScenario("too much", (), critical=SHORT_TRANSACTIONS)
    slow = replace(make_trial(make_results(300)), others_tps=0.5)
    comparison = replace(make_comparison(slow), scenario=scenario)
    assert comparison.find_problems() == []
    assert "no statement" in replace(comparison, protected=replace(slow, others_tps=0.0)).find_problems()[0]
    assert "inconclusive" in replace(comparison, unprotected=slow).find_problems()[0]


def test_comparison_evaluates_both_trials() -> None:
    good = make_trial(make_results(60))
    assert make_comparison(good).find_problems() == []
    assert "kept 40%" in make_comparison(make_trial(make_results(60, per_s=16))).find_problems()[0]
    refused = [*make_results(60), StatementResult(BEGAN_MS + 1, 1, "53400")]
    (problem,) = make_comparison(make_trial(refused)).find_problems()
    assert_facts(problem, 1, "critical", "rejected")
    assert "failed over 1 times" in make_comparison(replace(good, failovers=1)).find_problems()[0]
    assert "inconclusive" in make_comparison(good, unprotected=good).find_problems()[0]


def test_missed_targets_pass_only_if_the_control_is_measurably_worse() -> None:
    slow = make_trial(make_results(120, per_s=30))
    comparison = make_comparison(slow)
    assert comparison.find_problems() == []
    assert [target.summary for target in comparison.list_targets()] == [
        "75 % (control 25 %; target ≥ 90 %: missed)",
        "4 × normal (control 100 × normal; target ≤ 3 × normal: missed)",
    ]
    (problem,) = make_comparison(slow, make_trial(make_results(140, per_s=28))).find_problems()
    assert "not do measurably better" in problem


def test_difference_within_noise_does_not_show_a_protection() -> None:
    (problem,) = make_comparison(make_trial(make_results(89)), make_trial(make_results(91))).find_problems()
    assert "not do measurably better" in problem


@pytest.mark.parametrize(("on", "off", "passes"), [(1, 2, True), (1, 1, False), (2, 3, False)])
def test_second_failover_of_the_control_alone_shows_a_protection(on: int, off: int, passes: bool) -> None:
    trial = make_trial(make_results(3000))
    comparison = make_comparison(replace(trial, failovers=on), replace(trial, failovers=off))
    comparison = replace(comparison, scenario=replace(comparison.scenario, max_failovers=1))
    assert (comparison.find_problems() == []) is passes


def test_stale_reads_do_not_count_as_throughput() -> None:
    stale = make_trial([*make_results(20, per_s=20), *make_results(20, per_s=20, error=STALE)])
    assert (stale.steady_stats.tps, stale.overall_stats.stale, stale.overall_stats.failed) == (20, 360, 0)
    right = make_trial(make_results(20))
    assert make_comparison(right, unprotected=stale).find_problems() == []
    assert "360 reads were stale" in make_comparison(stale).find_problems()[0]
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
    assert routing_history(12, 23).find_problems() == []
    assert "never excluded" in routing_history(99, 99).find_problems()[0]
    assert "excluded 14000 ms after" in routing_history(15, 23).find_problems()[0]
    assert "before the delay" in routing_history(12, 21).find_problems()[0]
    assert "not readmitted within" in routing_history(12, 99).find_problems()[0]
    assert "excluded 4 times" in routing_history(12, 23, left=4).find_problems()[0]


def test_result_and_report_show_both_trials() -> None:
    measured = make_comparison(make_trial(make_results(60)))
    result = DrillResult.model_validate({**make_result().model_dump(), **to_result_fields(measured)})
    assert result.unprotected is not None
    assert result.protected is not None
    assert (result.protected.critical.tps_ratio, result.protected.critical.p99_ratio) == (1.0, 2.0)
    assert result.unprotected.critical.tps_ratio == 0.25
    assert result.protected.policy == CRITICAL_POLICY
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


def test_policies_name_at_most_the_critical_class() -> None:
    for drill in OVERLOAD_DRILLS:
        action = drill.steps[0].action
        for scenario in action.scenarios if isinstance(action, CompareProtection) else (LAG_SCENARIO,):
            assert scenario.protected_policy == ({} if drill.name == "unannounced-overload" else CRITICAL_POLICY)


def test_partial_drill_has_its_own_name() -> None:
    part = select_trials(OVERLOAD_DRILLS[0], "sorts", has_control=False)
    assert part.name == "unannounced-overload.sorts.no-control"
    assert_facts(part.fault, 80, "sort")
    assert "scan" not in part.fault
    with pytest.raises(ConfigurationError, match="choose from scans, sorts, dropped-index"):
        select_trials(OVERLOAD_DRILLS[0], "joins", has_control=True)


@pytest.fixture
async def server(open_path: Path, bin_dir: Path) -> AsyncIterator[Server]:
    instance = Server(open_path, "one", bin_dir)
    instance.init()
    await instance.start()
    yield instance
    instance.kill()


async def test_generator_applies_rate_timeout_and_transaction(server: Server) -> None:
    groups = [
        ClientGroup("steady", "SELECT %(account)s", clients=4, rate_per_s=100),
        ClientGroup("hurried", "SELECT pg_sleep(60)", clients=2, timeout_s=0.2),
        ClientGroup("explicit", "SAVEPOINT requires_transaction", clients=1, rate_per_s=10, in_transaction=True),
    ]
    async with spawn_generator(f"{server.dsn} password=x", groups, seed=1) as clients:
        started_s = time.time()
        clients.start()
        while True:
            await asyncio.sleep(1)
            results = await clients.read_results()
            outcomes = {name: {result.error for result in group} - {UNFINISHED} for name, group in results.items()}
            if len(results["steady"]) >= 100 and all(outcomes.values()):
                break
        assert len(results["steady"]) <= 100 * (time.time() - started_s) + 1
    assert outcomes == {"steady": {""}, "hurried": {CLIENT_TIMEOUT}, "explicit": {""}}
    assert results["hurried"][-1].error == UNFINISHED


def test_failed_logins_count_as_rejections() -> None:
    logins = [StatementResult(BEGAN_MS, 900, error) for error in ("", "53300", UNFINISHED)]
    assert add_failed_logins(replace(NORMAL, refused=1), logins) == replace(NORMAL, refused=3)
