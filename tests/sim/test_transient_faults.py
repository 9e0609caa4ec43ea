"""Transient faults must not cause a failover.

Random seeds cannot detect this, because no safety property is violated.
"""

import random

import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.plan import FaultPlan
from holdfast_lab.sim.run import SimulationResult, run_simulation
from holdfast_lab.sim.scenario import format_trace

SEEDS = range(3)
WATCHED_MS = 2 * Timeouts().leader_lease_ms

CLUSTERS = {
    "strict": ("at 700 policy durability=strict",),
    "asynchronous": ("at 700 policy durability=asynchronous",),
    "asynchronous and paused": ("at 700 policy durability=asynchronous", "at 1500 policy paused=true"),
}
HARMLESS = (
    "kill-agent n1 for 100",
    "kill-agent n1 for 1800",
    "kill-agent n2 for 4000",
    "freeze-agent n1 for 1500",
    "freeze-postgres n1 for 800",
    "freeze-host n1 for 500",
    "isolate n1 for 400",
    "isolate n2 for 4000",
    "dcs-down for 6000",
    "dcs-unresponsive for 6000",
)


def simulate(seed: int, before: tuple[str, ...], what: str) -> SimulationResult:
    """Simulate with production timeouts, injecting the fault at a random point of the heartbeat interval."""
    fault = Fault.parse(f"at {4000 + random.Random(seed).randrange(1000)} {what}")
    end_marker = Fault(fault.at_ms + (fault.duration_ms or 0) + WATCHED_MS, "policy", ("paused=false",))
    return run_simulation(FaultPlan(seed, 3, (*map(Fault.parse, before), fault, end_marker)), timeouts=Timeouts())


def disruptions(result: SimulationResult) -> list[str]:
    """Return the trace lines of elections and server restarts."""
    assert (result.violation, result.recovered) == (None, True)
    return [line for line in format_trace(result) if "electing" in line or "postgres.started" in line]


@pytest.mark.parametrize("what", HARMLESS)
@pytest.mark.parametrize("cluster", CLUSTERS)
def test_transient_fault_causes_no_failover_or_restart(cluster: str, what: str) -> None:
    for seed in SEEDS:
        result = simulate(seed, CLUSTERS[cluster], what)
        assert not disruptions(result), "\n".join(format_trace(result))


def test_asynchronous_primary_stops_if_agent_is_down_for_a_lease() -> None:
    result = simulate(0, CLUSTERS["asynchronous"], f"kill-agent n1 for {Timeouts().leader_lease_ms}")
    assert disruptions(result)


def test_observer_frozen_with_primary_polls_before_reporting_unreachable() -> None:
    """All nodes freeze for less than `unreachable_timeout_ms`, but the last responses are older."""
    for seed, at_ms in enumerate(range(6500, 7500, 50)):
        freezes = ("freeze-host n2", "freeze-agent w1", "freeze-host n1")
        frozen = (f"at {at_ms} {what} for 1300" for what in freezes)
        script = ("at 700 policy durability=degrading", *frozen, "at 10000 policy paused=false")
        result = run_simulation(FaultPlan(seed, 2, tuple(map(Fault.parse, script)), witnesses=1), timeouts=Timeouts())
        assert not disruptions(result), "\n".join(map(str, result.trace))
