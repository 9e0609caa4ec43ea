"""Selection of the election participant to promote."""

from dataclasses import replace

from holdfast.core.config.policy import Durability, NodeTags, Policy
from holdfast.core.model.cluster_state import ElectionParticipant, LeaderConfiguration, Member, Quorum
from holdfast.core.model.lsn import Lsn, TimelineSwitch
from holdfast.ha.candidate_selection import ChoiceReason, SelectionCriteria, choose_candidate
from holdfast.ha.durability import WalLossLimit
from tests.support.ha.builders import BOTH, N1, N2, N3, any_of, participant
from tests.support.ha.tables import cases

COMMITTED = LeaderConfiguration(N1, 1, BOTH)
NO_SYNC = replace(COMMITTED, quorum=Quorum(BOTH.members, 0))
ASYNC = Policy(durability=Durability.ASYNCHRONOUS, max_failover_lag_bytes=50)


def select(
    committed: LeaderConfiguration, participants: list[ElectionParticipant], criteria: SelectionCriteria
) -> object:
    choice = choose_candidate(committed, participants, criteria)
    return None if choice is None else (choice.candidate, choice.reason)


def chosen(*participants: ElectionParticipant, preferred: str | None = None, leader_may_lead: bool = False) -> object:
    choice = choose_candidate(COMMITTED, participants, SelectionCriteria(preferred, leader_may_lead))
    return None if choice is None else (choice.candidate, choice.reason)


def test_participant_with_most_wal_wins() -> None:
    assert chosen(participant(N2, 2, 1, 100), participant(N3, 2, 1, 101)) == (N3, ChoiceReason.MOST_WAL)


def test_newer_timeline_beats_higher_lsn() -> None:
    branched = replace(participant(N2, 3, 2, 100), history=(TimelineSwitch(1, Lsn(90)),))
    assert chosen(branched, participant(N3, 3, 1, 80)) == (N2, ChoiceReason.MOST_WAL)
    assert chosen(branched, participant(N3, 3, 1, 900), leader_may_lead=True) == (N2, ChoiceReason.MOST_WAL)


def test_candidate_without_possible_follower_is_not_chosen() -> None:
    """Its barrier could never be replicated. The former leader has the most WAL, so the standby can follow it."""
    branched = replace(participant(N2, 3, 2, 100), history=(TimelineSwitch(1, Lsn(90)),))
    assert chosen(branched, participant(N3, 3, 1, 900)) is None
    only_n2 = replace(COMMITTED, quorum=Quorum(frozenset({N2}), 1))
    with_tail = [participant(N1, 2, 1, 500), participant(N2, 2, 1, 100)]
    choice = choose_candidate(only_n2, with_tail, SelectionCriteria())
    assert choice is not None
    assert (choice.candidate, choice.reason) == (N1, ChoiceReason.FORMER_LEADER)
    third = choose_candidate(only_n2, [*with_tail, participant(N3, 2, 1, 90)], SelectionCriteria())
    assert third is not None
    assert third.candidate == N2


def test_preference_only_breaks_ties_in_wal_position() -> None:
    assert chosen(participant(N2, 2, 1, 100), participant(N3, 2, 1, 100), preferred="n2") == (N2, ChoiceReason.MOST_WAL)
    assert chosen(participant(N2, 2, 1, 100), participant(N3, 2, 1, 101), preferred="n2") == (N3, ChoiceReason.MOST_WAL)


def test_replay_position_breaks_ties() -> None:
    ahead = replace(participant(N2, 2, 1, 100), replayed_lsn=Lsn(90))
    assert chosen(ahead, replace(participant(N3, 2, 1, 100), replayed_lsn=Lsn(50))) == (N2, ChoiceReason.MOST_WAL)


def test_one_standby_with_all_leader_wal_is_sufficient() -> None:
    assert chosen(participant(N1, 2, 1, 100), participant(N2, 2, 1, 100)) == (N2, ChoiceReason.HAS_ALL_LEADER_WAL)


def test_standby_behind_leader_waits_for_second_standby() -> None:
    behind = (participant(N1, 2, 1, 101), participant(N2, 2, 1, 100))
    assert chosen(*behind) is None
    assert chosen(*behind, participant(N3, 2, 1, 100)) == (N3, ChoiceReason.MOST_WAL)


def test_former_leader_is_chosen_only_as_last_resort() -> None:
    alone = (participant(N1, 2, 1, 101), participant(N2, 2, 1, 100))
    assert chosen(*alone, leader_may_lead=True) == (N1, ChoiceReason.FORMER_LEADER)
    both = (*alone, participant(N3, 2, 1, 90))
    assert chosen(*both, leader_may_lead=True) == (N2, ChoiceReason.MOST_WAL)


def test_asynchronous_candidate_needs_all_leader_wal() -> None:
    standbys = [participant(N2, 2, 1, 100), participant(N3, 2, 1, 100)]
    assert choose_candidate(NO_SYNC, standbys, SelectionCriteria(allow_former_leader=True)) is None
    assert select(NO_SYNC, [*standbys, participant(N1, 2, 1, 101)], SelectionCriteria()) == (
        N1,
        ChoiceReason.FORMER_LEADER,
    )
    assert select(NO_SYNC, [*standbys, participant(N1, 2, 1, 100)], SelectionCriteria()) == (
        N3,
        ChoiceReason.HAS_ALL_LEADER_WAL,
    )


def test_fenced_leader_is_replaced_within_lag_limit() -> None:
    fenced = SelectionCriteria(loss_limit=WalLossLimit(1, Lsn(150), 50))
    assert select(NO_SYNC, [participant(N2, 2, 1, 100)], replace(fenced, policy=ASYNC)) == (N2, ChoiceReason.WITHIN_LAG)
    assert choose_candidate(NO_SYNC, [participant(N2, 2, 1, 99)], replace(fenced, policy=ASYNC)) is None
    assert choose_candidate(COMMITTED, [participant(N2, 2, 1, 100)], replace(fenced, policy=ASYNC)) is None


def test_participating_leader_is_preferred_unless_it_failed() -> None:
    participants = [participant(N1, 4, 1, 150), participant(N2, 4, 1, 100)]
    criteria = SelectionCriteria(policy=ASYNC)
    assert select(NO_SYNC, participants, criteria) == (N1, ChoiceReason.FORMER_LEADER)
    assert select(NO_SYNC, participants, replace(criteria, leader_failed=True)) == (N2, ChoiceReason.WITHIN_LAG)


def test_non_promotable_node_is_never_chosen() -> None:
    policy = Policy(nodes={"n3": NodeTags(promotable=False)})
    both = [participant(N2, 2, 1, 100), participant(N3, 2, 1, 100)]
    follower = participant(Member("n4", "00000004"), 2, 1, 90)
    assert select(COMMITTED, [*both, follower], SelectionCriteria(policy=policy)) == (N2, ChoiceReason.MOST_WAL)
    assert choose_candidate(COMMITTED, both, SelectionCriteria(policy=policy)) is None, (
        "n3 is not synchronous and cannot confirm the barrier"
    )
    ahead = [participant(N2, 2, 1, 100), participant(N3, 2, 1, 101)]
    assert choose_candidate(COMMITTED, ahead, SelectionCriteria(policy=policy, allow_former_leader=True)) is None


def test_priority_and_zone_only_break_ties() -> None:
    priority = Policy(nodes={"n2": NodeTags(priority=5)})
    both = [participant(N2, 2, 1, 100), participant(N3, 2, 1, 100)]
    assert select(COMMITTED, both, SelectionCriteria()) == (N3, ChoiceReason.MOST_WAL)
    assert select(COMMITTED, both, SelectionCriteria(policy=priority)) == (N2, ChoiceReason.MOST_WAL)
    assert select(COMMITTED, [participant(N2, 2, 1, 99), both[1]], SelectionCriteria(policy=priority)) == (
        N3,
        ChoiceReason.MOST_WAL,
    )
    zones = Policy(nodes={"n1": NodeTags(zone="a"), "n2": NodeTags(zone="a"), "n3": NodeTags(zone="b")})
    assert select(COMMITTED, both, SelectionCriteria(policy=zones)) == (N2, ChoiceReason.MOST_WAL)


def test_ready_slots_outrank_priority_but_not_wal() -> None:
    criteria = SelectionCriteria(policy=Policy(nodes={"n3": NodeTags(priority=5)}))
    with_slot = replace(participant(N2, 2, 1, 100), ready_slots=1)
    assert select(COMMITTED, [with_slot, participant(N3, 2, 1, 100)], criteria) == (N2, ChoiceReason.MOST_WAL)
    assert select(COMMITTED, [with_slot, participant(N3, 2, 1, 101)], criteria) == (N3, ChoiceReason.MOST_WAL)


def test_degrading_candidate_needs_no_follower() -> None:
    only_n2 = replace(COMMITTED, quorum=Quorum(frozenset({N2}), 1))
    assert choose_candidate(only_n2, [participant(N2, 2, 1, 100)], SelectionCriteria()) is None
    degrading = SelectionCriteria(policy=Policy(durability=Durability.DEGRADING))
    assert select(only_n2, [participant(N2, 2, 1, 100)], degrading) == (N2, ChoiceReason.MOST_WAL)


def test_new_incarnation_does_not_count_for_old_quorum() -> None:
    reinitialized = replace(N3, incarnation="ffffffff")
    assert chosen(participant(N2, 2, 1, 100), participant(reinitialized, 2, 1, 100)) is None


def test_holder_of_the_virtual_address_loses_only_a_tie() -> None:
    for holder, other in ((N2, N3), (N3, N2)):
        criteria = SelectionCriteria(virtual_address_holders=frozenset({holder.node}))
        for lsn, expected in ((100, other), (101, holder)):
            participants = [participant(holder, 2, 1, lsn), participant(other, 2, 1, 100)]
            assert select(COMMITTED, participants, criteria) == (expected, ChoiceReason.MOST_WAL)


def test_unfit_node_is_chosen_only_if_no_other_candidate_is_safe() -> None:
    criteria = SelectionCriteria(unfit_nodes=frozenset({"n3"}), policy=Policy(nodes={"n3": NodeTags(priority=9)}))
    behind = participant(N2, 2, 1, 100)
    ahead = participant(N3, 2, 1, 101)
    assert select(COMMITTED, [behind, participant(N3, 2, 1, 100)], criteria) == (N2, ChoiceReason.MOST_WAL)
    assert select(COMMITTED, [behind, ahead], criteria) == (N3, ChoiceReason.MOST_WAL)
    assert select(COMMITTED, [participant(N1, 2, 1, 101), behind, ahead], criteria) == (N1, ChoiceReason.FORMER_LEADER)


def test_no_commit_or_slot_is_given_up_to_avoid_an_unfit_node() -> None:
    criteria = SelectionCriteria(unfit_nodes=frozenset({"n3"}))
    with_slot = replace(participant(N3, 2, 1, 100), ready_slots=1)
    assert select(COMMITTED, [participant(N2, 2, 1, 100), with_slot], criteria) == (N3, ChoiceReason.MOST_WAL)
    criteria = replace(criteria, policy=ASYNC, loss_limit=WalLossLimit(1, Lsn(110), 50))
    participants = [participant(N2, 2, 1, 100), participant(N3, 2, 1, 101)]
    assert select(NO_SYNC, participants, criteria) == (N3, ChoiceReason.WITHIN_LAG)


def joined(member: Member, lsn: int, *, is_verified: bool = True) -> ElectionParticipant:
    return replace(participant(member, 2, 1, lsn), is_wal_verified=is_verified)


@cases(
    "participants, candidate",
    {
        "unverified standby": ([joined(N2, 100), joined(N3, 90, is_verified=False)], None),
        "unverified primary": ([joined(N1, 100, is_verified=False), joined(N2, 100)], None),
        "beside a verified primary": ([joined(N1, 100), joined(N2, 100, is_verified=False)], N2),
        "all have joined": ([joined(m, 100, is_verified=False) for m in (N1, N2, N3)], N3),
        "standby has what the primary lost": ([joined(N1, 90, is_verified=False), joined(N2, 100), joined(N3, 90)], N2),
        "primary has more": ([joined(N1, 110), joined(N2, 100, is_verified=False), joined(N3, 90)], N1),
    },
)
def test_unverified_participant_counts_only_if_all_have_joined(
    participants: list[ElectionParticipant], candidate: Member | None
) -> None:
    choice = choose_candidate(COMMITTED, participants, SelectionCriteria(allow_former_leader=True))
    assert (choice and choice.candidate) == candidate


@cases(
    "committed, fit_lsn, candidate",
    {
        "same WAL": (NO_SYNC, 100, N2),
        "commits would be lost": (NO_SYNC, 99, N3),
        "the rest was not acknowledged": (replace(COMMITTED, quorum=any_of(2, N2, N3)), 99, N2),
    },
)
def test_unfit_node_is_passed_over_unless_that_loses_commits(
    committed: LeaderConfiguration, fit_lsn: int, candidate: Member
) -> None:
    criteria = SelectionCriteria(policy=ASYNC, loss_limit=WalLossLimit(1, Lsn(100), 50), unfit_nodes=frozenset({"n3"}))
    choice = choose_candidate(committed, [joined(N2, fit_lsn), joined(N3, 100)], criteria)
    assert (choice and choice.candidate) == candidate
