"""Which recruit is promoted."""

from __future__ import annotations

from dataclasses import replace

from holdfast.config.policy import Durability, NodeTags, Policy
from holdfast.ha.candidate_selection import ChoiceReason, SelectionCriteria, choose_candidate
from holdfast.ha.durability import WalLossLimit
from holdfast.model.cluster_state import ElectionParticipant, LeaderConfiguration, Member, Quorum
from holdfast.model.lsn import Lsn, TimelineSwitch
from tests.support.ha.builders import BOTH, N1, N2, N3, recruit

COMMITTED = LeaderConfiguration(N1, 1, BOTH)
LOCAL = replace(COMMITTED, quorum=Quorum(BOTH.members, 0))
ASYNC = Policy(durability=Durability.ASYNCHRONOUS, max_failover_lag_bytes=50)


def picked(committed: LeaderConfiguration, recruits: list[ElectionParticipant], wishes: SelectionCriteria) -> object:
    choice = choose_candidate(committed, recruits, wishes)
    return None if choice is None else (choice.candidate, choice.reason)


def chosen(*recruits: ElectionParticipant, preferred: str | None = None, leader_may_lead: bool = False) -> object:
    choice = choose_candidate(COMMITTED, recruits, SelectionCriteria(preferred, leader_may_lead))
    return None if choice is None else (choice.candidate, choice.reason)


def test_the_most_log_wins() -> None:
    assert chosen(recruit(N2, 2, 1, 100), recruit(N3, 2, 1, 101)) == (N3, ChoiceReason.MOST_WAL)


def test_a_newer_timeline_beats_a_longer_log() -> None:
    branched = replace(recruit(N2, 3, 2, 100), history=(TimelineSwitch(1, Lsn(90)),))
    assert chosen(branched, recruit(N3, 3, 1, 80)) == (N2, ChoiceReason.MOST_WAL)
    assert chosen(branched, recruit(N3, 3, 1, 900), leader_may_lead=True) == (N2, ChoiceReason.MOST_WAL)


def test_a_candidate_that_nobody_can_follow_waits_for_better() -> None:
    """Its barrier could never be passed; with the leader, whose log is the longest, the other fits."""
    branched = replace(recruit(N2, 3, 2, 100), history=(TimelineSwitch(1, Lsn(90)),))
    assert chosen(branched, recruit(N3, 3, 1, 900)) is None
    only_n2 = replace(COMMITTED, quorum=Quorum(frozenset({N2}), 1))
    with_tail = [recruit(N1, 2, 1, 500), recruit(N2, 2, 1, 100)]
    choice = choose_candidate(only_n2, with_tail, SelectionCriteria())
    assert choice is not None
    assert (choice.candidate, choice.reason) == (N1, ChoiceReason.FORMER_LEADER)
    third = choose_candidate(only_n2, [*with_tail, recruit(N3, 2, 1, 90)], SelectionCriteria())
    assert third is not None
    assert third.candidate == N2


def test_preference_only_breaks_ties() -> None:
    assert chosen(recruit(N2, 2, 1, 100), recruit(N3, 2, 1, 100), preferred="n2") == (N2, ChoiceReason.MOST_WAL)
    assert chosen(recruit(N2, 2, 1, 100), recruit(N3, 2, 1, 101), preferred="n2") == (N3, ChoiceReason.MOST_WAL)


def test_of_equal_logs_the_one_that_has_replayed_more_wins() -> None:
    ahead = replace(recruit(N2, 2, 1, 100), replayed_lsn=Lsn(90))
    assert chosen(ahead, replace(recruit(N3, 2, 1, 100), replayed_lsn=Lsn(50))) == (N2, ChoiceReason.MOST_WAL)


def test_one_standby_of_two_is_not_enough() -> None:
    assert chosen(recruit(N2, 2, 1, 100)) is None


def test_one_standby_that_has_all_of_the_leaders_log_is_enough() -> None:
    assert chosen(recruit(N1, 2, 1, 100), recruit(N2, 2, 1, 100)) == (N2, ChoiceReason.HAS_ALL_LEADER_WAL)


def test_one_standby_behind_the_leader_waits_for_the_other() -> None:
    behind = (recruit(N1, 2, 1, 101), recruit(N2, 2, 1, 100))
    assert chosen(*behind) is None
    assert chosen(*behind, recruit(N3, 2, 1, 100)) == (N3, ChoiceReason.MOST_WAL)


def test_the_lost_leader_leads_again_only_as_the_last_resort() -> None:
    alone = (recruit(N1, 2, 1, 101), recruit(N2, 2, 1, 100))
    assert chosen(*alone, leader_may_lead=True) == (N1, ChoiceReason.FORMER_LEADER)
    both = (*alone, recruit(N3, 2, 1, 90))
    assert chosen(*both, leader_may_lead=True) == (N2, ChoiceReason.MOST_WAL)


def test_when_commits_were_local_only_the_leader_or_its_equal_will_do() -> None:
    standbys = [recruit(N2, 2, 1, 100), recruit(N3, 2, 1, 100)]
    assert choose_candidate(LOCAL, standbys, SelectionCriteria(allow_former_leader=True)) is None
    assert picked(LOCAL, [*standbys, recruit(N1, 2, 1, 101)], SelectionCriteria()) == (N1, ChoiceReason.FORMER_LEADER)
    assert picked(LOCAL, [*standbys, recruit(N1, 2, 1, 100)], SelectionCriteria()) == (
        N3,
        ChoiceReason.HAS_ALL_LEADER_WAL,
    )


def test_a_fenced_leader_may_be_replaced_by_who_lacks_no_more_than_the_policy_lets_go() -> None:
    fenced = SelectionCriteria(loss_limit=WalLossLimit(1, Lsn(150), 50))
    assert picked(LOCAL, [recruit(N2, 2, 1, 100)], replace(fenced, policy=ASYNC)) == (N2, ChoiceReason.WITHIN_LAG)
    assert choose_candidate(LOCAL, [recruit(N2, 2, 1, 99)], replace(fenced, policy=ASYNC)) is None
    assert choose_candidate(COMMITTED, [recruit(N2, 2, 1, 100)], replace(fenced, policy=ASYNC)) is None


def test_a_leader_that_joined_goes_first_unless_it_could_not_serve() -> None:
    recruits = [recruit(N1, 4, 1, 150), recruit(N2, 4, 1, 100)]
    wishes = SelectionCriteria(policy=ASYNC)
    assert picked(LOCAL, recruits, wishes) == (N1, ChoiceReason.FORMER_LEADER)
    assert picked(LOCAL, recruits, replace(wishes, leader_failed=True)) == (N2, ChoiceReason.WITHIN_LAG)


def test_a_node_that_is_not_to_be_promoted_is_not() -> None:
    policy = Policy(nodes={"n3": NodeTags(promotable=False)})
    both = [recruit(N2, 2, 1, 100), recruit(N3, 2, 1, 100)]
    follower = recruit(Member("n4", "00000004"), 2, 1, 90)
    assert picked(COMMITTED, [*both, follower], SelectionCriteria(policy=policy)) == (N2, ChoiceReason.MOST_WAL)
    assert choose_candidate(COMMITTED, both, SelectionCriteria(policy=policy)) is None, (
        "n3 confirms no commits, so none of the barrier"
    )
    ahead = [recruit(N2, 2, 1, 100), recruit(N3, 2, 1, 101)]
    assert choose_candidate(COMMITTED, ahead, SelectionCriteria(policy=policy, allow_former_leader=True)) is None


def test_tags_decide_among_equals_only() -> None:
    priority = Policy(nodes={"n2": NodeTags(priority=5)})
    both = [recruit(N2, 2, 1, 100), recruit(N3, 2, 1, 100)]
    assert picked(COMMITTED, both, SelectionCriteria()) == (N3, ChoiceReason.MOST_WAL)
    assert picked(COMMITTED, both, SelectionCriteria(policy=priority)) == (N2, ChoiceReason.MOST_WAL)
    assert picked(COMMITTED, [recruit(N2, 2, 1, 99), both[1]], SelectionCriteria(policy=priority)) == (
        N3,
        ChoiceReason.MOST_WAL,
    )
    zones = Policy(nodes={"n1": NodeTags(zone="a"), "n2": NodeTags(zone="a"), "n3": NodeTags(zone="b")})
    assert picked(COMMITTED, both, SelectionCriteria(policy=zones)) == (N2, ChoiceReason.MOST_WAL)


def test_alone_a_candidate_needs_no_follower_where_commits_may_be_local() -> None:
    only_n2 = replace(COMMITTED, quorum=Quorum(frozenset({N2}), 1))
    assert choose_candidate(only_n2, [recruit(N2, 2, 1, 100)], SelectionCriteria()) is None
    degrading = SelectionCriteria(policy=Policy(durability=Durability.DEGRADING))
    assert picked(only_n2, [recruit(N2, 2, 1, 100)], degrading) == (N2, ChoiceReason.MOST_WAL)


def test_a_directory_made_anew_is_no_recruit_of_the_old_quorum() -> None:
    stranger = replace(N3, incarnation="ffffffff")
    assert chosen(recruit(N2, 2, 1, 100), recruit(stranger, 2, 1, 100)) is None
