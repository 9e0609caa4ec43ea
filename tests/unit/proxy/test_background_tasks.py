"""The periodic tasks of a proxy process, and its health, in simulated time."""

import asyncio
import gc
import sys
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.proxy_backends import ProxyBackends
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy import backend_reports, run
from holdfast.proxy.client import ProxyClient
from holdfast.proxy.garbage_collection import collect_garbage_when_idle
from holdfast.proxy.idle import detect_idleness
from holdfast.proxy.net.limits import PARAMETER_CACHE_MAX, PROCESS_ID_BASE
from tests.support.proxy.simulated_proxy import KEYS, POOLED, SimulatedProxy, sim

__all__ = ["sim"]


def test_new_backends_are_reported_promptly_and_others_every_ten_seconds(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports: list[tuple[float, list[int]]] = []

    async def fetch(url: str, path: str, body: bytes) -> None:
        reports.append((time.monotonic() - 1000, sorted(ProxyBackends.model_validate_json(body).pids)))
        await asyncio.sleep(0.5 if len(reports) < 3 else 100)

    backends = {1: 11}
    monkeypatch.setattr(backend_reports, "open_backends", {("127.0.0.1", 1): backends})
    monkeypatch.setattr(sim.proxy.routing.agents, "fetch", fetch)
    sim.start(backend_reports.report_backends(lambda: (sim.proxy.routing, "secret")))
    sim.after(1.2, lambda: backends.update({2: 12}))
    sim.after(3, lambda: backends.pop(1))
    sim.after(13, lambda: backends.update({3: 13}))
    sim.advance(33)
    assert reports == [(0, [11]), (1.5, [11, 12]), (12, [12]), (32, [12, 13])]


def test_proxy_becomes_idle_after_a_whole_interval_without_connections(sim: SimulatedProxy) -> None:
    pacer = sim.proxy.pacer
    has_connections = Mock(return_value=False)
    sim.start(detect_idleness(pacer, has_connections))
    sim.advance(2.5)
    states = ""
    for event in "....C....R...":
        has_connections.return_value = event == "C"
        if event == "R":
            pacer.resume()
        sim.advance(5)
        states += "i" if pacer.is_idle else "-"
    assert states == "-iii--iii-iii"


@pytest.mark.parametrize(
    ("is_quiet", "blocks", "expected_s"), [(True, 100, [60, 120]), (False, 200, [150]), (False, 201, [60, 210])]
)
def test_collection_waits_for_a_quiet_moment_unless_it_is_overdue_or_memory_has_doubled(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch, is_quiet: bool, blocks: int, expected_s: list[int]
) -> None:
    collected_s: list[float] = []
    monkeypatch.setattr(gc, "collect", lambda: collected_s.append(time.monotonic() - 1000))
    monkeypatch.setattr(gc, "freeze", lambda: None)
    monkeypatch.setattr(gc, "unfreeze", lambda: None)
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: 100 if time.monotonic() == 1000 else blocks)
    thresholds = gc.get_threshold()
    task = asyncio.create_task(collect_garbage_when_idle(lambda: is_quiet, max_interval_s=150))
    sim.advance(expected_s[-1] + 10)
    task.cancel()
    sim.advance(0)
    assert (collected_s, gc.get_threshold()) == (expected_s, thresholds)


def test_proxy_is_quiet_one_second_after_its_last_statement(sim: SimulatedProxy) -> None:
    client = sim.connect()
    assert sim.proxy.is_quiet()
    client.ask("begin")
    sim.advance(2)
    assert not sim.proxy.is_quiet()
    client.ask("commit")
    sim.advance(0.99)
    assert not sim.proxy.is_quiet()
    sim.advance(0.02)
    assert sim.proxy.is_quiet()


def test_proxy_stays_healthy_without_a_primary_for_as_long_as_it_holds_statements(sim: SimulatedProxy) -> None:
    sim.change_state(phase=EpochPhase.ELECTING, epoch=2)
    sim.advance(29.5)
    assert (sim.proxy.is_healthy(), sim.proxy.is_serving(), sim.proxy.status()["primary"]) == (True, False, None)
    sim.advance(0.5)
    assert (sim.proxy.is_healthy(), sim.proxy.has_been_healthy) == (False, True)
    sim.change_state(phase=EpochPhase.SERVING, committed=replace(sim.state.committed, epoch=2))
    assert sim.proxy.is_healthy()
    sim.proxy.databases.holds.is_draining = True
    assert not sim.proxy.is_healthy()


def test_announced_switchover_closes_the_idle_connections_gradually(sim: SimulatedProxy) -> None:
    for _ in range(4):
        sim.connect().ask("select 1")
    for epoch in (b"0", b"2"):
        sim.put(KEYS.announced_switchover, epoch)
    sim.advance(1)
    sim.put(KEYS.announced_switchover, b"1")
    sim.advance(0.135)
    counts = []
    for _ in range(5):
        sim.advance(0.01)
        counts.append(len(sim.n1.open_backends))
    assert counts == [4, 3, 2, 1, 0]


@pytest.mark.parametrize(
    ("pool_mode", "override", "file_limit", "expected"),
    [
        ("session", "transaction", 1000, 830),
        ("transaction", "session", 1000, 830),
        ("transaction", "transaction", 1000, 840),
        ("session", "session", 200, 64),
        ("session", "session", 100_000, 10_000),
    ],
)
def test_unauthenticated_clients_get_the_files_that_sessions_and_their_servers_leave(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch, pool_mode: str, override: str, file_limit: int, expected: int
) -> None:
    sim.connect(database=POOLED)
    monkeypatch.setattr(run, "read_file_limit", lambda: file_limit)
    monkeypatch.setattr(run, "anonymous_capacity", lambda: 10)
    monkeypatch.setattr(sim.proxy, "clients", range(35))
    monkeypatch.setattr(sim.proxy, "pending_logins", range(5))
    settings = sim.proxy.settings
    listener = settings.proxy.model_copy(update={"pool_mode": pool_mode, "pool_mode_overrides": {"app": override}})
    sim.proxy.settings = settings.model_copy(update={"proxy": listener})
    assert (sim.proxy._pending_capacity(), sim.proxy._pending_grace_s()) == (expected, expected / 1000)


def test_parameters_that_were_stored_longest_ago_are_evicted(sim: SimulatedProxy) -> None:
    for key in (*range(PARAMETER_CACHE_MAX), 0, "new"):
        sim.proxy.cache_parameters(key, {})
    assert [sim.proxy.get_cached_parameters(key) for key in (0, 1, 2, "new")] == [{}, None, {}, {}]


def test_cancel_keys_are_outside_the_range_of_pids_and_as_long_as_the_protocol_allows(sim: SimulatedProxy) -> None:
    keys = [sim.proxy.issue_cancel_key(StartupMessage(minor, {}, ())) for minor in (0, 1, 2, 3)]
    assert [(pid - PROCESS_ID_BASE, len(secret)) for pid, secret in keys] == [(1, 4), (2, 4), (3, 32), (4, 32)]


@pytest.mark.parametrize(("statement", "duration_s"), [("select 1", 0), ("begin", 20)])
def test_drain_waits_for_transactions_until_the_shutdown_timeout(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch, statement: str, duration_s: int
) -> None:
    monkeypatch.setattr(ProxyClient, "_close_if_delivered", ProxyClient.close)
    monkeypatch.setattr(ProxyTimeouts, "drain_poll_interval_ms", 100)
    client = sim.connect()
    sim.proxy.clients.add(client.protocol)
    client.ask(statement)
    started_s = time.monotonic()
    sim.run(sim.proxy.drain_until(asyncio.Event()))
    assert duration_s <= time.monotonic() - started_s < duration_s + 0.11
    assert (bool(sim.proxy.clients), sim.proxy.is_healthy()) == (statement == "begin", False)
