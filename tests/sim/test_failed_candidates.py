"""Simulated failovers in which candidates cannot start or cannot be promoted."""

import random

import pytest

from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.plan import FaultPlan
from holdfast_lab.sim.run import run_simulation

FAILING_MS = 20_000


def make_plan(seed: int) -> FaultPlan:
    """Return a plan in which the favoured standby fails, others may lag, and agents may restart."""
    rng = random.Random(seed)
    nodes, step = rng.choice((3, 3, 4, 5)), rng.choice(("start", "promotion"))
    faults = [Fault(1400, "fail-at", (f"n{nodes}", step), FAILING_MS), Fault(2500, "kill-postgres", ("n1",))]
    if step == "start":
        faults.append(Fault(2500, "kill-postgres", (f"n{nodes}",)))
    for number in range(2, nodes):
        if rng.random() < 0.6:
            faults.append(Fault(rng.randrange(1500, 2400), "partition", ("n1", f"n{number}"), 1200))
    for number in rng.sample(range(1, nodes + 1), rng.randrange(3)):
        faults.append(Fault(rng.randrange(3000, 8000), "kill-agent", (f"n{number}",), 200))
    return FaultPlan(seed, nodes, tuple(sorted(faults, key=lambda fault: fault.at_ms)))


@pytest.mark.parametrize("seed", [0, 1, 2, 116])
def test_another_node_serves_without_loss_while_the_candidate_keeps_failing(seed: int) -> None:
    result = run_simulation(make_plan(seed))
    assert result.violation is None
    events = [note.message for note in result.trace]
    repaired = next(index for index, event in enumerate(events) if event.startswith("ended: fail-at"))
    assert any(event.startswith("epoch.serving") for event in events[:repaired])


MOST_WAL_CANNOT_START = """
at 1400 fail-at n5 start for 14000
at 2000 partition n1 n2 for 600
at 2000 partition n1 n3 for 600
at 2000 partition n1 n4 for 600
at 2500 destroy-host n1
at 2500 kill-postgres n5
"""
PROMOTION_CRASHES_AND_AGENTS_RESTART = """
at 1400 fail-at n4 promotion for 14000
at 1500 destroy-host n1
at 4500 kill-agent n2 for 200
at 4500 kill-agent n3 for 200
at 4500 kill-agent n4 for 200
"""


@pytest.mark.parametrize(
    ("nodes", "script"),
    [(5, MOST_WAL_CANNOT_START), (4, PROMOTION_CRASHES_AND_AGENTS_RESTART)],
    ids=["start", "promotion"],
)
def test_second_election_chooses_another_candidate(nodes: int, script: str) -> None:
    result = run_simulation(FaultPlan(1, nodes, tuple(map(Fault.parse, script.strip().splitlines()))))
    assert result.violation is None
    first, second = (note.detail["candidate"] for note in result.trace if note.message.startswith("candidate.chosen"))
    assert first == f"n{nodes}" != second
