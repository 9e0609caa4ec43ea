"""Verification of a restarted node's WAL while the primary or the members change."""

from dataclasses import replace

import pytest

from holdfast.core.model.cluster_state import EpochPhase, LeaderConfiguration, Quorum
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.ha.actions import OpenSwitchoverEpoch, PollPeers
from holdfast.ha.state_table import decide
from holdfast.ha.wal_verification import WalVerifier
from tests.support.ha.builders import N1, N2, N3, NOW_MS, at, make_state, observation, peer, standby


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


@pytest.mark.parametrize(("is_verified", "action"), [(False, PollPeers()), (True, OpenSwitchoverEpoch(N2))])
def test_switchover_waits_until_its_target_is_verified(is_verified: bool, action: object) -> None:
    o = observation(
        N1,
        cluster_state=replace(make_state(), switchover_target="n2"),
        server=ServerView(ServerStatus.STOPPED),
        stopped_end_of_wal=at(1, 100),
        peers={"n2": peer(N2, is_wal_verified=is_verified)},
    )
    assert decide(o).actions == (action,)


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
