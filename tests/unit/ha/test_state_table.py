"""The state table: every pair of observed state and goal state, and the observations that lead to them."""

import os
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import get_args

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import EpochPhase, Member, Quorum
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.lsn import Lsn, TimelineSwitch
from holdfast.core.model.repair import RepairReport
from holdfast.core.model.server_view import ABSENT_SERVER, ServerStatus, ServerView
from holdfast.ha import actions as a
from holdfast.ha.observation import ClusterStateProblem, Observation, PeerState
from holdfast.ha.rules import NODE_RULES, expected_quorum
from holdfast.ha.state_table import (
    STATE_TABLE,
    GoalState,
    ObservedState,
    decide,
    get_goal_state,
    get_observed_state,
    get_rule,
)
from holdfast_lab.rule_tables import list_rules
from tests.support.ha.builders import (
    BARRIER,
    BOTH,
    N1,
    N2,
    N3,
    N4,
    NOW_MS,
    STOPPED,
    TIMEOUTS,
    at,
    make_initial_state,
    make_state,
    observation,
    participant,
    peer,
    primary,
    standby,
    streaming,
)
from tests.support.ha.tables import cases

ONLY_N3 = Quorum(frozenset({N3}), 1)
LEADER_N2 = replace(make_state(), committed=replace(make_state().committed, leader=N2))
REGION_GOALS = (
    GoalState.RELAY,
    GoalState.FOLLOW_RELAY,
    GoalState.REGION_FENCED,
    GoalState.REGION_DIVERGED,
    GoalState.REGION_REJOIN,
)

CLUSTER_STATES = {
    GoalState.BOOTSTRAP: None,
    GoalState.AWAIT_CLUSTER: None,
    GoalState.ALARM: None,
    GoalState.JOIN_ELECTION: make_state(2, EpochPhase.ELECTING),
    GoalState.AWAIT_ELECTION: make_state(2, EpochPhase.ELECTING),
    GoalState.PROMOTE: make_state(2, EpochPhase.PROMOTING, N2),
    GoalState.FOLLOW_CANDIDATE: make_state(2, EpochPhase.PROMOTING, N3),
    GoalState.LEAD: LEADER_N2,
    GoalState.VERIFY_WAL: LEADER_N2,
    GoalState.REJECT_WAL: LEADER_N2,
    GoalState.LEASE_EXPIRED: LEADER_N2.with_quorum(Quorum(BOTH.members, 0)),
    GoalState.LEASE_GRANTED: make_state(2, EpochPhase.ELECTING),
    GoalState.PAUSED: make_state(),
    GoalState.AWAIT_MEMBERSHIP: replace(make_state(), voters=("n1", "n3")),
    GoalState.REINIT: make_state(),
    GoalState.REPAIR_STOP: make_state(),
    GoalState.REPAIR_CLONE: make_state(),
    GoalState.UPGRADE: LEADER_N2.start_upgrade(18),
    GoalState.SWITCHOVER: replace(LEADER_N2, switchover_target="n3"),
    **dict.fromkeys(
        (GoalState.FOLLOW, GoalState.CHECK_DIVERGENCE, GoalState.AWAIT_REMOVAL, GoalState.REJOIN), make_state()
    ),
    **dict.fromkeys(REGION_GOALS, make_state(1, EpochPhase.STANDBY)),
}


@pytest.mark.parametrize(("observed_state", "goal_state"), list(product(ObservedState, GoalState)))
def test_every_state_pair_yields_safe_actions_or_is_rejected(
    observed_state: ObservedState, goal_state: GoalState
) -> None:
    if (observed_state, goal_state) not in STATE_TABLE:
        with pytest.raises(ProtocolViolationError, match=f"{observed_state.value} and goal state {goal_state.value}"):
            get_rule(observed_state, goal_state)
        return
    o = observation(
        cluster_state=CLUSTER_STATES[goal_state],
        stopped_end_of_wal=at(1, 100),
        barrier_lsn=Lsn(100),
        stopped_ms=NOW_MS - 60_000,
        unresponsive_since_ms=NOW_MS - 60_000,
        participants=(participant(N2, 2, 1, 100), participant(N3, 2, 1, 100)),
        server=primary(1, 100, BARRIER, (streaming(N3, 100),)),
    )
    actions = get_rule(observed_state, goal_state).build_actions(o)
    assert all(isinstance(action, get_args(a.Action)) for action in actions)
    # The promised epoch is persisted first. Only stopping the server may precede it, because fencing must not wait for
    # the disk.
    others = [action for action in actions if not isinstance(action, (a.StopPostgres, a.KillPostgres))]
    assert not any(isinstance(action, a.PersistPromisedEpoch) for action in others[1:])
    moving = (a.CreateClusterState, a.OpenEpoch, a.OpenSwitchoverEpoch, a.ChooseCandidate, a.CommitConfiguration)
    if get_rule(observed_state, goal_state).next_phase is None:
        assert not any(isinstance(action, moving) for action in actions)
    if goal_state is GoalState.ALARM:
        assert all(isinstance(action, (a.RaiseAlarm, a.ReadEndOfWal)) for action in actions)
    if observed_state is not ObservedState.BARRIER_REPLICATED:
        assert not any(isinstance(action, (a.ApplyPostgresQuorum, a.CommitConfiguration)) for action in actions)
    no_server_runs = [ObservedState.STOPPED, ObservedState.FOREIGN_WAL, ObservedState.ABSENT]
    if goal_state is GoalState.REINIT:  # only the operator may discard a data directory whose WAL cannot be read
        no_server_runs.append(ObservedState.WAL_END_UNKNOWN)
    if observed_state not in no_server_runs:
        assert not any(isinstance(action, (a.Rewind, a.Clone, a.Initialize)) for action in actions)


def test_table_matches_reviewed_snapshot() -> None:
    """After an intended change, regenerate the snapshot with HOLDFAST_REWRITE=1 and review the diff."""
    path = Path(__file__).with_name("leadership_table.txt")
    text = "".join(f"{row.table:8}{row.state:19} {row.input:19} {row.rule}\n" for row in list_rules())
    if os.environ.get("HOLDFAST_REWRITE") == "1":
        path.write_text(text)
    assert path.read_text() == text


def test_every_rule_is_used() -> None:
    assert {rule.id for rule in STATE_TABLE.values()} == set(NODE_RULES)
    for goal_state in GoalState:
        assert any((observed_state, goal_state) in STATE_TABLE for observed_state in ObservedState)


def test_writable_primary_is_fenced_in_any_other_epoch() -> None:
    for goal_state in (GoalState.AWAIT_ELECTION, GoalState.PROMOTE):
        assert (ObservedState.WRITABLE, goal_state) not in STATE_TABLE
    for goal_state in (
        GoalState.JOIN_ELECTION,
        GoalState.FOLLOW_CANDIDATE,
        GoalState.FOLLOW,
        GoalState.CHECK_DIVERGENCE,
        GoalState.AWAIT_REMOVAL,
        GoalState.REJOIN,
    ):
        assert STATE_TABLE[ObservedState.WRITABLE, goal_state].id in ("election.fence", "follow.fence")
    assert {STATE_TABLE[ObservedState.WRITABLE, goal_state].id for goal_state in REGION_GOALS} == {"region.stop"}


def actions_for(o: Observation) -> tuple[a.Action, ...]:
    return decide(o).actions


def test_standby_persists_epoch_then_detaches_then_joins() -> None:
    o = observation(cluster_state=make_state(2, EpochPhase.ELECTING))
    assert actions_for(o) == (a.PersistPromisedEpoch(2), a.Detach(), a.JoinElection(2))


def test_old_leader_stops_before_joining_election() -> None:
    o = observation(N1, server=primary(1, 100), cluster_state=make_state(2, EpochPhase.ELECTING), leader_address=None)
    assert actions_for(o) == (a.StopPostgres(immediate=True), a.PersistPromisedEpoch(2))


def test_standby_on_the_new_timeline_is_restarted_only_if_no_promotion_is_running() -> None:
    promoting = make_state(2, EpochPhase.PROMOTING, N2)
    o = observation(cluster_state=promoting, promised_epoch=2, leader_address=None, server=standby(2, 100))
    assert actions_for(o) == (a.StopPostgres(immediate=False),)
    assert actions_for(replace(o, server=replace(o.server, is_promoting=True))) == (a.Promote(2),)


def test_candidate_commits_only_after_barrier_is_replicated() -> None:
    promoting = make_state(2, EpochPhase.PROMOTING, N2)
    joined = (participant(N2, 2, 1, 100), participant(N3, 2, 1, 100))
    o = observation(
        cluster_state=promoting, promised_epoch=2, participants=joined, leader_address=None, server=standby(1, 100)
    )
    assert actions_for(o) == (a.Promote(2),)
    o = replace(o, server=primary(2, 120, BARRIER))
    assert actions_for(o) == (a.WriteBarrier(2), a.PollPeers())
    o = replace(o, barrier_lsn=Lsn(150), server=primary(2, 160, BARRIER, (streaming(N3, 149),)))
    assert actions_for(o) == ()
    o = replace(o, server=primary(2, 160, BARRIER, (streaming(N3, 150),)))
    (commit,) = actions_for(o)
    assert commit == a.CommitConfiguration(replace(BOTH, members=frozenset({N3})))


def test_unknown_incarnation_cannot_confirm_barrier() -> None:
    reinitialized = Member("n3", "ffffffff")
    o = observation(
        cluster_state=make_state(2, EpochPhase.PROMOTING, N2),
        promised_epoch=2,
        leader_address=None,
        barrier_lsn=Lsn(150),
        participants=(participant(N2, 2, 1, 100), participant(N3, 2, 1, 100)),
        server=primary(2, 160, BARRIER, (replace(streaming(reinitialized, 200), state="catchup"),)),
    )
    assert decide(o).rule.id == "barrier.wait"


def test_participant_with_divergent_wal_is_not_counted_for_barrier() -> None:
    o = observation(
        cluster_state=make_state(3, EpochPhase.PROMOTING, N2),
        promised_epoch=3,
        leader_address=None,
        barrier_lsn=Lsn(150),
        participants=(participant(N2, 3, 2, 100), participant(N3, 3, 1, 900)),
        server=primary(3, 160, BARRIER),
    )
    assert decide(o).rule.id == "barrier.wait"
    assert actions_for(replace(o, barrier_lsn=Lsn(1))) == ()


def test_already_promoted_candidate_restarts_as_primary() -> None:
    promoting = make_state(2, EpochPhase.PROMOTING, N2)
    o = observation(
        cluster_state=promoting, promised_epoch=2, server=STOPPED, stopped_end_of_wal=at(2, 100), leader_address=None
    )
    assert actions_for(o) == (a.StartPostgres(standby=False),)
    assert actions_for(replace(o, stopped_end_of_wal=at(1, 100))) == (a.StartPostgres(standby=True),)


def test_diverged_non_participant_cannot_confirm_barrier() -> None:
    """PostgreSQL accepts it if the divergence point is inside a WAL segment, and trusts its reported flush LSN."""
    promoting = make_state(2, EpochPhase.PROMOTING, N2)
    server = primary(2, 520, BARRIER, (streaming(N3, 600),))
    o = observation(
        N2, cluster_state=promoting, promised_epoch=2, leader_address=None, server=server, barrier_lsn=Lsn(510)
    )
    beyond = replace(o, peers={"n3": peer(N3, position=at(1, 600), promised_epoch=2)})
    assert decide(beyond).rule.id == "barrier.wait"
    assert expected_quorum(beyond) is None
    on_timeline = replace(o, peers={"n3": peer(N3, position=at(2, 600), promised_epoch=2)})
    assert expected_quorum(on_timeline) == Quorum(frozenset({N3}), 1)
    assert decide(on_timeline).rule.id == "barrier.commit"


def test_new_cluster_serves_once_a_standby_confirms() -> None:
    o = observation(
        N1, cluster_state=make_initial_state(), promised_epoch=1, leader_address=None, server=primary(1, 100, BARRIER)
    )
    o = replace(o, barrier_lsn=Lsn(90))
    assert actions_for(o) == ()
    o = replace(o, server=primary(1, 100, BARRIER, (streaming(N2, 95),)), peers={"n2": peer(N2, position=None)})
    assert actions_for(replace(o, now_ms=o.now_ms + TIMEOUTS.busy_loop_interval_ms)) == (a.PollPeers(),)
    o = replace(o, peers={"n2": peer(N2, position=at(1, 95))})
    (commit,) = actions_for(o)
    assert isinstance(commit, a.CommitConfiguration)
    assert commit.quorum.members == {N2}


def test_restarted_leader_becomes_writable_after_barrier_is_replicated() -> None:
    o = observation(N1, server=primary(1, 100, BARRIER))
    assert actions_for(o) == (a.WriteBarrier(1),)
    o = replace(o, barrier_lsn=Lsn(100), server=primary(1, 100, BARRIER, (streaming(N2, 99),)))
    assert actions_for(o) == ()
    o = replace(o, server=primary(1, 100, BARRIER, (streaming(N2, 100),)))
    assert actions_for(o) == (a.ApplyPostgresQuorum(BOTH),)


def served_by_n2() -> Observation:
    """Observe from the former leader N1 after N2 took over in epoch 2, with the divergence point at 1/100."""
    after = make_state(2, EpochPhase.PROMOTING, N2).with_leader(N2, replace(BOTH, members=frozenset({N3})))
    leader = peer(N2, status=ServerStatus.PRIMARY, position=at(2, 500), history=(TimelineSwitch(1, Lsn(100)),))
    return observation(
        N1, cluster_state=after, promised_epoch=2, server=STOPPED, peers={"n2": leader}, leader_address="n2:1"
    )


def test_former_leader_is_rewound_only_if_diverged() -> None:
    assert actions_for(served_by_n2()) == (a.ReadEndOfWal(),)
    assert actions_for(replace(served_by_n2(), stopped_end_of_wal=at(1, 100))) == (a.StartPostgres(standby=True),)
    assert actions_for(replace(served_by_n2(), stopped_end_of_wal=at(1, 101))) == (a.Rewind(N2),)
    assert actions_for(replace(served_by_n2(), stopped_end_of_wal=at(1, 100), needs_reinit=True)) == (a.Clone(N2),)


def test_node_that_diverges_while_it_awaits_a_clone_is_rewound() -> None:
    diverged = replace(served_by_n2(), stopped_end_of_wal=at(1, 101), needs_reinit=True)
    assert actions_for(diverged) == (a.Rewind(N2),)
    again = replace(diverged, server=replace(STOPPED, is_rewound=True))
    assert actions_for(again) == (a.Rewind(N2),)
    assert actions_for(replace(again, stopped_end_of_wal=at(1, 100))) == (a.Clone(N2),)


def test_quorum_member_is_not_rewound() -> None:
    o = served_by_n2()
    assert o.cluster_state is not None
    counted = o.cluster_state.with_quorum(replace(BOTH, members=frozenset({N1, N3})))
    assert decide(replace(o, cluster_state=counted, stopped_end_of_wal=at(1, 101))).rule.id == "rejoin.wait"


def test_resumed_old_primary_is_fenced() -> None:
    o = replace(served_by_n2(), server=primary(1, 900), promised_epoch=1)
    assert actions_for(o) == (a.StopPostgres(immediate=True), a.PersistPromisedEpoch(2))


def test_invalid_cluster_state_only_raises_alarm() -> None:
    fencing = {ClusterStateProblem.SUPERSEDED, ClusterStateProblem.FORCED_TWICE, ClusterStateProblem.PREDATES_GROWTH}
    for problem in set(ClusterStateProblem) - fencing:
        for server in (ABSENT_SERVER, STOPPED, standby(1, 100), primary(1, 100), primary(1, 100, BARRIER)):
            read = (
                (a.ReadEndOfWal(),) if server is STOPPED else ()
            )  # `holdfast cluster dcs rebuild` needs the end of WAL
            assert actions_for(observation(state_problem=problem, server=server)) == (
                a.RaiseAlarm(problem.description),
                *read,
            )
            assert actions_for(observation(state_problem=problem, server=server, stopped_end_of_wal=at(1, 5))) == (
                a.RaiseAlarm(problem.description),
            )
        if problem is ClusterStateProblem.POLICY_UNREADABLE:
            assert "upgrade Holdfast" in problem.description
        else:
            assert "dcs.endpoints" in problem.description or "`holdfast cluster dcs rebuild`" in problem.description


def test_leader_without_data_directory_waits_for_new_leader() -> None:
    o = observation(None, node="n1", server=ABSENT_SERVER, promised_epoch=1)
    assert decide(o).rule.id == "wait.evidence"


SWITCHED_OVER = replace(make_state(), switchover_target="n2").open_switchover_epoch(N2)
"""Cluster state after N1 has stopped and named N2 as the candidate."""


def test_switchover_target_is_promoted_without_detaching() -> None:
    """Its upstream has stopped. An elected candidate, in contrast, must detach first."""
    follows: dict[str, object] = {"server": standby(1, 100, upstream="n1:5432"), "leader_address": "n2:5432"}
    assert actions_for(observation(N2, cluster_state=SWITCHED_OVER, **follows)) == (
        a.PersistPromisedEpoch(2),
        a.Promote(2),
    )
    chosen = observation(N2, cluster_state=make_state(2, EpochPhase.PROMOTING, N2), promised_epoch=2, **follows)
    assert actions_for(chosen) == (a.Detach(),)


def test_standbys_follow_switchover_target_immediately() -> None:
    """Their WAL is a prefix of the former leader's, and therefore of the target's."""
    follows: dict[str, object] = {"server": standby(1, 90, upstream="n1:5432"), "leader_address": "n2:5432"}
    assert actions_for(observation(N3, cluster_state=SWITCHED_OVER, **follows)) == (
        a.PersistPromisedEpoch(2),
        a.Follow(N2),
    )


def test_switchover_target_serves_only_after_former_leader_is_fenced() -> None:
    """As in an election, the former leader or its quorum must have promised the new epoch."""
    marked = primary(2, 160, BARRIER, (streaming(N3, 150),))
    o = observation(
        N2, cluster_state=SWITCHED_OVER, server=marked, barrier_lsn=Lsn(150), promised_epoch=2, leader_address="n2:5432"
    )
    heard = {"n1": peer(N1, status=ServerStatus.STOPPED, position=at(1, 100)), "n3": peer(N3, position=at(1, 100))}
    assert actions_for(replace(o, peers=heard)) == ()
    by_leader = heard | {"n1": peer(N1, promised_epoch=2, status=ServerStatus.STOPPED, position=at(1, 100))}
    by_quorum = heard | {"n3": peer(N3, promised_epoch=2, position=at(1, 100))}
    assert actions_for(replace(o, peers=by_leader)) == (a.CommitConfiguration(ONLY_N3),)
    assert actions_for(replace(o, peers=by_quorum, phase_since_ms=NOW_MS - 60_000)) == (a.CommitConfiguration(ONLY_N3),)


NO_SYNC = LEADER_N2.with_quorum(Quorum(BOTH.members, 0))


def async_leader(**changes: object) -> Observation:
    o = observation(N2, cluster_state=NO_SYNC, server=primary(1, 100, ""), leader_address=None)
    return replace(o, **changes)  # type: ignore[arg-type]


def test_asynchronous_leader_is_killed_without_lease() -> None:
    assert actions_for(async_leader()) == (a.KillPostgres(),)
    assert actions_for(async_leader(leased_until_ms=NOW_MS)) == (a.KillPostgres(),)
    assert actions_for(async_leader(leased_until_ms=NOW_MS + 1)) == ()
    assert actions_for(async_leader(server=ServerView(ServerStatus.UNRESPONSIVE))) == (a.KillPostgres(),)
    paused = Policy(paused=True)
    assert actions_for(async_leader(policy=paused)) == (a.KillPostgres(),)


def test_asynchronous_leader_becomes_writable_only_with_lease() -> None:
    closed = async_leader(server=primary(1, 100, BARRIER), barrier_lsn=Lsn(100))
    assert decide(closed).rule.id == "lease.await"
    opened = decide(replace(closed, leased_until_ms=NOW_MS + 1))
    assert opened.actions == (a.ApplyPostgresQuorum(Quorum(BOTH.members, 0)),)


def test_lease_grant_delays_joining_election_until_expiry() -> None:
    o = observation(cluster_state=make_state(2, EpochPhase.ELECTING), lease_granted_until_ms=NOW_MS + 1)
    assert decide(o).rule.id == "lease.grant-wait"
    assert decide(replace(o, now_ms=NOW_MS + 1)).rule.id == "election.detach"
    assert decide(replace(o, promised_epoch=2)).rule.id == "election.detach"


def test_paused_node_takes_no_action() -> None:
    paused = Policy(paused=True)
    for o in (
        observation(policy=paused, cluster_state=make_state(2, EpochPhase.ELECTING)),
        observation(policy=paused, server=ServerView(ServerStatus.STOPPED)),
        observation(N1, policy=paused, server=primary(1, 100), leader_address=None),
    ):
        assert decide(o).rule.id == "pause.observe"
        assert actions_for(o) == ()


def test_primary_promoted_for_superseded_epoch_is_stopped() -> None:
    """`pg_promote` cannot be cancelled: a promotion for epoch 2 may finish when epoch 3 has the same candidate."""
    late = observation(
        N2, server=primary(2, 100, BARRIER), cluster_state=make_state(3, EpochPhase.PROMOTING, N2), promised_epoch=3
    )
    assert actions_for(late) == (a.StopPostgres(immediate=True),)
    assert actions_for(replace(late, server=primary(3, 100, BARRIER))) == (a.WriteBarrier(3), a.PollPeers())


def test_standby_streaming_without_slot_is_reattached() -> None:
    """Older agents allowed this. Without a slot, a lingering connection could count twice towards the quorum."""
    o = observation(peers={"n1": peer(N1, NOW_MS, status=ServerStatus.PRIMARY, position=at(1, 120))})
    assert actions_for(o) == ()
    slotless = replace(o, server=replace(o.server, uses_own_slot=False))
    assert decide(slotless).goal_state is GoalState.FOLLOW
    assert any(isinstance(action, a.Follow) for action in actions_for(slotless))
    wrong_upstream = replace(o, server=replace(o.server, upstream_host="n9:1"))
    assert actions_for(slotless) == actions_for(wrong_upstream)


def test_every_state_transition_increases_version() -> None:
    states = [make_state()]
    states.append(states[-1].with_quorum(BOTH))
    states.append(states[-1].with_switchover_target("n2"))
    states.append(states[-1].open_epoch())
    states.append(states[-1].with_candidate(N2))
    states.append(states[-1].with_leader(N2, BOTH))
    versions = [r.version for r in states]
    assert versions == sorted(set(versions))


LEADING = observation(N1, server=primary(1, 100))
REPAIRED = observation(
    peers={"n1": peer(N1, status=ServerStatus.PRIMARY)}, cluster_state=make_state().with_quorum(ONLY_N3)
)
JOINED = observation(cluster_state=make_state(2, EpochPhase.ELECTING), participants=(participant(N2, 2, 1, 100),))
PROMOTED = observation(cluster_state=make_state(2, EpochPhase.PROMOTING, N2), server=primary(2, 100))


@cases(
    "o, goal_state",
    {
        "first node": (observation(cluster_state=None, bootstrap_requested=True), "bootstrap"),
        "other new node": (observation(cluster_state=None), "await_cluster"),
        "local upgrade": (observation(is_upgrading=True), "upgrade"),
        "upgrade of the cluster": (observation(cluster_state=make_state().start_upgrade(18)), "upgrade"),
        "unverified primary that commits": (replace(LEADING, is_wal_verified=False), "lead"),
        "unverified primary that is stopped": (replace(LEADING, is_wal_verified=False, server=STOPPED), "verify_wal"),
        "unverified candidate": (replace(PROMOTED, is_wal_verified=False), "verify_wal"),
        "restart": (replace(REPAIRED, needs_restart=True), "repair_stop"),
        "copy in progress": (replace(REPAIRED, needs_reinit=True), "follow"),
        "copy complete": (replace(REPAIRED, needs_reinit=True, has_staged_clone=True), "repair_clone"),
        "copy complete, in the quorum": (observation(needs_reinit=True, has_staged_clone=True), "repair_stop"),
        "joined": (replace(JOINED, promised_epoch=2), "await_election"),
        "joined, but the promise was lost": (JOINED, "join_election"),
        "streams from the primary": (observation(), "follow"),
        "streams from another server": (observation(leader_address="n3:1"), "check_divergence"),
    },
)
def test_goal_state_follows_from_the_observation(o: Observation, goal_state: str) -> None:
    assert get_goal_state(o, get_observed_state(o)) == goal_state


@pytest.mark.parametrize("is_own", [False, True])
def test_observation_combines_this_node_with_the_reports(is_own: bool) -> None:
    marked = peer(N1, has_virtual_address=True, repair=RepairReport(is_unfit=True), is_wal_verified=False)
    peers = {"n1": marked, "n3": peer(N3, repair=RepairReport()), "n4": peer(N4), "n5": PeerState()}
    o = observation(peers=peers, has_virtual_address=is_own, is_unfit=is_own, is_wal_verified=not is_own)
    expected = {N1, N2} if is_own else {N1}
    assert o.unverified_members == expected
    assert o.virtual_address_holders == o.unfit_nodes == {member.node for member in expected}
