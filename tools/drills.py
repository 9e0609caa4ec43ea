"""Generate the tables of drills and of frameworks in the manual, and its excerpts of the shop."""

import argparse
import sys
from collections import defaultdict
from pathlib import Path

from holdfast.cli.manual import EXPANSIONS_FILE
from holdfast_lab.drill.catalogue import CATALOGUE
from tools import frameworks
from tools.guide import GUIDE, render_expansions

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "internals" / "drills.md"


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
