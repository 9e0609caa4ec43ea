"""Coordination of elections by the voters."""

from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from holdfast.core.config.policy import Durability, Policy, PromotionMode
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, Member, Membership, Quorum
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.repair import RepairReport
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.ha import actions as a
from holdfast.ha.candidate_selection import ChoiceReason
from holdfast.ha.election import (
    COORDINATION_TABLE,
    coordinate,
    detect_trigger,
    find_available_members,
    find_best_candidate,
    prevote_passes,
)
from holdfast.ha.observation import ClusterStateProblem, Observation, PeerState
from tests.support.ha.builders import (
    DEGRADING,
    FRESH_MS,
    N1,
    N2,
    N3,
    NOW_MS,
    STOPPED,
    TIMEOUTS,
    any_of,
    at,
    make_health,
    make_larger_state,
    make_state,
    observation,
    participant,
    peer,
    recloned,
    report,
    standby,
)
from tests.support.ha.tables import cases

DEAD = make_health(HealthState.DEAD)


def rule_and_actions(o: Observation) -> tuple[str, tuple[a.Action, ...]]:
    coordination = coordinate(o)
    assert coordination is not None
    return coordination.rule.id, coordination.actions


def suspecting(*others: str) -> Observation:
    """Observe from N2 while it and `others` report N1 as dead; all agents respond."""
    peers = {m.node: peer(m, health_status=DEAD if m.node in others else None) for m in (N1, N3)}
    return observation(health_status=DEAD, suspected_since_ms=NOW_MS, peers=peers)


@pytest.mark.parametrize("phase", list(EpochPhase))
def test_every_detected_trigger_has_a_rule(phase: EpochPhase) -> None:
    candidate = N3 if phase is EpochPhase.PROMOTING else None
    epoch = 1 if phase is EpochPhase.SERVING else 2
    for progress_ms, kind, joined in product(
        (NOW_MS, NOW_MS - 10_000_000), HealthState, ((), (participant(N2, 2, 1, 1), participant(N3, 2, 1, 1)))
    ):
        o = observation(
            cluster_state=make_state(epoch, phase, candidate),
            progress_ms=progress_ms,
            participants=joined,
            health_status=make_health(kind, candidate or N1, epoch),
        )
        assert o.cluster_state is not None
        assert (phase, detect_trigger(o, o.cluster_state)) in COORDINATION_TABLE
        assert coordinate(o) is not None


def test_majority_opens_epoch_if_election_can_succeed() -> None:
    rule, (opened,) = rule_and_actions(suspecting("n3"))
    assert rule == "epoch.leader-failed"
    assert isinstance(opened, a.OpenEpoch)


def test_stale_votes_cause_poll_instead_of_new_epoch() -> None:
    o = replace(suspecting("n3"), peers={"n3": peer(N3, answered_ms=NOW_MS - 500, health_status=DEAD)})
    assert rule_and_actions(o) == ("epoch.leader-failed", (a.PollPeers(),))


def test_election_waits_for_voter_reconnecting_to_dcs() -> None:
    """N3's watch was connected to etcd on the failed host of N1."""
    disconnected = {"n3": peer(N3, health_status=DEAD, dcs_connected=False), "n1": PeerState(polled_ms=NOW_MS)}
    o = replace(suspecting("n3"), peers=disconnected)
    assert rule_and_actions(o) == ("epoch.leader-failed", ())
    tick_ms = NOW_MS + TIMEOUTS.busy_loop_interval_ms
    assert rule_and_actions(replace(o, now_ms=tick_ms - 1)) == ("epoch.leader-failed", ())
    assert rule_and_actions(replace(o, now_ms=tick_ms)) == ("epoch.leader-failed", (a.PollPeers(),))
    back = {**disconnected, "n3": peer(N3, answered_ms=tick_ms, health_status=DEAD)}
    assert isinstance(rule_and_actions(replace(o, peers=back, now_ms=tick_ms))[1][0], a.OpenEpoch)
    late_ms = NOW_MS + TIMEOUTS.dcs_watch_timeout_ms
    still = {**disconnected, "n3": replace(disconnected["n3"], responded_ms=late_ms)}
    assert isinstance(rule_and_actions(replace(o, peers=still, now_ms=late_ms))[1][0], a.ReportWait)
    rebuilding = {**disconnected, "n3": peer(N3, health_status=DEAD, dcs_connected=False, observed_state="rebuilding")}
    assert isinstance(rule_and_actions(replace(o, peers=rebuilding))[1][0], a.ReportWait)
    empty = {
        **disconnected,
        "n3": PeerState(
            replace(report(N3, health_status=DEAD, dcs_connected=False), member=None), NOW_MS, polled_ms=NOW_MS
        ),
    }
    assert isinstance(rule_and_actions(replace(o, peers=empty))[1][0], a.ReportWait)


def test_leader_agent_opens_epoch_without_majority() -> None:
    o = observation(
        N1,
        server=ServerView(ServerStatus.STOPPED),
        health_status=DEAD,
        suspected_since_ms=NOW_MS,
        peers={"n2": peer(N2), "n3": peer(N3)},
    )
    rule, (opened,) = rule_and_actions(o)
    assert (rule, type(opened)) == ("epoch.leader-failed", a.OpenEpoch)


def test_prevote_rejects_election_that_would_block() -> None:
    o = observation()
    assert not prevote_passes(o, make_state(), frozenset({N2}))
    assert prevote_passes(o, make_state(), frozenset({N2, N3}))
    assert prevote_passes(o, make_state(), frozenset({N1, N2}))
    assert not prevote_passes(o, make_state(), frozenset({N1}))
    alone = replace(o, policy=Policy(durability=Durability.DEGRADING))
    assert prevote_passes(alone, make_state(), frozenset({N1}))
    assert not prevote_passes(alone, make_state(), frozenset({N2}))
    busy = peer(N3, observed_state="rebuilding", health_status=DEAD)
    o = replace(suspecting("n3"), peers={"n3": busy, "n1": replace(peer(N1), responded_ms=None)})
    rule, (waits,) = rule_and_actions(o)
    assert rule == "epoch.leader-failed"
    assert isinstance(waits, a.ReportWait)
    assert "no node can be promoted safely" in waits.reason


def test_votes_from_other_epochs_or_non_voters_are_ignored() -> None:
    old = peer(N3, health_status=make_health(HealthState.DEAD, N1, 0))
    assert rule_and_actions(replace(suspecting(), peers={"n3": old}))[0] == "epoch.idle"
    non_voter = {"n3": peer(N3), "n9": peer(replace(N3, node="n9"), health_status=DEAD)}
    assert rule_and_actions(replace(suspecting(), peers=non_voter))[0] == "epoch.idle"


def test_no_election_during_failover_cooldown() -> None:
    o = replace(suspecting("n3"), last_failover_ms=NOW_MS - 100)
    assert rule_and_actions(o)[0] == "epoch.idle"


def test_votes_count_only_after_the_cooldown_that_follows_a_pause() -> None:
    o = suspecting("n3")
    assert rule_and_actions(replace(o, pause_ended_ms=NOW_MS - 100))[0] == "epoch.idle"
    expired = replace(o, pause_ended_ms=NOW_MS - o.timeouts.failover_cooldown_ms)
    assert rule_and_actions(expired)[0] == "epoch.leader-failed"


def test_leader_failure_during_switchover_starts_election() -> None:
    """Failure detection, not coordination, is responsible for ignoring the planned shutdown."""
    o = replace(suspecting("n3"), cluster_state=replace(make_state(), switchover_target="n2"), progress_ms=NOW_MS - 100)
    assert rule_and_actions(o)[0] == "epoch.leader-failed"


def electing(*joined: int, since_ms: int = 0) -> Observation:
    members = {1: N1, 2: N2, 3: N3}
    return observation(
        cluster_state=make_state(2, EpochPhase.ELECTING),
        promised_epoch=2,
        phase_since_ms=NOW_MS - since_ms,
        progress_ms=NOW_MS,
        participants=tuple(participant(members[i], 2, 1, 100) for i in joined),
        candidate_ready_since_ms=NOW_MS,
        peers={"n1": peer(N1), "n3": peer(N3)},
    )


def test_choice_waits_briefly_for_responsive_member() -> None:
    o = electing(1, 2)
    assert rule_and_actions(o) == ("epoch.choose", ())
    later = replace(o, now_ms=NOW_MS + 200)
    rule, (chosen,) = rule_and_actions(later)
    assert (rule, chosen) == ("epoch.choose", a.ChooseCandidate(N2, ChoiceReason.HAS_ALL_LEADER_WAL))


def test_winner_chooses_itself_at_once_and_others_after_grace_period() -> None:
    all_joined = electing(2, 3)
    assert rule_and_actions(all_joined) == ("epoch.choose", ())
    chosen = (a.ChooseCandidate(N3, ChoiceReason.MOST_WAL),)
    assert rule_and_actions(replace(all_joined, node="n3", member=N3)) == ("epoch.choose", chosen)
    later = replace(all_joined, now_ms=NOW_MS + all_joined.timeouts.election_grace_ms)
    assert rule_and_actions(later) == ("epoch.choose", chosen)


def test_initial_promotion_is_never_replaced() -> None:
    new = replace(make_state(1, EpochPhase.PROMOTING, N1), committed=replace(make_state().committed, epoch=0))
    o = observation(cluster_state=new, progress_ms=NOW_MS - 10_000_000)
    assert rule_and_actions(o)[0] == "epoch.idle"


def test_non_voter_does_not_coordinate() -> None:
    assert coordinate(observation(node="n9")) is None


def test_failover_waits_for_required_approval() -> None:
    o = replace(suspecting("n3"), policy=Policy(promotion=PromotionMode.APPROVED))
    rule, (waits,) = rule_and_actions(o)
    assert rule == "epoch.leader-failed"
    assert isinstance(waits, a.ReportWait)
    assert "holdfast failover approve" in waits.reason
    assert isinstance(rule_and_actions(replace(o, approved_epoch=0))[1][0], a.ReportWait)
    assert isinstance(rule_and_actions(replace(o, approved_epoch=1))[1][0], a.OpenEpoch)


def test_paused_cluster_is_not_coordinated() -> None:
    assert coordinate(replace(suspecting("n3"), policy=Policy(paused=True))) is None


NO_SYNC = make_state(2, EpochPhase.ELECTING).with_quorum(Quorum(frozenset({N2, N3}), 0))
ASYNC = Policy(durability=Durability.ASYNCHRONOUS, max_failover_lag_bytes=50)
RENEWED = LeaseRecord(N1, 1, Lsn(150))


def async_election(lease: LeaseRecord | None, renewed_ms: int, **changes: object) -> Observation:
    """Observe from N2 in the election that replaces N1, an asynchronous leader whose WAL ended at 150."""
    o = replace(electing(2), cluster_state=NO_SYNC, policy=ASYNC, lease=lease, lease_renewed_ms=renewed_ms)
    return replace(o, **changes)  # type: ignore[arg-type]


def test_old_leader_lease_is_revoked_and_must_expire() -> None:
    over_ms = NOW_MS - TIMEOUTS.leader_lease_ms * 102 // 100
    assert rule_and_actions(async_election(RENEWED, over_ms)) == ("lease.revoke", (a.RevokeLease(),))
    assert rule_and_actions(async_election(None, over_ms)) == ("lease.revoke", (a.RevokeLease(),))
    revoked = RENEWED.revoke(2, 7)
    assert rule_and_actions(async_election(revoked, over_ms + 1))[0] == "epoch.idle"
    rule, (chosen,) = rule_and_actions(async_election(revoked, over_ms, now_ms=NOW_MS + 200))
    assert (rule, chosen) == ("epoch.choose", a.ChooseCandidate(N2, ChoiceReason.WITHIN_LAG))


def test_no_wal_is_given_up_while_a_primary_under_repair_is_about_to_join() -> None:
    o = async_election(RENEWED.revoke(2, 7), NOW_MS - 60_000, candidate_ready_since_ms=NOW_MS - 1000)
    lossy = ("epoch.choose", (a.ChooseCandidate(N2, ChoiceReason.WITHIN_LAG),))
    assert rule_and_actions(replace(o, peers={"n1": peer(N1)})) == lossy
    on_standby = replace(o, peers={"n1": peer(N1, repair=RepairReport(is_repairing=True))})
    on_primary = replace(o, node="n1", member=N1, is_repairing=True)
    overdue_ms = NOW_MS - 2 * TIMEOUTS.rejoin_timeout_ms
    for waiting in (on_standby, on_primary):
        assert rule_and_actions(waiting) == ("epoch.choose", ())
        assert rule_and_actions(replace(waiting, candidate_ready_since_ms=overdue_ms)) == lossy


def test_unknown_or_excessive_wal_loss_prevents_choice() -> None:
    over_ms = NOW_MS - 60_000
    unknown = LeaseRecord(N1, 0, None).revoke(2, 0)
    far = RENEWED.revoke(2, 7)
    assert rule_and_actions(async_election(unknown, over_ms))[0] == "epoch.idle"
    assert rule_and_actions(async_election(far, over_ms, policy=Policy(max_failover_lag_bytes=49)))[0] == "epoch.idle"


def test_participating_leader_needs_no_lease_revocation() -> None:
    o = replace(electing(1, 2), cluster_state=NO_SYNC, policy=ASYNC, lease=RENEWED, now_ms=NOW_MS + 200)
    assert rule_and_actions(o)[0] == "epoch.choose"


def test_asynchronous_election_needs_standby_within_lag_limit() -> None:
    serving = replace(NO_SYNC, phase=EpochPhase.SERVING, epoch=1)
    o = replace(suspecting("n3"), cluster_state=serving, policy=ASYNC, lease=RENEWED)
    o = replace(o, peers={**o.peers, "n1": PeerState(polled_ms=NOW_MS)})
    assert isinstance(rule_and_actions(o)[1][0], a.OpenEpoch)
    far = replace(o, lease=replace(RENEWED, lsn=Lsn(151)))
    assert isinstance(rule_and_actions(far)[1][0], a.ReportWait)


def test_prevote_counts_non_quorum_standby_as_follower() -> None:
    """The quorum was narrowed to N2 before N1 failed. N3 has returned and cannot be ahead of N2."""
    narrowed = make_state().with_quorum(Quorum(frozenset({N2}), 1))
    gone = {"n1": PeerState(polled_ms=NOW_MS), "n3": peer(N3, health_status=DEAD, observed_state="stopped")}
    o = replace(suspecting("n3"), cluster_state=narrowed, peers=gone)
    assert isinstance(rule_and_actions(o)[1][0], a.OpenEpoch)
    elsewhere = {**gone, "n3": peer(N3, health_status=DEAD, observed_state="stopped", position=at(3, 100))}
    assert isinstance(rule_and_actions(replace(o, peers=elsewhere))[1][0], a.ReportWait)
    follows_candidate = replace(narrowed, epoch=3, phase=EpochPhase.PROMOTING, candidate=N1)
    rule, (opened,) = rule_and_actions(replace(o, peers=elsewhere, cluster_state=follows_candidate, progress_ms=0))
    assert (rule, type(opened)) == ("epoch.replace", a.OpenEpoch)
    later = replace(
        o, peers=elsewhere, now_ms=NOW_MS + 100, health_status=replace(DEAD, reason="no answer for 1600 ms")
    )
    assert rule_and_actions(later) == rule_and_actions(replace(o, peers=elsewhere))


SERVING = make_state()
ELECTING = SERVING.open_epoch()
GRACE_MS = TIMEOUTS.election_grace_ms
RESTART_GRACE_MS = TIMEOUTS.leader_restart_grace_ms


@cases(
    "changes, members",
    {
        "all": ({}, {N1, N2, N3}),
        "this node is rebuilt": ({"rebuilding": True}, {N1, N3}),
        "has foreign WAL": ({"server": replace(STOPPED, promoted_externally=True)}, {N1, N3}),
        "does not respond": ({"server": ServerView(ServerStatus.UNRESPONSIVE)}, {N1, N3}),
        "quorum member without a position": ({"peers": {"n3": peer(N3, position=None)}}, {N2, N3}),
        "new member without a position": ({"peers": {"n3": peer(recloned(N3), position=None)}}, {N2}),
    },
)
def test_available_members_could_join_an_election(changes: dict[str, Any], members: set[Member]) -> None:
    assert find_available_members(replace(suspecting(), **changes), SERVING, NOW_MS) == members


@cases(
    "own_lsn, other_lsn, state, passes",
    {
        "this standby": (100, 99, NO_SYNC, True),
        "the other standby": (99, 100, NO_SYNC, True),
        "neither": (99, 99, NO_SYNC, False),
        "synchronous": (100, 100, make_larger_state(4, 1), False),
        "sole copy": (100, 100, replace(NO_SYNC, may_serve_alone=True), False),
    },
)
def test_prevote_accepts_lag_only_if_asynchronous(
    own_lsn: int, other_lsn: int, state: ClusterState, passes: bool
) -> None:
    peers = {"n3": peer(N3, position=at(1, other_lsn))}
    o = observation(server=standby(1, own_lsn), peers=peers, policy=ASYNC, lease=RENEWED)
    assert prevote_passes(o, state, frozenset({N2, N3})) is passes


@cases(
    "changes, facts",
    {
        "silent": ({}, ["n1 is dead", "n1 does not answer", "n3 cannot join"]),
        "this node is rebuilt": ({"rebuilding": True}, ["n2 is being rewound"]),
        "this node does not respond": ({"server": ServerView(ServerStatus.UNRESPONSIVE)}, ["n2 cannot join"]),
    },
)
def test_blocked_failover_names_the_state_of_each_missing_node(changes: dict[str, Any], facts: list[str]) -> None:
    peers = {"n1": replace(peer(N1, NOW_MS - 1), polled_ms=NOW_MS), "n3": peer(N3, health_status=DEAD, alarm="x")}
    _, (wait,) = rule_and_actions(replace(suspecting(), peers=peers, **changes))
    assert isinstance(wait, a.ReportWait)
    assert [fact for fact in facts if fact in wait.reason] == facts


@cases(
    "o, is_suspected",
    {
        "fresh vote": (replace(suspecting(), peers={"n3": peer(N3, NOW_MS - FRESH_MS, health_status=DEAD)}), True),
        "outdated vote": (
            replace(suspecting(), peers={"n3": peer(N3, NOW_MS - FRESH_MS - 1, health_status=DEAD)}),
            False,
        ),
        "two of four": (replace(suspecting("n3"), cluster_state=make_larger_state(4, 2)), False),
        "three of five": (replace(suspecting("n1", "n3"), cluster_state=make_larger_state(5, 2)), True),
        "no own assessment": (replace(suspecting("n1", "n3"), health_status=None), False),
    },
)
def test_suspicion_needs_recent_votes_of_a_majority(o: Observation, is_suspected: bool) -> None:
    assert rule_and_actions(o)[0] == ("epoch.leader-failed" if is_suspected else "epoch.idle")


@pytest.mark.parametrize(("member", "rule"), [(N2, "epoch.candidate-failed"), (N3, "epoch.idle")])
def test_failed_candidate_is_replaced_by_the_other_voters(member: Member, rule: str) -> None:
    dead = make_health(HealthState.DEAD, N3, 2)
    peers = {m.node: peer(m, health_status=dead) for m in (N1, N2, N3) if m != member}
    o = observation(
        member, cluster_state=ELECTING.with_candidate(N3), health_status=dead, peers=peers, progress_ms=NOW_MS
    )
    assert rule_and_actions(o)[0] == rule


def test_invalid_cluster_state_is_not_coordinated() -> None:
    assert coordinate(replace(suspecting("n3"), state_problem=ClusterStateProblem.FOREIGN)) is None


@cases(
    "member, state, timeout_ms, rule",
    {
        "first election": (N1, ELECTING, 3000, "epoch.replace"),
        "third voter, an eighth later each": (N3, ELECTING, 3750, "epoch.replace"),
        "third election": (N1, make_state(4, EpochPhase.ELECTING), 12_000, "epoch.replace"),
        "limit": (N1, make_state(100, EpochPhase.ELECTING), 60_000, "epoch.replace"),
        "promotion": (N1, ELECTING.with_candidate(N2), 5000, "epoch.replace"),
        "switchover": (N2, SERVING.with_switchover_target("n2"), 11_000, "switchover.expire"),
    },
)
def test_phase_without_progress_times_out(member: Member, state: ClusterState, timeout_ms: int, rule: str) -> None:
    o = observation(member, cluster_state=state, progress_ms=NOW_MS - timeout_ms)
    assert rule_and_actions(replace(o, now_ms=NOW_MS - 1))[0] == "epoch.idle"
    assert rule_and_actions(o)[0] == rule


def find_candidate(state: ClusterState, lsns: dict[Member, int], age_ms: int = 0) -> Member | None:
    joined = tuple(participant(member, state.epoch, 1, lsn) for member, lsn in lsns.items())
    choice = find_best_candidate(observation(participants=joined, phase_since_ms=NOW_MS - age_ms), state)
    return None if choice is None else choice.candidate


@cases(
    "state, lsns, age_ms, candidate",
    {
        "standbys have time to join": (ELECTING, {N1: 100}, RESTART_GRACE_MS - 1, None),
        "they have had it": (ELECTING, {N1: 100}, RESTART_GRACE_MS, N1),
        "second asynchronous election": (replace(NO_SYNC, epoch=3), {N1: 101, N2: 100}, 0, N1),
        "third": (replace(NO_SYNC, epoch=4), {N1: 101, N2: 100}, 0, N2),
        "third, sole copy": (replace(NO_SYNC, epoch=4, may_serve_alone=True), {N1: 101, N2: 100}, 0, N1),
        "forced node has not joined": (replace(NO_SYNC, may_serve_alone=True, forced_epoch=2), {N2: 100}, 0, None),
    },
)
def test_former_primary_is_the_last_resort(
    state: ClusterState, lsns: dict[Member, int], age_ms: int, candidate: Member | None
) -> None:
    assert find_candidate(state, lsns, age_ms) == candidate


def with_n3(age_ms: int = 0, **changes: Any) -> Observation:
    """Observe from N2, which has all WAL of N1, before N3 has joined."""
    return replace(electing(1, 2), peers={"n3": peer(N3, NOW_MS - age_ms, **changes)})


def unfit(*, is_n3_unfit: bool) -> Observation:
    """Observe from N2, which lacks a library, and is the only participant so far but enough."""
    peers = {"n1": peer(N1), "n3": peer(N3, repair=RepairReport(is_unfit=is_n3_unfit))}
    state = ELECTING.with_quorum(any_of(2, N2, N3))
    return replace(electing(2), cluster_state=state, policy=DEGRADING, peers=peers, is_unfit=True)


UNVERIFIED_N1 = {"n1": peer(N1, is_wal_verified=False)}


@cases(
    "o, grace_ms",
    {
        "standby about to join": (with_n3(1000), GRACE_MS),
        "silent standby": (with_n3(1001), 0),
        "unfit candidate": (unfit(is_n3_unfit=False), RESTART_GRACE_MS),
        "the other is unfit too": (unfit(is_n3_unfit=True), GRACE_MS),
        "unverified, asynchronous": (replace(with_n3(), cluster_state=NO_SYNC, is_wal_verified=False), 3000),
        "unverified, none missing": (replace(electing(1, 2), cluster_state=NO_SYNC, peers=UNVERIFIED_N1), 0),
        "unverified, synchronous": (replace(with_n3(), is_wal_verified=False), GRACE_MS),
    },
)
def test_candidate_waits_for_nodes_that_could_improve_the_choice(o: Observation, grace_ms: int) -> None:
    assert rule_and_actions(replace(o, candidate_ready_since_ms=NOW_MS - grace_ms + 1)) == ("epoch.choose", ())
    _, actions = rule_and_actions(replace(o, candidate_ready_since_ms=NOW_MS - grace_ms))
    assert [action.candidate for action in actions if isinstance(action, a.ChooseCandidate)] == [N2]


@cases(
    "version, changes, chooses",
    {
        "same state": (ELECTING.version, {}, True),
        "later state of this epoch": ((2, 99), {}, False),
        "next epoch": ((3, 0), {}, True),
        "other cluster": ((2, 99), {"cluster_id": "other"}, True),
        "before a forced failover": ((2, 99), {"membership": Membership((2, 99), (), (), None, 1)}, True),
    },
)
def test_no_candidate_is_chosen_in_an_election_that_a_peer_has_seen_end(
    version: tuple[int, int], changes: dict[str, Any], chooses: bool
) -> None:
    o = with_n3(**{"membership": replace(ELECTING.membership, version=version), **changes})
    assert bool(rule_and_actions(replace(o, cluster_state=ELECTING, candidate_ready_since_ms=0))[1]) is chooses


def test_member_that_has_sent_no_report_has_no_position() -> None:
    o = observation(server=standby(1, 0), peers={"n3": PeerState()}, policy=ASYNC, lease=RENEWED)
    assert not prevote_passes(o, NO_SYNC, frozenset({N2, N3}))
