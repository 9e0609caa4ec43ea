"""The leader's management of the synchronous standbys and of its lease."""

from dataclasses import replace

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY, Durability, Policy
from holdfast.core.model.cluster_state import (
    NO_QUORUM,
    ClusterState,
    EpochPhase,
    Member,
    NodeChange,
    NodeOperation,
    Quorum,
)
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.server_view import Replica, ServerStatus, ServerView
from holdfast.ha import actions as a
from holdfast.ha.observation import Observation
from holdfast.ha.switchover import select_switchover_target
from holdfast.ha.sync_standbys import (
    CATCH_UP_BYTES,
    LeaseAction,
    MembershipChange,
    MembershipRule,
    decide_lease_action,
    find_caught_up_members,
    plan_membership_change,
)
from tests.support.ha.builders import (
    ASYNCHRONOUS,
    BARRIER,
    BOTH,
    N1,
    N2,
    N3,
    NOW_MS,
    PAUSED,
    any_of,
    at,
    make_state,
    observation,
    peer,
    primary,
    streaming,
)
from tests.support.ha.tables import cases

ONLY_N2 = Quorum(frozenset({N2}), 1)


def leader(in_dcs: Quorum, in_postgres: Quorum, *present: Member) -> tuple[Observation, ClusterState]:
    state = make_state().with_quorum(in_dcs)
    server = primary(1, 100, str(in_postgres), tuple(streaming(m, 100) for m in present))
    o = observation(N1, server=server, cluster_state=state, quorum_applied_lsn=Lsn(100), leader_address=None)
    return replace(o, peers={m.node: peer(m) for m in present}), state


def action(o: Observation, state: ClusterState) -> a.Action | None:
    change = plan_membership_change(o, state)
    return None if change is None or not change.actions else change.actions[0]


def test_no_change_if_quorum_matches_streaming_standbys() -> None:
    assert action(*leader(BOTH, BOTH, N2, N3)) is None


def test_new_standby_is_added_in_dcs_then_postgres() -> None:
    assert action(*leader(ONLY_N2, ONLY_N2, N2, N3)) == a.ApplyDcsQuorum(BOTH)
    assert action(*leader(BOTH, ONLY_N2, N2, N3)) == a.ApplyPostgresQuorum(BOTH)


def test_new_standby_waits_until_it_promised_epoch() -> None:
    o, state = leader(ONLY_N2, ONLY_N2, N2, N3)
    assert action(replace(o, peers={"n2": peer(N2), "n3": peer(N3, promised_epoch=0)}), state) is None


def test_new_standby_waits_until_it_reports_current_timeline() -> None:
    """If it has diverged, PostgreSQL would count WAL that it does not have as confirmed."""
    state = make_state(2, EpochPhase.PROMOTING, N1).with_leader(N1, ONLY_N2)
    server = primary(2, 100, str(ONLY_N2), (streaming(N2, 100), streaming(N3, 130)))
    o = observation(
        N1, server=server, cluster_state=state, quorum_applied_lsn=Lsn(100), leader_address=None, promised_epoch=2
    )
    old = peer(N3, promised_epoch=2, position=at(1, 130))
    assert action(replace(o, peers={"n2": peer(N2, promised_epoch=2), "n3": old}), state) is None
    new = peer(N3, promised_epoch=2, position=at(2, 130))
    both = Quorum(frozenset({N2, N3}), 1)
    assert action(replace(o, peers={"n2": peer(N2, promised_epoch=2), "n3": new}), state) == a.ApplyDcsQuorum(both)


def test_unresponsive_member_is_removed_after_timeout() -> None:
    o, state = leader(BOTH, BOTH, N2)
    assert action(replace(o, last_streamed_ms={N2: NOW_MS, N3: NOW_MS - 4999}), state) is None
    assert action(replace(o, last_streamed_ms={N2: NOW_MS, N3: NOW_MS - 5000}), state) == a.ApplyPostgresQuorum(ONLY_N2)
    o, state = leader(BOTH, ONLY_N2, N2)
    gone = replace(o, last_streamed_ms={N2: NOW_MS, N3: NOW_MS - 5000})
    assert action(replace(gone, quorum_applied_lsn=None), state) is None
    assert action(gone, state) == a.ApplyDcsQuorum(ONLY_N2)


def test_replaced_incarnation_is_removed_immediately() -> None:
    o, state = leader(BOTH, BOTH, N2)
    renewed = replace(N3, incarnation="ffffffff")
    assert action(replace(o, peers={"n2": peer(N2), "n3": peer(renewed)}), state) == a.ApplyPostgresQuorum(ONLY_N2)


def test_external_change_of_standby_names_is_reverted() -> None:
    o, state = leader(BOTH, BOTH, N2, N3)
    foreign = replace(o.server, synchronous_standby_names="*")
    assert action(replace(o, server=foreign), state) == a.ApplyPostgresQuorum(BOTH)
    emptied = replace(o.server, synchronous_standby_names="")
    assert action(replace(o, server=emptied), state) == a.ApplyPostgresQuorum(BOTH)


def test_switchover_needs_caught_up_target_and_second_standby() -> None:
    o, _ = leader(BOTH, BOTH, N2, N3)
    assert select_switchover_target(o, "n3")[0] == "n3"
    assert select_switchover_target(o, None)[0] == "n2"
    assert select_switchover_target(o, "n1") == (None, "n1 is the primary already")
    assert "there is no node n7" in select_switchover_target(o, "n7")[1]
    far = replace(o.server, replicas=(streaming(N2, 100), replace(streaming(N3, 0), flush_lsn=Lsn(0))))
    behind = replace(o, server=replace(far, position=replace(far.position, lsn=Lsn(1 << 30))))  # type: ignore[type-var]
    assert "bytes behind" in select_switchover_target(behind, "n3")[1]
    alone, _ = leader(BOTH, BOTH, N2)
    assert "no standby could confirm" in select_switchover_target(alone, "n2")[1]
    assert "not a streaming member" in select_switchover_target(alone, "n3")[1]
    assert "send the request to the primary's agent" in select_switchover_target(observation(), None)[1]


def test_leader_behind_barrier_adds_standby_that_can_confirm() -> None:
    gone = Quorum(frozenset({replace(N2, incarnation="ffffffff")}), 1)
    o, state = leader(gone, BOTH, N3)
    behind_barrier = replace(o, server=replace(o.server, synchronous_standby_names=BARRIER))
    assert action(behind_barrier, state) == a.ApplyDcsQuorum(Quorum(gone.members | {N3}, 1))
    assert action(replace(behind_barrier, server=replace(behind_barrier.server, replicas=())), state) is None


def alone_behind_barrier(policy: Policy, leased_until_ms: int | None) -> tuple[Observation, ClusterState]:
    o, state = leader(BOTH, BOTH)
    server = replace(o.server, synchronous_standby_names=BARRIER)
    unresponsive = {N2: NOW_MS - 5000, N3: NOW_MS - 5000}
    return replace(
        o, server=server, policy=policy, last_streamed_ms=unresponsive, leased_until_ms=leased_until_ms
    ), state


def lease_action(o: Observation, *, leads: bool = True, in_doubt: bool = False) -> LeaseAction:
    return decide_lease_action(o, is_leader=leads, in_doubt=in_doubt)


def test_lease_watchdog_stays_while_server_may_commit_alone() -> None:
    """The lease is released only if commits are known to wait for standbys."""
    alone, state = leader(Quorum(BOTH.members, 0), NO_QUORUM, N2, N3)
    unresponsive = replace(alone, server=ServerView(ServerStatus.UNRESPONSIVE))
    assert lease_action(alone) is LeaseAction.RENEW
    assert lease_action(unresponsive) is LeaseAction.UNCHANGED
    assert lease_action(unresponsive, leads=False) is LeaseAction.LET_EXPIRE
    assert lease_action(alone, leads=False) is LeaseAction.LET_EXPIRE
    replaced = replace(state, epoch=state.epoch + 1, phase=EpochPhase.ELECTING)
    assert lease_action(replace(alone, cluster_state=replaced)) is LeaseAction.LET_EXPIRE
    assert lease_action(replace(alone, cluster_state=None)) is LeaseAction.RENEW_BY_GRANTS
    quorum, _ = leader(BOTH, BOTH, N2, N3)
    assert lease_action(quorum) is LeaseAction.RELEASE
    assert lease_action(quorum, in_doubt=True) is LeaseAction.RENEW


def test_degrading_leader_behind_barrier_needs_lease_to_commit_alone() -> None:
    degrading = Policy(durability=Durability.DEGRADING)
    o, state = alone_behind_barrier(degrading, NOW_MS + 1000)
    assert action(o, state) == a.ApplyDcsQuorum(Quorum(BOTH.members, 0))
    without, _ = alone_behind_barrier(degrading, None)
    assert lease_action(without) is LeaseAction.RENEW
    assert plan_membership_change(without, state) == MembershipChange(MembershipRule.LEASE_FIRST, ())
    strict, _ = alone_behind_barrier(Policy(), NOW_MS + 1000)
    assert plan_membership_change(strict, state) is None
    assert lease_action(strict) is LeaseAction.RELEASE


def test_leader_behind_barrier_lowers_num_sync_to_remaining_members() -> None:
    n4, n5 = Member("n4", "00000004"), Member("n5", "00000005")
    four = Quorum(frozenset({N2, N3, n4, n5}), 2)
    o, state = leader(four, four, N2)
    unresponsive = dict.fromkeys((N3, n4, n5), NOW_MS - 5000)
    behind_barrier = replace(
        o, server=replace(o.server, synchronous_standby_names=BARRIER), last_streamed_ms=unresponsive
    )
    assert action(behind_barrier, state) == a.ApplyDcsQuorum(Quorum(four.members, 1))


def test_leader_behind_barrier_removes_no_member() -> None:
    o, state = leader(BOTH, BOTH, N2)
    unresponsive = {N3: NOW_MS - 5000}
    behind_barrier = replace(
        o, server=replace(o.server, synchronous_standby_names=BARRIER), last_streamed_ms=unresponsive
    )
    assert action(behind_barrier, state) is None


def test_standby_that_is_not_promotable_leaves_the_quorum_and_does_not_join_it() -> None:
    policy = Policy.model_validate({"nodes": {"n3": {"promotable": False}}})
    o, state = leader(BOTH, BOTH, N2, N3)
    assert action(replace(o, policy=policy), state) == a.ApplyPostgresQuorum(ONLY_N2)
    o, state = leader(ONLY_N2, ONLY_N2, N2, N3)
    assert action(replace(o, policy=policy), state) is None


@cases(
    "status, policy, num_sync, expected",
    {
        "started by the operator": (ServerStatus.STARTING, PAUSED, 0, LeaseAction.RENEW),
        "started by the agent": (ServerStatus.STARTING, DEFAULT_POLICY, 0, LeaseAction.LET_EXPIRE),
        "synchronous": (ServerStatus.STARTING, PAUSED, 1, LeaseAction.LET_EXPIRE),
        "stopped": (ServerStatus.STOPPED, PAUSED, 0, LeaseAction.LET_EXPIRE),
    },
)
def test_starting_server_gets_the_lease_only_if_no_barrier_holds_it_back(
    status: ServerStatus, policy: Policy, num_sync: int, expected: LeaseAction
) -> None:
    o, _ = leader(any_of(num_sync, N2, N3), BOTH)
    assert lease_action(replace(o, server=ServerView(status), policy=policy)) is expected


@cases(
    "state, flush_lsn, is_verified, is_caught_up",
    {
        "at the limit": ("streaming", 100, True, True),
        "behind": ("streaming", 99, True, False),
        "nothing flushed": ("streaming", None, True, False),
        "catching up": ("catchup", 100, True, False),
        "unverified": ("streaming", 100, False, False),
    },
)
def test_new_standby_counts_once_it_has_caught_up(
    state: str, flush_lsn: Lsn | None, is_verified: bool, is_caught_up: bool
) -> None:
    server = primary(1, 100 + CATCH_UP_BYTES, replicas=(Replica(N3, state, flush_lsn, False),))
    o = observation(N1, server=server, peers={"n3": peer(N3, is_wal_verified=is_verified)})
    assert find_caught_up_members(o, make_state().with_quorum(ONLY_N2)) == ({N3} if is_caught_up else set())


def test_unverified_primary_keeps_a_synchronous_quorum() -> None:
    o, state = leader(ONLY_N2, ONLY_N2, N2, N3)
    assert action(replace(o, is_wal_verified=False), state) is None


@pytest.mark.parametrize(("is_sole_copy", "expected"), [(True, a.ApplyPostgresQuorum(ONLY_N2)), (False, None)])
def test_first_standby_becomes_synchronous_whatever_the_policy(is_sole_copy: bool, expected: a.Action | None) -> None:
    o, state = leader(any_of(0, N2), NO_QUORUM, N2)
    state = replace(state, may_serve_alone=is_sole_copy)
    o = replace(o, cluster_state=state, policy=ASYNCHRONOUS, server=replace(o.server, synchronous_standby_names=""))
    assert action(o, state) == expected


def test_sole_copy_changes_its_asynchronous_quorum_without_a_lease() -> None:
    o, state = leader(NO_QUORUM, NO_QUORUM, N2)
    state = replace(state, may_serve_alone=True)
    o = replace(o, cluster_state=state, server=replace(o.server, synchronous_standby_names=""))
    assert action(o, state) == a.ApplyDcsQuorum(any_of(0, N2))


@cases(
    "streams, expected",
    {
        "replaced": ((N2, N3), a.ApplyPostgresQuorum(ONLY_N2)),
        "no other is left": ((N3,), a.ApplyPostgresQuorum(any_of(1, N3))),
    },
)
def test_retiring_standby_leaves_the_quorum_unless_it_is_the_last(
    streams: tuple[Member, ...], expected: a.Action
) -> None:
    o, state = leader(BOTH, BOTH, *streams)
    state = state.with_node_change(NodeChange(NodeOperation.REMOVE, "n3"))
    o = replace(o, cluster_state=state, last_streamed_ms=dict.fromkeys(BOTH.members.difference(streams), 0))
    assert action(o, state) == expected
