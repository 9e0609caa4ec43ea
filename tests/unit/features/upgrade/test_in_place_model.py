"""Every interleaving of an upgrade in place with crashes and cancellations, decided by the real rules.

A node is its durable stage, the cluster state that it has seen, which may be outdated, and whether an operation runs.
The commit is a message that outlives its sender.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache
from typing import NamedTuple

import pytest

from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.lsn import Lsn
from holdfast.features.upgrade.in_place.rules import DirectoryAction, decide_directory_action
from holdfast.features.upgrade.local.types import Converted, Stage
from holdfast.ha.state_table import GoalState, ObservedState, get_goal_state
from tests.support.ha.builders import make_state, observation

CONVERTED = Converted("new", 18, 2, Lsn(200), "sys", 15, 1, Lsn(100))
STARTED = make_state().start_upgrade(18)
STATES = {
    "started": STARTED,
    "committed": STARTED.commit_upgrade("new"),
    "abandoned": STARTED.abandon_upgrade(),
    "expired": STARTED.with_switchover_target(None),
    "failed over": STARTED.open_epoch(),
}
NEXT_STAGE = {Stage.READY: Stage.RETIRING, Stage.RETIRING: Stage.INSTALLING, Stage.INSTALLING: Stage.ACTIVE}
Decide = Callable[[Stage, Converted | None, ClusterState | None], DirectoryAction]


class Node(NamedTuple):
    stage: Stage = Stage.NONE
    seen: str = "started"
    is_working: bool = True
    has_confirmed: bool = False


class World(NamedTuple):
    nodes: tuple[Node, ...]
    stored: str = "started"
    is_commit_sent: bool = False


def list_node_steps(node: Node, stored: str, decide: Decide) -> Iterator[Node]:
    yield node._replace(seen=stored)
    if node.is_working:
        yield node._replace(is_working=False)  # an error, a cancellation or a crash
        if node.stage is Stage.READY:
            yield node._replace(is_working=False, has_confirmed=True)
        else:
            yield node._replace(stage=Stage.CONVERTING if node.stage is Stage.NONE else Stage.READY)
        return
    for state in (STATES[node.seen], None):  # a restarted agent has no cluster state at first
        action = decide(node.stage, CONVERTED, state)
        if action is DirectoryAction.ACTIVATE:
            yield node._replace(stage=NEXT_STAGE[node.stage])
        elif action is DirectoryAction.REVERT:
            assert node.stage.is_reversible, "a partly replaced directory is reverted"
            yield node._replace(stage=Stage.CONVERTING if node.stage is Stage.READY else Stage.NONE)


def list_steps(world: World, decide: Decide) -> Iterator[World]:
    for index, node in enumerate(world.nodes):
        for changed in list_node_steps(node, world.stored, decide):
            yield world._replace(nodes=tuple(sorted((*world.nodes[:index], changed, *world.nodes[index + 1 :]))))
    if all(node.has_confirmed for node in world.nodes):
        yield world._replace(is_commit_sent=True)
    if world.stored == "started":  # each compare-and-swap expects this state
        yield from (world._replace(stored=name) for name in STATES if name != "committed" or world.is_commit_sent)


@cache
def may_start(node: Node, decide: Decide) -> bool:
    state = STATES[node.seen]
    is_upgrading = node.is_working or decide(node.stage, CONVERTED, state) is not DirectoryAction.RELEASE
    o = observation(cluster_state=state, is_upgrading=is_upgrading)
    return get_goal_state(o, ObservedState.STOPPED) is not GoalState.UPGRADE


def explore(size: int, decide: Decide) -> set[str]:
    """Check every reachable world, and return the cluster states in which the protocol can end."""
    pending = [World((Node(),) * size)]
    known = set(pending)
    endings = set()
    while pending:
        world = pending.pop()
        usable = Stage.ACTIVE if world.stored == "committed" else Stage.NONE
        for node in world.nodes:
            assert node.stage.is_reversible or world.stored == "committed", "the old version is given up too early"
            if may_start(node, decide):
                assert world.stored != "started", "a server starts although a commit is still possible"
                assert node.stage is usable, "the wrong version starts"
        following = set(list_steps(world, decide)) - {world}
        if not following:
            assert all(may_start(node, decide) for node in world.nodes), "a node stays stopped"
            endings.add(world.stored)
        pending += following - known
        known |= following
    return endings


@pytest.mark.parametrize("size", [1, 2, 3])
def test_every_interleaving_ends_with_all_nodes_on_the_version_in_etcd(size: int) -> None:
    assert explore(size, decide_directory_action) == STATES.keys() - {"started"}


@pytest.mark.parametrize(
    "misread",
    [
        pytest.param(lambda state: state or STATES["abandoned"], id="revert at every start"),
        pytest.param(lambda state: state or STATES["committed"], id="activate at every start"),
        pytest.param(lambda state: state and replace(state, upgrade=None), id="revert before the decision"),
        pytest.param(lambda state: state if state and state.upgrade else None, id="ignore the voters"),
    ],
)
def test_model_rejects_a_wrong_rule(misread: Callable[[ClusterState | None], ClusterState | None]) -> None:
    with pytest.raises(AssertionError):
        explore(2, lambda stage, converted, state: decide_directory_action(stage, converted, misread(state)))
