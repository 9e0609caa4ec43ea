"""Generate the tables of drills, of missed targets and of frameworks in the manual, and record new results."""

import argparse
import json
import sys
from collections import defaultdict
from dataclasses import asdict, astuple, dataclass
from datetime import UTC, datetime
from pathlib import Path

from holdfast import __version__
from holdfast.cli.manual import EXPANSIONS_FILE
from holdfast_lab.drill.catalogue import CATALOGUE
from holdfast_lab.drill.results.measurement import Measurement
from tools import frameworks
from tools.guide import GUIDE, render_expansions, store_results

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "internals" / "drills.md"
TARGETS_PAGE = PAGE.with_name("missed-targets.md")
MISSED_TARGETS = ROOT / "lab" / "results" / "missed-targets.jsonl"


@dataclass(frozen=True, slots=True)
class MissedTarget:
    """One line of `MISSED_TARGETS`. The values are text with their units; ``source`` is a drill or a benchmark."""

    source: str
    measurement: str
    result: str
    control: str
    target: str
    version: str
    machine: str


def read_missed_targets() -> list[MissedTarget]:
    return [MissedTarget(**json.loads(line)) for line in MISSED_TARGETS.read_text().splitlines()]


def record_missed_targets(files: list[Path], machine: str) -> None:
    """Store the misses in ``--output`` files. They replace earlier ones of the same measurement and machine."""
    version = f"{__version__}, tree of {datetime.now(UTC):%Y-%m-%d}"
    measured = set()
    rows = []
    for file in files:
        output = json.loads(file.read_text())
        for run in output.get("runs", [output]):
            for target in (Measurement(**fields) for fields in run.get("targets", ())):
                # A series of the shop names the drill in each target.
                drill, name = target.name.split(": ", 1) if "drills" in run else (run["drill"], target.name)
                measured.add((drill, name, machine))
                if not target.met:
                    rows.append(
                        MissedTarget(drill, name, target.text, target.control_text, target.criterion, version, machine)
                    )
    kept = [row for row in read_missed_targets() if (row.source, row.measurement, row.machine) not in measured]
    MISSED_TARGETS.write_text("".join(json.dumps(asdict(row), ensure_ascii=False) + "\n" for row in kept + rows))


def format_missed_targets() -> str:
    table = "\n| Drill or benchmark | Measurement | Result | Control | Target | Version | Machine |\n"
    table += "|---|---|---|---|---|---|---|\n"
    for row in sorted(read_missed_targets(), key=lambda row: (row.source.startswith("bench"), row.source)):
        source, *cells = astuple(row)
        table += f"| `{source}` | {' | '.join(cell or '–' for cell in cells)} |\n"
    return table


def format_expectations() -> str:
    """Return the table of the catalogue's drills, with one row for those that expect the same."""
    names = defaultdict(list)
    for drill in CATALOGUE.values():
        expect = drill.expect
        failover = {True: "Required", False: "Forbidden", None: "Allowed"}[expect.failover]
        names[failover, expect.target_stall_ms, expect.max_stall_ms].append(f"`{drill.name}`")
    table = "\n| Failover | Target stall (s) | Maximum (s) | Drills |\n|---|--:|--:|---|\n"
    for (failover, target_ms, max_ms), drills in sorted(names.items()):
        table += f"| {failover} | {target_ms / 1000:g} | {max_ms / 1000:g} | {', '.join(drills)} |\n"
    return table


def replace_block(page: str, name: str, text: str) -> str:
    begin = f"<!-- {name} -->\n"
    end = f"\n<!-- /{name} -->\n"
    return page[: page.index(begin)] + begin + text + page[page.index(end) :]


def render_pages() -> dict[Path, str]:
    page = PAGE.read_text()
    expected = replace_block(page, "drills", format_expectations())
    targets = replace_block(TARGETS_PAGE.read_text(), "missed targets", format_missed_targets())
    applications = replace_block(frameworks.PAGE.read_text(), "result", frameworks.format_result())
    applications = replace_block(applications, "pools", frameworks.format_pools())
    return {
        PAGE: expected,
        TARGETS_PAGE: targets,
        frameworks.PAGE: applications,
        **{directory / EXPANSIONS_FILE: render_expansions(directory) for directory in (GUIDE, ROOT / "docs" / "admin")},
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--check", action="store_true", help="only verify that the tables are current")
    mode.add_argument("--record", nargs="+", type=Path, metavar="FILE", help="--output files of drills on this tree")
    parser.add_argument("--machine", help="the CPUs on which these drills ran, and any other load on them")
    arguments = parser.parse_args()
    if arguments.record:
        if not arguments.machine:
            parser.error("--record requires --machine")
        record_missed_targets(arguments.record, arguments.machine)
        store_results(arguments.record, arguments.machine)
        frameworks.store_result(arguments.record, arguments.machine)
    for path, expected in render_pages().items():
        if not arguments.check:
            path.write_text(expected)
        elif path.read_text() != expected:
            sys.stdout.write(f"{path.relative_to(ROOT)} is out of date: run python -m tools.drills\n")
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
