"""The checks before a clone, and the start of its copy."""

from dataclasses import replace
from typing import Any

from holdfast.core.model.cluster_state import NodeChange, NodeOperation
from holdfast.core.model.repair import CloneResources, VolumeDemand
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha import actions as a
from holdfast.ha.cloning import find_clone_obstacle, is_clone_wanted, is_reinit_due, plan_staging
from holdfast.ha.observation import ClusterStateProblem
from tests.support.ha.builders import (
    BOTH,
    N1,
    N2,
    N3,
    NOW_MS,
    PAUSED,
    STOPPED,
    TIMEOUTS,
    any_of,
    make_state,
    observation,
    peer,
    recloned,
)
from tests.support.ha.tables import cases

FREE = {"max_wal_senders": 2, "max_replication_slots": 1}
WITHOUT_N2 = make_state().with_quorum(any_of(1, N3))
REQUESTED = WITHOUT_N2.with_node_change(NodeChange(NodeOperation.REINIT, "n2", N2.incarnation))
STAGE = (a.StageClone(N1),)


@cases(
    "resources, fact",
    {
        "just enough": (CloneResources(FREE, (VolumeDemand("/data", 10, 10),)), None),
        "WAL senders": (CloneResources(FREE | {"max_wal_senders": 1}), "max_wal_senders"),
        "slots": (CloneResources(FREE | {"max_replication_slots": 0}), "max_replication_slots"),
        "space": (CloneResources(FREE, (VolumeDemand("/data", 10, 11), VolumeDemand("/wal", 10, 9))), '"/wal"'),
    },
)
def test_obstacle_names_the_missing_resource(resources: CloneResources, fact: str | None) -> None:
    obstacle = find_clone_obstacle("n1", resources)
    assert obstacle is None if fact is None else fact in str(obstacle)


@cases(
    "changes, is_wanted, actions",
    {
        "requested": ({}, True, STAGE),
        "repair": ({"cluster_state": make_state(), "needs_reinit": True}, True, STAGE),
        "no request": ({"cluster_state": WITHOUT_N2}, False, ()),
        "removal": ({"cluster_state": WITHOUT_N2.with_node_change(NodeChange(NodeOperation.REMOVE, "n2"))}, False, ()),
        "already replaced": ({"member": recloned(N2)}, False, ()),
        "no cluster state": ({"cluster_state": None, "needs_reinit": True}, False, ()),
        "invalid cluster state": ({"state_problem": ClusterStateProblem.FOREIGN}, False, ()),
        "failover": ({"cluster_state": REQUESTED.open_epoch()}, False, ()),
        "paused": ({"policy": PAUSED}, False, ()),
        "in the quorum": ({"cluster_state": REQUESTED.with_quorum(BOTH)}, True, ()),
        "no running source": ({"peers": {}}, True, ()),
        "stopped": ({"server": STOPPED}, True, ()),
        "just failed": ({"reinit_failed_ms": NOW_MS - TIMEOUTS.hang_timeout_ms + 1}, True, ()),
        "failed": ({"reinit_failed_ms": NOW_MS - TIMEOUTS.hang_timeout_ms}, True, (a.CancelReinit(),)),
        "failed with its source": ({"reinit_failed_ms": 0, "peers": {}}, True, ()),
    },
)
def test_copy_begins_beside_a_running_server(changes: dict[str, Any], is_wanted: bool, actions: object) -> None:
    o = replace(observation(cluster_state=REQUESTED, peers={"n1": peer(N1, status=ServerStatus.PRIMARY)}), **changes)
    assert (is_clone_wanted(o), plan_staging(o)) == (is_wanted, actions)


def test_failed_request_does_not_stop_the_server() -> None:
    o = observation(peers={"n1": peer(N1, status=ServerStatus.PRIMARY)})
    assert is_reinit_due(o, REQUESTED)
    assert not is_reinit_due(replace(o, reinit_failed_ms=NOW_MS), REQUESTED)
