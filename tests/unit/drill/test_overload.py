"""Drills of overload: what is measured, what is made of it, and the generator at a real server."""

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
from tests.unit.drill.test_report import a_result, some_samples

BEGAN_MS = 1_700_000_000_000.0
NORMAL = ClientStats(tps=40, p50_ms=10, p99_ms=30, refused=0, failed=0)


def answers(duration_ms: float, per_s: int = 40, error: str = "") -> list[StatementResult]:
    """From two seconds before the trouble to its end."""
    return [StatementResult(BEGAN_MS - 2000 + 1000 * n / per_s, duration_ms, error) for n in range(20 * per_s)]


def half(found: Sequence[StatementResult], failovers: int = 0) -> OverloadTrial:
    felt = ClientStats.from_results(found, BEGAN_MS + 10_000, BEGAN_MS + 18_000)
    return OverloadTrial(
        felt, ClientStats.from_results(found, BEGAN_MS, BEGAN_MS + 18_000), failovers, BEGAN_MS, found, NORMAL
    )


def comparison(protected: OverloadTrial, unprotected: OverloadTrial | None = None) -> OverloadComparison:
    trouble = OverloadScenario("too much", (), {"max_concurrent_statements": 4})
    return OverloadComparison(trouble, 130.0, unprotected or half(answers(3000, per_s=10)), protected)


def test_what_a_crowd_felt() -> None:
    found = [
        *answers(5),
        StatementResult(BEGAN_MS + 10_001, 900, UNFINISHED),
        StatementResult(BEGAN_MS + 10_002, 300, CLIENT_TIMEOUT),
    ]
    felt = ClientStats.from_results(
        [*found, StatementResult(BEGAN_MS + 10_003, 1, "40P01")], BEGAN_MS + 10_000, BEGAN_MS + 18_000
    )
    assert felt == ClientStats(tps=40, p50_ms=5, p99_ms=5, refused=1, failed=1)
    assert ClientStats.from_results([], BEGAN_MS, BEGAN_MS + 8000).p99_ms == 8000


def test_normal_is_what_was_calmer() -> None:
    calm, upset = half(answers(60)), replace(half(answers(3000, per_s=10)), baseline=replace(NORMAL, p99_ms=300))
    assert comparison(calm, upset).baseline == comparison(upset, calm).baseline == NORMAL


def test_a_comparison_is_judged_by_both_halves() -> None:
    good = half(answers(60))
    assert comparison(good).find_problems() == []
    (slow,) = comparison(half(answers(100))).find_problems()
    assert "was 3.3 times normal" in slow
    assert "kept 75%" in comparison(half(answers(60, per_s=30))).find_problems()[0]
    refused = [*answers(60), StatementResult(BEGAN_MS + 1, 1, "53400")]
    assert comparison(half(refused)).find_problems() == [
        "with protection on, 1 statements of critical clients were rejected"
    ]
    assert "failed over 1 times" in comparison(replace(good, failovers=1)).find_problems()[0]
    assert "inconclusive" in comparison(good, unprotected=good).find_problems()[0]


def test_reads_that_show_less_than_was_written_are_no_answers() -> None:
    stale = half([*answers(20, per_s=20), *answers(20, per_s=20, error=STALE)])
    assert (stale.steady_stats.tps, stale.overall_stats.stale, stale.overall_stats.failed) == (20, 360, 0)
    right = half(answers(20))
    assert comparison(right, unprotected=stale).find_problems() == []
    assert "360 reads were stale" in comparison(stale).find_problems()[1]
    result = DrillResult.model_validate(
        {**a_result().model_dump(), **to_result_fields(comparison(right, unprotected=stale))}
    )
    assert "There were 360 stale reads with protection off and 0 with it on." in format_summary(result)


def looks(left_s: float, back_s: float, left: int = 1) -> ReadRoutingHistory:
    """A standby that fell behind after a second, and caught up after twenty; seconds count from the first look."""
    found = ReadRoutingHistory(paused_ms=1000, resumed_ms=20_000)
    for at_s in range(60):
        is_out = left_s <= at_s < back_s
        found.samples.append(ReadRoutingSample(1000.0 * at_s, not is_out, left if at_s >= left_s else 0))
    return found


def test_a_standby_leaves_by_its_bound_and_comes_back_when_it_has_kept_up() -> None:
    assert looks(3, 23).find_problems() == []
    assert "never excluded" in looks(99, 99).find_problems()[0]
    assert "excluded 9000 ms after" in looks(10, 23).find_problems()[0]
    assert "before the delay" in looks(3, 21).find_problems()[0]
    assert "not readmitted within" in looks(3, 99).find_problems()[0]
    assert "excluded 4 times" in looks(3, 23, left=4).find_problems()[0]


def test_the_result_and_its_page_show_both_halves() -> None:
    found = comparison(half(answers(60)))
    result = DrillResult.model_validate({**a_result().model_dump(), **to_result_fields(found)})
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
    page = render_report(result, some_samples(), [], found)
    data = re.search(r'id="data">(.*?)</script>', page, re.DOTALL)
    assert data is not None
    series = json.loads(data[1])["comparison"]
    assert [series[mode][key][0] for mode in ("off", "on") for key in ("tps", "p99_ms")] == [10, 3000, 40, 60]
    assert re.search(r"<td[^>]*>\+0\.25</td><td[^>]*>10</td><td[^>]*>40</td><td[^>]*>3000</td><td[^>]*>60</td>", page)
    assert 'id="throughput"' not in page


def test_a_protection_is_taken_back_whole() -> None:
    policy = {"max_concurrent_statements": 4, "classes": {"critical": {"weight": 100}, "normal": {"weight": 5}}}
    assert build_policy_reset(policy) == {
        "max_concurrent_statements": None,
        "classes": {"critical": None, "normal": None},
    }


def test_every_drill_names_its_critical_clients() -> None:
    troubles = [
        step.action.scenario
        for drill in OVERLOAD_DRILLS
        for step in drill.steps
        if isinstance(step.action, CompareProtection)
    ]
    assert len(troubles) == len(OVERLOAD_DRILLS) - 1  # of those that read what they wrote all are critical
    for trouble in troubles:
        classes = trouble.protected_policy["classes"]
        assert isinstance(classes, dict)
        assert classes["critical"]["application_names"] == ["pay"]


@pytest.fixture
async def server(open_path: Path, bin_dir: Path) -> AsyncIterator[Server]:
    one = Server(open_path, "one", bin_dir)
    one.init()
    await one.start()
    yield one
    one.kill()


async def test_the_generator_asks_as_often_as_it_should(server: Server) -> None:
    steady = ClientGroup("steady", "SELECT %(account)s", clients=4, rate_per_s=100)
    hurried = ClientGroup("hurried", "SELECT pg_sleep(60)", clients=2, timeout_s=0.2)
    async with spawn_generator(f"{server.dsn} password=x", [steady, hurried], seed=1) as clients:
        clients.start(2.0)
        report = await clients.read_report()
    assert report == GeneratorReport.from_dict(report.to_dict())
    steadily = report.results["steady"]
    assert 100 <= len(steadily) <= 201
    assert {answer.error for answer in steadily} <= {"", UNFINISHED}
    assert {answer.error for answer in report.results["hurried"]} == {CLIENT_TIMEOUT, UNFINISHED}


def test_a_critical_client_that_does_not_get_in_is_refused() -> None:
    logins = [StatementResult(BEGAN_MS, 900, error) for error in ("", "53300", UNFINISHED)]
    assert add_failed_logins(replace(NORMAL, refused=1), logins) == replace(NORMAL, refused=3)
