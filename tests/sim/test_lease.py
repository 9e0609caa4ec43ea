"""Split-brain protection by the leader lease in asynchronous mode, in cases that random faults rarely produce."""

import random

import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.plan import FaultPlan
from holdfast_lab.sim.run import SimulationResult, run_simulation
from holdfast_lab.sim.scenario import format_trace

ONLY_LEADER_SAW_NEWER_STATE = (
    "at 4000 back-up-dcs",
    "at 4100 kill-agent n2 for 1500",  # after a partition, the agent may still receive the newer state
    "at 4100 kill-agent n3 for 1500",
    "at 4200 policy durability=strict",
    "at 4700 policy durability=asynchronous",
    "at 5400 restore-dcs",
)
LONGER_LEASE = ("at 2000 timeouts n1 leader_lease_ms=12000", "at 2100 kill-agent n1 for 100")
LEADER_WITHOUT_DCS = "at 3000 partition n1 dcs for 22000"
CASES = {
    "only the leader rejects the cluster state": ONLY_LEADER_SAW_NEWER_STATE,
    "the leader has a longer lease than the others": LONGER_LEASE,
    "the DCS is restored to a shorter lease": ("at 1900 back-up-dcs", *LONGER_LEASE, "at 10100 restore-dcs"),
    "the longer lease is renewed by grants": (*LONGER_LEASE, LEADER_WITHOUT_DCS),
    "the granting agents restart": (
        *LONGER_LEASE,
        LEADER_WITHOUT_DCS,
        "at 10100 kill-agent n2 for 50",
        "at 10100 kill-agent n3 for 50",
    ),
}


def simulate(seed: int, *faults: str) -> SimulationResult:
    script = ("at 700 policy durability=asynchronous", *faults)
    return run_simulation(FaultPlan(seed, 3, tuple(map(Fault.parse, script))), timeouts=Timeouts())


@pytest.mark.parametrize("case", CASES)
def test_isolated_leader_stops_before_new_leader_serves(case: str) -> None:
    for seed in range(4):
        result = simulate(seed, *CASES[case], "at 10000 isolate-together n1 p1 for 18000")
        assert result.violation is None
        assert result.failovers


def test_restarted_leader_with_all_wal_is_not_rewound() -> None:
    for seed in range(6):
        at_ms = 6500 + random.Random(seed).randrange(1000)
        cuts = (f"at {at_ms} cut n1 {other} for 1500" for other in ("n2", "n3"))
        result = simulate(seed, *cuts, f"at {at_ms + 300} crash-host n1 for 2000", "at 18000 policy paused=false")
        assert result.violation is None
        assert not [line for line in format_trace(result) if "rewind.started" in line]
