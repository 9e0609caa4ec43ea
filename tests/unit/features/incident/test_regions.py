"""Incidents in the event logs of two regions."""

import pytest

from holdfast.core.model.event import Event
from holdfast.features.incident.analysis import build_incidents, describe_against_objectives
from holdfast.features.incident.report import render_incident_html
from holdfast.features.incident.slo_impact import ServiceObjectives
from tests.support.ha.event_histories import CREATED, SERVING, T0, event, failover

OBJECTIVES = ServiceObjectives(rto_ms=5000, rpo_ms=0)
LAST_COMMIT = event(900, "n1", "region.last_commit", 6, committed_ms=round(T0) - 60_000, committed_at="12:00")


def promote(fencing: str, at: int = 0) -> list[Event]:
    return [
        event(at, "n1", "region.promoted", 6, peer="east", fencing=fencing),
        event(at + 100, "n1", "primary.promoted", 6),
        event(at + 150, "n1", "epoch.serving", 6, leader="n1", quorum="ANY 1 (n2_00000002, n3_00000003)"),
        event(at + 200, "n2", "node.rejoined", 6, upstream="n1"),
    ]


@pytest.mark.parametrize("fencing", ["forced", "confirmed"])
def test_unplanned_promotion_never_proves_that_nothing_was_lost(fencing: str) -> None:
    (incident,) = build_incidents([*promote(fencing), LAST_COMMIT])
    assert incident.summary[0] == "Unplanned promotion from region east to n1."
    assert (incident.losses.nothing_lost, incident.outage_ms) == (False, 60_150)
    assert [line[:11] for line in describe_against_objectives(OBJECTIVES, incident)] == ["RTO missed:", "RPO unknown"]
    assert "(proved)" not in render_incident_html(incident, "west", [], OBJECTIVES)
    assert sum(phase.ms for phase in incident.phases) == 150


def test_promotion_without_a_last_commit_meets_no_rto() -> None:
    (incident,) = build_incidents(promote("forced"))
    assert incident.outage_ms is None
    assert "The outage began earlier" in incident.summary[1]


def test_region_switchover_loses_nothing_except_unlogged_tables() -> None:
    (incident,) = build_incidents(promote(""))
    assert (incident.summary[0], incident.losses.nothing_lost) == ("Switchover from region east to n1.", True)
    unlogged = event(900, "n1", "durability.weakened", 5, code="unlogged_tables", reason="unlogged tables exist")
    assert not build_incidents([*promote(""), unlogged])[0].losses.nothing_lost


def test_election_that_ends_in_fencing_is_separate_from_a_later_promotion() -> None:
    election = failover(0, "n1", "n2", 3)[:3]
    fenced = event(1000, "n2", "region.fenced", 3, peer="east")
    first, second = build_incidents([CREATED, SERVING, *election, fenced, *promote("", 5000)])
    assert first.summary[0] == "n1 failed, and the other region took over."
    assert (second.number, second.history.old_primary, second.history.serving_ms) == (6, None, 150)


@pytest.mark.parametrize(
    ("events", "window_ms"),
    [
        (promote(""), 0),
        (promote("")[:2], None),
        (promote("forced"), None),
        ([*promote("")[:1], *failover(300, "n1", "n2", 7)[2:]], None),
    ],
    ids=["switchover", "unfinished", "unplanned", "second election"],
)
def test_only_a_completed_switchover_has_a_loss_window(events: list[Event], window_ms: int | None) -> None:
    (incident,) = build_incidents(events)
    losses = incident.losses
    assert (losses.nothing_lost, losses.transactions, losses.loss_window_ms) == (window_ms == 0, 0, window_ms)
