"""The leadership table: every pair of it, and the situations and duties that lead to the pairs."""

from __future__ import annotations

import os
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import get_args

import pytest

from holdfast.config.policy import Policy
from holdfast.ha import actions as a
from holdfast.ha.observation import ClusterStateProblem, Observation
from holdfast.ha.rules import NODE_RULES, expected_quorum
from holdfast.ha.state_table import STATE_TABLE, GoalState, ObservedState, decide, get_rule
from holdfast.model.cluster_state import EpochPhase, Member, Quorum
from holdfast.model.errors import ProtocolViolationError
from holdfast.model.lsn import Lsn, TimelineSwitch
from holdfast.model.server_view import ABSENT_SERVER, ServerStatus, ServerView
from holdfast.ops.rule_tables import list_rules
from tests.support.ha.builders import (
    BARRIER,
    BOTH,
    N1,
    N2,
    N3,
    NOW_MS,
    TIMEOUTS,
    at,
    new_register,
    observation,
    peer,
    primary,
    recruit,
    register,
    standby,
    streaming,
)

STOPPED = ServerView(ServerStatus.STOPPED)
ONLY_N3 = Quorum(frozenset({N3}), 1)
LEADER_N2 = replace(register(), committed=replace(register().committed, leader=N2))

REGISTERS = {
    GoalState.BOOTSTRAP: None,
    GoalState.AWAIT_CLUSTER: None,
    GoalState.ALARM: None,
    GoalState.JOIN_ELECTION: register(2, EpochPhase.ELECTING),
    GoalState.AWAIT_ELECTION: register(2, EpochPhase.ELECTING),
    GoalState.PROMOTE: register(2, EpochPhase.PROMOTING, N2),
    GoalState.FOLLOW_CANDIDATE: register(2, EpochPhase.PROMOTING, N3),
    GoalState.LEAD: LEADER_N2,
    GoalState.LEASE_EXPIRED: LEADER_N2.with_quorum(Quorum(BOTH.members, 0)),
    GoalState.LEASE_GRANTED: register(2, EpochPhase.ELECTING),
    GoalState.PAUSED: register(),
    GoalState.SWITCHOVER: replace(LEADER_N2, switchover_target="n3"),
    **dict.fromkeys(
        (GoalState.FOLLOW, GoalState.CHECK_DIVERGENCE, GoalState.AWAIT_REMOVAL, GoalState.REJOIN), register()
    ),
}


@pytest.mark.parametrize(("situation", "duty"), list(product(ObservedState, GoalState)))
def test_every_pair_asks_for_actions_or_is_refused(situation: ObservedState, duty: GoalState) -> None:
    if (situation, duty) not in STATE_TABLE:
        with pytest.raises(ProtocolViolationError, match=f"{situation.value} and goal state {duty.value}"):
            get_rule(situation, duty)
        return
    o = observation(
        cluster_state=REGISTERS[duty], stopped_end_of_wal=at(1, 100), barrier_lsn=Lsn(100), stopped_ms=NOW_MS - 60_000,
        unresponsive_since_ms=NOW_MS - 60_000, participants=(recruit(N2, 2, 1, 100), recruit(N3, 2, 1, 100)),
        server=primary(1, 100, BARRIER, (streaming(N3, 100),)),
    )  # fmt: skip
    actions = get_rule(situation, duty).build_actions(o)
    assert all(isinstance(action, get_args(a.Action)) for action in actions)
    # A promise comes before anything that it is about, and nobody acknowledges or touches data under an alarm.
    # The promise comes first: only what ends the own server may come before it, for that must not wait for a disk.
    others = [action for action in actions if not isinstance(action, (a.StopPostgres, a.KillPostgres))]
    assert not any(isinstance(action, a.PersistPromisedEpoch) for action in others[1:])
    moving = (a.CreateClusterState, a.OpenEpoch, a.OpenSwitchoverEpoch, a.ChooseCandidate, a.CommitConfiguration)
    if get_rule(situation, duty).next_phase is None:
        assert not any(isinstance(action, moving) for action in actions)
    if duty is GoalState.ALARM:
        assert all(isinstance(action, (a.RaiseAlarm, a.ReadEndOfWal)) for action in actions)
    if situation is not ObservedState.BARRIER_REPLICATED:
        assert not any(isinstance(action, (a.ApplyPostgresQuorum, a.CommitConfiguration)) for action in actions)
    if situation not in (ObservedState.STOPPED, ObservedState.FOREIGN_WAL, ObservedState.ABSENT):  # no server runs
        assert not any(isinstance(action, (a.Rewind, a.Clone, a.Initialize)) for action in actions)


def test_the_table_is_the_one_that_was_reviewed() -> None:
    """A change of the table shows as a change of this file; rewrite it with HOLDFAST_REWRITE=1 and explain the diff."""
    path = Path(__file__).with_name("leadership_table.txt")
    text = "".join(f"{row.table:8}{row.state:19} {row.input:19} {row.rule}\n" for row in list_rules())
    if os.environ.get("HOLDFAST_REWRITE") == "1":
        path.write_text(text)
    assert path.read_text() == text


def test_every_rule_is_used() -> None:
    assert {rule.id for rule in STATE_TABLE.values()} == set(NODE_RULES)
    for duty in GoalState:
        assert any((situation, duty) in STATE_TABLE for situation in ObservedState)


def test_a_node_that_acknowledges_is_never_merely_asked_to_wait_for_another_epoch() -> None:
    for duty in (GoalState.AWAIT_ELECTION, GoalState.PROMOTE):
        assert (ObservedState.WRITABLE, duty) not in STATE_TABLE
    for duty in (
        GoalState.JOIN_ELECTION,
        GoalState.FOLLOW_CANDIDATE,
        GoalState.FOLLOW,
        GoalState.CHECK_DIVERGENCE,
        GoalState.AWAIT_REMOVAL,
        GoalState.REJOIN,
    ):
        assert STATE_TABLE[ObservedState.WRITABLE, duty].id in ("election.fence", "follow.fence")


def acts(o: Observation) -> tuple[a.Action, ...]:
    return decide(o).actions


def test_a_recruit_promises_then_detaches_then_reports() -> None:
    o = observation(cluster_state=register(2, EpochPhase.ELECTING))
    assert acts(o) == (a.PersistPromisedEpoch(2), a.Detach(), a.JoinElection(2))


def test_the_old_leader_joins_by_stopping() -> None:
    o = observation(N1, server=primary(1, 100), cluster_state=register(2, EpochPhase.ELECTING), leader_address=None)
    assert acts(o) == (a.StopPostgres(immediate=True), a.PersistPromisedEpoch(2))


def test_a_candidate_stays_closed_until_its_record_is_on_the_quorum() -> None:
    promoting = register(2, EpochPhase.PROMOTING, N2)
    joined = (recruit(N2, 2, 1, 100), recruit(N3, 2, 1, 100))
    o = observation(
        cluster_state=promoting, promised_epoch=2, participants=joined, leader_address=None, server=standby(1, 100)
    )
    assert acts(o) == (a.Promote(2),)
    o = replace(o, server=primary(2, 120, BARRIER))
    assert acts(o) == (a.WriteBarrier(2), a.PollPeers())
    o = replace(o, barrier_lsn=Lsn(150), server=primary(2, 160, BARRIER, (streaming(N3, 149),)))
    assert acts(o) == ()
    o = replace(o, server=primary(2, 160, BARRIER, (streaming(N3, 150),)))
    (commit,) = acts(o)
    assert commit == a.CommitConfiguration(replace(BOTH, members=frozenset({N3})))


def test_a_stranger_cannot_carry_the_barrier() -> None:
    stranger = Member("n3", "ffffffff")
    o = observation(
        cluster_state=register(2, EpochPhase.PROMOTING, N2), promised_epoch=2, leader_address=None, barrier_lsn=Lsn(150),
        participants=(recruit(N2, 2, 1, 100), recruit(N3, 2, 1, 100)),
        server=primary(2, 160, BARRIER, (replace(streaming(stranger, 200), state="catchup"),)),
    )  # fmt: skip
    assert decide(o).rule.id == "barrier.wait"


def test_who_has_log_beyond_the_candidates_is_not_counted_on() -> None:
    o = observation(
        cluster_state=register(3, EpochPhase.PROMOTING, N2), promised_epoch=3, leader_address=None, barrier_lsn=Lsn(150),
        participants=(recruit(N2, 3, 2, 100), recruit(N3, 3, 1, 900)),
        server=primary(3, 160, BARRIER),
    )  # fmt: skip
    assert decide(o).rule.id == "barrier.wait"
    assert acts(replace(o, barrier_lsn=Lsn(1))) == ()


def test_a_candidate_that_was_promoted_before_it_stopped_starts_as_a_primary() -> None:
    promoting = register(2, EpochPhase.PROMOTING, N2)
    o = observation(
        cluster_state=promoting, promised_epoch=2, server=STOPPED, stopped_end_of_wal=at(2, 100), leader_address=None
    )
    assert acts(o) == (a.StartPostgres(standby=False),)
    assert acts(replace(o, stopped_end_of_wal=at(1, 100))) == (a.StartPostgres(standby=True),)


def test_a_standby_that_joined_no_epoch_and_goes_beyond_the_fork_confirms_no_barrier() -> None:
    """PostgreSQL lets it in while the fork lies within a segment, and takes its word for what it does not have."""
    promoting = register(2, EpochPhase.PROMOTING, N2)
    log = primary(2, 520, BARRIER, (streaming(N3, 600),))
    o = observation(
        N2, cluster_state=promoting, promised_epoch=2, leader_address=None, server=log, barrier_lsn=Lsn(510)
    )
    beyond = replace(o, peers={"n3": peer(N3, position=at(1, 600), promised_epoch=2)})
    assert decide(beyond).rule.id == "barrier.wait"
    assert expected_quorum(beyond) is None
    fits = replace(o, peers={"n3": peer(N3, position=at(2, 600), promised_epoch=2)})
    assert expected_quorum(fits) == Quorum(frozenset({N3}), 1)
    assert decide(fits).rule.id == "barrier.commit"


def test_a_new_cluster_serves_once_a_standby_confirms() -> None:
    o = observation(
        N1, cluster_state=new_register(), promised_epoch=1, leader_address=None, server=primary(1, 100, BARRIER)
    )
    o = replace(o, barrier_lsn=Lsn(90))
    assert acts(o) == ()
    o = replace(o, server=primary(1, 100, BARRIER, (streaming(N2, 95),)), peers={"n2": peer(N2, position=None)})
    assert acts(replace(o, now_ms=o.now_ms + TIMEOUTS.busy_loop_interval_ms)) == (a.PollPeers(),)
    o = replace(o, peers={"n2": peer(N2, position=at(1, 95))})
    (commit,) = acts(o)
    assert isinstance(commit, a.CommitConfiguration)
    assert commit.quorum.members == {N2}


def test_a_lost_leader_restarts_only_after_the_others_had_their_time() -> None:
    o = observation(N1, server=STOPPED, stopped_end_of_wal=at(1, 100), stopped_ms=NOW_MS - 10, seen_alive=True)
    assert acts(o) == ()
    assert acts(replace(o, stopped_ms=NOW_MS - 5000)) == (a.StartPostgres(standby=False),)
    assert acts(replace(o, seen_alive=False)) == (a.StartPostgres(standby=False),)


def test_a_restarted_leader_opens_when_its_marker_is_on_the_quorum() -> None:
    o = observation(N1, server=primary(1, 100, BARRIER))
    assert acts(o) == (a.WriteBarrier(1),)
    o = replace(o, barrier_lsn=Lsn(100), server=primary(1, 100, BARRIER, (streaming(N2, 99),)))
    assert acts(o) == ()
    o = replace(o, server=primary(1, 100, BARRIER, (streaming(N2, 100),)))
    assert acts(o) == (a.ApplyPostgresQuorum(BOTH),)


def served_by_n2() -> Observation:
    """The cluster after N2 took over in epoch 2; the fork is at 1/100; N1 has the directory that led before."""
    after = register(2, EpochPhase.PROMOTING, N2).with_leader(N2, replace(BOTH, members=frozenset({N3})))
    leader = peer(N2, status=ServerStatus.PRIMARY, position=at(2, 500), history=(TimelineSwitch(1, Lsn(100)),))
    return observation(
        N1, cluster_state=after, promised_epoch=2, server=STOPPED, peers={"n2": leader}, leader_address="n2:1"
    )


def test_log_up_to_the_fork_follows_and_log_beyond_it_is_rewound() -> None:
    assert acts(served_by_n2()) == (a.ReadEndOfWal(),)
    assert acts(replace(served_by_n2(), stopped_end_of_wal=at(1, 100))) == (a.StartPostgres(standby=True),)
    assert acts(replace(served_by_n2(), stopped_end_of_wal=at(1, 101))) == (a.Rewind(N2),)
    assert acts(replace(served_by_n2(), stopped_end_of_wal=at(1, 100), needs_reinit=True)) == (a.Clone(N2),)


def test_a_directory_that_the_quorum_names_is_not_touched() -> None:
    o = served_by_n2()
    assert o.cluster_state is not None
    counted = o.cluster_state.with_quorum(replace(BOTH, members=frozenset({N1, N3})))
    assert decide(replace(o, cluster_state=counted, stopped_end_of_wal=at(1, 101))).rule.id == "rejoin.wait"


def test_an_old_primary_that_wakes_up_is_fenced() -> None:
    o = replace(served_by_n2(), server=primary(1, 900), promised_epoch=1)
    assert acts(o) == (a.StopPostgres(immediate=True), a.PersistPromisedEpoch(2))


def test_a_register_that_must_not_be_obeyed_touches_nothing() -> None:
    for trouble in ClusterStateProblem:
        for server in (ABSENT_SERVER, STOPPED, standby(1, 100), primary(1, 100), primary(1, 100, BARRIER)):
            read = (a.ReadEndOfWal(),) if server is STOPPED else ()  # whoever recovers the register has to know
            assert acts(observation(state_problem=trouble, server=server)) == (a.RaiseAlarm(trouble.description), *read)
            assert acts(observation(state_problem=trouble, server=server, stopped_end_of_wal=at(1, 5))) == (
                a.RaiseAlarm(trouble.description),
            )
        assert "dcs.endpoints" in trouble.description or "`holdfast dcs rebuild`" in trouble.description


def test_a_leader_whose_directory_was_lost_waits_for_another_leader() -> None:
    o = observation(None, node="n1", server=ABSENT_SERVER, promised_epoch=1)
    assert decide(o).rule.id == "wait.evidence"


def test_a_hand_over_opens_the_epoch_only_when_the_target_has_everything() -> None:
    yielding = replace(register(), switchover_target="n2")
    o = observation(N1, cluster_state=yielding, server=STOPPED, stopped_end_of_wal=at(1, 100), stopped_ms=NOW_MS - 10)
    assert acts(replace(o, peers={"n2": peer(N2, position=at(1, 99))})) == (a.PollPeers(),)
    assert acts(replace(o, peers={"n2": peer(N2, position=at(1, 100))})) == (a.OpenSwitchoverEpoch(N2),)
    late = replace(o, peers={"n2": peer(N2, position=at(1, 99))}, stopped_ms=NOW_MS - 60_000)
    assert acts(late) == (a.StartPostgres(standby=False),)
    again = replace(o, server=primary(1, 120, BARRIER), stopped_ms=None)
    assert acts(again) == (a.CancelSwitchover(),)


HANDED_OVER = replace(register(), switchover_target="n2").open_switchover_epoch(N2)
"""N1 has stopped and named N2, which is to be promoted."""


def test_a_leader_that_handed_over_starts_when_it_takes_nothing_from_the_barrier() -> None:
    start, grace_ms = a.StartPostgres(standby=True), 2 * TIMEOUTS.election_grace_ms
    stopped: dict[str, object] = {"server": STOPPED, "stopped_end_of_wal": at(1, 100), "promised_epoch": 1}
    early = NOW_MS - grace_ms + 1
    assert acts(observation(N1, cluster_state=HANDED_OVER, phase_since_ms=early, **stopped)) == (
        a.PersistPromisedEpoch(2),
    )
    assert acts(observation(N1, cluster_state=HANDED_OVER, phase_since_ms=early - 1, **stopped)) == (
        a.PersistPromisedEpoch(2),
        start,
    )
    alone = HANDED_OVER.with_quorum(Quorum(frozenset({N2}), 1))
    assert acts(observation(N1, cluster_state=alone, phase_since_ms=NOW_MS, **stopped))[-1] == start, (
        "nobody else could confirm"
    )


def test_who_was_named_by_the_leader_is_promoted_as_it_is() -> None:
    """Nobody can send it log any more; a candidate that was chosen among recruits must have let go before."""
    follows: dict[str, object] = {"server": standby(1, 100, upstream="n1:5432"), "leader_address": "n2:5432"}
    assert acts(observation(N2, cluster_state=HANDED_OVER, **follows)) == (a.PersistPromisedEpoch(2), a.Promote(2))
    chosen = observation(N2, cluster_state=register(2, EpochPhase.PROMOTING, N2), promised_epoch=2, **follows)
    assert acts(chosen) == (a.Detach(),)


def test_others_follow_whom_the_leader_has_named() -> None:
    """Their log is a prefix of the leader's, and so of the candidate's, before that one can say so."""
    follows: dict[str, object] = {"server": standby(1, 90, upstream="n1:5432"), "leader_address": "n2:5432"}
    assert acts(observation(N3, cluster_state=HANDED_OVER, **follows)) == (a.PersistPromisedEpoch(2), a.Follow(N2))


def test_who_was_named_serves_only_when_the_former_leader_can_lead_no_more() -> None:
    """As recruits promise before anybody is chosen among them."""
    marked = primary(2, 160, BARRIER, (streaming(N3, 150),))
    o = observation(
        N2, cluster_state=HANDED_OVER, server=marked, barrier_lsn=Lsn(150), promised_epoch=2, leader_address="n2:5432"
    )
    heard = {"n1": peer(N1, status=ServerStatus.STOPPED, position=at(1, 100)), "n3": peer(N3, position=at(1, 100))}
    assert acts(replace(o, peers=heard)) == ()
    by_leader = heard | {"n1": peer(N1, promised_epoch=2, status=ServerStatus.STOPPED, position=at(1, 100))}
    by_quorum = heard | {"n3": peer(N3, promised_epoch=2, position=at(1, 100))}
    assert acts(replace(o, peers=by_leader)) == (a.CommitConfiguration(ONLY_N3),)
    assert acts(replace(o, peers=by_quorum, phase_since_ms=NOW_MS - 60_000)) == (a.CommitConfiguration(ONLY_N3),)


LOCAL = LEADER_N2.with_quorum(Quorum(BOTH.members, 0))


def local_leader(**changes: object) -> Observation:
    o = observation(N2, cluster_state=LOCAL, server=primary(1, 100, ""), leader_address=None)
    return replace(o, **changes)  # type: ignore[arg-type]


def test_a_leader_that_acknowledges_alone_is_killed_without_the_lease() -> None:
    assert acts(local_leader()) == (a.KillPostgres(),)
    assert acts(local_leader(leased_until_ms=NOW_MS)) == (a.KillPostgres(),)
    assert acts(local_leader(leased_until_ms=NOW_MS + 1)) == ()
    assert acts(local_leader(server=ServerView(ServerStatus.UNRESPONSIVE))) == (a.KillPostgres(),)
    paused = Policy(paused=True)
    assert acts(local_leader(policy=paused)) == (a.KillPostgres(),)


def test_a_closed_leader_opens_to_local_commits_only_with_the_lease() -> None:
    closed = local_leader(server=primary(1, 100, BARRIER), barrier_lsn=Lsn(100))
    assert decide(closed).rule.id == "lease.await"
    opened = decide(replace(closed, leased_until_ms=NOW_MS + 1))
    assert opened.actions == (a.ApplyPostgresQuorum(Quorum(BOTH.members, 0)),)


def test_a_word_given_to_the_leader_binds_until_its_time() -> None:
    o = observation(cluster_state=register(2, EpochPhase.ELECTING), lease_granted_until_ms=NOW_MS + 1)
    assert decide(o).rule.id == "lease.grant-wait"
    assert decide(replace(o, now_ms=NOW_MS + 1)).rule.id == "election.detach"
    assert decide(replace(o, promised_epoch=2)).rule.id == "election.detach"


def test_paused_means_hands_off() -> None:
    paused = Policy(paused=True)
    for o in (
        observation(policy=paused, cluster_state=register(2, EpochPhase.ELECTING)),
        observation(policy=paused, server=ServerView(ServerStatus.STOPPED)),
        observation(N1, policy=paused, server=primary(1, 100), leader_address=None),
    ):
        assert decide(o).rule.id == "pause.observe"
        assert acts(o) == ()


def test_what_was_promoted_for_a_replaced_epoch_begins_anew() -> None:
    """`pg_promote` cannot be taken back: a promotion of epoch 2 may end when epoch 3 has the same candidate."""
    late = observation(
        N2, server=primary(2, 100, BARRIER), cluster_state=register(3, EpochPhase.PROMOTING, N2), promised_epoch=3
    )
    assert acts(late) == (a.StopPostgres(immediate=True),)
    assert acts(replace(late, server=primary(3, 100, BARRIER))) == (a.WriteBarrier(3), a.PollPeers())


def test_a_standby_that_streams_through_no_slot_is_attached_anew() -> None:
    """An agent of an older version let it: a connection of it that lingers could be counted beside the next."""
    o = observation(peers={"n1": peer(N1, NOW_MS, status=ServerStatus.PRIMARY, position=at(1, 120))})
    assert acts(o) == ()
    slotless = replace(o, server=replace(o.server, uses_own_slot=False))
    assert decide(slotless).goal_state is GoalState.FOLLOW
    assert any(isinstance(action, a.Follow) for action in acts(slotless))
    astray = replace(o, server=replace(o.server, upstream_host="n9:1"))
    assert acts(slotless) == acts(astray)


def test_what_is_new_in_a_register_is_written_down_once_it_is_quiet() -> None:
    """Not on the way of a failover: nobody waits for that write."""
    followed = register().with_quorum(BOTH)
    o = observation(cluster_state=followed, persisted_version=(1, 0))
    assert (decide(o).rule.id, acts(o)) == ("follow.steady", (a.PersistStateVersion((1, 1)),))
    assert acts(replace(o, persisted_version=(1, 1))) == ()
    o = observation(
        N1, cluster_state=followed, persisted_version=(1, 0), server=primary(1, 100, str(BOTH)), leader_address=None
    )
    assert (decide(o).rule.id, acts(o)) == ("serve.steady", (a.PersistStateVersion((1, 1)),))


def test_every_register_is_newer_than_the_one_it_was_made_from() -> None:
    registers = [register()]
    registers.append(registers[-1].with_quorum(BOTH))
    registers.append(registers[-1].with_switchover_target("n2"))
    registers.append(registers[-1].open_epoch())
    registers.append(registers[-1].with_candidate(N2))
    registers.append(registers[-1].with_leader(N2, BOTH))
    ages = [r.version for r in registers]
    assert ages == sorted(set(ages))
