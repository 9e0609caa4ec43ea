"""Drills of overload: what is measured, what is made of it, and the generator at a real server."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.drill.overload.compare import Compare, Comparison, Half, Trouble, with_logins, without
from holdfast.drill.overload.crowd import GAVE_UP, STALE, UNFINISHED, Answer, Crowd, Felt, Report
from holdfast.drill.overload.drills import OVERLOAD
from holdfast.drill.overload.lag import Look, Membership
from holdfast.drill.overload.source import source
from holdfast.drill.overload.told import in_result
from holdfast.drill.report import render_report
from holdfast.drill.result import DrillResult
from holdfast.drill.words import figures, headline, story
from tests.drill.servers import Server
from tests.drill.test_report import a_result, some_samples

BEGAN_MS = 1_700_000_000_000.0
NORMAL = Felt(tps=40, p50_ms=10, p99_ms=30, refused=0, failed=0)


def answers(took_ms: float, per_s: int = 40, error: str = "") -> list[Answer]:
    """From two seconds before the trouble to its end."""
    return [Answer(BEGAN_MS - 2000 + 1000 * n / per_s, took_ms, error) for n in range(20 * per_s)]


def half(found: Sequence[Answer], failovers: int = 0) -> Half:
    felt = Felt.of(found, BEGAN_MS + 10_000, BEGAN_MS + 18_000)
    return Half(felt, Felt.of(found, BEGAN_MS, BEGAN_MS + 18_000), failovers, BEGAN_MS, found, NORMAL)


def comparison(protected: Half, unprotected: Half | None = None) -> Comparison:
    trouble = Trouble("too much", (), {"statements_max": 4})
    return Comparison(trouble, 130.0, unprotected or half(answers(3000, per_s=10)), protected)


def test_what_a_crowd_felt() -> None:
    found = [*answers(5), Answer(BEGAN_MS + 10_001, 900, UNFINISHED), Answer(BEGAN_MS + 10_002, 300, GAVE_UP)]
    felt = Felt.of([*found, Answer(BEGAN_MS + 10_003, 1, "40P01")], BEGAN_MS + 10_000, BEGAN_MS + 18_000)
    assert felt == Felt(tps=40, p50_ms=5, p99_ms=5, refused=1, failed=1)
    assert Felt.of([], BEGAN_MS, BEGAN_MS + 8000).p99_ms == 8000


def test_normal_is_what_was_calmer() -> None:
    calm, upset = half(answers(60)), replace(half(answers(3000, per_s=10)), normal=replace(NORMAL, p99_ms=300))
    assert comparison(calm, upset).normal == comparison(upset, calm).normal == NORMAL


def test_a_comparison_is_judged_by_both_halves() -> None:
    good = half(answers(60))
    assert comparison(good).problems() == []
    (slow,) = comparison(half(answers(100))).problems()
    assert "waited 3.3 times as long" in slow
    assert "kept 75%" in comparison(half(answers(60, per_s=30))).problems()[0]
    refused = [*answers(60), Answer(BEGAN_MS + 1, 1, "53400")]
    assert comparison(half(refused)).problems() == ["with protection on, 1 statements of critical clients were refused"]
    assert "failed over 1 times" in comparison(replace(good, failovers=1)).problems()[0]
    assert "proves nothing" in comparison(good, unprotected=good).problems()[0]


def test_reads_that_show_less_than_was_written_are_no_answers() -> None:
    stale = half([*answers(20, per_s=20), *answers(20, per_s=20, error=STALE)])
    assert (stale.felt.tps, stale.whole.stale, stale.whole.failed) == (20, 360, 0)
    right = half(answers(20))
    assert comparison(right, unprotected=stale).problems() == []
    assert "360 reads showed less" in comparison(stale).problems()[1]
    result = DrillResult.model_validate({**a_result().model_dump(), **in_result(comparison(right, unprotected=stale))})
    assert "Without it 360 reads showed less than their client had written; with it 0." in story(result)


def looks(left_s: float, back_s: float, left: int = 1) -> Membership:
    """A standby that fell behind after a second, and caught up after twenty; seconds count from the first look."""
    found = Membership(paused_ms=1000, resumed_ms=20_000)
    for at_s in range(60):
        is_out = left_s <= at_s < back_s
        found.looks.append(Look(1000.0 * at_s, not is_out, left if at_s >= left_s else 0))
    return found


def test_a_standby_leaves_by_its_bound_and_comes_back_when_it_has_kept_up() -> None:
    assert looks(3, 23).problems() == []
    assert "read from all the time" in looks(99, 99).problems()[0]
    assert "left 9000 ms after" in looks(10, 23).problems()[0]
    assert "before it had kept up" in looks(3, 21).problems()[0]
    assert "not read from within" in looks(3, 99).problems()[0]
    assert "left 4 times" in looks(3, 23, left=4).problems()[0]


def test_the_result_and_its_page_show_both_halves() -> None:
    found = comparison(half(answers(60)))
    result = DrillResult.model_validate({**a_result().model_dump(), **in_result(found)})
    assert result.unprotected is not None
    assert result.protected is not None
    assert (result.protected.critical.tps_ratio, result.protected.critical.p99_ratio) == (1.0, 2.0)
    assert result.unprotected.critical.tps_ratio == 0.25
    assert result.protected.policy == {"statements_max": 4}
    assert headline(result).startswith("Critical clients kept 100% of their throughput with protection on, and 25%")
    assert dict(figures(result))["critical clients, protection on"].startswith("100% of normal throughput, 2.0 times")
    page = render_report(result, some_samples(), [], found)
    assert page.count("<polyline") == 4
    assert re.search(r"<td[^>]*>\+0\.25</td><td[^>]*>10</td><td[^>]*>40</td><td[^>]*>3000</td><td[^>]*>60</td>", page)
    assert "uPlot" not in page


def test_a_protection_is_taken_back_whole() -> None:
    policy = {"statements_max": 4, "classes": {"critical": {"share": 100}, "normal": {"share": 5}}}
    assert without(policy) == {"statements_max": None, "classes": {"critical": None, "normal": None}}


def test_every_drill_names_its_critical_clients() -> None:
    troubles = [step.action.trouble for drill in OVERLOAD for step in drill.steps if isinstance(step.action, Compare)]
    assert len(troubles) == len(OVERLOAD) - 1  # of those that read what they wrote all are critical
    for trouble in troubles:
        classes = trouble.protection["classes"]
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
    steady = Crowd("steady", "SELECT %(account)s", clients=4, rate_per_s=100)
    hurried = Crowd("hurried", "SELECT pg_sleep(60)", clients=2, patience_s=0.2)
    async with source(f"{server.dsn} password=x", [steady, hurried], seed=1) as clients:
        clients.go(2.0)
        report = await clients.report()
    assert report == Report.from_dict(report.to_dict())
    steadily = report.answers["steady"]
    assert 100 <= len(steadily) <= 201
    assert {answer.error for answer in steadily} <= {"", UNFINISHED}
    assert {answer.error for answer in report.answers["hurried"]} == {GAVE_UP, UNFINISHED}


def test_a_critical_client_that_does_not_get_in_is_refused() -> None:
    logins = [Answer(BEGAN_MS, 900, error) for error in ("", "53300", UNFINISHED)]
    assert with_logins(replace(NORMAL, refused=1), logins) == replace(NORMAL, refused=3)
