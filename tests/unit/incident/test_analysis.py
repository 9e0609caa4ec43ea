"""Incidents, told from journals: what clients met, what was lost, why, and what to change."""

from __future__ import annotations

import dataclasses

from pydantic import JsonValue

from holdfast.drill.catalogue import CATALOGUE
from holdfast.ha.failure_detection import list_detection_rules
from holdfast.incident.analysis import Incident, build_incidents, describe_against_objectives
from holdfast.incident.causes import _CAUSES_BY_RULE
from holdfast.incident.phases import PHASES
from holdfast.incident.slo_impact import ServiceObjectives
from holdfast.model.cluster_state import Member
from holdfast.model.event import Event
from holdfast.model.lost_transactions import LostTransaction, LostTransactionReport, TupleCounts
from holdfast.model.lsn import Lsn
from tests.support.ha.event_histories import CREATED, SERVING, event, failover, health_event


def held(at: int, proxy: str, epoch: int, **figures: int) -> Event:
    zero = {"held": 0, "longest_ms": 0, "refused": 0, "unknown": 0, "rolled_back": 0}
    return event(at, proxy, "clients.held", epoch, None, **{**zero, **figures})


def lost(epoch: int, transactions: int) -> LostTransactionReport:
    listed = tuple(
        LostTransaction(n, Lsn(n), "2026-01-01 00:00:00", relations={"app.public.t": TupleCounts(inserted=1)})
        for n in range(transactions)
    )
    return LostTransactionReport(Member("n1", "00000001"), epoch, epoch - 1, Lsn(5), Lsn(9), "/evidence", listed)


def only(events: list[Event], *accounts: LostTransactionReport, silent: tuple[str, ...] = ()) -> Incident:
    (incident,) = build_incidents(events, accounts, silent)
    return incident


LOCAL = "ANY 0 (n2_00000002, n3_00000003)"
BEFORE = [CREATED, SERVING]
PLAIN = [*BEFORE, *failover(0, "n1", "n2", 2)]


def test_a_cluster_that_never_changed_its_leader_had_no_incident() -> None:
    assert build_incidents([]) == ()
    assert build_incidents(BEFORE) == ()


def test_the_parts_add_up_to_the_time_until_an_epoch_served() -> None:
    incident = only(PLAIN)
    assert incident.number == 2
    assert [(p.name, p.ms) for p in incident.phases] == [
        *(("detect", 50.0), ("elect", 10.0), ("choose", 30.0), ("promote", 60.0), ("barrier", 40.0)),
    ]
    assert sum(p.ms for p in incident.phases) == incident.history.serving_ms == incident.stall_ms == 190
    assert {p.name for p in incident.phases} == set(PHASES) - {"reroute"}


def test_the_time_that_a_person_took_is_a_part_of_its_own() -> None:
    first_sign, *rest = failover(0, "n1", "n2", 2)
    asks = [
        event(ms, who, "waiting", 1, None, reason="asks", condition="approval") for ms, who in ((40, "n2"), (55, "n3"))
    ]
    approved = event(60_000, "n3", "failover.approved", 1, None, author="alice as root on db1")
    later = [e for e in failover(60_000, "n1", "n2", 2) if e.kind != "health_status.changed"]
    incident = only([*BEFORE, first_sign, rest[0], *asks, approved, *later])
    assert [(p.name, p.ms) for p in incident.phases][:3] == [("detect", 40.0), ("approve", 60_010.0), ("elect", 10.0)]
    assert sum(p.ms for p in incident.phases) == incident.stall_ms == 60_190
    for_nodes = dataclasses.replace(asks[0], detail={"reason": "asks", "condition": "nodes"})
    assert "approve" not in {p.name for p in only([*BEFORE, first_sign, for_nodes, *rest]).phases}


def test_what_clients_met_is_what_all_proxies_say() -> None:
    told = [
        held(250, "p1", 2, held=7, longest_ms=240, rolled_back=2),
        held(260, "p2", 2, held=3, longest_ms=900, unknown=1),
    ]
    incident = only([*PLAIN, *told])
    assert incident.impact is not None
    assert (incident.impact.held, incident.impact.longest_ms, incident.stall_ms) == (10, 900, 900)
    assert incident.impact.proxies == ("p1", "p2")
    assert incident.summary[2] == (
        "10 statements had to wait, the longest for 900 ms; "
        "1 with an unknown outcome, 2 in transactions that were rolled back."
    )
    assert "is unknown" in only(PLAIN).summary[2]


def test_five_lines_say_it() -> None:
    incident = only([*PLAIN, held(250, "p1", 2, held=1, longest_ms=240)])
    assert incident.summary == (
        "n1 failed, and n2 took over.",
        "Writes resumed 190 ms after the incident began; the longest phase was promote, 60 ms.",
        "1 statement had to wait, the longest for 240 ms; none failed.",
        "No acknowledged commit was lost: proved from the WAL of the former primary.",
        "n1 rejoined as a standby after 900 ms.",
    )


def test_each_incident_has_its_own_losses() -> None:
    local = [*BEFORE, *failover(0, "n1", "n2", 2, quorum=LOCAL), *failover(90_000, "n2", "n1", 3)]
    first, second = build_incidents(local, [lost(2, 4)])
    assert (first.losses.nothing_lost, first.losses.transactions) == (False, 4)
    assert first.summary[3].endswith("n1 may have acknowledged 4 transactions that are not in epoch 2.")
    assert (second.losses.nothing_lost, second.losses.transactions, second.losses.doubts) == (True, 0, ())
    assert any("durability=strict" in g.command for g in first.recommendations)
    assert not any("durability=strict" in g.command for g in second.recommendations)


def test_without_a_list_nothing_is_proved() -> None:
    incident = only([*BEFORE, *failover(0, "n1", "n2", 2, quorum=LOCAL)[:-1]])
    assert incident.summary[3].startswith("It is unknown whether acknowledged commits were lost: ")


def test_the_likeliest_cause_comes_first_with_who_saw_it_and_where_to_look() -> None:
    incident = only(PLAIN)
    first = incident.causes[0]
    assert first.description.startswith("host, network or power failure")
    assert first.evidence == ("n2: as the test says", "n3: as the test says")
    assert "n1" in first.hint
    assert incident.recommendations[-1].command == "holdfast drill run power-loss"


def test_what_was_short_before_is_named_with_its_figures() -> None:
    busy = health_event(-60_000, "n3", "overloaded", "n1")
    figures: JsonValue = {"cpu_waits_percent": 97.0, "io_waits_percent": 3.0}
    reading: JsonValue = {
        "source": "load",
        "age_ms": 40,
        "message": "waits for cpu 97 %, io 3 %",
        "measurements": figures,
    }
    signs = [
        dataclasses.replace(busy, at_ms=busy.at_ms, rule="health.slow", detail={**busy.detail, "readings": [reading]})
    ]
    names = [c.description for c in only([*BEFORE, *signs, *failover(0, "n1", "n2", 2)]).causes]
    assert names[1:] == ["CPU pressure was high", "the primary was degraded before it failed"]


def test_a_change_of_policy_shortly_before_is_a_candidate_and_one_of_yesterday_is_none() -> None:
    def changed(at: int) -> Event:
        return event(at, "n1", "policy.changed", 1, None, changes={"durability": "asynchronous"})

    recent = only([*BEFORE, changed(-60_000), *failover(0, "n1", "n2", 2)])
    assert recent.causes[-1].evidence == ("1 min 0 s before: durability = asynchronous",)
    old = only([CREATED, changed(-86_400_000), SERVING, *failover(0, "n1", "n2", 2)])
    assert not any("policy" in c.description for c in old.causes)


def test_a_switchover_was_asked_for() -> None:
    begun = event(0, "n1", "switchover.started", 1, None, target="n2")
    rest = [e for e in failover(500, "n1", "n2", 2) if e.kind != "health_status.changed"]
    incident = only([*BEFORE, begun, *rest])
    assert [c.description for c in incident.causes] == ["a switchover was requested"]
    assert incident.recommendations == ()
    assert incident.summary[0] == "Switchover from n1 to n2."


def test_one_that_goes_on_says_so() -> None:
    incident = only(PLAIN[:5])
    assert incident.stall_ms is None
    assert incident.summary[:2] == (
        "n1 failed, and no standby has been promoted yet.",
        "The incident is ongoing: no primary accepts writes yet.",
    )
    assert describe_against_objectives(ServiceObjectives(1000, 99.9), incident) == ()


def test_a_stall_is_held_against_what_was_promised() -> None:
    incident = only([*PLAIN, held(250, "p1", 2, held=1, longest_ms=2592)])
    assert describe_against_objectives(ServiceObjectives(2000, 99.9), incident) == (
        "RTO missed: the stall was 2.59 s, the objective is 2.00 s.",
        "The 30-day error budget at 99.9 % is 43 min 12 s; the stall used 0.1 %.",
    )
    assert describe_against_objectives(ServiceObjectives(), incident) == ()


def test_every_reason_is_a_rule_of_the_verdicts_and_names_a_drill_that_there_is() -> None:
    assert set(_CAUSES_BY_RULE) <= {rule.id for rule in list_detection_rules()}
    assert {reason.drill for reason in _CAUSES_BY_RULE.values()} <= {*CATALOGUE, "primary-crash"}


def test_who_gave_up_before_anybody_took_over_is_told_of() -> None:
    """A failover may wait for a person for longer than a statement is held."""
    early = held(20, "p1", 1, held=1, longest_ms=30_001, refused=1)
    first, *later = failover(0, "n1", "n2", 2)
    incident = only([*BEFORE, first, early, *later, held(400, "p1", 2, held=1, longest_ms=2980)])
    assert incident.impact is not None
    assert (incident.impact.held, incident.impact.refused, incident.stall_ms) == (2, 1, 30_001)


def test_where_nobody_had_to_wait_the_stall_is_the_time_until_an_epoch_served() -> None:
    incident = only([*PLAIN, held(230, "p1", 2, unknown=1)])
    assert incident.stall_ms == incident.history.serving_ms == 190
