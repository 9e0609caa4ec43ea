"""Verification of a restarted node's WAL while the primary or the members change."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import (
    NO_QUORUM,
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    Member,
    NodeChange,
    NodeOperation,
    Quorum,
)
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.server_view import ABSENT_SERVER, ServerStatus, ServerView
from holdfast.ha.observation import ClusterStateProblem, Observation, PeerState
from holdfast.ha.wal_verification import WalVerifier, is_rolled_back_primary
from tests.support.ha.builders import (
    BOTH,
    N1,
    N2,
    N3,
    N4,
    NOW_MS,
    PAUSED,
    STOPPED,
    TIMEOUTS,
    any_of,
    at,
    make_health,
    make_initial_state,
    make_state,
    observation,
    participant,
    peer,
    primary,
    recloned,
    standby,
)
from tests.support.ha.tables import cases


def test_standby_that_starts_during_a_promotion_is_verified_by_the_new_primary() -> None:
    verifier = WalVerifier()
    former = peer(N1, NOW_MS + 1, status=ServerStatus.STOPPED, position=at(1, 200))
    promoting = observation(N3, cluster_state=make_state(2, EpochPhase.PROMOTING, N2), peers={"n1": former})
    assert not verifier.observe(promoting).is_wal_verified
    serving = replace(make_state(), epoch=2, committed=LeaderConfiguration(N2, 2, Quorum(frozenset({N1}), 1)))
    for primary_lsn, standby_lsn, is_verified in ((300, 300, False), (400, 300, False), (500, 400, True)):
        leader = peer(N2, NOW_MS + 2, status=ServerStatus.PRIMARY, position=at(2, primary_lsn))
        o = observation(N3, cluster_state=serving, server=standby(2, standby_lsn), peers={"n2": leader})
        assert verifier.observe(o).is_wal_verified is is_verified


@pytest.mark.parametrize(("standby_lsn", "is_verified"), [(100, True), (101, False)])
def test_stopped_primary_is_compared_in_an_election_that_a_member_cannot_join(
    standby_lsn: int, is_verified: bool
) -> None:
    peers = {
        "n2": peer(N2, streaming=False, observed_state="foreign-wal"),
        "n3": peer(N3, streaming=False, position=at(1, standby_lsn)),
    }
    o = observation(
        N1,
        cluster_state=make_state(2, EpochPhase.ELECTING),
        server=ServerView(ServerStatus.STOPPED),
        stopped_end_of_wal=at(1, 100),
        peers=peers,
    )
    assert WalVerifier().observe(o).is_wal_verified is is_verified


SERVING = make_state()
ASYNC = SERVING.with_quorum(any_of(0, N2, N3))
ELECTING = SERVING.open_epoch()
SWITCHED = SERVING.with_switchover_target("n2").open_switchover_epoch(N2)
HEALTHY = make_health(HealthState.HEALTHY)
HANG_MS = TIMEOUTS.hang_timeout_ms


def observe(*observations: Observation, verifier: WalVerifier | None = None) -> Observation:
    """Return the result for the last observation. They follow at intervals of 1 ms, and all reports are new."""
    verifier = verifier or WalVerifier()
    for number, o in enumerate(observations):
        now_ms = o.now_ms + number
        result = verifier.observe(
            replace(
                o,
                now_ms=now_ms,
                peers={
                    name: replace(p, responded_ms=now_ms) if p.responded_ms == NOW_MS else p
                    for name, p in o.peers.items()
                },
            )
        )
    return result


def trusting() -> WalVerifier:
    verifier = WalVerifier()
    verifier.trust()
    return verifier


def detached(member: Member, lsn: int = 100, **changes: Any) -> PeerState:
    return peer(member, **{"streaming": False, "position": at(1, lsn), **changes})


def restarted(n2: PeerState | None, n3: PeerState | None, **changes: Any) -> Observation:
    """Observe from the primary, which is stopped with WAL up to 100."""
    peers = {name: p for name, p in (("n2", n2), ("n3", n3)) if p is not None}
    o = observation(N1, server=STOPPED, stopped_end_of_wal=at(1, 100), stopped_ms=NOW_MS - 50, health_status=HEALTHY)
    return replace(o, peers=peers, **changes)


EQUAL = detached(N2), detached(N3)
EMPTY = detached(N2, observed_state="absent", position=None), detached(N3, observed_state="absent", position=None)


@cases(
    "o, is_verified, needs_election",
    {
        "equal WAL": (restarted(*EQUAL), True, False),
        "standby ahead": (restarted(detached(N2, 101), detached(N3)), False, True),
        "standby missing": (restarted(detached(N2), None), False, False),
        "report from before the stop": (
            restarted(detached(N2), detached(N3, 101, answered_ms=NOW_MS - 50)),
            False,
            False,
        ),
        "standby still streams": (restarted(detached(N2), peer(N3)), False, False),
        "unknown position": (restarted(detached(N2), detached(N3, position=None)), False, False),
        "one standby empty": (restarted(detached(N2), EMPTY[1]), True, False),
        "all standbys empty": (restarted(*EMPTY), False, False),
        "all empty, asynchronous": (restarted(*EMPTY, cluster_state=ASYNC), True, False),
        "paused": (restarted(*EQUAL, policy=PAUSED), False, False),
        "end not read": (restarted(*EQUAL, stopped_end_of_wal=None), False, False),
        "other timeline": (restarted(*EQUAL, stopped_end_of_wal=at(2, 100)), False, True),
        "invalid cluster state": (restarted(*EQUAL, state_problem=ClusterStateProblem.FOREIGN), False, False),
        "no cluster state": (restarted(*EQUAL, cluster_state=None), False, False),
        "successor chosen": (restarted(*EQUAL, cluster_state=ELECTING.with_candidate(N2)), False, False),
        "new cluster": (restarted(None, None, cluster_state=make_initial_state()), True, False),
        "standby region": (restarted(None, None, cluster_state=make_state(1, EpochPhase.STANDBY)), True, False),
    },
)
def test_stopped_primary_is_compared_with_every_node(o: Observation, is_verified: bool, needs_election: bool) -> None:
    result = observe(o, o)
    assert result.health_status is not None
    assert (result.is_wal_verified, result.health_status.requires_failover) == (is_verified, needs_election)


@cases(
    "n2, n3, state, needs_election",
    {
        "enough without the primary": (detached(N2), None, SERVING.with_quorum(any_of(1, N2)), True),
        "too few": (detached(N2), None, SERVING, False),
        "unknown position": (detached(N2), detached(N3, position=None), SERVING, False),
        "asynchronous": (None, None, ASYNC, True),
    },
)
def test_primary_gives_up_once_the_responding_nodes_have_not_changed_for_a_while(
    n2: PeerState | None, n3: PeerState | None, state: ClusterState, needs_election: bool
) -> None:
    verifier = WalVerifier()
    o = restarted(n2, n3, cluster_state=state)
    statuses = [verifier.observe(replace(o, now_ms=NOW_MS + ms)).health_status for ms in (0, HANG_MS - 1, HANG_MS)]
    assert [status != HEALTHY for status in statuses] == [False, False, needs_election]


def following(lsn: int, primary_lsn: int, *, reported: dict[str, Any] | None = None, **changes: Any) -> Observation:
    leader = peer(N1, **{"status": ServerStatus.PRIMARY, "position": at(1, primary_lsn), **(reported or {})})
    return replace(observation(server=standby(1, lsn, "n1:1"), peers={"n1": leader}), **changes)


@cases(
    "last, is_verified",
    {
        "reached a new position": (following(200, 200), True),
        "behind it": (following(199, 200), False),
        "position may be old": (following(200, 150), False),
        "position of a stopped primary": (following(150, 150, reported={"status": ServerStatus.STOPPED}), True),
        "unverified primary": (following(200, 200, reported={"is_wal_verified": False}), False),
        "other data directory": (following(200, 200, peers={"n1": peer(recloned(N1), position=at(1, 200))}), False),
        "later timeline": (following(200, 200, server=standby(2, 200)), False),
        "unknown position": (following(200, 200, server=STOPPED), False),
        "foreign WAL": (following(200, 200, server=replace(standby(1, 200), promoted_externally=True)), False),
        "target of a later switchover": (following(200, 200, cluster_state=SWITCHED), True),
        "target that is behind": (following(199, 200, cluster_state=SWITCHED), False),
        "elected later": (following(100, 200, cluster_state=ELECTING.with_candidate(N2)), True),
        "other node elected": (following(100, 200, cluster_state=ELECTING.with_candidate(N3)), False),
        "later epoch": (following(100, 200, cluster_state=ELECTING.with_candidate(N3).with_leader(N3, BOTH)), True),
    },
)
def test_standby_is_verified_by_what_has_happened_since_its_restart(last: Observation, is_verified: bool) -> None:
    assert observe(following(100, 150), following(100, 150), last).is_wal_verified is is_verified


@cases(
    "first, is_verified",
    {
        "had not joined": ({"cluster_state": ELECTING}, True),
        "another had joined": ({"cluster_state": ELECTING, "participants": (participant(N3, 2, 1, 100),)}, True),
        "had joined": ({"cluster_state": ELECTING, "participants": (participant(N2, 2, 1, 100),)}, False),
        "was the candidate": ({"cluster_state": ELECTING.with_candidate(N2)}, False),
        "had promised": ({"promised_epoch": 2}, False),
        "had promised, without etcd": ({"promised_epoch": 2, "cluster_state": None}, False),
        "had not promised, without etcd": ({"cluster_state": None}, True),
    },
)
def test_candidate_is_not_verified_in_an_epoch_that_it_may_have_joined_before(
    first: dict[str, Any], is_verified: bool
) -> None:
    for state in (ELECTING.with_candidate(N2), SWITCHED):
        elected = following(200, 200, reported={"status": ServerStatus.STOPPED}, cluster_state=state)
        assert observe(observation(**first), elected).is_wal_verified is is_verified


def test_election_does_not_verify_a_standby_of_the_previous_epoch() -> None:
    assert not observe(observation(cluster_state=ELECTING)).is_wal_verified


@cases(
    "changes, stays_verified",
    {
        "same WAL": ({}, True),
        "less WAL": ({"server": standby(1, 99)}, False),
        "rewind": ({"server": standby(1, 99), "rebuilding": True}, True),
        "no data directory": ({"server": ABSENT_SERVER}, False),
        "stopped": ({"server": STOPPED}, True),
        "paused": ({"policy": PAUSED}, True),
        "stopped in a pause": ({"server": STOPPED, "policy": PAUSED}, False),
    },
)
def test_verification_ends_if_the_disk_may_have_gone_back(changes: dict[str, Any], stays_verified: bool) -> None:
    assert observe(observation(), observation(**changes), verifier=trusting()).is_wal_verified is stays_verified


def test_new_doubt_needs_new_evidence_and_a_new_data_directory_needs_none() -> None:
    verifier = WalVerifier()
    assert observe(following(100, 150), following(100, 150), following(200, 200), verifier=verifier).is_wal_verified
    verifier.distrust()
    assert not observe(following(200, 200), following(200, 200), verifier=verifier).is_wal_verified
    verifier.trust()
    assert observe(following(50, 200), verifier=verifier).is_wal_verified


def running(lsn: int, *standbys: PeerState, **changes: Any) -> Observation:
    peers = {p.report.node: p for p in standbys if p.report is not None}
    return replace(observation(N1, server=primary(1, lsn), peers=peers), **changes)


def replaying(member: Member, lsn: int, **changes: Any) -> PeerState:
    return peer(member, **{"position": at(1, lsn), "replay_lsn": Lsn(lsn), **changes})


@cases(
    "standbys, state, is_verified",
    {
        "both replay": ((replaying(N2, 101), replaying(N3, 101)), SERVING, True),
        "one replays": ((replaying(N2, 101), replaying(N3, 100)), SERVING, False),
        "one suffices": ((replaying(N2, 101),), SERVING.with_quorum(any_of(2, N2, N3)), True),
        "one does not stream": ((replaying(N2, 101), replaying(N3, 101, streaming=False)), SERVING, False),
        "one was replaced": ((replaying(N2, 101), replaying(recloned(N3), 101)), SERVING, True),
        "one is removed": (
            (replaying(N2, 101),),
            SERVING.with_node_change(NodeChange(NodeOperation.REMOVE, "n3")),
            True,
        ),
        "election": ((replaying(N2, 101), replaying(N3, 101)), ELECTING, False),
    },
)
def test_running_primary_is_verified_by_standbys_that_replay_new_wal(
    standbys: tuple[PeerState, ...], state: ClusterState, is_verified: bool
) -> None:
    first = running(200, replaying(N2, 100), replaying(N3, 100))
    assert observe(first, first, running(200, *standbys, cluster_state=state)).is_wal_verified is is_verified


@cases(
    "earlier, changes, ahead",
    {
        "ahead": (replaying(N2, 101), {}, ("n2",)),
        "equal": (replaying(N2, 100), {}, ()),
        "only received": (replaying(N2, 101, replay_lsn=Lsn(100)), {}, ()),
        "unknown replay": (replaying(N2, 101, replay_lsn=None), {}, ()),
        "not attached": (replaying(N2, 101, observed_state="detached"), {}, ()),
        "other timeline": (replaying(N2, 101, position=at(2, 101)), {}, ()),
        "no voter": (replaying(N4, 101), {}, ()),
        "primary runs as a standby": (replaying(N2, 101), {"server": standby(1, 100)}, ()),
        "no longer the primary": (replaying(N2, 101), {"cluster_state": ELECTING}, ()),
    },
)
def test_primary_is_compared_with_earlier_reports(earlier: PeerState, changes: dict[str, Any], ahead: object) -> None:
    result = observe(running(100, earlier), running(100, replaying(N3, 900), **changes), verifier=trusting())
    assert (result.standbys_ahead, result.is_wal_verified) == (ahead, True)


def leased(lost_bytes: int, **changes: Any) -> Observation:
    lease = LeaseRecord(N1, 1, Lsn(100 + lost_bytes))
    o = running(100, cluster_state=ASYNC, lease=lease, is_wal_verified=False, policy=Policy(max_failover_lag_bytes=0))
    return replace(o, **changes)


@cases(
    "o, is_rejected",
    {
        "verified, one ahead": (running(100, standbys_ahead=("n2",)), False),
        "verified, two ahead": (running(100, standbys_ahead=("n2", "n3")), True),
        "unverified, one ahead": (running(100, standbys_ahead=("n2",), is_wal_verified=False), True),
        "partial record": (leased(2**20), False),
        "behind its lease": (leased(2**20 + 1), True),
        "within the policy": (leased(2**30, policy=Policy(max_failover_lag_bytes=2**30)), False),
        "synchronous": (leased(2**30, cluster_state=SERVING), False),
        "no standby": (leased(2**30, cluster_state=SERVING.with_quorum(NO_QUORUM)), False),
        "forced": (leased(2**30, cluster_state=replace(ASYNC, may_serve_alone=True, forced_epoch=120)), False),
        "replaced": (leased(2**30, cluster_state=ELECTING.with_candidate(N2).with_leader(N2, any_of(0, N3))), False),
        "lease of another": (leased(0, lease=LeaseRecord(N2, 1, Lsn(2**30))), False),
        "lease never renewed": (leased(0, lease=LeaseRecord(N1, 1, None)), False),
        "no lease": (leased(0, lease=None), False),
        "unknown position": (leased(2**30, server=STOPPED), False),
    },
)
def test_primary_is_rejected_only_if_it_is_known_to_have_lost_wal(o: Observation, is_rejected: bool) -> None:
    assert is_rolled_back_primary(o) is is_rejected


def test_report_from_before_the_doubt_verifies_nothing() -> None:
    old = following(150, 150, reported={"status": ServerStatus.STOPPED, "answered_ms": NOW_MS - 1})
    assert not observe(old, old).is_wal_verified
