"""Rebuilding of a synchronous standby that the primary cannot remove from its quorum."""

import pytest

from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.plan import FaultPlan
from holdfast_lab.sim.run import run_simulation
from holdfast_lab.sim.scenario import format_trace


def simulate(nodes: int, *script: str) -> list[str]:
    end_marker = "at 8000 policy paused=false"  # recovery is checked after the primary has noticed the fault
    faults = sorted(map(Fault.parse, (*script, end_marker)), key=lambda fault: fault.at_ms)
    result = run_simulation(FaultPlan(1, nodes, tuple(faults), witnesses=int(nodes == 2)))
    assert (result.violation, result.recovered) == (None, True)
    return format_trace(result)


def find(trace: list[str], text: str) -> list[int]:
    return [number for number, line in enumerate(trace) if text in line]


@pytest.mark.parametrize("durability", ["degrading", "asynchronous"])
def test_only_standby_is_cloned_once_replication_is_asynchronous(durability: str) -> None:
    trace = simulate(2, f"at 700 policy durability={durability}", "at 2000 remove-needed-wal n2")
    assert find(trace, "clone.done")
    assert not find(trace, "rebuild_blocked")


@pytest.mark.parametrize("nodes", [2, 3])
def test_last_standbys_keep_their_data_and_raise_alarm_until_hint_is_followed(nodes: int) -> None:
    faults = (f"at 2000 remove-needed-wal n{number}" for number in range(2, nodes + 1))
    trace = simulate(nodes, *faults, "at 30000 policy durability=degrading")
    (raised,), (followed,) = find(trace, "n2      health.raised"), find(trace, "fault   policy durability=degrading")
    assert "code=rebuild_blocked" in trace[raised]
    assert "`holdfast config policy set durability=degrading`" in trace[raised]
    assert raised < followed < min(find(trace, "health.cleared") + find(trace, "clone.started"))


def test_standby_that_the_primary_can_remove_is_cloned_without_alarm() -> None:
    trace = simulate(3, "at 2000 remove-needed-wal n2")
    assert find(trace, "clone.done")
    assert not find(trace, "rebuild_blocked")
