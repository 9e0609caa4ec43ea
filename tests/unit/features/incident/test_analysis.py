"""Analysis of incidents from the event log: impact, losses, causes and recommendations."""

import dataclasses
from typing import Any

import pytest
from pydantic import JsonValue

from holdfast.cluster.failover_history import format_event
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.event import Event
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.features.incident.analysis import ClientImpact, Incident, build_incidents, describe_against_objectives
from holdfast.features.incident.causes import _CAUSES_BY_RULE
from holdfast.features.incident.commands.incident import _print_incident
from holdfast.features.incident.outage import LostProxy
from holdfast.features.incident.phases import PHASES, compute_phase_durations, find_phase_end_times
from holdfast.features.incident.slo_impact import ServiceObjectives
from holdfast.ha.failure_detection import list_detection_rules
from holdfast_lab.drill.catalogue import CATALOGUE
from holdfast_lab.drill.results.incident_reports import compare_causes
from tests.support.cli.cluster import Output
from tests.support.ha.event_histories import CREATED, SERVING, T0, event, failover, switchover


def held(at: int, proxy: str, epoch: int, **values: int) -> Event:
    zero = {"held": 0, "longest_ms": 0, "refused": 0, "unknown": 0, "rolled_back": 0}
    return event(at, proxy, "clients.held", epoch, None, **{**zero, **values})


def lost(epoch: int, transactions: int) -> LostTransactionReport:
    listed = tuple(
        LostTransaction(n, Lsn(n), "2026-01-01 00:00:00", relations={"app.public.t": TupleCounts(inserted=1)})
        for n in range(transactions)
    )
    return LostTransactionReport(Member("n1", "00000001"), epoch, epoch - 1, Lsn(5), Lsn(9), "/evidence", listed)


def build_incident(events: list[Event], *reports: LostTransactionReport, unreachable: tuple[str, ...] = ()) -> Incident:
    (incident,) = build_incidents(events, reports, unreachable)
    return incident


ASYNC = "ANY 0 (n2_00000002, n3_00000003)"
BEFORE = [CREATED, SERVING]
PLAIN = [*BEFORE, *failover(0, "n1", "n2", 2)]


def test_no_incident_without_leader_change() -> None:
    assert build_incidents([]) == ()
    assert build_incidents(BEFORE) == ()


def test_phases_add_up_to_time_until_serving() -> None:
    incident = build_incident(PLAIN)
    assert incident.number == 2
    assert [(p.name, p.ms) for p in incident.phases] == [
        *(("detect", 50.0), ("elect", 10.0), ("choose", 30.0), ("promote", 60.0), ("barrier", 40.0)),
    ]
    assert sum(p.ms for p in incident.phases) == incident.history.serving_ms == incident.outage_ms == 190
    assert {p.name for p in incident.phases} == set(PHASES) - {"reroute"}


def test_wait_for_approval_is_separate_phase() -> None:
    first_event, *rest = failover(0, "n1", "n2", 2)
    waiting = [
        event(ms, node, "waiting", 1, None, reason="asks", condition="approval")
        for ms, node in ((40, "n2"), (55, "n3"))
    ]
    approved = event(60_000, "n3", "failover.approved", 1, None, author="alice as root on db1")
    later = [e for e in failover(60_000, "n1", "n2", 2) if e.kind != "health_status.changed"]
    incident = build_incident([*BEFORE, first_event, rest[0], *waiting, approved, *later])
    assert [(p.name, p.ms) for p in incident.phases][:3] == [("detect", 40.0), ("approve", 60_010.0), ("elect", 10.0)]
    assert sum(p.ms for p in incident.phases) == incident.outage_ms == 60_190
    for_nodes = dataclasses.replace(waiting[0], detail={"reason": "asks", "condition": "nodes"})
    assert "approve" not in {p.name for p in build_incident([*BEFORE, first_event, for_nodes, *rest]).phases}


def test_impact_is_summed_over_proxies() -> None:
    proxy_events = [
        held(250, "p1", 2, held=7, longest_ms=240, rolled_back=2),
        held(260, "p2", 2, held=3, longest_ms=900, unknown=1),
    ]
    incident = build_incident([*PLAIN, *proxy_events])
    assert incident.impact is not None
    assert (incident.impact.held, incident.impact.longest_ms, incident.outage_ms) == (10, 900, 900)
    assert incident.impact.proxies == ("p1", "p2")
    assert incident.summary[2] == (
        "10 statements had to wait, the longest for 900 ms; "
        "1 commit had an unknown outcome, 2 transactions were rolled back."
    )
    assert "is unknown" in build_incident(PLAIN).summary[2]


def test_summary_has_five_lines() -> None:
    incident = build_incident([*PLAIN, held(250, "p1", 2, held=1, longest_ms=240)])
    assert incident.summary == (
        "n1 failed, and n2 took over.",
        "The outage lasted about 240 ms (at least 140 ms): no proxy has reported a commit.",
        "1 statement had to wait for 240 ms; none failed.",
        "No acknowledged commit was lost: proved from the WAL of the former primary.",
        "n1 rejoined as a standby after 900 ms.",
    )


def test_losses_are_assessed_per_incident() -> None:
    events = [*BEFORE, *failover(0, "n1", "n2", 2, quorum=ASYNC), *failover(90_000, "n2", "n1", 3)]
    first, second = build_incidents(events, [lost(2, 4)])
    assert (first.losses.nothing_lost, first.losses.transactions) == (False, 4)
    assert first.summary[3].endswith("n1 may have acknowledged 4 transactions that are not in epoch 2.")
    assert (second.losses.nothing_lost, second.losses.transactions, second.losses.doubts) == (True, 0, ())
    assert any("durability=strict" in g.command for g in first.recommendations)
    assert not any("durability=strict" in g.command for g in second.recommendations)


def test_asynchronous_failover_without_report_has_unknown_losses() -> None:
    incident = build_incident([*BEFORE, *failover(0, "n1", "n2", 2, quorum=ASYNC)[:-1]])
    assert incident.summary[3].startswith("It is unknown whether acknowledged commits were lost: ")


def test_likeliest_cause_comes_first_with_evidence_and_hint() -> None:
    incident = build_incident(PLAIN)
    first = incident.causes[0]
    assert first.message.startswith("host, network or power failure")
    assert first.detail.splitlines() == ["n2: as the test says", "n3: as the test says"]
    assert "n1" in first.hint
    assert incident.recommendations[-1].command == "holdfast lab drill run power-loss"


def vote(at: int, source: str, rule: str, state: str) -> Event:
    return event(at, source, "health_status.changed", 1, f"health.{rule}", about="n1", state=state, evidence="seen")


def overload(at: int, *voters: str) -> list[Event]:
    return [vote(at, voter, "slow", "overloaded") for voter in voters or ("n2", "n3")]


def observed(at: int, code: str, severity: str = "error", subject: str = "n1") -> Event:
    symptom: JsonValue = {"kind": code, "severity": severity, "subject": subject, "message": "x " * 500}
    return event(at, "n1", "health.observed", 1, None, symptoms=[symptom])


def suggested(at: int, source: str = "n1") -> Event:
    detail = {"statement_id": "5c1f", "statement": "select from t where a = ?", "index": "public.t (a)"}
    return event(at, source, "index.suggested", 1, None, **detail)


ELECTION = failover(0, "n1", "n2", 2)[2:]
HANG = [vote(0, "n2", "no-commit", "hung"), vote(40, "n3", "no-commit", "hung")]
POWER_LOSS = failover(0, "n1", "n2", 2)[:2]
CRASH = [vote(42, "n2", "process-gone", "dead"), vote(44, "n3", "process-gone", "dead")]
QUIET_DAY = [
    suggested(-3_660_000),
    suggested(-60_000),
    event(-50_000, "n1", "policy.changed", 1, None, changes={"nodes": {"n1": {"zone": "a"}}}),
    observed(-40_000, "memory_low", "warning"),
    observed(-39_000, "memory_low", subject="n2"),
    observed(-38_000, "replay_paused"),
    *overload(-20_000),
    event(45, "n1", "primary.symptoms_detected", 1, None, symptoms=[{"kind": "identical_queries", "message": "8"}]),
]
RECOVERED = [vote(-10_000, voter, "responsive", "healthy") for voter in ("n2", "n3")]
LOCK_QUEUE = observed(-80_000, "lock_holder")
CAUSES = {
    "power loss on a quiet day": ([*QUIET_DAY, *POWER_LOSS], ["unreachable"]),
    "hang on a quiet day": ([*QUIET_DAY, *HANG], ["hung"]),
    "hang that the agent ends": ([*HANG, *CRASH], ["hung"]),
    "crash while one voter is cut off": ([POWER_LOSS[0], *CRASH], ["dead"]),
    "crash on a full disk": ([vote(0, "n1", "disk-full", "disk_full"), *CRASH], ["disk_full"]),
    "crash without memory": ([observed(-9000, "memory_low"), *CRASH], ["dead", "memory_low"]),
    "crash long after a shortage": ([observed(-1_000_000, "memory_low"), *CRASH], ["dead"]),
    "power loss under load": ([*overload(-70_000), LOCK_QUEUE, suggested(-9000), *POWER_LOSS], ["unreachable"]),
    "hang under load": ([*overload(-70_000), LOCK_QUEUE, *HANG], ["hung", "primary_degraded", "lock_holder"]),
    "hang after an overload": ([*overload(-70_000), LOCK_QUEUE, *RECOVERED, *HANG], ["hung"]),
    "overload that one voter saw": ([*overload(-70_000, "n2"), *HANG], ["hung"]),
    "new statement": ([suggested(-60_000), suggested(-9000), *HANG], ["hung", "missing_index"]),
    "statement of another primary": ([suggested(-60_000, "n2"), *HANG], ["hung"]),
    "usual statement under load": (
        [suggested(-7_260_000), suggested(-3_660_000), *overload(-70_000), *HANG],
        ["hung", "missing_index", "primary_degraded"],
    ),
}


@pytest.mark.parametrize("case", CAUSES)
def test_cause_needs_evidence_that_a_quiet_day_lacks(case: str) -> None:
    events, codes = CAUSES[case]
    incident = build_incident([*BEFORE, *events, *ELECTION])
    assert [cause.code for cause in incident.causes] == codes
    advice = " ".join(recommendation.description for recommendation in incident.recommendations)
    assert ("overloaded" in advice) == ("primary_degraded" in codes)
    assert ("lock_timeout" in advice) == ("lock_holder" in codes)


def test_missing_index_names_statement_and_migration() -> None:
    _, cause = build_incident([*BEFORE, suggested(-60_000), *HANG, *ELECTION]).causes
    assert cause.message.endswith("public.t (a): select from t where a = ?")
    assert "holdfast check index migration 5c1f" in cause.remedy


def test_drill_rejects_a_cause_that_it_did_not_inject() -> None:
    incidents = [build_incident(PLAIN)]
    assert compare_causes(incidents, CATALOGUE["power-loss"].causes) == []
    (problem,) = compare_causes(incidents, CATALOGUE["primary-crash"].causes)
    assert problem.endswith("[unreachable]")


@pytest.mark.parametrize("case", ["power loss on a quiet day", "hang under load"])
def test_summary_fits_one_screen(
    case: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    events = [*BEFORE, observed(-85_000, "large_backend"), *CAUSES[case][0], *ELECTION, held(250, "p1", 2, held=1)]
    (incident,) = build_incidents(events, now_ms=SERVING.time_ms + 900_000)
    _print_incident(incident, ServiceObjectives(availability_percent=99.9), with_details=False)
    text = capsys.readouterr().out
    assert f"[{incident.causes[0].code}]" in text
    assert len(text.splitlines()) <= 24, text
    assert max(map(len, text.splitlines())) <= 80


def test_switchover_has_no_causes_and_no_recommendations() -> None:
    started = event(0, "n1", "switchover.started", 1, None, target="n2")
    rest = switchover(500, "n1", "n2", 2)
    incident = build_incident([*BEFORE, started, *rest])
    assert incident.causes == ()
    assert incident.recommendations == ()
    assert incident.summary[0] == "Switchover from n1 to n2."


def test_ongoing_incident_has_no_outage_time() -> None:
    incident = build_incident(PLAIN[:5])
    assert incident.outage_ms is None
    assert incident.summary[:2] == (
        "n1 failed, and no standby has been promoted yet.",
        "The incident is ongoing: no primary accepts writes yet.",
    )
    assert describe_against_objectives(ServiceObjectives(1000, 99.9), incident) == ()


def test_outage_is_compared_with_objectives() -> None:
    incident = build_incident([*PLAIN, held(250, "p1", 2, held=1, longest_ms=2592)])
    assert describe_against_objectives(ServiceObjectives(2000, 99.9), incident) == (
        "RTO missed: the outage was 2.59 s, the objective is 2.00 s.",
        "The 30-day error budget at 99.9 % is 43 min 12 s; the outage used 0.1 %.",
    )
    assert describe_against_objectives(ServiceObjectives(), incident) == ()


def test_causes_refer_to_existing_rules_and_drills() -> None:
    assert set(_CAUSES_BY_RULE) <= {rule.id for rule in list_detection_rules()}
    assert {reason.drill for reason in _CAUSES_BY_RULE.values()} <= {*CATALOGUE, "primary-crash"}


def test_impact_includes_clients_rejected_before_promotion() -> None:
    """The wait for approval can exceed the hold timeout."""
    early = held(20, "p1", 1, held=1, longest_ms=30_001, refused=1)
    first, *later = failover(0, "n1", "n2", 2)
    incident = build_incident([*BEFORE, first, early, *later, held(400, "p1", 2, held=1, longest_ms=2980)])
    assert incident.impact is not None
    assert (incident.impact.held, incident.impact.refused, incident.outage_ms) == (2, 1, 30_001)


def test_outage_is_time_until_serving_if_no_statement_was_held() -> None:
    incident = build_incident([*PLAIN, held(230, "p1", 2, unknown=1)])
    assert incident.outage_ms == incident.history.serving_ms == 190


def test_game_day_is_the_only_cause_of_its_incident() -> None:
    before = [*BEFORE, observed(-900, "memory_low")]
    assert len(build_incident([*before, *failover(0, "n1", "n2", 2)]).causes) > 1
    incident = build_incident([*before, event(-20, "n1", "game_day.started", 1), *failover(0, "n1", "n2", 2)])
    assert ["game day" in cause.message for cause in incident.causes] == [True]
    assert incident.recommendations == ()


def test_settings_in_effect_are_not_recommended() -> None:
    events = [*BEFORE, *overload(-70_000), *HANG, *failover(0, "n1", "n2", 2, quorum=ASYNC)[2:]]
    events.append(held(250, "p1", 2, unknown=1))

    def list_settings(**changes: object) -> list[str]:
        (incident,) = build_incidents(events, policy=DEFAULT_POLICY.with_changes(changes))
        return [
            r.command.removeprefix("holdfast config policy set ") for r in incident.recommendations if "=" in r.command
        ]

    assert list_settings() == []
    assert list_settings(durability="asynchronous", commit_tracking=False, throttling="observe") == [
        *("durability=strict", "commit_tracking=true", "throttling=on")
    ]


def test_event_text_uses_the_singular_for_one() -> None:
    text = format_event(held(0, "p1", 2, held=1, rolled_back=11))
    assert "held 1 statement for" in text
    assert "11 transactions" in text


SWITCHOVER = [
    *BEFORE,
    event(0, "n1", "switchover.started", 1, None, target="n2"),
    *switchover(500, "n1", "n2", 2),
]


def test_clean_switchover_is_shown_without_causes_or_omitted_steps(capsys: pytest.CaptureFixture[str]) -> None:
    changed = event(-100, "n1", "policy.changed", 1, None, changes={"paused": False})
    (incident,) = build_incidents([*SWITCHOVER, changed], now_ms=changed.time_ms + 600_000)
    _print_incident(incident, ServiceObjectives(), with_details=True)
    text = capsys.readouterr().out
    assert "not needed" in text
    assert "not done" not in text
    assert "causes" not in text


def test_primary_that_fails_during_a_switchover_has_a_cause() -> None:
    started = event(0, "n1", "switchover.started", 1, None, target="n2")
    assert build_incident([*BEFORE, started, *failover(500, "n1", "n2", 2)]).has_failure


@pytest.mark.parametrize("switchover_reported_at", [1700, 5010])
@pytest.mark.parametrize("error_reported_at", [2000, 4900, 6000])
def test_error_in_a_crash_is_not_counted_for_the_switchover_before_it(
    switchover_reported_at: int, error_reported_at: int
) -> None:
    waits = held(switchover_reported_at, "proxy-a", 2, held=7, resumed_epoch=2)
    error = held(error_reported_at, "proxy-b", 2, rolled_back=1, duration_ms=1000)
    incidents = build_incidents([*SWITCHOVER, waits, error, *failover(5000, "n2", "n3", 3)])
    assert [i.impact and (i.impact.held, i.impact.rolled_back) for i in incidents] == [(7, 0), (0, 1)]


def test_later_error_is_counted_for_no_incident() -> None:
    assert build_incident([*SWITCHOVER, held(6000, "proxy-a", 2, rolled_back=1)]).impact is None
    assert build_incident([*PLAIN, held(600_000, "proxy-a", 2, refused=1)]).impact is None


@pytest.mark.parametrize(("killed_at", "code"), [(-900, "hung"), (-60_000, "dead")])
def test_exit_after_the_kill_of_a_walsender_is_no_crash(killed_at: int, code: str) -> None:
    killed = event(killed_at, "n1", "walsender.killed", 1, None, node="n2")
    vote = event(0, "n1", "health_status.changed", 1, "health.process-gone", about="n1", state="dead")
    incident = build_incident([*BEFORE, killed, vote, *failover(0, "n1", "n2", 2)[2:]])
    assert [cause.code for cause in incident.causes] == [code]


def test_figures_of_proxies_are_added_and_malformed_ones_ignored() -> None:
    first = event(250, "p2", "clients.held", 2, held=2, refused="x", transactions={"continued": 3, "size": 1})
    second = event(260, "p1", "clients.held", 2, held=1.0, unknown=4, transactions={"lock": 5, "size": 1, "x": None})
    incident = build_incident([*PLAIN, first, second, event(270, "p1", "clients.held", 2, transactions=[])])
    reasons = {"lock": 5, "size": 2}
    assert incident.impact == ClientImpact(("p1", "p2"), 3, 0, 0, 4, 0, continued=3, not_continued=reasons)


@pytest.mark.parametrize(("began_at", "outage_ms"), [(10_189, 700), (10_190, 190)])
def test_hold_that_begins_ten_seconds_after_the_failover_is_no_outage(began_at: int, outage_ms: int) -> None:
    late = event(began_at + 700, "p1", "clients.held", 2, held=1, longest_ms=700, resumed_epoch=2)
    assert build_incident([*PLAIN, late]).outage_ms == outage_ms


@pytest.mark.parametrize(
    ("changes", "change", "rejoin"),
    [
        ({}, "n1 failed n2", "n1 900"),
        ({"rejoined_ms": None}, "n1 failed n2", "n1 not"),
        ({"game_day": True}, "Game n1 n2", "n1 900"),
        ({"new_primary": "n1"}, "n1 again", "No"),
        ({"new_primary": None}, "n1 no", "No"),
        ({"old_primary": None}, "primary n2", "No"),
        ({"switchover": True, "new_primary": None}, "Switchover n1 not", "No"),
        ({"former_region": "east"}, "Unplanned east n2", "east"),
        ({"former_region": "east", "switchover": True, "new_primary": None}, "Switchover east not", "east"),
    ],
)
def test_summary_names_the_primaries(changes: dict[str, Any], change: str, rejoin: str) -> None:
    incident = build_incident(PLAIN)
    history = dataclasses.replace(incident.history, **changes)
    losses = dataclasses.replace(incident.losses, doubts=("why",))
    summary = dataclasses.replace(incident, history=history, losses=losses).summary
    Output("\n".join(summary), "").shows(change, "...", rejoin)
    assert ("why" in summary[3]) == change.startswith("Unplanned")


@pytest.mark.parametrize(("new_primary", "facts"), [(None, "n1 region"), ("n2", "n1 n2 !region")])
def test_summary_of_a_fenced_region_refers_to_the_other_region(new_primary: str | None, facts: str) -> None:
    incident = build_incident(PLAIN)
    fenced = dataclasses.replace(incident.history.entries[0], kind="region.fenced")
    history = dataclasses.replace(incident.history, new_primary=new_primary, entries=(fenced,))
    outage = incident.outage if new_primary else None
    summary = dataclasses.replace(incident, history=history, outage=outage).summary
    Output("\n".join(summary), "").shows(facts, "190 !fenced" if new_primary else "fenced", "...")


@pytest.mark.parametrize(
    ("changes", "clients", "facts"),
    [
        ({}, 0, "0 !for !continued p1 0 !missing"),
        ({"held": 2, "refused": 1}, 3, "2 longest 9.0 1 was refused p1 3 missing"),
        ({"continued": 4}, 0, "4 continued !others"),
        ({"not_continued": {"size": 6, "new": 1}}, 0, "0 continued others 6 limit 1 new"),
    ],
)
def test_summary_has_the_figures_of_the_clients(changes: dict[str, Any], clients: int, facts: str) -> None:
    impact = dataclasses.replace(ClientImpact((), 0, 9, 0, 0, 0), **changes)
    incident = dataclasses.replace(build_incident(PLAIN), impact=impact, lost_proxies=(LostProxy("p1", clients),))
    Output(incident.summary[2], "").shows(facts)


def test_abandoned_epoch_counts_toward_its_unfinished_phase_and_skew_toward_none() -> None:
    abandoned = failover(0, "n1", "n2", 2)[:5]
    skewed = event(1040, "n1", "election.joined", 3)
    events = [*abandoned, skewed, *(e for e in failover(1000, "n1", "n3", 3) if e.kind != "election.joined")]
    durations = compute_phase_durations(events, began_at_ms=T0, epoch_before=1, acknowledged_at_ms=[T0, T0 + 1197])
    assert durations == {"detect": 50, "elect": 10, "choose": 30 + 40, "promote": 960 + 60, "barrier": 40, "reroute": 7}
    ends_ms = {name: at_ms - T0 for name, at_ms in find_phase_end_times(events, epoch_before=1).items()}
    assert ends_ms == {"detect": 50, "elect": 1040, "choose": 1090, "promote": 1150, "barrier": 1190}
    assert find_phase_end_times(events, epoch_before=3) == {}
