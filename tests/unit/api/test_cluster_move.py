"""The record of a move between two clusters. The tests of the upgrade cover its ordinary course."""

from dataclasses import replace

import pytest

from holdfast.api import cluster_move
from holdfast.core.model.cluster_move import ClusterMove, MoveReport
from tests.support.procedures.cluster import ModelCluster
from tests.support.procedures.interruption import lasting, refused, simulated

MOVE = ClusterMove("main", "next", "main")
MOVED = replace(MOVE, active="next", generation=2)
EARLIER = ClusterMove("first", "main", "main")


def create(move: ClusterMove | None) -> tuple[ModelCluster, ModelCluster]:
    source = ModelCluster(size=1)
    source.dcs.store(source.keys.cluster_move, None if move is None else move.to_json())
    return source, ModelCluster("next", 1)


def read(cluster: ModelCluster) -> ClusterMove | None:
    raw = cluster.dcs.peek(cluster.keys.cluster_move)
    return None if raw is None else ClusterMove.from_json(raw)


@pytest.mark.parametrize(
    ("before", "after", "is_copied"),
    [
        (None, MOVE, True),
        (EARLIER, MOVE, True),
        (replace(MOVE, target="abandoned", is_final=True), MOVE, True),
        (MOVED, MOVED, True),
        (replace(MOVED, is_final=True), replace(MOVED, is_final=True), False),
        (replace(MOVED, switch_timeout_ms=1), replace(MOVED, switch_timeout_ms=1), False),
    ],
)
@simulated
async def test_preparation_replaces_only_a_record_that_has_ended(
    before: ClusterMove | None, after: ClusterMove, is_copied: bool
) -> None:
    source, target = create(before)
    await cluster_move.prepare_move(source.client, target.client)
    assert (read(source), read(target)) == (after, after if is_copied else None)


@pytest.mark.parametrize("move", [MOVED, replace(MOVE, switch_timeout_ms=1)])
@simulated
async def test_unfinished_move_is_neither_replaced_nor_ended_against_its_record(move: ClusterMove) -> None:
    source, _ = create(move)
    with refused("moving to next"):
        await cluster_move.prepare_move(source.client, ModelCluster("third", 1).client)
    with refused("keep cluster main"):
        await cluster_move.end_move(source.client, source.client)
    assert read(source) == move


@pytest.mark.parametrize("move", [None, EARLIER])
@simulated
async def test_end_leaves_the_record_of_an_earlier_upgrade(move: ClusterMove | None) -> None:
    source, _ = create(move)
    await cluster_move.end_move(source.client, source.client)
    assert read(source) == move


@simulated
async def test_each_proxy_that_cannot_move_is_named_after_a_wait() -> None:
    source, target = create(None)
    assert await cluster_move.wait_until_moved(source.client, target.client) == []
    own = [source.add_proxy(name) for name in ("p1", "p2", "p3")]
    source.dcs.store(source.keys.proxy_address("p4"), replace(own[0], name="p4", home_cluster="first").to_json())
    for report in (MoveReport("p1", "main"), MoveReport("p2", "main", "lacks a file", True)):
        source.dcs.store(source.keys.move_reports + report.proxy, report.to_json())
    assert await cluster_move.list_own_proxies(source.client) == own
    with lasting(10):
        problems = await cluster_move.find_unready_proxies(source.client, needs_primary=False)
    assert [problem.split()[1] for problem in problems] == ["p4", "p2", "p3"]
