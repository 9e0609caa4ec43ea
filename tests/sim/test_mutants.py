"""Every rule that is left out is noticed: one seed for each variant that is known to catch it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.sim.campaign import create_factory
from holdfast.sim.invariants import PROPERTIES
from holdfast.sim.mutants import MUTANT_DESCRIPTIONS
from holdfast.sim.plan import generate_plan
from holdfast.sim.run import run_simulation

CAUGHT = {
    "intersect": 7539,
    "revoke-first": 44,
    "best-log": 211,
    "successor": 1297,
    "barrier": 188,
    "closed-until-serving": 11,
    "promise": 261,
    "generation": 261,
    "implied": 84,
    "caught-up": 56,
    "names-taken": 379,
    "incarnation": 92,
    "log-kept": 1662,
    "slot": 170,
    "lease": 2444,
    "lease-first": 379,
    "pre-vote": 123,
    "back-off": 1154,
    "drop-unresponsive": 644,
    "discard-wal": 1662,
    "report-blocker": 2,
}


def test_every_rule_has_a_seed() -> None:
    assert set(CAUGHT) == set(MUTANT_DESCRIPTIONS)


@pytest.mark.parametrize("rule", CAUGHT)
def test_it_is_noticed_when_left_out(rule: str) -> None:
    """The faults of the seed, under as many other orders of events as it takes when the product has changed since."""
    plan = generate_plan(CAUGHT[rule])
    tried = (replace(plan, seed=seed) for seed in (plan.seed, *range(40)))
    caught = next(
        (run_ for p in tried if (run_ := run_simulation(p, create_factory(rule))).violation is not None), None
    )
    assert caught is not None
    assert caught.violation is not None
    assert caught.violation.kind in PROPERTIES
    assert run_simulation(caught.plan).violation is None, "it fails without a rule being left out"
