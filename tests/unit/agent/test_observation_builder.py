"""State that the observer keeps between polls."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.agent.observation_builder import Observer, PollResult
from holdfast.agent.persistent_state import PersistentState
from holdfast.core.model.cluster_state import EpochPhase, NodeRecord, NodeState
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.repair import Symptom
from holdfast.core.model.server_view import ABSENT_SERVER, ServerStatus, ServerView
from holdfast.ha.health_evidence import SqlProbeState
from holdfast.ha.observation import ClusterStateProblem, PeerState
from holdfast.ha.repair_ladder import RepairEvidence
from holdfast.ha.rules import NODE_RULES
from tests.support.ha.builders import (
    BOTH,
    FRESH_MS,
    N1,
    N2,
    N3,
    N4,
    NOW_MS,
    PAUSED,
    STOPPED,
    TIMEOUTS,
    at,
    make_state,
    participant,
    peer,
    primary,
    standby,
    streaming,
)
from tests.unit.ha.test_region import DR, HOME, view, with_region

PERSISTED = PersistentState("main", "id", 1, N1.incarnation)
LEADER = NodeRecord(N1, NodeState.PRIMARY, 1, "n1", 1, "http://n1")


def poll(server: ServerView, now_ms: int = NOW_MS, peers: dict[str, PeerState] | None = None) -> PollResult:
    return PollResult(
        now_ms=now_ms,
        server=server,
        system_identifier="sys",
        persistent_state=PERSISTED,
        bootstrapping=False,
        rebuilding=False,
        cluster_state=make_state(),
        cluster_state_revision=7,
        unreadable=False,
        participants=(),
        nodes={"n1": LEADER},
        peers=peers or {},
        probe=SqlProbeState(),
        repair_evidence=RepairEvidence(is_replay_idle=True),
    )


def leading(names: str, lsn: int) -> ServerView:
    return primary(1, lsn, names, (streaming(N2, lsn), streaming(N3, lsn)))


@pytest.mark.parametrize(("expiry_ms", "progress_ms"), [(2000, 0), (7000, 6500), (60_000, 8000)])
def test_wait_for_a_long_read_lease_is_progress_of_a_promotion(expiry_ms: int, progress_ms: int) -> None:
    observer = Observer("n3", TIMEOUTS)
    state = make_state(2, EpochPhase.PROMOTING, N2)
    for elapsed_ms in range(0, 15_000, 500):
        result = replace(poll(standby(1, 100), NOW_MS + elapsed_ms), cluster_state=state)
        o = observer.observe(replace(result, proxy_epochs={"lost": 1} if elapsed_ms < expiry_ms else {}))
    assert o.progress_ms == NOW_MS + progress_ms


def test_quorum_applied_lsn_resets_when_standby_names_change() -> None:
    """A failure after PostgreSQL applied the new names must not leave an LSN from before the change."""
    observer = Observer("n1", TIMEOUTS)

    def applied_lsn(names: str, lsn: int, *, applied: bool) -> Lsn | None:
        return observer.observe(poll(replace(leading(names, lsn), standby_names_applied=applied))).quorum_applied_lsn

    assert applied_lsn(str(BOTH), 100, applied=False) is None
    assert applied_lsn(str(BOTH), 110, applied=True) == Lsn(110)
    assert applied_lsn(str(BOTH), 120, applied=True) == Lsn(110)
    narrower = "ANY 1 (n2_00000002)"
    assert applied_lsn(narrower, 500, applied=False) is None
    assert applied_lsn(narrower, 600, applied=False) is None
    assert applied_lsn(narrower, 700, applied=True) == Lsn(700)


def test_frozen_observer_does_not_blame_leader_for_gap() -> None:
    observer = Observer("n2", TIMEOUTS)

    def seen(now_ms: int, heard_ms: int) -> HealthState:
        heard = peer(N1, heard_ms, status=ServerStatus.PRIMARY, position=at(1, 200))
        following = replace(
            poll(standby(1, 100, "n1:1"), now_ms, {"n1": heard}), probe=SqlProbeState(responded_ms=heard_ms)
        )
        status = observer.observe(
            replace(following, persistent_state=replace(PERSISTED, incarnation=N2.incarnation))
        ).health_status
        assert status is not None
        return status.state

    assert seen(NOW_MS, NOW_MS) is HealthState.HEALTHY
    woken_ms = NOW_MS + 60_000
    assert seen(woken_ms, NOW_MS) is HealthState.HEALTHY
    last_ms = woken_ms + TIMEOUTS.unreachable_timeout_ms
    for now_ms in range(woken_ms, last_ms, TIMEOUTS.loop_interval_ms):
        assert seen(now_ms, NOW_MS) is HealthState.HEALTHY
    assert seen(last_ms, NOW_MS) is HealthState.UNREACHABLE


@pytest.mark.parametrize("leader_answers", [True, False])
def test_standby_is_expected_to_stream_only_from_a_running_primary(leader_answers: bool) -> None:
    observer = Observer("n2", TIMEOUTS)
    server = replace(standby(1, 100, "n1:1"), streaming=False)
    for now_ms in (NOW_MS - 1, NOW_MS, NOW_MS + TIMEOUTS.rejoin_timeout_ms):
        answered = peer(N1, now_ms, status=ServerStatus.PRIMARY, position=at(1, 200))
        seen = replace(answered, seen_primary_ms=now_ms if leader_answers else None)
        observer.observe(poll(server, now_ms, {"n1": seen}))
    assert (observer.ladder.symptom is Symptom.STREAM) is leader_answers


@pytest.mark.parametrize(
    ("duration_ms", "lsn", "is_stuck"),
    [(100, 100, True), (100, 101, False), (TIMEOUTS.stable_streaming_ms, 100, False)],
)
def test_only_lasting_or_advancing_stream_counts_as_rejoined(duration_ms: int, lsn: int, is_stuck: bool) -> None:
    observer = Observer("n2", TIMEOUTS)

    def observe(now_ms: int, lsn: int, *, streaming: bool) -> bool:
        server = replace(standby(1, lsn, "n1:1"), streaming=streaming)
        seen = replace(peer(N1, now_ms, status=ServerStatus.PRIMARY, position=at(1, 200)), seen_primary_ms=now_ms)
        saved = replace(PERSISTED, incarnation=N2.incarnation)
        observer.observe(replace(poll(server, now_ms, {"n1": seen}), persistent_state=saved))
        return observer.ladder.symptom is Symptom.STREAM

    late_ms = NOW_MS + TIMEOUTS.rejoin_timeout_ms
    assert not observe(NOW_MS - 1, 100, streaming=False)
    assert not observe(NOW_MS, 100, streaming=False)
    assert not observe(late_ms - 1, 100, streaming=True)
    assert observe(late_ms + duration_ms, lsn, streaming=True) is is_stuck
    assert observer.has_resumed_streaming is not is_stuck
    assert observe(late_ms + duration_ms + 1, lsn, streaming=False) is is_stuck


def test_older_cluster_state_is_rejected_within_same_epoch() -> None:
    """A DCS restored from a backup has an outdated quorum. A restarted agent must detect this too."""
    older = make_state()
    newer = older.with_quorum(BOTH)
    before, now = poll(standby(1, 100, "n1:1")), replace(poll(standby(1, 100, "n1:1")), cluster_state=newer)
    observer = Observer("n2", TIMEOUTS)
    assert observer.observe(before).state_problem is None
    assert observer.observe(now).state_problem is None
    assert observer.observe(before).state_problem is ClusterStateProblem.OLDER_THAN_SEEN
    assert observer.observe(now).state_problem is None
    remembered = replace(PERSISTED, epoch=1, generation=newer.generation)
    assert (
        Observer("n2", TIMEOUTS).observe(replace(before, persistent_state=remembered)).state_problem
        is ClusterStateProblem.OLDER_THAN_SEEN
    )
    assert Observer("n2", TIMEOUTS).observe(replace(now, persistent_state=remembered)).state_problem is None


def test_kill_timeout_of_unresponsive_standby_backs_off() -> None:
    """Otherwise a standby on an overloaded host would be restarted forever and never catch up."""
    observer, now_ms = Observer("n2", TIMEOUTS), NOW_MS

    def killed_after(unresponsive: ServerView) -> int:
        nonlocal now_ms
        since_ms = now_ms
        while not NODE_RULES["follow.unresponsive"].build_actions(observer.observe(poll(unresponsive, now_ms))):
            now_ms += 100
        lasted_ms = now_ms - since_ms
        observer.observe(poll(ServerView(ServerStatus.STOPPED), now_ms))
        now_ms += 1000
        observer.observe(poll(ServerView(ServerStatus.STARTING), now_ms))
        return lasted_ms

    unresponsive, hang_timeout_ms = ServerView(ServerStatus.UNRESPONSIVE), TIMEOUTS.hang_timeout_ms
    assert [killed_after(unresponsive) for _ in range(7)] == [hang_timeout_ms * n for n in (1, 2, 4, 8, 16, 32, 32)]
    observer.observe(poll(standby(1, 100, "n1:1"), now_ms))
    assert killed_after(unresponsive) == 32 * hang_timeout_ms  # one response does not reset the back-off
    observer.observe(poll(standby(1, 100, "n1:1"), now_ms))
    now_ms += 32 * hang_timeout_ms
    observer.observe(poll(standby(1, 100, "n1:1"), now_ms))
    assert killed_after(unresponsive) == hang_timeout_ms


def test_progress_of_shutdown_checkpoint_restarts_timeout_of_switchover() -> None:
    own, other, state = Observer("n1", TIMEOUTS), Observer("n2", TIMEOUTS), make_state().with_switchover_target("n2")
    for now_ms, text, expected_ms in ((0, "1 s", 0), (1000, "2 s", 1000), (2000, "2 s", 1000)):
        result = replace(poll(ServerView(ServerStatus.UNRESPONSIVE), NOW_MS + now_ms), cluster_state=state)
        assert own.observe(replace(result, progress=text)).progress_ms == NOW_MS + expected_ms
        assert other.observe(replace(result, peers={"n1": peer(N1, progress=text)})).progress_ms == NOW_MS + expected_ms


def test_wait_for_switchover_target_begins_when_walsenders_have_exited() -> None:
    observer = Observer("n1", TIMEOUTS)
    for now_ms, is_exiting, expected_ms in ((0, True, 0), (1000, True, 1000), (2000, False, 1000)):
        view = ServerView(ServerStatus.STOPPED, is_exiting=is_exiting)
        assert observer.observe(poll(view, NOW_MS + now_ms)).stopped_ms == NOW_MS + expected_ms


def test_end_of_a_pause_is_recorded_once() -> None:
    observer, running = Observer("n1", TIMEOUTS), poll(leading(str(BOTH), 100))
    paused = replace(running, policy=running.policy.model_copy(update={"paused": True}))
    polls = [replace(each, now_ms=NOW_MS + i) for i, each in enumerate((running, paused, running, running))]
    assert [observer.observe(each).pause_ended_ms for each in polls] == [None, None, NOW_MS + 2, NOW_MS + 2]


def test_next_iteration_is_due_when_a_silent_primary_becomes_unreachable() -> None:
    observer = Observer("n2", TIMEOUTS)

    def assess(now_ms: int) -> HealthState:
        health_status = observer.observe(poll(standby(1, 100), now_ms, {"n1": peer(N1)})).health_status
        assert health_status is not None
        return health_status.state

    assess(NOW_MS)
    assert observer.limit_interval_ms(250, NOW_MS) == 250
    now_ms = NOW_MS + TIMEOUTS.unreachable_timeout_ms - 30
    assert assess(now_ms) is not HealthState.UNREACHABLE
    assert observer.limit_interval_ms(250, now_ms) == 31
    assert assess(now_ms + 31) is HealthState.UNREACHABLE
    assert observer.limit_interval_ms(250, now_ms + 31) == 250


def test_node_that_waits_to_be_added_does_not_suspect_the_primary() -> None:
    observer = Observer("n4", TIMEOUTS)
    for now_ms in range(NOW_MS, NOW_MS + 3 * TIMEOUTS.hang_timeout_ms, TIMEOUTS.loop_interval_ms):
        seen = replace(peer(N1, now_ms, status=ServerStatus.PRIMARY, position=at(1, 200)), seen_primary_ms=now_ms)
        status = observer.observe(poll(standby(1, 100, None), now_ms, {"n1": seen})).health_status
        assert status is not None
        assert not status.is_unhealthy


def following(now_ms: int = NOW_MS, **changes: object) -> PollResult:
    return replace(poll(standby(1, 100, "n1:1"), now_ms), **changes)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"unreadable": True}, "UNREADABLE"),
        ({"cluster_state": None}, "MISSING"),
        ({"cluster_state": None, "bootstrapping": True}, None),
        ({"cluster_state": None, "persistent_state": replace(PERSISTED, epoch=0)}, "UNKNOWN_DATA_DIRECTORY"),
        ({"cluster_state": None, "persistent_state": None}, "UNKNOWN_DATA_DIRECTORY"),
        ({"cluster_state": None, "persistent_state": None, "system_identifier": None}, None),
        *(({"persistent_state": replace(PERSISTED, cluster_id=name)}, "FOREIGN") for name in "az"),
        *(({"system_identifier": name}, "SYSTEM_ID_MISMATCH") for name in "az"),
        ({"system_identifier": None, "persistent_state": None}, None),
        ({"persistent_state": replace(PERSISTED, epoch=2)}, "OLDER_THAN_PROMISED_EPOCH"),
        ({"persistent_state": replace(PERSISTED, epoch=0)}, None),
        ({"policy_problem": ClusterStateProblem.POLICY_OUTDATED}, "POLICY_OUTDATED"),
    ],
)
def test_cluster_state_is_trusted_only_if_it_matches_the_node(changes: dict[str, Any], problem: str | None) -> None:
    o = Observer("n2", TIMEOUTS).observe(following(**changes))
    assert o.state_problem is (None if problem is None else ClusterStateProblem[problem])


def test_node_without_saved_state_has_promised_nothing() -> None:
    o = Observer("n2", TIMEOUTS).observe(following(persistent_state=None))
    assert (o.member, o.promised_epoch, o.persisted_version, o.cluster_id) == (None, 0, (0, 0), None)


@pytest.mark.parametrize(("gap_ms", "is_blamed"), [(-1, True), (0, False)])
def test_gap_of_the_unreachable_timeout_counts_as_a_suspension(gap_ms: int, is_blamed: bool) -> None:
    observer = Observer("n2", TIMEOUTS)
    resumed_ms = NOW_MS + TIMEOUTS.unreachable_timeout_ms + gap_ms
    for now_ms in (NOW_MS, resumed_ms, resumed_ms + 10):
        status = observer.observe(following(now_ms, peers={"n1": peer(N1)})).health_status
    assert status is not None
    assert (status.state is HealthState.UNREACHABLE) is is_blamed


def test_only_new_states_and_new_wal_of_the_candidate_are_progress() -> None:
    observer, state = Observer("n3", TIMEOUTS), make_state(2, EpochPhase.PROMOTING, N2)
    steps = [("a", None, 0), ("a", 1, 1), ("b", 1, 2), ("a", None, 2), ("b", 1, 2), ("b", 2, 5)]
    for elapsed_ms, (observed, lsn, progress_ms) in enumerate(steps):
        peers = {"n2": peer(N2, observed_state=observed, replay_lsn=lsn)}
        o = observer.observe(following(NOW_MS + elapsed_ms, cluster_state=state, peers=peers))
        assert (o.progress_ms, o.phase_since_ms) == (NOW_MS + progress_ms, NOW_MS)


def test_election_is_suspected_once_it_has_made_no_progress_and_its_end_is_a_failover() -> None:
    observer, electing = Observer("n3", TIMEOUTS), make_state().open_epoch()
    due_ms = NOW_MS + TIMEOUTS.election_timeout_ms
    assert observer.observe(following(NOW_MS - 1)).last_failover_ms is None
    observations = [
        observer.observe(following(t, cluster_state=electing)) for t in (NOW_MS, due_ms - 1, due_ms, due_ms + 1)
    ]
    assert [(o.suspected_since_ms, o.last_failover_ms) for o in observations] == [(None, None)] * 2 + [
        (due_ms, None)
    ] * 2
    joined = following(due_ms + 2, cluster_state=electing, participants=(participant(N3, 2, 1, 100),))
    o = observer.observe(joined)
    assert (o.progress_ms, o.suspected_since_ms, o.candidate_ready_since_ms) == (due_ms + 2, None, None)
    joined = replace(joined, participants=(*joined.participants, participant(N2, 2, 1, 100)))
    for now_ms in (due_ms + 3, due_ms + 4):
        assert observer.observe(replace(joined, now_ms=now_ms)).candidate_ready_since_ms == due_ms + 3
    serving = electing.with_candidate(N2).with_leader(N2, BOTH)
    assert observer.observe(following(due_ms + 5, cluster_state=serving)).last_failover_ms == due_ms + 5


def test_end_of_wal_is_forgotten_when_the_files_may_have_changed() -> None:
    stopped = poll(STOPPED)
    for before, after, is_kept in (
        (stopped, stopped, True),
        (stopped, replace(stopped, policy=PAUSED, is_upgrading=True), True),
        (replace(stopped, policy=PAUSED), stopped, False),
        (replace(stopped, is_upgrading=True), stopped, False),
        (stopped, poll(ServerView(ServerStatus.STARTING)), False),
    ):
        observer = Observer("n1", TIMEOUTS)
        observer.observe(before)
        observer.local_wal_end = at(1, 100)
        assert (observer.observe(after).stopped_end_of_wal is not None) is is_kept


def test_primary_remembers_when_each_standby_last_streamed() -> None:
    observer = Observer("n1", TIMEOUTS)
    replicas = streaming(N2, 100), replace(streaming(N3, 100), state="catchup"), replace(streaming(N4, 1), state="x")
    for now_ms in (NOW_MS, NOW_MS + 1):
        o = observer.observe(poll(primary(1, 100, replicas=replicas), now_ms))
    assert o.last_streamed_ms == {N2: NOW_MS + 1, N3: NOW_MS}
    observer.barrier_lsn = Lsn(100)
    o = observer.observe(poll(ServerView(ServerStatus.UNRESPONSIVE)))
    assert (o.last_streamed_ms, o.barrier_lsn) == ({}, 100)
    assert observer.observe(poll(STOPPED)).barrier_lsn is None


def test_failed_clone_is_remembered_only_while_the_node_retires_in_the_same_phase() -> None:
    outside, member = Observer("n4", TIMEOUTS), Observer("n2", TIMEOUTS)
    results = []
    for observer in (outside, member):
        observer.observe(following())
        observer.on_clone_failed(7)
        for result in (following(NOW_MS + 1), following(NOW_MS + 2, cluster_state=make_state().open_epoch())):
            o = observer.observe(result)
            results.append((o.retiring_since_ms, o.reinit_failed_ms))
    assert results == [(NOW_MS, 7), (NOW_MS, None), (None, None), (None, None)]


@pytest.mark.parametrize(
    ("relay", "upstream", "lsn", "is_stuck"),
    [
        (peer(N1), "n1:1", 100, True),
        (peer(N1, NOW_MS - FRESH_MS), "n1:1", 100, True),
        (peer(N1, NOW_MS - FRESH_MS - 1), "n1:1", 100, False),
        (peer(N1, position=at(1, 99)), "n1:1", 100, False),
        (peer(N1, position=at(1, 200)), "n1:1", 101, False),
        (peer(N1, position=None), "n1:1", 100, False),
        (peer(N1, streaming=False), "n1:1", 100, False),
        (PeerState(), "n1:1", 100, False),
        (peer(N1), None, 100, False),
    ],
)
def test_follower_lacks_its_stream_only_if_the_relay_has_wal_for_it_and_nothing_arrives(
    relay: PeerState, upstream: str | None, lsn: int, is_stuck: bool
) -> None:
    observer = Observer("n2", TIMEOUTS)
    for end in (100, lsn):
        server = replace(standby(1, end, upstream), streaming=False)
        o = observer.observe(replace(poll(server, peers={"n1": relay}), cluster_state=DR))
    assert (o.leader_address, observer._lacks_stream) == ("n1:1", is_stuck)
    observer.on_started()
    assert not observer._lacks_stream


@pytest.mark.parametrize("may_rewind", [False, True])
def test_relay_lacks_its_stream_only_after_a_request_to_rejoin(may_rewind: bool) -> None:
    observer = Observer("n1", TIMEOUTS)
    server = replace(standby(1, 100, "remote-n1:5432"), streaming=False)
    for _ in range(2):
        observer.observe(replace(poll(server), cluster_state=with_region(DR, may_rewind=may_rewind), remote=view(HOME)))
    assert observer._lacks_stream is may_rewind


@pytest.mark.parametrize(
    ("is_streaming", "peer_streams", "expected"), [(False, False, []), (True, False, ["n2"]), (False, True, ["n3"])]
)
def test_only_streaming_standbys_offer_free_space(
    monkeypatch: pytest.MonkeyPatch, is_streaming: bool, peer_streams: bool, expected: list[str]
) -> None:
    monkeypatch.setattr("holdfast.agent.observation_builder.any_standby_has_free_space", lambda *args: args[:2])
    peers = {"n1": peer(N1, health="n1"), "n3": peer(N3, health="n3", streaming=peer_streams), "n4": PeerState()}
    result = following(server=replace(standby(1, 100), streaming=is_streaming), peers=peers, health="n2")
    compared: object = Observer("n2", TIMEOUTS)._standby_has_free_space(result, N1)
    assert compared == ("n1", expected)


def test_member_needs_an_incarnation_and_a_data_directory() -> None:
    polls = (
        following(),
        following(server=ABSENT_SERVER),
        following(persistent_state=replace(PERSISTED, incarnation=None)),
    )
    assert [Observer("n1", TIMEOUTS).observe(result).member for result in polls] == [N1, None, None]


def test_membership_is_that_of_the_newest_trusted_state_or_else_the_stored_one() -> None:
    observer, first, second = Observer("n2", TIMEOUTS), make_state(), make_state().open_epoch()
    saved = replace(PERSISTED, membership=first.membership)
    polls = [following(cluster_state=state, persistent_state=saved) for state in (None, first, second, first, None)]
    assert [observer.observe(result).membership for result in polls] == [first.membership] * 2 + [second.membership] * 3
