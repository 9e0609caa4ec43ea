"""The outage of an incident, and the configuration changes before it."""

from dataclasses import replace

import pytest
from pydantic import JsonValue

from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.event import Event
from holdfast.features.incident.analysis import build_incidents
from holdfast.features.incident.outage import LostProxy, Outage, OutageBasis
from holdfast.features.incident.report import render_incident_html, render_incident_markdown
from holdfast_lab.drill.results.incident_reports import compare_outage
from tests.support.ha.event_histories import CREATED, SERVING, T0, event, failover, health_event

HOUR_MS = 3_600_000
FAILOVER = failover(0, "n1", "n2", 2)
"""The election begins at 50 ms, and n2 accepts writes at 190 ms."""


def resumed(proxy: str = "p1", *, at: int = 300, epoch: int = 2, **detail: JsonValue) -> Event:
    return event(at, proxy, "writes.resumed", epoch, None, **detail)


def measure(*more: Event, events: list[Event] = FAILOVER) -> Outage:
    outage = build_incidents([CREATED, SERVING, *events, *more])[0].outage
    assert outage is not None
    return outage


def detected_after(silence_ms: int) -> list[Event]:
    return detected_with(symptom_ms=silence_ms)


def detected_with(**detail: JsonValue) -> list[Event]:
    first, *rest = FAILOVER
    return [replace(first, detail=first.detail | detail), *rest]


def test_text_dates_the_failure_only_in_an_event_of_release_0_3() -> None:
    text = "no answer on any path for 1500 ms"
    assert measure(events=detected_with(evidence=text)).began_ms == -1500
    assert measure(events=detected_with(evidence=text, symptom_ms=700)).began_ms == -700
    assert measure(events=detected_with(evidence=text, symptom_ms=None)).began_ms == 0


def test_outage_runs_from_last_commit_to_next() -> None:
    outage = measure(resumed(before_ms=500, interval_ms=3, after_ms=53))
    assert outage == Outage(553, OutageBasis.COMMITS, -310, 140, 553)


@pytest.mark.parametrize("skew_ms", [0, -80_000, HOUR_MS])
def test_latest_and_earliest_commit_of_all_proxies_count_whatever_their_clocks(skew_ms: int) -> None:
    skewed = resumed("p2", at=skew_ms, before_ms=480, interval_ms=5, after_ms=90)
    idle = resumed("p3", before_ms=HOUR_MS, interval_ms=1000)
    assert measure(resumed(before_ms=500, interval_ms=3, after_ms=20), skewed, idle).ms == 500


@pytest.mark.parametrize(("before_ms", "interval_ms"), [(HOUR_MS, 1000), (20_000, 1), (1500, 900)])
def test_time_without_write_traffic_is_not_an_outage(before_ms: int, interval_ms: int) -> None:
    outage = measure(resumed(before_ms=before_ms, interval_ms=interval_ms, after_ms=4000))
    assert outage == Outage(190, OutageBasis.FEW_COMMITS, 0, 140, before_ms + 4000)
    assert "about 190 ms (at least 140 ms, at most " in outage.description


def seen(proxy: str, delay_ms: int, **detail: int) -> Event:
    """Return the report of a proxy that saw the new primary ``delay_ms`` late, by its own clock."""
    return resumed(f"proxy {proxy}", seen_at_ms=int(T0) + 190 + delay_ms, **detail)


def lost(clients: int = 12, committed_ms: int = -300) -> Event:
    return event(450, "n2", "proxy.lost", 2, None, proxy="p1", clients=clients, committed_ms=int(T0) + committed_ms)


def test_outage_includes_time_until_proxies_saw_new_primary() -> None:
    outage = measure(seen("p2", 4600, before_ms=7400, interval_ms=9, after_ms=100), events=detected_after(2700))
    assert (outage.ms, outage.basis, outage.began_ms) == (7500, OutageBasis.COMMITS, -2610)


def test_slow_commits_of_saturated_host_still_measure_outage() -> None:
    gaps = [seen(proxy, 900, before_ms=4000, interval_ms=600, after_ms=2000) for proxy in ("p2", "p3")]
    outage = measure(*gaps, events=detected_after(2800))
    assert (outage.ms, outage.basis) == (6000, OutageBasis.COMMITS)


def test_late_evidence_of_slow_agents_does_not_shorten_outage() -> None:
    outage = measure(seen("p2", 0, before_ms=7000, interval_ms=50, after_ms=1000), events=detected_after(3800))
    assert (outage.ms, outage.basis) == (8000, OutageBasis.COMMITS)


def test_response_that_slow_proxy_reads_after_failure_does_not_shorten_outage() -> None:
    events = [health_event(-4000, "n1", "dead"), *FAILOVER[2:]]
    assert measure(seen("p2", 0, before_ms=2000, interval_ms=150, after_ms=100), events=events).ms == 4290


def test_estimate_lasts_until_a_proxy_has_seen_new_primary() -> None:
    assert measure(seen("p2", 3000, before_ms=3500, interval_ms=9)).ms == 3500


def test_quick_commit_of_late_proxy_does_not_shorten_outage() -> None:
    late = seen("p1", 40_000, before_ms=40_500, interval_ms=9, after_ms=5)
    assert measure(seen("p2", 0, before_ms=500, interval_ms=9, after_ms=900), late).ms == 1400


@pytest.mark.parametrize("skew_ms", [-HOUR_MS, -300, 300, HOUR_MS])
def test_clock_skew_changes_outage_by_few_commit_intervals_at_most(skew_ms: int) -> None:
    skewed = seen("p3", skew_ms, before_ms=500, interval_ms=3, after_ms=50)
    assert 526 <= measure(seen("p2", 0, before_ms=500, interval_ms=3, after_ms=50), skewed).ms <= 550


def test_outage_of_lost_proxys_clients_is_estimated_until_it_reports() -> None:
    moved = seen("p2", 10, after_ms=1500)
    assert measure(lost(), moved) == Outage(2000, OutageBasis.LOST_PROXY, -300, 140, None)
    assert "lasted about 2" in measure(lost(), moved).description
    assert measure(lost(committed_ms=-HOUR_MS), moved).ms == 1700
    assert measure(lost(), moved, health_event(-9000, "n2", "overloaded")).ms == 2000
    assert measure(lost(clients=0), moved).basis is OutageBasis.FEW_COMMITS
    returned = seen("p1", 40_000, before_ms=40_500, interval_ms=3, after_ms=5)
    assert measure(lost(), moved, returned) == Outage(2010, OutageBasis.COMMITS, -310, 140, 2010)


def test_holds_of_lost_proxy_do_not_extend_estimate() -> None:
    assert measure(lost(), event(41_000, "proxy p1", "clients.held", 2, None, held=1, longest_ms=40_000)).ms == 490


def test_report_names_lost_proxy_unless_it_kept_serving() -> None:
    events = [CREATED, SERVING, *FAILOVER, lost()]
    (incident,) = build_incidents(events)
    assert incident.lost_proxies == (LostProxy("p1", 12),)
    for render in (render_incident_html, render_incident_markdown):
        assert "Proxy p1 was lost with 12 clients" in render(incident, "shop")
    assert build_incidents([*events, seen("p1", 20, before_ms=500, after_ms=90)])[0].lost_proxies == ()


def test_long_detection_timeout_is_part_of_outage() -> None:
    assert measure(resumed(before_ms=30_700, interval_ms=2, after_ms=30), events=detected_after(30_000)).ms == 30_730


def test_events_without_commit_times_give_estimate_that_includes_detection() -> None:
    assert measure(events=detected_after(1500)) == Outage(1690, OutageBasis.NO_COMMITS, -1500, 140, None)
    assert measure(resumed(epoch=3, before_ms=1, after_ms=1)).basis is OutageBasis.NO_COMMITS
    assert measure(resumed(before_ms="?", after_ms=None)).ms == 190


def test_missing_commit_on_either_side_leaves_no_upper_bound() -> None:
    assert measure(resumed(after_ms=20)) == Outage(190, OutageBasis.FEW_COMMITS, 0, 140, None)
    assert measure(resumed(before_ms=500, interval_ms=3)) == Outage(500, OutageBasis.FEW_COMMITS, -310, 140, None)


def test_switchover_excludes_time_in_which_clients_still_committed() -> None:
    switchover = [event(-2000, "n1", "switchover.started", 1, None, target="n2"), *FAILOVER[2:]]
    outage = measure(resumed(before_ms=200, interval_ms=3, after_ms=10), events=switchover)
    assert (outage.ms, outage.began_ms) == (210, 1990)


def test_later_pause_does_not_extend_outage() -> None:
    assert measure(event(HOUR_MS, "p1", "clients.held", 2, None, held=1, longest_ms=20_000)).ms == 190


def test_drill_rejects_estimated_or_deviating_outage() -> None:
    def compare(ms: int, stall_ms: float) -> str | None:
        return compare_outage(Outage(ms, OutageBasis.COMMITS, 0, 0, ms), stall_ms)

    assert (compare(250, 200), compare(1800, 2000)) == (None, None)
    assert all((compare(251, 200), compare(1799, 2000), compare(273, 553)))
    assert compare_outage(measure(), 190)


def test_changes_have_author_and_values_but_no_secrets() -> None:
    parameters = {"work_mem": "8MB", "archive_command": "send -k s3cr3t %p", "app.jwt": "s3cr3t"}
    hba = ['host all all 10.0.0.0/8 ldap "ldapbindpasswd=a s3cr3t"']
    config = ClusterConfig({"work_mem": "4MB"}).revise(parameters, hba, "alice", 1)
    alice: dict[str, JsonValue] = {"author": "alice", "address": "10.0.0.1"}
    recorded = [
        event(-25 * HOUR_MS, "n1", "policy.changed", 1, None, changes={"paused": True}),
        event(-9000, "n1", "policy.changed", 1, None, changes={"admission": False}),
        event(-8000, "n1", "policy.changed", 1, None, changes={"a": {"b": 2}}, previous={"a": {"b": 1}}, **alice),
        event(-7000, "cli", "config.changed", 1, None, version=0, names="jit", **alice),
        event(-6000, "cli", "config.changed", 1, None, version=1, names="work_mem", **alice),
        event(-5000, "cli", "restart.requested", 1, None, node="n3", method="standby", **alice),
        event(-4000, "n1", "health.raised", 1, None, code="hba_edited", message="pg_hba.conf has been edited. DETAIL"),
        event(-3000, "n1", "health.raised", 1, None, code="archiver_failing", message="archiving fails."),
        event(5000, "n2", "policy.changed", 2, None, changes={"paused": True}),
    ]
    (incident,) = build_incidents([CREATED, SERVING, *recorded, *FAILOVER], config_history=config.history)
    assert [(c.author, c.description) for c in incident.changes] == [
        (None, "n1: pg_hba.conf has been edited"),
        ("alice", "requested a restart of n3 (standby)"),
        ("alice", "app.jwt: changed (values not shown)"),
        ("alice", "archive_command: changed (values not shown)"),
        ("alice", "work_mem: '4MB' -> '8MB'"),
        ("alice", "HBA rule added: host all all 10.0.0.0/8 ldap (options not shown)"),
        ("alice", "jit (values not available)"),
        ("alice", "a.b: 1 -> 2"),
        (None, "admission: (not recorded) -> false"),
    ]
    for render in (render_incident_html, render_incident_markdown):
        text = render(incident, "shop")
        assert "8MB" in text
        assert "s3cr3t" not in text
