"""When a candidate may serve without anybody still reading from the old leader."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.ha import actions as a
from holdfast.ha.observation import Observation
from holdfast.ha.read_fencing import compute_read_lease_ms, have_old_read_leases_expired
from holdfast.ha.state_table import decide
from holdfast.model.cluster_state import ClusterState, ElectionParticipant, EpochPhase, Quorum
from holdfast.model.lsn import Lsn
from holdfast.model.node_health import HeartbeatStats
from holdfast.model.server_view import ServerStatus, ServerView
from tests.support.ha.builders import (
    BARRIER,
    BOTH,
    N1,
    N2,
    N3,
    NOW_MS,
    TIMEOUTS,
    new_register,
    observation,
    peer,
    primary,
    recruit,
    register,
    streaming,
)

PROMOTING = register(2, EpochPhase.PROMOTING, N2)
LONG_MS = TIMEOUTS.read_lease_ms * 102 // 100


def silent(ms: int) -> tuple[ElectionParticipant, ...]:
    return replace(recruit(N2, 2, 1, 100), receive_idle_ms=ms), replace(recruit(N3, 2, 1, 100), receive_idle_ms=ms + 50)


def candidate(**changes: object) -> Observation:
    """N2 promotes in epoch 2, its record is on N3, and N1 was not heard of again."""
    o = observation(
        cluster_state=PROMOTING, promised_epoch=2, participants=silent(LONG_MS), leader_address=None, barrier_lsn=Lsn(150),
        server=primary(2, 160, BARRIER, (streaming(N3, 150),)), phase_since_ms=NOW_MS,
    )  # fmt: skip
    return replace(o, **changes)  # type: ignore[arg-type]


def over(o: Observation, of: ClusterState = PROMOTING) -> bool:
    return have_old_read_leases_expired(o, of)


def test_a_leader_that_fell_silent_long_ago_is_not_waited_for() -> None:
    assert over(candidate())
    assert decide(candidate()).actions == (a.CommitConfiguration(replace(BOTH, members=frozenset({N3}))),)


def test_one_that_was_heard_a_moment_ago_is() -> None:
    just_now = candidate(participants=silent(0))
    assert not over(just_now)
    assert decide(just_now).rule.id == "barrier.commit"
    assert decide(just_now).actions == (a.PollPeers(),)
    assert over(replace(just_now, phase_since_ms=NOW_MS - LONG_MS))


def test_recruits_that_could_not_have_confirmed_anything_do_not_count() -> None:
    stranger = replace(N3, incarnation="ffffffff")
    joined = (silent(LONG_MS)[0], replace(recruit(stranger, 2, 1, 100), receive_idle_ms=0))
    assert over(candidate(participants=joined))


NO_PRIMARY = [ServerStatus.STOPPED, ServerStatus.ABSENT, ServerStatus.STARTING, ServerStatus.STANDBY]


@pytest.mark.parametrize("status", NO_PRIMARY)
def test_a_leader_whose_agent_says_that_it_is_stopped_or_a_standby_shows_nothing_any_more(status: ServerStatus) -> None:
    heard = candidate(participants=silent(0), proxy_epochs={"p": 1})
    assert not over(heard)
    assert over(replace(heard, peers={"n1": peer(N1, status=status, promised_epoch=2)}))
    assert not over(replace(heard, peers={"n1": peer(N1, status=status, promised_epoch=1)}))
    for other in set(ServerStatus) - set(NO_PRIMARY):
        assert not over(replace(heard, peers={"n1": peer(N1, status=other, promised_epoch=2)}))
    assert over(replace(heard, participants=(*silent(0), recruit(N1, 2, 1, 100))))


def test_every_living_proxy_must_have_obeyed() -> None:
    assert not over(candidate(proxy_epochs={"p": 2, "q": 1}))
    assert over(candidate(proxy_epochs={"p": 2, "q": 3}))


def test_local_commits_were_fenced_by_the_lease() -> None:
    local = PROMOTING.with_quorum(Quorum(BOTH.members, 0))
    assert over(candidate(participants=silent(0)), local)
    assert not over(candidate(participants=silent(0), proxy_epochs={"p": 1}), local)


def test_a_new_cluster_has_no_old_leader() -> None:
    first = replace(new_register(), committed=replace(new_register().committed, epoch=0))
    assert over(candidate(participants=(), proxy_epochs={"p": 0}), first)


def test_a_leader_vouches_for_no_longer_than_a_candidate_waits() -> None:
    """It has a lease also before commits become local, and after: that one nobody waits for."""
    alone = observation(server=ServerView(ServerStatus.PRIMARY, synchronous_standby_names=""))
    waiting = observation(server=ServerView(ServerStatus.PRIMARY, synchronous_standby_names=str(BOTH)))
    confirmed = HeartbeatStats(age_ms=300, latency_ms=10)
    assert [compute_read_lease_ms(alone, ms, confirmed) for ms in (-1, 400, 9000)] == [0, 400, TIMEOUTS.read_lease_ms]
    assert compute_read_lease_ms(waiting, 9000, confirmed) == TIMEOUTS.read_lease_ms - 310
    assert compute_read_lease_ms(waiting, 9000, HeartbeatStats()) == 0
