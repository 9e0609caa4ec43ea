"""Changes of role between two simulated regions, under random faults."""

from itertools import pairwise

import pytest

from holdfast.ha import election, state_table
from holdfast_lab.sim.invariants import InvariantViolation
from tests.support.sim.regions import RegionSimulation

CHUNK = 20


@pytest.mark.parametrize("unplanned", [False, True], ids=["switchover", "promotion"])
@pytest.mark.parametrize(
    "seeds",
    [range(1), *(pytest.param(range(n, n + CHUNK), marks=pytest.mark.extended) for n in range(1, 101, CHUNK))],
    ids=lambda seeds: f"seeds{seeds.start}",
)
def test_regions_violate_no_invariant_and_recover(seeds: range, unplanned: bool) -> None:
    promotions = 0
    for seed in seeds:
        simulation = RegionSimulation(seed, unplanned=unplanned)
        try:
            simulation.run()
        except InvariantViolation as error:
            pytest.fail("\n".join((f"seed {seed}: {error}", *map(str, simulation.env.trace[-100:]))))
        promotions += sum(entry.message.startswith("region.promoted") for entry in simulation.env.trace)
        for prefix in "mn":  # the node names of the two regions
            changes = [e for e in simulation.env.trace if "relay_changed" in e.message and e.source.startswith(prefix)]
            for earlier, later in pairwise(changes):
                grace_ms = simulation.env.timeouts.leader_restart_grace_ms
                assert later.at_ms - earlier.at_ms >= grace_ms, f"seed {seed}: a new relay was replaced at once"
    assert promotions > len(seeds) // 2, "the faults prevent too many changes of role for a meaningful test"


@pytest.mark.extended
def test_region_that_ignores_a_later_term_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_table, "is_replaced", lambda o: False)
    monkeypatch.setattr(election.region, "is_replaced", lambda o: False)  # type: ignore[attr-defined]

    def run_seeds() -> None:
        for seed in range(CHUNK):
            RegionSimulation(seed, unplanned=True).run()

    with pytest.raises(InvariantViolation):
        run_seeds()
