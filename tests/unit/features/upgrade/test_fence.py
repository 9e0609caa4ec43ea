"""The DCS record of a switch, when the command and the agent both try to end it."""

import re

import pytest

from holdfast.core.model.cluster_move import ClusterMove
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.features.upgrade import fence, objects
from holdfast.proxy.protocol.stateful_objects import Definition, HazardsBuilder
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.proxy.hazards import build_hazards


@pytest.mark.parametrize(("is_command_first", "active", "other"), [(True, "new", "old"), (False, "old", "new")])
async def test_first_decision_wins_and_the_active_cluster_opens_first(
    is_command_first: bool, active: str, other: str
) -> None:
    dcs, move, calls = MemoryDcs("old"), ClusterMove("old", "new", "old"), list[tuple[str, int, bool]]()

    def record(name: str) -> fence.SettleCluster:
        async def settle(generation: int, is_active: bool) -> None:
            calls.append((name, generation, is_active))

        return settle

    await dcs.put(DcsKeys("old").cluster_move, move.to_json())
    begun = await fence.begin_switch(dcs, move, 1000)
    with pytest.raises(HoldfastError, match="in progress"):
        await fence.begin_switch(dcs, begun, 1000)
    if is_command_first:
        await fence.decide_switch(dcs, begun, "new")

    settled = await fence.settle(dcs, begun, record("old"), record("new"))

    assert settled == ClusterMove("old", "new", active, generation=2)
    assert await fence.decide_switch(dcs, begun, "new") == settled
    next_switch = await fence.begin_switch(dcs, settled, 1000)
    assert await fence.settle(dcs, begun, record("old"), record("new")) == next_switch
    assert calls == [(active, 2, True), (other, 2, False)]


@pytest.mark.parametrize("name", ["check_fence", "refuse_ddl"])
def test_trigger_functions_need_no_check_of_session_state(name: str) -> None:
    (body,) = re.findall(rf"(?s)CREATE FUNCTION \w+\.{name}\(.*?\$\$(.*?)\$\$", objects.INSTALL)
    builder = HazardsBuilder()
    builder.add(b"trigger", [Definition(b"trigger", b"trigger(", b"", body.encode())])
    assert build_hazards(builder).risks == {}


async def test_copy_in_the_target_follows_only_newer_decisions() -> None:
    dcs = MemoryDcs("new")
    copy = ClusterMove("old", "new", "old", generation=2)
    await dcs.put(DcsKeys("new").cluster_move, copy.to_json())
    for generation in (0, 2, 3):
        assert await fence.update_copy(dcs, copy, generation, True) == copy
    moved = await fence.update_copy(dcs, copy, 4, True)
    assert moved == ClusterMove("old", "new", "new", generation=4)
    assert await fence.update_copy(dcs, moved, 6, False) == ClusterMove("old", "new", "old", generation=6)
