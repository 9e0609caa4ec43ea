"""While commits are local the lease alone keeps two primaries apart: cases that random faults hardly ever make."""

from __future__ import annotations

import random

import pytest

from holdfast.config.timeouts import Timeouts
from holdfast.sim.faults import Fault
from holdfast.sim.plan import FaultPlan
from holdfast.sim.run import SimulationResult, run_simulation
from holdfast.sim.scenario import format_trace

ONLY_THE_LEADER_KNOWS_A_NEWER_REGISTER = (
    "at 4000 back-up-dcs",
    "at 4100 partition n2 dcs for 1500",
    "at 4100 partition n3 dcs for 1500",
    "at 4200 policy durability=strict",
    "at 4700 policy durability=asynchronous",
    "at 5400 restore-dcs",
)
LONGER = ("at 2000 timeouts n1 leader_lease_ms=12000", "at 2100 kill-agent n1 for 100")
PLEDGED = "at 3000 partition n1 dcs for 22000"
CASES = {
    "the leader alone distrusts the register": ONLY_THE_LEADER_KNOWS_A_NEWER_REGISTER,
    "the leader has a longer lease than the others": LONGER,
    "the store is put back to a shorter one": ("at 1900 back-up-dcs", *LONGER, "at 10100 restore-dcs"),
    "that lease lives by pledges": (*LONGER, PLEDGED),
    "who pledged is started anew": (*LONGER, PLEDGED, "at 10100 kill-agent n2 for 50", "at 10100 kill-agent n3 for 50"),
}


def played(seed: int, *faults: str) -> SimulationResult:
    script = ("at 700 policy durability=asynchronous", *faults)
    return run_simulation(FaultPlan(seed, 3, tuple(map(Fault.parse, script))), timeouts=Timeouts())


@pytest.mark.parametrize("case", CASES)
def test_a_leader_that_is_cut_off_with_its_clients_has_ended_before_another_serves(case: str) -> None:
    for seed in range(4):
        result = played(seed, *CASES[case], "at 10000 isolate-together n1 p1 for 18000")
        assert result.violation is None
        assert result.failovers


def test_a_leader_that_is_back_with_all_of_its_log_has_given_itself_no_pledge() -> None:
    for seed in range(6):
        at_ms = 6500 + random.Random(seed).randrange(1000)
        cuts = (f"at {at_ms} cut n1 {other} for 1500" for other in ("n2", "n3"))
        result = played(seed, *cuts, f"at {at_ms + 300} crash-host n1 for 2000", "at 18000 policy paused=false")
        assert result.violation is None
        assert not [line for line in format_trace(result) if "rewind.started" in line]
