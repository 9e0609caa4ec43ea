"""The options with which the operator accepts a loss in a cutover, a rollback or the end of an upgrade."""

import asyncio
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.api.procedure.drain import Drain, DrainError
from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_move import ClusterMove
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import ClientBackend, DrainOptions
from holdfast.core.model.errors import HoldfastError, PostgresError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.features.cdc.types import LOGICAL_SLOTS_DCS_KEY, SlotRegistry, SlotsReport, SlotStatus
from holdfast.features.upgrade import cutover, fence, operations, preflight, replication, rules
from holdfast.features.upgrade.context import Upgrade
from holdfast.features.upgrade.cutover import CutoverOptions
from holdfast.features.upgrade.objects import get_slot_name
from holdfast.features.upgrade.types import UpgradePlan
from holdfast_lab.memory_dcs import MemoryDcs

OWN_SLOT = SlotStatus(get_slot_name("app"), "app", "pgoutput", "streaming", None, Lsn(0), 0, 0, (), {})
FEED = replace(OWN_SLOT, name="feed")
OPTIONS = {
    "difference": "lose_changes",
    "hba": "lose_changes",
    "slot": "lose_slots",
    "session": "force",
    "copy": "force",
    "path": "force",
}
"""The option that accepts each problem."""


def create_cluster(name: str) -> Any:
    cluster = Mock(find_serving_primary=AsyncMock(return_value="n1"), dcs=Mock(return_value=MemoryDcs(name)))
    cluster.name = name
    cluster.discover = AsyncMock()
    cluster.read_policy = AsyncMock(return_value=Policy())
    set_slots(cluster, OWN_SLOT)
    return cluster


def set_slots(cluster: Any, *slots: SlotStatus) -> None:
    cluster.agent_client.return_value.get = AsyncMock(return_value=SlotsReport("n1", True, False, slots, ()))


class Clusters:
    """Two clusters that are ready for a switch from ``old`` to ``new``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.source = create_cluster("main")
        self.target = create_cluster("next")
        self.old = self.source
        self.new = self.target
        self.upgrade = Upgrade(UpgradePlan("", 15, 18, ("app",), ""), self.source, self.target, print)
        self.link = SimpleNamespace(publisher=AsyncMock(), subscriber=AsyncMock())
        self.link.publisher.list_backends.return_value = []
        self.link.publisher.find_untrusted_code.return_value = []
        self.link.publisher.list_unprepared_tables.return_value = []
        self.link.publisher.list_unreplicated_databases.return_value = []
        self.link.subscriber.list_unreplicated_databases.return_value = []
        self.link.publisher.read_definitions.return_value = {}
        self.link.subscriber.read_definitions.return_value = {}
        self.link.publisher.read_large_object_versions.return_value = {}
        self.inactive = AsyncMock()
        self.inactive.list_changed_large_objects.return_value = []
        self.inactive.read_changed_definitions.return_value = {}
        self.inactive.list_unreplicated_databases.return_value = []
        monkeypatch.setattr(replication, "open_primary", lambda *_: nullcontext(self.inactive))
        self.sessions: list[str] = []
        self.hba_differences: list[str] = []
        monkeypatch.setattr(preflight, "compare_hba", AsyncMock(return_value=self.hba_differences))
        monkeypatch.setattr(replication, "open_link", lambda *_: nullcontext(self.link))
        monkeypatch.setattr(cutover, "find_unready_proxies", AsyncMock(return_value=[]))
        monkeypatch.setattr(cutover, "list_pinned_sessions", AsyncMock(return_value=self.sessions))

    async def activate(self, name: str, *, is_final: bool = False, generation: int = 0) -> None:
        self.old = self.source if name == "main" else self.target
        self.new = self.target if name == "main" else self.source
        move = ClusterMove("main", "next", name, is_final, generation=generation)
        await self.source.dcs().put(DcsKeys("main").cluster_move, move.to_json())

    def add(self, problem: str) -> None:
        if problem == "difference":
            self.link.publisher.read_definitions.return_value = {"large objects in database app": "1"}
        elif problem == "hba":
            self.hba_differences.append("their order differs")
        elif problem == "slot":
            set_slots(self.old, OWN_SLOT, FEED)
        elif problem == "session":
            self.sessions.append("session 7")
        elif problem == "copy":
            set_slots(self.new, replace(OWN_SLOT, not_ready_on={"n2": "it is down"}))
        else:
            self.link.publisher.check_publishers.side_effect = PostgresError("no route")

    async def check(self, **options: Any) -> None:
        await cutover.check_switch(self.upgrade, self.new, CutoverOptions(**options))


@pytest.fixture
def clusters(monkeypatch: pytest.MonkeyPatch) -> Clusters:
    return Clusters(monkeypatch)


@pytest.mark.parametrize("active", ["main", "next"])
@pytest.mark.parametrize("problem", ["difference", "slot"])
async def test_forced_switch_loses_no_data(clusters: Clusters, active: str, problem: str) -> None:
    await clusters.activate(active)
    clusters.add(problem)
    with pytest.raises(HoldfastError, match=r"large objects|feed"):
        await clusters.check(force=True)


@pytest.mark.parametrize(("problem", "option"), OPTIONS.items())
async def test_each_problem_is_accepted_only_by_its_option(clusters: Clusters, problem: str, option: str) -> None:
    await clusters.activate("main")
    await clusters.check()
    clusters.add(problem)
    with pytest.raises(HoldfastError, match=f"--{option.replace('_', '-')}"):
        await clusters.check(**{other: True for other in OPTIONS.values() if other != option})
    await clusters.check(**{option: True})


async def test_refusal_names_everything_that_force_would_accept(clusters: Clusters) -> None:
    await clusters.activate("main")
    for problem in ("path", "copy", "session"):
        clusters.add(problem)
    with pytest.raises(HoldfastError, match=r"(?s)no route.*it is down.*session 7.*--force"):
        await clusters.check()


async def test_slot_created_during_the_wait_for_the_lag_prevents_the_hold(
    clusters: Clusters, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def catch_up(*_: object) -> float:
        clusters.add("slot")
        return 0

    await clusters.activate("next")
    monkeypatch.setattr(replication, "catch_up", catch_up)
    monkeypatch.setattr(Drain, "hold", Mock(side_effect=AssertionError("the switch has begun")))
    with pytest.raises(HoldfastError, match="--lose-slots"):
        await cutover.switch_clusters(clusters.upgrade, clusters.new, CutoverOptions())


@pytest.mark.parametrize("has_primary", [True, False])
async def test_finish_is_refused_while_the_source_has_a_slot_of_a_consumer(
    clusters: Clusters, has_primary: bool
) -> None:
    await clusters.activate("next")
    if has_primary:
        set_slots(clusters.source, OWN_SLOT, FEED)
    else:
        clusters.source.find_serving_primary.return_value = None
        registry = SlotRegistry(slot_ids=dict.fromkeys((OWN_SLOT.name, FEED.name), WalPosition(1, Lsn(0))))
        await clusters.source.dcs().put(DcsKeys("main").build(LOGICAL_SLOTS_DCS_KEY), registry.to_json())
    procedure = AsyncMock()
    with pytest.raises(HoldfastError, match=r"\(feed\).*--lose-slots"):
        await operations.finish_upgrade(procedure, clusters.upgrade, Mock())
    assert not procedure.method_calls
    await operations.finish_upgrade(procedure, clusters.upgrade, Mock(), lose_slots=True)
    procedure.finish.assert_awaited_once()


async def test_interrupted_finish_continues_once_the_cutover_is_final(clusters: Clusters) -> None:
    await clusters.activate("next", is_final=True)
    set_slots(clusters.source, FEED)
    procedure = AsyncMock()
    await operations.finish_upgrade(procedure, clusters.upgrade, Mock())
    procedure.finish.assert_awaited_once()


async def abort(clusters: Clusters, begun: tuple[str, ...], *, lose_slots: bool = False) -> None:
    procedure = AsyncMock(dry_run=True, record=Mock(begun=begun))
    await operations.abort_upgrade(procedure, clusters.upgrade, None, AsyncMock(), lose_slots=lose_slots)


@pytest.mark.parametrize("has_primary", [True, False])
async def test_abort_is_refused_while_the_target_may_have_a_slot_of_a_consumer(
    clusters: Clusters, has_primary: bool
) -> None:
    await clusters.activate("main")
    await abort(clusters, ("subscribe",))
    if has_primary:
        set_slots(clusters.target, OWN_SLOT, FEED)
    else:
        clusters.target.find_serving_primary.return_value = None
    with pytest.raises(HoldfastError, match="--lose-slots"):
        await abort(clusters, ("subscribe",))
    await abort(clusters, ("subscribe",), lose_slots=True)
    await abort(clusters, ("install",))
    await clusters.activate("main", is_final=True)
    await abort(clusters, ("subscribe",))


@pytest.mark.parametrize("lose_changes", [False, True])
async def test_large_object_written_after_the_comparison_prevents_the_switch(
    clusters: Clusters, monkeypatch: pytest.MonkeyPatch, lose_changes: bool
) -> None:
    async def catch_up(*_: object) -> float:
        clusters.link.publisher.read_large_object_versions.return_value = {"app": "(1,800)"}
        return 0

    await clusters.activate("next")
    clusters.link.subscriber.wait_for_markers.return_value = []
    monkeypatch.setattr(replication, "catch_up", catch_up)
    monkeypatch.setattr(Drain, "hold", lambda *_, **__: nullcontext())
    monkeypatch.setattr(fence, "decide_switch", AsyncMock(side_effect=HoldfastError("the switch was decided")))
    with pytest.raises(HoldfastError, match="was decided" if lose_changes else "large objects of next have changed"):
        await cutover.switch_clusters(
            clusters.upgrade, clusters.new, CutoverOptions(timeout_s=0, lose_changes=lose_changes)
        )


async def test_large_object_of_a_transaction_that_outlasts_the_fence_prevents_the_switch(
    clusters: Clusters, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit(timeout_ms: int) -> None:
        clusters.link.publisher.read_large_object_versions.return_value = {"app": "(1,800)"}

    await clusters.activate("next")
    clusters.link.publisher.wait_for_writers.side_effect = commit
    monkeypatch.setattr(replication, "catch_up", AsyncMock(return_value=0))
    monkeypatch.setattr(Drain, "hold", lambda *_, **__: nullcontext())
    monkeypatch.setattr(fence, "decide_switch", AsyncMock(side_effect=HoldfastError("the switch was decided")))
    with pytest.raises(HoldfastError, match="large objects of next have changed"):
        await cutover.switch_clusters(clusters.upgrade, clusters.new, CutoverOptions(timeout_s=0))
    clusters.link.publisher.record_large_object_versions.assert_awaited_once_with({})


@pytest.mark.parametrize("active", ["main", "next"])
@pytest.mark.parametrize("result", [["app"], PostgresError("it is down")])
async def test_cluster_that_may_have_a_later_large_object_is_not_given_up(
    clusters: Clusters, active: str, result: object
) -> None:
    async def end(*, lose_changes: bool = False) -> None:
        procedure = AsyncMock(dry_run=True, record=Mock(begun=()))
        if active == "next":
            await operations.finish_upgrade(procedure, clusters.upgrade, Mock(), lose_changes=lose_changes)
        else:
            await operations.abort_upgrade(procedure, clusters.upgrade, None, AsyncMock(), lose_changes=lose_changes)

    await clusters.activate(active, generation=4)
    await end()
    clusters.inactive.list_changed_large_objects.side_effect = [result]
    with pytest.raises(HoldfastError, match=f" {clusters.new.name}.*--lose-changes"):
        await end()
    await end(lose_changes=True)


async def test_changed_template_prevents_the_switch_during_and_before_the_hold(
    clusters: Clusters, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit(timeout_ms: int) -> None:
        clusters.link.publisher.list_unreplicated_databases.return_value = ["template1"]

    await clusters.activate("next")
    clusters.link.publisher.wait_for_writers.side_effect = commit
    monkeypatch.setattr(replication, "catch_up", AsyncMock(return_value=0))
    monkeypatch.setattr(Drain, "hold", lambda *_, **__: nullcontext())
    with pytest.raises(HoldfastError, match="database template1 has changed"):
        await cutover.switch_clusters(clusters.upgrade, clusters.new, CutoverOptions(timeout_s=0))
    with pytest.raises(HoldfastError, match=r"during the upgrade: template1.*--lose-changes"):
        await clusters.check(force=True)
    await clusters.check(lose_changes=True)


async def test_changed_template_of_the_destination_prevents_the_switch(clusters: Clusters) -> None:
    await clusters.activate("next")
    clusters.link.subscriber.list_unreplicated_databases.return_value = ["template1"]
    with pytest.raises(HoldfastError, match=rf"cluster {clusters.new.name} may lack data.*template1"):
        await clusters.check(force=True)
    await clusters.check(lose_changes=True)


async def test_cluster_with_a_changed_template_is_not_given_up(clusters: Clusters) -> None:
    clusters.inactive.list_unreplicated_databases.return_value = ["template1"]
    with pytest.raises(HoldfastError, match="contents of database template1"):
        await replication.require_no_own_changes(clusters.upgrade, clusters.source)


async def test_definitions_are_lost_only_if_the_active_cluster_lacks_their_change(clusters: Clusters) -> None:
    clusters.inactive.read_changed_definitions.return_value = {
        "role altered in both": "2",
        "role dropped in both": None,
        "role altered": "2",
        "role dropped": None,
        "database created": "1",
    }
    clusters.inactive.read_definitions.return_value = {  # the same fake answers for the active cluster
        "role altered in both": "2",
        "role altered": "1",
        "role dropped": "1",
        "role of the active cluster": "1",
    }
    with pytest.raises(HoldfastError, match=r"replicated: database created; role altered; role dropped\. "):
        await replication.require_no_own_changes(clusters.upgrade, clusters.source)


@pytest.mark.parametrize(
    ("source", "target", "expected"),
    [
        ("ab", "ab", None),
        ("ab", "abmn", None),
        ("a", "abmn", 'only the target has "b"'),
        ("abc", "abmn", 'only the source has "c"'),
        ("ab", "ba", "their order"),
        ("abc", "abmnc", "their order"),
        ("ab", "abm", "only a part"),
    ],
)
def test_target_needs_the_hba_rules_of_the_source_in_their_order(
    source: str, target: str, expected: str | None
) -> None:
    differences = rules.compare_hba(tuple(source), tuple(target), ("m", "n"), ("m", "n"))
    if expected is None:
        assert differences == []
    else:
        (difference,) = differences
        assert expected in difference


def test_target_needs_the_node_hba_of_the_source_in_one_of_two_places() -> None:
    wide = "host all all all scram-sha-256"
    narrow = "host all all 10.0.0.0/8 scram-sha-256"
    assert rules.compare_hba([], [], [narrow], [wide]) == ["postgres.hba differs between the primaries"]
    assert rules.compare_hba([], [], [narrow], [narrow.replace(" ", "  ")]) == []
    assert rules.compare_hba([], [narrow], [narrow], []) == []
    assert rules.compare_hba([], [wide], [narrow], []) == [f'only the target has "{wide}"']


async def test_slow_scan_of_large_objects_is_refused_before_the_hold(clusters: Clusters) -> None:
    async def scan() -> None:
        await asyncio.sleep(0.06)

    await clusters.activate("main")
    clusters.link.publisher.read_large_object_versions.side_effect = scan
    with pytest.raises(HoldfastError, match="--max-stall"):
        await clusters.check(max_stall_ms=100)
    await clusters.check(max_stall_ms=60_000)


async def test_long_work_is_named_and_prevents_the_switch(
    clusters: Clusters, capsys: pytest.CaptureFixture[str]
) -> None:
    await clusters.activate("main")
    clusters.link.publisher.list_backends.return_value = [
        ClientBackend(7, "app", "app", "pg_dump", "active", "1", 60_000)
    ]
    await clusters.check()
    assert "pg_dump" in capsys.readouterr().out
    with pytest.raises(DrainError, match="pg_dump"):
        await cutover.switch_clusters(clusters.upgrade, clusters.new, CutoverOptions(drain=DrainOptions(0)))
    clusters.link.publisher.close_fence.assert_not_awaited()
    clusters.link.publisher.terminate_work.assert_not_awaited()
