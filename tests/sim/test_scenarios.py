"""Scenario files for the sections of docs/internals/protocol.md. HOLDFAST_REWRITE=1 regenerates their traces."""

import os
from pathlib import Path

import pytest

from holdfast_lab.sim.scenario import SimulationScenario

FILES = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_scenario_produces_expected_trace(file: Path) -> None:
    scenario = SimulationScenario.read(file)
    result, trace = scenario.run()
    assert result.violation is None
    if os.environ.get("HOLDFAST_REWRITE") == "1":
        scenario.write(file, trace)
    assert SimulationScenario.read(file).expected == trace, (
        "review the difference, then regenerate with HOLDFAST_REWRITE=1"
    )
