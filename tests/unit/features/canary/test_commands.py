"""The option ``--canary``, and ``holdfast config canary``."""

from dataclasses import replace

import pytest

from holdfast.api.procedure.types import PlannedStep
from holdfast.cluster import cluster_config, restart
from holdfast.cluster.cluster_config import ConfigChangeResult, ConfigSnapshot
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.features.canary import operations
from holdfast.features.canary.operations import CanaryReport
from holdfast.features.canary.types import CanaryResult
from tests.support.cli.cluster import SimulatedCluster, sim

__all__ = ["sim"]

STEPS = PlannedStep("a", "old", True, True), PlannedStep("b", "safe", False, False), PlannedStep("c", "x", False, True)
PLANNED = CanaryReport("n2", ("idle",), STEPS)
PASSED = replace(PLANNED, result=CanaryResult.PASSED, reason="why", config=ConfigChangeResult(1, ("jit",)))


@pytest.mark.parametrize("options", ["--observe 20", "--canary --agents", "--canary --abort", "--canary --force"])
def test_conflicting_options_are_refused(sim: SimulatedCluster, options: str) -> None:
    sim.refuses(f"restart --rolling {options}", "--canary")


def test_restart_follows_only_a_canary_that_has_passed(sim: SimulatedCluster) -> None:
    rolling = sim.stub(restart, "restart_rolling", [])
    canary = sim.stub(operations, "run_canary", PLANNED)
    sim.run("restart --rolling --canary --dry-run").shows("1 old done", "2 safe !undone", "3 undone", "WARNING idle")
    assert (canary["observation_s"], canary["dry_run"]) == (10, True)
    assert sim.run("restart --rolling --canary --dry-run --json").json.items() >= {"ok": True, "dry_run": True}.items()
    for result, word in ((CanaryResult.HARMFUL, "harmful"), (CanaryResult.INCONCLUSIVE, "unproven")):
        sim.stub(operations, "run_canary", replace(PASSED, result=result))
        sim.run("restart --rolling --canary", 1).shows(f"{word} why")
    assert sim.run("restart --rolling --canary --json", 1).json == {
        "ok": False,
        "dry_run": False,
        "canary": {"node": "n2", "warnings": ["idle"], "result": "inconclusive", "reason": "why", "advice": ""},
    }
    assert not rolling

    canary = sim.stub(operations, "run_canary", PASSED)
    assert sim.run("restart --rolling --canary --observe 20 --json").json["canary"]["result"] == "passed"
    assert (canary["observation_s"], rolling["only_pending"]) == (20, True)


def test_only_a_real_change_of_the_configuration_is_tested(sim: SimulatedCluster) -> None:
    sim.stub(cluster_config, "read_config", ConfigSnapshot(ClusterConfig({"jit": "on"}), 5, {}))
    canary = sim.stub(operations, "run_canary", PASSED)
    sim.run("config set jit=on --canary").shows("already")
    assert not canary
    sim.run("config set jit=off --canary").shows("passed why", "jit")


def test_abort_names_the_canary(sim: SimulatedCluster) -> None:
    sim.run("config canary abort").shows("no canary")
    arguments = sim.stub(operations, "abort_canary", "jit")
    sim.run("config canary abort").shows("aborted jit")
    assert sim.run("config canary abort --dry-run --json").json == {"ok": True, "dry_run": True, "aborted": "jit"}
    assert arguments["dry_run"]
