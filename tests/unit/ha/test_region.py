"""The rules for a pair of regions. Region ``home`` owns the odd terms and epochs, and ``dr`` the even ones."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.agent.region import merge_report
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.cluster_state import (
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    Member,
    NodeRecord,
    NodeState,
    Quorum,
    Region,
)
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.lsn import Lsn, TimelineSwitch, WalPosition
from holdfast.core.model.region import (
    RegionOperation,
    RegionReport,
    RegionRequest,
    RemoteRegion,
    RemoteView,
    build_standby_state,
)
from holdfast.core.model.server_view import ServerStatus, ServerView, Upstream
from holdfast.ha import actions as a
from holdfast.ha import region as rules
from holdfast.ha.election import coordinate, find_best_candidate
from holdfast.ha.observation import ClusterStateProblem, Observation, PeerState
from holdfast.ha.region_requests import plan_request, select_switchover_node
from holdfast.ha.state_table import GoalState, decide
from tests.support.ha.builders import (
    N1,
    N2,
    N3,
    NOW_MS,
    at,
    make_state,
    observation,
    participant,
    peer,
    primary,
    report,
    standby,
)

NODES = ("n1", "n2", "n3")
PROXIES = ("p1:6432", "p2:6432")
URLS = tuple(f"http://{name}" for name in NODES)
FINAL = at(1, 200)
STOPPED = ServerView(ServerStatus.STOPPED)
PAUSED = DEFAULT_POLICY.model_copy(update={"paused": True})
HOME_REGION = Region(1, 1, "dr", "dr-id", URLS)
HOME = replace(make_state(), cluster="home", region=HOME_REGION)
DR_REGION = Region(0, 1, "home", "id", URLS)
DR = build_standby_state(HOME, URLS, NODES, ()).with_relay(N1, 1, DR_REGION)
SWITCHING = HOME.start_region_switchover(HOME_REGION)
DEMOTED = SWITCHING.demote_region(replace(HOME_REGION, term=2, final_position=FINAL))
PROMOTED = replace(
    HOME, cluster="dr", epoch=2, committed=replace(HOME.committed, epoch=2), region=replace(DR_REGION, term=4)
)
FENCED = HOME.demote_region(replace(HOME_REGION, term=4, is_fenced=True))
BRANCH = (TimelineSwitch(1, Lsn(100)),)


def record(member: Member) -> NodeRecord:
    return NodeRecord(member, NodeState.STANDBY, 1, f"remote-{member.node}", 5432, f"http://{member.node}")


def remote_report(state: ClusterState, node: str = "n1", **changes: Any) -> RegionReport:
    region = RemoteRegion(state, tuple(map(record, (N1, N2, N3))), PROXIES)
    status = ServerStatus.PRIMARY if state.leader and state.leader.node == node else ServerStatus.STANDBY
    history = BRANCH if state.epoch == 2 else ()
    default = RegionReport(region, node, status, at(state.epoch, 200), history, status is ServerStatus.STANDBY)
    return replace(default, **changes)


def view(*reports: ClusterState | RegionReport) -> RemoteView:
    merged = None
    for item in reports:
        merged = merge_report(merged, item if isinstance(item, RegionReport) else remote_report(item), NOW_MS)
    assert merged is not None
    return merged


def followers(lsn: int = 100, **changes: Any) -> dict[str, PeerState]:
    values = {"goal_state": rules.FOLLOW_RELAY_GOAL, "position": at(1, lsn), **changes}
    return {member.node: peer(member, **values) for member in (N2, N3)}


def relay(lsn: int = 100, **changes: Any) -> Observation:
    """Return the observation of the relay of ``dr``, which streams from a proxy."""
    values = {"cluster_state": DR, "server": standby(1, lsn, PROXIES[0]), "leader_address": PROXIES[0]}
    return observation(N1, **{**values, "peers": followers(), "remote": view(HOME), **changes})


def leader(**changes: Any) -> Observation:
    return observation(N1, **{"cluster_state": HOME, "server": primary(1, 200), "remote": view(DR), **changes})


def stopped(end: WalPosition, state: ClusterState, **changes: Any) -> Observation:
    values = {"cluster_state": state, "server": STOPPED, "stopped_end_of_wal": end, "stopped_ms": NOW_MS}
    return observation(N1, **{**values, "remote": view(PROMOTED), **changes})


def with_region(state: ClusterState, **changes: Any) -> ClusterState:
    assert state.region is not None
    return state.with_region(replace(state.region, **changes))


def get_change(o: Observation) -> ClusterState | None:
    """Return the cluster state that the agent writes, if any."""
    decision = coordinate(o)
    actions = (*decide(o).actions, *(() if decision is None else decision.actions))
    return next((action.state for action in actions if isinstance(action, a.UpdateRegion)), None)


def get_region(state: ClusterState | None) -> Region:
    assert state is not None
    assert state.region is not None
    return state.region


def request(o: Observation, operation: str, **fields: Any) -> ClusterState | None:
    assert o.cluster_state is not None
    change, _ = plan_request(o, o.cluster_state, RegionRequest(RegionOperation(operation), **fields))
    return None if change is None else change.state


def test_regions_open_disjoint_epochs() -> None:
    assert [HOME.open_epoch().epoch, HOME.open_epoch().open_epoch().epoch] == [3, 5]
    assert PROMOTED.open_epoch().epoch == 4
    assert HOME.open_epoch().open_epoch().opened_epochs == 2


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"policy": PAUSED},
        {"cluster_state": HOME.open_epoch().open_epoch()},
        {"cluster_state": SWITCHING},
        {"cluster_state": None, "state_problem": next(iter(ClusterStateProblem)), "membership": HOME.membership},
    ],
    ids=["serving", "paused", "later-epoch", "switching", "no-cluster-state"],
)
def test_primary_stops_without_a_checkpoint_on_seeing_a_later_term(changes: dict[str, Any]) -> None:
    o = leader(remote=view(PROMOTED), **changes)
    assert decide(o).actions == (a.StopPostgres(immediate=True),)
    if o.cluster_state is not None:
        assert get_region(get_change(o)) == replace(HOME_REGION, term=4, is_fenced=True)


def test_promoted_region_ignores_the_old_one_whatever_its_epoch() -> None:
    later = replace(HOME, epoch=9, committed=replace(HOME.committed, epoch=9))
    assert not rules.is_replaced(leader(cluster_state=PROMOTED, remote=view(later)))


@pytest.mark.parametrize("remote", [None, replace(view(HOME), reports={}, responded_ms=0), view(FENCED)])
def test_standby_region_does_not_promote_itself_without_a_demotion(remote: RemoteView | None) -> None:
    assert get_change(relay(200, remote=remote, peers=followers(200))) is None


@pytest.mark.parametrize("policy", [DEFAULT_POLICY, PAUSED])
def test_fenced_region_starts_and_rewinds_nothing(policy: object) -> None:
    decision = decide(stopped(at(1, 150), FENCED, policy=policy))
    assert (decision.goal_state, decision.actions) == (GoalState.REGION_FENCED, ())


def test_report_of_an_agent_without_etcd_does_not_replace_a_newer_one() -> None:
    assert view(PROMOTED, remote_report(DR, "n2")).region.state == PROMOTED
    assert view(DEMOTED, remote_report(HOME.open_epoch(), "n2")).region.state == DEMOTED


def test_position_of_the_primary_is_forgotten_in_a_new_term() -> None:
    assert view(HOME).leader_position == at(1, 200)
    assert view(HOME, DEMOTED).leader_position is None
    assert view(DEMOTED, HOME).leader_position is None


@pytest.mark.parametrize(
    ("flushed", "remote", "is_demoted"),
    [
        (FINAL, view(DR), True),
        (at(1, 199), view(DR), False),
        (at(3, 300), view(DR), False),
        (FINAL, view(remote_report(DR, "n2")), False),
        (FINAL, None, False),
    ],
    ids=["complete", "quorum-behind", "other-timeline", "relay-silent", "region-silent"],
)
def test_demotion_needs_the_final_wal_on_the_quorum_and_a_relay(
    flushed: WalPosition, remote: RemoteView | None, is_demoted: bool
) -> None:
    new = get_change(stopped(FINAL, SWITCHING, remote=remote, peers={"n2": peer(N2, position=flushed)}))
    assert new == (DEMOTED if is_demoted else None)


def test_primary_restarts_if_it_cannot_demote_its_region_in_time() -> None:
    o = stopped(FINAL, SWITCHING, remote=None, stopped_ms=NOW_MS - 5000)
    assert decide(o).actions == (a.StartPostgres(standby=False),)


def test_primary_restarts_at_once_if_a_demotion_would_lose_a_slot() -> None:
    o = stopped(FINAL, SWITCHING, remote=view(DR), peers={"n2": peer(N2, position=FINAL)}, may_demote=False)
    assert decide(o).actions == (a.StartPostgres(standby=False),)


def test_failover_or_cancellation_ends_a_region_switchover() -> None:
    assert not SWITCHING.open_epoch().is_region_switchover
    assert not SWITCHING.with_switchover_target(None).is_region_switchover


@pytest.mark.parametrize(("own", "others"), [(199, 199), (200, 199)])
def test_switchover_waits_for_the_final_wal_on_two_nodes(own: int, others: int) -> None:
    assert get_change(relay(own, remote=view(DEMOTED), peers=followers(others))) is None


def test_switchover_lets_only_nodes_with_the_final_wal_replace_the_candidate() -> None:
    new = get_change(relay(200, remote=view(DEMOTED), peers={**followers(199), "n3": followers(200)["n3"]}))
    assert new is not None
    assert (new.phase, new.candidate, new.epoch, get_region(new).term) == (EpochPhase.PROMOTING, N1, 2, 2)
    assert new.committed.quorum.members == {N3}


def test_switchover_is_not_completed_from_a_report_that_fencing_has_superseded() -> None:
    o = relay(200, remote=view(DEMOTED), peers=followers(200))
    fenced = request(o, "fence", term=3)
    assert get_region(fenced).term == 3
    assert get_change(replace(o, cluster_state=fenced)) is None


def test_strict_region_without_a_standby_in_another_zone_refuses_a_switchover() -> None:
    zones = {"n1": {"zone": "a"}, "n2": {"zone": "a"}, "n3": {"zone": "b"}}
    o = relay(policy=Policy.model_validate({"durability": "strict", "nodes": zones}))
    assert rules.find_promotion_blocker(o, DR) is None
    assert "too few nodes" in str(rules.find_promotion_blocker(replace(o, peers={"n2": followers()["n2"]}), DR))


def test_paused_standby_region_refuses_a_switchover() -> None:
    blocker = rules.find_promotion_blocker(relay(policy=PAUSED), DR)
    assert blocker is not None
    assert select_switchover_node(leader(remote=view(remote_report(DR, promotion_blocker=blocker))), None) == (
        None,
        blocker,
    )


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"remote": None}, "does not respond"),
        ({"remote": view(remote_report(DR, streaming=False))}, "does not stream"),
        ({"server": primary(1, 2**30)}, "bytes behind"),
        ({"policy": PAUSED}, "is paused"),
        ({"cluster_state": SWITCHING}, "in progress"),
        ({"member": N2}, "not the primary"),
    ],
)
def test_switchover_is_refused_with_the_reason(changes: dict[str, Any], reason: str) -> None:
    assert select_switchover_node(leader(), None)[0] == "n1"
    node, message = select_switchover_node(replace(leader(), **changes), None)
    assert node is None
    assert reason in message


def select_upstream(remote: RemoteView | None, server: ServerView, now_ms: int = 0) -> str | None:
    upstream = rules.select_relay_upstream(DR_REGION, remote, server, {"n2:5432"}, now_ms)
    return None if upstream is None else upstream.address


def test_relay_tries_each_proxy_and_stays_with_one_that_works() -> None:
    times = (0, rules.PROXY_ATTEMPT_MS)
    assert tuple(select_upstream(view(HOME), standby(1, 100), ms) for ms in times) == PROXIES
    assert {select_upstream(view(HOME), standby(1, 100, PROXIES[1]), ms) for ms in times} == {PROXIES[1]}
    assert select_upstream(None, standby(1, 100, PROXIES[1])) == PROXIES[1]
    assert select_upstream(None, standby(1, 100, "n2:5432")) is None


def test_relay_bypasses_the_proxies_only_for_the_final_wal() -> None:
    behind, complete = remote_report(DEMOTED, "n2", position=at(1, 199)), remote_report(DEMOTED, "n3")
    assert select_upstream(view(behind), standby(1, 100)) is None
    assert select_upstream(view(behind, complete), standby(1, 100)) == "remote-n3:5432"
    assert select_upstream(view(behind, complete), standby(FINAL.timeline, FINAL.lsn)) is None
    assert select_upstream(view(remote_report(FENCED, "n3")), standby(1, 100)) is None


@pytest.mark.parametrize(
    ("end", "expected"),
    [(at(1, 100), True), (at(1, 101), False), (at(2, 300), True), (at(3, 150), False), (at(4, 300), None)],
    ids=["before-divergence", "after", "current", "own-later-timeline", "outdated-report"],
)
def test_divergence_is_decided_by_history_and_not_by_timeline_order(end: WalPosition, expected: bool | None) -> None:
    assert rules.is_on_remote_history(stopped(end, FENCED)) is expected


def test_diverged_relay_is_rewound_only_after_rejoin() -> None:
    o = stopped(at(3, 150), with_region(FENCED, is_fenced=False))
    assert (decide(o).goal_state, decide(o).actions) == (GoalState.REGION_DIVERGED, ())
    rejoining = replace(o, cluster_state=request(o, "rejoin"))
    assert decide(rejoining).actions == (a.Rewind(Upstream("n1 of dr", "remote-n1", 5432, is_remote=True)),)
    assert decide(replace(rejoining, needs_reinit=True)).actions == decide(rejoining).actions
    assert decide(replace(rejoining, remote=None)).actions == (), "a start would destroy old row versions"


@pytest.mark.parametrize(
    ("o", "reason"),
    [
        (leader(), "is the primary region"),
        (relay(remote=view(DEMOTED)), "is the primary region"),
        (stopped(FINAL, FENCED, policy=PAUSED), "is paused"),
        (stopped(FINAL, FENCED, remote=None), "no reachable primary"),
        (stopped(FINAL, FENCED, remote=view(DR)), "no reachable primary"),
    ],
)
def test_rejoin_is_refused_with_the_reason(o: Observation, reason: str) -> None:
    with pytest.raises(HoldfastError, match=reason):
        request(o, "rejoin")


def test_permission_to_rewind_ends_once_the_relay_has_received_wal() -> None:
    o = relay(cluster_state=with_region(DR, may_rewind=True))
    assert get_change(o) is None
    assert not get_region(get_change(replace(o, has_streamed_wal=True))).may_rewind


def test_relay_is_replaced_by_the_standby_with_the_most_wal_without_a_new_epoch() -> None:
    def observe(lsn: int, down_ms: int, **other: Any) -> Observation:
        peers = {"n3": followers(150, **{"streaming": False, **other})["n3"]}
        values = {"server": standby(1, lsn), "peers": peers, "suspected_since_ms": NOW_MS - down_ms}
        return observation(N2, cluster_state=DR, **values)

    new = get_change(observe(200, 2000))
    assert new is not None
    assert (new.relay, new.epoch) == ("n2", DR.epoch)
    assert get_change(observe(100, 2000)) is None
    assert get_change(observe(200, 1999)) is None
    assert get_change(observe(200, 2000, streaming=True)) is None, "only the relay's agent is down"


def test_witness_neither_becomes_the_relay_nor_promotes_its_region() -> None:
    state = replace(DR, voters=(*NODES, "w1"), witnesses=("w1",))
    values = {"server": ServerView(ServerStatus.ABSENT), "suspected_since_ms": 0, "remote": view(DEMOTED)}
    for peers in ({}, followers(200, streaming=False)):
        decision = coordinate(observation(None, node="w1", cluster_state=state, peers=peers, **values))
        assert decision is None or decision.actions == ()


def test_promotion_takes_the_most_wal_and_a_term_and_epoch_above_all_known() -> None:
    later = replace(HOME, epoch=7, committed=replace(HOME.committed, epoch=7))
    peers = {**followers(), "n3": followers(300)["n3"]}
    new = request(relay(server=standby(1, 100), peers=peers, remote=view(later)), "promote", fencing="forced")
    assert new is not None
    assert (new.candidate, new.epoch) == (N3, 8)
    assert get_region(new).is_primary
    assert get_region(new).term > get_region(DEMOTED).term, "the proxies take that term for a switchover"
    assert request(replace(relay(), cluster_state=new), "promote", fencing="forced") is None


@pytest.mark.parametrize(
    ("changes", "fencing", "reason"),
    [
        ({}, "", "must state how"),
        ({"policy": PAUSED}, "forced", "is paused"),
        ({"peers": {}}, "forced", "too few nodes"),
        ({"peers": followers(answered_ms=0)}, "forced", "too few nodes"),
        ({"peers": followers(dcs_connected=False)}, "forced", "too few nodes"),
    ],
)
def test_promotion_is_refused_with_the_reason(changes: dict[str, Any], fencing: str, reason: str) -> None:
    with pytest.raises(HoldfastError, match=reason):
        request(relay(**changes), "promote", fencing=fencing)


REJOINED = FENCED.with_relay(N1, 2, replace(HOME_REGION, term=4))


def test_node_that_missed_the_rejoin_is_not_promoted_for_its_higher_timeline() -> None:
    """n3 has timeline 3 from the time when its region was cut off. It cannot tell, because ``dr`` is unreachable."""
    peers = {"n2": followers(position=at(2, 500))["n2"], "n3": followers(position=at(3, 150), streaming=False)["n3"]}
    new = request(
        relay(cluster_state=REJOINED, server=standby(2, 500), peers=peers, remote=None), "promote", fencing="forced"
    )
    assert new is not None
    assert (new.candidate, new.committed.quorum.members) == (N1, frozenset({N2}))
    o = observation(N3, cluster_state=REJOINED, server=standby(3, 150), suspected_since_ms=0)
    assert (
        get_change(
            replace(
                o, peers={"n2": replace(peers["n2"], report=report(N2, streaming=False, goal_state="follow_relay"))}
            )
        )
        is None
    )


def test_node_that_missed_the_rejoin_does_not_replace_a_failed_candidate() -> None:
    committed = LeaderConfiguration(N1, 2, Quorum(frozenset({N2}), 1))
    state = REJOINED.promote_region(replace(HOME_REGION, term=5), 5, committed).open_epoch()
    joined = (participant(N2, state.epoch, 2, 500), replace(participant(N3, state.epoch, 3, 150), history=BRANCH))
    choice = find_best_candidate(observation(cluster_state=state, participants=joined), state)
    assert choice is not None
    assert choice.candidate == N2
    promoted = replace(participant(N3, state.epoch, 5, 600), history=(*BRANCH, TimelineSwitch(2, Lsn(500))))
    assert rules.may_be_elected(state, promoted)


def test_fencing_is_idempotent_and_can_be_undone_by_a_promotion() -> None:
    fenced = request(leader(), "fence", term=2)
    assert get_region(fenced) == replace(HOME_REGION, term=2, is_fenced=True)
    assert fenced is not None
    peers = followers(200, status=ServerStatus.STOPPED, goal_state="region_fenced", streaming=False)
    o = stopped(FINAL, fenced, remote=view(DR), peers=peers)
    assert request(o, "fence", term=2) is None
    region = get_region(request(o, "promote", fencing="confirmed"))
    assert (region.is_primary, region.is_fenced) == (True, False)


def test_pairing_is_idempotent_and_exclusive() -> None:
    fields = {"peer": "dr", "peer_id": "dr-id", "peer_urls": URLS}
    assert get_region(request(leader(cluster_state=make_state()), "add", **fields)) == HOME_REGION
    assert request(leader(), "add", **fields) is None
    with pytest.raises(HoldfastError, match="already paired"):
        request(leader(), "add", **{**fields, "peer_id": "another"})
    for o in (relay(), leader(cluster_state=SWITCHING)):
        with pytest.raises(HoldfastError, match="not the primary region"):
            request(o, "remove")
