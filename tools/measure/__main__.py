"""Run the drills and benchmarks that lack runs for this version, record each run, and update the manual's figures.

Every item runs once before any runs again. A drill that passes without reporting a target is not repeated. The command
can be interrupted at any time, and continues when it is repeated. It needs root and an otherwise idle machine.
The exit status is 1 if a run of this invocation failed, 2 after a refusal, and 130 after an interruption.
"""

import argparse
import functools
import json
import os
import signal
import statistics
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from fnmatch import fnmatch

from holdfast import __version__
from tools import drills, frameworks, guide
from tools.measure import execution
from tools.measure.execution import RefusalError
from tools.measure.pages import render_pages
from tools.measure.record import (
    MIN_RUNS,
    RESULTS,
    ROOT,
    Run,
    append_run,
    choose_next,
    count_missing,
    read_runs,
    select_runs,
)

REPORTS = ROOT / "holdfast-report" / "measure"


@dataclass(frozen=True, slots=True)
class MissingRuns:
    """The work that remains for an item. ``duration_s`` is that of one run, or None if it has never passed."""

    item: str
    recorded: int
    missing: int
    duration_s: float | None


def read_counted_runs(since: str | None, is_busy: bool) -> list[Run]:
    """Return the runs of this version, and with ``since`` only those whose code includes that commit.

    A run on a busy machine counts only if ``is_busy``.
    """
    runs = [run for run in read_runs(RESULTS) if run.version == __version__ and (is_busy or not run.busy)]
    if since is None:
        return runs
    is_recent = functools.cache(lambda commit: execution.contains_commit(commit, since))
    return [run for run in runs if is_recent(run.commit)]


def list_missing(items: Sequence[str], wanted: int, since: str | None, is_busy: bool) -> list[MissingRuns]:
    history = read_runs(RESULTS)
    counted = read_counted_runs(since, is_busy)
    remaining = []
    for item in items:
        own = select_runs(counted, item)
        durations_s = [run.duration_s for run in select_runs(history, item) if run.passed]
        if missing := count_missing(item, own, wanted):
            duration_s = statistics.median(durations_s) if durations_s else None
            remaining.append(MissingRuns(item, len(own), missing, duration_s))
    return remaining


def print_missing(remaining: Sequence[MissingRuns]) -> None:
    for entry in remaining:
        estimate = "unknown" if entry.duration_s is None else f"{entry.missing * entry.duration_s / 60:.0f} min"
        print(f"{entry.item:34} {entry.recorded} recorded, {entry.missing} missing, duration {estimate}")
    known_s = sum(entry.missing * (entry.duration_s or 0) for entry in remaining)
    unknown = sum(entry.missing for entry in remaining if entry.duration_s is None)
    total = sum(entry.missing for entry in remaining)
    print(f"at most {total} runs are missing: {known_s / 60:.0f} min, and {unknown} runs of unknown duration")


def write_pages(items: Sequence[str]) -> None:
    for path, text in {**render_pages(items, read_runs(RESULTS)), **drills.render_pages()}.items():
        # A rename leaves a whole page after an interruption.
        temporary = path.with_name(f".{path.name}.{os.getpid()}")
        temporary.write_text(text)
        temporary.replace(path)


def record_run(item: str, is_busy: bool) -> Run:
    """Run an item once, and store its result. Raises `RefusalError`."""
    execution.check_build()
    commit = execution.find_code_commit()
    if not is_busy:
        execution.wait_until_idle()
    directory = REPORTS / f"{item}-{datetime.now(UTC):%Y%m%d-%H%M%S.%f}"
    print(f"{item}: running; see {directory / execution.LOG_FILE}", file=sys.stderr)
    run = execution.execute(item, commit, directory)
    execution.check_build()
    if execution.find_code_commit() != commit:
        raise RefusalError(f"the code changed during the run of {item}: repeat the command")
    if is_busy:
        run = run.model_copy(update={"busy": True, "figures": []})
    append_run(RESULTS, run)
    result_file = directory / execution.RESULT_FILE
    if result_file.exists() and not is_busy:
        # The pages about the shop and about frameworks show their drill's last run in full.
        guide.store_results([result_file], run.machine)
        frameworks.store_result([result_file], run.machine)
    outcome = "passed" if run.passed else f"FAILED: {run.problem}"
    print(f"{item}: {outcome} ({run.duration_s} s)", file=sys.stderr)
    return run


def parse_options(arguments: Sequence[str], items: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tools.measure", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--only", nargs="+", default=["*"], metavar="NAME", help="drills, comparison, proxy or scale; * is a wildcard")
    add("--skip", nargs="+", default=[], metavar="NAME", help="omit these")
    add("--runs", type=int, default=MIN_RUNS, help="runs that each item should have [%(default)s]")
    add("--since", metavar="COMMIT", help="count only the runs of this commit's code or later code, such as HEAD")
    add("--busy", action="store_true", help="run beside other work, and record only whether each run passes")
    add("--json", action="store_true", help="print the new and the missing runs as one JSON object")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--dry-run", action="store_true", help="only list the missing runs")
    mode.add_argument("--pages", action="store_true", help="only generate the pages from the recorded runs")
    options = parser.parse_args(arguments)
    for pattern in (*options.only, *options.skip):
        if not any(fnmatch(item, pattern) for item in items):
            parser.error(f"no drill or benchmark matches {pattern!r}: --dry-run lists them")
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    if options.since is not None:
        try:
            options.since = execution.find_code_commit(options.since)
        except subprocess.CalledProcessError:
            parser.error(f"--since: unknown commit {options.since!r}")
    return options


def select_items(items: Sequence[str], only: Sequence[str], skip: Sequence[str]) -> list[str]:
    """Return the matching items in the order of ``only``."""
    matching = dict.fromkeys(item for pattern in only for item in items if fnmatch(item, pattern))
    return [item for item in matching if not any(fnmatch(item, pattern) for pattern in skip)]


def main(arguments: Sequence[str]) -> int:
    items = execution.list_items()
    options = parse_options(arguments, items)
    if options.pages:
        write_pages(items)
        return 0
    selected = select_items(items, options.only, options.skip)
    recorded = []
    status = 0
    try:
        while not options.dry_run:
            item = choose_next(selected, read_counted_runs(options.since, options.busy), options.runs)
            if item is None:
                break
            recorded.append(record_run(item, options.busy))
            write_pages(items)
        status = int(not all(run.passed for run in recorded))
    except RefusalError as error:
        print(f"could not record a run: {error}", file=sys.stderr)
        status = 2
    except KeyboardInterrupt:
        print("interrupted: repeat the command to continue", file=sys.stderr)
        status = 130
    remaining = list_missing(selected, options.runs, options.since, options.busy)
    if options.json:
        runs = [run.model_dump(mode="json") for run in recorded]
        print(json.dumps({"runs": runs, "missing": [asdict(entry) for entry in remaining]}, indent=2))
    else:
        print_missing(remaining)
    return status


if __name__ == "__main__":
    # A shell starts a background job with SIGINT ignored, which the drills would inherit.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
