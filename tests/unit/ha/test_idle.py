"""Recognition of a healthy cluster with light traffic."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.cluster_state import Region
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.node_health import HeartbeatStats, NodeHealth
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.server_view import ActivityMarker
from holdfast.ha.idle import IdleDetector, has_settled
from holdfast.ha.observation import Observation, PeerState
from tests.support.ha.builders import (
    N1,
    N2,
    N3,
    NOW_MS,
    any_of,
    at,
    make_health,
    make_larger_state,
    make_state,
    observation,
    peer,
    polled,
    primary,
    standby,
    streaming,
)
from tests.support.ha.tables import cases

HEALTHY = make_health(HealthState.HEALTHY)
MARKER = ActivityMarker("configuration", "clients", 1000)
SEGMENT_BYTES = 16 * 2**20
LSN = 5 * SEGMENT_BYTES + 8 * 2**20
WARNING = Finding("hba_edited", Severity.WARNING, "")


def reports(age_ms: int = 0, pending_ms: int | None = None, **changes: Any) -> dict[str, PeerState]:
    """Return the peers of n2 after a second, with changes in the report of the primary."""
    health = NodeHealth(HeartbeatStats(pending_ms=pending_ms))
    values = {"health_status": HEALTHY, "health": health, "is_idle": True, **changes}
    return {"n1": polled(N1, NOW_MS + 1000 - age_ms, **values), "n3": polled(N3, health_status=HEALTHY)}


def at_time(elapsed_ms: int, wal_bytes: int, marker: ActivityMarker | None = MARKER, **changes: Any) -> Observation:
    server = replace(standby(1, LSN + wal_bytes, "n1:1"), activity_marker=marker)
    peers = reports(1000 - elapsed_ms)
    return replace(
        observation(now_ms=NOW_MS + elapsed_ms, server=server, peers=peers, health_status=HEALTHY), **changes
    )


def is_idle(*observations: Observation, rule: str = "follow.steady", findings: tuple[Finding, ...] = ()) -> bool:
    detector = IdleDetector()
    return [detector.observe(o, rule, findings) for o in observations][-1]


@cases(
    "changes, expected",
    {
        "healthy": ({}, True),
        "no cluster state": ({"cluster_state": None}, False),
        "election": ({"cluster_state": make_state().open_epoch()}, False),
        "switchover": ({"cluster_state": make_state().with_switchover_target("n2")}, False),
        "other region": ({"cluster_state": make_state().with_region(Region(1, 1, "dr", "id", ()))}, False),
        "asynchronous": ({"cluster_state": make_state().with_quorum(any_of(0, N2, N3))}, False),
        "voter not polled": ({"cluster_state": make_larger_state(4, 1)}, False),
        "short of CPU time": ({"slowdown": 2}, False),
        "unverified": ({"is_wal_verified": False}, False),
        "not assessed": ({"health_status": None}, False),
        "overloaded": ({"health_status": make_health(HealthState.OVERLOADED)}, False),
        "no report": ({"peers": {**reports(), "n3": PeerState()}}, False),
        "failed poll": ({"peers": {**reports(), "n3": peer(N3, health_status=HEALTHY)}}, False),
        "peer without etcd": ({"peers": reports(dcs_connected=False)}, False),
        "peer has doubts": ({"peers": reports(health_status=None)}, False),
        "busy primary": ({"peers": reports(is_idle=False)}, False),
        "unmeasured primary": ({"peers": reports(health=None)}, False),
        "punctual report": ({"peers": reports(age_ms=750)}, True),
        "late report": ({"peers": reports(age_ms=751)}, False),
        "heartbeat in progress": ({"peers": reports(pending_ms=100)}, True),
        "slow heartbeat": ({"peers": reports(pending_ms=101)}, False),
    },
)
def test_cluster_is_idle_only_if_all_is_known_to_be_well(changes: dict[str, Any], expected: bool) -> None:
    assert is_idle(at_time(0, 0, **changes), at_time(1000, 10, **changes)) is expected


@cases(
    "second, expected",
    {
        "100 writes in a second": (at_time(1000, 10, replace(MARKER, writes=1100)), True),
        "101 writes": (at_time(1000, 10, replace(MARKER, writes=1101)), False),
        "50 writes within a heartbeat": (at_time(1, 10, replace(MARKER, writes=1050)), True),
        "51 writes": (at_time(1, 10, replace(MARKER, writes=1051)), False),
        "1 MiB of WAL in a second": (at_time(1000, 2**20), True),
        "more WAL": (at_time(1000, 2**20 + 1), False),
        "over half of that within a heartbeat": (at_time(1, 2**19 + 1), False),
        "switch of the segment": (at_time(1000, 8 * 2**20 + 10), True),
        "more than a segment": (at_time(1000, 24 * 2**20 + 10), False),
        "replay within two heartbeats": (at_time(999, 0), True),
        "stalled replay": (at_time(1000, 0), False),
        "long transactions": (at_time(1000, 10, None), False),
        "reload": (at_time(1000, 10, replace(MARKER, configuration="other")), False),
        "changed report": (at_time(1000, 10, peers=reports(promised_epoch=2)), False),
    },
)
def test_cluster_is_idle_only_while_traffic_is_light_and_nothing_changes(second: Observation, expected: bool) -> None:
    assert is_idle(at_time(0, 0), second) is expected


def test_first_observation_a_correction_and_an_alarm_are_not_idle() -> None:
    observations = at_time(0, 0), at_time(1000, 10)
    assert not is_idle(observations[0])
    assert not is_idle(*observations, rule="follow.attach")
    assert is_idle(*observations, findings=(WARNING,))
    assert not is_idle(*observations, findings=(replace(WARNING, severity=Severity.ALARM),))


@pytest.mark.parametrize(("slowest_lsn", "expected"), [(110, True), (100, False)])
def test_primary_is_idle_only_while_every_standby_advances(slowest_lsn: int, expected: bool) -> None:
    def leading(elapsed_ms: int, *lsns: int) -> Observation:
        server = primary(1, 200, replicas=tuple(map(streaming, (N2, N3), lsns, strict=True)))
        peers = {member.node: polled(member, health_status=HEALTHY) for member in (N2, N3)}
        return at_time(elapsed_ms, 0, node="n1", member=N1, server=replace(server, activity_marker=MARKER), peers=peers)

    assert is_idle(leading(0, 100, 100), leading(1000, 110, slowest_lsn), rule="serve.steady") is expected


def test_clients_count_for_five_seconds_and_their_return_wakes_the_agent_once() -> None:
    detector = IdleDetector()
    results = []
    for elapsed_ms, clients in ((0, "a"), (4999, "a"), (5000, "a"), (5500, "b"), (6000, "c")):
        o = at_time(elapsed_ms, elapsed_ms, replace(MARKER, clients=clients))
        results.append((detector.observe(o, "follow.steady", ()), detector.has_clients))
    assert results == [(False, True), (True, True), (True, False), (False, True), (True, True)]


def test_only_a_changed_report_needs_an_iteration() -> None:
    detector = IdleDetector()
    detector.observe(at_time(0, 0), "follow.steady", ())
    assert detector.are_peers_unchanged(at_time(1000, 0, peers=reports(position=at(1, 900))))
    assert not detector.are_peers_unchanged(at_time(1000, 0, peers=reports(findings=(WARNING,))))


def test_agent_settles_in_two_and_a_half_heartbeats() -> None:
    assert [has_settled(observation(), NOW_MS - ms) for ms in (1249, 1250)] == [False, True]
