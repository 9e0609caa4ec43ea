"""Elections after a candidate has failed."""

from itertools import combinations, permutations, product

import pytest

from holdfast.core.model.cluster_state import ClusterState, LeaderConfiguration, Member, Quorum
from holdfast.ha.candidate_selection import SelectionCriteria, choose_candidate
from holdfast.ha.election import coordinate
from holdfast.ha.observation import PeerState
from tests.support.ha.builders import BOTH, N1, N2, N3, NOW_MS, make_state, observation, participant, peer

N4 = Member("n4", "00000004")
TWO_OF_THREE = Quorum(frozenset({N2, N3, N4}), 2)


def elect(quorum: Quorum, lsns: dict[Member, int], failed: tuple[Member, ...]) -> Member | None:
    participants = [participant(member, 3, 1, lsn) for member, lsn in lsns.items()]
    choice = choose_candidate(
        LeaderConfiguration(N1, 1, quorum), participants, SelectionCriteria(failed_candidates=failed)
    )
    return None if choice is None else choice.candidate


@pytest.mark.parametrize(
    ("quorum", "lsns", "failed", "expected"),
    [
        pytest.param(BOTH, {N2: 9, N3: 9}, (N3,), N2, id="equal WAL"),
        pytest.param(BOTH, {N2: 8, N3: 9}, (N3,), N3, id="only the failed one is safe"),
        pytest.param(BOTH, {N1: 9, N2: 8, N3: 9}, (N3,), N1, id="the former primary is safe"),
        pytest.param(TWO_OF_THREE, {N2: 8, N3: 9, N4: 7}, (N3,), N2, id="the others suffice"),
        pytest.param(BOTH, {N2: 9, N3: 9}, (N3, N2), N3, id="all failed, n2 last"),
        pytest.param(BOTH, {N2: 9, N3: 9}, (N2, N3), N2, id="all failed, n3 last"),
    ],
)
def test_failed_candidate_is_chosen_only_if_no_other_qualifies(
    quorum: Quorum, lsns: dict[Member, int], failed: tuple[Member, ...], expected: Member
) -> None:
    assert elect(quorum, lsns, failed) == expected


@pytest.mark.parametrize("num_sync", [1, 2, 3])
def test_candidate_has_every_acknowledged_commit_whichever_nodes_failed(num_sync: int) -> None:
    nodes, quorum = (N1, N2, N3, N4), Quorum(TWO_OF_THREE.members, num_sync)
    joined_sets = [joined for size in (2, 3, 4) for joined in combinations(nodes, size)]
    failures = [failed for size in (1, 2) for failed in permutations(nodes, size)]
    for flushed, joined, failed in product(product((1, 2, 3), repeat=3), joined_sets, failures):
        lsns = dict(zip(nodes, (3, *flushed), strict=True))
        candidate = elect(quorum, {member: lsns[member] for member in joined}, failed)
        assert candidate is None or lsns[candidate] >= sorted(flushed)[-num_sync]


@pytest.mark.parametrize(
    ("peers", "waited_ms", "retried"),
    [({"n1": peer(N1)}, 0, False), ({}, 0, False), ({"n1": peer(N1)}, 2000, True), ({"n1": PeerState()}, 0, True)],
    ids=["about to join", "not polled yet", "does not join in time", "silent"],
)
def test_retry_of_failed_candidate_waits_only_for_a_node_that_may_join(
    peers: dict[str, PeerState], waited_ms: int, retried: bool
) -> None:
    state, joined = (
        make_state().open_epoch().with_candidate(N3).open_epoch(),
        (participant(N2, 3, 1, 8), participant(N3, 3, 1, 9)),
    )
    decision = coordinate(
        observation(
            N3, cluster_state=state, participants=joined, peers=peers, candidate_ready_since_ms=NOW_MS - waited_ms
        )
    )
    assert decision is not None
    assert bool(decision.actions) == retried


def test_cluster_state_keeps_failed_candidates_until_a_primary_serves() -> None:
    state = (
        make_state()
        .open_epoch()
        .with_candidate(N3)
        .open_epoch()
        .with_candidate(N2)
        .open_epoch()
        .open_epoch()
        .with_candidate(N3)
        .open_epoch()
    )
    assert ClusterState.from_json(state.to_json()).failed_candidates == (N2, N3)
    assert b"failed_candidates" not in state.with_candidate(N1).with_leader(N1, BOTH).to_json()
