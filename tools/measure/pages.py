"""The generated parts of docs/measurements.md and docs/comparison.md."""

import math
import statistics
import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from holdfast_lab.drill.results.measurement import Measurement
from tools.drills import replace_block
from tools.measure.record import MIN_RUNS, ROOT, Run, select_runs

PAGE = ROOT / "docs" / "measurements.md"
COMPARISON_PAGE = ROOT / "docs" / "comparison.md"
COMPARISON = "comparison"
_PAGE_WIDTH = 100


def render_pages(items: Sequence[str], runs: Sequence[Run]) -> dict[Path, str]:
    """Return the text of each page. Only the version of the last run is shown.

    The comparison keeps its table until that version has `MIN_RUNS` runs of it.
    """
    current = [run for run in runs if run.version == runs[-1].version]
    page = replace_block(PAGE.read_text(), "figures", format_figures(items, current))
    page = replace_block(page, "runs", format_runs(items, current))
    comparison = COMPARISON_PAGE.read_text()
    if len(rounds := select_current(current, COMPARISON)) >= MIN_RUNS:
        comparison = replace_block(comparison, "comparison", format_comparison(rounds))
    return {PAGE: page, COMPARISON_PAGE: comparison}


def select_current(runs: Sequence[Run], item: str) -> list[Run]:
    """Return an item's runs on an idle machine: those of its newest commit if they suffice for a figure, or all."""
    own = [run for run in select_runs(runs, item) if not run.busy]
    newest = [run for run in own if run.commit == own[-1].commit]
    return newest if len(newest) >= MIN_RUNS else own


def group_figures(runs: Iterable[Run]) -> dict[str, list[Measurement]]:
    """Return one sample of each figure for each run that has it. Of several in one run, the worst counts."""
    groups = defaultdict(list)
    for run in runs:
        worst_last = sorted(run.figures, key=lambda figure: _to_number(figure) * _get_bad_sign(figure))
        worst = {figure.name: figure for figure in worst_last}
        for name in dict.fromkeys(figure.name for figure in run.figures):
            groups[name].append(worst[name])
    return groups


def _get_bad_sign(sample: Measurement) -> int:
    return 1 if sample.at_least is None else -1


def _to_number(sample: Measurement) -> float:
    """Return the value. A run that had nothing to measure, for example because it never recovered, ranks worst."""
    return _get_bad_sign(sample) * math.inf if sample.value is None else sample.value


def _format_number(value: float) -> str:
    if not math.isfinite(value):
        return "no value"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def format_median(samples: Sequence[Measurement]) -> str:
    """Return the median and the range, without the unit, or say that there are too few runs."""
    if len(samples) < MIN_RUNS:
        return "too few runs"
    values = [_to_number(sample) for sample in samples]
    median, low, high = map(_format_number, (statistics.median(values), min(values), max(values)))
    return median if low == high else f"{median} ({low}–{high})"


def _format_label(name: str, unit: str) -> str:
    return f"{name}, {unit}" if unit else name


def _format_target(samples: Sequence[Measurement]) -> str:
    if len({sample.criterion for sample in samples}) > 1:
        return "depends on the run"
    return replace(samples[0], unit="").criterion or "–"


def _format_verdict(samples: Sequence[Measurement]) -> str:
    if not samples[0].criterion:
        return "–"
    misses = sum(not sample.met for sample in samples)
    if len(samples) < MIN_RUNS:
        return f"open; missed in {misses}" if misses else "open"
    if 2 * misses >= len(samples):
        return f"**missed** in {misses}"
    return f"met; missed in {misses}" if misses else "met"


def _format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in (header, *rows)]
    lines.insert(1, "|---" * len(header) + "|")
    return "\n" + "\n".join(lines) + "\n"


def _format_paragraph(text: str) -> str:
    return "\n" + textwrap.fill(text, _PAGE_WIDTH, break_on_hyphens=False) + "\n"


def _describe_conditions(runs: Sequence[Run]) -> str:
    software = dict.fromkeys(f"{name} {version}" for run in runs for name, version in run.software.items())
    machines = Counter(run.machine for run in runs)
    versions = ", ".join([f"Holdfast {runs[-1].version}", *software])
    shares = "; ".join(f"{count} on {machine}" for machine, count in machines.items())
    return _format_paragraph(f"Versions: {versions}. Runs: {shares}.")


def format_figures(items: Sequence[str], runs: Sequence[Run]) -> str:
    """Return a row for each figure, except those of the comparison, which has a page of its own."""
    rows = []
    for item in items:
        if item == COMPARISON:
            continue
        for name, samples in group_figures(select_current(runs, item)).items():
            label = _format_label(name, samples[0].unit)
            cells = format_median(samples), str(len(samples)), _format_target(samples), _format_verdict(samples)
            rows.append((f"`{item}`", label, *cells))
    if not rows:
        return _format_paragraph("No figure has been recorded yet.")
    header = "Drill or benchmark", "Measurement", "Median (range)", "Runs", "Target", "Result"
    return _describe_conditions([run for run in runs if not run.busy]) + _format_table(header, rows)


def _describe_failure(run: Run) -> tuple[str, ...]:
    problem = run.problem.replace("`", "")
    load = "busy" if run.busy else "idle"
    return f"`{run.item}`", run.date, run.commit, str(run.seed or "–"), load, f"`{problem}`"


def format_runs(items: Sequence[str], runs: Sequence[Run]) -> str:
    """Return the last outcome of each item, every failed run, and the items without a run."""
    outcomes = []
    for item in items:
        if own := select_runs(runs, item):
            passed = [run.commit for run in own if run.passed]
            last = "passed" if own[-1].passed else "**failed**"
            outcomes.append((f"`{item}`", f"{len(passed)} of {len(own)}", last, passed[-1] if passed else "–"))
    failures = [_describe_failure(run) for run in runs if not run.passed]
    absent = [f"`{item}`" for item in items if not select_runs(runs, item)]
    text = ""
    if outcomes:
        text += _format_table(("Drill or benchmark", "Passed", "Last run", "Last passed at commit"), outcomes)
    if failures:
        text += _format_table(("Failed run", "Date", "Commit", "Seed", "Machine", "First problem"), failures)
    if absent:
        text += _format_paragraph(f"These have no recorded run: {', '.join(absent)}.")
    return text


def format_comparison(runs: Sequence[Run]) -> str:
    """Return a table with a column for each layout, whose title is the prefix of its figures' names."""
    cells: dict[str, dict[str, str]] = defaultdict(dict)
    layouts = []
    for name, samples in group_figures(runs).items():
        layout, _, measure = name.partition(": ")
        if layout not in layouts:
            layouts.append(layout)
        if samples[0].kind == "invariant":  # a median would hide a rare loss
            total = _format_number(sum(map(_to_number, samples)))
            cells[f"{measure}, total"][layout] = f"{total} in {len(samples)} runs"
        else:
            cells[_format_label(measure, samples[0].unit)][layout] = format_median(samples)
    rows = [(label, *(row.get(layout, "too few runs") for layout in layouts)) for label, row in cells.items()]
    text = _format_table((f"Median (range) of {len(runs)} runs", *layouts), rows) + _describe_conditions(runs)
    if failed := sum(not run.passed for run in runs):
        text += _format_paragraph(f"**{failed} of these runs [failed](measurements.md#runs).**")
    return text
