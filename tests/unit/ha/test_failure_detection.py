"""Assessment of the primary's health from the collected evidence."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.thresholds import Thresholds
from holdfast.core.model.node_health import DiskSpace, HeartbeatStats, NodeHealth
from holdfast.core.model.node_report import (
    HealthState,
    HealthStatus,
)
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.failure_detection import (
    LOCAL_RULES,
    PEER_RULES,
    SERVING_RULE,
    any_standby_has_free_space,
    assess_local,
    assess_peer,
    list_detection_rules,
)
from holdfast.ha.health_evidence import HealthEvidence, SqlProbeState
from holdfast.ha.observation import PeerState
from holdfast.ha.state_table import GoalState
from tests.support.ha.builders import FRESH_MS, N1, NOW_MS, TIMEOUTS, peer, polled, recloned
from tests.support.ha.tables import cases, list_numbers

LONG_AGO_MS = NOW_MS - 60_000
ALIVE = SqlProbeState(responded_ms=NOW_MS)
HEALTHY = NodeHealth(
    local_heartbeat=HeartbeatStats(age_ms=100, latency_ms=2),
    quorum_heartbeat=HeartbeatStats(age_ms=100, latency_ms=3),
    wal_advance_age_ms=100,
)
SPACIOUS = DiskSpace(10**12, 10**12, "n2's disk")
FULL = DiskSpace(1024, 10**12, "n1's disk")
STUCK_MS = 5000


def make_evidence(agent: PeerState, sql: SqlProbeState = ALIVE, **changes: object) -> HealthEvidence:
    base = HealthEvidence(now_ms=NOW_MS, since_ms=LONG_AGO_MS, timeouts=TIMEOUTS, agent=agent, sql=sql)
    return replace(base, **changes)  # type: ignore[arg-type]


def assess(agent: PeerState, sql: SqlProbeState = ALIVE, **changes: object) -> HealthStatus:
    return assess_peer(N1, 1, make_evidence(agent, sql, **changes))


def assess_state(agent: PeerState, sql: SqlProbeState = ALIVE, **changes: object) -> HealthState:
    return assess(agent, sql, **changes).state


def leading(health: NodeHealth | None = HEALTHY, answered_ms: int = NOW_MS) -> PeerState:
    return peer(N1, answered_ms, status=ServerStatus.PRIMARY, health=health)


def assess_own(status: ServerStatus, seen_alive: bool = True, health: NodeHealth | None = None) -> HealthStatus:
    return assess_local(N1, 1, status, seen_alive, make_evidence(PeerState(), SqlProbeState(), local_health=health))


STUCK = HeartbeatStats(pending_ms=STUCK_MS)
NO_LOGIN = SqlProbeState(responded_ms=NOW_MS - STUCK_MS)


@pytest.mark.parametrize(
    ("agent", "sql", "state"),
    [
        (PeerState(), NO_LOGIN, HealthState.UNREACHABLE),
        (leading(), NO_LOGIN, HealthState.HUNG),
        (leading(NodeHealth(local_heartbeat=STUCK)), ALIVE, HealthState.HUNG),
        (leading(NodeHealth(local_heartbeat=STUCK, processes_stalled_ms=4000)), ALIVE, HealthState.HUNG),
        (leading(NodeHealth(local_heartbeat=STUCK, wal_waiters=2)), ALIVE, HealthState.STORAGE_STALLED),
        (leading(NodeHealth(local_heartbeat=STUCK, storage_probe_ms=9000)), ALIVE, HealthState.STORAGE_STALLED),
        (
            leading(NodeHealth(local_heartbeat=STUCK, disk_stalled_ms=4000, storage_probe_pending_ms=4000)),
            ALIVE,
            HealthState.STORAGE_STALLED,
        ),
        (leading(replace(HEALTHY, local_heartbeat=STUCK)), ALIVE, HealthState.OVERLOADED),
        (leading(replace(HEALTHY, postmaster_busy_age_ms=0)), NO_LOGIN, HealthState.OVERLOADED),
        (leading(replace(HEALTHY, quorum_heartbeat=STUCK)), ALIVE, HealthState.REPLICATION_STALLED),
    ],
)
def test_lasting_symptom_has_its_duration(agent: PeerState, sql: SqlProbeState, state: HealthState) -> None:
    status = assess(agent, sql)
    assert (status.state, status.symptom_ms) == (state, STUCK_MS)
    assert f"for {STUCK_MS} ms" in status.reason


def test_duration_in_a_server_error_is_not_that_of_a_symptom() -> None:
    status = assess(leading(replace(HEALTHY, login_error="closed for 9000 ms")))
    assert ("for 9000 ms" in status.reason, status.symptom_ms) == (True, None)


def test_responses_on_all_paths_mean_healthy() -> None:
    assert assess_state(leading()) is HealthState.HEALTHY
    assert assess_state(leading(health=None)) is HealthState.HEALTHY


def test_agent_report_of_stopped_server_means_dead_at_once() -> None:
    gone = peer(N1, status=ServerStatus.STOPPED)
    assert assess_state(gone, SqlProbeState(responded_ms=NOW_MS - 500)) is HealthState.DEAD


def test_leader_with_new_incarnation_is_dead() -> None:
    assert assess_state(peer(replace(N1, incarnation="ffffffff"))) is HealthState.DEAD


def test_refused_agent_and_sql_connections_mean_dead() -> None:
    refused = PeerState(responded_ms=NOW_MS - 400, refused_ms=NOW_MS)
    assert assess_state(refused, SqlProbeState(responded_ms=NOW_MS - 400, refused_ms=NOW_MS)) is HealthState.DEAD


def test_agent_failure_alone_leaves_primary_healthy() -> None:
    assert assess_state(PeerState(responded_ms=LONG_AGO_MS, refused_ms=NOW_MS)) is HealthState.HEALTHY


@pytest.mark.parametrize(
    "sign",
    [{"sql": SqlProbeState(persistent_responded_ms=NOW_MS)}, {"local_health": NodeHealth(last_receive_age_ms=0)}],
)
def test_response_on_one_path_prevents_unreachable(sign: dict[str, object]) -> None:
    before = SqlProbeState(responded_ms=NOW_MS - 2000)
    assert assess_state(PeerState(), before) is HealthState.UNREACHABLE
    assert assess_peer(N1, 1, replace(make_evidence(PeerState(), before), **sign)).state is not HealthState.UNREACHABLE  # type: ignore[arg-type]


def test_frozen_postmaster_is_hung_despite_fast_existing_sessions() -> None:
    frozen = SqlProbeState(
        responded_ms=NOW_MS - STUCK_MS, latency_ms=3, persistent_responded_ms=NOW_MS, persistent_latency_ms=1
    )
    assert assess_state(leading(), frozen) is HealthState.HUNG


@pytest.mark.parametrize(
    "slow",
    [
        {"health": replace(HEALTHY, local_heartbeat=HeartbeatStats(age_ms=100, latency_ms=900))},
        {"health": replace(HEALTHY, sessions=300, max_sessions=300)},
        {"health": replace(HEALTHY, postmaster_busy_age_ms=TIMEOUTS.hang_timeout_ms - 1)},
        {
            "sql": SqlProbeState(
                responded_ms=NOW_MS - STUCK_MS, persistent_responded_ms=NOW_MS, persistent_latency_ms=700
            )
        },
    ],
)
def test_slow_progress_means_overload_without_failover(slow: dict[str, object]) -> None:
    agent = leading(slow.get("health", HEALTHY))  # type: ignore[arg-type]
    crowded = slow.get("sql", SqlProbeState(responded_ms=NOW_MS - STUCK_MS))
    status = assess(agent, crowded)  # type: ignore[arg-type]
    assert (status.state, status.rule) == (HealthState.OVERLOADED, "health.connection-overload")
    assert not status.requires_failover


def stuck(**changes: object) -> NodeHealth:
    base = replace(
        HEALTHY,
        local_heartbeat=HeartbeatStats(age_ms=STUCK_MS + 500, latency_ms=2, pending_ms=STUCK_MS),
        wal_advance_age_ms=STUCK_MS,
    )
    return replace(base, **changes)  # type: ignore[arg-type]


def test_stalled_commits_mean_hung_or_storage_stalled() -> None:
    assert assess_state(leading(stuck())) is HealthState.HUNG
    assert assess_state(leading(stuck(wal_waiters=3))) is HealthState.STORAGE_STALLED
    assert assess_state(leading(stuck(storage_probe_ms=4000))) is HealthState.STORAGE_STALLED
    assert assess_own(ServerStatus.PRIMARY, health=stuck(wal_waiters=3)).state is HealthState.STORAGE_STALLED


FROZEN_MS = TIMEOUTS.confirmed_hang_timeout_ms
FROZEN = replace(
    HEALTHY,
    local_heartbeat=HeartbeatStats(age_ms=FROZEN_MS + 500, latency_ms=2, pending_ms=FROZEN_MS),
    wal_advance_age_ms=FROZEN_MS,
    processes_stalled_ms=FROZEN_MS,
)


def test_hang_is_confirmed_early_if_no_process_runs() -> None:
    assert assess_state(leading(FROZEN)) is HealthState.HUNG
    assert assess_own(ServerStatus.PRIMARY, health=FROZEN).requires_failover


@pytest.mark.parametrize(
    "runs",
    [
        {"processes_stalled_ms": 250},
        {"processes_stalled_ms": None},
        {"wal_advance_age_ms": 100},
        {"local_heartbeat": HeartbeatStats(age_ms=700, latency_ms=600)},
    ],
)
def test_partial_process_activity_prevents_early_failover(runs: dict[str, object]) -> None:
    slow = replace(FROZEN, **runs)  # type: ignore[arg-type]
    assert not assess(leading(slow)).requires_failover
    assert not assess_own(ServerStatus.PRIMARY, health=slow).requires_failover


DISK_STALL_MS = TIMEOUTS.confirmed_storage_stall_timeout_ms
DISK_STALLED = replace(
    HEALTHY,
    local_heartbeat=HeartbeatStats(age_ms=DISK_STALL_MS + 500, latency_ms=2, pending_ms=DISK_STALL_MS),
    wal_advance_age_ms=DISK_STALL_MS,
    storage_probe_pending_ms=DISK_STALL_MS,
    disk_stalled_ms=DISK_STALL_MS,
)


def test_storage_stall_is_confirmed_early_if_disk_is_idle() -> None:
    assert assess_state(leading(DISK_STALLED)) is HealthState.STORAGE_STALLED
    assert assess_own(ServerStatus.PRIMARY, health=DISK_STALLED).requires_failover


@pytest.mark.parametrize(
    "moves",
    [
        {"disk_stalled_ms": 250},
        {"disk_stalled_ms": None},
        {"storage_probe_pending_ms": 100},
        {"storage_probe_pending_ms": None},
        {"wal_advance_age_ms": 100},
        {"local_heartbeat": HeartbeatStats(age_ms=700, latency_ms=600)},
    ],
)
def test_partial_disk_activity_prevents_early_failover(moves: dict[str, object]) -> None:
    slow = replace(DISK_STALLED, **moves)  # type: ignore[arg-type]
    assert not assess(leading(slow)).requires_failover
    assert not assess_own(ServerStatus.PRIMARY, health=slow).requires_failover


def test_slow_storage_probe_alone_leaves_primary_healthy() -> None:
    assert assess_state(leading(replace(HEALTHY, storage_probe_ms=60_000))) is HealthState.HEALTHY


def test_stalled_heartbeat_with_advancing_wal_means_overload() -> None:
    assert assess_state(leading(stuck(wal_advance_age_ms=50, wal_waiters=3))) is HealthState.OVERLOADED


def test_stalled_quorum_heartbeat_means_replication_stalled() -> None:
    waiting = replace(HEALTHY, quorum_heartbeat=HeartbeatStats(age_ms=STUCK_MS, pending_ms=STUCK_MS))
    status = assess(leading(waiting))
    assert (status.state, status.requires_failover) == (HealthState.REPLICATION_STALLED, False)
    assert assess_own(ServerStatus.PRIMARY, health=waiting).state is HealthState.REPLICATION_STALLED


@pytest.mark.parametrize(
    "full",
    [
        replace(HEALTHY, data_space=FULL, wal_space=SPACIOUS),
        replace(HEALTHY, data_space=SPACIOUS, wal_space=FULL),
        replace(
            HEALTHY,
            data_space=FULL,
            local_heartbeat=HeartbeatStats(error="could not extend file: No space left on device"),
        ),
    ],
)
def test_full_disk_requires_failover_only_if_standby_has_free_space(full: NodeHealth) -> None:
    assert assess(leading(full)).state is HealthState.DISK_FULL
    assert not assess(leading(full)).requires_failover
    assert assess(leading(full), standby_has_free_space=True).requires_failover


def test_standby_free_space_must_be_known_and_on_another_file_system() -> None:
    here = NodeHealth(data_space=FULL, wal_space=FULL)
    there = NodeHealth(data_space=SPACIOUS, wal_space=SPACIOUS)
    limits = Thresholds()
    assert any_standby_has_free_space(here, [there], Thresholds(disk_low_bytes=SPACIOUS.free_bytes))
    assert not any_standby_has_free_space(here, [], limits)
    assert not any_standby_has_free_space(here, [None, NodeHealth()], limits), "unknown free space does not count"
    assert not any_standby_has_free_space(
        here, [replace(there, wal_space=replace(SPACIOUS, file_system="n1's disk"))], limits
    )
    assert not any_standby_has_free_space(here, [replace(there, data_space=replace(SPACIOUS, free_bytes=1))], limits)


def test_new_leader_is_unknown_during_grace_period() -> None:
    assert assess_state(PeerState(), SqlProbeState(), since_ms=NOW_MS - 100) is HealthState.UNKNOWN


def test_local_assessment_follows_server_status() -> None:
    assert assess_own(ServerStatus.STOPPED).state is HealthState.DEAD
    assert assess_own(ServerStatus.STOPPED, seen_alive=False).state is HealthState.UNKNOWN
    assert assess_own(ServerStatus.PRIMARY).state is HealthState.HEALTHY
    assert assess_own(ServerStatus.ABSENT, seen_alive=False).state is HealthState.DEAD


def test_leader_in_switchover_is_hung_unless_its_shutdown_checkpoint_progresses() -> None:
    sql = SqlProbeState(responded_ms=NOW_MS - 5000)
    stopping = peer(N1, status=ServerStatus.UNRESPONSIVE, goal_state=GoalState.SWITCHOVER.value)
    assert assess_state(stopping, sql) is HealthState.HUNG
    writing = peer(N1, status=ServerStatus.UNRESPONSIVE, goal_state=GoalState.SWITCHOVER.value, progress="4 s")
    assert assess_state(writing, sql) is HealthState.UNKNOWN


@pytest.mark.parametrize(
    ("busy_ms", "is_hung"), [(None, True), (LONG_AGO_MS, True), (NOW_MS - 700, False), (NOW_MS - 100, False)]
)
def test_time_in_which_the_agent_closed_its_server_does_not_count_as_unnoticed(
    busy_ms: int | None, is_hung: bool
) -> None:
    """The last probe can be from the slow shutdown of a planned restart or of an aborted switchover."""
    closed = SqlProbeState(
        responded_ms=NOW_MS - 500, unwritable_reason="accepts no sessions", unwritable_since_ms=NOW_MS - 10_000
    )
    serving = peer(N1, status=ServerStatus.PRIMARY, health=HEALTHY, rule=SERVING_RULE)
    status = assess(replace(serving, seen_busy_ms=busy_ms), closed)
    assert (status.state is HealthState.HUNG) is is_hung
    assert (status.rule == "health.not-primary") is is_hung


@pytest.mark.parametrize(
    ("rule", "silent_ms", "refused_ms", "latency_ms", "is_hung"),
    [
        pytest.param("serve.wait", 8000, None, 0, False, id="slow agent"),
        pytest.param("serve.wait", 16_000, None, 0, True, id="frozen agent"),
        pytest.param("serve.wait", 4000, NOW_MS, 0, True, id="dead agent"),
        pytest.param(SERVING_RULE, 4000, None, 0, True, id="unexpected barrier"),
        pytest.param(SERVING_RULE, 4000, None, 2500, False, id="slow probe"),
    ],
)
def test_barrier_is_no_failure_while_a_slow_agent_may_still_remove_it(
    rule: str, silent_ms: int, refused_ms: int | None, latency_ms: int, is_hung: bool
) -> None:
    since_ms = NOW_MS - silent_ms
    sql = SqlProbeState(NOW_MS, None, latency_ms, unwritable_reason="has the barrier set", unwritable_since_ms=since_ms)
    agent = peer(N1, since_ms, status=ServerStatus.PRIMARY, rule=rule)
    assert assess(replace(agent, seen_busy_ms=since_ms, refused_ms=refused_ms), sql).requires_failover is is_hung


def test_leader_stopped_for_switchover_is_not_dead() -> None:
    stopped = peer(N1, status=ServerStatus.STOPPED, goal_state=GoalState.SWITCHOVER.value)
    assert assess_state(stopped, SqlProbeState(refused_ms=NOW_MS)) is HealthState.UNKNOWN
    unresponsive = replace(stopped, responded_ms=NOW_MS - 5000)
    assert assess_state(unresponsive, SqlProbeState(refused_ms=NOW_MS)) is HealthState.UNREACHABLE
    in_switchover = assess_local(
        N1, 1, ServerStatus.STOPPED, True, make_evidence(PeerState(), SqlProbeState()), in_switchover=True
    )
    assert in_switchover.state is HealthState.UNKNOWN
    assert (
        assess_local(N1, 1, ServerStatus.ABSENT, True, make_evidence(PeerState()), in_switchover=True).state
        is HealthState.DEAD
    )


def test_recovering_candidate_is_not_hung() -> None:
    starting = peer(N1, status=ServerStatus.STARTING)
    late = SqlProbeState(responded_ms=LONG_AGO_MS)
    assert assess_state(starting, late, is_candidate=True) is HealthState.HEALTHY
    assert assess_state(starting, late) is HealthState.HUNG


def test_rule_ids_are_unique_and_tables_end_with_healthy() -> None:
    rules = list_detection_rules()
    assert len({rule.id for rule in rules}) == len(rules) == len({*PEER_RULES, *LOCAL_RULES})
    assert (PEER_RULES[-1].state, LOCAL_RULES[-1].state) == (HealthState.HEALTHY, HealthState.HEALTHY)


def test_primary_that_answers_before_its_agent_reports_the_start_is_not_dead() -> None:
    outdated = replace(peer(N1, NOW_MS - 160, status=ServerStatus.STOPPED), seen_primary_ms=None)
    started = SqlProbeState(refused_ms=NOW_MS - 500, responded_ms=NOW_MS - 15)
    assert assess(outdated, started, since_ms=NOW_MS - 1500).rule == "health.not-started"
    assert assess(outdated, replace(started, refused_ms=NOW_MS), since_ms=NOW_MS - 1500).rule == "health.process-gone"


def test_primary_whose_agent_starts_last_is_given_time() -> None:
    limit_ms, refused = TIMEOUTS.hang_timeout_ms, SqlProbeState(refused_ms=NOW_MS)
    not_listening = PeerState(refused_ms=NOW_MS)
    assert assess(not_listening, refused, since_ms=NOW_MS - limit_ms + 1).rule == "health.not-started"
    assert assess(not_listening, refused, since_ms=NOW_MS - limit_ms).rule == "health.refused"
    crashed = replace(leading(answered_ms=NOW_MS - 50), refused_ms=NOW_MS, seen_primary_ms=None)
    assert assess(crashed, refused, since_ms=NOW_MS - 100).state is HealthState.DEAD
    just_started = replace(peer(N1, NOW_MS, status=ServerStatus.STOPPED), refused_ms=NOW_MS - 100, seen_primary_ms=None)
    assert assess(just_started, refused, since_ms=NOW_MS - limit_ms).rule == "health.not-started"
    # An agent that keeps crashing does not extend the time.
    assert assess(just_started, refused, since_ms=NOW_MS - 2 * limit_ms).rule == "health.process-gone"


def test_primary_whose_heartbeat_fails_is_not_healthy_and_gets_no_vote() -> None:
    health = NodeHealth(local_heartbeat=HeartbeatStats(age_ms=9000, latency_ms=2, error="to avoid wraparound"))
    own = assess_own(ServerStatus.PRIMARY, health=health)
    assert (own.state, own.requires_failover) == (HealthState.UNKNOWN, False)
    assert "wraparound" in own.reason
    assert assess_state(leading(health)) is HealthState.UNKNOWN


@pytest.mark.parametrize(("refused_ago_ms", "rule"), [(100, "health.server-refused"), (1500, "health.unreachable")])
def test_recent_refusal_shows_that_the_host_of_a_silent_agent_runs(refused_ago_ms: int, rule: str) -> None:
    sql = SqlProbeState(responded_ms=NOW_MS - 2000, refused_ms=NOW_MS - refused_ago_ms)
    status = assess(PeerState(responded_ms=NOW_MS - 2000), sql)
    assert (status.state, status.rule) == (HealthState.UNREACHABLE, rule)


AGE_MS = 100
"""Age of the primary's report, which extends the times that can only have grown since."""
HANG_MS = TIMEOUTS.hang_timeout_ms


def reporting(sql: SqlProbeState = ALIVE, **health: Any) -> HealthEvidence:
    return make_evidence(leading(replace(HEALTHY, **health), NOW_MS - AGE_MS), sql)


def waiting(for_ms: int, **health: Any) -> HealthEvidence:
    """Return the evidence of a commit that has been pending, and of WAL that has not advanced, ``for_ms`` by now."""
    heartbeat = HeartbeatStats(pending_ms=for_ms - AGE_MS)
    return reporting(**{"local_heartbeat": heartbeat, "wal_advance_age_ms": None, **health})


def without_logins(for_ms: int, latency_ms: int | None = None, **health: Any) -> HealthEvidence:
    return reporting(SqlProbeState(NOW_MS - for_ms, latency_ms=latency_ms), **health)


def crowded(**health: Any) -> HealthEvidence:
    quiet = {"local_heartbeat": HeartbeatStats(), "wal_advance_age_ms": None, "sessions": 9, "max_sessions": 9}
    return without_logins(HANG_MS, None, **quiet | health)


def stalled_disk(commit_ms: int = 9000, device_ms: int = 9000, probe_ms: int = 9000) -> HealthEvidence:
    return waiting(min(commit_ms, 2000), disk_stalled_ms=device_ms, storage_probe_pending_ms=probe_ms - AGE_MS)


def unconfirmed(for_ms: int, local_age_ms: int = AGE_MS) -> HealthEvidence:
    quorum = HeartbeatStats(pending_ms=for_ms - AGE_MS)
    return reporting(quorum_heartbeat=quorum, local_heartbeat=HeartbeatStats(local_age_ms - AGE_MS))


def unwritable(for_ms: int) -> HealthEvidence:
    sql = SqlProbeState(NOW_MS, unwritable_reason="is in recovery", unwritable_since_ms=NOW_MS - for_ms)
    return make_evidence(peer(N1, status=ServerStatus.PRIMARY, rule=SERVING_RULE), sql)


def silent(for_ms: int, sql: SqlProbeState, **changes: Any) -> HealthEvidence:
    return make_evidence(PeerState(responded_ms=NOW_MS - for_ms), sql, **changes)


def starting(for_ms: int, agent_delay_ms: int = 0, **changes: Any) -> HealthEvidence:
    since_ms = NOW_MS - for_ms
    agent = replace(peer(N1, status=ServerStatus.STOPPED), refused_ms=since_ms + agent_delay_ms)
    return make_evidence(agent, SqlProbeState(), since_ms=since_ms, **changes)


@cases(
    "build, limit, below, reached, numbers",
    {
        "commit": (waiting, HANG_MS, "slow", "no-commit", [HANG_MS]),
        "WAL": (lambda ms: waiting(9000, wal_advance_age_ms=ms - AGE_MS), HANG_MS, "slow", "no-commit", [9000]),
        "idle processes": (lambda ms: waiting(2000, processes_stalled_ms=ms), 1500, "slow", "no-commit", [2000]),
        "WAL writers": (lambda ms: waiting(ms, wal_waiters=3), 3000, "slow", "storage-stall", [3000, 3]),
        "fsync": (
            lambda ms: waiting(9000, storage_probe_ms=ms - AGE_MS),
            3000,
            "no-commit",
            "storage-stall",
            [9000, 3000],
        ),
        "device": (lambda ms: stalled_disk(device_ms=ms), 1500, "slow", "storage-stall", [2000, 9000, 1500]),
        "probe": (lambda ms: stalled_disk(probe_ms=ms), 1500, "slow", "storage-stall", [2000, 1500, 9000]),
        "pending commit": (waiting, 500, "responsive", "slow", [500]),
        "commit latency": (
            lambda ms: reporting(local_heartbeat=HeartbeatStats(0, ms)),
            500,
            "responsive",
            "slow",
            [500],
        ),
        "sessions": (
            lambda count: reporting(sessions=count, max_sessions=1000),
            950,
            "responsive",
            "slow",
            [950, 1000],
        ),
        "login latency": (lambda ms: without_logins(0, ms), 500, "responsive", "slow", [500]),
        "query latency": (
            lambda ms: reporting(replace(ALIVE, persistent_latency_ms=ms)),
            500,
            "responsive",
            "slow",
            [500],
        ),
        "login": (without_logins, HANG_MS, "responsive", "no-connection", [HANG_MS]),
        "login under load": (
            lambda ms: without_logins(ms, 500),
            HANG_MS,
            "slow",
            "connection-overload",
            [HANG_MS, 500],
        ),
        "old slow login": (
            lambda ms: without_logins(ms, 500),
            11_000,
            "connection-overload",
            "no-connection",
            [11_000],
        ),
        "busy postmaster": (
            lambda ms: without_logins(9000, postmaster_busy_age_ms=ms - AGE_MS),
            HANG_MS,
            "connection-overload",
            "no-connection",
            [9000],
        ),
        "last commit": (
            lambda ms: crowded(local_heartbeat=HeartbeatStats(ms - AGE_MS)),
            HANG_MS,
            "connection-overload",
            "no-connection",
            [HANG_MS],
        ),
        "last replayed commit": (
            lambda ms: replace(crowded(), local_health=NodeHealth(local_heartbeat_age_ms=ms)),
            HANG_MS,
            "connection-overload",
            "no-connection",
            [HANG_MS],
        ),
        "confirmation": (unconfirmed, 3000, "responsive", "replication-stall", [3000]),
        "local commit": (lambda ms: unconfirmed(9000, ms), 3000, "replication-stall", "responsive", []),
        "not writable": (unwritable, HANG_MS, "responsive", "not-primary", [HANG_MS]),
        "silence": (lambda ms: silent(ms + 100, SqlProbeState(NOW_MS - ms)), 1500, "responsive", "unreachable", [1500]),
        "replication": (
            lambda ms: silent(2000, SqlProbeState(NOW_MS - 2000), local_health=NodeHealth(last_receive_age_ms=ms)),
            1500,
            "responsive",
            "unreachable",
            [1500],
        ),
        "start": (starting, HANG_MS, "not-started", "process-gone", []),
        "start after the agent": (lambda ms: starting(ms, 700), HANG_MS + 700, "not-started", "process-gone", []),
        "start of a candidate": (
            lambda ms: starting(ms, 700, is_candidate=True),
            HANG_MS,
            "not-started",
            "process-gone",
            [],
        ),
        "free space": (
            lambda free: reporting(wal_space=replace(FULL, free_bytes=free)),
            32 * 2**20,
            "disk-full",
            "responsive",
            [],
        ),
    },
)
def test_rule_changes_exactly_at_its_limit(
    build: Callable[[int], HealthEvidence], limit: int, below: str, reached: str, numbers: list[int]
) -> None:
    assert assess_peer(N1, 1, build(limit - 1)).rule == f"health.{below}"
    status = assess_peer(N1, 1, build(limit))
    assert (status.rule, list_numbers(status.reason)) == (f"health.{reached}", numbers)


def upgrading(progress: str | None, goal_state: str = "upgrade") -> HealthEvidence:
    return make_evidence(peer(N1, status=ServerStatus.STOPPED, goal_state=goal_state, progress=progress))


@cases(
    "evidence, rule, numbers",
    {
        "upgrade makes progress": (upgrading("copying"), "switchover", []),
        "upgrade is stuck": (upgrading(None), "process-gone", []),
        "outdated upgrade": (replace(upgrading("copying"), now_ms=NOW_MS + FRESH_MS + 1), "responsive", []),
        "only the agent has answered": (make_evidence(leading(), SqlProbeState(), since_ms=NOW_MS), "responsive", []),
        "other progress": (upgrading("copying", "lead"), "process-gone", []),
        "outdated report of another directory": (
            make_evidence(peer(recloned(N1), NOW_MS - FRESH_MS - 1)),
            "responsive",
            [],
        ),
        "had been running": (
            replace(starting(100), agent=replace(starting(100).agent, seen_primary_ms=NOW_MS - 100)),
            "process-gone",
            [],
        ),
        "observer was stalled": (
            make_evidence(polled(N1, LONG_AGO_MS), SqlProbeState(NOW_MS - 2000)),
            "responsive",
            [],
        ),
        "only the server refuses": (reporting(SqlProbeState(NOW_MS - 100, NOW_MS)), "responsive", []),
        "refusal no later than an answer": (
            make_evidence(PeerState(None, NOW_MS, NOW_MS), SqlProbeState(NOW_MS, NOW_MS)),
            "responsive",
            [],
        ),
        "candidate behind its barrier": (replace(unwritable(9000), is_candidate=True), "responsive", []),
        "agent is correcting it": (replace(unwritable(9000), agent=leading()), "responsive", []),
        "write error": (reporting(quorum_heartbeat=HeartbeatStats(error="Disk quota exceeded")), "disk-full", []),
        "little space": (reporting(data_space=replace(FULL, free_bytes=5000 * 1024)), "disk-full", [5000]),
        "login error": (reporting(login_error="error 7"), "errors", [7]),
        "no session limit": (reporting(sessions=10), "responsive", []),
        "no sessions measured": (reporting(max_sessions=1), "responsive", []),
        "latency": (reporting(replace(ALIVE, latency_ms=5)), "responsive", [5]),
        "replication": (replace(reporting(), local_health=NodeHealth(last_receive_age_ms=9)), "responsive", [9]),
    },
)
def test_first_matching_rule_decides(evidence: HealthEvidence, rule: str, numbers: list[int]) -> None:
    status = assess_peer(N1, 1, evidence)
    assert (status.rule, list_numbers(status.reason)) == (f"health.{rule}", numbers)


def test_own_measurements_have_no_age() -> None:
    status = assess_own(ServerStatus.PRIMARY, health=replace(HEALTHY, local_heartbeat=HeartbeatStats(100, 2, 499)))
    assert (status.rule, list_numbers(status.reason)) == ("health.running", [2])
    assert [(item.age_ms, list_numbers(item.message)) for item in status.evidence_items] == [(0, [499]), (100, [3])]
    assert assess_own(ServerStatus.PRIMARY, health=NodeHealth(HeartbeatStats(pending_ms=500))).rule == "health.slow"
