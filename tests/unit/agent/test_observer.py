"""What an agent remembers from look to look."""

from __future__ import annotations

from dataclasses import replace

from holdfast.agent.observer import Observer, PollResult
from holdfast.agent.persistent_state import PersistentState
from holdfast.ha.health_evidence import SqlProbeState
from holdfast.ha.observation import ClusterStateProblem, PeerState
from holdfast.ha.rules import NODE_RULES
from holdfast.model.cluster_state import NodeRecord, NodeState
from holdfast.model.lsn import Lsn
from holdfast.model.node_report import HealthState
from holdfast.model.server_view import ServerStatus, ServerView
from tests.support.ha.builders import (
    BOTH,
    N1,
    N2,
    N3,
    NOW_MS,
    TIMEOUTS,
    at,
    peer,
    primary,
    register,
    standby,
    streaming,
)

PROMISE = PersistentState("main", "id", 1, N1.incarnation)
LEADER = NodeRecord(N1, NodeState.PRIMARY, 1, "n1", 1, "http://n1")


def look(server: ServerView, now_ms: int = NOW_MS, peers: dict[str, PeerState] | None = None) -> PollResult:
    return PollResult(
        now_ms=now_ms, server=server, system_identifier="sys", persistent_state=PROMISE, bootstrapping=False, rebuilding=False,
        cluster_state=register(), cluster_state_revision=7, unreadable=False, participants=(), nodes={"n1": LEADER},
        peers=peers or {}, probe=SqlProbeState(),
    )  # fmt: skip


def leading(names: str, lsn: int) -> ServerView:
    return primary(1, lsn, names, (streaming(N2, lsn), streaming(N3, lsn)))


def test_what_was_settled_is_not_once_the_names_change_by_whomever() -> None:
    """A failure after PostgreSQL took the new names must not leave a position from before them."""
    observer = Observer("n1", TIMEOUTS)

    def settled(names: str, lsn: int, *, taken: bool) -> Lsn | None:
        return observer.observe(look(replace(leading(names, lsn), standby_names_applied=taken))).quorum_applied_lsn

    assert settled(str(BOTH), 100, taken=False) is None
    assert settled(str(BOTH), 110, taken=True) == Lsn(110)
    assert settled(str(BOTH), 120, taken=True) == Lsn(110)
    narrower = "ANY 1 (n2_00000002)"
    assert settled(narrower, 500, taken=False) is None
    assert settled(narrower, 600, taken=False) is None
    assert settled(narrower, 700, taken=True) == Lsn(700)


def test_who_was_frozen_does_not_take_its_own_silence_for_the_leaders() -> None:
    observer = Observer("n2", TIMEOUTS)

    def seen(now_ms: int, heard_ms: int) -> HealthState:
        heard = peer(N1, heard_ms, status=ServerStatus.PRIMARY, position=at(1, 200))
        following = replace(
            look(standby(1, 100, "n1:1"), now_ms, {"n1": heard}), probe=SqlProbeState(responded_ms=heard_ms)
        )
        verdict = observer.observe(
            replace(following, persistent_state=replace(PROMISE, incarnation=N2.incarnation))
        ).health_status
        assert verdict is not None
        return verdict.state

    assert seen(NOW_MS, NOW_MS) is HealthState.HEALTHY
    woken_ms = NOW_MS + 60_000
    assert seen(woken_ms, NOW_MS) is HealthState.HEALTHY
    last_ms = woken_ms + TIMEOUTS.unreachable_timeout_ms
    for now_ms in range(woken_ms, last_ms, TIMEOUTS.loop_interval_ms):
        assert seen(now_ms, NOW_MS) is HealthState.HEALTHY
    assert seen(last_ms, NOW_MS) is HealthState.UNREACHABLE


def test_who_follows_and_does_not_stream_is_started_again_then_cloned() -> None:
    observer = Observer("n2", TIMEOUTS)
    late_ms = TIMEOUTS.rejoin_timeout_ms

    def deaf(now_ms: int, *, leader_answers: bool = True) -> PollResult:
        server = replace(standby(1, 100, "n1:1"), streaming=False)
        answered = peer(N1, now_ms, status=ServerStatus.PRIMARY, position=at(1, 200))
        seen = replace(answered, seen_primary_ms=now_ms if leader_answers else None)
        return replace(
            look(server, now_ms, {"n1": seen}), persistent_state=replace(PROMISE, incarnation=N2.incarnation)
        )

    assert not observer.observe(deaf(NOW_MS)).is_streaming_stuck
    o = observer.observe(deaf(NOW_MS + late_ms))
    assert (o.is_streaming_stuck, o.needs_reinit) == (True, False)
    observer.on_started()
    assert not observer.observe(deaf(NOW_MS + late_ms + 1)).is_streaming_stuck
    o = observer.observe(deaf(NOW_MS + 2 * late_ms + 1))
    assert (o.is_streaming_stuck, o.needs_reinit) == (False, True)
    observer.on_cloned()
    assert not observer.observe(deaf(NOW_MS + 2 * late_ms + 2)).needs_reinit
    patient = Observer("n2", TIMEOUTS)
    patient.observe(deaf(NOW_MS, leader_answers=False))
    assert not patient.observe(deaf(NOW_MS + late_ms, leader_answers=False)).is_streaming_stuck


def test_a_register_from_before_is_not_obeyed_within_its_epoch_either() -> None:
    """A store put back to a backup names a quorum that has changed since; an agent started anew knows it, too."""
    older = register()
    newer = older.with_quorum(BOTH)
    before, now = look(standby(1, 100, "n1:1")), replace(look(standby(1, 100, "n1:1")), cluster_state=newer)
    observer = Observer("n2", TIMEOUTS)
    assert observer.observe(before).state_problem is None
    assert observer.observe(now).state_problem is None
    assert observer.observe(before).state_problem is ClusterStateProblem.OLDER_THAN_SEEN
    assert observer.observe(now).state_problem is None
    remembered = replace(PROMISE, epoch=1, generation=newer.generation)
    assert (
        Observer("n2", TIMEOUTS).observe(replace(before, persistent_state=remembered)).state_problem
        is ClusterStateProblem.OLDER_THAN_SEEN
    )
    assert Observer("n2", TIMEOUTS).observe(replace(now, persistent_state=remembered)).state_problem is None


def test_a_rewound_node_is_given_its_time_from_when_it_is_up() -> None:
    """What the rewind made it replay may take longer than that; a copy of everything takes longer still."""
    late_ms = TIMEOUTS.rejoin_timeout_ms
    up_ms = NOW_MS + 3 * late_ms

    def seen(server: ServerView, now_ms: int) -> PollResult:
        answers = replace(peer(N1, now_ms, status=ServerStatus.PRIMARY, position=at(1, 200)), seen_primary_ms=now_ms)
        return replace(
            look(server, now_ms, {"n1": answers}), persistent_state=replace(PROMISE, incarnation=N2.incarnation)
        )

    rewound = Observer("n2", TIMEOUTS)
    rewound.on_rewound()
    rewound.on_starting(NOW_MS)
    rewound.on_started()
    up = replace(standby(1, 100, "n1:1"), streaming=False)
    for now_ms in range(NOW_MS, up_ms, late_ms // 4):
        rewound.observe(seen(ServerView(ServerStatus.STARTING), now_ms))
    assert not rewound.observe(seen(up, up_ms)).needs_reinit
    assert not rewound.observe(seen(up, up_ms + late_ms - 1)).needs_reinit
    assert rewound.observe(seen(up, up_ms + late_ms)).needs_reinit
    assert rewound.observe(seen(ServerView(ServerStatus.STOPPED), up_ms + late_ms + 1)).needs_reinit

    broken = Observer("n2", TIMEOUTS)
    broken.on_rewound()
    broken.on_starting(NOW_MS)  # and comes to nothing, again and again
    broken.on_starting(NOW_MS + late_ms // 2)
    assert not broken.observe(seen(ServerView(ServerStatus.STOPPED), NOW_MS + late_ms - 1)).needs_reinit
    assert broken.observe(seen(ServerView(ServerStatus.STOPPED), NOW_MS + late_ms)).needs_reinit

    untried = Observer("n2", TIMEOUTS)
    untried.on_rewound()
    assert not untried.observe(seen(ServerView(ServerStatus.STOPPED), NOW_MS + 10 * late_ms)).needs_reinit
    untried.on_starting(NOW_MS + 10 * late_ms)
    untried.on_rewound()  # once more: it is another log now
    assert not untried.observe(seen(ServerView(ServerStatus.STOPPED), NOW_MS + 20 * late_ms)).needs_reinit


def test_who_is_killed_for_its_silence_in_vain_is_given_longer_each_time() -> None:
    """On a machine that is too busy to answer, a standby would be started for ever and never catch up."""
    observer, now_ms = Observer("n2", TIMEOUTS), NOW_MS

    def killed_after(silent: ServerView) -> int:
        nonlocal now_ms
        since_ms = now_ms
        while not NODE_RULES["follow.unresponsive"].build_actions(observer.observe(look(silent, now_ms))):
            now_ms += 100
        lasted_ms = now_ms - since_ms
        observer.observe(look(ServerView(ServerStatus.STOPPED), now_ms))
        now_ms += 1000
        observer.observe(look(ServerView(ServerStatus.STARTING), now_ms))
        return lasted_ms

    silent, hang_timeout_ms = ServerView(ServerStatus.UNRESPONSIVE), TIMEOUTS.hang_timeout_ms
    assert [killed_after(silent) for _ in range(7)] == [hang_timeout_ms * n for n in (1, 2, 4, 8, 16, 32, 32)]
    observer.observe(look(standby(1, 100, "n1:1"), now_ms))
    assert killed_after(silent) == 32 * hang_timeout_ms  # one answer is no recovery
    observer.observe(look(standby(1, 100, "n1:1"), now_ms))
    now_ms += 32 * hang_timeout_ms
    observer.observe(look(standby(1, 100, "n1:1"), now_ms))
    assert killed_after(silent) == hang_timeout_ms
