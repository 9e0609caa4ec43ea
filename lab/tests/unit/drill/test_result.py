"""Phase durations and JSON format of a drill result."""

import json
from datetime import UTC, datetime

from holdfast.core.model.event import Event
from holdfast.features.incident.phases import PHASES, compute_phase_durations
from holdfast_lab.drill.results.result import (
    DrillClusterInfo,
    DrillConnectionStats,
    DrillResult,
    PhaseDurations,
    WriteStats,
    find_rejoin_time_ms,
)

FAULT_MS = 10_000.0


def event(after_ms: float, kind: str, *, epoch: int = 2, node: str = "n2") -> Event:
    return Event(FAULT_MS + after_ms, node, kind, epoch, detail={"node": node})


def phases(events: list[Event], acknowledged_after_ms: list[float]) -> PhaseDurations:
    acknowledged_at_ms = [FAULT_MS + ms for ms in acknowledged_after_ms]
    return PhaseDurations(
        **compute_phase_durations(events, began_at_ms=FAULT_MS, epoch_before=1, acknowledged_at_ms=acknowledged_at_ms)
    )


FAILOVER = [
    event(5, "epoch.opened"),
    event(60, "election.joined"),
    event(90, "election.joined", node="n3"),
    event(100, "candidate.chosen"),
    event(95_000, "election.joined", node="n1"),
    event(250, "primary.promoted"),
    event(300, "epoch.serving"),
]


def test_phases_are_consecutive_and_add_up() -> None:
    durations = phases(FAILOVER, [-3, 1, 310, 320])
    assert durations == PhaseDurations(detect=5, elect=85, choose=10, promote=150, barrier=50, reroute=10)
    assert sum(ms for _, ms in durations.in_order()) == 310


def test_events_of_older_epochs_are_ignored() -> None:
    older = [event(-9000, "epoch.opened", epoch=1), event(1, "epoch.serving", epoch=1)]
    assert phases([*older, *FAILOVER], [310]) == phases(FAILOVER, [310])


def test_missing_events_yield_no_negative_phase() -> None:
    assert phases([], [310]) == PhaseDurations()
    for kind in {e.kind for e in FAILOVER}:
        durations = phases([e for e in FAILOVER if e.kind != kind], [310])
        assert all(ms >= 0 for _, ms in durations.in_order()), kind
    without_chosen = phases([e for e in FAILOVER if e.kind != "candidate.chosen"], [310])
    assert without_chosen.choose == 0
    assert sum(ms for _, ms in without_chosen.in_order()) == 310


def test_clock_skew_yields_no_negative_phase() -> None:
    skewed = [event(-4, "epoch.opened"), event(120, "election.joined"), event(100, "candidate.chosen")]
    skewed += [event(90, "primary.promoted"), event(300, "epoch.serving")]
    durations = phases(skewed, [299, 305])
    assert durations.detect == 0
    assert durations.promote == 0
    assert sum(ms for _, ms in durations.in_order()) == 305


def test_time_of_abandoned_epoch_counts_toward_unfinished_phase() -> None:
    abandoned = [
        event(5, "epoch.opened"),
        event(20, "election.joined"),
        event(30, "candidate.chosen"),
        event(40, "election.joined"),
    ]
    later = [
        event(1000, "epoch.opened", epoch=3),
        event(1050, "election.joined", epoch=3),
        event(1060, "candidate.chosen", epoch=3),
        event(1100, "primary.promoted", epoch=3),
        event(1150, "epoch.serving", epoch=3),
        event(9000, "epoch.opened", epoch=4),
    ]
    durations = phases([*abandoned, *later], [1155])
    assert durations == PhaseDurations(detect=5, elect=15 + 50, choose=20, promote=970 + 40, barrier=50, reroute=5)


def test_unfinished_failover_has_only_completed_phases() -> None:
    assert phases(FAILOVER[:4], [-3]) == PhaseDurations(detect=5, elect=85, choose=10)


def test_rejoin_time_is_looked_up_by_node() -> None:
    events = [
        event(-50, "node.rejoined", epoch=1, node="n1"),
        event(500, "node.rejoined", node="n3"),
        event(700, "node.rejoined", node="n1"),
    ]
    assert find_rejoin_time_ms(events, "n1", epoch_before=1) == FAULT_MS + 700
    assert find_rejoin_time_ms(events, "n2", epoch_before=1) is None


def test_json_keys_are_stable() -> None:
    result = DrillResult(
        drill="primary-crash",
        seed=1,
        passed=True,
        settings="sha256:00",
        cluster=DrillClusterInfo(nodes=3, durability="ANY 1", postgresql="17.10", etcd="3.5.1"),
        rto_ms=870,
        phases_ms=PhaseDurations(),
        writes=WriteStats(acknowledged=1, lost=0, duplicated=0, unknown=0, errors=0),
        connections=DrillConnectionStats(clients=8, idle=100, dropped=0),
        old_primary="n1",
        new_primary="n2",
        rejoined=True,
        rejoin_ms=0,
        report="report.html",
        started_at=datetime(2024, 5, 1, tzinfo=UTC),
        fault_at=datetime(2024, 5, 1, tzinfo=UTC),
    )
    loaded = json.loads(result.to_json())
    assert list(loaded)[:14] == [
        *("drill", "seed", "passed", "settings", "cluster", "rto_ms", "phases_ms", "writes", "connections"),
        *("old_primary", "new_primary", "rejoined", "rejoin_ms", "report"),
    ]
    assert tuple(loaded["phases_ms"]) == PHASES
    assert list(loaded["writes"])[:5] == ["acknowledged", "lost", "duplicated", "unknown", "errors"]
    assert list(loaded["connections"])[:3] == ["clients", "idle", "dropped"]
    assert list(loaded["cluster"]) == ["nodes", "durability", "postgresql", "etcd"]
    assert DrillResult.model_validate_json(result.to_json()) == result
