"""Confirmation of commits outside the primary's zone."""

import random
from collections.abc import Iterable
from dataclasses import replace

import pytest

from holdfast.core.model.cluster_state import Member
from holdfast.ha.zones import ZoneRule
from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.invariants import WRITE_IN_ONE_ZONE
from holdfast_lab.sim.plan import FaultPlan, generate_plan
from holdfast_lab.sim.run import SimulationResult, run_simulation
from holdfast_lab.sim.scenario import format_trace


def simulate(zones: str, *script: str, seed: int = 1) -> SimulationResult:
    """Run ``script`` on one node for each letter of ``zones``."""
    assignment = " ".join(f"n{number}={zone}" for number, zone in enumerate(zones, 1))
    faults = sorted(map(Fault.parse, (f"at 600 zones {assignment}", *script)), key=lambda fault: fault.at_ms)
    return run_simulation(FaultPlan(seed, len(zones), tuple(faults)))


def list_quorums(result: SimulationResult) -> list[str]:
    return [
        line.partition("quorum=")[2] for line in format_trace(result) if line.startswith("dcs") and "serving" in line
    ]


def lose_primary_zone(zones: str, seed: int) -> SimulationResult:
    at_ms = 2500 + random.Random(seed).randrange(500)
    script = (f"at {at_ms} isolate-together n1 n2 p1 for 400", *(f"at {at_ms + 300} destroy-host n{n}" for n in (1, 2)))
    return simulate(zones, "at 300 policy synchronous_node_count=1", *script, seed=seed)


@pytest.mark.parametrize("seed", range(3))
def test_cluster_survives_loss_of_primary_zone(seed: int) -> None:
    result = lose_primary_zone("aabbc", seed)
    assert (result.violation, result.recovered, result.failovers) == (None, True, 1)


def test_same_loss_blocks_failover_in_a_single_zone() -> None:
    result = lose_primary_zone("aaaaa", 1)
    assert (result.violation, result.recovered, result.failovers) == (None, False, 0)


def test_strict_waits_for_the_other_zone() -> None:
    result = simulate("aab", "at 2000 crash-host n3 for 10000")
    assert (result.violation, result.recovered) == (None, True)
    assert list_quorums(result) == ["ANY 1 (n3_00000003)"]


def test_degrading_uses_the_same_zone_until_the_other_returns() -> None:
    result = simulate("aab", "at 300 policy durability=degrading", "at 2000 crash-host n3 for 10000")
    assert (result.violation, result.recovered) == (None, True)
    local, remote, both = "ANY 1 (n2_00000002)", "ANY 1 (n3_00000003)", "ANY 1 (n2_00000002, n3_00000003)"
    assert list_quorums(result) == [remote, both, local, both, remote]


@pytest.mark.parametrize(("durability", "failovers"), [("strict", 0), ("degrading", 1)])
def test_failover_into_the_last_zone_depends_on_durability(durability: str, failovers: int) -> None:
    result = simulate("abb", f"at 300 policy durability={durability}", "at 2000 destroy-host n1")
    assert (result.violation, result.failovers) == (None, failovers)
    assert ("a node in another zone must confirm" in format_trace(result)[-1]) == (not failovers)


@pytest.mark.parametrize(("target", "quorum"), [("n2", "(n3_00000003)"), ("n3", "(n1_00000001, n2_00000002)")])
def test_switchover_within_and_between_zones(target: str, quorum: str) -> None:
    result = simulate("aab", f"at 2000 switchover {target}", "at 5000 policy paused=false")
    assert (result.violation, result.recovered) == (None, True)
    assert any(f"epoch 2 serving {target}" in line for line in format_trace(result))
    assert list_quorums(result)[-1] == f"ANY 1 {quorum}"


def test_checker_detects_fallback_to_the_same_zone_under_strict(monkeypatch: pytest.MonkeyPatch) -> None:
    select = ZoneRule.select

    def select_or_fall_back(rule: ZoneRule, primary: str, available: Iterable[Member]) -> frozenset[Member]:
        members = frozenset(available)
        return select(rule, primary, members) or members

    monkeypatch.setattr(ZoneRule, "select", select_or_fall_back)
    violation = simulate("aab", "at 2000 crash-host n3 for 10000").violation
    assert violation is not None
    assert violation.kind == WRITE_IN_ONE_ZONE


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(80))
def test_random_faults_with_zones(seed: int) -> None:
    plan = generate_plan(seed)
    zones = {2: "ab", 3: "aab", 4: "aabc", 5: "aabbc"}[plan.nodes]
    assignment = Fault(600, "zones", tuple(f"n{number}={zone}" for number, zone in enumerate(zones, 1)))
    assert run_simulation(replace(plan, faults=(assignment, *plan.faults), bootstrap=False)).violation is None
