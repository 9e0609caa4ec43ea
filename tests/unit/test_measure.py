"""``python -m tools.measure``, with a small program in place of the drills, and its pages."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from holdfast_lab.drill.results.measurement import Measurement, make_target
from tools import drills
from tools.measure import __main__ as command
from tools.measure import execution, pages, record
from tools.measure.record import Run

ITEMS = ["timed", "untimed", "broken"]
DRILL = """
import json, os, signal, sys
item, output = sys.argv[1:]
if item == "broken":
    sys.exit("could not open /srv/private/data.txt")
if item == "interrupted":
    os.kill(os.getppid(), signal.SIGINT)
    signal.pause()
stall = {"name": "timed: stall", "kind": "target", "value": 1.23456789, "unit": "s", "at_most": 1}
json.dump({"passed": True, "targets": [stall] if item == "timed" else []}, open(output, "w"))
"""


def make_run(*figures: Measurement, item: str = "crash", commit: str = "a", problem: str = "") -> Run:
    return Run(
        item=item,
        version="1.0",
        commit=commit,
        machine="2 cores",
        date="2027-01-01",
        duration_s=60,
        passed=not problem,
        problem=problem,
        figures=list(figures),
    )


def make_stalls(*values_s: float | None, commit: str = "a") -> list[Run]:
    return [make_run(make_target("stall", value_s, "s", at_most=3), commit=commit) for value_s in values_s]


@pytest.fixture
def results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the results file of a command that runs `DRILL` on an idle machine, and writes only to `tmp_path`."""
    path = tmp_path / "runs.jsonl"
    path.touch()

    def build_command(item: str, _seed: int, directory: Path) -> list[str]:
        return [sys.executable, "-IS", "-c", DRILL, item, str(directory / execution.RESULT_FILE)]

    monkeypatch.setattr(command, "RESULTS", path)
    monkeypatch.setattr(command, "REPORTS", tmp_path / "reports")
    monkeypatch.setattr(pages, "PAGE", Path(shutil.copy(pages.PAGE, tmp_path)))
    monkeypatch.setattr(pages, "COMPARISON_PAGE", Path(shutil.copy(pages.COMPARISON_PAGE, tmp_path)))
    monkeypatch.setattr(drills, "render_pages", dict)
    monkeypatch.setattr(execution, "list_items", lambda: ITEMS)
    monkeypatch.setattr(execution, "build_command", build_command)
    monkeypatch.setattr(execution, "check_build", lambda: None)
    monkeypatch.setattr(execution, "find_code_commit", lambda revision="a": revision)
    monkeypatch.setattr(psutil, "cpu_percent", lambda *_, **__: [2.0, 3.0])
    return path


def list_recorded(results: Path) -> list[str]:
    return [run.item for run in record.read_runs(results)]


def test_command_runs_breadth_first_and_resumes(results: Path) -> None:
    assert command.main(["--only", "timed", "--runs=1"]) == 0
    assert command.main(["--runs=3"]) == 1
    assert list_recorded(results) == ["timed", "untimed", "broken", "timed", "broken", "timed", "broken"]
    assert record.read_runs(results)[0].figures == [make_target("stall", 1.23457, "s", at_most=1)]


def test_failure_without_a_result_is_published_without_its_directories(results: Path) -> None:
    command.main(["--only", "b*", "--runs=1"])
    page = pages.PAGE.read_text()
    assert "| `broken` | 0 of 1 | **failed** | – |" in page
    assert "`exit status 1: could not open data.txt`" in page
    assert "These have no recorded run: `timed`, `untimed`." in page


def test_busy_machine_is_refused(results: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(psutil, "cpu_percent", lambda *_, **__: [10.0, 10.0])
    assert command.main([]) == 2
    assert not command.REPORTS.exists()
    assert list_recorded(results) == []


def test_run_on_a_busy_machine_gives_no_figure(results: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(psutil, "cpu_percent", lambda *_, **__: [90.0, 90.0])
    assert command.main(["--only", "timed", "--busy"]) == 0
    assert list_recorded(results) == ["timed"]
    assert "| `timed` | 1 of 1 | passed | a |" in pages.PAGE.read_text()
    assert "No figure has been recorded yet." in pages.PAGE.read_text()
    assert command.list_missing(["timed"], 5, None, is_busy=False)[0].missing == 5


def test_interrupted_run_is_not_recorded(results: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(execution, "list_items", lambda: ["timed", "interrupted"])
    assert command.main([]) == 130
    assert list_recorded(results) == ["timed"]


def test_since_repeats_the_runs_of_older_code(results: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(execution, "contains_commit", lambda commit, ancestor: commit >= ancestor)
    command.main(["--only", "untimed"])
    monkeypatch.setattr(execution, "find_code_commit", lambda revision="b": revision)
    command.main(["--only", "untimed"])
    command.main(["--only", "untimed", "--since=b"])
    assert [run.commit for run in record.read_runs(results)] == ["a", "b"]


def test_dry_run_estimates_from_earlier_versions(results: Path, capsys: pytest.CaptureFixture[str]) -> None:
    record.append_run(results, make_run(item="timed"))
    assert command.main(["--dry-run", "--json", "--skip", "broken"]) == 0
    assert json.loads(capsys.readouterr().out) == {
        "runs": [],
        "missing": [
            {"item": "timed", "recorded": 0, "missing": 5, "duration_s": 60},
            {"item": "untimed", "recorded": 0, "missing": 5, "duration_s": None},
        ],
    }


def test_only_changes_of_code_count_as_a_new_commit_or_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit(name: str) -> None:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
        git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
        for arguments in (["init"], ["add", "."], ["commit", "-m", name]):
            subprocess.run([*git, *arguments], cwd=tmp_path, check=True, capture_output=True)

    monkeypatch.setattr(execution, "ROOT", tmp_path)
    monkeypatch.setattr("holdfast.__file__", str(tmp_path / "src" / "a.py"))
    commit("src/a.py")
    first = execution.find_code_commit()
    commit("docs/a.md")
    assert execution.find_code_commit() == first
    commit("bench/a.py")
    assert execution.contains_commit(execution.find_code_commit(), first)
    assert not execution.contains_commit(first, execution.find_code_commit())
    (tmp_path / "src" / "b.py").touch()
    with pytest.raises(execution.RefusalError, match="uncommitted"):
        execution.check_build()


@pytest.mark.parametrize(
    ("values_s", "cells"),
    [
        ((1, 1, 1, 1), "too few runs | 4 | ≤ 3 | open"),
        ((1, 9), "too few runs | 2 | ≤ 3 | open; missed in 1"),
        ((1, 2, 2, 3, 3), "2 (1–3) | 5 | ≤ 3 | met"),
        ((1, 2, 3, 9, None), "3 (1–no value) | 5 | ≤ 3 | met; missed in 2"),
        ((1, 2, 4, 5, 1234), "4 (1–1,234) | 5 | ≤ 3 | **missed** in 3"),
    ],
)
def test_row_has_a_figure_only_after_five_runs(values_s: tuple[float | None, ...], cells: str) -> None:
    assert f"| `crash` | stall, s | {cells} |" in pages.format_figures(["crash"], make_stalls(*values_s))


def test_figures_of_a_failed_run_count_and_the_worst_of_a_run_is_used() -> None:
    twice = [make_target("stall", value_s, "s", at_most=3) for value_s in (9, 2)]
    runs = [*make_stalls(1, 1, 1, 1), make_run(*twice, problem="lost a write")]
    assert "| 1 (1–9) | 5 |" in pages.format_figures(["crash"], runs)


def test_five_runs_of_a_new_commit_replace_older_figures_but_no_failure() -> None:
    old = [make_run(make_target("stall", 9, "s", at_most=3), problem="lost a write")]
    assert "| 1 (1–9) | 5 |" in pages.format_figures(["crash"], old + make_stalls(1, 1, 1, 1, commit="b"))
    runs = old + make_stalls(1, 1, 1, 1, 1, commit="b")
    assert "| 1 | 5 |" in pages.format_figures(["crash"], runs)
    assert "| `crash` | 5 of 6 | passed | b |" in pages.format_runs(["crash"], runs)
    assert "lost a write" in pages.format_runs(["crash"], runs)


def test_comparison_is_replaced_after_five_runs_and_totals_the_lost_writes() -> None:
    runs = []
    for number in range(5):
        stall = Measurement("A: Crash: stall", "note", number, "s")
        lost = Measurement("A: Crash: lost", "invariant", int(number == 0), at_most=0)
        runs.append(make_run(stall, lost, item="comparison", problem="" if lost.met else "lost a write"))
    runs[0].figures.append(Measurement("B: Crash: stall", "note", 7, "s"))
    path = pages.COMPARISON_PAGE
    assert pages.render_pages(["comparison"], runs[:4])[path] == path.read_text()
    lines = pages.render_pages(["comparison"], runs)[path].splitlines()
    assert "| Median (range) of 5 runs | A | B |" in lines
    assert "| Crash: stall, s | 2 (0–4) | too few runs |" in lines
    assert "| Crash: lost, total | 1 in 5 runs | too few runs |" in lines
    assert "**1 of these runs [failed](measurements.md#runs).**" in lines
