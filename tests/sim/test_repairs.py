"""The ladder of repairs with real agents. tests/sim/test_mutants.py has a case for each of its guards."""

from functools import partial
from unittest.mock import AsyncMock

import pytest

from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.ha.repair_ladder import REPAIR_EVENT
from holdfast_lab.sim import host
from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.plan import FIRST_REPAIR_SEED, FaultPlan, generate_plan
from holdfast_lab.sim.run import SimulationResult, run_simulation


def simulate(*script: str) -> SimulationResult:
    result = run_simulation(FaultPlan(1, 3, tuple(map(Fault.parse, script))))
    assert (result.violation, result.recovered) == (None, True)
    return result


def list_steps(result: SimulationResult) -> list[str]:
    return [f"{e.detail['step']} {e.source}" for e in result.trace if e.message.startswith(REPAIR_EVENT)]


def join_alarms(result: SimulationResult) -> str:
    return "\n".join(str(entry) for entry in result.trace if entry.message.startswith("health.raised"))


@pytest.mark.parametrize(
    ("defect", "steps"),
    [
        ("n2 login process", ["restart n2"]),
        ("n2 login files", ["restart n2", "clone n2"]),
        ("n2 receiver process for 9000", ["restart n2"]),
        ("n2 receiver files for 9000", ["restart n2", "clone n2"]),
        ("n2 recovery files", ["clone n2"]),
        ("n2 wal files", ["clone n2"]),
        ("n1 login process", ["replace n1"]),
        ("n1 login files", ["replace n1", "clone n1"]),
        ("n1 commit files for 25000", ["replace n1", "clone n1"]),
        ("n2 login host for 45000", ["restart n2", "clone n2"]),
        ("all commit host for 30000", ["replace n1"]),
    ],
)
def test_each_step_is_taken_once_and_only_if_the_previous_has_not_helped(defect: str, steps: list[str]) -> None:
    result = simulate(f"at 1500 defect {defect}")
    assert list_steps(result) == steps
    assert result.failovers == steps.count("replace n1")


@pytest.mark.parametrize(
    ("defect", "error"),
    [
        ("all wraparound", "database is not accepting commands"),
        ("all login", "could not open file"),
        ("n2 password", "working primary: could not connect to n1"),
        ("n2 settings", "could not load server certificate file"),
    ],
)
def test_fault_that_no_step_cures_is_only_reported(defect: str, error: str) -> None:
    result = simulate(f"at 1500 defect {defect} host for 25000")
    assert (list_steps(result), result.failovers) == ([], 0)
    assert error in join_alarms(result)


@pytest.mark.parametrize(
    ("condition", "steps"),
    [
        ("policy durability=strict", ["replace n1"]),
        ("policy durability=asynchronous", ["replace n1"]),
        ("policy promotion=approved", []),
    ],
)
def test_primary_with_one_failing_database_is_stopped_only_for_a_failover(condition: str, steps: list[str]) -> None:
    result = simulate(f"at 700 {condition}", "at 1500 defect n1 database process for 25000")
    assert list_steps(result) == steps


def test_fault_that_returns_much_later_begins_at_the_first_step() -> None:
    result = simulate("at 1500 defect n2 login process", "at 40000 defect n2 login process")
    assert list_steps(result) == ["restart n2", "restart n2"]


def test_standby_that_recovers_from_each_crash_is_not_repaired() -> None:
    assert list_steps(simulate(*(f"at {1500 + 2000 * n} kill-postgres n2" for n in range(12)))) == []


@pytest.mark.parametrize("seeds", [range(5), pytest.param(range(5, 300), marks=pytest.mark.extended)], ids=str)
def test_defects_during_other_faults_violate_no_invariant(seeds: range) -> None:
    for seed in seeds:
        assert run_simulation(generate_plan(FIRST_REPAIR_SEED + seed)).violation is None, seed


@pytest.mark.parametrize("defect", ["database", "maintenance", "commit"])
@pytest.mark.parametrize("loss", ["unlogged", "slot"])
def test_primary_that_serves_is_not_replaced_at_a_loss(defect: str, loss: str, monkeypatch: pytest.MonkeyPatch) -> None:
    script = [f"at 1500 defect n1 {defect} host for 25000"]
    if loss == "slot":
        hook = AsyncMock(return_value=["feed"])
        monkeypatch.setattr(host, "FeatureHooks", partial(FeatureHooks, list_slots_not_ready=hook))
    else:
        script.append("at 1000 defect n1 unlogged host")
    result = simulate(*script)
    assert (list_steps(result), result.failovers) == ([], 0)
    assert "server_failing" in join_alarms(result)


def test_primary_that_serves_nobody_is_replaced_in_spite_of_unlogged_rows() -> None:
    result = simulate("at 1000 defect n1 unlogged host", "at 1500 defect n1 login process")
    assert list_steps(result) == ["replace n1"]


def count_events(result: SimulationResult, kind: str) -> int:
    return sum(entry.message.startswith(kind) for entry in result.trace)


@pytest.mark.parametrize("defect", ["n1 senders", "n2 slot", "n2 held"])
def test_standby_that_is_kept_from_streaming_is_not_stopped(defect: str) -> None:
    result = simulate(f"at 1000 defect {defect} host for 40000", "at 1500 break-stream n2")
    assert (list_steps(result), count_events(result, "postgres.stopped")) == ([], 0)


@pytest.mark.parametrize(
    ("obstacle", "copies", "stops"),
    [("n2 space", 0, 0), ("n1 few-senders", 0, 0), ("n2 copy-error", 1, 0), ("n2 install-error", 1, 1)],
)
def test_failed_reinit_is_cancelled_and_the_standby_keeps_its_files(obstacle: str, copies: int, stops: int) -> None:
    result = simulate(f"at 1000 defect {obstacle} host for 40000", "at 1500 node reinit n2")
    kinds = "clone.staging", "postgres.stopped", "reinit.cancelled", "clone.done"
    assert [count_events(result, kind) for kind in kinds] == [copies, stops, 1, 0]


def test_reinit_continues_with_a_new_copy_after_a_failover() -> None:
    result = simulate(
        "at 700 policy durability=degrading",
        "at 1000 defect n2 copy host for 8000",
        "at 1500 node reinit n2",
        "at 4000 kill-postgres n1",
    )
    kinds = "clone.staging", "reinit.cancelled", "clone.done"
    assert [count_events(result, kind) for kind in kinds] == [2, 0, 1]


def test_clone_that_lacks_space_begins_once_there_is_some() -> None:
    result = simulate("at 1000 defect n2 space host for 40000", "at 1500 defect n2 login files")
    assert [count_events(result, kind) for kind in ("clone.staging", "clone.done")] == [1, 1]
    assert any("a copy of n1 needs" in str(entry) for entry in result.trace)


def test_standby_whose_maintenance_database_is_damaged_is_stopped_only_once_a_clone_is_possible() -> None:
    result = simulate("at 1000 defect n2 space host for 50000", "at 1500 defect n2 maintenance files for 80000")
    assert list_steps(result) == ["restart n2", "clone n2"]


def test_primary_whose_applications_work_is_not_replaced_for_its_maintenance_database() -> None:
    assert list_steps(simulate("at 1500 defect n1 maintenance host for 30000")) == []


def test_copy_is_abandoned_if_the_server_works_again() -> None:
    result = simulate("at 1000 defect n2 copy host for 40000", "at 1500 defect n2 login host for 25000")
    assert [count_events(result, kind) for kind in ("clone.staging", "clone.done")] == [1, 0]
