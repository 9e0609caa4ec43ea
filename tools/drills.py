"""Generate the table in docs/internals/drills.md from the catalogue. With ``--check``, only verify it."""

from __future__ import annotations

import sys
from pathlib import Path

from holdfast.drill.catalogue import CATALOGUE
from holdfast.drill.scenario import Drill

PAGE = Path(__file__).parents[1] / "docs" / "internals" / "drills.md"
BEGIN, END = "<!-- drills -->\n", "\n<!-- /drills -->\n"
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


def main() -> int:
    page = PAGE.read_text()
    before, _, rest = page.partition(BEGIN)
    _, _, after = rest.partition(END)
    expected = before + BEGIN + HEADER + "".join(map(format_row, CATALOGUE.values())) + END + after
    if "--check" not in sys.argv[1:]:
        PAGE.write_text(expected)
    elif page != expected:
        sys.stdout.write("docs/internals/drills.md is out of date: run python tools/drills.py\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
