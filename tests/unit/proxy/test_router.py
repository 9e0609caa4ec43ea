"""The servers that follow from the records in the DCS, in one region and in a pair of regions."""

import itertools
import time
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, Member, NodeRecord, NodeState, Region
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.region import RemoteRegion
from holdfast.dcs.interface import (
    DcsEntry,
    DcsSnapshot,
    KeyDeleted,
    KeyPut,
    WatchConnected,
    WatchDisconnected,
    WatchResync,
)
from holdfast.proxy.routing.router import Routing, ServerTarget
from tests.support.ha.builders import N1, N2, N3, N4, at, make_initial_state, make_state

KEYS = DcsKeys("main")
SERVING = make_state()
ELECTING = make_state(2, EpochPhase.ELECTING)
PROMOTING = make_state(2, EpochPhase.PROMOTING, N2)
STANDBY = make_state(1, EpochPhase.STANDBY)
_revisions = itertools.count(1)


def put(key: str, value: bytes) -> KeyPut:
    return KeyPut(DcsEntry(key, value, next(_revisions)))


def make_record(member: Member, epoch: int = 1) -> NodeRecord:
    state = NodeState.PRIMARY if member == N1 else NodeState.STANDBY
    return NodeRecord(member, state, epoch, f"host-{member.node}", 5432, f"http://{member.node}")


def make_routing(state: ClusterState | None, *remote_states: ClusterState) -> Routing:
    routing = Routing("main")
    for member in (N3, N2, N1):
        routing.apply(put(KEYS.node(member.node), make_record(member).to_json()))
    if state is not None:
        routing.apply(put(KEYS.cluster_state, state.to_json()))
    for remote in remote_states:
        routing.apply(put(KEYS.remote_region, RemoteRegion(remote, (make_record(N1), make_record(N2))).to_json()))
    return routing


def make_remote(term: int = 1, epoch: int = 3, **changes: object) -> ClusterState:
    """Return the state of the other region, which owns the odd terms."""
    phase = EpochPhase.SERVING if term % 2 else EpochPhase.STANDBY
    remote = {
        "cluster": "other",
        "cluster_id": "other-id",
        "epoch": epoch,
        "phase": phase,
        "committed": replace(SERVING.committed, epoch=epoch),
        "region": Region(1, term, "main", "id", ()),
    }
    return replace(SERVING, **(remote | changes))  # type: ignore[arg-type]


def change_region(state: ClusterState, **changes: object) -> ClusterState:
    assert state.region is not None
    return replace(state, region=replace(state.region, **changes))  # type: ignore[arg-type]


def describe(routing: Routing) -> tuple[object, ...]:
    """Return the epoch, the candidate, and the servers in order of preference, with the primary marked."""
    candidate = routing.get_candidate()
    servers = " ".join(target.node + "*" * target.is_primary for target in routing.list_servers())
    return routing.epoch, candidate and candidate.node, servers


DEMOTED = change_region(STANDBY, final_position=at(1, 100))
REMOTE_PROMOTING = make_remote(phase=EpochPhase.PROMOTING, candidate=N2)


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ([None], (0, None, "")),
        ([make_initial_state()], (1, None, "")),
        ([SERVING], (1, None, "n1* n2 n3")),
        ([SERVING, make_remote()], (1, None, "n1* n2 n3")),
        ([ELECTING], (2, None, "n2 n3")),
        ([PROMOTING], (2, "n2", "n3")),
        ([replace(PROMOTING, candidate=N4)], (2, None, "n2 n3")),
        ([replace(SERVING, voters=("n1", "n3"))], (1, None, "n1* n3")),
        ([STANDBY], (1, None, "n2 n3")),
        ([STANDBY, make_remote()], (3, None, "n2 n3 other/n1*")),
        ([STANDBY, make_remote(cluster_id="stranger")], (1, None, "n2 n3")),
        ([STANDBY, make_remote(term=2)], (1, None, "n2 n3")),
        ([STANDBY, REMOTE_PROMOTING], (3, "other/n2", "n2 n3")),
        ([change_region(STANDBY, term=3), make_remote()], (1, None, "n2 n3")),
        ([change_region(STANDBY, is_fenced=True), make_remote()], (3, None, "other/n1*")),
        ([DEMOTED], (1, None, "n2 n3")),
        ([DEMOTED, make_remote(term=0)], (1, "other/n1", "n2 n3")),
        ([DEMOTED, REMOTE_PROMOTING], (3, "other/n2", "n2 n3")),
        ([STANDBY, make_remote(epoch=5), make_remote()], (5, None, "n2 n3 other/n1*")),
        ([STANDBY, make_remote(epoch=5), make_remote(term=3)], (3, None, "n2 n3 other/n1*")),
        ([STANDBY, make_remote(epoch=5, cluster_id="stranger"), make_remote()], (3, None, "n2 n3 other/n1*")),
        ([STANDBY, make_remote(generation=9), REMOTE_PROMOTING], (3, "other/n2", "n2 n3")),
    ],
)
def test_servers_follow_from_the_cluster_states(states: list[ClusterState], expected: object) -> None:
    assert describe(make_routing(*states)) == expected


def test_target_has_the_address_and_the_term_of_its_region() -> None:
    local = ServerTarget("n1", "host-n1", 5432, 1, True, "http://n1")
    assert make_routing(SERVING).get_primary() == local
    remote = replace(local, node="other/n1", epoch=3, term=1, is_remote=True)
    assert make_routing(STANDBY, make_remote()).get_primary() == remote


def test_standby_must_be_live_readable_and_in_the_committed_epoch() -> None:
    policy = DEFAULT_POLICY.with_changes({"nodes": {"n2": {"readable": False}}})
    for change, serving in (
        (KeyDeleted(KEYS.node("n2"), 1), ["n1", "n3"]),
        (put(KEYS.node("n2"), make_record(N2, epoch=2).to_json()), ["n1", "n2", "n3"]),
        (put(KEYS.node("n2"), make_record(N2).to_address_record().to_json()), ["n1", "n3"]),
        (put(KEYS.policy, policy.to_json()), ["n1", "n2", "n3"]),
    ):
        routing = make_routing(SERVING)
        assert routing.apply(change)
        assert routing.get_standby_agent_urls() == {"n3": "http://n3"}
        assert [record.member.node for record in routing.list_serving_records()] == serving


def test_address_record_moves_a_node_without_changing_its_role() -> None:
    routing = make_routing(SERVING)
    for member in (N2, N4):
        address = replace(make_record(member).to_address_record(), postgres_port=7)
        routing.apply(put(KEYS.addresses + member.node, address.to_json()))
    assert [(target.node, target.port) for target in routing.list_standbys()] == [("n2", 7), ("n3", 5432)]
    assert [routing.get_server_address(node) for node in ("n4", "n5")] == [("host-n4", 7), None]


def test_state_that_is_stale_foreign_unreadable_or_deleted_changes_nothing() -> None:
    for change, event in (
        (put(KEYS.cluster_state, SERVING.to_json()), "cluster_state.epoch_regressed"),
        (put(KEYS.cluster_state, replace(PROMOTING, cluster_id="new").to_json()), "cluster_state.cluster_id_mismatch"),
        (put(KEYS.cluster_state, b"{"), "dcs.unreadable"),
        (KeyDeleted(KEYS.cluster_state, 9), "cluster_state.deleted"),
    ):
        routing = Routing("main")
        first = KeyPut(DcsEntry(KEYS.cluster_state, ELECTING.to_json(), 1))
        routing.apply(first)
        assert [routing.is_repeated(other) for other in (first, change)] == [True, False]
        with capture_logs() as logs:
            routing.apply(KeyPut(replace(first.entry, value=PROMOTING.to_json())))
            routing.apply(change)
        assert (routing.cluster_state, [entry["event"] for entry in logs]) == (ELECTING, [event])


def test_only_a_change_of_epoch_phase_or_switchover_target_is_logged() -> None:
    states = [SERVING, replace(SERVING, generation=1), replace(SERVING, switchover_target="n2"), ELECTING, PROMOTING]
    routing = Routing("main")
    counts = []
    for state in states:
        with capture_logs() as logs:
            routing.apply(put(KEYS.cluster_state, state.to_json()))
        counts.append(len(logs))
    assert counts == [1, 0, 1, 1, 1]


def test_other_keys_wake_nobody() -> None:
    routing = Routing("main")
    assert [routing.apply(change) for change in (put(KEYS.proxy("p"), b""), KeyDeleted(KEYS.proxy("p"), 1))] == [0, 0]
    assert routing.version == 0


def test_resync_replaces_the_live_nodes_and_accepts_a_lower_revision() -> None:
    routing = make_routing(SERVING)
    state = DcsEntry(KEYS.cluster_state, ELECTING.to_json(), 1)
    node = DcsEntry(KEYS.node("n3"), make_record(N3).to_json(), 1)
    routing.apply(WatchResync(DcsSnapshot(entries=(state, node), revision=1)))
    assert (describe(routing), routing.is_dcs_connected) == ((2, None, "n3"), True)


def test_unreadable_policy_leaves_the_last_one_until_it_is_replaced_or_deleted() -> None:
    policy = DEFAULT_POLICY.with_changes({"max_read_lag_ms": 77})
    readable, unreadable = put(KEYS.policy, policy.to_json()), put(KEYS.policy, b"{")
    for change, expected in (
        (WatchResync(DcsSnapshot(entries=(unreadable.entry,), revision=1)), (policy, "policy_unreadable")),
        (readable, (policy, "")),
        (KeyDeleted(KEYS.policy, 1), (DEFAULT_POLICY, "")),
        (WatchResync(DcsSnapshot(entries=(), revision=1)), (DEFAULT_POLICY, "")),
    ):
        routing = Routing("main")
        assert not routing.list_findings()
        for each in (readable, unreadable, change):
            routing.apply(each)
        assert (routing.policy, "".join(finding.code for finding in routing.list_findings())) == expected


def test_outage_of_the_dcs_counts_from_the_first_failure_of_a_connected_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    routing = Routing("main")
    outages_ms: list[int | None] = []
    monkeypatch.setattr(time, "monotonic", lambda: 10.0 * len(outages_ms))
    lost = WatchDisconnected("lost")
    for change in (lost, WatchConnected(1), lost, lost, WatchConnected(1)):
        routing.apply(change)
        outages_ms.append(routing.dcs_outage_ms)
    assert outages_ms == [None, None, 0, 10_000, None]


@pytest.mark.parametrize(("state", "has_changed"), [(None, False), (SERVING, False), (ELECTING, True), (STANDBY, True)])
def test_primary_has_changed_in_a_new_epoch_or_after_a_demotion(state: ClusterState | None, has_changed: bool) -> None:
    assert bool(make_routing(state).find_change_of_primary(ServerTarget("n1", "", 1, 1, True))) == has_changed


@pytest.mark.parametrize(
    ("states", "safe_changes"),
    [
        ([STANDBY], []),
        ([DEMOTED], [(0, 1)]),
        ([change_region(DEMOTED, term=3), change_region(make_remote(term=2), final_position=at(1, 1))], [(2, 3)]),
        ([STANDBY, change_region(make_remote(term=2), final_position=at(1, 1))], [(1, 2)]),
        ([STANDBY, change_region(make_remote(), final_position=at(1, 1))], []),
    ],
)
def test_commits_survive_only_a_single_switchover_between_regions(
    states: list[ClusterState], safe_changes: list[tuple[int, int]]
) -> None:
    routing = make_routing(*states)
    primaries = [ServerTarget("n1", "", 1, 1, True, term=term) for term in range(4)]
    pairs = itertools.product(primaries, repeat=2)
    safe = {(old.term, new.term) for old, new in pairs if not routing.may_have_lost_commits(old, new)}
    assert safe == {(0, 0), (1, 1), (2, 2), (3, 3), *safe_changes}


def test_foreign_epochs_are_the_higher_ones_of_the_standby_region() -> None:
    routings = make_routing(STANDBY, make_remote()), make_routing(STANDBY), make_routing(SERVING)
    assert [list(filter(routing.is_foreign_epoch, range(7))) for routing in routings] == [[4, 6], [], []]


def test_host_is_lost_with_the_primary_only_if_another_host_can_replace_it() -> None:
    routing = make_routing(SERVING)
    assert [routing.is_lost_with_primary(host) for host in ("host-n1", "host-n2")] == [True, False]
    for member in (N2, N3):
        routing.apply(put(KEYS.node(member.node), replace(make_record(member), postgres_host="host-n1").to_json()))
    assert not routing.is_lost_with_primary("host-n1")
    assert not make_routing(ELECTING).is_lost_with_primary("host-n1")
