"""Changes of the members in the simulator."""

import pytest

from holdfast_lab.sim.campaign import run_seeds
from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.plan import FIRST_MEMBERSHIP_SEED, FaultPlan
from holdfast_lab.sim.run import run_simulation


def run_script(*lines: str, spares: tuple[str, ...] = ()) -> list[str]:
    """Run three nodes until they are healthy, and return the trace."""
    result = run_simulation(FaultPlan(1, 3, tuple(map(Fault.parse, lines)), spares=spares))
    assert result.violation is None
    assert result.recovered
    return [
        f"{entry.source} {entry.message.split()[0]} {entry.detail.get('node', '')}".strip() for entry in result.trace
    ]


def test_added_witness_allows_a_data_node_to_be_removed() -> None:
    script = "at 700 policy durability=degrading", "at 2000 node add w1", "at 4000 node remove n3"
    trace = run_script(*script, "at 8000 crash-host n1 for 6000", spares=("w1",))
    assert {"n1 membership.changed w1", "n1 membership.changed n3", "n3 postgres.stopped"} <= set(trace)
    assert "n2 primary.promoted" in trace
    assert "n3 election.joined n3" not in trace


def test_interrupted_reinit_is_repeated_until_the_clone_is_complete() -> None:
    trace = run_script("at 2000 node reinit n2", "at 2030 partition n1 n2 for 1200", "at 3000 kill-agent n2 for 100")
    assert trace.count("n2 clone.started") > 1
    assert trace.index("n2 clone.done") < trace.index("n1 membership.changed n2")


def test_records_of_a_removed_node_are_deleted_after_a_failover() -> None:
    """The primary fails as it removes n4. The liveness check requires that no policy entry, address or slot is left."""
    script = "at 1000 node add n4", "at 3000 zones n1=a n2=b n3=c n4=d", "at 5000 crash-host n4 for 9000"
    trace = run_script(*script, "at 5100 node remove n4", "at 5103 crash-host n1 for 4000", spares=("n4",))
    assert sum(line.endswith("membership.changed n4") for line in trace) == 2


def test_standby_in_another_zone_replaces_the_only_synchronous_one() -> None:
    script = "at 700 zones n1=a n2=a n3=b", "at 1500 node add n4", "at 1600 node remove n3"
    trace = run_script(*script, "at 4000 zones n1=a n2=a n3=b n4=b", "at 7000 node remove n3", spares=("n4",))
    changes = [line for line in trace if "membership.requested" in line]
    assert changes == ["n1 membership.requested n4", "n1 membership.requested n3"]
    assert "n1 membership.changed n3" in trace


@pytest.mark.parametrize("seed", [199])
def test_seed_that_once_violated_a_property_passes(seed: int) -> None:
    assert run_seeds(FIRST_MEMBERSHIP_SEED + seed, 1).violations == []


@pytest.mark.extended
def test_no_property_is_violated_by_membership_changes() -> None:
    assert run_seeds(FIRST_MEMBERSHIP_SEED, 100).violations == []
