"""The rules for a pair of regions. Region ``home`` owns the odd terms and epochs, and ``dr`` the even ones."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.agent.region import merge_report
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.archive import ArchiveFallbackReport, FallbackState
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
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.region import (
    RegionOperation,
    RegionReport,
    RegionRequest,
    RemoteRegion,
    RemoteView,
    build_standby_state,
)
from holdfast.core.model.server_view import ABSENT_SERVER, ServerStatus, ServerView, Upstream
from holdfast.ha import actions as a
from holdfast.ha import region as rules
from holdfast.ha.election import coordinate, find_best_candidate
from holdfast.ha.observation import ClusterStateProblem, Observation, PeerState
from holdfast.ha.region_requests import (
    find_archive_blocker,
    find_candidate_blocker,
    find_relay_position,
    plan_request,
    select_switchover_node,
)
from holdfast.ha.state_table import GoalState, decide
from holdfast.ha.sync_standbys import CATCH_UP_BYTES
from tests.support.ha.builders import (
    DEGRADING,
    FRESH_MS,
    N1,
    N2,
    N3,
    NOW_MS,
    PAUSED,
    STOPPED,
    TIMEOUTS,
    any_of,
    at,
    make_state,
    observation,
    participant,
    peer,
    primary,
    report,
    standby,
    unpromotable,
)
from tests.support.ha.tables import cases, list_numbers

NODES = ("n1", "n2", "n3")
PROXIES = ("p1:6432", "p2:6432")
URLS = tuple(f"http://{name}" for name in NODES)
FINAL = at(1, 200)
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


def test_term_of_this_region_is_no_replacement_and_no_demotion() -> None:
    assert not rules.is_replaced(leader(remote=view(HOME)))
    assert rules.find_final_position(replace(DR_REGION, term=2), view(DEMOTED)) is None


def test_relay_keeps_its_upstream_during_a_switchover() -> None:
    connecting = replace(standby(1, 100, PROXIES[1]), streaming=False)
    assert select_upstream(view(HOME), connecting) == PROXIES[0]
    assert select_upstream(view(SWITCHING), connecting) == PROXIES[1]
    complete = view(remote_report(DEMOTED, "n2"), remote_report(DEMOTED, "n3"))
    assert select_upstream(complete, replace(connecting, upstream_host="remote-n3:5432")) == "remote-n3:5432"
    upstream = rules.select_relay_upstream(DR_REGION, None, standby(1, 100, "[::1]:6432"), (), 0)
    assert upstream == Upstream("region home", "::1", 6432, is_remote=True)


FOREIGN = replace(standby(1, 100), promoted_externally=True)
NO_POSITION = ServerView(ServerStatus.STANDBY)


@cases(
    "changes, is_following",
    {
        "streams": ({}, True),
        "unknown history": ({"remote": None}, True),
        "diverged": ({"server": standby(1, 101), "remote": view(PROMOTED)}, False),
        "stopped": ({"server": STOPPED, "stopped_end_of_wal": FINAL}, False),
        "unknown position": ({"server": NO_POSITION}, None),
        "starting": ({"server": ServerView(ServerStatus.STARTING, FINAL)}, None),
    },
)
def test_relay_serves_wal_only_while_it_follows(changes: dict[str, Any], is_following: bool | None) -> None:
    o = relay(peers={}, **changes)
    assert [node.is_following for node in rules.list_nodes(o, DR)] == ([] if is_following is None else [is_following])
    assert find_relay_position(o, DR) == (at(1, 100) if is_following else None)


def test_node_with_foreign_wal_has_diverged_and_is_no_candidate() -> None:
    o = relay(server=FOREIGN, peers={})
    assert (rules.is_on_remote_history(o), rules.list_nodes(o, DR)) == (False, [])


def beside_relay(age_ms: int = 0, **changes: Any) -> Observation:
    peers = {"n1": peer(N1, NOW_MS - age_ms, **{"goal_state": "relay", **changes})}
    return observation(N2, cluster_state=DR, peers=peers, remote=view(HOME))


@cases(
    "o, is_following, is_failed, takes_over",
    {
        "follows": (beside_relay(FRESH_MS), True, False, False),
        "silent": (beside_relay(FRESH_MS + 1), False, True, True),
        "stopped": (beside_relay(status=ServerStatus.STOPPED), False, True, False),
        "diverged": (beside_relay(goal_state="region_diverged"), False, False, False),
        "foreign WAL": (beside_relay(goal_state="region_diverged", observed_state="foreign-wal"), False, True, False),
    },
)
def test_other_nodes_assess_the_relay_by_its_report(
    o: Observation, is_following: bool, is_failed: bool, takes_over: bool
) -> None:
    assert find_relay_position(o, DR) == (at(1, 100) if is_following else None)
    assert (rules.is_relay_failed(o, DR), rules.acts_for_relay(o, DR)) == (is_failed, takes_over)


def test_relay_acts_whatever_its_name_and_does_not_suspect_itself() -> None:
    state = DR.with_relay(N2, 1, DR_REGION)
    assert rules.acts_for_relay(replace(beside_relay(), cluster_state=state), state)
    assert not rules.is_relay_failed(beside_relay(), state)


@cases(
    "member, voters, down_ms, relay_member",
    {
        "may be slow": (None, NODES, TIMEOUTS.rejoin_timeout_ms - 1, None),
        "gone": (None, NODES, TIMEOUTS.rejoin_timeout_ms, Member("n2", "00000000")),
        "removed": (N2, NODES[1:], TIMEOUTS.leader_restart_grace_ms, N2),
    },
)
def test_node_without_wal_becomes_the_relay_only_if_that_is_gone(
    member: Member | None, voters: tuple[str, ...], down_ms: int, relay_member: Member | None
) -> None:
    o = observation(
        member, cluster_state=replace(DR, voters=voters), server=STOPPED, suspected_since_ms=NOW_MS - down_ms
    )
    new = get_change(o)
    assert (new and new.committed.leader) == relay_member


@cases(
    "timeline, followed, is_listed, is_eligible",
    {
        "followed": (2, 2, False, True),
        "own, abandoned": (3, 2, False, False),
        "own, but of a failed candidate": (3, 2, True, True),
        "own, earlier": (1, 2, False, True),
        "own, after another own": (5, 3, False, True),
        "later one of the other region": (4, 3, False, True),
    },
)
def test_participant_on_an_abandoned_timeline_is_not_elected(
    timeline: int, followed: int, is_listed: bool, is_eligible: bool
) -> None:
    committed = LeaderConfiguration(N1, followed, any_of(1, N3 if is_listed else N2))
    state = REJOINED.promote_region(replace(HOME_REGION, term=5), 7, committed)
    assert rules.may_be_elected(state, participant(N3, 7, timeline, 100)) is is_eligible


MOVED = with_region(HOME, peer_urls=("http://old",))
INCOMPLETE = replace(view(DR), region=RemoteRegion(DR, (record(N1),)))


@cases(
    "o, urls",
    {
        "changed": (leader(cluster_state=MOVED), URLS),
        "unchanged": (leader(), None),
        "incomplete": (leader(remote=INCOMPLETE), None),
        "on a standby": (observation(cluster_state=MOVED, remote=view(DR)), None),
        "during a switchover": (leader(cluster_state=MOVED.with_switchover_target("n2"), progress_ms=NOW_MS), None),
    },
)
def test_primary_stores_the_addresses_of_the_other_region(o: Observation, urls: tuple[str, ...] | None) -> None:
    new = get_change(o)
    assert (new and get_region(new).peer_urls) == urls


@cases(
    "server, timeline",
    {
        "has followed": (standby(2, 150, PROXIES[0]), 2),
        "diverged": (standby(3, 150), 1),
        "starting": (ServerView(ServerStatus.STARTING, at(2, 150)), 1),
    },
)
def test_relay_stores_the_term_and_the_timeline_that_it_follows(server: ServerView, timeline: int) -> None:
    new = get_change(relay(cluster_state=DEMOTED, server=server, remote=view(PROMOTED)))
    assert new is not None
    assert (new.committed.epoch, new.region) == (timeline, replace(HOME_REGION, term=4))


@cases(
    "own, others, policy, expected",
    {
        "polls": (200, followers(199, answered_ms=NOW_MS - 10), DEFAULT_POLICY, [a.PollPeers]),
        "has just polled": (200, followers(199, answered_ms=NOW_MS - 9), DEFAULT_POLICY, []),
        "lacks WAL itself": (199, followers(199, answered_ms=NOW_MS - 10), DEFAULT_POLICY, []),
        "alone": (200, followers(199, streaming=False), DEFAULT_POLICY, []),
        "alone, degrading": (200, followers(199, streaming=False), DEGRADING, [a.UpdateRegion]),
        "others catch up, degrading": (200, followers(199), DEGRADING, []),
        "no candidate": (200, {}, unpromotable("n1"), []),
    },
)
def test_switchover_waits_for_standbys_that_are_about_to_catch_up(
    own: int, others: object, policy: Policy, expected: list[type]
) -> None:
    actions = rules.complete_switchover(relay(own, remote=view(DEMOTED), peers=others, policy=policy), DR)
    assert [type(action) for action in actions] == expected


def test_promotion_without_the_other_region_opens_the_next_own_epoch_and_ends_the_permission_to_rewind() -> None:
    state = DR.with_relay(N1, 2, replace(DR_REGION, may_rewind=True))
    o = relay(cluster_state=state, server=standby(2, 100), peers={}, remote=None, policy=DEGRADING)
    new = request(o, "promote", fencing="forced")
    assert new is not None
    assert (new.epoch, new.region) == (4, replace(DR_REGION, term=4))


def test_streaming_standby_does_not_outrank_one_with_more_wal() -> None:
    peers = {"n2": followers(100)["n2"], "n3": followers(300, streaming=False)["n3"]}
    candidate, _ = rules.select_candidate(relay(server=standby(1, 100), peers=peers), DR)
    assert (candidate and candidate.member) == N3


@cases(
    "policy, lsn, relay_position, is_blocked",
    {
        "relay is the candidate": (DEFAULT_POLICY, 100, FINAL, False),
        "candidate is behind": (unpromotable("n1"), 199, FINAL, True),
        "candidate has caught up": (unpromotable("n1"), 200, FINAL, False),
        "relay serves nothing": (unpromotable("n1"), 199, None, False),
        "no candidate": (unpromotable(*NODES), 199, FINAL, False),
    },
)
def test_promotion_does_not_discard_wal_of_the_relay(
    policy: Policy, lsn: int, relay_position: WalPosition | None, is_blocked: bool
) -> None:
    blocker = find_candidate_blocker(relay(policy=policy, peers=followers(lsn)), DR, relay_position)
    assert (blocker is not None) is is_blocked


EXHAUSTED = ArchiveFallbackReport(FallbackState.EXHAUSTED, check_age_ms=999)


def checked(*others: NodeReport, **changes: Any) -> dict[str, NodeReport]:
    own = report(N1, **{"streaming": False, "archive_fallback": EXHAUSTED, **changes})
    return {each.node: each for each in (own, *others)}


@cases(
    "state, reports, fact",
    {
        "replayed to its end": (DR, checked(report(N2)), None),
        "no region": (make_state(), {}, None),
        "primary region": (HOME, {}, None),
        "fenced region": (FENCED, {}, None),
        "silent relay": (DR, {}, "does not respond"),
        "not checked": (DR, checked(archive_fallback=None), "not checked"),
        "stopped relay": (DR, checked(archive_fallback=None, status=ServerStatus.STOPPED), "not running"),
        "still streams": (DR, checked(streaming=True), "streams"),
        "error": (DR, checked(archive_fallback=replace(EXHAUSTED, error="no backups")), "no backups"),
        "check predates the fencing": (DR, checked(archive_fallback=replace(EXHAUSTED, check_age_ms=1000)), "the end"),
        "no complete check": (DR, checked(archive_fallback=replace(EXHAUSTED, check_age_ms=None)), "the end"),
        "replaying": (DR, checked(archive_fallback=replace(EXHAUSTED, state=FallbackState.CATCHING_UP)), "the end"),
        "standby is behind": (DR, checked(report(N2, position=at(1, 99))), "n2"),
        "standbys that cannot catch up": (
            DR,
            checked(report(N2, position=at(1, 99), streaming=False), report(N3, position=None)),
            None,
        ),
    },
)
def test_promotion_waits_for_the_archive_of_the_other_region(
    state: ClusterState, reports: dict[str, NodeReport], fact: str | None
) -> None:
    blocker = find_archive_blocker(state, reports, since_fencing_ms=1000)
    assert blocker is None if fact is None else fact in str(blocker)


@cases(
    "state, changes, fact",
    {
        "no name": (make_state(), {"peer": ""}, "must have"),
        "no identity": (make_state(), {"peer_id": ""}, "must have"),
        "no address": (make_state(), {"peer_urls": ()}, "must have"),
        "own name": (make_state(), {"peer": "main"}, "must have"),
        "election": (make_state().open_epoch(), {}, "no primary"),
        "switchover": (make_state().with_switchover_target("n2"), {}, "no primary"),
    },
)
def test_pairing_is_refused(state: ClusterState, changes: dict[str, Any], fact: str) -> None:
    with pytest.raises(HoldfastError, match=fact):
        request(leader(cluster_state=state), "add", **{"peer": "dr", "peer_id": "id", "peer_urls": URLS, **changes})


def test_cluster_without_a_region_accepts_only_the_removal() -> None:
    o = leader(cluster_state=make_state())
    assert request(o, "remove") is None
    with pytest.raises(HoldfastError, match="region add"):
        request(o, "fence")
    assert select_switchover_node(o, None)[0] is None


@pytest.mark.parametrize(("requested", "term"), [(0, 2), (2, 2), (3, 4), (4, 4)])
def test_fencing_stores_the_next_term_of_the_other_region(requested: int, term: int) -> None:
    assert get_region(request(leader(), "fence", term=requested)).term == term


@cases(
    "lsn, flush_lsn, timeline, lag_bytes",
    {
        "report is newer": (100, None, 1, 0),
        "at the limit": (200 + CATCH_UP_BYTES, None, 1, CATCH_UP_BYTES),
        "beyond it": (201 + CATCH_UP_BYTES, None, 1, None),
        "walsender is newer": (2**30, 2**30 - 5, 1, 5),
        "other timeline": (200, None, 3, None),
    },
)
def test_switchover_needs_a_relay_within_the_lag_limit(
    lsn: int, flush_lsn: Lsn | None, timeline: int, lag_bytes: int | None
) -> None:
    node, reason = select_switchover_node(
        leader(server=replace(primary(timeline, lsn), relay_flush_lsn=flush_lsn)), None
    )
    assert (list_numbers(reason) if node else None) == (None if lag_bytes is None else [lag_bytes])


REWINDING = with_region(DR, may_rewind=True)


@cases(
    "o, goal_state, actions",
    {
        "empty relay": (
            relay(server=ABSENT_SERVER),
            "relay",
            [a.Clone(Upstream("n1 of home", "remote-n1", 5432, True))],
        ),
        "empty relay without a source": (relay(server=ABSENT_SERVER, remote=None), "relay", []),
        "may have diverged": (stopped(FINAL, REWINDING, remote=None), "check_divergence", []),
        "would not be rewound": (stopped(FINAL, DR, remote=None), "relay", [a.StartPostgres(standby=True)]),
        "has not diverged": (stopped(FINAL, REWINDING, remote=view(HOME)), "relay", [a.StartPostgres(standby=True)]),
        "already runs": (relay(cluster_state=REWINDING, remote=None), "relay", []),
    },
)
def test_relay_starts_unless_a_rewind_may_follow(o: Observation, goal_state: str, actions: list[a.Action]) -> None:
    decision = decide(o)
    assert (decision.goal_state, list(decision.actions)) == (goal_state, actions)


def test_region_of_an_invalid_cluster_state_is_ignored() -> None:
    o = stopped(
        FINAL, HOME, remote=None, state_problem=ClusterStateProblem.OLDER_THAN_SEEN, membership=FENCED.membership
    )
    decision = decide(o)
    assert (decision.goal_state, [type(action) for action in decision.actions]) == ("region_fenced", [a.RaiseAlarm])
