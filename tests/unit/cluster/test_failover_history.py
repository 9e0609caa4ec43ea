"""Reconstruction of failovers from the event log."""

from dataclasses import replace

import pytest
from pydantic import JsonValue

from holdfast.cluster.failover_history import find_failovers, find_last_failover, format_event_with_kind
from holdfast.core.model.event import Event, HlcTimestamp
from tests.support.ha.event_histories import CREATED, SERVING, T0, event, failover, health_event, switchover
from tests.support.ha.tables import list_numbers
from tests.support.messages import assert_facts


def test_no_history_without_leader_change() -> None:
    assert find_last_failover([]) is None
    assert find_last_failover([CREATED, SERVING, health_event(0, "n2", "overloaded")]) is None


def test_first_commit_of_a_proxy_is_described_without_an_earlier_one() -> None:
    text = format_event_with_kind(event(0, "proxy", "writes.resumed", 2, None, after_ms=240))
    assert_facts(text, "first commit")
    assert list_numbers(text) == [240]


def test_history_spans_detection_to_rejoin() -> None:
    history = find_last_failover([CREATED, SERVING, *failover(0, "n1", "n2", 2)])
    assert history is not None
    assert (history.old_primary, history.new_primary, history.epoch, history.switchover) == ("n1", "n2", 2, False)
    assert (history.opened_ms, history.chosen_ms, history.promoted_ms, history.serving_ms) == (50, 90, 150, 190)
    assert history.rejoined_ms == 900
    first = history.entries[0]
    assert (first.offset_ms, first.source) == (0, "n2")
    assert_facts(first.message, "n1", "unreachable", "as the test says")
    assert first.evidence == ("fresh session: answered in 3 ms (1600 ms before)",)
    assert first.rule_description == "no response on any path"
    assert [line.source for line in history.entries if line.kind == "election.joined"] == ["n2"]


def test_failover_is_found_although_no_agent_has_recorded_the_new_epoch() -> None:
    events = [e for e in failover(0, "n1", "n2", 2) if e.kind != "epoch.opened"]
    (history,) = find_failovers([CREATED, SERVING, *events])
    assert (history.old_primary, history.new_primary, history.epoch, history.serving_ms) == ("n1", "n2", 2, 190)
    assert [e.message for e in history.entries if e.kind == "epoch.opened"] == ["opened epoch 2: not recorded"]
    assert find_failovers(events) == (), "the earlier events were trimmed"


def test_interval_between_steps_is_unchanged_when_an_earlier_event_is_stored_late() -> None:
    def delay(original: Event, delay_us: int) -> Event:
        return replace(original, timestamp=HlcTimestamp(int(original.at_ms) * 1000 + delay_us))

    stored = [
        health_event(5, "n2", "unreachable"),
        delay(event(50, "n2", "epoch.opened", 2, None), 300),
        delay(event(390, "n2", "epoch.serving", 2, None), 700),
    ]
    late = delay(health_event(0, "n3", "unreachable"), 400)
    for events in (stored, [*stored, late]):
        (history,) = find_failovers([CREATED, SERVING, *events])
        assert history.opened_ms is not None
        assert history.serving_ms == history.opened_ms + 341
        assert history.entries[-1].offset_ms == history.serving_ms


def test_last_failover_is_found_in_unordered_events() -> None:
    events = [CREATED, SERVING, *failover(0, "n1", "n2", 2), *failover(50_000, "n2", "n1", 3)]
    history = find_last_failover(list(reversed(events)))
    assert history is not None
    assert (history.old_primary, history.new_primary, history.began_at_ms, len(history.entries)) == (
        "n2",
        "n1",
        T0 + 50_000,
        8,
    )


def test_resolved_health_problem_is_not_part_of_failover() -> None:
    transient = [health_event(-5000, "n2", "overloaded"), health_event(-4000, "n2", "healthy")]
    history = find_last_failover([CREATED, SERVING, *transient, *failover(0, "n1", "n2", 2)])
    assert history is not None
    assert history.began_at_ms == T0


def test_unfinished_failover_is_reported_in_progress() -> None:
    history = find_last_failover([CREATED, SERVING, *failover(0, "n1", "n2", 2)[:4]])
    assert history is not None
    assert (history.new_primary, history.serving_ms) == (None, None)


def test_replaced_epoch_belongs_to_same_failover() -> None:
    replaced = event(55, "n2", "epoch.opened", 3, "epoch.replace", reason="the election made no progress")
    later = [e for e in failover(100, "n1", "n2", 3) if e.kind != "health_status.changed"][1:]
    history = find_last_failover([CREATED, SERVING, *failover(0, "n1", "n2", 2)[:4], replaced, *later])
    assert history is not None
    assert (history.began_at_ms, history.opened_ms, history.serving_ms, history.epoch) == (T0, 50, 290, 3)
    assert [line.kind for line in history.entries].count("epoch.opened") == 2


def test_switchover_begins_with_request() -> None:
    started = event(0, "n1", "switchover.started", 1, None, target="n2")
    rest = switchover(500, "n1", "n2", 2)
    history = find_last_failover([CREATED, SERVING, started, *rest])
    assert history is not None
    assert (history.switchover, history.serving_ms) == (True, 690)
    assert history.entries[0].message.endswith("n2"), "the event has no requester"


def test_history_names_approver() -> None:
    first_event, *rest = failover(0, "n1", "n2", 2)
    waited = [e for e in failover(3_600_000, "n1", "n2", 2) if e.kind != "health_status.changed"]
    approved = event(3_599_900, "n3", "failover.approved", 1, None, author="alice as root on db1", address="10.0.0.7")
    history = find_last_failover([CREATED, SERVING, first_event, rest[0], approved, *waited])
    assert history is not None
    assert (history.began_at_ms, history.opened_ms) == (T0, 3_600_050)
    messages = [(line.offset_ms, line.message) for line in history.entries]
    assert (3_599_900, "received approval for the failover by alice as root on db1 (10.0.0.7)") in messages


def test_operator_requests_are_listed_with_requester() -> None:
    requester = {"author": "alice as root on db1", "address": "10.0.0.7"}
    changes: dict[str, JsonValue] = {"durability": "degrading", "nodes": {"n2": {"priority": 10}}}
    events = [
        event(10, "n1", "switchover.started", 1, None, target="n2", **requester),
        *switchover(500, "n1", "n2", 2),
        event(9000, "n2", "policy.changed", 2, None, changes=changes, **requester),
        event(9100, "n2", "ramp.requested", 2, None, action="hold"),
    ]
    history = find_last_failover([CREATED, SERVING, *events])
    assert history is not None
    messages = [line.message for line in history.entries]
    assert_facts(messages[0], "n2", *requester.values())
    changed = "durability = degrading, nodes.n2.priority = 10"
    assert_facts(messages[-2], "policy", *requester.values(), changed)
    assert messages[-1] == "received a ramp request: hold"


def test_find_failovers_splits_events_by_failover() -> None:
    overloaded = health_event(40_000, "n1", "overloaded", "n2", 2)
    events = [CREATED, SERVING, *failover(0, "n1", "n2", 2), overloaded, *failover(50_000, "n2", "n1", 3)]
    first, second = find_failovers(events)
    assert (first.old_primary, first.new_primary, first.epoch, first.rejoined_ms) == ("n1", "n2", 2, 900)
    assert (second.old_primary, second.new_primary, second.epoch, second.began_at_ms) == ("n2", "n1", 3, T0 + 40_000)
    assert second == find_last_failover(events)
    assert find_failovers([CREATED, SERVING]) == ()


@pytest.mark.parametrize(
    ("kind", "detail", "expected"),
    [
        ("candidate.chosen", {"candidate": "n3", "reason": "most WAL"}, "chose n3: most WAL"),
        ("epoch.opened", {"reason": "the primary exited"}, "opened epoch 2: the primary exited"),
        ("epoch.opened", {}, "opened epoch 2: ?"),
        ("quorum.dcs", {"quorum": "ANY 1 (n2)"}, "recorded in the cluster state that commits need ANY 1 (n2)"),
        (
            "session.ended",
            {"user": "bi", "database": "shop", "elapsed_ms": 7, "statement": "select ?", "waiting": 0},
            "terminated a session of bi in shop after 7 ms; last statement: select ?",
        ),
        (
            "session.cancelled",
            {
                "user": "bi",
                "database": "shop",
                "elapsed_ms": 7,
                "statement": "select ?",
                "waiting": 2,
                "longest_blocked": "app in shop (web): update a set b = ?",
            },
            "cancelled a statement of bi in shop after 7 ms: select ?; 2 waited for its locks, longest: "
            "app in shop (web): update a set b = ?",
        ),
        ("unknown.kind", {"a": "b"}, "unknown.kind: a b"),
        ("unknown.kind", {}, "unknown.kind"),
        (
            "health_status.changed",
            {"about": "n1", "state": "dead", "evidence": "refused", "readings": [{"age_ms": 3}]},
            "considers n1 dead: refused",
        ),
    ],
)
def test_formats_event_message(kind: str, detail: dict[str, JsonValue], expected: str) -> None:
    assert format_event_with_kind(event(0, "n1", kind, 2, "rule", **detail)) == expected
