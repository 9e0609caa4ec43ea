"""The command ``./holdfast mutate``."""

import dataclasses
import itertools
import json
import os
import re
import signal
import subprocess
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import click

from tests.support.tiers import WORKERS_MAX
from tools.mutation.mutants import Mutant, draw
from tools.mutation.recording import Recording, open_coverage
from tools.mutation.runs import ROOT, SOURCES
from tools.mutation.trials import Outcome, Trials, judge_in_turn

STATE_DIR = ROOT / ".cache" / "mutation"
_PATH = click.Path(exists=True, resolve_path=True, path_type=Path)
_SURVIVED = (Outcome.NOT_ASSERTED, Outcome.NOT_EXECUTED)
_HUNK = re.compile(r"^\+\+\+ b/src/holdfast/(?P<path>.*)$|^@@ \S+ \+(?P<start>\d+)(?:,(?P<count>\d+))? @@", re.M)

type Result = dict[str, Any]


@click.command()
@click.argument("paths", nargs=-1, type=_PATH)
@click.option("--seed", default=1, show_default=True, help="Determines the sample.")
@click.option(
    "--count",
    type=click.IntRange(0),
    default=100,
    show_default=True,
    help="Number of mutants; 0 reports only the coverage.",
)
@click.option("--since", metavar="COMMIT", help="Mutate only the lines that differ from this commit.")
@click.option("--extended", multiple=True, type=_PATH, help="Also use the extended tests in this path. Repeatable.")
@click.option(
    "--budget-s",
    type=click.FloatRange(1),
    default=120.0,
    show_default=True,
    help="Time for the tests of one mutant in each tier.",
)
@click.option(
    "--jobs",
    type=click.IntRange(1, WORKERS_MAX, clamp=True),
    default=os.process_cpu_count(),
    help="Number of mutants that are tried at once.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def main(
    paths: Sequence[Path],
    seed: int,
    count: int,
    since: str | None,
    extended: Sequence[Path],
    budget_s: float,
    jobs: int,
    as_json: bool,
) -> None:
    """Plant faults in PATHS (by default, all of src/holdfast), and report which of them the tests find.

    The first run records the coverage of the full tier. Repeat the command to resume it.
    """
    if outside := [path for path in paths if not path.is_relative_to(SOURCES)]:
        raise click.UsageError(f"{outside[0]} is not in src/holdfast; name a package or a module there")
    changed = list_changed_lines(_read_diff(since)) if since else None
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    recordings = _update_recordings(extended, jobs)
    failures = sorted(name for recording in recordings for name in recording.failures)
    for name in failures:
        click.echo(f"{name} fails without a mutant, and is left out.", err=True)
    sources = recordings[0].sources
    lines: dict[str, Collection[int]] = {
        path: range(source.count("\n") + 2) if changed is None else changed[path]
        for path, source in sources.items()
        if any((SOURCES / path).is_relative_to(top) for top in paths or [SOURCES])
        if changed is None or path in changed
    }
    mutants = list(itertools.islice(draw(sources, lines, seed), count)) if count else []
    results = _try_mutants(mutants, [Trials(recording, budget_s, STATE_DIR) for recording in recordings], jobs)
    packages = summarize(results, _count_branches(recordings, lines))
    if as_json:
        click.echo(json.dumps({"seed": seed, "packages": packages, "mutants": results, "failing_tests": failures}))
    else:
        click.echo(render(packages, results))


def _update_recordings(extended: Sequence[Path], jobs: int) -> list[Recording]:
    """Return the recording of the full tier and, if paths are given, that of the extended tests in them."""
    STATE_DIR.mkdir(parents=True, exist_ok=True)
    # The lab's modules come last, because they import the others' support.
    paths = [path for top in ("tests", "lab/tests") for path in sorted((ROOT / top).rglob("test_*.py"))]
    modules = [path.relative_to(ROOT).as_posix() for path in paths]
    full = Recording.load(STATE_DIR / "full.pickle")
    full.update([module for module in modules if "/extended/" not in module], jobs, STATE_DIR / "full.pickle")
    if not extended:
        return [full]
    modules = [module for module in modules if any((ROOT / module).is_relative_to(top) for top in extended)]
    modules = [module for module in modules if "/extended/" in module or "mark.extended" in (ROOT / module).read_text()]
    further = Recording.load(STATE_DIR / "extended.pickle", is_extended=True)
    further.update(modules, jobs, STATE_DIR / "extended.pickle")
    return [full, further]


def _read_diff(commit: str) -> str:
    """Return the difference of the working tree, including untracked files, without context."""
    command = ["git", "diff", "--unified=0", "--no-ext-diff", "--no-color", "--dst-prefix=b/", commit, "--", "src"]
    diff = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if diff.returncode:
        raise click.UsageError(f"could not compare with {commit}: {diff.stderr.strip()}")
    untracked = subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard", "src"], cwd=ROOT)
    return diff.stdout + "".join(f"+++ b/{path}\n@@ -0,0 +1,100000 @@\n" for path in untracked.decode().splitlines())


def list_changed_lines(diff: str) -> dict[str, set[int]]:
    """Return the new lines of a unified diff without context, by path in ``src/holdfast``."""
    changed: dict[str, set[int]] = {}
    lines: set[int] = set()
    for match in _HUNK.finditer(diff):
        if match["path"]:
            lines = changed.setdefault(match["path"], set())
        else:
            start = int(match["start"])
            lines.update(range(start, start + int(match["count"] or 1)))
    return changed


def _try_mutants(mutants: Sequence[Mutant], trials: Sequence[Trials], jobs: int) -> list[Result]:
    numbers = itertools.count(1)

    def try_mutant(mutant: Mutant) -> Result:
        verdict = judge_in_turn(mutant, trials)
        click.echo(f"{next(numbers)}/{len(mutants)} {mutant.path}:{mutant.line}: {verdict.outcome}", err=True)
        result = dataclasses.asdict(mutant) | dataclasses.asdict(verdict)
        del result["source"]
        return result

    with ThreadPoolExecutor(jobs) as pool:
        try:
            return list(pool.map(try_mutant, mutants))
        finally:
            for trial in trials:
                trial.stop()


def _name_package(path: str) -> str:
    """Return the package in which a file is reported: a feature, the proxy's session, or a top-level package."""
    directories = path.split("/")[:-1]
    return "/".join(directories[: 2 if path.startswith(("features/", "proxy/session/")) else 1]) or "."


def _count_branches(recordings: Sequence[Recording], paths: Iterable[str]) -> dict[str, tuple[int, int]]:
    """Return the number of branches and of taken branches of each file."""
    measurement = open_coverage(recordings)
    counts = {path: measurement.branch_stats(str(SOURCES / path)).values() for path in paths}
    return {path: (sum(n for n, _ in lines), sum(n for _, n in lines)) for path, lines in counts.items()}


def summarize(results: Sequence[Result], branches: Mapping[str, tuple[int, int]]) -> dict[str, Counter[str]]:
    """Return the counts of each package, and finally those of "all"."""
    packages: dict[str, Counter[str]] = defaultdict(Counter)
    for path, (branch_count, taken_count) in branches.items():
        packages[_name_package(path)].update(branches=branch_count, taken_branches=taken_count)
    for result in results:
        packages[_name_package(result["path"])].update(["mutants", Outcome(result["outcome"]).name.lower()])
    return {name: +counts for name, counts in sorted(packages.items()) if +counts} | {
        "all": sum(packages.values(), Counter[str]())
    }


def render(packages: Mapping[str, Counter[str]], results: Sequence[Result]) -> str:
    """Return the survivors, and a table of the packages, in which each tier includes the former ones."""
    lines = []
    for result in sorted(results, key=lambda result: (result["path"], result["line"])):
        if result["outcome"] in _SURVIVED:
            untried = f" ({result['untried_count']} tests exceeded the budget)" if result["untried_count"] else ""
            lines.append(f"src/holdfast/{result['path']}:{result['line']}: {result['outcome']}{untried}")
            lines.append(f"  - {result['original']}\n  + {result['replacement']}")
    row = "{:<20} {:>8} {:>7} {:>11} {:>11} {:>11} {:>12} {:>12}".format
    lines.append(
        row("Package", "Branches", "Mutants", "Quick tier", "Full tier", "Extended", "Not asserted", "Not executed")
    )
    for name, counts in packages.items():
        taken = f"{counts['taken_branches'] / counts['branches']:.0%}" if counts["branches"] else "-"
        found = itertools.accumulate(counts[tier] for tier in ("quick", "full", "extended"))
        shares = [_render_share(count, counts["mutants"]) for count in found]
        lines.append(row(name, taken, counts["mutants"], *shares, counts["not_asserted"], counts["not_executed"]))
    return "\n".join(lines)


def _render_share(count: int, total: int) -> str:
    return f"{count} ({count / total:.0%})" if total else "-"


if __name__ == "__main__":
    main(prog_name="./holdfast mutate")
