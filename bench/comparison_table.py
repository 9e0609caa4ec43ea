"""The stored results of `comparison.py`, and their table in docs/comparison.md."""

import statistics
import textwrap
from collections.abc import Sequence
from pathlib import Path

from pydantic import BaseModel

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "lab/results/comparison.json"
PAGE = ROOT / "docs/comparison.md"
SYSTEMS = {"holdfast": "Holdfast", "patroni": "Patroni, default timers", "patroni-minimum": "Patroni, minimum timers"}
FAULTS = {"switchover": "Switchover", "postgres-killed": "PostgreSQL killed", "power-loss": "Power loss"}
"""In the order of their injection. The host that loses power does not return."""
WRITERS = 12
_BEGIN = "<!-- comparison -->\n"
_END = "\n<!-- /comparison -->\n"


class FaultSample(BaseModel):
    """One fault, as the clients saw it."""

    stall_s: float
    """The longest time in which no client had a write acknowledged."""
    slowest_client_s: float
    clients_with_errors: int
    errors: dict[str, int]
    """Failed transactions by SQLSTATE."""
    failed_connects: int
    acknowledged: int
    lost: int
    has_new_primary: bool


class SystemRun(BaseModel):
    """All measurements of one new cluster. CPU time and memory are sums over its hosts, by component."""

    system: str
    faults: dict[str, FaultSample]
    tps: dict[str, float]
    idle_cpu_percent: dict[str, float]
    idle_memory_mb: dict[str, float]


class ComparisonResults(BaseModel):
    """Runs of the same versions on one machine."""

    machine: str
    versions: dict[str, str]
    runs: list[SystemRun]


def read_results(path: Path) -> ComparisonResults | None:
    return ComparisonResults.model_validate_json(path.read_text()) if path.exists() else None


def format_median(values: Sequence[float], digits: int = 0) -> str:
    median, low, high = (f"{value:,.{digits}f}" for value in (statistics.median(values), min(values), max(values)))
    return median if low == high else f"{median} ({low}–{high})"


def _build_column(runs: Sequence[SystemRun]) -> dict[str, str]:
    cells = {"Runs": str(len(runs))}
    for fault, title in FAULTS.items():
        samples = [run.faults[fault] for run in runs]
        cells[f"{title}: no writes, s"] = format_median([sample.stall_s for sample in samples], 1)
        cells[f"{title}: slowest client, s"] = format_median([sample.slowest_client_s for sample in samples], 1)
        errors = [sample.clients_with_errors for sample in samples]
        cells[f"{title}: clients with errors, of {WRITERS}"] = format_median(errors)
    # A median would hide a rare loss.
    samples = [sample for run in runs for sample in run.faults.values()]
    lost = sum(sample.lost for sample in samples)
    cells["Acknowledged writes lost, total"] = f"{lost:,} of {sum(sample.acknowledged for sample in samples):,}"
    for load in runs[0].tps:
        cells[f"{load}, tps"] = format_median([run.tps[load] for run in runs])
    cells["Idle CPU, % of a core"] = format_median([sum(run.idle_cpu_percent.values()) for run in runs], 1)
    cells["Idle memory (PSS), MB"] = format_median([sum(run.idle_memory_mb.values()) for run in runs])
    return cells


def format_table(results: ComparisonResults | None) -> str:
    """Return Markdown with a column for each system that was measured, followed by the conditions."""
    if results is None:
        return "No results have been recorded."
    columns = {
        title: _build_column(runs)
        for system, title in SYSTEMS.items()
        if (runs := [run for run in results.runs if run.system == system])
    }
    lines = [f"| Median (range) | {' | '.join(columns)} |", "|---" * (len(columns) + 1) + "|"]
    for label in next(iter(columns.values())):
        lines.append(f"| {label} | {' | '.join(cells[label] for cells in columns.values())} |")
    versions = ", ".join(f"{name} {version}" for name, version in results.versions.items())
    return "\n".join([*lines, "", *textwrap.wrap(f"Versions: {versions}. Machine: {results.machine}.", 100)])


def insert_table(page: str, results: ComparisonResults | None) -> str:
    """Return the page with its table replaced. Raises ValueError if it lacks the markers."""
    return page[: page.index(_BEGIN)] + _BEGIN + format_table(results) + page[page.index(_END) :]
