"""Comparison of an incident's impact with the service objectives."""

import pytest
from pydantic import JsonValue

from holdfast.accounting.loss_proof import compute_loss_window_ms
from holdfast.features.incident.slo_impact import (
    CLASS_TABLE_HEADER,
    ClassImpact,
    DataLoss,
    ServiceObjectives,
    build_class_rows,
    compute_slo_impact,
    describe_slo_impact,
    sum_impact_by_class,
)

OBJECTIVES = ServiceObjectives(rto_ms=2000, availability_percent=99.9, rpo_ms=500)
BUDGET_MS = 30 * 86_400_000 / 1000
NO_LOSS = DataLoss(True, 0, (), 0)


def test_outage_and_loss_consume_error_budget() -> None:
    impact = compute_slo_impact(OBJECTIVES, 2592, DataLoss(False, 3, ("a doubt",), 25_920))
    assert (impact.rto_met, impact.rpo_met) == (False, False)
    assert impact.budget_ms == pytest.approx(BUDGET_MS)
    assert (impact.outage_percent, impact.loss_percent) == (0.1, 1.0)
    assert describe_slo_impact(OBJECTIVES, impact) == (
        "RTO missed: the outage was 2.59 s, the objective is 2.00 s.",
        "RPO missed: the loss window was 25.92 s, the objective is 500 ms.",
        "The 30-day error budget at 99.9 % is 43 min 12 s; the outage used 0.1 %, and the loss window 1.0 %.",
    )


def test_met_objectives_are_reported() -> None:
    impact = compute_slo_impact(ServiceObjectives(2000, None, 0), 1999, NO_LOSS)
    assert (impact.rto_met, impact.rpo_met, impact.budget_ms, impact.outage_percent) == (True, True, None, None)
    lines = describe_slo_impact(ServiceObjectives(2000, None, 0), impact)
    assert lines[1] == "RPO met: no acknowledged commit was lost, the objective is no loss."


def test_unknown_impact_is_neither_met_nor_missed() -> None:
    impact = compute_slo_impact(OBJECTIVES, None, DataLoss(False, 0, ("a doubt",)))
    assert (impact.rto_met, impact.rpo_met, impact.outage_percent, impact.loss_percent) == (None,) * 4
    assert describe_slo_impact(OBJECTIVES, impact) == ()
    lines = describe_slo_impact(OBJECTIVES, compute_slo_impact(OBJECTIVES, 5, DataLoss(False, 0, ("a doubt",))))
    assert lines[1] == "RPO unknown: the loss window could not be determined, the objective is 500 ms."
    assert describe_slo_impact(ServiceObjectives(), compute_slo_impact(ServiceObjectives(), 5, NO_LOSS)) == ()


def test_loss_window_starts_at_oldest_lost_commit() -> None:
    commits = ["2026-11-21 11:06:53.519278 UTC", "2026-11-21 11:06:53.019278 UTC"]
    assert compute_loss_window_ms(commits, 1795259213019.278 + 1500) == 1500
    # a later timestamp still counts as a loss
    assert compute_loss_window_ms(["2026-11-21 11:06:54 UTC"], 1795259213000) == 1
    assert compute_loss_window_ms([], 1.0) is None
    assert compute_loss_window_ms([*commits, "then"], 1795259214000) is None


def test_class_impact_is_summed_over_proxies() -> None:
    first: JsonValue = {"critical": {"held": 3, "refused": 1, "unknown": 1, "rolled_back": 2, "longest_ms": 800}}
    second: JsonValue = {"critical": {"held": 2, "longest_ms": 900}, "background": {"refused": 7}, "broken": 5}
    impact = sum_impact_by_class([first, None, second])
    assert impact == (ClassImpact("background", refused=7), ClassImpact("critical", 5, 1, 1, 2, 900))
    assert impact[1].failed == 3


def test_error_budget_is_computed_per_class() -> None:
    classes = (ClassImpact("background", 1234, 56, 0, 0, 25_920), ClassImpact("critical", 5, 0, 1, 2, 1000))
    impact = compute_slo_impact(OBJECTIVES, 25_920, NO_LOSS, classes)
    assert [(c.name, c.rto_met, c.budget_percent) for c in impact.classes] == [
        ("background", False, 1.0),
        ("critical", True, 0.039),
    ]
    rows = build_class_rows(classes, impact)
    assert rows[0] == ("background", "1,234", "56", "0", "25.92 s (missed)", "1.0 %")
    assert rows[1] == ("critical", "5", "0", "3", "1.00 s", "0.0 %")
    assert all(len(row) == len(CLASS_TABLE_HEADER) for row in rows)
    assert build_class_rows(classes, compute_slo_impact(ServiceObjectives(), 5, NO_LOSS, classes))[1][4:] == (
        "1.00 s",
        "–",
    )
