"""Health checks over series of samples, and the effect of their findings."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.config.thresholds import Thresholds
from holdfast.core.model.cluster_state import EpochPhase, LeaderConfiguration, Quorum
from holdfast.core.model.findings import ArchiverState, RecoveryState, ServerSample
from holdfast.core.model.node_health import DiskSpace, NodeHealth
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.health_checks import HealthChecks, HealthCondition, measure_replay_lag_bytes
from holdfast.ha.observation import PeerState
from tests.support.ha.builders import (
    BOTH,
    N1,
    N2,
    N3,
    NOW_MS,
    TIMEOUTS,
    any_of,
    at,
    make_state,
    observation,
    peer,
    polled,
    recloned,
    report,
)
from tests.support.ha.tables import cases, list_numbers
from tests.unit.ha.test_failover_forecast import HEALTHY, forecast_for

RATE = 10**9
"""Bytes of WAL that the primary writes per second."""
WAITING = "Activity/RecoveryWalStream"
CONFLICT = "IPC/RecoveryConflictSnapshot"


def run_checks(sample_at: Callable[[int], ServerSample], num_sync: int = 1) -> dict[str, int]:
    """Check one sample per second for a minute; return the second in which each finding first appeared."""
    checks, raised = HealthChecks(TIMEOUTS, Thresholds()), dict[str, int]()
    state = replace(make_state(), committed=LeaderConfiguration(N1, 1, Quorum(BOTH.members, num_sync)))
    for s in range(60):
        o = observation(
            cluster_state=state, peers={"n1": peer(N1, status=ServerStatus.PRIMARY, position=at(1, s * RATE))}
        )
        for finding in checks.check_server(s * 1000, o, sample_at(s)):
            raised.setdefault(finding.code, s)
    return raised


RECOVERIES: dict[str, tuple[Callable[[int], RecoveryState], dict[str, int]]] = {
    "heavy load": (lambda s: RecoveryState((s - 2) * RATE, (s - 12) * RATE), {}),
    "conflicts of 30 seconds": (lambda s: RecoveryState(s * RATE, s // 31 * 31 * RATE, wait_event=CONFLICT), {}),
    "frozen receiver": (lambda s: RecoveryState(0, 0), {"wal_receive_stalled": 7}),
    "frozen within a record": (lambda s: RecoveryState(9, 0, wait_event=WAITING), {"wal_receive_stalled": 7}),
    "slow network": (lambda s: RecoveryState(s, s), {"wal_receive_lag": 7}),
    "frozen startup process": (lambda s: RecoveryState(s * RATE, 0, wait_event=WAITING), {"replay_stalled": 7}),
    "slow replay": (lambda s: RecoveryState(s * RATE, s * RATE // 10), {"replay_backlog": 7}),
    "lasting conflict": (lambda s: RecoveryState(s * RATE, 0, wait_event=CONFLICT), {"replay_conflict": 37}),
    "paused": (lambda s: RecoveryState(s * RATE, 0, paused=True), {"replay_paused": 0}),
    "delayed": (lambda s: RecoveryState(s * RATE, 0, apply_delay_ms=60_000), {"replay_delayed": 0}),
}


@pytest.mark.parametrize("case", RECOVERIES)
def test_standby_raises_alarm_only_without_sufficient_progress(case: str) -> None:
    recovery_at, expected = RECOVERIES[case]
    assert run_checks(lambda s: ServerSample(recovery_at(s))) == expected


def test_lasting_lag_beyond_the_failover_limit_is_an_alarm_only_if_asynchronous() -> None:
    def sample_at(s: int) -> ServerSample:
        return ServerSample(RecoveryState((s - 8) * RATE, (s - 8) * RATE))

    assert run_checks(sample_at) == {}
    assert run_checks(sample_at, num_sync=0) == {"wal_receive_lag": 6}


def test_archiver_raises_alarm_only_without_progress() -> None:
    assert run_checks(lambda s: ServerSample(archiver=ArchiverState(str(s // 4), 500, s // 4, s % 4 == 0))) == {}
    assert run_checks(lambda s: ServerSample(archiver=ArchiverState("1", s + 1, 0, True))) == {"archiver_failing": 6}
    assert run_checks(lambda s: ServerSample(archiver=ArchiverState("1", s + 1, 0, False))) == {"archiver_stalled": 10}


@pytest.mark.parametrize(("check", "limit_ms"), [("check_dcs", 3000), ("check_sampling", 6000)])
def test_errors_raise_alarm_only_while_they_persist(check: str, limit_ms: int) -> None:
    evaluate = getattr(HealthChecks(TIMEOUTS, Thresholds()), check)
    results = [(0, "a"), (limit_ms - 1, "b"), (limit_ms, "c"), (limit_ms + 1, None), (limit_ms + 2, "d")]
    assert [[f.detail for f in evaluate(*result)] for result in results] == [[], [], ["c."], [], []]


def test_rising_load_does_not_clear_an_alarm() -> None:
    checks = HealthChecks(TIMEOUTS, Thresholds())
    assert not list(checks.check_dcs(0, "refused"))
    assert list(checks.check_dcs(3000, "refused"))
    list(checks.check_agent(3001, observation(), NodeHealth(slowdown=10)))
    assert list(checks.check_dcs(3002, "refused"))
    assert not list(checks.check_dcs(3003, None))


def test_stalled_loop_unreachable_peer_and_disk_faults_raise_and_clear_alarms() -> None:
    checks, o = HealthChecks(TIMEOUTS, Thresholds()), observation(peers={"n3": peer(N3)})
    assert not list(checks.check_agent(0, o, NodeHealth()))
    findings = checks.check_agent(
        6000, o, NodeHealth(wal_space=DiskSpace(1, 10**9, "a"), storage_probe_pending_ms=6000)
    )
    assert [f.code for f in findings] == ["ha_loop_stalled", "peer_unreachable", "disk_full", "storage_stalled"]
    later = observation(now_ms=o.now_ms + 1, peers={"n3": peer(N3, o.now_ms + 1)})
    assert not list(checks.check_agent(6500, later, NodeHealth()))


@pytest.mark.parametrize(
    ("code", "candidate"),
    [("dcs_not_writable", None), ("replay_stalled", None), ("disk_full", None), ("replay_paused", "n3")],
)
def test_forecast_names_alarm_and_counts_only_on_usable_standbys(code: str, candidate: str | None) -> None:
    finding = HealthCondition(code).describe()
    failover = forecast_for({**HEALTHY, "n2": report(N2, findings=(finding,))}).on_primary_loss
    assert failover.candidate == candidate
    assert f"n2: {finding.message}" in failover.blockers


def test_other_faults_of_the_server_raise_their_alarms() -> None:
    sample = ServerSample(None, None, (("walwriter", 7),), "syntax error", ("de_DE",), ("app",))
    raised = {"locale_missing": 0, "collation_version_mismatch": 0, "process_stopped": 6, "configuration_invalid": 6}
    assert run_checks(lambda s: sample) == raised
    assert run_checks(lambda s: ServerSample()) == {}


def check_twice(
    first: RecoveryState, second: RecoveryState, primary_lsn: int, elapsed_ms: int = 6000, **changes: Any
) -> list[tuple[str, list[int]]]:
    """Return the codes and numbers of the findings about the second sample. The primary writes nothing meanwhile."""
    checks = HealthChecks(TIMEOUTS, Thresholds())
    o = observation(**{"peers": {"n1": peer(N1, status=ServerStatus.PRIMARY, position=at(1, primary_lsn))}, **changes})
    list(checks.check_server(NOW_MS, o, ServerSample(first)))
    findings = checks.check_server(NOW_MS + elapsed_ms, o, ServerSample(second))
    return [(finding.code, list_numbers(finding.detail)) for finding in findings]


@cases(
    "start, end, target, elapsed_ms, receipt, replay",
    {
        "catches up in 30 s": (100, 200, 700, 6000, [], []),
        "takes longer": (100, 200, 701, 6000, [("wal_receive_lag", [501])], [("replay_backlog", [501, 30])]),
        "takes hours": (100, 101, 2101, 6000, [("wal_receive_lag", [2000])], [("replay_backlog", [2000, 12_000])]),
        "no progress": (100, 100, 101, 6000, [("wal_receive_stalled", [1])], [("replay_stalled", [1])]),
        "not for the whole window": (100, 100, 101, 5999, [], []),
        "nothing to do": (100, 100, 100, 6000, [], []),
        "restarted": (100, 99, 700, 6000, [], []),
    },
)
def test_alarm_depends_on_the_time_to_catch_up(
    start: int, end: int, target: int, elapsed_ms: int, receipt: object, replay: object
) -> None:
    assert check_twice(RecoveryState(start, start), RecoveryState(end, end), target, elapsed_ms) == receipt
    assert check_twice(RecoveryState(target, start), RecoveryState(target, end), target, elapsed_ms) == replay


@pytest.mark.parametrize(("limit_bytes", "expected"), [(10, []), (9, [("wal_receive_lag", [10])])])
def test_any_lag_beyond_the_failover_limit_counts_if_asynchronous(limit_bytes: int, expected: object) -> None:
    changes = {
        "cluster_state": make_state().with_quorum(any_of(0, N2)),
        "policy": Policy(max_failover_lag_bytes=limit_bytes),
    }
    assert check_twice(RecoveryState(0, 0), RecoveryState(10**6, 10**6), 10**6 + 10, 6000, **changes) == expected


REGION = make_state(1, EpochPhase.STANDBY)


@cases(
    "changes, lag_bytes",
    {
        "relay": ({"cluster_state": REGION, "peers": {"n1": peer(N1, position=at(1, 900))}}, 100),
        "relay does not stream": ({"cluster_state": REGION, "peers": {"n1": peer(N1, streaming=False)}}, None),
        "stopped primary": ({"peers": {"n1": peer(N1, status=ServerStatus.STOPPED)}}, None),
        "unknown position": ({"peers": {"n1": peer(N1, status=ServerStatus.PRIMARY, position=None)}}, None),
        "no report": ({"peers": {"n1": PeerState()}}, None),
        "election": ({"cluster_state": make_state().open_epoch()}, None),
        "no cluster state": ({"cluster_state": None}, None),
    },
)
def test_receipt_is_compared_only_with_an_upstream_that_can_send(
    changes: dict[str, Any], lag_bytes: int | None
) -> None:
    findings = check_twice(RecoveryState(0, 0), RecoveryState(0, 0), 500, 6000, **changes)
    assert findings == ([] if lag_bytes is None else [("wal_receive_stalled", [lag_bytes])])


def test_alarm_quotes_the_logged_error() -> None:
    checks = HealthChecks(TIMEOUTS, Thresholds())
    sample = ServerSample(archiver=ArchiverState("1", 1, 0, True))
    assert not list(checks.check_server(0, observation(), sample))
    (plain,) = checks.check_server(6000, observation(), sample)
    (quoting,) = checks.check_server(6000, observation(), replace(sample, archiver_error="exit code 7"))
    assert (list_numbers(plain.detail), list_numbers(quoting.detail)) == ([1, 1], [1, 1, 7])
    assert "None" not in plain.detail


def test_condition_is_pending_from_its_first_occurrence() -> None:
    checks = HealthChecks(TIMEOUTS, Thresholds())
    results = [checks.has_pending_condition]
    for error in ("refused", None):
        list(checks.check_dcs(NOW_MS, error))
        results.append(checks.has_pending_condition)
    assert results == [False, True, False]


FULL_BYTES = Thresholds().disk_full_bytes
FULL = DiskSpace(FULL_BYTES - 1, 10**9, "a")


@cases(
    "changes, health, expected",
    {
        "healthy": ({}, NodeHealth(data_space=replace(FULL, free_bytes=FULL_BYTES)), []),
        "silent voter": (
            {"peers": {"n3": PeerState(), "n4": PeerState()}},
            NodeHealth(),
            [("peer_unreachable", ("n3",))],
        ),
        "no cluster state": (
            {"peers": {"n3": PeerState()}, "cluster_state": None, "is_wal_verified": False},
            NodeHealth(),
            [],
        ),
        "unverified": ({"is_wal_verified": False}, NodeHealth(), [("wal_unverified", ())]),
        "unverified, not relied on": ({"is_wal_verified": False, "member": recloned(N2)}, NodeHealth(), []),
        "standby ahead": ({"standbys_ahead": ("n3",)}, NodeHealth(), [("standby_ahead", ())]),
        "one full file system": ({}, NodeHealth(data_space=FULL, wal_space=FULL), [("disk_full", ("data",))]),
        "slow probe": ({}, NodeHealth(storage_probe_pending_ms=5999), []),
        "slow host": ({"is_wal_verified": False}, NodeHealth(storage_probe_pending_ms=11_999, slowdown=2), []),
    },
)
def test_agent_check_reports_lasting_conditions(changes: dict[str, Any], health: NodeHealth, expected: object) -> None:
    checks = HealthChecks(TIMEOUTS, Thresholds())
    list(checks.check_agent(0, observation(now_ms=1, **changes), health))
    assert [(f.code, f.objects) for f in checks.check_agent(6000, observation(**changes), health)] == expected


def relaying(lag_bytes: int | None) -> dict[str, Any]:
    region = RegionHealth(RegionRole.STANDBY, "home", 1, True, lag_bytes=lag_bytes)
    return {"cluster_state": REGION, "peers": {"n1": polled(N1, position=at(1, 130), region=region)}}


@cases(
    "changes, lag_bytes",
    {
        "behind": ({"peers": {"n1": polled(N1, position=at(1, 130))}}, 30),
        "newer sample": ({"peers": {"n1": polled(N1, position=at(1, 90))}}, 0),
        "failed poll": ({"peers": {"n1": peer(N1)}}, None),
        "no report": ({"peers": {"n1": PeerState()}}, None),
        "unknown position": ({"peers": {"n1": polled(N1, position=None)}}, None),
        "no cluster state": ({"cluster_state": None}, None),
        "behind a relay": (relaying(5), 35),
        "unknown lag of the relay": (relaying(None), None),
        "relay without a measurement": ({"cluster_state": REGION, "peers": {"n1": polled(N1)}}, None),
    },
)
def test_replay_lag_is_measured_against_the_primary(changes: dict[str, Any], lag_bytes: int | None) -> None:
    assert measure_replay_lag_bytes(observation(**changes), report(N2)) == lag_bytes
