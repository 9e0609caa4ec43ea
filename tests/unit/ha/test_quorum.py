"""Quorum arithmetic, checked by exhaustive enumeration."""

from functools import partial
from itertools import chain, combinations

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY, Durability, Policy
from holdfast.core.model.cluster_state import NO_QUORUM, LeaderConfiguration, Member, Quorum
from holdfast.core.model.lsn import Lsn
from holdfast.ha.durability import compute_num_sync
from holdfast.ha.quorum import (
    DcsQuorumStep,
    FaultTolerance,
    PostgresQuorumStep,
    compute_fault_tolerance,
    compute_target_quorum,
    default_num_sync,
    has_enough_participants,
    implies,
    is_flushed_by_quorum,
    next_quorum_step,
)
from tests.support.ha.builders import ASYNCHRONOUS, BOTH, N1, N2, N3, any_of
from tests.support.ha.tables import cases

M = tuple(Member(f"n{i}", f"0000000{i}") for i in range(1, 5))
LEADER = Member("n9", "00000009")


def subsets(members: tuple[Member, ...]) -> list[frozenset[Member]]:
    return [frozenset(c) for c in chain.from_iterable(combinations(members, n) for n in range(len(members) + 1))]


def quorums(members: tuple[Member, ...]) -> list[Quorum]:
    return [Quorum(s, k) for s in subsets(members) for k in range(len(s) + 1)]


def acknowledging_sets(quorum: Quorum) -> list[frozenset[Member]]:
    return [s for s in subsets(M) if len(s & quorum.members) >= quorum.num_sync]


def test_enough_participants_intersect_every_acknowledging_set() -> None:
    for quorum in quorums(M):
        committed = LeaderConfiguration(LEADER, 1, quorum)
        for participants in subsets(M):
            meets_all = all(participants & quorum.members & acked for acked in acknowledging_sets(quorum))
            assert has_enough_participants(committed, participants) == meets_all, (quorum, participants)
        assert has_enough_participants(committed, {LEADER})


def test_implied_quorum_is_satisfied_by_every_acknowledging_set() -> None:
    for strong in quorums(M[:3]):
        for weak in quorums(M[:3]):
            holds = all(len(s & weak.members) >= weak.num_sync for s in acknowledging_sets(strong))
            if implies(strong, weak):
                assert holds, (strong, weak)


def test_quorum_change_converges_and_postgres_always_implies_dcs() -> None:
    all_flushed = dict.fromkeys(M, Lsn(100))
    for start in quorums(M[:3]):
        if start.num_sync == 0:
            continue
        for goal in quorums(M[:3]):
            if goal.num_sync == 0 or not (start.members <= goal.members or goal.members <= start.members):
                continue
            in_dcs = in_postgres = start
            for _ in range(6):
                step = next_quorum_step(in_dcs, in_postgres, goal, all_flushed, Lsn(100))
                if step is None:
                    break
                if isinstance(step, PostgresQuorumStep):
                    in_postgres = step.quorum
                else:
                    in_dcs = step.quorum
                assert implies(in_postgres, in_dcs), (start, goal)
            if implies(goal, start) or implies(start, goal):
                assert (in_dcs, in_postgres) == (goal, goal), (start, goal)


def test_dcs_quorum_tightens_only_after_wal_is_flushed() -> None:
    two, one = Quorum(frozenset(M[:2]), 1), Quorum(frozenset(M[:1]), 1)
    assert next_quorum_step(two, two, one, {}, None) == PostgresQuorumStep(one)
    assert next_quorum_step(two, one, one, {M[0]: Lsn(100)}, None) is None
    assert next_quorum_step(two, one, one, {M[0]: Lsn(99)}, Lsn(100)) is None
    assert next_quorum_step(two, one, one, {M[0]: Lsn(100)}, Lsn(100)) == DcsQuorumStep(one)


def test_member_is_added_in_dcs_before_postgres() -> None:
    one, two = Quorum(frozenset(M[:1]), 1), Quorum(frozenset(M[:2]), 1)
    assert next_quorum_step(one, one, two, {}, None) == DcsQuorumStep(two)
    assert next_quorum_step(two, one, two, {}, None) == PostgresQuorumStep(two)
    assert next_quorum_step(two, two, two, {}, None) is None


NO_MEMBERS: frozenset[Member] = frozenset()


def target(
    in_dcs: Quorum,
    streaming: frozenset[Member],
    leaving: frozenset[Member],
    durability: Durability = Durability.STRICT,
    node_count: int | None = None,
) -> Quorum:
    count = partial(compute_num_sync, Policy(durability=durability, synchronous_node_count=node_count))
    return compute_target_quorum(in_dcs, streaming, leaving, count, durability is Durability.DEGRADING)


def test_last_member_is_never_removed() -> None:
    alone = Quorum(frozenset(M[:1]), 1)
    assert target(alone, NO_MEMBERS, frozenset(M[:1])) == alone
    two = Quorum(frozenset(M[:2]), 1)
    assert target(two, NO_MEMBERS, frozenset(M[:2])) == two
    assert target(two, frozenset(M[:1]), frozenset(M[1:2])) == alone


def test_new_member_is_added_before_unresponsive_one_is_removed() -> None:
    dead, new = M[0], M[1]
    widened = target(Quorum(frozenset({dead}), 1), frozenset({new}), frozenset({dead}))
    assert widened == Quorum(frozenset({dead, new}), 1)


def test_num_sync_drops_to_zero_only_under_degrading_durability() -> None:
    two = Quorum(frozenset(M[:2]), 1)
    gone = frozenset(M[:2])
    assert target(two, NO_MEMBERS, gone, Durability.STRICT) == two
    assert target(two, NO_MEMBERS, gone, Durability.DEGRADING) == Quorum(gone, 0)
    assert target(two, NO_MEMBERS, NO_MEMBERS, Durability.DEGRADING) == two
    degraded = Quorum(gone, 0)
    assert target(degraded, NO_MEMBERS, gone, Durability.DEGRADING) == degraded
    assert target(degraded, frozenset(M[:1]), frozenset(M[1:2]), Durability.DEGRADING) == Quorum(frozenset(M[:1]), 0)
    assert target(Quorum(frozenset(M[:1]), 0), frozenset(M[:1]), NO_MEMBERS) == Quorum(frozenset(M[:1]), 1)


def test_asynchronous_quorum_tracks_members_with_zero_num_sync() -> None:
    both = frozenset(M[:2])
    assert target(Quorum(both, 1), both, NO_MEMBERS, Durability.ASYNCHRONOUS) == Quorum(both, 0)
    assert target(Quorum(both, 0), both | {M[2]}, NO_MEMBERS, Durability.ASYNCHRONOUS) == Quorum(both | {M[2]}, 0)
    assert target(Quorum(both, 0), both, NO_MEMBERS, Durability.STRICT) == Quorum(both, 1)


def test_synchronous_node_count_is_lowered_only_under_degrading_durability() -> None:
    three, two = frozenset(M[:3]), frozenset(M[:2])
    assert target(Quorum(three, 1), three, NO_MEMBERS, node_count=2) == Quorum(three, 2)
    lost = M[2:3]
    assert target(Quorum(three, 2), two, frozenset(lost), node_count=2) == Quorum(two, 2)
    assert target(Quorum(two, 2), frozenset(M[:1]), frozenset(M[1:2]), node_count=2) == Quorum(two, 2)
    degraded = target(Quorum(two, 2), frozenset(M[:1]), frozenset(M[1:2]), Durability.DEGRADING, node_count=2)
    assert degraded == Quorum(two, 1)
    assert target(Quorum(two, 1), frozenset(M[:1]), NO_MEMBERS, node_count=2) == Quorum(two, 1)


def test_quorum_is_disabled_in_dcs_first_and_enabled_in_postgres_first() -> None:
    both, local = Quorum(frozenset(M[:2]), 1), Quorum(frozenset(M[:2]), 0)
    flushed = dict.fromkeys(M, Lsn(100))
    assert next_quorum_step(both, both, local, flushed, Lsn(100)) == DcsQuorumStep(local)
    assert next_quorum_step(local, both, local, flushed, Lsn(100)) == PostgresQuorumStep(local)
    assert next_quorum_step(local, NO_QUORUM, local, flushed, Lsn(100)) is None
    assert next_quorum_step(local, NO_QUORUM, both, flushed, Lsn(100)) == PostgresQuorumStep(both)
    assert next_quorum_step(local, both, both, flushed, None) is None
    assert next_quorum_step(local, both, both, flushed, Lsn(100)) == DcsQuorumStep(both)


@pytest.mark.parametrize(("size", "k"), [(0, 0), (1, 1), (2, 1), (3, 2), (4, 2), (5, 3)])
def test_default_num_sync_is_half_rounded_up(size: int, k: int) -> None:
    assert default_num_sync(size) == k


def test_flush_check_counts_only_members() -> None:
    quorum = Quorum(frozenset(M[:2]), 1)
    assert not is_flushed_by_quorum(quorum, {M[2]: Lsn(100)}, Lsn(100))
    assert is_flushed_by_quorum(quorum, {M[1]: Lsn(100)}, Lsn(100))


def test_fault_tolerance_of_three_nodes() -> None:
    both = Quorum(frozenset(M[:2]), 1)
    assert compute_fault_tolerance(both, M[:2]).survives_primary_loss
    assert compute_fault_tolerance(both, M[:2]).tolerated_standby_losses == 1
    assert not compute_fault_tolerance(both, M[:1]).survives_primary_loss
    assert compute_fault_tolerance(both, M[:1]).tolerated_standby_losses == 0


def test_unsatisfiable_quorum_is_rejected() -> None:
    with pytest.raises(ValueError, match="can never be satisfied"):
        Quorum(frozenset(M[:1]), 2)


def test_quorum_round_trips_through_synchronous_standby_names() -> None:
    for quorum in quorums(M):
        if quorum.members:
            assert Quorum.parse(str(quorum)) == quorum
    for foreign in ("", "*", "ANY 1 (holdfast_barrier)", "FIRST 1 (n1_00000001)", "ANY 1 (n1_00000001, someone)"):
        assert Quorum.parse(foreign) is None


@cases(
    "num_sync, participants, unverified, is_enough",
    {
        "verified standbys": (1, {N1, N2, N3}, {N1}, True),
        "unverified primary and one standby": (1, {N1, N2}, {N1}, False),
        "unverified standby": (1, {N2, N3}, {N3}, False),
        "all unverified, none absent": (1, {N1, N2, N3}, {N1, N2, N3}, True),
        "asynchronous": (0, {N1}, {N1}, True),
    },
)
def test_unverified_member_counts_only_if_none_is_absent(
    num_sync: int, participants: set[Member], unverified: set[Member], is_enough: bool
) -> None:
    committed = LeaderConfiguration(N1, 1, any_of(num_sync, N2, N3))
    assert has_enough_participants(committed, participants, unverified) is is_enough


@cases(
    "in_dcs, streams, policy, expected",
    {
        "asynchronous first": (BOTH, {N3}, ASYNCHRONOUS, any_of(0, N2, N3)),
        "the rest does not stream": (BOTH, set(), DEFAULT_POLICY, BOTH),
        "the rest is too small": (BOTH, {N3}, Policy(synchronous_node_count=2), BOTH),
        "no commit waits for the rest": (any_of(0, N2, N3), set(), DEFAULT_POLICY, any_of(0, N3)),
        "no commit waits for too few": (any_of(0, N2, N3), {N3}, Policy(synchronous_node_count=2), any_of(0, N3)),
        "too few for the policy": (any_of(1, N3), {N3}, Policy(synchronous_node_count=2), any_of(1, N3)),
    },
)
def test_member_leaves_only_if_commits_can_continue(
    in_dcs: Quorum, streams: set[Member], policy: Policy, expected: Quorum
) -> None:
    count = partial(compute_num_sync, policy)
    assert compute_target_quorum(in_dcs, frozenset(streams), frozenset({N2}), count, may_degrade=False) == expected


@cases(
    "quorum, streams, may_degrade, expected",
    {
        "pair": (any_of(1, N2), [N2], False, (False, 0)),
        "degrading pair": (any_of(1, N2), [N2], True, (True, 1)),
        "asynchronous": (any_of(0, N2, N3), [N2, N3], True, (False, 2)),
        "blocked": (BOTH, [], False, (False, 0)),
    },
)
def test_fault_tolerance_depends_on_the_policy(
    quorum: Quorum, streams: list[Member], may_degrade: bool, expected: tuple[bool, int]
) -> None:
    assert compute_fault_tolerance(quorum, streams, may_degrade=may_degrade) == FaultTolerance(*expected)
