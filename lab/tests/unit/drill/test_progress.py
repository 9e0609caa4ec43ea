"""Plain and live progress output of a drill."""

import io

import pytest
from rich.console import Console

from holdfast.core.model.event import Event
from holdfast_lab.drill.load.workload import WorkloadCounters
from holdfast_lab.drill.observer import DrillObserver, DrillPlan, DrillStage
from holdfast_lab.drill.progress import LiveProgress, PlainProgress, make_console_observer
from holdfast_lab.drill.report import render_report
from holdfast_lab.drill.results.measurement import STALL, make_target
from holdfast_lab.drill.results.result import DrillResult
from lab.tests.unit.drill.test_report import FAULT_MS, make_result, make_samples

PLAN = DrillPlan(
    drill="primary-crash",
    title="The primary's PostgreSQL is killed under load",
    cluster="main",
    nodes=("n1", "n2", "n3"),
    primary="n1",
    durability="ANY 1",
    writers=8,
    readers=2,
    idle=100,
    rate_per_s=400,
    seed=1,
    variants=("a checkpoint under way",),
)


def counters(after_ms: float, acknowledged: int, unknown: int = 0) -> WorkloadCounters:
    return WorkloadCounters(
        at_ms=FAULT_MS + after_ms,
        acknowledged=acknowledged,
        errors=0,
        unknown=unknown,
        reads=0,
        read_errors=0,
        dropped=0,
    )


def play_run(observer: DrillObserver) -> None:
    observer.on_stage(DrillStage.WAITING)
    observer.on_start(PLAN)
    observer.on_stage(DrillStage.WARM_UP)
    for n in range(12):
        observer.on_sample(counters(-1200 + 100 * n, 40 * n))
    observer.on_stage(DrillStage.FAULT, "kill -9 of the whole PostgreSQL of n1")
    observer.on_fault(FAULT_MS, "PostgreSQL of n1 killed", 1)
    for after_ms, kind in [
        (8, "epoch.opened"),
        (60, "election.joined"),
        (90, "election.joined"),
        (95, "candidate.chosen"),
        (300, "primary.promoted"),
        (340, "epoch.serving"),
    ]:
        observer.on_event(Event(FAULT_MS + after_ms, "n2", kind, 2))
    observer.on_first_write(FAULT_MS + 351)
    observer.on_sample(counters(1400, 850, unknown=3))
    observer.on_end(make_result())
    observer.close()


def test_plain_output_lists_stages_in_order() -> None:
    stream = io.StringIO()
    play_run(PlainProgress(stream))
    output = stream.getvalue()
    expected = [
        "waiting until the cluster is healthy",
        "Drill primary-crash: the primary's PostgreSQL is killed under load",
        "stress conditions: a checkpoint under way",
        "warming up under load",
        "   +0 ms  PostgreSQL of n1 killed",
        " +8.0 ms  detect",
        "  +90 ms  elect",
        "  +95 ms  choose",
        " +300 ms  promote",
        " +340 ms  barrier",
        " +351 ms  reroute",
        "3 unknown",
        "PASSED: Writes stalled for 432 ms. No acknowledged writes were lost.",
        "12,345",
        "yes, after 3.21 s",
    ]
    at = -1
    for text in expected:
        index = output.find(text, at + 1)
        assert index > at, f"{text!r} is missing or out of order in:\n{output}"
        at = index
    assert "\x1b" not in output


@pytest.mark.parametrize("width", [60, 120])
def test_live_display_works_without_color(width: int) -> None:
    stream = io.StringIO()
    console = Console(file=stream, force_terminal=True, no_color=True, width=width, legacy_windows=False)
    play_run(LiveProgress(console))
    output = stream.getvalue()
    for text in ("warming up under load", "█", "+90 ms", "✓", "elect", "✓ Passed", "12,345"):
        assert text in output, text
    assert "\x1b[31m" not in output
    assert "\x1b[?25h" in output  # the cursor is restored


def test_failed_run_prints_problems() -> None:
    stream = io.StringIO()
    PlainProgress(stream).on_end(make_result(passed=False, problems=("n1 does not have the rows of the primary",)))
    assert "FAILED" in stream.getvalue()
    assert "problem: n1 does not have" in stream.getvalue()


def test_live_display_is_used_only_on_capable_terminal() -> None:
    terminal = Console(file=io.StringIO(), force_terminal=True, legacy_windows=False, _environ={"TERM": "xterm"})
    assert isinstance(make_console_observer(terminal, plain=False), LiveProgress)
    assert isinstance(make_console_observer(terminal, plain=True), PlainProgress)
    dumb = Console(file=io.StringIO(), force_terminal=True, _environ={"TERM": "dumb"})
    assert isinstance(make_console_observer(dumb, plain=False), PlainProgress)
    assert isinstance(make_console_observer(Console(file=io.StringIO()), plain=False), PlainProgress)


def test_missed_target_is_stored_printed_and_reported() -> None:
    stored = make_result(targets=(make_target(STALL, 432, "ms", at_most=300),)).to_json()
    result = DrillResult.model_validate_json(stored)
    stream = io.StringIO()
    PlainProgress(stream).on_end(result)
    assert "432 ms (target ≤ 300 ms: missed)" in stream.getvalue()
    assert "≤ 300 ms</td><td>missed" in render_report(result, make_samples(), [])


@pytest.mark.parametrize("plain", [True, False])
def test_brief_ending_has_outcome_and_problems_but_leaves_phases_and_targets_to_the_report(plain: bool) -> None:
    targets = (make_target(STALL, 432, "ms", at_most=300),)
    result = make_result(passed=False, problems=("n3 differs",), targets=targets, slowest_client_ms=904.0)
    stream = io.StringIO()
    console = Console(file=stream, force_terminal=True, width=120, _environ={"TERM": "xterm"})
    make_console_observer(console, plain=plain, brief=True).on_end(result)
    report = render_report(result, make_samples(), [])
    for fact in ("n3 differs", "904 ms", "12,345", "5 in doubt", "2 failed", "report.html"):
        assert fact in stream.getvalue()
    for detail in ("barrier", "300 ms"):
        assert detail not in stream.getvalue()
        assert detail in report
