"""From evidence to a verdict."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.config.thresholds import Thresholds
from holdfast.ha.failure_detection import (
    LOCAL_RULES,
    PEER_RULES,
    any_standby_has_free_space,
    assess_local,
    assess_peer,
    list_detection_rules,
)
from holdfast.ha.health_evidence import HealthEvidence, SqlProbeState
from holdfast.ha.observation import PeerState
from holdfast.ha.state_table import GoalState
from holdfast.model.node_health import DiskSpace, HeartbeatStats, NodeHealth
from holdfast.model.node_report import EvidenceSource, HealthState, HealthStatus, ProxyContactResult, ProxyHealthReport
from holdfast.model.server_view import ServerStatus
from tests.support.ha.builders import N1, NOW_MS, TIMEOUTS, peer

LONG_AGO_MS = NOW_MS - 60_000
ALIVE = SqlProbeState(responded_ms=NOW_MS)
WELL = NodeHealth(
    local_heartbeat=HeartbeatStats(age_ms=100, latency_ms=2),
    quorum_heartbeat=HeartbeatStats(age_ms=100, latency_ms=3),
    wal_advance_age_ms=100,
)
ROOMY = DiskSpace(10**12, 10**12, "n2's disk")
FULL = DiskSpace(1024, 10**12, "n1's disk")
STUCK_MS = 5000


def seen(agent: PeerState, sql: SqlProbeState = ALIVE, **changes: object) -> HealthEvidence:
    plain = HealthEvidence(now_ms=NOW_MS, since_ms=LONG_AGO_MS, timeouts=TIMEOUTS, agent=agent, sql=sql)
    return replace(plain, **changes)  # type: ignore[arg-type]


def verdict_on(agent: PeerState, sql: SqlProbeState = ALIVE, **changes: object) -> HealthStatus:
    return assess_peer(N1, 1, seen(agent, sql, **changes))


def kind(agent: PeerState, sql: SqlProbeState = ALIVE, **changes: object) -> HealthState:
    return verdict_on(agent, sql, **changes).state


def leading(vitals: NodeHealth | None = WELL, answered_ms: int = NOW_MS) -> PeerState:
    return peer(N1, answered_ms, status=ServerStatus.PRIMARY, health=vitals)


def own(status: ServerStatus, seen_alive: bool = True, vitals: NodeHealth | None = None) -> HealthStatus:
    return assess_local(N1, 1, status, seen_alive, seen(PeerState(), SqlProbeState(), local_health=vitals))


def test_answers_on_all_paths_are_healthy() -> None:
    assert kind(leading()) is HealthState.HEALTHY
    assert kind(leading(vitals=None)) is HealthState.HEALTHY


def test_the_agents_word_counts_at_once() -> None:
    gone = peer(N1, status=ServerStatus.STOPPED)
    assert kind(gone, SqlProbeState(responded_ms=NOW_MS - 500)) is HealthState.DEAD


def test_a_server_that_was_not_started_yet_is_not_dead_at_once() -> None:
    starting = peer(N1, status=ServerStatus.STOPPED)
    assert kind(starting, SqlProbeState(), since_ms=NOW_MS - 100) is HealthState.UNKNOWN
    assert kind(starting, SqlProbeState(), since_ms=LONG_AGO_MS) is HealthState.DEAD


def test_another_directory_under_the_leaders_name_is_not_the_leader() -> None:
    assert kind(peer(replace(N1, incarnation="ffffffff"))) is HealthState.DEAD


def test_refused_on_both_paths_means_that_the_host_is_there_and_the_processes_are_not() -> None:
    refused = PeerState(responded_ms=NOW_MS - 400, refused_ms=NOW_MS)
    assert kind(refused, SqlProbeState(responded_ms=NOW_MS - 400, refused_ms=NOW_MS)) is HealthState.DEAD


def test_an_agent_that_died_alone_is_no_reason() -> None:
    assert kind(PeerState(responded_ms=LONG_AGO_MS, refused_ms=NOW_MS)) is HealthState.HEALTHY


@pytest.mark.parametrize(("silent_ms", "expected"), [(1499, HealthState.HEALTHY), (1500, HealthState.UNREACHABLE)])
def test_silence_on_every_path(silent_ms: int, expected: HealthState) -> None:
    last_ms = NOW_MS - silent_ms
    assert kind(PeerState(responded_ms=last_ms), SqlProbeState(responded_ms=last_ms)) is expected


@pytest.mark.parametrize(
    "sign",
    [{"sql": SqlProbeState(persistent_responded_ms=NOW_MS)}, {"local_health": NodeHealth(last_receive_age_ms=0)}],
)
def test_one_sign_of_life_on_any_path_is_enough(sign: dict[str, object]) -> None:
    before = SqlProbeState(responded_ms=NOW_MS - 2000)
    assert kind(PeerState(), before) is HealthState.UNREACHABLE
    assert assess_peer(N1, 1, replace(seen(PeerState(), before), **sign)).state is not HealthState.UNREACHABLE  # type: ignore[arg-type]


def test_an_agent_that_answers_beside_a_server_that_lets_nobody_in() -> None:
    assert kind(leading(), SqlProbeState(responded_ms=NOW_MS - TIMEOUTS.hang_timeout_ms)) is HealthState.HUNG
    assert kind(leading(), SqlProbeState(responded_ms=NOW_MS - TIMEOUTS.hang_timeout_ms + 1)) is HealthState.HEALTHY


def test_a_frozen_postmaster_is_hung_although_held_sessions_are_quick() -> None:
    frozen = SqlProbeState(
        responded_ms=NOW_MS - STUCK_MS, latency_ms=3, persistent_responded_ms=NOW_MS, persistent_latency_ms=1
    )
    assert kind(leading(), frozen) is HealthState.HUNG


@pytest.mark.parametrize(
    "slow",
    [
        {"health": replace(WELL, local_heartbeat=HeartbeatStats(age_ms=100, latency_ms=900))},
        {"health": replace(WELL, sessions=300, max_sessions=300)},
        {"health": replace(WELL, postmaster_busy_age_ms=TIMEOUTS.hang_timeout_ms - 1)},
        {
            "sql": SqlProbeState(
                responded_ms=NOW_MS - STUCK_MS, persistent_responded_ms=NOW_MS, persistent_latency_ms=700
            )
        },
    ],
)
def test_slowness_that_makes_progress_is_an_overload_and_never_a_failover(slow: dict[str, object]) -> None:
    agent = leading(slow.get("health", WELL))  # type: ignore[arg-type]
    crowded = slow.get("sql", SqlProbeState(responded_ms=NOW_MS - STUCK_MS))
    verdict = verdict_on(agent, crowded)  # type: ignore[arg-type]
    assert (verdict.state, verdict.rule) == (HealthState.OVERLOADED, "health.connection-overload")
    assert not verdict.requires_failover


def test_a_postmaster_that_was_busy_long_ago_and_lets_nobody_in_is_hung() -> None:
    idle = leading(replace(WELL, postmaster_busy_age_ms=TIMEOUTS.hang_timeout_ms))
    assert kind(idle, SqlProbeState(responded_ms=NOW_MS - STUCK_MS)) is HealthState.HUNG


def test_slow_answers_are_an_overload() -> None:
    assert kind(leading(), SqlProbeState(responded_ms=NOW_MS, latency_ms=800)) is HealthState.OVERLOADED
    assert kind(leading(replace(WELL, local_heartbeat=HeartbeatStats(100, 600)))) is HealthState.OVERLOADED


def stuck(**changes: object) -> NodeHealth:
    plain = replace(
        WELL,
        local_heartbeat=HeartbeatStats(age_ms=STUCK_MS + 500, latency_ms=2, pending_ms=STUCK_MS),
        wal_advance_age_ms=STUCK_MS,
    )
    return replace(plain, **changes)  # type: ignore[arg-type]


def test_sessions_that_are_accepted_and_commits_that_are_not() -> None:
    assert kind(leading(stuck())) is HealthState.HUNG
    assert kind(leading(stuck(wal_waiters=3))) is HealthState.STORAGE_STALLED
    assert kind(leading(stuck(storage_probe_ms=4000))) is HealthState.STORAGE_STALLED
    assert own(ServerStatus.PRIMARY, vitals=stuck(wal_waiters=3)).state is HealthState.STORAGE_STALLED


FROZEN_MS = TIMEOUTS.confirmed_hang_timeout_ms
FROZEN = replace(
    WELL,
    local_heartbeat=HeartbeatStats(age_ms=FROZEN_MS + 500, latency_ms=2, pending_ms=FROZEN_MS),
    wal_advance_age_ms=FROZEN_MS,
    processes_stalled_ms=FROZEN_MS,
)


def test_a_server_none_of_whose_processes_runs_is_certain_earlier() -> None:
    assert kind(leading(FROZEN)) is HealthState.HUNG
    assert own(ServerStatus.PRIMARY, vitals=FROZEN).requires_failover


@pytest.mark.parametrize(
    "runs",
    [
        {"processes_stalled_ms": 250},
        {"processes_stalled_ms": None},
        {"wal_advance_age_ms": 100},
        {"local_heartbeat": HeartbeatStats(age_ms=700, latency_ms=600)},
    ],
)
def test_a_server_of_which_something_runs_is_an_overloaded_one(runs: dict[str, object]) -> None:
    slow = replace(FROZEN, **runs)  # type: ignore[arg-type]
    assert not verdict_on(leading(slow)).requires_failover
    assert not own(ServerStatus.PRIMARY, vitals=slow).requires_failover


CERTAIN_MS = TIMEOUTS.confirmed_storage_stall_timeout_ms
STILL = replace(
    WELL,
    local_heartbeat=HeartbeatStats(age_ms=CERTAIN_MS + 500, latency_ms=2, pending_ms=CERTAIN_MS),
    wal_advance_age_ms=CERTAIN_MS,
    storage_probe_pending_ms=CERTAIN_MS,
    disk_stalled_ms=CERTAIN_MS,
)


def test_a_disk_on_which_nothing_moves_is_certain_earlier() -> None:
    assert kind(leading(STILL)) is HealthState.STORAGE_STALLED
    assert own(ServerStatus.PRIMARY, vitals=STILL).requires_failover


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
def test_a_disk_on_which_something_moves_is_a_slow_one(moves: dict[str, object]) -> None:
    slow = replace(STILL, **moves)  # type: ignore[arg-type]
    assert not verdict_on(leading(slow)).requires_failover
    assert not own(ServerStatus.PRIMARY, vitals=slow).requires_failover


def test_a_disk_that_holds_up_the_agents_write_alone_is_no_reason() -> None:
    assert kind(leading(replace(WELL, storage_probe_ms=60_000))) is HealthState.HEALTHY


def test_a_heartbeat_that_hangs_while_the_log_moves_is_an_overload() -> None:
    assert kind(leading(stuck(wal_advance_age_ms=50, wal_waiters=3))) is HealthState.OVERLOADED


def test_only_the_quorum_row_hangs() -> None:
    waiting = replace(WELL, quorum_heartbeat=HeartbeatStats(age_ms=STUCK_MS, pending_ms=STUCK_MS))
    verdict = verdict_on(leading(waiting))
    assert (verdict.state, verdict.requires_failover) == (HealthState.REPLICATION_STALLED, False)
    assert own(ServerStatus.PRIMARY, vitals=waiting).state is HealthState.REPLICATION_STALLED


@pytest.mark.parametrize(
    "full",
    [
        replace(WELL, data_space=FULL, wal_space=ROOMY),
        replace(WELL, data_space=ROOMY, wal_space=FULL),
        replace(
            WELL,
            data_space=FULL,
            local_heartbeat=HeartbeatStats(error="could not extend file: No space left on device"),
        ),
    ],
)
def test_a_full_disk_calls_for_a_failover_only_if_a_standby_has_room_of_its_own(full: NodeHealth) -> None:
    assert verdict_on(leading(full)).state is HealthState.DISK_FULL
    assert not verdict_on(leading(full)).requires_failover
    assert verdict_on(leading(full), standby_has_free_space=True).requires_failover


def test_whose_room_is_whose() -> None:
    here = NodeHealth(data_space=FULL, wal_space=FULL)
    there = NodeHealth(data_space=ROOMY, wal_space=ROOMY)
    limits = Thresholds()
    assert any_standby_has_free_space(here, [there], limits)
    assert not any_standby_has_free_space(here, [], limits)
    assert not any_standby_has_free_space(here, [None, NodeHealth()], limits), "what is not known does not count"
    assert not any_standby_has_free_space(
        here, [replace(there, wal_space=replace(ROOMY, file_system="n1's disk"))], limits
    )
    assert not any_standby_has_free_space(here, [replace(there, data_space=replace(ROOMY, free_bytes=1))], limits)


def test_a_leadership_that_has_just_begun_is_given_its_time() -> None:
    assert kind(PeerState(), SqlProbeState(), since_ms=NOW_MS - 100) is HealthState.UNKNOWN


def test_the_own_agent_knows() -> None:
    assert own(ServerStatus.STOPPED).state is HealthState.DEAD
    assert own(ServerStatus.STOPPED, seen_alive=False).state is HealthState.UNKNOWN
    assert own(ServerStatus.PRIMARY).state is HealthState.HEALTHY
    assert own(ServerStatus.ABSENT, seen_alive=False).state is HealthState.DEAD


def test_a_leader_that_was_stopped_to_hand_over_is_not_dead() -> None:
    stopped = peer(N1, status=ServerStatus.STOPPED, goal_state=GoalState.SWITCHOVER.value)
    assert kind(stopped, SqlProbeState(refused_ms=NOW_MS)) is HealthState.UNKNOWN
    silent = replace(stopped, responded_ms=NOW_MS - 5000)
    assert kind(silent, SqlProbeState(refused_ms=NOW_MS)) is HealthState.UNREACHABLE
    yielding = assess_local(N1, 1, ServerStatus.STOPPED, True, seen(PeerState(), SqlProbeState()), in_switchover=True)
    assert yielding.state is HealthState.UNKNOWN
    assert (
        assess_local(N1, 1, ServerStatus.ABSENT, True, seen(PeerState()), in_switchover=True).state is HealthState.DEAD
    )


def test_a_candidate_that_recovers_is_not_hung() -> None:
    starting = peer(N1, status=ServerStatus.STARTING)
    late = SqlProbeState(responded_ms=LONG_AGO_MS)
    assert kind(starting, late, is_candidate=True) is HealthState.HEALTHY
    assert kind(starting, late) is HealthState.HUNG


def test_a_verdict_carries_every_piece_of_evidence_with_its_age() -> None:
    vitals = replace(WELL, data_space=ROOMY, wal_space=FULL, sessions=7, active_sessions=2, max_sessions=300)
    sight = seen(
        leading(vitals, answered_ms=NOW_MS - 40),
        SqlProbeState(NOW_MS - 30, latency_ms=5, persistent_responded_ms=NOW_MS - 20, persistent_latency_ms=1),
        local_health=NodeHealth(last_receive_age_ms=10, local_heartbeat_age_ms=300, quorum_heartbeat_age_ms=310),
        proxies=(ProxyHealthReport("p1", "n1", 1, ProxyContactResult.REFUSED, 4, NOW_MS - 60),),
    )
    readings = {r.source: (r.age_ms, r.message) for r in assess_peer(N1, 1, sight).evidence_items}
    assert readings[EvidenceSource.AGENT] == (40, "reports that PostgreSQL is primary")
    assert readings[EvidenceSource.NEW_CONNECTION] == (30, "answered in 5 ms")
    assert readings[EvidenceSource.PERSISTENT_CONNECTION] == (20, "answered in 1 ms")
    assert readings[EvidenceSource.LOCAL_COMMIT] == (140, "took 2 ms")
    assert readings[EvidenceSource.REPLICATION] == (
        10,
        "message received from the primary; local heartbeat 300 ms old; quorum heartbeat 310 ms old",
    )
    assert readings[EvidenceSource.PROXY] == (60, "refused a connection, 4 clients waiting")
    assert "7 of 300 sessions, 2 active" in readings[EvidenceSource.LOAD][1]
    assert "WAL 0 MB free, low" in readings[EvidenceSource.DISK][1]


def test_a_commit_that_is_under_way_for_long_is_read_as_waiting() -> None:
    readings = {r.source: r.message for r in verdict_on(leading(stuck())).evidence_items}
    assert readings[EvidenceSource.LOCAL_COMMIT] == f"waiting for {STUCK_MS} ms"
    just_begun = replace(WELL, local_heartbeat=HeartbeatStats(age_ms=500, latency_ms=2, pending_ms=3))
    readings = {r.source: r.message for r in verdict_on(leading(just_begun)).evidence_items}
    assert readings[EvidenceSource.LOCAL_COMMIT] == "took 2 ms"


def test_every_rule_has_an_id_of_its_own_and_the_last_of_each_table_always_applies() -> None:
    rules = list_detection_rules()
    assert len({rule.id for rule in rules}) == len(rules) == len({*PEER_RULES, *LOCAL_RULES})
    assert (PEER_RULES[-1].state, LOCAL_RULES[-1].state) == (HealthState.HEALTHY, HealthState.HEALTHY)
