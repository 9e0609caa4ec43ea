"""The table in docs/internals/scenarios.md agrees with the drills, tests and benchmarks that exist."""

import json
import re

from click.testing import CliRunner

from holdfast.cli import main
from tests.support.project_files import ROOT, list_test_modules

_PAGE = (ROOT / "docs/internals/scenarios.md").read_text()
_EVIDENCE = {
    cells[0]: cells[3] for row in re.findall(r"^\| ([A-H]\d+ .*)", _PAGE, re.MULTILINE) if (cells := row.split(" | "))
}
"""The cell with the drills and tests of each scenario, by ID."""
_DRILL_NAME = re.compile(r"`([a-z-]+)`")


def test_table_names_every_drill_and_no_other() -> None:
    drills = json.loads(CliRunner().invoke(main, ["lab", "drill", "list", "--json"]).stdout)
    named = {scenario: set(_DRILL_NAME.findall(cell)) for scenario, cell in _EVIDENCE.items()}
    assert set().union(*named.values()) == {drill["name"] for drill in drills}
    for drill in drills:
        for scenario in drill["scenarios"]:
            assert drill["name"] in named[scenario], scenario


def test_every_scenario_names_a_drill_or_an_existing_test_or_benchmark() -> None:
    sources = "".join(path.read_text() for path in list_test_modules())
    defined = {
        *re.findall(r"def (test_\w+)", sources),
        *(f"bench/{path.name}" for path in (ROOT / "bench").glob("*.py")),
    }
    for scenario, cell in _EVIDENCE.items():
        cited = set(re.findall(r"`(test_\w+|bench/[\w.]+)`", cell))
        assert cited <= defined, scenario
        assert _DRILL_NAME.search(cell) or (cited and cell.startswith("No drill")), scenario
