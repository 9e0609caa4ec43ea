"""The actions of the node rules whose actions depend on the observation. `test_state_table` covers their selection."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.cluster_state import NO_QUORUM, ClusterState, EpochPhase, Member, Quorum
from holdfast.core.model.server_view import Replica, ServerStatus, ServerView, Upstream
from holdfast.ha import actions as a
from holdfast.ha.observation import FENCING_PROBLEMS, ClusterStateProblem, Observation, PeerState
from holdfast.ha.rules import NODE_RULES, planned_quorum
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
    any_of,
    at,
    make_state,
    observation,
    participant,
    peer,
    primary,
    recloned,
    standby,
    streaming,
)
from tests.support.ha.tables import cases

SERVING = make_state()
ELECTED = make_state(2, EpochPhase.PROMOTING, N2)
SWITCHING = SERVING.with_switchover_target("n2")
SWITCHED = SWITCHING.open_switchover_epoch(N2)
STANDBY_REGION = make_state(1, EpochPhase.STANDBY)
SOLE_COPY = replace(SERVING.with_quorum(NO_QUORUM), may_serve_alone=True)
UPGRADING = SERVING.start_upgrade(18)
END = at(1, 100)
START_PRIMARY = a.StartPostgres(standby=False)
START_STANDBY = a.StartPostgres(standby=True)
STOP = a.StopPostgres(immediate=False)
STOP_AT_ONCE = a.StopPostgres(immediate=True)
PROMISE = a.PersistPromisedEpoch(2)
DRAIN_MS = TIMEOUTS.switchover_drain_timeout_ms
RELAY_ADDRESS = Upstream("n1", "n1", 5432)


def act(rule: str, o: Observation) -> list[a.Action]:
    return list(NODE_RULES[rule].build_actions(o))


def stopped(member: Member, for_ms: int | None, **changes: Any) -> Observation:
    stopped_ms = None if for_ms is None else NOW_MS - for_ms
    return replace(observation(member, server=STOPPED, stopped_end_of_wal=END, stopped_ms=stopped_ms), **changes)


@cases(
    "changes, delay_ms",
    {
        "crash": ({"seen_alive": True}, TIMEOUTS.leader_restart_grace_ms),
        "boot": ({}, 0),
        "crash of the sole copy": ({"seen_alive": True, "cluster_state": SOLE_COPY}, TIMEOUTS.leader_restart_grace_ms),
        "boot of the sole copy, after two polls": ({"cluster_state": SOLE_COPY}, 1800),
    },
)
def test_stopped_primary_restarts_after_its_delay(changes: dict[str, Any], delay_ms: int) -> None:
    assert act("serve.restart", stopped(N1, delay_ms - 1, **changes)) == []
    assert act("serve.restart", stopped(N1, delay_ms, **changes)) == [START_PRIMARY]


@cases(
    "rule, changes, is_stored",
    {
        "newer": ("follow.steady", {}, True),
        "stored": ("follow.steady", {"persisted_version": SERVING.version}, False),
        "no identity": ("follow.steady", {"cluster_id": None}, False),
        "promotion": ("follow.steady", {"cluster_state": ELECTED}, False),
        "switchover": ("follow.steady", {"cluster_state": SWITCHING}, False),
        "clients resume": ("serve.steady", {"last_failover_ms": NOW_MS - 499}, False),
        "clients have resumed": ("serve.steady", {"last_failover_ms": NOW_MS - 500}, True),
        "standby region": ("region.steady", {"cluster_state": STANDBY_REGION}, True),
        "fenced region": ("region.wait", {"cluster_state": STANDBY_REGION}, True),
        "paused": ("pause.observe", {}, False),
        "upgrade": ("upgrade.wait", {"cluster_state": UPGRADING}, True),
        "stored upgrade": ("upgrade.wait", {"cluster_state": UPGRADING, "persisted_version": UPGRADING.version}, False),
        "abandoned upgrade": ("upgrade.wait", {"cluster_state": UPGRADING.abandon_upgrade()}, False),
    },
)
def test_version_is_stored_when_that_delays_nothing(rule: str, changes: dict[str, Any], is_stored: bool) -> None:
    o = observation(**{"persisted_version": (0, 0), **changes})
    assert o.cluster_state is not None
    assert act(rule, o) == ([a.PersistStateVersion(o.cluster_state.version)] if is_stored else [])


@cases(
    "o, expected",
    {
        "complete": (stopped(N1, 0, peers={"n2": peer(N2)}), a.OpenSwitchoverEpoch(N2)),
        "complete but late": (stopped(N1, 60_000, peers={"n2": peer(N2)}), a.OpenSwitchoverEpoch(N2)),
        "behind": (stopped(N1, DRAIN_MS, peers={"n2": peer(N2, position=at(1, 99))}), a.PollPeers()),
        "other timeline": (stopped(N1, 0, peers={"n2": peer(N2, position=at(2, 100))}), a.PollPeers()),
        "unknown position": (stopped(N1, None, peers={"n2": peer(N2, position=None)}), a.PollPeers()),
        "unverified": (stopped(N1, 0, peers={"n2": peer(N2, is_wal_verified=False)}), a.PollPeers()),
        "timeout": (stopped(N1, DRAIN_MS + 1), START_PRIMARY),
        "slot would be lost": (stopped(N1, 0, peers={"n2": peer(N2)}, may_demote=False), START_PRIMARY),
        "planned restart": (stopped(N2, 0), START_PRIMARY),
    },
)
def test_stopped_primary_hands_over_only_to_a_target_with_all_wal(o: Observation, expected: a.Action) -> None:
    assert act("switchover.open-epoch", replace(o, cluster_state=SWITCHING)) == [expected]


@cases(
    "member, state, age_ms, starts",
    {
        "clients resume": (N3, SERVING, 499, False),
        "clients have resumed": (N3, SERVING, 500, True),
        "failover": (N1, ELECTED, 0, True),
        "switchover": (N1, SWITCHED, 299, False),
        "slow switchover": (N1, SWITCHED, 300, True),
        "other standby": (N3, SWITCHED, 0, True),
        "needed for the barrier": (N1, SWITCHED.with_quorum(any_of(1, N2)), 0, True),
        "needed as the second": (N1, SWITCHED.with_quorum(any_of(2, N2, N3)), 0, True),
        "only asynchronous standby": (N1, SWITCHED.with_quorum(any_of(0, N2)), 0, True),
    },
)
def test_standby_starts_unless_it_delays_clients(
    member: Member, state: ClusterState, age_ms: int, starts: bool
) -> None:
    since_ms = NOW_MS - age_ms
    o = stopped(member, 0, cluster_state=state, promised_epoch=2, phase_since_ms=since_ms, last_failover_ms=since_ms)
    assert act("follow.start", o) == ([START_STANDBY] if starts else [])


PRIMARY_N2 = peer(N2, status=ServerStatus.PRIMARY)


@cases(
    "state, age_ms, source, clones",
    {
        "serving": (ELECTED.with_leader(N2, BOTH), 0, PRIMARY_N2, True),
        "failover": (ELECTED, TIMEOUTS.election_timeout_ms - 1, PRIMARY_N2, False),
        "slow failover": (ELECTED, TIMEOUTS.election_timeout_ms, PRIMARY_N2, True),
        "first standby": (ELECTED.with_quorum(NO_QUORUM), 0, PRIMARY_N2, True),
        "not promoted": (ELECTED, 60_000, peer(N2), False),
        "no report": (ELECTED, 60_000, PeerState(), False),
        "not polled": (ELECTED, 60_000, None, False),
    },
)
def test_empty_node_clones_a_running_primary(
    state: ClusterState, age_ms: int, source: PeerState | None, clones: bool
) -> None:
    peers = {} if source is None else {"n2": source}
    o = observation(N3, cluster_state=state, phase_since_ms=NOW_MS - age_ms, peers=peers)
    assert act("follow.clone", o) == ([PROMISE, a.Clone(N2)] if clones else [])


@pytest.mark.parametrize(("extended_ms", "limit_ms"), [(0, TIMEOUTS.hang_timeout_ms), (9000, 9000)])
def test_unresponsive_standby_is_killed_after_the_longer_timeout(extended_ms: int, limit_ms: int) -> None:
    for since_ms, expected in ((None, []), (NOW_MS - limit_ms + 1, []), (NOW_MS - limit_ms, [a.KillPostgres()])):
        o = observation(unresponsive_since_ms=since_ms, max_unresponsive_ms=extended_ms)
        assert act("follow.unresponsive", o) == expected


def retiring(member: Member, for_ms: int, **changes: Any) -> Observation:
    return observation(member, retiring_since_ms=NOW_MS - for_ms, **changes)


@cases(
    "rule, o, expected",
    {
        "primary to repair": ("repair.stop", observation(N1), [a.StopForRepair()]),
        "standby to repair": ("repair.stop", observation(), [STOP_AT_ONCE]),
        "unusable standby": ("external.stop", observation(), [STOP]),
        "unusable primary": ("external.stop", observation(N1, server=primary(1, 100)), [STOP]),
        "second primary": ("external.stop", observation(server=primary(2, 100)), [STOP_AT_ONCE]),
        "removed, with sessions": ("membership.stop", retiring(N4, DRAIN_MS - 1), []),
        "removed": ("membership.stop", retiring(N4, DRAIN_MS), [STOP]),
        "removed primary": ("membership.stop", retiring(N4, 0, server=primary(1, 100)), [STOP_AT_ONCE]),
        "to be captured": ("membership.stop", retiring(N2, DRAIN_MS), [STOP_AT_ONCE]),
    },
)
def test_server_is_stopped_cleanly_only_if_that_is_safe(rule: str, o: Observation, expected: list[a.Action]) -> None:
    assert act(rule, o) == expected


@pytest.mark.parametrize("status", ServerStatus)
@pytest.mark.parametrize("problem", sorted(FENCING_PROBLEMS), ids=lambda problem: problem.name)
def test_superseded_server_is_stopped_if_it_may_be_a_primary(
    problem: ClusterStateProblem, status: ServerStatus
) -> None:
    o = observation(state_problem=problem, server=ServerView(status), stopped_end_of_wal=END)
    stop = [STOP_AT_ONCE] if status in ("primary", "unresponsive") else []
    assert act("alarm.raise", o) == [*stop, a.RaiseAlarm(problem.description)]


@cases(
    "rule, for_ms, changes, expected",
    {
        "end is known": ("reinit.clone", 0, {"stopped_end_of_wal": END}, a.Clone(N1)),
        "just stopped": ("reinit.clone", None, {}, a.ReadEndOfWal()),
        "still reading": ("reinit.clone", TIMEOUTS.rejoin_timeout_ms - 1, {}, a.ReadEndOfWal()),
        "unreadable": ("reinit.clone", TIMEOUTS.rejoin_timeout_ms, {}, a.Clone(N1)),
        "may be the only copy": ("repair.read-end", 60_000, {}, a.ReadEndOfWal()),
        "came from the primary": ("repair.read-end", 60_000, {"has_followed_leader": True}, a.Clone(N1)),
    },
)
def test_clone_waits_for_the_end_of_wal(
    rule: str, for_ms: int | None, changes: dict[str, Any], expected: a.Action
) -> None:
    assert act(rule, stopped(N2, for_ms, **{"stopped_end_of_wal": None, **changes})) == [expected]


@cases(
    "changes, expected",
    {
        "upstream": ({"upstream": RELAY_ADDRESS}, [a.Follow(RELAY_ADDRESS)]),
        "former upstream": ({}, [a.Detach()]),
        "no upstream": ({"server": standby(1, 100)}, []),
    },
)
def test_node_of_a_standby_region_streams_only_from_its_upstream(
    changes: dict[str, Any], expected: list[a.Action]
) -> None:
    assert act("region.attach", observation(cluster_state=STANDBY_REGION, **changes)) == expected


@pytest.mark.parametrize("rule", ["region.clone", "reinit.clone"])
def test_node_of_a_standby_region_copies_only_a_relay_that_follows(rule: str) -> None:
    o = stopped(N2, 0, cluster_state=STANDBY_REGION, upstream=RELAY_ADDRESS)
    assert act(rule, replace(o, peers={"n1": peer(N1, goal_state="relay")})) == [a.Clone(RELAY_ADDRESS)]
    assert act(rule, replace(o, peers={"n1": peer(N1, goal_state="region_diverged")})) == []


@cases(
    "replica, joined, polled_ms, polls",
    {
        "no report of this epoch": (streaming(N3, 100), (), NOW_MS - 10, True),
        "just polled": (streaming(N3, 100), (), NOW_MS - 9, False),
        "participant": (streaming(N3, 100), (participant(N3, 2, 1, 100),), 0, False),
        "catching up": (replace(streaming(N3, 100), state="catchup"), (), 0, False),
        "no voter": (streaming(N4, 100), (), 0, False),
    },
)
def test_candidate_polls_standbys_that_could_confirm(
    replica: Replica, joined: object, polled_ms: int, polls: bool
) -> None:
    server = primary(2, 100, BARRIER, (replica,))
    o = observation(cluster_state=ELECTED, server=server, participants=joined, peers={"n3": peer(N3, polled_ms)})
    assert act("barrier.wait", o) == ([a.PollPeers()] if polls else [])


@cases(
    "joined, followers, expected",
    {
        "participants": ((N1, N2, N3), (), any_of(1, N1, N3)),
        "follower": ((N2,), (N3,), any_of(1, N3)),
        "new data directory": ((N2, N3), (recloned(N3),), any_of(1, recloned(N3))),
        "former directory of the candidate": ((N2, recloned(N2), N3), (), any_of(1, N3)),
        "no voter": ((N2,), (N4,), None),
    },
)
def test_planned_quorum_has_one_member_for_each_other_node(
    joined: tuple[Member, ...], followers: tuple[Member, ...], expected: Quorum | None
) -> None:
    peers = {member.node: peer(member, position=at(2, 100)) for member in followers}
    o = observation(cluster_state=ELECTED, participants=tuple(participant(m, 2, 1, 100) for m in joined), peers=peers)
    assert planned_quorum(o, ELECTED, N2, frozenset(followers)) == expected
