"""What an incident cost is held against what was promised; what is not known is not called kept."""

from __future__ import annotations

import pytest
from pydantic import JsonValue

from holdfast.incident.slo_impact import (
    CLASS_TABLE_HEADER,
    MONTH_MS,
    ClassImpact,
    DataLoss,
    ServiceObjectives,
    build_class_rows,
    compute_loss_window_ms,
    compute_slo_impact,
    describe_slo_impact,
    sum_impact_by_class,
)

ALL = ServiceObjectives(rto_ms=2000, availability_percent=99.9, rpo_ms=500)
BUDGET_MS = MONTH_MS / 1000
NOTHING = DataLoss(True, 0, (), 0)


def test_a_stall_and_a_loss_take_their_parts_of_the_budget() -> None:
    found = compute_slo_impact(ALL, 2592, DataLoss(False, 3, ("a doubt",), 25_920))
    assert (found.rto_met, found.rpo_met) == (False, False)
    assert found.budget_ms == pytest.approx(BUDGET_MS)
    assert (found.stall_percent, found.loss_percent) == (0.1, 1.0)
    assert describe_slo_impact(ALL, found) == (
        "RTO missed: the stall was 2.59 s, the objective is 2.00 s.",
        "RPO missed: the loss window was 25.92 s, the objective is 500 ms.",
        "The 30-day error budget at 99.9 % is 43 min 12 s; the stall used 0.1 %, and the loss window 1.0 %.",
    )


def test_what_was_kept_is_called_so() -> None:
    found = compute_slo_impact(ServiceObjectives(2000, None, 0), 1999, NOTHING)
    assert (found.rto_met, found.rpo_met, found.budget_ms, found.stall_percent) == (True, True, None, None)
    words = describe_slo_impact(ServiceObjectives(2000, None, 0), found)
    assert words[1] == "RPO met: no acknowledged commit was lost, the objective is no loss."


def test_what_is_not_known_is_neither_kept_nor_missed() -> None:
    found = compute_slo_impact(ALL, None, DataLoss(False, 0, ("a doubt",)))
    assert (found.rto_met, found.rpo_met, found.stall_percent, found.loss_percent) == (None,) * 4
    assert describe_slo_impact(ALL, found) == ()
    told = describe_slo_impact(ALL, compute_slo_impact(ALL, 5, DataLoss(False, 0, ("a doubt",))))
    assert told[1] == "RPO unknown: the loss window could not be determined, the objective is 500 ms."
    assert describe_slo_impact(ServiceObjectives(), compute_slo_impact(ServiceObjectives(), 5, NOTHING)) == ()


def test_what_is_lost_reaches_back_to_the_oldest_commit() -> None:
    commits = ["2026-11-21 11:06:53.519278 UTC", "2026-11-21 11:06:53.019278 UTC"]
    assert compute_loss_window_ms(commits, 1795259213019.278 + 1500) == 1500
    assert compute_loss_window_ms(["2026-11-21 11:06:54 UTC"], 1795259213000) == 1  # later: lost all the same
    assert compute_loss_window_ms([], 1.0) is None
    assert compute_loss_window_ms([*commits, "then"], 1795259214000) is None


def test_classes_add_up_over_the_proxies() -> None:
    first: JsonValue = {"critical": {"held": 3, "refused": 1, "unknown": 1, "rolled_back": 2, "longest_ms": 800}}
    second: JsonValue = {"critical": {"held": 2, "longest_ms": 900}, "background": {"refused": 7}, "broken": 5}
    found = sum_impact_by_class([first, None, second])
    assert found == (ClassImpact("background", refused=7), ClassImpact("critical", 5, 1, 1, 2, 900))
    assert found[1].failed == 3


def test_each_class_bears_its_own_part_of_the_budget() -> None:
    classes = (ClassImpact("background", 1234, 56, 0, 0, 25_920), ClassImpact("critical", 5, 0, 1, 2, 1000))
    found = compute_slo_impact(ALL, 25_920, NOTHING, classes)
    assert [(c.name, c.rto_met, c.budget_percent) for c in found.classes] == [
        ("background", False, 1.0),
        ("critical", True, 0.039),
    ]
    rows = build_class_rows(classes, found)
    assert rows[0] == ("background", "1,234", "56", "0", "25.92 s (missed)", "1.0 %")
    assert rows[1] == ("critical", "5", "0", "3", "1.00 s", "0.0 %")
    assert all(len(row) == len(CLASS_TABLE_HEADER) for row in rows)
    assert build_class_rows(classes, compute_slo_impact(ServiceObjectives(), 5, NOTHING, classes))[1][4:] == (
        "1.00 s",
        "–",
    )
