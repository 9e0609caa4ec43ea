"""The cutover and the rollback, between modelled clusters that check the invariants of the fence."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from holdfast.api.procedure.drain import DrainError
from holdfast.core.model.cluster_move import ClusterMove
from holdfast.core.model.drain import ClientBackend, DrainOptions
from holdfast.core.model.lsn import Lsn
from holdfast.features.upgrade.cutover import CutoverResult, DatabaseReplication, ReplicationStatus, read_status
from holdfast.features.upgrade.replication import format_names
from holdfast.features.upgrade.types import Refusal
from tests.support.features.upgrade.model import FEED, OWN_SLOT, ModelServer, ModelUpgrade
from tests.support.procedures.interruption import Fault, Interruption, at_every_change, lasting, refused, simulated
from tests.support.simulated_time import running

Change = Callable[[ModelServer], object]
"""Changes the cluster that the clients are about to leave."""
OPTIONS = ("force", "lose_changes", "lose_slots")
NOT_COPIED = replace(OWN_SLOT, not_ready_on={"n2": "it is down"})
DUMP = ClientBackend(7, "app", "app", "pg_dump", "active", "1", 60_000)


def pin_session(server: ModelServer) -> None:
    server.pair.proxy["pinned_sessions"] = ("session 7",)
    server.pair.update_proxy()


def write_large_object(server: ModelServer) -> None:
    server.large_objects += "1"


@pytest.mark.parametrize("new", ["next", "main"])
@at_every_change(Fault.KILLED, stride=3)
async def test_agents_end_a_killed_switch_and_it_can_be_repeated(interruption: Interruption, new: str) -> None:
    pair = ModelUpgrade()
    if new == "main":
        await pair.switch("next")
    await interruption.run(pair.switch(new))
    move = pair.move
    assert move is not None
    with pair.replace_local_access():
        services = [pair.create_fence_service(cluster) for cluster in (pair.source, pair.target)]
        async with running(services[0].run()), running(services[1].run()):
            await asyncio.sleep(6.5)
    pair.assert_settled(move.active)
    assert pair.source.has_shown("upgrade.switch_ended", move.active) is move.is_switching
    assert ClusterMove.from_json(pair.target.dcs.peek(pair.target.keys.cluster_move) or b"") == pair.move
    await pair.switch(new)
    pair.assert_settled(new)


@at_every_change(*Fault, stride=5)
async def test_interrupted_cutover_is_completed_without_an_agent(interruption: Interruption) -> None:
    pair = ModelUpgrade()
    if not await interruption.run(pair.switch("next")):
        await pair.switch("next")
    pair.assert_settled("next")
    assert interruption.fault in (Fault.KILLED, Fault.CANCELLED) or not pair.is_holding()


@simulated
async def test_switch_reports_the_time_of_the_hold_once() -> None:
    pair = ModelUpgrade()
    pair.new.lag_s = 0.5
    assert await pair.switch("next") == CutoverResult("next", 500)
    assert await pair.switch("next", compares_rows=True) == CutoverResult("next", None)
    assert pair.new.differing_scans == 0
    events = await pair.source.list_events("upgrade.switched")
    assert [(event["active"], event["held_ms"]) for event in events] == [("next", 500), ("next", None)]
    assert not pair.source.lines


@pytest.mark.parametrize(
    ("change", "option", "fact"),
    [
        (lambda s: s.roles.update({"role alice": "1"}), "lose_changes", "role alice"),
        (lambda s: s.other.tables.update({"view v": "1"}), "lose_changes", "view v"),
        (lambda s: s.unprepared_tables.append("orders"), "lose_changes", "orders"),
        (lambda s: s.unreplicated_databases.append("crm"), "lose_changes", "crm"),
        (lambda s: s.other.unreplicated_databases.append("template1"), "lose_changes", "template1"),
        (lambda s: s.pair.source.set_config({}, "host all all all trust"), "lose_changes", "trust"),
        (lambda s: setattr(s, "scan_s", 1.501), "lose_changes", "1501 ms"),
        (lambda s: s.slots.append(FEED), "lose_slots", "(feed)"),
        (pin_session, "force", "session 7"),
        (lambda s: setattr(s.other, "slots", [NOT_COPIED]), "force", "it is down"),
        (lambda s: setattr(s, "reaches_other", False), "force", "no route"),
    ],
)
@pytest.mark.parametrize("new", ["next", "main"])
@simulated
async def test_each_problem_is_accepted_only_by_its_option(new: str, change: Change, option: str, fact: str) -> None:
    pair = ModelUpgrade()
    if new == "main":
        await pair.switch("next")
    before = pair.move
    change(pair.old if new == "next" else pair.new)
    others = {other: True for other in OPTIONS if other != option}
    for dry_run in (True, False):
        with refused(fact, f"--{option.replace('_', '-')}"):
            await pair.switch(new, dry_run=dry_run, timeout_s=0, **others)
    assert pair.move == before
    await pair.switch(new, **{option: True})
    pair.assert_settled(new)
    await pair.switch(new, dry_run=True)


@simulated
async def test_refusal_names_everything_that_force_would_accept() -> None:
    pair = ModelUpgrade()
    pair.old.reaches_other = False
    pair.new.slots = [NOT_COPIED]
    pin_session(pair.old)
    with refused("no route", "it is down", "session 7"):
        await pair.switch("next", dry_run=True)


@pytest.mark.parametrize(
    ("change", "fact"),
    [
        (lambda s: s.untrusted_code.append(Refusal("function f", "drop it")), "function f"),
        (lambda s: s.pair.proxy.update(has_target_primary=False), "proxy p1"),
        (lambda s: s.pair.source.add_proxy("p2"), "proxy p2"),
        (lambda s: setattr(s.other, "lag_s", 0.501), "501 ms"),
        (lambda s: s.pair.target.begin_failover(), "next"),
        (lambda s: s.pair.set_move(ClusterMove("main", "next", "main", is_final=True)), "do not replicate"),
        (lambda s: s.pair.set_move(ClusterMove("main", "next", "next", is_final=True)), "do not replicate"),
    ],
)
@simulated
async def test_no_option_accepts_a_cluster_that_is_not_ready(change: Change, fact: str) -> None:
    pair = ModelUpgrade()
    change(pair.old)
    pair.update_proxy()
    with refused(fact):
        await pair.switch("next", timeout_s=1, **dict.fromkeys(OPTIONS, True))
    assert pair.old.fence == 0


@pytest.mark.parametrize(
    ("moment", "change", "fact", "was_fenced"),
    [
        ("write_markers", lambda s: s.slots.append(FEED), "feed", False),
        ("write_markers", lambda s: s.other.unreplicated_databases.append("template1"), "template1", False),
        ("write_markers", write_large_object, "large objects", True),
        ("wait_for_writers", write_large_object, "large objects", True),
        ("wait_for_writers", lambda s: s.unreplicated_databases.append("template1"), "template1", True),
        ("wait_for_writers", lambda s: s.roles.update({"role alice": "1"}), "role alice", True),
        ("close_fence", lambda s: setattr(s.other, "lag_s", 3.001), "did not catch up", True),
    ],
)
@simulated
async def test_change_after_the_checks_cancels_the_attempt(
    moment: str, change: Change, fact: str, was_fenced: bool
) -> None:
    pair = ModelUpgrade()
    pair.new.lag_s = 0.1
    pair.old.hooks[moment] = lambda: change(pair.old)
    with refused(fact):
        await pair.switch("next", timeout_s=0)
    assert pair.old.fence == (4 if was_fenced else 0)
    pair.assert_settled("main")
    assert not pair.is_holding()


@simulated
async def test_limits_are_inclusive() -> None:
    pair = ModelUpgrade()
    pair.old.hooks["close_fence"] = lambda: setattr(pair.new, "lag_s", 2.999)
    assert await pair.switch("next") == CutoverResult("next", 2999)
    pair.new.scan_s = 1.499
    await pair.switch("main", dry_run=True)


@simulated
async def test_switch_that_an_agent_has_cancelled_is_repeated_until_the_timeout() -> None:
    pair = ModelUpgrade()

    def cancel() -> None:
        move = pair.move
        assert move is not None
        pair.set_move(replace(move, generation=move.generation + 1))

    pair.old.hooks["skip_to"] = cancel
    with lasting(3), refused("2 s", "3000 ms", "--max-stall"):
        await pair.switch("next", timeout_s=2)
    pair.assert_settled("main")
    pair.source.later(1.5, pair.old.hooks.clear)
    with lasting(2, 0.1):
        await pair.switch("next")
    pair.assert_settled("next")


@simulated
async def test_server_that_hangs_during_the_hold_does_not_keep_the_clients_waiting() -> None:
    pair = ModelUpgrade()
    pair.old.hooks["close_fence"] = lambda: setattr(pair.old, "scan_s", 100)
    with lasting(9, 0.1), refused("did not respond in time"):
        await pair.switch("next", timeout_s=0)
    assert not pair.is_holding()


@simulated
async def test_long_work_is_named_and_ended_only_with_consent() -> None:
    pair = ModelUpgrade()
    pair.old.backends = [DUMP, replace(DUMP, pid=8, application="idle", work_start=None)]
    await pair.switch("next", dry_run=True)
    assert [("pg_dump" in line) for line in pair.source.lines] == [True]
    with refused("pg_dump", error=DrainError):
        await pair.switch("next", drain=DrainOptions(0))
    assert (pair.old.fence, len(pair.old.backends)) == (0, 2)
    await pair.switch("next", drain=DrainOptions(0, terminate_sessions=True))
    assert [backend.pid for backend in pair.old.backends] == [8]
    assert pair.source.has_shown("terminating", "pg_dump")


@simulated
async def test_first_wait_for_work_does_not_count_towards_the_timeout() -> None:
    pair = ModelUpgrade()
    pair.old.backends = [DUMP]
    pair.old.reaches_other = False
    await asyncio.sleep(100)
    pair.source.later(10, pair.old.backends.clear)
    pair.source.later(11.7, pair.old.backends.append, DUMP)
    pair.source.later(20, pair.old.backends.clear)
    with lasting(20), refused("no route"):
        await pair.switch("next", timeout_s=5)


@simulated
async def test_rollback_needs_no_ready_proxy_and_names_one_that_does_not_follow() -> None:
    pair = ModelUpgrade()
    await pair.switch("next")
    pair.proxy = {"active": "next", "problem": "cannot reach etcd"}
    await pair.switch("main")
    pair.assert_settled("main")
    assert pair.source.has_shown("warning", "proxy p1")


@pytest.mark.parametrize(
    ("slots", "timeout_s", "duration_s", "fact"),
    [
        ([], 60, 2, "lost the slot"),
        ([replace(OWN_SLOT, state="invalidated")], 60, 2, "lost the slot"),
        ([OWN_SLOT], 5, 6, "too high"),
        ([OWN_SLOT], 1000, 304, "has stopped"),
    ],
)
@simulated
async def test_wait_for_the_lag_ends_with_its_reason(slots: Any, timeout_s: int, duration_s: int, fact: str) -> None:
    pair = ModelUpgrade()
    pair.old.slots = slots
    pair.new.lag_s = 10_000
    with lasting(duration_s), refused("app", fact):
        await pair.switch("next", timeout_s=timeout_s)


@simulated
async def test_slow_replication_is_awaited_while_it_advances() -> None:
    pair = ModelUpgrade()
    pair.new.lag_s = 10_000
    pair.source.later(21, setattr, pair.old, "slots", [replace(OWN_SLOT, confirmed_lsn=Lsn(1))])
    with lasting(324), refused("has stopped"):
        await pair.switch("next", timeout_s=1000)


@pytest.mark.parametrize("new", ["next", "main"])
@simulated
async def test_table_differs_only_if_it_does_so_in_three_comparisons(new: str) -> None:
    pair = ModelUpgrade()
    if new == "main":
        await pair.switch("next")
    subscriber = pair.new if new == "next" else pair.old
    subscriber.differing_scans = 3
    with refused("database app", ": t (", "missing in the inactive"):
        await pair.switch(new, compares_rows=True)
    subscriber.differing_scans = 2
    await pair.switch(new, compares_rows=True)
    assert [line.split(" tables")[0][-1] for line in pair.source.lines] == list("211211")


@simulated
async def test_status_names_the_active_cluster_and_the_lag_of_the_other() -> None:
    pair = ModelUpgrade()
    pair.old.slots = []
    status = await read_status(pair.build_context())
    assert status == ReplicationStatus("source", False, (DatabaseReplication("app", "missing", None),), ())
    assert not any(word in str(status) for word in ("lag", "switch"))
    pair.set_move(ClusterMove("main", "next", "next", generation=2, switch_timeout_ms=1))
    pair.new.slots = [replace(NOT_COPIED, lag_bytes=12)]
    status = await read_status(pair.build_context())
    assert status == ReplicationStatus("target", True, (DatabaseReplication("app", "streaming", 12),), status.warnings)
    assert all(fact in str(status) for fact in ("switch", "lag 12", "n2 of next"))
    pair.target.begin_failover()
    status = await read_status(pair.build_context())
    assert (status.databases, len(status.warnings)) == ((), 1)


@pytest.mark.parametrize(("count", "end"), [(10, "; 9"), (11, "; 9; and 1 more")])
def test_at_most_ten_names_are_listed(count: int, end: str) -> None:
    assert format_names([str(number) for number in range(count)]).endswith(end)
