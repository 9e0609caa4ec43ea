"""Discarding divergent WAL for a candidate, allowed only if enough other election participants remain."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.config.policy import Durability, Policy
from holdfast.core.model.cluster_state import ElectionParticipant, EpochPhase, LeaderConfiguration, Member, Quorum
from holdfast.core.model.lsn import Lsn, TimelineSwitch
from holdfast.core.model.node_report import ReplicaReport
from holdfast.core.model.server_view import Replica, ServerStatus, ServerView
from holdfast.ha import actions as a
from holdfast.ha.discard_wal import are_others_sufficient, is_removal_blocked, may_replace_data, should_discard_wal
from holdfast.ha.observation import Observation, PeerState
from holdfast.ha.quorum import has_enough_participants
from holdfast.ha.state_table import GoalState, decide, get_goal_state, get_observed_state
from tests.support.ha.builders import (
    BOTH,
    DEGRADING,
    FRESH_MS,
    N1,
    N2,
    N3,
    NOW_MS,
    TIMEOUTS,
    any_of,
    at,
    make_larger_state,
    make_state,
    observation,
    participant,
    peer,
    standby,
    streaming,
)
from tests.support.ha.tables import cases

THIRD = make_state(3, EpochPhase.PROMOTING, N1)
REINITIALIZED = Member("n1", "ffffffff")


def leading(*replicas: Replica, leader: Member = N1, **changes: object) -> dict[str, PeerState]:
    """Return the peer state of a leader that was promoted in epoch 3 from the end of its epoch 1 WAL."""
    defaults: dict[str, object] = {
        "status": ServerStatus.PRIMARY,
        "position": at(3, 200),
        "history": (TimelineSwitch(1, Lsn(120)),),
        "replicas": replicas,
    }
    return {leader.node: peer(leader, **(defaults | changes))}  # type: ignore[arg-type]


def waiting(**changes: object) -> Observation:
    """Observe from N2, the failed candidate of epoch 2, while N1 cannot replicate its barrier in epoch 3."""
    base = observation(
        cluster_state=THIRD,
        promised_epoch=3,
        participants=(participant(N1, 3, 1, 120), participant(N2, 3, 2, 150)),
        peers=leading(),
        server=ServerView(ServerStatus.STOPPED),
        stopped_end_of_wal=at(2, 150),
        leader_address="n1:1",
    )
    return replace(base, **changes)  # type: ignore[arg-type]


def goal(o: Observation) -> GoalState:
    return get_goal_state(o, get_observed_state(o))


def test_two_diverged_nodes_do_not_deadlock() -> None:
    decision = decide(waiting())
    assert (decision.rule.id, decision.actions) == ("rejoin.rewind", (a.Rewind(N1),))


def test_wal_is_kept_during_grace_period() -> None:
    since_ms = NOW_MS - TIMEOUTS.discard_wal_grace_ms
    assert goal(waiting(progress_ms=since_ms)) is GoalState.REJOIN
    assert goal(waiting(progress_ms=since_ms + 1)) is GoalState.AWAIT_REMOVAL


def test_wal_is_kept_if_candidate_is_not_committed_leader() -> None:
    """N3 may be the only other node with the acknowledged commits, so the next election could need this WAL."""
    other = make_state(3, EpochPhase.PROMOTING, N3)
    joined = (participant(N3, 3, 1, 120), participant(N2, 3, 2, 150))
    assert goal(waiting(cluster_state=other, peers=leading(leader=N3), participants=joined)) is GoalState.AWAIT_REMOVAL
    after = replace(THIRD, candidate=REINITIALIZED)
    reinitialized = leading(leader=REINITIALIZED)
    assert (
        goal(waiting(cluster_state=after, peers=reinitialized, participants=(participant(REINITIALIZED, 3, 1, 120),)))
        is GoalState.AWAIT_REMOVAL
    )


N4 = Member("n4", "00000004")
OF_THREE = LeaderConfiguration(N1, 1, Quorum(frozenset({N2, N3, N4}), 2))
"""Configuration with ANY 2 of three standbys, in which two participants suffice for an election."""
THREE_DIVERGED = (participant(N2, 3, 2, 150), participant(N3, 3, 1, 120), participant(N4, 3, 2, 130))
"""N3 is the candidate; N2 and N4 are failed candidates of earlier epochs."""


def diverged(own: Member, *joined: ElectionParticipant) -> Observation:
    """Observe from `own` after the permanent loss of N1."""
    third = replace(make_state(3, EpochPhase.PROMOTING, N3), committed=OF_THREE, voters=("n1", "n2", "n3", "n4"))
    others = {r.member.node: peer(r.member) for r in joined if r.member not in (own, N3)}
    o = waiting(cluster_state=third, peers=others | leading(leader=N3), participants=joined, node=own.node, member=own)
    end = next((r.position for r in joined if r.member == own), at(2, 150))
    return replace(o, stopped_end_of_wal=end, leader_address="n3:1")


def test_three_diverged_nodes_do_not_deadlock() -> None:
    decision = decide(diverged(N2, *THREE_DIVERGED))
    assert (decision.rule.id, decision.actions) == ("rejoin.rewind", (a.Rewind(N3),))


def test_last_diverged_node_keeps_its_wal() -> None:
    """Without N2 and N4, no later election could have enough participants."""
    assert goal(diverged(N4, *THREE_DIVERGED)) is GoalState.AWAIT_REMOVAL


def test_wal_is_discarded_only_after_others_joined() -> None:
    second, third, fourth = THREE_DIVERGED
    assert goal(diverged(N2, second, third)) is GoalState.AWAIT_REMOVAL
    assert goal(diverged(N2, second, third, replace(fourth, epoch=2))) is GoalState.AWAIT_REMOVAL
    other_directory = replace(fourth, member=Member("n4", "ffffffff"))
    assert goal(diverged(N2, second, third, other_directory)) is GoalState.AWAIT_REMOVAL


def test_wal_is_kept_if_required_participant_is_lost_or_reinitialized() -> None:
    o = diverged(N2, *THREE_DIVERGED)
    without = {name: known for name, known in o.peers.items() if name != "n4"}
    assert goal(replace(o, peers=without)) is GoalState.AWAIT_REMOVAL
    assert goal(replace(o, peers=without | {"n4": peer(Member("n4", "ffffffff"))})) is GoalState.AWAIT_REMOVAL
    assert (
        goal(replace(o, peers=without | {"n4": replace(peer(N4), responded_ms=NOW_MS - 60_000)}))
        is GoalState.AWAIT_REMOVAL
    )


def test_wal_is_kept_if_non_diverged_participant_can_follow() -> None:
    second, third, _ = THREE_DIVERGED
    assert goal(diverged(N2, second, third, participant(N4, 3, 1, 110))) is GoalState.AWAIT_REMOVAL


@given(st.sets(st.sampled_from("abcdefg"), min_size=2), st.data())
def test_concurrent_discards_leave_enough_participants(names: set[str], data: st.DataObject) -> None:
    members = frozenset(Member(name, "1") for name in names)
    k = data.draw(st.integers(1, len(members)))
    candidate = data.draw(st.sampled_from(sorted(members, key=str)))
    committed = LeaderConfiguration(Member("gone", "1"), 1, Quorum(members, k))
    third = replace(make_state(3, EpochPhase.PROMOTING, candidate), committed=committed)
    joined = data.draw(st.sets(st.sampled_from(sorted(members, key=str))))

    def would_discard(own: Member) -> bool:
        seen = data.draw(st.sets(st.sampled_from(sorted(joined, key=str)))) if joined else set()
        participants = tuple(participant(m, 3, 1, 100) for m in seen)
        peers = {m.node: peer(m) for m in seen}
        o = waiting(cluster_state=third, node=own.node, member=own, participants=participants, peers=peers)
        return are_others_sufficient(o, third)

    discarding = {member for member in members - {candidate} if would_discard(member)}
    if discarding:
        assert has_enough_participants(committed, (joined | {candidate}) - discarding)


def test_wal_is_kept_until_candidate_is_chosen() -> None:
    electing = make_state(3, EpochPhase.ELECTING)
    assert not should_discard_wal(waiting(cluster_state=electing), electing)


@pytest.mark.parametrize(
    "peers",
    [
        {},
        {"n1": PeerState(polled_ms=NOW_MS)},
        {"n1": replace(leading()["n1"], responded_ms=None)},
        {"n1": replace(leading()["n1"], responded_ms=NOW_MS - 60_000)},
        leading(leader=REINITIALIZED),
        leading(status=ServerStatus.STANDBY),
        leading(status=ServerStatus.STOPPED, position=None),
        leading(position=at(1, 120), history=()),
    ],
    ids=["unknown", "no-response", "never-polled", "stale", "reinitialized", "not-promoted", "stopped", "old-epoch"],
)
def test_wal_is_kept_without_rewind_source(peers: dict[str, PeerState]) -> None:
    assert goal(waiting(peers=peers)) is GoalState.AWAIT_REMOVAL


def test_wal_is_kept_while_others_can_confirm_barrier() -> None:
    joined = (*waiting().participants, participant(N3, 3, 1, 120))
    confirmed = waiting(participants=joined, peers=leading(streaming(N3, 210)))
    assert goal(confirmed) is GoalState.AWAIT_REMOVAL
    catching_up = leading(replace(streaming(N3, 110), state="catchup"))
    assert goal(waiting(participants=joined, peers=catching_up)) is GoalState.REJOIN
    non_member = leading(streaming(Member("n9", "00000009"), 210))
    assert goal(waiting(participants=joined, peers=non_member)) is GoalState.REJOIN


def test_wal_is_kept_under_degrading_durability() -> None:
    assert goal(waiting(policy=Policy(durability=Durability.DEGRADING))) is GoalState.AWAIT_REMOVAL


def test_stuck_streaming_does_not_discard_wal() -> None:
    not_diverged = waiting(server=standby(1, 120), stopped_end_of_wal=None, needs_restart=True)
    assert goal(not_diverged) is GoalState.FOLLOW_CANDIDATE
    assert goal(replace(not_diverged, needs_restart=False, needs_reinit=True)) is GoalState.FOLLOW_CANDIDATE


def test_standby_of_failed_candidate_stops_before_rewind() -> None:
    followed = waiting(server=standby(2, 150), stopped_end_of_wal=None)
    assert decide(followed).rule.id == "rejoin.stop"
    assert a.StopPostgres(immediate=True) in decide(followed).actions, "a clean shutdown overwrites old row versions"


def test_stopped_stuck_standby_restarts_during_promotion() -> None:
    """It may be the only node that can confirm the barrier, so waiting for the promotion would deadlock."""
    decision = decide(waiting(stopped_end_of_wal=at(1, 120), needs_restart=True))
    assert (decision.rule.id, decision.actions) == ("follow.start", (a.StartPostgres(standby=True),))


def beside_primary(quorum: Quorum, *streams: Member, age_ms: int = 0, **changes: Any) -> Observation:
    replicas = tuple(ReplicaReport(m, "streaming" if m in streams else "catchup", None) for m in (N2, N3, N4))
    peers = {"n1": peer(N1, NOW_MS - age_ms, status=ServerStatus.PRIMARY, replicas=replicas)}
    return replace(observation(cluster_state=make_larger_state(4, 1).with_quorum(quorum), peers=peers), **changes)


@cases(
    "o, may_replace, is_blocked",
    {
        "outside the quorum": (beside_primary(any_of(1, N3), age_ms=FRESH_MS), True, False),
        "outdated report": (beside_primary(any_of(1, N3), age_ms=FRESH_MS + 1), False, False),
        "asynchronous": (beside_primary(any_of(0, N2)), True, False),
        "another streams": (beside_primary(BOTH, N3), False, False),
        "only a non-member streams": (beside_primary(BOTH, N2, N4), False, True),
        "too few for the policy": (beside_primary(BOTH, N3, policy=Policy(synchronous_node_count=2)), False, True),
        "degrading": (beside_primary(BOTH, policy=DEGRADING), False, False),
        "no running primary": (beside_primary(BOTH, peers={}), False, False),
        "election": (
            beside_primary(BOTH, cluster_state=make_state().with_quorum(any_of(1, N3)).open_epoch()),
            False,
            False,
        ),
    },
)
def test_data_is_replaced_only_beside_a_primary_that_does_not_rely_on_it(
    o: Observation, may_replace: bool, is_blocked: bool
) -> None:
    assert o.cluster_state is not None
    assert (may_replace_data(o, o.cluster_state), is_removal_blocked(o, o.cluster_state)) == (may_replace, is_blocked)
