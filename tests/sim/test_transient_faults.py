"""What is to be sat out is sat out. A needless failover breaks no rule of safety, so no campaign of seeds sees one."""

from __future__ import annotations

import random

import pytest

from holdfast.config.timeouts import Timeouts
from holdfast.sim.faults import Fault
from holdfast.sim.plan import FaultPlan
from holdfast.sim.run import SimulationResult, run_simulation
from holdfast.sim.scenario import format_trace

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


def played(seed: int, before: tuple[str, ...], what: str) -> SimulationResult:
    """With the times of production; the fault comes at any moment of a heartbeat."""
    fault = Fault.parse(f"at {4000 + random.Random(seed).randrange(1000)} {what}")
    last_word = Fault(fault.at_ms + (fault.duration_ms or 0) + WATCHED_MS, "policy", ("paused=false",))
    return run_simulation(FaultPlan(seed, 3, (*map(Fault.parse, before), fault, last_word)), timeouts=Timeouts())


def harm(result: SimulationResult) -> list[str]:
    """Each epoch that was opened, and each server that had to be started again."""
    assert (result.violation, result.recovered) == (None, True)
    return [line for line in format_trace(result) if "electing" in line or "postgres.started" in line]


@pytest.mark.parametrize("what", HARMLESS)
@pytest.mark.parametrize("cluster", CLUSTERS)
def test_the_primary_stays(cluster: str, what: str) -> None:
    for seed in SEEDS:
        result = played(seed, CLUSTERS[cluster], what)
        assert not harm(result), "\n".join(format_trace(result))


def test_a_primary_that_acknowledges_alone_does_not_outlast_its_agent_by_a_lease() -> None:
    result = played(0, CLUSTERS["asynchronous"], f"kill-agent n1 for {Timeouts().leader_lease_ms}")
    assert harm(result)


def test_who_stood_still_together_with_the_primary_asks_it_before_calling_it_silent() -> None:
    """As on a host of virtual machines; for less than `unreachable_timeout_ms`, but the last answers were not new either."""
    for seed, at_ms in enumerate(range(6500, 7500, 50)):
        everybody = ("freeze-host n2", "freeze-agent w1", "freeze-host n1")
        frozen = (f"at {at_ms} {what} for 1300" for what in everybody)
        script = ("at 700 policy durability=degrading", *frozen, "at 10000 policy paused=false")
        result = run_simulation(FaultPlan(seed, 2, tuple(map(Fault.parse, script)), witnesses=1), timeouts=Timeouts())
        assert not harm(result), "\n".join(map(str, result.trace))
