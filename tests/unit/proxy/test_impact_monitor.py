"""The outages that a proxy reports, and their effects on clients."""

import asyncio
import time
from unittest.mock import Mock

import pytest
from pydantic import JsonValue

from holdfast.core.model.client_identity import ClientIdentity, InterruptedOutcome
from holdfast.core.model.traffic_series import TrafficSeries
from holdfast.proxy.endpoint.impact import CommitGapMonitor, ImpactCounters, ImpactMonitor
from holdfast.proxy.endpoint.lost_sessions import InterruptedTransactions
from holdfast.proxy.endpoint.replay_tracker import ReplayResult, ReplayTracker
from holdfast.proxy.endpoint.token_source import TokenSource
from holdfast.system import pacing
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait
from tests.support.proxy.simulated_endpoint import find_target
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]


def test_error_soon_after_a_change_of_primary_is_reported_separately() -> None:
    endpoint = Mock(held_count=0, replays=ReplayTracker())
    endpoint.admission.limiter.completed = 0
    endpoint.counters.pop_max_wait_ms.return_value = {"default": 300}
    reports: list[dict[str, JsonValue]] = []
    monitor = ImpactMonitor([endpoint], reports.append, Mock())
    monitor.on_primary_serving(1)
    endpoint.counters.classes = {"default": ImpactCounters(held=7)}
    monitor.sample()
    monitor.on_primary_serving(2)
    monitor.sample()
    endpoint.counters.classes = {"default": ImpactCounters(held=7, rolled_back=1)}
    monitor.flush()
    assert [(r["held"], r["rolled_back"], r.get("resumed_epoch")) for r in reports] == [(7, 0, 2), (0, 1, None)]


async def test_series_has_normal_steps_after_an_idle_period(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock()
    clock.monotonic = clock.time
    clock.time.return_value = 1000.0
    monkeypatch.setattr("holdfast.proxy.endpoint.impact.time", clock)
    endpoint = Mock(held_count=0, replays=ReplayTracker())
    endpoint.admission.limiter.completed = 0
    endpoint.counters.classes = {}
    endpoint.counters.pop_max_wait_ms.return_value = {}
    reports: list[dict[str, JsonValue]] = []
    monitor = ImpactMonitor([endpoint], reports.append, Mock(is_measuring=False))
    pacer = pacing.Pacer(lambda: None)
    pacer.confirm_idle(60_000)

    async def run() -> None:
        pacing.current_pacer.set(pacer)
        await monitor.run()

    task = asyncio.create_task(run())
    assert await Wait(10).until(lambda: clock.time.called)
    clock.time.return_value = 1004.05
    pacer.resume()
    await asyncio.sleep(0)
    await cancel_and_wait(task)
    clock.time.return_value = 1004.1
    endpoint.counters.classes = {"default": ImpactCounters(refused=1)}
    monitor.flush()
    series = TrafficSeries.from_detail(reports[0]["traffic"])
    assert series is not None
    assert (series.since_ms, series.step_ms, series.failed.index(1)) == (1_000_000, 100, 40)


def start_monitor(sim: SimulatedProxy) -> list[dict[str, JsonValue]]:
    reports: list[dict[str, JsonValue]] = []
    gap = CommitGapMonitor(TokenSource(), lambda epoch, detail: None)
    sim.start(ImpactMonitor(sim.proxy.endpoints.values(), reports.append, gap).run())
    sim.advance(0.05)
    return reports


def test_outage_is_reported_for_both_ports_a_second_after_the_last_hold(sim: SimulatedProxy) -> None:
    reports = start_monitor(sim)
    for round_number in (1, 2):
        for endpoint, waited_s in zip(sim.proxy.endpoints.values(), (0.7, 0.5), strict=True):
            counters = endpoint.counters.get_class_counters("normal")
            counters.held += 4
            counters.refused += 3
            counters.unknown += 2
            counters.rolled_back += 1
            endpoint.counters.record_hold_time("normal", waited_s)
        sim.endpoint.counters.get_class_counters("unaffected")
        sim.endpoint.replays.results.update([ReplayResult.REPLAYED, ReplayResult.MISMATCHED])
        sim.endpoint.replays.confirmed_commits += 2
        sim.endpoint.held_count = 1
        sim.advance(2)
        sim.endpoint.held_count = 0
        sim.advance(0.9)
        assert len(reports) == round_number - 1
        sim.advance(0.1)
        series = TrafficSeries.from_detail(reports[-1].pop("traffic"))
        assert series is not None
        assert sum(series.failed) == (12 if round_number == 2 else 0)
    counts = {"held": 8, "refused": 6, "unknown": 4, "rolled_back": 2, "longest_ms": 700}
    details = {"classes": {"normal": counts}, "transactions": {"continued": 3, "mismatched": 1}, "duration_ms": 2900}
    assert list[object](reports) == [counts | details] * 2


@pytest.mark.parametrize(
    ("counter", "waited_ms", "is_reported"),
    [("held", 99, False), ("held", 100, True), ("refused", 0, True), ("unknown", 0, True), ("rolled_back", 0, True)],
)
def test_short_wait_is_reported_only_with_a_failure(
    sim: SimulatedProxy, counter: str, waited_ms: int, is_reported: bool
) -> None:
    reports = start_monitor(sim)
    sim.advance(0.1)
    setattr(sim.endpoint.counters.get_class_counters("normal"), counter, 1)
    sim.endpoint.counters.record_hold_time("normal", waited_ms / 1000)
    sim.advance(1.2)
    assert [(report[counter], report["duration_ms"]) for report in reports] == [(1, 1000)] * is_reported


@pytest.mark.parametrize(
    ("has_commit_before", "commit_s", "expected"),
    [
        (True, 1, [(2, {"before_ms": 3000, "interval_ms": 250, "after_ms": 1000, "seen_at_ms": 49_000})]),
        (True, 99, [(2, {"before_ms": 3000, "interval_ms": 250, "seen_at_ms": 40_000})]),
        (False, 2, [(2, {"after_ms": 2000, "seen_at_ms": 48_000})]),
        (False, 99, []),
    ],
)
def test_pause_in_commits_is_reported_at_the_next_commit_or_after_ten_seconds(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch, has_commit_before: bool, commit_s: int, expected: object
) -> None:
    monkeypatch.setattr(time, "time", lambda: 50.0)
    commits = TokenSource()
    reports: list[object] = []
    monitor = CommitGapMonitor(commits, lambda *report: reports.append(report))
    monitor.on_primary_serving(1)
    if has_commit_before:
        commits.record_commit(time.monotonic(), time.monotonic())
        commits.commit_interval_s = 0.25
    sim.advance(3)
    monitor.on_primary_serving(2)
    sim.after(commit_s, lambda: commits.record_commit(time.monotonic(), time.monotonic()))
    for _ in range(12):
        sim.advance(1)
        monitor.on_primary_serving(2)
        monitor.report()
    assert (reports, monitor.is_measuring) == (expected, False)


def test_event_lists_200_clients_of_a_primary_per_outcome(sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 50.0)
    interrupted = InterruptedTransactions()
    client, primary = ClientIdentity("u", "d", "a", "host:1"), find_target(sim)
    unknown, rolled_back = InterruptedOutcome
    interrupted.add(client, find_target(sim, "n2"), unknown)
    assert interrupted.pop_detail() is None
    listed = {"user": "u", "database": "d", "application": "a", "address": "host:1", "node": "n1", "epoch": 1}
    for count, listed_count in ((203, 200), (1, 1)):
        for outcome in (unknown, *[rolled_back] * count):
            interrupted.add(client, primary, outcome)
        clients = [listed | {"at_ms": 50_000, "outcome": kind} for kind in (unknown, *[rolled_back] * listed_count)]
        counts = {"unknown": 1, "rolled_back": count, "omitted_count": count - listed_count}
        assert interrupted.pop_detail() == {**counts, "clients": clients}
