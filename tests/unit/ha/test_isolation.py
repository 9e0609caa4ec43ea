"""When a node is cut off and when it is let in again: never in the way of who may be needed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.config.policy import DEFAULT_POLICY
from holdfast.ha.isolation import (
    AccessLevel,
    LeadershipHistory,
    NetworkFenceRequest,
    decide_access_level,
    explain_isolation_end,
    find_deposed_leader,
    next_fence_request,
    update_leadership_history,
)
from holdfast.ha.observation import ClusterStateProblem, Observation
from holdfast.model.cluster_state import ClusterState, EpochPhase, LeaderConfiguration, Member, Quorum
from holdfast.model.isolation import IsolationRecord, NetworkFenceRecord
from holdfast.model.lsn import TimelineSwitch
from holdfast.model.server_view import ServerStatus, ServerView
from tests.support.ha.builders import BOTH, N1, N2, N3, at, observation, peer, primary, register, standby, streaming

STOPPED = ServerView(ServerStatus.STOPPED)
WITHOUT_N1 = Quorum(frozenset({N3}), 1)


def served_by(leader: Member, epoch: int, quorum: Quorum) -> ClusterState:
    return replace(register(), epoch=epoch, committed=LeaderConfiguration(leader, epoch, quorum))


def served_by_n2(quorum: Quorum = WITHOUT_N1) -> ClusterState:
    return served_by(N2, 2, quorum)


def seen_by_n1(**changes: object) -> Observation:
    """N2 leads in epoch 2, from 100 on; N1 is stopped, and its log ends at 140."""
    leads = peer(N2, status=ServerStatus.PRIMARY, position=at(2, 150), history=(TimelineSwitch(1, at(1, 100).lsn),))
    plain: dict[str, object] = {
        "server": STOPPED,
        "stopped_end_of_wal": at(1, 140),
        "cluster_state": served_by_n2(),
        "leader_address": "n2:1",
        "peers": {"n2": leads},
    }
    return observation(N1, **{**plain, **changes})


BACK = {"server": replace(standby(2, 150, "n2:1"), uses_own_slot=True), "stopped_end_of_wal": None}
LEADING = observation(N1, server=primary(1, 100), leader_address="n1:1")


def test_the_old_leader_is_cut_off_once_another_serves_and_let_in_when_it_streams() -> None:
    loss, reaches = LeadershipHistory(), []
    looks = [
        LEADING,
        seen_by_n1(cluster_state=register(2, EpochPhase.ELECTING)),
        seen_by_n1(cluster_state=register(2, EpochPhase.PROMOTING, N2)),
        seen_by_n1(),
        seen_by_n1(server=standby(1, 100), stopped_end_of_wal=None),
        seen_by_n1(**BACK),
    ]
    for o in looks:
        loss = update_leadership_history(loss, o)
        reaches.append(decide_access_level(loss, o))
    out, everybody = AccessLevel.INVESTIGATOR, AccessLevel.UNRESTRICTED
    assert reaches == [everybody, everybody, everybody, out, out, everybody]
    assert loss == LeadershipHistory()
    assert explain_isolation_end(looks[-1]) == "it streams from n2"


def test_the_next_failure_lets_the_node_in_at_once_and_it_may_lead_again() -> None:
    loss = update_leadership_history(LeadershipHistory(was_leader=True), seen_by_n1())
    assert loss == LeadershipHistory(lost_epoch=2)
    opened = seen_by_n1(cluster_state=served_by_n2().open_epoch())
    assert update_leadership_history(loss, opened) == loss
    assert decide_access_level(loss, opened) is AccessLevel.UNRESTRICTED
    assert "a failover is in progress" in explain_isolation_end(opened)
    again = served_by(N1, 3, BOTH)
    leads = seen_by_n1(cluster_state=again, server=primary(3, 200), stopped_end_of_wal=None)
    assert update_leadership_history(loss, leads) == LeadershipHistory(was_leader=True)
    assert decide_access_level(loss, leads) is AccessLevel.UNRESTRICTED
    assert explain_isolation_end(leads) == "it is the primary again"


@pytest.mark.parametrize(
    "o",
    [
        seen_by_n1(
            server=primary(1, 140), stopped_end_of_wal=None
        ),  # its agent was away meanwhile, and finds it running
        seen_by_n1(),  # its log goes beyond the fork
        seen_by_n1(stopped_end_of_wal=at(1, 90), needs_reinit=True),
    ],
    ids=["runs as a primary", "diverged", "condemned"],
)
def test_an_agent_that_remembers_nothing_finds_out(o: Observation) -> None:
    assert update_leadership_history(LeadershipHistory(), o) == LeadershipHistory(lost_epoch=2)


def test_a_standby_that_only_fell_behind_is_let_alone() -> None:
    o = seen_by_n1(server=standby(1, 90), stopped_end_of_wal=None)
    assert update_leadership_history(LeadershipHistory(), o) == LeadershipHistory()
    assert decide_access_level(LeadershipHistory(), o) is AccessLevel.UNRESTRICTED


def test_a_planned_hand_over_is_no_loss() -> None:
    handing_over = replace(LEADING, cluster_state=register().with_switchover_target("n2"))
    loss = update_leadership_history(update_leadership_history(LeadershipHistory(), LEADING), handing_over)
    assert loss == LeadershipHistory()
    assert (
        decide_access_level(
            update_leadership_history(loss, seen_by_n1(stopped_end_of_wal=at(1, 100))),
            seen_by_n1(stopped_end_of_wal=at(1, 100)),
        )
        is AccessLevel.UNRESTRICTED
    )


def test_peers_of_a_directory_that_the_quorum_counts_on_are_not_kept_out() -> None:
    counted = seen_by_n1(cluster_state=served_by_n2(Quorum(frozenset({N1, N3}), 1)))
    assert decide_access_level(LeadershipHistory(lost_epoch=2), counted) is AccessLevel.PEERS


@pytest.mark.parametrize(
    "changes",
    [
        {"cluster_state": None},
        {"state_problem": ClusterStateProblem.OLDER_THAN_SEEN},
        {"policy": DEFAULT_POLICY.model_copy(update={"paused": True})},
    ],
    ids=["no register", "a register not to be obeyed", "paused"],
)
def test_what_was_done_stays_while_nothing_is_known_or_people_want_hands_off(changes: dict[str, object]) -> None:
    assert decide_access_level(LeadershipHistory(lost_epoch=2), seen_by_n1(**changes)) is None


def test_a_pause_does_not_keep_out_a_node_that_is_back() -> None:
    paused = seen_by_n1(**BACK, policy=DEFAULT_POLICY.model_copy(update={"paused": True}))
    assert (
        decide_access_level(update_leadership_history(LeadershipHistory(lost_epoch=2), paused), paused)
        is AccessLevel.UNRESTRICTED
    )


def test_one_that_streams_log_beyond_the_fork_is_not_back() -> None:
    loss = update_leadership_history(
        LeadershipHistory(lost_epoch=2),
        seen_by_n1(server=replace(standby(1, 140, "n2:1"), uses_own_slot=True), stopped_end_of_wal=None),
    )
    assert loss == LeadershipHistory(lost_epoch=2)


# ---- the leader and others ------------------------------------------------------------------------------------------


def test_the_new_leader_knows_whom_it_replaced() -> None:
    promoting = register(2, EpochPhase.PROMOTING, N2)
    assert find_deposed_leader(promoting, served_by_n2()) == "n1"
    assert find_deposed_leader(promoting, promoting) is None
    assert find_deposed_leader(served_by_n2(), served_by_n2()) is None
    renamed = Quorum(frozenset({Member("n1", "0000000a")}), 1)
    assert find_deposed_leader(promoting, served_by_n2(renamed)) is None, "the quorum counts on it"
    assert find_deposed_leader(replace(promoting, switchover_target="n2"), served_by_n2()) is None, "planned"
    again = served_by(N1, 2, BOTH)
    assert find_deposed_leader(register(2, EpochPhase.PROMOTING, N1), again) is None, "the same node leads again"


def leading(*replicas: Member, **changes: object) -> Observation:
    server = primary(2, 150, replicas=tuple(streaming(member, 150) for member in replicas))
    peers = {m.node: peer(m, position=at(2, 150)) for m in replicas}
    return observation(N2, server=server, cluster_state=served_by_n2(), peers=peers, **changes)


def test_a_lost_node_is_cut_off_once_and_let_in_when_it_streams() -> None:
    assert next_fence_request({}, leading()) is None
    assert next_fence_request({"n1": NetworkFenceRecord("n1", 2)}, leading()) == NetworkFenceRequest("n1", lift=False)
    done = {"n1": NetworkFenceRecord("n1", 2, command_ran=True)}
    assert next_fence_request(done, leading(N3)) is None
    assert next_fence_request(done, leading(N1)) == NetworkFenceRequest("n1", lift=True)
    assert next_fence_request({**done, "n3": NetworkFenceRecord("n3", 2)}, leading(N1)) == NetworkFenceRequest(
        "n1", lift=True
    )


def test_who_leads_or_is_no_voter_any_more_is_let_in() -> None:
    for node in ("n2", "n9"):
        assert next_fence_request(
            {node: NetworkFenceRecord(node, 1, command_ran=True)}, leading()
        ) == NetworkFenceRequest(node, lift=True)


def test_only_the_leader_of_a_serving_epoch_orders_anything() -> None:
    cut_off = {"n1": NetworkFenceRecord("n1", 2)}
    assert next_fence_request(cut_off, seen_by_n1()) is None
    assert next_fence_request(cut_off, replace(leading(), cluster_state=served_by_n2().open_epoch())) is None


def test_what_is_kept_reads_back() -> None:
    assert NetworkFenceRecord.from_json(NetworkFenceRecord("n1", 7, command_ran=True).to_json()) == NetworkFenceRecord(
        "n1", 7, command_ran=True
    )
    assert IsolationRecord.from_json(IsolationRecord(7, ("pg_hba", "nftables")).to_json()) == IsolationRecord(
        7, ("pg_hba", "nftables")
    )
