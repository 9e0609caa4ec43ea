"""Fencing of reads on the old leader before a candidate starts to serve."""

from dataclasses import replace

import pytest

from holdfast.core.model.cluster_state import NO_QUORUM, ClusterState, ElectionParticipant, EpochPhase, Quorum
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_health import HeartbeatStats
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.ha import actions as a
from holdfast.ha.observation import Observation
from holdfast.ha.read_fencing import compute_read_lease_ms, have_old_read_leases_expired
from holdfast.ha.state_table import decide
from tests.support.ha.builders import (
    BARRIER,
    BOTH,
    N1,
    N2,
    N3,
    NOW_MS,
    TIMEOUTS,
    make_initial_state,
    make_state,
    observation,
    participant,
    peer,
    primary,
    streaming,
)

PROMOTING = make_state(2, EpochPhase.PROMOTING, N2)
LONG_MS = TIMEOUTS.read_lease_ms * 102 // 100


def idle_participants(ms: int) -> tuple[ElectionParticipant, ...]:
    return replace(participant(N2, 2, 1, 100), receive_idle_ms=ms), replace(
        participant(N3, 2, 1, 100), receive_idle_ms=ms + 50
    )


def candidate(**changes: object) -> Observation:
    """Observe from N2, promoted in epoch 2 with its barrier on N3, while N1 is unreachable."""
    o = observation(
        cluster_state=PROMOTING,
        promised_epoch=2,
        participants=idle_participants(LONG_MS),
        leader_address=None,
        barrier_lsn=Lsn(150),
        server=primary(2, 160, BARRIER, (streaming(N3, 150),)),
        phase_since_ms=NOW_MS,
    )
    return replace(o, **changes)  # type: ignore[arg-type]


def leases_expired(o: Observation, state: ClusterState = PROMOTING) -> bool:
    return have_old_read_leases_expired(o, state)


def test_no_wait_if_old_leader_was_last_heard_long_ago() -> None:
    assert leases_expired(candidate())
    assert decide(candidate()).actions == (a.CommitConfiguration(replace(BOTH, members=frozenset({N3}))),)


def test_candidate_waits_if_old_leader_was_heard_recently() -> None:
    just_now = candidate(participants=idle_participants(0))
    assert not leases_expired(just_now)
    assert decide(just_now).rule.id == "barrier.commit"
    assert decide(just_now).actions == (a.PollPeers(),)
    assert leases_expired(replace(just_now, phase_since_ms=NOW_MS - LONG_MS))


def test_participants_outside_old_quorum_are_ignored() -> None:
    reinitialized = replace(N3, incarnation="ffffffff")
    joined = (idle_participants(LONG_MS)[0], replace(participant(reinitialized, 2, 1, 100), receive_idle_ms=0))
    assert leases_expired(candidate(participants=joined))


NO_PRIMARY = [ServerStatus.STOPPED, ServerStatus.ABSENT, ServerStatus.STARTING, ServerStatus.STANDBY]


@pytest.mark.parametrize("status", NO_PRIMARY)
def test_no_wait_if_old_leader_agent_reports_no_primary(status: ServerStatus) -> None:
    heard = candidate(participants=idle_participants(0), proxy_epochs={"p": 1})
    assert not leases_expired(heard)
    assert leases_expired(replace(heard, peers={"n1": peer(N1, status=status, promised_epoch=2)}))
    assert not leases_expired(replace(heard, peers={"n1": peer(N1, status=status, promised_epoch=1)}))
    for other in set(ServerStatus) - set(NO_PRIMARY):
        assert not leases_expired(replace(heard, peers={"n1": peer(N1, status=other, promised_epoch=2)}))
    assert leases_expired(replace(heard, participants=(*idle_participants(0), participant(N1, 2, 1, 100))))


def test_every_live_proxy_must_acknowledge_epoch() -> None:
    assert not leases_expired(candidate(proxy_epochs={"p": 2, "q": 1}))
    assert leases_expired(candidate(proxy_epochs={"p": 2, "q": 3}))


def test_asynchronous_leader_is_already_fenced_by_lease() -> None:
    local = PROMOTING.with_quorum(Quorum(BOTH.members, 0))
    assert leases_expired(candidate(participants=idle_participants(0)), local)
    assert not leases_expired(candidate(participants=idle_participants(0), proxy_epochs={"p": 1}), local)


def test_new_cluster_does_not_wait_for_read_leases() -> None:
    first = replace(make_initial_state(), committed=replace(make_initial_state().committed, epoch=0))
    assert leases_expired(candidate(participants=(), proxy_epochs={"p": 0}), first)


def test_read_lease_never_exceeds_candidate_wait() -> None:
    """A leader also holds a leader lease around a switch to asynchronous mode; no candidate waits for that one."""
    alone = observation(server=ServerView(ServerStatus.PRIMARY, synchronous_standby_names=""))
    waiting = observation(server=ServerView(ServerStatus.PRIMARY, synchronous_standby_names=str(BOTH)))
    confirmed = HeartbeatStats(age_ms=300, latency_ms=10)
    assert [compute_read_lease_ms(alone, ms, confirmed) for ms in (-1, 400, 9000)] == [0, 400, TIMEOUTS.read_lease_ms]
    assert compute_read_lease_ms(waiting, 9000, confirmed) == TIMEOUTS.read_lease_ms - 310
    assert compute_read_lease_ms(waiting, 9000, HeartbeatStats()) == 0


@pytest.mark.parametrize("participants", [(), idle_participants(0)])
def test_read_lease_is_awaited_with_an_allowance_for_clock_drift(participants: object) -> None:
    for waited_ms, has_expired in ((LONG_MS - 1, False), (LONG_MS, True)):
        o = observation(cluster_state=PROMOTING, participants=participants, phase_since_ms=NOW_MS - waited_ms)
        assert have_old_read_leases_expired(o, PROMOTING) is has_expired


@pytest.mark.parametrize("heartbeat", [HeartbeatStats(900, 101), HeartbeatStats(10, None), HeartbeatStats(None, 10)])
def test_old_or_unknown_heartbeat_gives_no_read_lease(heartbeat: HeartbeatStats) -> None:
    assert compute_read_lease_ms(observation(N1, server=primary(1, 100)), 5000, heartbeat) == 0


def test_sole_copy_needs_no_leader_lease_for_reads() -> None:
    state = replace(make_state().with_quorum(NO_QUORUM), may_serve_alone=True)
    o = observation(N1, server=primary(1, 100, ""), cluster_state=state)
    assert compute_read_lease_ms(o, 0, HeartbeatStats()) == TIMEOUTS.read_lease_ms
