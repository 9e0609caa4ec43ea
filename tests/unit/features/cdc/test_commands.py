"""``holdfast status slots``."""

from dataclasses import replace

import pytest

from holdfast.core.model.lsn import Lsn
from holdfast.features.cdc import operations
from holdfast.features.cdc.types import LOGICAL_SLOTS_DCS_KEY, SlotGap, SlotRegistry, SlotsReport, SlotStatus
from tests.support.cli.cluster import SimulatedCluster, sim
from tests.support.ha.builders import at

__all__ = ["sim"]

SLOT = SlotStatus("orders", "shop", "pgoutput", "streaming", None, Lsn(5), 1000, 2000, ("n2", "n3"), {})
REPORT = SlotsReport("n1", True, False, (SLOT,), ())
GAP = SlotGap("orders", 2, "forced")


@pytest.mark.parametrize(
    ("report", "status", "lines"),
    [
        (REPORT, 0, ["SLOT", "orders shop pgoutput streaming 1,000 2,000 n2 n3"]),
        (replace(REPORT, is_async=True), 0, ["SLOT", "orders", "asynchronous"]),
        (SlotsReport("n1", False, True, (), ()), 0, ["n1 no slots", "wal_level=logical"]),
        (replace(REPORT, slots=(replace(SLOT, state="invalidated"),)), 1, ["SLOT", "invalidated"]),
        (replace(REPORT, slots=(replace(SLOT, state="stalled", stall_reason="why"),)), 1, ["SLOT", "", "orders why"]),
        (replace(REPORT, slots=(replace(SLOT, not_ready_on={"n4": "why"}),)), 1, ["SLOT", "", "orders n4 why"]),
        (replace(REPORT, gaps=(GAP,)), 1, ["SLOT", "", "orders epoch 2 forced --clear-gap orders"]),
    ],
)
def test_slot_that_needs_attention_fails_the_command(
    sim: SimulatedCluster, report: SlotsReport, status: int, lines: list[str]
) -> None:
    sim.stub(operations, "read_slots", report)
    sim.run("status slots", status).shows(*lines)
    assert SlotsReport.from_json(sim.run("status slots --json", status).text.encode()) == report


def test_gaps_are_cleared_one_by_one_and_the_record_replaces_a_silent_primary(sim: SimulatedCluster) -> None:
    sim.start()
    registry = SlotRegistry(slot_ids={"orders": at(1, 5)}, gaps=(GAP, replace(GAP, name="stock")))
    sim.put(sim.keys.build(LOGICAL_SLOTS_DCS_KEY), registry.to_json())
    sim.refuses("status slots", "n1", status=1)
    assert sim.call(operations.list_slot_names(sim.create_client())) == ["orders"]
    assert ["orders" in text for text in sim.call(operations.list_slots_at_risk(sim.create_client()))] == [True]

    sim.run("status slots --clear-gap orders").shows("orders cleared")
    sim.refuses("status slots --clear-gap orders", "orders")
    assert sim.run("status slots --clear-gap stock --json").json["ok"]
    assert sim.get(sim.keys.build(LOGICAL_SLOTS_DCS_KEY)) == replace(registry, gaps=()).to_json()
    assert [event.detail["slot"] for event in sim.list_events("slots.gap_cleared")] == ["orders", "stock"]
