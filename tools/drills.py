"""Generate the tables in docs/internals/drills.md from the catalogues. With ``--check``, only verify them."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path

from holdfast_lab.drill.catalogue import CATALOGUE
from holdfast_lab.drill.region.scenarios import REGION_DRILLS
from holdfast_lab.drill.scenario import Drill
from holdfast_lab.drill.standalone import StandaloneDrill
from shop_drills.catalogue import load_drills
from shop_drills.trial import ShopDrill

PAGE = Path(__file__).parents[1] / "docs" / "internals" / "drills.md"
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


def main() -> int:
    page = PAGE.read_text()
    expected = replace_block(page, "drills", HEADER + "".join(map(format_row, CATALOGUE.values())))
    expected = replace_block(expected, "region drills", format_standalone_table(REGION_DRILLS.values()))
    expected = replace_block(expected, "shop drills", format_standalone_table(load_drills().values()))
    if "--check" not in sys.argv[1:]:
        PAGE.write_text(expected)
    elif page != expected:
        sys.stdout.write("docs/internals/drills.md is out of date: run python tools/drills.py\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
