"""The copies of a logical slot, from its creation to a failover (docs/admin/cdc.md)."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from holdfast.core.model.cluster_state import EpochPhase, Quorum
from holdfast.core.model.errors import HoldfastError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.region import RemoteRegion, RemoteView
from holdfast.features.cdc.service import build_routes
from holdfast.features.cdc.types import LOGICAL_SLOTS_DCS_KEY, SlotRegistry, SlotsReport, SyncRequest, SyncResponse
from holdfast_lab.memory_dcs import DcsFault, MemoryBackend, MemoryDcs
from tests.support.agent.context import KEYS, make_record
from tests.support.cli.cluster import build_request
from tests.support.features.cdc.model import DIRECT_PID, RELAYED_PID, ModelCluster, ModelNode
from tests.support.ha.builders import N1, N2, TIMEOUTS, make_state
from tests.support.simulated_time import in_simulated_time


@pytest.fixture
def model(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> ModelCluster:
    return ModelCluster(monkeypatch, tmp_path)


@in_simulated_time
async def test_copy_follows_the_consumer_but_never_passes_it_or_the_quorum(model: ModelCluster) -> None:
    async with model.run(ready=False, confirmed_lsn=Lsn(999)):
        await asyncio.sleep(5)
        assert "orders" not in model.n2.slots
        assert (await model.list_problems()).keys() == {"n2", "n3"}
        assert len(await model.n1.service.list_not_ready("n2")) == 1

        model.n1.change(confirmed_lsn=Lsn(1000))
        await asyncio.sleep(4)
        assert list(model.n2.slots) == ["orders"]
        assert await model.n1.service.list_not_ready("n2") == []
        assert (await model.n2.service.count_ready(), model.n2.has_feedback) == (1, True)

        model.flush_lsn = 3000
        model.n1.change(confirmed_lsn=Lsn(2000))
        for model.quorum_lsn, expected in ((1500, 1500), (3000, 2000)):
            await asyncio.sleep(2)
            assert model.n2.slots["orders"].confirmed_lsn == expected
        (status,) = (await model.read_report()).slots
        assert (status.lag_bytes, status.retained_bytes, status.ready_on) == (1000, 2600, ("n2", "n3"))
        assert 3.5 <= float(model.n1.service.render_metrics().rpartition(b'{slot="orders"}')[2]) <= 4
        assert b"orders" not in model.n2.service.render_metrics()

        await model.n1.drop("orders")
        await asyncio.sleep(2)
        assert (model.n2.slots, model.n2.has_feedback, await model.n2.service.count_ready()) == ({}, False, 0)
        assert (await model.list_gaps(), model.restarts, model.n1.agent.list_codes()) == ([], [], [])


@pytest.mark.parametrize(
    ("major", "changes", "earliest_s"),
    [(15, {}, 1), (16, {"two_phase": True}, 1), (16, {"confirmed_lsn": Lsn(900)}, 31)],
)
@in_simulated_time
async def test_standbys_restart_one_at_a_time_for_a_copy_that_sql_cannot_create(
    model: ModelCluster, major: int, changes: dict[str, Any], earliest_s: int
) -> None:
    for node in model.nodes:
        node.instance.installation.major = major
    async with model.run(ready=False, **changes):
        await asyncio.sleep(earliest_s + 9)
        assert await model.list_problems() == {}
    (first, first_s), (second, second_s) = model.restarts
    assert (first, second) == ("n2", "n3")
    assert earliest_s <= first_s < second_s
    assert model.n2.agent.list_events("slots.restart") == [{"slots": "orders"}]
    assert (model.n2.instance.layout.data_dir / "pg_logical/snapshots/0-190.snap").read_bytes() == b"\0"


def need_n2(node: ModelNode) -> None:
    state = node.cluster.n1.agent.state
    node.cluster.n1.agent.state = replace(state, committed=replace(state.committed, quorum=Quorum(frozenset({N2}), 1)))


@pytest.mark.parametrize(
    ("obstruct", "fact"),
    [
        (lambda node: setattr(node, "free_slots", 1), "raise max_replication_slots"),
        (lambda node: setattr(node, "is_limit_pending", True), "holdfast restart --rolling"),
        (lambda node: node.segment.unlink(), "lacks the WAL"),
        (lambda node: node.instance.startup_settings.clear(), "wal_level"),
        (lambda node: setattr(node.agent, "is_serving", False), "has not reported"),
        (need_n2, "holdfast node restart n2 --force"),
    ],
)
@in_simulated_time
async def test_obstacle_prevents_the_restart_and_is_named(
    model: ModelCluster, obstruct: Callable[[ModelNode], object], fact: str
) -> None:
    obstruct(model.n2)
    async with model.run(ready=False, two_phase=True):
        await asyncio.sleep(7)
        problems = await model.list_problems()
    assert (list(problems), [node for node, _ in model.restarts]) == (["n2"], ["n3"])
    assert fact in problems["n2"]


@in_simulated_time
async def test_restart_that_does_not_help_is_not_repeated_and_is_reported_after_a_minute(model: ModelCluster) -> None:
    model.restart_helps = False
    async with model.run(ready=False, two_phase=True):
        await asyncio.sleep(59)
        assert "slot_not_ready" not in model.n1.agent.list_codes()
        await asyncio.sleep(4)
        assert "slot_not_ready" in model.n1.agent.list_codes()
    assert [node for node, _ in model.restarts] == ["n2", "n3"]


@in_simulated_time
async def test_copy_is_not_trusted_while_its_standby_is_away_and_not_kept_unless_it_is_promotable(
    model: ModelCluster,
) -> None:
    async with model.run():
        model.n2.agent.is_serving = False
        await asyncio.sleep(3)
        assert await model.list_problems() == {}
        await asyncio.sleep(3)
        assert list(await model.list_problems()) == ["n2"]
        model.n2.agent.is_serving = True
        await asyncio.sleep(1)
        assert "reconnected" in (await model.list_problems())["n2"]
        for node in model.nodes:
            node.agent.policy = node.agent.policy.with_changes({"nodes": {"n3": {"promotable": False}}})
        await asyncio.sleep(2)
        assert (await model.read_report()).slots[0].ready_on == ("n2",)
        assert (model.n3.slots, model.n3.has_feedback) == ({}, False)


@pytest.mark.parametrize("changes", [{"confirmed_lsn": Lsn(1001)}, {"is_invalidated": True}, {"two_phase": True}])
@in_simulated_time
async def test_unusable_copy_is_replaced(model: ModelCluster, changes: dict[str, Any]) -> None:
    async with model.run():
        usable = model.n2.slots["orders"]
        model.n2.change(**changes)
        await asyncio.sleep(2)
        assert list(await model.list_problems()) == ["n2"]
        await asyncio.sleep(3)
        assert (model.n2.slots, await model.list_problems()) == ({"orders": usable}, {})


@pytest.mark.parametrize(("sqlstate", "is_kept"), [("55006", True), ("58P01", False)])
@in_simulated_time
async def test_copy_that_cannot_advance_stays_ready_unless_its_wal_is_gone(
    model: ModelCluster, sqlstate: str, is_kept: bool
) -> None:
    model.n2.error = error = PostgresError("failed")
    error.__cause__ = type("Cause", (Exception,), {"sqlstate": sqlstate})()
    async with model.run(ready=False):
        await asyncio.sleep(5)
        assert await model.list_problems() == {"n2": "failed"}
        model.n2.error = None
        await asyncio.sleep(4)
        model.n2.error = error
        model.flush_lsn = model.quorum_lsn = 2000
        model.n1.change(confirmed_lsn=Lsn(2000))
        await asyncio.sleep(3)
        assert ("orders" in model.n2.slots, await model.list_problems()) == (
            is_kept,
            {} if is_kept else {"n2": "failed"},
        )


@in_simulated_time
async def test_ready_copy_survives_a_failover_and_the_other_nodes_keep_theirs(model: ModelCluster) -> None:
    async with model.run(walsender_pid=RELAYED_PID):
        assert model.n1.agent.list_codes() == []
        await model.promote(model.n2)
        await asyncio.sleep(3)
        assert (list(await model.list_problems()), await model.list_gaps()) == (["n1"], [])
        model.n1.agent.is_serving = True
        await asyncio.sleep(1)
        model.n1.has_feedback = model.n1.instance.configuration.needs_feedback
        await asyncio.sleep(3)
        assert (await model.list_problems(), model.restarts) == ({}, [])


@pytest.mark.parametrize("is_dcs_down", [False, True])
@in_simulated_time
async def test_copy_that_is_not_ready_is_dropped_at_the_promotion_and_reported(
    model: ModelCluster, is_dcs_down: bool
) -> None:
    async with model.run():
        model.n2.replay_lsn = 999
        await asyncio.sleep(2)
        assert await model.n2.service.count_ready() == 0
        model.backend.set_fault(DcsFault.REFUSED if is_dcs_down else DcsFault.NONE)
        await model.promote(model.n2)
        assert model.n2.slots == {}
        await asyncio.sleep(1)
        model.backend.set_fault(DcsFault.NONE)
        await asyncio.sleep(2)
        assert (await model.list_gaps(), model.n2.agent.list_codes()) == ([("orders", 2)], ["slot_lost"])


@in_simulated_time
async def test_slot_that_a_client_has_dropped_does_not_return_with_a_failover(model: ModelCluster) -> None:
    async with model.run():
        model.n2.agent.is_serving = False
        model.flush_lsn = 2000
        await asyncio.sleep(1)
        await model.n1.drop("orders")
        await asyncio.sleep(2)
        await model.promote(model.n2)
        model.n2.agent.is_serving = True
        assert (model.n2.slots, await model.list_gaps()) == ({}, [])


@pytest.mark.parametrize("consumer", ["direct", "polling", "asynchronous"])
@in_simulated_time
async def test_consumer_that_can_be_ahead_of_the_quorum_gets_a_gap(model: ModelCluster, consumer: str) -> None:
    async with model.run():
        assert model.n1.agent.list_codes() == []
        synchronous = model.n1.agent.state
        if consumer == "polling":
            model.decoded_count += 1
        elif consumer == "direct":
            model.n1.change(walsender_pid=DIRECT_PID)
        else:
            model.n1.change(walsender_pid=RELAYED_PID)
            model.n1.agent.state = synchronous.with_quorum(replace(synchronous.committed.quorum, num_sync=0))
        await asyncio.sleep(2)
        assert model.n1.agent.list_codes() == ([] if consumer == "asynchronous" else ["consumer_direct"])
        assert (await model.read_report()).is_async is (consumer == "asynchronous")
        model.n1.agent.state = synchronous
        model.n1.change(walsender_pid=None)
        await asyncio.sleep(2)
        assert model.n1.agent.list_codes() == ["consumer_direct"]
        await model.promote(model.n2)
        await asyncio.sleep(2)
        assert (await model.list_gaps(), model.n1.agent.list_codes()) == ([("orders", 2)], [])


@in_simulated_time
async def test_stream_that_a_proxy_has_announced_is_not_taken_for_polling(model: ModelCluster) -> None:
    async with model.run():
        await model.n1.service.record("orders")
        model.decoded_count += 1
        await asyncio.sleep(6)
        assert model.n1.agent.list_codes() == []


@in_simulated_time
async def test_only_a_recorded_slot_may_be_streamed_while_the_dcs_is_down(model: ModelCluster) -> None:
    async with model.run(ready=False):
        await model.n1.service.record("orders")
        model.backend.set_fault(DcsFault.REFUSED)
        model.n1.store(replace(model.n1.slots["orders"], name="new"))
        await model.n1.service.record("orders")
        with pytest.raises(HoldfastError, match='"new"'):
            await model.n1.service.record("new")
        with pytest.raises(HoldfastError, match='"orders"'):
            await model.n2.service.record("orders")


@in_simulated_time
async def test_former_primary_reports_the_slots_that_the_dcs_lacks(model: ModelCluster) -> None:
    async with model.run():
        model.backend.set_fault(DcsFault.REFUSED)
        model.n1.store(replace(model.n1.slots["orders"], name="marked"))
        await asyncio.sleep(0.6)
        for name in ("unseen", "pg_1_sync_2_3"):
            model.n1.store(replace(model.n1.slots["orders"], name=name))
        await model.promote(model.n2)
        model.n1.instance.before_rejoin()
        await asyncio.sleep(2)
        model.backend.set_fault(DcsFault.NONE)
        await asyncio.sleep(6)
        assert await model.list_gaps() == [("marked", 2), ("unseen", 2)]


@in_simulated_time
async def test_relay_of_a_standby_region_records_the_remote_slots_and_keeps_no_copy(model: ModelCluster) -> None:
    async with model.run():
        state = make_state(phase=EpochPhase.STANDBY)
        remote = RemoteView(RemoteRegion(make_state(), (make_record(N1),)), 0)
        for node in (model.n2, model.n3):
            node.agent.dcs = MemoryDcs("main", MemoryBackend(), TIMEOUTS)
            node.agent.state = replace(
                state, committed=replace(state.committed, leader=N2, quorum=Quorum(frozenset(), 0))
            )
            node.agent.changes = {"remote": remote}
        await asyncio.sleep(2)
        relay, other = [await node.agent.dcs.get(KEYS.build(LOGICAL_SLOTS_DCS_KEY)) for node in (model.n2, model.n3)]
        assert relay is not None
        assert (list(SlotRegistry.from_json(relay.value).slot_ids), other) == (["orders"], None)
        assert (model.n2.slots, model.n3.slots) == ({}, {})
        await asyncio.sleep(2)
        assert await model.n2.agent.dcs.get(relay.key) == relay


@in_simulated_time
async def test_only_the_primary_answers_the_routes(model: ModelCluster) -> None:
    async def send(node: ModelNode, method: str) -> Any:
        (route,) = (route for route in build_routes(node.service) if route.method == method)
        return await route.handler(build_request(method, SyncRequest("n2").to_json()))

    async with model.run(ready=False):
        assert [slot.name for slot in SyncResponse.from_json((await send(model.n1, "POST")).body).slots] == ["orders"]
        assert [slot.name for slot in SlotsReport.from_json((await send(model.n1, "GET")).body).slots] == ["orders"]
        assert (await send(model.n2, "GET")).status == 421
        assert len(await model.n2.service.list_not_ready("n3")) == 1
        model.n1.slots["unwritable"] = replace(model.n1.slots["orders"], name="unwritable")
        assert (await send(model.n1, "GET")).status == 503
        await asyncio.sleep(1)
