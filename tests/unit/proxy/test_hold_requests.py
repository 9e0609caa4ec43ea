"""A proxy's answers to the holds that commands request."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.dcs_keys import build_scope
from holdfast.core.model.hold import HoldAcknowledgement, HoldRequest
from holdfast.dcs.interface import DcsSnapshot, WatchResync
from tests.support.proxy.simulated_proxy import KEYS, SimulatedProxy, sim

__all__ = ["sim"]

KEY = KEYS.holds + "1"


def request_hold(sim: SimulatedProxy, **changes: Any) -> None:
    lease = sim.run(sim.proxy.dcs.grant_lease(60))
    sim.put(KEY, replace(HoldRequest(lease.id, "a test", None, "tool", 1000, 3000), **changes).to_json())


def read_answer(sim: SimulatedProxy, after_s: float) -> HoldAcknowledgement | None:
    sim.advance(after_s)
    entries = sim.run(sim.proxy.dcs.list(KEYS.all_hold_acknowledgements)).entries
    return HoldAcknowledgement.from_json(entries[0].value) if entries else None


@pytest.mark.parametrize(
    ("ending", "held_s"), [("expiry", 3), ("withdrawal", 1), ("resync", 1), ("switchover", 1), ("failover", 1)]
)
def test_hold_lasts_until_it_is_withdrawn_superseded_or_expired(sim: SimulatedProxy, ending: str, held_s: int) -> None:
    sim.connect(application="tool").ask("begin")
    sim.connect(is_read_port=True).ask("begin")
    sim.put(KEYS.holds + "unreadable", b"{")
    sim.put(KEYS.prefix + "other", HoldRequest(1, "no hold", None, None, 1000, 3000).to_json())
    request_hold(sim, epoch=1)
    sim.change_state()
    assert (read_answer(sim, 0), sim.proxy._holds.unanswered) == (HoldAcknowledgement(()), set())
    actions = {
        "withdrawal": lambda: sim.put(KEY, None),
        "resync": lambda: sim.proxy._holds.apply(WatchResync(DcsSnapshot((), 9))),
        "switchover": lambda: sim.change_state(switchover_target="n2"),
        "failover": lambda: sim.promote(sim.n2),
    }
    sim.after(1, actions.get(ending, lambda: None))
    sim.advance(held_s - 0.01)
    assert list(sim.proxy.databases.holds.requests) == [KEY]
    sim.advance(0.02)
    assert not sim.proxy.databases.holds.requests


@pytest.mark.parametrize("report_after_ms", [None, 300])
def test_open_transactions_are_named_and_end_the_hold_at_the_drain_timeout(
    sim: SimulatedProxy, report_after_ms: int | None
) -> None:
    for number in range(6):
        sim.connect(application=f"shop{number}").ask("begin")
    request_hold(sim, report_after_ms=report_after_ms)
    assert read_answer(sim, 0.29) is None
    assert (read_answer(sim, 0.02) is None) is (report_after_ms is None)
    sim.advance(0.68)
    assert (list(sim.proxy.databases.holds.requests), sim.proxy._holds.unanswered) == ([KEY], {KEY})
    answer = read_answer(sim, 0.03)
    assert answer is not None
    assert [blocker.split()[0] for blocker in answer.blockers] == [f"shop{number}" for number in range(5)]
    assert "backend 101" in answer.blockers[0]
    assert (sim.proxy.databases.holds.requests, sim.proxy._holds.unanswered) == ({}, set())


def test_named_transactions_are_stopped_for_a_replay_at_once_and_others_after_the_report(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def can_replay(move: object) -> bool:
        return True

    clients = [sim.connect() for _ in range(2)]
    for client in clients:
        client.ask_each("begin", "select 1")
    sessions = [client.session for client in clients]
    monkeypatch.setattr(type(sessions[0].move), "can_replay", can_replay)
    request_hold(sim, epoch=1, replay_pids=(101,), report_after_ms=300)
    sim.advance(0.29)
    assert [session.move.awaits_replay for session in sessions] == [True, False]
    assert read_answer(sim, 0.13) == HoldAcknowledgement((), None, (101, 102))
    sim.change_state(switchover_target="n2")
    assert not sim.n1.open_backends


def test_survey_names_the_replayable_transactions_without_stopping_them(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim.connect(is_read_port=True).ask("begin")
    clients = [sim.connect() for _ in range(3)]
    for client in clients:
        client.ask_each("begin", "select 1")
    writer = clients[0].session
    monkeypatch.setattr(type(writer.move), "can_replay", lambda move: asyncio.sleep(0, move._session is not writer))
    request_hold(sim, surveyed_node="n1", database="nothing", replay_pids=(101, 102, 201))
    answer = read_answer(sim, 0)
    assert answer is not None
    assert (answer.replayable_pids, any(client.session.move.awaits_replay for client in clients)) == ((102,), False)


def test_answer_of_a_sidecar_has_a_lease_of_its_own_that_outlasts_the_hold(sim: SimulatedProxy) -> None:
    sim.proxy._holds._name = build_scope("shop") + "process"
    request_hold(sim)
    assert [read_answer(sim, after_s) for after_s in (3.9, 0.2)] == [HoldAcknowledgement(()), None]


@pytest.mark.parametrize(("replay_s", "expected_s"), [(2, 2), (100, 60)])
def test_results_may_change_until_the_standbys_have_replayed_the_migration(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch, replay_s: int, expected_s: int
) -> None:
    replicas = type(sim.proxy.replicas)
    monkeypatch.setattr(replicas, "is_replayed_by_all", lambda *arguments: sim.loop.time() >= 1000 + replay_s)
    monkeypatch.setattr(replicas, "wait_for_sample", lambda self: asyncio.sleep(1))
    request_hold(sim, reprepare=True)
    sim.put(KEY, None)
    sim.advance(expected_s - 0.01)
    assert sim.proxy.databases.holds.may_change_results("app")
    sim.advance(0.02)
    assert not sim.proxy.databases.holds.may_change_results("app")


@pytest.mark.parametrize(("node", "pins"), [("n1", {101: False, 102: True}), ("n2", {}), ("n9", None)])
def test_survey_lists_the_backends_on_its_node(sim: SimulatedProxy, node: str, pins: dict[int, bool] | None) -> None:
    sim.connect().ask("select 1")
    sim.connect().ask("create temp table t ()")
    request_hold(sim, surveyed_node=node, database="nothing")
    answer = read_answer(sim, 0)
    assert answer is not None
    backends = answer.backends
    assert pins == (None if backends is None else {pid: bool(reasons) for pid, reasons in backends.items()})
