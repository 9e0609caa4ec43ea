"""Determinism of the simulator, shrinking of failures, and the `sim` commands."""

import json
import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

import holdfast
from holdfast.cli import main
from holdfast_lab.sim.campaign import create_factory
from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.mutants import MUTANT_DESCRIPTIONS
from holdfast_lab.sim.plan import generate_plan
from holdfast_lab.sim.run import run_simulation
from holdfast_lab.sim.shrink import shrink


def digest(seed: int, hash_seed: str) -> str:
    """Return the digest of a run in a separate process, with different set ordering and addresses."""
    done = subprocess.run(
        [sys.executable, "-m", "holdfast.cli", "lab", "sim", "run", "--seed", str(seed)],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
        timeout=380,
    )
    match = re.search(r"digest ([0-9a-f]{16})", done.stdout)
    assert match, done.stdout
    return match[1]


def test_source_does_not_use_asyncio_wait_for() -> None:
    """Before Python 3.12, `asyncio.wait_for` can lose a cancellation and takes more event loop iterations."""
    files = list(Path(holdfast.__file__).parent.rglob("*.py"))
    assert files
    assert [str(file) for file in files if "asyncio.wait_for(" in file.read_text()] == []


@pytest.mark.parametrize("seed", [pytest.param(3, marks=pytest.mark.extended), 4, 200012])
def test_run_is_independent_of_hash_seed(seed: int) -> None:
    assert digest(seed, "1") == digest(seed, "2") == run_simulation(generate_plan(seed)).digest


def test_runs_do_not_influence_each_other() -> None:
    first = run_simulation(generate_plan(7)).digest
    run_simulation(generate_plan(8), create_factory("barrier"))
    assert run_simulation(generate_plan(7)).digest == first


def test_fault_round_trips_and_rejects_malformed_text() -> None:
    for text in ("at 1500 kill-postgres n1", "at 20 partition n1 dcs for 300", "at 7 dcs-down for 5"):
        assert str(Fault.parse(text)) == text
    for text in ("at 1500", "1500 kill-postgres n1", "at 5 no-such-fault n1"):
        with pytest.raises(ValueError, match="invalid fault"):
            Fault.parse(text)


def test_failing_run_is_shrunk() -> None:
    too_late = Fault(100_000, "delay", ("5",), 300)
    needless = (Fault(1400, "delay", ("5",), 300), Fault(1600, "loss", ("0.05",), 200), too_late)
    broken = generate_plan(11)
    plan = replace(broken, faults=tuple(sorted((*needless, *broken.faults), key=lambda fault: fault.at_ms)))
    factory = create_factory("closed-until-serving")
    failed = next(
        r for seed in range(50) if (r := run_simulation(replace(plan, seed=seed), factory)).violation is not None
    )
    small = shrink(failed, factory)
    assert small.violation is not None
    assert failed.violation is not None
    assert small.violation.kind == failed.violation.kind
    assert len(small.plan.faults) < len(failed.plan.faults)
    assert too_late not in small.plan.faults


def test_output_file_contains_statistics(tmp_path: Path) -> None:
    file = tmp_path / "figures.json"
    done = CliRunner().invoke(main, ["lab", "sim", "run", "--seeds", "4", "--jobs", "1", "--output", str(file)])
    assert done.exit_code == 0, done.output
    stats = json.loads(file.read_text())
    assert (stats["seeds"], stats["violations"]) == (4, [])
    assert stats["steps"] > 0
    assert stats["seeds_per_s"] > 0
    assert "failovers" in stats


def test_seed_range_equals_sum_of_single_seeds(tmp_path: Path) -> None:
    def steps(*args: str) -> int:
        file = tmp_path / "figures.json"
        done = CliRunner().invoke(main, ["lab", "sim", "run", *args, "--jobs", "1", "--output", str(file)])
        assert done.exit_code == 0, done.output
        stats = json.loads(file.read_text())
        assert stats["first"] == int(args[-1])
        return int(stats["steps"])

    assert steps("--seeds", "2", "--first", "7") == steps("--seed", "7") + steps("--seed", "8")
    for many in ("--seeds", "--first"):
        refused = CliRunner().invoke(main, ["lab", "sim", "run", "--seed", "7", many, "2"])
        assert refused.exit_code == 2
        assert "--first" in refused.output


def test_rules_are_listed_and_unknown_rule_is_rejected() -> None:
    listed = json.loads(CliRunner().invoke(main, ["lab", "sim", "rules", "--json"]).output)
    assert [entry["rule"] for entry in listed] == list(MUTANT_DESCRIPTIONS)
    refused = CliRunner().invoke(main, ["lab", "sim", "run", "--break", "none-such"])
    assert refused.exit_code == 2
    assert "none-such" in refused.output
