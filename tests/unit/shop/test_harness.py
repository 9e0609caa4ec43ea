"""The rules by which a drill of the shop passes, its load generator, and the expansion of the guide."""

import asyncio
import json
import sys
import time
from dataclasses import asdict
from pathlib import Path

import pytest

from holdfast.cli.manual import read_page
from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.cli.drill_options import import_shop_catalogue
from holdfast_lab.drill.results.measurement import Kind, Measurement
from shop.settings import SWITCHES
from shop_drills.catalogue import load_drills
from shop_drills.load import MAX_PENDING, Reply, generate, generate_bounded
from shop_drills.results import TRIALS, DrillResult, TrialResult
from shop_drills.runner import SeriesResult, write_report
from tools import guide


def make_result(values: tuple[float | None, ...], kind: Kind = "requirement", day: int = 1) -> DrillResult:
    """Return a result with one measurement, which must be 0, for on-1, on-10, off-1 and off-10."""
    trials = [
        TrialResult(name, [Measurement("errors", kind, value, at_most=0)])
        for name, value in zip(TRIALS, values, strict=False)
    ]
    return DrillResult("shop-a", "Title", "a fault", ("switch",), f"2026-01-0{day}", "18.1", 2, trials)


@pytest.mark.parametrize(
    ("values", "kind", "status"),
    [
        ((0, 0, 0, 3), "requirement", "passed"),
        ((0, 1, 3, 3), "requirement", "failed"),
        ((0, 1, 3, 3), "invariant", "failed"),
        ((0, None, 3, 3), "requirement", "failed"),
        ((0, 1, 3, 3), "target", "passed, but missed a target"),
        ((3, 4, 3, 5), "target", "failed"),
        ((0, 0, None, None), "target", "passed"),
        ((0, 0, 0, 0), "requirement", "failed"),
        ((0, 0, 3, 3), "note", "failed"),
    ],
)
def test_status_requires_protected_trials_to_pass_and_a_control_to_miss(
    values: tuple[float | None, ...], kind: Kind, status: str
) -> None:
    assert make_result(values, kind).status == status


def test_target_is_shown_with_the_control_at_the_same_rate() -> None:
    assert list(map(str, make_result((0, 1, 3, 30), "target").targets)) == [
        "on-1: errors: 0 (control 3; target 0: met)",
        "on-10: errors: 1 (control 30; target 0: missed)",
    ]


def test_invalid_control_trial_fails_the_drill() -> None:
    result = make_result((0, 0, 3, 3))
    result.trials[-1].error = "no fault"
    assert result.problems == ["off-10: no fault"]


async def test_generator_starts_requests_before_earlier_ones_end_and_counts_from_the_schedule() -> None:
    all_started = asyncio.Barrier(20)

    async def request(number: int) -> Reply:
        await all_started.wait()
        return Reply(time.monotonic(), time.monotonic(), 200 + number)

    delays_ms: list[float] = []
    replies = await generate(request, 1000, 0.02, delays_ms)
    assert [reply.status for reply in replies] == list(range(200, 220))
    assert len(delays_ms) == 20
    assert replies[0].latency_ms > 10


async def test_bounded_generator_waits_for_a_saturated_shop() -> None:
    done = asyncio.Event()
    pending: set[int] = set()
    counts = []

    async def request(number: int) -> Reply:
        pending.add(number)
        counts.append(len(pending))
        if number == 3 * MAX_PENDING:
            done.set()
        await asyncio.sleep(0)
        pending.remove(number)
        return Reply(0, 0, 200)

    replies = await generate_bounded(request, float("inf"), done)
    assert max(counts) == MAX_PENDING
    assert len(replies) == len(counts)


def test_every_drill_turns_off_existing_switches_and_has_a_scenario_of_its_own() -> None:
    drills = load_drills().values()
    assert [drill.name for drill in drills if not drill.switches or not set(drill.switches) <= SWITCHES.keys()] == []
    scenarios = [drill.scenario for drill in drills]
    shared = {drill.name for drill in drills if scenarios.count(drill.scenario) > 1}
    assert shared == {
        *("shop-edge-loss", "shop-dns-loss"),  # the faults of G15
        *("shop-queue-backlog", "shop-consumer-lag", "shop-hot-partition"),  # those of G9
    }


def test_missing_example_is_reported_with_a_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "shop_drills.catalogue", None)
    with pytest.raises(HostEnvironmentError, match="in a clone of the repository"):
        import_shop_catalogue()


def test_report_marks_the_values_that_miss_their_criterion(tmp_path: Path) -> None:
    result = SeriesResult()
    result.add(make_result((0, 0, 0, 1234)))
    write_report(tmp_path / "report.html", "shop-a", result)
    page = (tmp_path / "report.html").read_text()
    assert page.count('class="n missed"') == page.count("1,234 ✗") == 1


def test_guide_shows_the_latest_complete_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guide, "RESULTS", tmp_path / "stored")
    assert "not measured" in guide.expand("<!-- result: shop-a -->")
    results = [make_result((0, 0, 2, 5), day=2), make_result((0, 0, 1, 1), day=1), make_result((9,), day=3)]
    (tmp_path / "run.json").write_text(json.dumps({"drills": list(map(asdict, results))}))
    guide.store_results([tmp_path / "run.json"], "shared")
    assert "Machine: shared." in guide.expand("<!-- result: shop-a -->")
    assert "| errors | 0 | **2** ✗ | 0 | **5** ✗ | 0 |" in guide.expand("<!-- result: shop-a -->")


def test_guide_includes_definitions_and_lines_and_rejects_missing_ones() -> None:
    code = guide.expand("<!-- include: shop_drills/results.py::TRIALS,TrialResult -->")
    assert "\n\n\n@dataclass(slots=True)\nclass TrialResult:" in code
    assert "class Measurement" not in code
    assert "```nginx\nevents {\n" in guide.expand("<!-- include: deploy/nginx.conf::events {..} -->")
    for reference in ("shop_drills/results.py::absent", "deploy/nginx.conf::absent..}"):
        with pytest.raises(ValueError, match="could not include"):
            guide.expand(f"<!-- include: {reference} -->")


def test_manual_prints_code_and_results_in_place_of_directives() -> None:
    section = read_page("failure-modes/caches#hot-key")
    assert "def invalidate_product" in section
    assert "| Measurement |" in section
    for page in guide.GUIDE.glob("*.md"):
        assert "<!--" not in read_page(f"failure-modes/{page.name}")
