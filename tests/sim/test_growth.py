"""A cluster that is created with one node. The invariants cover its writes from the first one on."""

import pytest

from holdfast_lab.sim.campaign import run_seeds
from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.plan import FIRST_GROWTH_SEED, FaultPlan
from holdfast_lab.sim.run import SimulationResult, run_simulation

GROWTH = ("at 3000 node add n2", "at 3500 node add n3")


def run_script(*lines: str, spares: tuple[str, ...] = ()) -> SimulationResult:
    result = run_simulation(FaultPlan(1, 1, tuple(map(Fault.parse, lines)), bootstrap=True, spares=spares))
    assert result.violation is None
    assert result.acknowledged
    return result


def count(result: SimulationResult, kind: str) -> int:
    return sum(entry.message.split()[0] == kind for entry in result.trace)


@pytest.mark.parametrize("fault", ["kill-postgres n1", "crash-host n1 for 1000", "switchover itself"])
def test_single_node_restarts_in_its_epoch(fault: str) -> None:
    result = run_script(f"at 3000 {fault}", "at 6000 delay 1 for 1")
    assert result.recovered
    assert result.failovers == 0
    assert count(result, "postgres.started") == 2


@pytest.mark.parametrize("fault", ["kill-agent n1", "freeze-agent n1", "freeze-host n1", "dcs-down"])
def test_single_server_keeps_running_without_its_agent_or_the_dcs(fault: str) -> None:
    result = run_script(f"at 3000 {fault} for 15000")
    assert result.recovered
    assert count(result, "postgres.started") == 1


@pytest.mark.parametrize("durability", ["strict", "asynchronous"])
def test_grown_cluster_survives_the_loss_of_its_first_host(durability: str) -> None:
    script = f"at 2500 policy durability={durability}", *GROWTH, "at 9000 destroy-host n1"
    result = run_script(*script, spares=("n2", "n3"))
    assert result.recovered
    assert result.failovers == 1


def test_grown_cluster_never_commits_alone_again() -> None:
    result = run_script(*GROWTH, "at 9000 destroy-host n2", "at 9000 destroy-host n3", spares=("n2", "n3"))
    assert not result.recovered
    assert "writes are blocked" in result.trace[-1].message


def test_first_host_does_not_serve_from_a_snapshot_that_predates_the_growth() -> None:
    snapshot = "at 2800 take-snapshot n1", "at 2800 back-up-dcs"
    restore = "at 9000 restore-snapshot n1 for 3000", "at 11500 restore-dcs"
    result = run_script(*snapshot, *GROWTH, *restore, spares=("n2", "n3"))
    assert "ALARM n1: the cluster has gained nodes" in result.trace[-1].message


def test_addition_can_be_undone_only_before_commits_rely_on_it() -> None:
    early = run_script("at 3000 node add n2", "at 3100 destroy-host n2", "at 6000 node remove n2", spares=("n2",))
    assert early.recovered
    assert count(early, "membership.requested") == 2
    late = run_script("at 3000 node add n2", "at 8000 node remove n2", spares=("n2",))
    assert count(late, "membership.requested") == 1


@pytest.mark.extended
def test_no_property_is_violated_by_growth() -> None:
    assert run_seeds(FIRST_GROWTH_SEED, 100).violations == []
