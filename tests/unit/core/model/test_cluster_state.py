"""The invariants of the cluster state, and the transitions that end an operation."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.cluster_state import EpochPhase, MajorUpgrade, NodeChange, NodeOperation, NodeRecord, NodeState
from tests.support.ha.builders import BOTH, N1, N2, make_state

SERVING = make_state()
UPGRADING = SERVING.start_upgrade(18)


@pytest.mark.parametrize(
    "changes", [{"candidate": N2}, {"phase": EpochPhase.PROMOTING}, {"epoch": 2}, {"phase": EpochPhase.STANDBY}]
)
def test_contradictory_state_is_rejected(changes: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"contradict|epoch 2"):
        replace(SERVING, **changes)


@pytest.mark.parametrize(
    ("operation", "node", "is_witness", "voters", "witnesses"),
    [
        (NodeOperation.ADD, "n4", False, ("n1", "w1", "n4"), ("w1",)),
        (NodeOperation.ADD, "w2", True, ("n1", "w1", "w2"), ("w1", "w2")),
        (NodeOperation.REMOVE, "w1", False, ("n1",), ()),
        (NodeOperation.REINIT, "n1", False, ("n1", "w1"), ("w1",)),
    ],
)
def test_completed_change_updates_the_voters(
    operation: NodeOperation, node: str, is_witness: bool, voters: object, witnesses: object
) -> None:
    change = NodeChange(operation, node, is_witness=is_witness)
    state = replace(SERVING, voters=("n1", "w1"), witnesses=("w1",), node_change=change).complete_node_change()
    assert (state.voters, state.witnesses, state.node_change, state.generation) == (voters, witnesses, None, 1)


@pytest.mark.parametrize(("node", "is_kept"), [("n2", False), ("n3", True)])
def test_promotion_cancels_only_a_change_of_the_new_primary(node: str, is_kept: bool) -> None:
    state = SERVING.with_node_change(NodeChange(NodeOperation.REMOVE, node)).open_epoch().with_candidate(N2)
    assert (state.with_leader(N2, BOTH).node_change is not None) is is_kept


def test_upgrade_is_decided_once_and_ends_with_its_restart() -> None:
    committed = UPGRADING.commit_upgrade("new")
    assert (committed.system_identifier, committed.epoch, committed.upgrade) == ("new", 2, MajorUpgrade(18, True))
    for state in (SERVING, committed):
        with pytest.raises(ValueError, match="no upgrade"):
            state.abandon_upgrade()
    assert committed.with_switchover_target(None).upgrade is UPGRADING.open_epoch().upgrade is None


@pytest.mark.parametrize(
    ("state", "epoch", "is_serving"),
    [(NodeState.STANDBY, 1, True), (NodeState.PRIMARY, 0, False), (NodeState.STARTING, 1, False)],
)
def test_node_serves_only_as_part_of_an_epoch(state: NodeState, epoch: int, is_serving: bool) -> None:
    record = NodeRecord(N1, state, epoch, "host", 5432, "url")
    assert record.is_serving is is_serving
    assert record.to_address_record() == NodeRecord(N1, NodeState.UNRESPONSIVE, 0, "host", 5432, "url")
