"""Health checks over series of samples, and the effect of their findings."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from holdfast.core.config.thresholds import Thresholds
from holdfast.core.model.cluster_state import LeaderConfiguration, Quorum
from holdfast.core.model.findings import ArchiverState, RecoveryState, ServerSample
from holdfast.core.model.node_health import DiskSpace, NodeHealth
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.health_checks import HealthChecks, HealthCondition
from tests.support.ha.builders import BOTH, N1, N2, N3, TIMEOUTS, at, make_state, observation, peer, report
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
