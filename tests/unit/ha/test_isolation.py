"""Isolation of a former primary, which must never block a node that the cluster may need."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import (
    ClusterState,
    DeposedLeader,
    EpochPhase,
    LeaderConfiguration,
    Member,
    Quorum,
    Region,
)
from holdfast.core.model.isolation import FencingRecord, IsolationRecord, NetworkFenceRecord
from holdfast.core.model.lsn import TimelineSwitch
from holdfast.core.model.server_view import Replica, ServerStatus
from holdfast.ha.isolation import (
    AccessLevel,
    FencingAction,
    LeadershipHistory,
    NetworkFenceRequest,
    decide_access_level,
    decide_fencing,
    explain_isolation_end,
    next_fence_request,
    update_leadership_history,
)
from holdfast.ha.observation import ClusterStateProblem, Observation
from tests.support.ha.builders import (
    BOTH,
    N1,
    N2,
    N3,
    NOW_MS,
    PAUSED,
    STOPPED,
    TIMEOUTS,
    at,
    make_state,
    observation,
    peer,
    primary,
    standby,
    streaming,
)
from tests.support.ha.tables import cases

WITHOUT_N1 = Quorum(frozenset({N3}), 1)


def served_by(leader: Member, epoch: int, quorum: Quorum) -> ClusterState:
    return replace(make_state(), epoch=epoch, committed=LeaderConfiguration(leader, epoch, quorum))


def served_by_n2(quorum: Quorum = WITHOUT_N1) -> ClusterState:
    return served_by(N2, 2, quorum)


def seen_by_n1(**changes: object) -> Observation:
    """Observe from N1, stopped with WAL up to 140, while N2 leads epoch 2 from LSN 100."""
    leads = peer(N2, status=ServerStatus.PRIMARY, position=at(2, 150), history=(TimelineSwitch(1, at(1, 100).lsn),))
    defaults: dict[str, object] = {
        "server": STOPPED,
        "stopped_end_of_wal": at(1, 140),
        "cluster_state": served_by_n2(),
        "leader_address": "n2:1",
        "peers": {"n2": leads},
    }
    return observation(N1, **{**defaults, **changes})


REJOINED = {"server": replace(standby(2, 150, "n2:1"), uses_own_slot=True), "stopped_end_of_wal": None}
LEADING = observation(N1, server=primary(1, 100), leader_address="n1:1")


def test_former_leader_is_isolated_from_failover_until_it_streams() -> None:
    history, levels = LeadershipHistory(), []
    observations = [
        LEADING,
        seen_by_n1(cluster_state=make_state(2, EpochPhase.ELECTING)),
        seen_by_n1(cluster_state=make_state(2, EpochPhase.PROMOTING, N2)),
        seen_by_n1(),
        seen_by_n1(server=standby(1, 100), stopped_end_of_wal=None),
        seen_by_n1(**REJOINED),
    ]
    for o in observations:
        history = update_leadership_history(history, o)
        levels.append(decide_access_level(history, o))
    isolated, unrestricted = AccessLevel.INVESTIGATOR, AccessLevel.UNRESTRICTED
    assert levels == [unrestricted, unrestricted, unrestricted, isolated, isolated, unrestricted]
    assert history == LeadershipHistory()
    assert explain_isolation_end(observations[-1]) == "it streams from n2"


def test_next_election_ends_isolation() -> None:
    history = update_leadership_history(LeadershipHistory(was_leader=True), seen_by_n1())
    assert history == LeadershipHistory(lost_epoch=2)
    opened = seen_by_n1(cluster_state=served_by_n2().open_epoch())
    assert update_leadership_history(history, opened) == history
    assert decide_access_level(history, opened) is AccessLevel.UNRESTRICTED
    assert "a failover is in progress" in explain_isolation_end(opened)
    again = served_by(N1, 3, BOTH)
    leads = seen_by_n1(cluster_state=again, server=primary(3, 200), stopped_end_of_wal=None)
    assert update_leadership_history(history, leads) == LeadershipHistory(was_leader=True)
    assert decide_access_level(history, leads) is AccessLevel.UNRESTRICTED
    assert explain_isolation_end(leads) == "it is the primary again"


@pytest.mark.parametrize(
    "o",
    [
        seen_by_n1(server=primary(1, 140), stopped_end_of_wal=None),
        seen_by_n1(),
        seen_by_n1(stopped_end_of_wal=at(1, 90), needs_reinit=True),
    ],
    ids=["still-primary", "diverged", "needs-reinit"],
)
def test_restarted_agent_detects_lost_leadership(o: Observation) -> None:
    assert update_leadership_history(LeadershipHistory(), o) == LeadershipHistory(lost_epoch=2)


def test_lagging_standby_is_not_isolated() -> None:
    o = seen_by_n1(server=standby(1, 90), stopped_end_of_wal=None)
    assert update_leadership_history(LeadershipHistory(), o) == LeadershipHistory()
    assert decide_access_level(LeadershipHistory(), o) is AccessLevel.UNRESTRICTED


def test_switchover_does_not_isolate_former_leader() -> None:
    switching = replace(LEADING, cluster_state=make_state().with_switchover_target("n2"))
    history = update_leadership_history(update_leadership_history(LeadershipHistory(), LEADING), switching)
    assert history == LeadershipHistory()
    assert (
        decide_access_level(
            update_leadership_history(history, seen_by_n1(stopped_end_of_wal=at(1, 100))),
            seen_by_n1(stopped_end_of_wal=at(1, 100)),
        )
        is AccessLevel.UNRESTRICTED
    )


def test_leader_that_fails_during_switchover_is_isolated() -> None:
    switching, history = make_state().with_switchover_target("n2"), LeadershipHistory(was_leader=True)
    electing = switching.open_epoch()
    for state in (switching, electing, electing.with_candidate(N2), served_by_n2()):
        history = update_leadership_history(history, seen_by_n1(cluster_state=state, stopped_end_of_wal=at(1, 100)))
    assert history == LeadershipHistory(lost_epoch=2)


def test_quorum_member_stays_accessible_to_peers() -> None:
    counted = seen_by_n1(cluster_state=served_by_n2(Quorum(frozenset({N1, N3}), 1)))
    assert decide_access_level(LeadershipHistory(lost_epoch=2), counted) is AccessLevel.PEERS


@pytest.mark.parametrize(
    "changes",
    [
        {"cluster_state": None},
        {"state_problem": ClusterStateProblem.OLDER_THAN_SEEN},
        {"policy": DEFAULT_POLICY.model_copy(update={"paused": True})},
    ],
    ids=["no-cluster-state", "outdated-cluster-state", "paused"],
)
def test_access_is_unchanged_without_valid_state_or_while_paused(changes: dict[str, object]) -> None:
    assert decide_access_level(LeadershipHistory(lost_epoch=2), seen_by_n1(**changes)) is None


def test_rejoined_node_leaves_isolation_while_paused() -> None:
    paused = seen_by_n1(**REJOINED, policy=DEFAULT_POLICY.model_copy(update={"paused": True}))
    assert (
        decide_access_level(update_leadership_history(LeadershipHistory(lost_epoch=2), paused), paused)
        is AccessLevel.UNRESTRICTED
    )


def test_streaming_node_with_divergent_wal_stays_isolated() -> None:
    history = update_leadership_history(
        LeadershipHistory(lost_epoch=2),
        seen_by_n1(server=replace(standby(1, 140, "n2:1"), uses_own_slot=True), stopped_end_of_wal=None),
    )
    assert history == LeadershipHistory(lost_epoch=2)


def test_leader_is_deposed_only_by_failover_to_another_node() -> None:
    electing = make_state().open_epoch()
    serving = electing.with_candidate(N2).with_leader(N2, WITHOUT_N1)
    assert serving.deposed_leaders == (DeposedLeader("n1", 2),)
    assert electing.with_candidate(N1).with_leader(N1, BOTH).deposed_leaders == ()
    switched_back = serving.with_switchover_target("n1").open_switchover_epoch(N1).with_leader(N1, BOTH)
    assert switched_back.deposed_leaders == ()


def leading(*replicas: Member, **changes: object) -> Observation:
    server = primary(2, 150, replicas=tuple(streaming(member, 150) for member in replicas))
    peers = {m.node: peer(m, position=at(2, 150)) for m in replicas}
    return observation(N2, server=server, cluster_state=served_by_n2(), peers=peers, **changes)


def test_deposed_node_is_fenced_once_and_unfenced_when_streaming() -> None:
    assert next_fence_request({}, leading()) is None
    assert next_fence_request({"n1": NetworkFenceRecord("n1", 2)}, leading()) == NetworkFenceRequest("n1", lift=False)
    done = {"n1": NetworkFenceRecord("n1", 2, command_ran=True)}
    assert next_fence_request(done, leading(N3)) is None
    assert next_fence_request(done, leading(N1)) == NetworkFenceRequest("n1", lift=True)
    assert next_fence_request({**done, "n3": NetworkFenceRecord("n3", 2)}, leading(N1)) == NetworkFenceRequest(
        "n1", lift=True
    )


def test_fence_is_lifted_for_leader_and_removed_voter() -> None:
    for node in ("n2", "n9"):
        assert next_fence_request(
            {node: NetworkFenceRecord(node, 1, command_ran=True)}, leading()
        ) == NetworkFenceRequest(node, lift=True)


def test_only_serving_leader_requests_fencing() -> None:
    fences = {"n1": NetworkFenceRecord("n1", 2)}
    assert next_fence_request(fences, seen_by_n1()) is None
    assert next_fence_request(fences, replace(leading(), cluster_state=served_by_n2().open_epoch())) is None


def test_fence_and_isolation_records_round_trip() -> None:
    assert NetworkFenceRecord.from_json(NetworkFenceRecord("n1", 7, command_ran=True).to_json()) == NetworkFenceRecord(
        "n1", 7, command_ran=True
    )
    assert IsolationRecord.from_json(IsolationRecord(7, ("pg_hba", "nftables")).to_json()) == IsolationRecord(
        7, ("pg_hba", "nftables")
    )


def test_standby_region_ends_the_isolations_from_its_time_as_primary_region() -> None:
    state = served_by_n2().demote_region(Region(0, 3, "dr", "dr-id", ()))
    fences = {"n1": NetworkFenceRecord("n1", 2, command_ran=True)}
    assert next_fence_request(fences, observation(N2, cluster_state=state)) == NetworkFenceRequest("n1", lift=True)
    o = observation(N1, cluster_state=state)
    assert next_fence_request(fences, o) is None
    assert update_leadership_history(LeadershipHistory(was_leader=True, lost_epoch=2), o) == LeadershipHistory()


def test_invalid_cluster_state_does_not_change_the_history() -> None:
    history = LeadershipHistory(was_leader=True)
    assert update_leadership_history(history, seen_by_n1(state_problem=ClusterStateProblem.FOREIGN)) == history


@pytest.mark.parametrize(("phase", "fact"), [(EpochPhase.ELECTING, "failover"), (EpochPhase.STANDBY, "other region")])
def test_end_of_an_isolation_without_a_primary_is_explained(phase: EpochPhase, fact: str) -> None:
    assert fact in explain_isolation_end(seen_by_n1(cluster_state=make_state(2, phase)))


DEPOSED = DeposedLeader("n1", 2)
SILENCE_MS = TIMEOUTS.unreachable_timeout_ms
COMMAND_TIMEOUT_MS = 10_000


def successor(*replicas: Replica, **changes: Any) -> Observation:
    state = replace(served_by_n2(), deposed_leaders=(DEPOSED,))
    return replace(observation(cluster_state=state, server=primary(2, 100, replicas=replicas)), **changes)


@cases(
    "lifted_epoch, o, expected",
    {
        "lifted after this failover": (2, successor(), None),
        "lifted after an earlier one": (1, successor(), NetworkFenceRequest("n1", lift=False)),
        "streams divergent WAL": (1, successor(streaming(N1, 100)), NetworkFenceRequest("n1", lift=False)),
        "no cluster state": (1, successor(cluster_state=None), None),
    },
)
def test_each_failover_isolates_the_former_primary_once(lifted_epoch: int, o: Observation, expected: object) -> None:
    assert next_fence_request({"n1": NetworkFenceRecord("n1", lifted_epoch, True, True)}, o) == expected


def reporting(**changes: Any) -> Observation:
    return successor(peers={"n1": peer(N1, **{"cluster_epoch": 2, **changes})})


def with_runner(age_ms: int) -> Observation:
    return successor(peers={"n3": peer(N3, NOW_MS - age_ms)})


@cases(
    "o, record, pending_ms, action",
    {
        "just deposed": (successor(), FencingRecord(2), SILENCE_MS - 1, "WAIT"),
        "silent": (successor(streaming(N3, 100)), FencingRecord(2), SILENCE_MS, "RUN"),
        "settled": (successor(), FencingRecord(2, is_settled=True), 0, "SETTLE"),
        "settled for an earlier failover": (successor(), FencingRecord(1, is_settled=True), SILENCE_MS, "RUN"),
        "connected as a standby": (successor(streaming(N1, 100)), FencingRecord(2), 0, "SETTLE"),
        "has stepped down": (reporting(), FencingRecord(2), 0, "SETTLE"),
        "report predates the failover": (reporting(cluster_epoch=1), FencingRecord(2), SILENCE_MS, "RUN"),
        "still a primary": (reporting(status=ServerStatus.PRIMARY), FencingRecord(2), SILENCE_MS, "RUN"),
        "paused": (successor(policy=PAUSED), FencingRecord(2), SILENCE_MS, "WAIT"),
        "another runs the command": (
            with_runner(SILENCE_MS - 1),
            FencingRecord(2, "n3"),
            COMMAND_TIMEOUT_MS - 1,
            "WAIT",
        ),
        "its command is overdue": (with_runner(0), FencingRecord(2, "n3"), COMMAND_TIMEOUT_MS, "RUN"),
        "it is silent": (with_runner(SILENCE_MS), FencingRecord(2, "n3"), SILENCE_MS, "RUN"),
    },
)
def test_fencing_command_runs_unless_it_is_needless(
    o: Observation, record: FencingRecord, pending_ms: int, action: str
) -> None:
    assert decide_fencing(DEPOSED, record, o, pending_ms, COMMAND_TIMEOUT_MS) is FencingAction[action]
