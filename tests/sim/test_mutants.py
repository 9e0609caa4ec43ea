"""Mutation tests of the protocol: for each disabled rule, a known seed produces a violation."""

from dataclasses import replace

import pytest

from holdfast_lab.sim.campaign import create_factory
from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.invariants import PROPERTIES
from holdfast_lab.sim.mutants import MUTANT_DESCRIPTIONS
from holdfast_lab.sim.plan import FIRST_MEMBERSHIP_SEED, FIRST_ROLLBACK_SEED, FaultPlan, generate_plan
from holdfast_lab.sim.run import run_simulation

SEED_BY_RULE = {
    "intersect": 7539,
    "revoke-first": 93,
    "best-log": 211,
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
    "quorum-first": FIRST_MEMBERSHIP_SEED + 71,
    "voters-only": FIRST_MEMBERSHIP_SEED,
    "verify-primary": FIRST_ROLLBACK_SEED + 1,
    "verify-participant": FIRST_ROLLBACK_SEED + 11,
    "verify-candidate": FIRST_ROLLBACK_SEED + 385,
    "pre-vote": 123,
    "back-off": 1154,
    "drop-unresponsive": 644,
    "report-blocker": 2,
}
SCRIPT_BY_RULE = {
    "successor": ("at 1685 switchover n3", "at 1700 partition n1 n3 for 8000"),
    "barrier": ("at 500 slow-replay n3 900 for 7000", "at 1400 partition n1 n3 for 6000", "at 2500 destroy-host n1"),
    "discard-wal": ("at 1400 isolate n1 for 2500", "at 3320 destroy-host n2"),
    "repair": ("at 1500 defect n1 login process",),
    "repair-turn": ("at 1500 defect n2 login process", "at 1500 defect n3 login process"),
    "repair-paused": ("at 1000 policy paused=true", "at 1500 defect n2 login process", "at 20000 policy paused=false"),
    "repair-shared": ("at 1500 defect all login host for 20000",),
    "repair-overload": ("at 1500 defect n1 connections host for 20000",),
    "repair-source": ("at 1500 defect n2 password host for 20000",),
    "repair-host": ("at 1000 fill-disk n2 for 20000", "at 1500 defect n2 login process"),
    "repair-settings": ("at 1500 defect n2 settings host for 20000",),
    "repair-quorum": ("at 1000 crash-host n3 for 25000", "at 6000 defect n2 login process"),
    "repair-copy": ("at 1500 defect n2 login files",),
    "repair-unread": ("at 1500 isolate n1 for 4000", "at 3000 defect n1 wal host for 25000"),
    "repair-partial": ("at 1000 crash-host n3 for 25000", "at 6000 defect n1 database host for 15000"),
    "repair-rebuild": (
        "at 700 policy durability=degrading",
        "at 1000 defect n3 copy host for 30000",
        "at 1500 node reinit n3",
        "at 3000 defect n2 recovery files",
    ),
    "repair-held": ("at 1500 defect n2 held host for 20000",),
    "repair-trial": ("at 1000 defect n1 senders host for 20000", "at 1500 break-stream n2"),
    "repair-lockout": ("at 1000 defect n2 space host for 50000", "at 1500 defect n2 maintenance files"),
    "repair-serving": ("at 1000 defect n1 unlogged host for 20000", "at 1500 defect n1 database host for 19000"),
    "repair-sessions": (
        "at 500 defect n1 sessions host for 25000",
        "at 500 defect n1 unlogged host for 25000",
        "at 600 kill-agent n1 for 100",
        "at 3000 defect n1 login host for 20000",
    ),
    "repair-restart": ("at 1000 defect n2 restart host for 40000", "at 1500 defect n2 login process"),
    "repair-resources": ("at 1000 defect n2 space host for 20000", "at 1500 node reinit n2"),
    "repair-staging": ("at 1000 defect n2 copy host for 30000", "at 1500 node reinit n2"),
    "repair-repeat": ("at 1000 defect n2 copy-error host for 40000", "at 1500 defect n2 login host for 39000"),
    "repair-cancel": ("at 1000 defect n2 install-error host for 30000", "at 1500 node reinit n2"),
    "repair-once": ("at 1500 defect n2 recovery host for 35000",),
}
"""Faults on three nodes, for the rules that few seeds need."""


def test_every_rule_has_a_seed() -> None:
    assert {*SEED_BY_RULE, *SCRIPT_BY_RULE} == set(MUTANT_DESCRIPTIONS)


@pytest.mark.parametrize("rule", MUTANT_DESCRIPTIONS)
def test_disabled_rule_causes_violation(rule: str) -> None:
    """Replay the seed's faults under other schedules too, because code changes can alter the order of events."""
    if rule in SCRIPT_BY_RULE:
        plan = FaultPlan(5, 3, tuple(map(Fault.parse, SCRIPT_BY_RULE[rule])))
    else:
        plan = generate_plan(SEED_BY_RULE[rule])
    tried = (replace(plan, seed=seed) for seed in (plan.seed, *range(40)))
    caught = next(
        (run_ for p in tried if (run_ := run_simulation(p, create_factory(rule))).violation is not None), None
    )
    assert caught is not None
    assert caught.violation is not None
    assert caught.violation.kind in PROPERTIES
    assert run_simulation(caught.plan).violation is None, "the plan also fails with all rules enabled"
