"""The file of finished runs, and the rules that say which of them count and which are missing."""

import os
import re
from collections.abc import Sequence
from pathlib import Path

from pydantic import BaseModel

from holdfast_lab.drill.results.measurement import Measurement

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "lab" / "results" / "runs.jsonl"
MIN_RUNS = 5
"""A figure is published only if this many runs have measured it."""
BENCHMARKS = {
    "comparison": ("bench/comparison.py",),
    "proxy": ("bench/proxy.py", "--suite=sid", "--rounds=3"),
    "scale": ("bench/scale.py", "--sizes", "small", "databases", "tables"),
}
"""The script and the arguments of each benchmark that backs a published figure."""
_MAX_PROBLEM_LENGTH = 200


class Run(BaseModel):
    """One finished run of an *item*, which is a drill or a benchmark."""

    item: str
    version: str
    commit: str
    """The last commit that changed the code of Holdfast, a drill or a benchmark."""
    machine: str
    date: str
    seed: int | None = None
    duration_s: int
    passed: bool
    problem: str = ""
    """The first reason why the run failed."""
    busy: bool = False
    """True if the machine had other work. Such a run has no figures."""
    figures: list[Measurement] = []
    software: dict[str, str] = {}
    """The versions of other programs, by name."""


def read_runs(path: Path) -> list[Run]:
    """Return all runs, oldest first. Raises `pydantic.ValidationError` if a line is damaged."""
    return [Run.model_validate_json(line) for line in path.read_text().splitlines()]


def append_run(path: Path, run: Run) -> None:
    """Append a line with a single write, so that an interruption cannot leave a part of it, and sync the file."""
    with path.open("ab", buffering=0) as file:
        file.write(run.model_dump_json(exclude_defaults=True).encode() + b"\n")
        os.fsync(file.fileno())


def shorten_problem(text: str) -> str:
    """Return the beginning of a message as one line, without the directories of this machine."""
    line = " ".join(text.split())
    return re.sub(r"(?<![\w.])(?:/[\w.@+-]+)+/", "", line)[:_MAX_PROBLEM_LENGTH]


def count_missing(item: str, runs: Sequence[Run], wanted: int) -> int:
    """Return the number of runs that an item lacks, given its own ``runs``. Failed runs count.

    A drill needs no repetition once it has passed without reporting a target.
    """
    has_targets = item in BENCHMARKS or any(figure.kind == "target" for run in runs for figure in run.figures)
    if runs and runs[-1].passed and not has_targets:
        return 0
    return max(0, wanted - len(runs))


def select_runs(runs: Sequence[Run], item: str) -> list[Run]:
    return [run for run in runs if run.item == item]


def choose_next(items: Sequence[str], runs: Sequence[Run], wanted: int) -> str | None:
    """Return the first of the incomplete items with the fewest runs, or None if all are complete."""
    incomplete = [item for item in items if count_missing(item, select_runs(runs, item), wanted)]
    return min(incomplete, key=lambda item: len(select_runs(runs, item)), default=None)
