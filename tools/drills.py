"""Generate the tables of drills and of frameworks in the manual, and its excerpts of the shop."""

import argparse
import sys
from collections.abc import Iterable
from pathlib import Path

from holdfast.cli.manual import EXPANSIONS_FILE
from holdfast_lab.drill.catalogue import CATALOGUE
from holdfast_lab.drill.region.scenarios import REGION_DRILLS
from holdfast_lab.drill.scenario import Drill
from holdfast_lab.drill.standalone import StandaloneDrill
from shop_drills.catalogue import load_drills
from shop_drills.trial import ShopDrill
from tools import frameworks
from tools.guide import GUIDE, render_expansions

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "internals" / "drills.md"
HEADER = (
    "\n| Drill | Faults and repairs | Failover | Stall: target / maximum | What it shows |\n|---|---|---|---|---|\n"
)


def format_row(drill: Drill) -> str:
    expect = drill.expect
    failover = {True: "yes", False: "no", None: "either"}[expect.failover]
    stall = f"{expect.target_stall_ms / 1000:g} s / {expect.max_stall_ms / 1000:g} s"
    faults = "; ".join(step.action.description for step in (*drill.prepare, *drill.steps, *drill.repair))
    if any(volume.with_agent for _, volume in drill.volumes):
        faults = f"with the agent's state and log on the same file system: {faults}"
    suffix = "" if expect.allow_errors else "; no client error, no dropped connection"
    return f"| `{drill.name}` | {faults} | {failover} | {stall} | {drill.proves}{suffix} |\n"


def format_standalone_table(drills: Iterable[StandaloneDrill | ShopDrill]) -> str:
    rows = (f"| `{d.name}` | {d.fault} | {d.proves} |\n" for d in drills)
    return "\n| Drill | Faults | What it shows |\n|---|---|---|\n" + "".join(rows)


def replace_block(page: str, name: str, text: str) -> str:
    begin = f"<!-- {name} -->\n"
    end = f"\n<!-- /{name} -->\n"
    return page[: page.index(begin)] + begin + text + page[page.index(end) :]


def render_pages() -> dict[Path, str]:
    page = PAGE.read_text()
    expected = replace_block(page, "drills", HEADER + "".join(map(format_row, CATALOGUE.values())))
    expected = replace_block(expected, "region drills", format_standalone_table(REGION_DRILLS.values()))
    expected = replace_block(expected, "shop drills", format_standalone_table(load_drills().values()))
    applications = replace_block(frameworks.PAGE.read_text(), "result", frameworks.format_result())
    applications = replace_block(applications, "pools", frameworks.format_pools())
    return {
        PAGE: expected,
        frameworks.PAGE: applications,
        **{directory / EXPANSIONS_FILE: render_expansions(directory) for directory in (GUIDE, ROOT / "docs" / "admin")},
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only verify that the tables are current")
    arguments = parser.parse_args()
    for path, expected in render_pages().items():
        if not arguments.check:
            path.write_text(expected)
        elif path.read_text() != expected:
            sys.stdout.write(f"{path.relative_to(ROOT)} is out of date: run python -m tools.drills\n")
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
