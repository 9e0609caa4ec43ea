"""Back-off of ineffective repairs, and the rules for servers that were changed outside Holdfast."""

from dataclasses import replace

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.cluster_state import EpochPhase, Quorum
from holdfast.core.model.server_view import RESTART_REQUESTED, ServerStatus, ServerView
from holdfast.ha import actions as a
from holdfast.ha.election import find_available_members
from holdfast.ha.observation import Observation
from holdfast.ha.repair_backoff import (
    ATTEMPTS_BEFORE_ALARM,
    ActionBackoff,
    ActionType,
    find_blocked_rebuild,
    find_external_changes,
)
from holdfast.ha.state_table import GoalState, decide
from tests.support.ha.builders import N1, N2, NOW_MS, PAUSED, TIMEOUTS, at, make_state, observation, peer, standby
from tests.support.ha.tables import cases

STOPPED = observation(server=ServerView(ServerStatus.STOPPED))
PROMOTED = observation(server=ServerView(ServerStatus.STOPPED, promoted_externally=True), stopped_end_of_wal=at(2, 100))


def observe(backoff: ActionBackoff, o: Observation, now_ms: int = NOW_MS) -> None:
    backoff.observe(replace(o, now_ms=now_ms), decide(o))


def repeat(backoff: ActionBackoff, kind: ActionType, times: int) -> list[int]:
    """Complete an action as often as allowed, and return the pause before each attempt in milliseconds."""
    now_ms, pauses_ms = NOW_MS, []
    for _ in range(times):
        began_ms = now_ms
        while not backoff.admit(kind, now_ms):
            now_ms += 50
        backoff.record_success(kind)
        pauses_ms.append(now_ms - began_ms)
    return pauses_ms


def test_first_copy_ends_the_alarm_about_earlier_errors() -> None:
    backoff = ActionBackoff(TIMEOUTS)
    for _ in range(ATTEMPTS_BEFORE_ALARM + 1):
        backoff.record_failure(a.Clone, NOW_MS, "no such directory")
    alarm = backoff.alarm
    backoff.record_success(a.Clone)
    assert (alarm, backoff.alarm) == ((a.Clone, ATTEMPTS_BEFORE_ALARM + 1), None)


def test_repair_without_effect_backs_off_to_the_limit_and_names_the_server_error() -> None:
    backoff = ActionBackoff(TIMEOUTS)
    assert repeat(backoff, a.StartPostgres, 13) == [0, 0, 0, 0, 0, 250, 500, 1000, 2000, 4000, 8000, 10_000, 10_000]
    assert "start PostgreSQL without effect: 12. Cause: bad record." in backoff.describe("bad record").detail


def test_second_clone_waits_and_raises_the_alarm() -> None:
    backoff = ActionBackoff(TIMEOUTS)
    assert repeat(backoff, a.Clone, 3) == [0, TIMEOUTS.rejoin_timeout_ms, 2 * TIMEOUTS.rejoin_timeout_ms]
    assert backoff.alarm == (a.Clone, 2)


def test_node_without_files_repeats_a_failed_copy_rarely_unless_the_operator_asks() -> None:
    backoff = ActionBackoff(TIMEOUTS)
    observe(backoff, STOPPED)
    pauses_ms = [backoff.record_failure(a.Clone, NOW_MS, "disk full", has_copied=True) for _ in range(3)]
    assert pauses_ms == [250, 2 * TIMEOUTS.rejoin_timeout_ms, 4 * TIMEOUTS.rejoin_timeout_ms]
    assert "reinit" not in backoff.describe(None).hint
    backoff.observe(STOPPED, replace(decide(STOPPED), goal_state=GoalState.REINIT))
    assert (backoff.admit(a.Clone, NOW_MS), backoff.alarm) == (True, None)


def test_requested_clone_ends_the_alarm_about_the_old_data() -> None:
    backoff = ActionBackoff(TIMEOUTS)
    observe(backoff, STOPPED)
    for _ in range(ATTEMPTS_BEFORE_ALARM + 1):
        backoff.record_failure(a.StartPostgres, NOW_MS, "missing tablespace")
    assert backoff.is_reported(a.StartPostgres, "missing tablespace")
    backoff.observe(STOPPED, replace(decide(STOPPED), goal_state=GoalState.REINIT))
    assert backoff.alarm is None
    assert backoff.admit(a.StartPostgres, NOW_MS)


def test_other_actions_are_never_delayed_by_their_success() -> None:
    backoff = ActionBackoff(TIMEOUTS)
    assert (set(repeat(backoff, a.Promote, 20)), backoff.alarm) == ({0}, None)


def test_repeated_failure_raises_an_alarm_until_the_action_succeeds() -> None:
    backoff = ActionBackoff(TIMEOUTS)
    for _ in range(ATTEMPTS_BEFORE_ALARM):
        backoff.record_failure(a.Detach, NOW_MS, "disk full")
    assert not backoff.is_reported(a.Detach, "disk full")
    assert backoff.record_failure(a.Detach, NOW_MS, "disk full") == 4000
    assert backoff.is_reported(a.Detach, "disk full")
    assert not backoff.is_reported(a.Detach, "another error")
    assert "Cause: disk full." in backoff.describe("an older error").detail
    backoff.record_success(a.Detach)
    assert backoff.alarm is None


def test_new_phase_lifts_the_pause_and_only_a_steady_node_clears_the_alarm() -> None:
    backoff = ActionBackoff(TIMEOUTS)
    observe(backoff, STOPPED)
    repeat(backoff, a.StartPostgres, 8)
    assert not backoff.admit(a.StartPostgres, NOW_MS)
    observe(backoff, replace(STOPPED, cluster_state=make_state(2, EpochPhase.PROMOTING, N2)))
    assert backoff.admit(a.StartPostgres, NOW_MS)
    streaming = observation(server=replace(observation().server, streaming=True))
    for o, after_ms in ((streaming, 0), (STOPPED, 1), (streaming, 2), (streaming, TIMEOUTS.hang_timeout_ms)):
        observe(backoff, o, NOW_MS + after_ms)
        assert backoff.alarm is not None
    observe(backoff, streaming, NOW_MS + TIMEOUTS.hang_timeout_ms + 2)
    assert backoff.alarm is None


def test_externally_promoted_standby_joins_no_election_unless_it_is_the_committed_leader() -> None:
    election = make_state(2, EpochPhase.ELECTING)
    o = replace(PROMOTED, cluster_state=election)
    assert decide(o).actions == ()
    assert find_available_members(replace(o, stopped_end_of_wal=at(1, 100)), election, NOW_MS) == frozenset()
    rebuilt = replace(election, committed=replace(election.committed, leader=N2))
    assert a.JoinElection(2) in decide(replace(o, cluster_state=rebuilt)).actions


def test_server_that_needs_a_restart_is_stopped_unless_the_cluster_is_paused() -> None:
    o = observation(server=replace(standby(1, 100), restart_reason="max_connections is too low"))
    assert decide(o).actions == (a.StopPostgres(immediate=False),)
    assert decide(replace(o, policy=o.policy.model_copy(update={"paused": True}))).actions == ()


def test_only_standby_is_rewound_only_beside_a_running_asynchronous_primary() -> None:
    def evaluate(durability: str, num_sync: int, status: ServerStatus) -> tuple[str, list[str]]:
        o = replace(
            PROMOTED,
            cluster_state=make_state().with_quorum(Quorum(frozenset({N2}), num_sync)),
            policy=DEFAULT_POLICY.with_changes({"durability": durability}),
            peers={"n1": peer(N1, status=status)},
        )
        return decide(o).rule.id, [finding.code for finding in find_blocked_rebuild(o)]

    assert evaluate("strict", 1, ServerStatus.PRIMARY) == ("rejoin.wait", ["rebuild_blocked"])
    assert evaluate("degrading", 1, ServerStatus.PRIMARY) == ("rejoin.wait", [])
    assert evaluate("degrading", 0, ServerStatus.PRIMARY) == ("rejoin.rewind", [])
    assert evaluate("degrading", 0, ServerStatus.STOPPED) == ("wait.evidence", [])


@pytest.mark.parametrize(
    ("steady_ms", "is_kept"), [(TIMEOUTS.hang_timeout_ms + 4000, True), (TIMEOUTS.hang_timeout_ms + 4001, False)]
)
def test_steady_node_keeps_the_alarm_of_an_action_that_is_still_retried(steady_ms: int, is_kept: bool) -> None:
    backoff = ActionBackoff(TIMEOUTS)
    for _ in range(ATTEMPTS_BEFORE_ALARM + 1):
        backoff.record_failure(a.PersistStateVersion, NOW_MS, "disk full")
    assert [backoff.admit(a.PersistStateVersion, NOW_MS + ms) for ms in (3999, 4000)] == [False, True]
    for after_ms in (0, steady_ms, steady_ms):
        observe(backoff, observation(), NOW_MS + after_ms)
    assert (backoff.alarm is not None) is is_kept


def test_few_repairs_raise_no_alarm_and_are_forgotten_by_a_steady_node() -> None:
    backoff = ActionBackoff(TIMEOUTS)
    observe(backoff, observation(), NOW_MS - TIMEOUTS.hang_timeout_ms)
    for _ in range(2):
        assert set(repeat(backoff, a.Follow, ATTEMPTS_BEFORE_ALARM)) == {0}
        assert (backoff.admit(a.Follow, NOW_MS), backoff.alarm) == (True, None)
        observe(backoff, observation())


@cases(
    "server, codes",
    {
        "unchanged": (standby(1, 100), []),
        "promoted": (replace(PROMOTED.server, restart_reason="it is a primary"), ["promoted_externally"]),
        "wrong parameter": (replace(standby(1, 100), restart_reason="it has no slot"), ["restart_required"]),
        "requested restart": (replace(standby(1, 100), restart_reason=RESTART_REQUESTED), []),
    },
)
@pytest.mark.parametrize("policy", [DEFAULT_POLICY, PAUSED], ids=["running", "paused"])
def test_external_change_raises_an_alarm_that_says_when_it_is_undone(
    server: ServerView, codes: list[str], policy: Policy
) -> None:
    findings = list(find_external_changes(observation(server=server, policy=policy)))
    assert [(f.code, "holdfast resume" in f.hint) for f in findings] == [(code, policy.paused) for code in codes]
    assert all(f.detail == "It has no slot." for f in findings if f.code == "restart_required")


def test_requested_clone_keeps_the_alarm_about_another_action() -> None:
    backoff = ActionBackoff(TIMEOUTS)
    for _ in range(ATTEMPTS_BEFORE_ALARM + 1):
        backoff.record_failure(a.Detach, NOW_MS, "disk full")
    backoff.observe(STOPPED, replace(decide(STOPPED), goal_state=GoalState.REINIT))
    assert backoff.is_reported(a.Detach, "disk full")


def test_no_rebuild_is_blocked_without_a_cluster_state() -> None:
    assert not list(find_blocked_rebuild(replace(PROMOTED, cluster_state=None)))
