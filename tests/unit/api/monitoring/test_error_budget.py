"""The error budget ledger: counting, saving, and the report."""

from dataclasses import dataclass, field
from typing import Any

import pytest

from holdfast.api.monitoring.budget_ledger import BudgetLedger
from holdfast.api.monitoring.error_budget import DAY_MS, HOUR_MS, BudgetRecord, RequestCounts
from holdfast.core.config.policy import DEFAULT_POLICY, LATENCY_OBJECTIVES_MS, Policy
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.latency import LATENCY_BOUNDS_S
from holdfast.dcs.clock import HybridClock
from holdfast.features.slo.commands import format_slo_report
from holdfast.features.slo.rules import build_slo_report
from holdfast.features.slo.types import SloReport
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs

KEYS = DcsKeys("shop")
T0 = 20_000 * DAY_MS
MINUTE_MS = 60_000


@dataclass
class World:
    """A DCS and a clock."""

    now_ms: int = T0
    dcs: MemoryDcs = field(default_factory=lambda: MemoryDcs("shop"))

    def __post_init__(self) -> None:
        self.dcs.clock = HybridClock(lambda: 1000 * self.now_ms)

    async def read_records(self) -> list[BudgetRecord]:
        return [BudgetRecord.from_json(e.value) for e in (await self.dcs.list(KEYS.error_budget)).entries]

    async def report(self, policy: Policy = DEFAULT_POLICY) -> SloReport:
        return build_slo_report(await self.read_records(), policy, self.now_ms)


class FakeProxy:
    def __init__(self, world: World) -> None:
        self.classes: dict[str, dict[str, Any]] = {}
        latency = {"bounds_s": LATENCY_BOUNDS_S, "ports": {"write": self.classes}}
        self.ledger = BudgetLedger(world.dcs, KEYS, lambda: latency, lambda: DEFAULT_POLICY)

    def serve(self, count: int, bound_s: float = 0.001, failed: int = 0, name: str = "normal") -> None:
        empty = {"counts": [0] * (len(LATENCY_BOUNDS_S) + 1), "failed_service": 0}
        histogram = self.classes.setdefault(name, empty)
        histogram["counts"][(*LATENCY_BOUNDS_S, float("inf")).index(bound_s)] += count
        histogram["failed_service"] += failed


async def test_overlapping_and_restarted_proxies_count_each_request_once() -> None:
    world = World()
    old, new = FakeProxy(world), FakeProxy(world)
    for _ in range(3):
        world.now_ms += MINUTE_MS
        for proxy in (old, new):
            proxy.serve(1000, failed=1)
            await proxy.ledger.save()
            await proxy.ledger.save(is_forced=True)
    old.serve(2000)
    await old.ledger.close()
    report = await world.report()
    assert (report.requests, report.gap_s, report.covered_percent) == (8000, 0, round(100 * 3 / (30 * 24 * 60), 4))
    availability = report.objectives[0]
    assert (availability.bad_requests, availability.budget_remaining_percent, availability.burn_rate_1h) == (
        6,
        25,
        0.75,
    )


async def test_counts_survive_a_dcs_outage_across_the_end_of_a_record() -> None:
    world = World()
    proxy = FakeProxy(world)
    world.dcs.set_fault(DcsFault.REFUSED)
    for _ in range(25 * 30):
        world.now_ms += 2 * MINUTE_MS
        proxy.serve(1)
        await proxy.ledger.save()
    world.dcs.set_fault(DcsFault.NONE)
    await proxy.ledger.save()
    report = await world.report()
    assert (report.requests, report.gap_s, len(await world.read_records())) == (750, 0, 2)
    assert len(proxy.ledger.status()["records"]) == 1


async def test_idle_proxy_writes_nothing_and_reports_no_data() -> None:
    world = World()
    ledger = FakeProxy(world).ledger
    await ledger.save()
    await ledger.close()
    assert await world.read_records() == []
    assert ledger.status()["bad_requests"] == {"availability": 0, "latency": 0}
    report = await world.report()
    assert all(o.budget_remaining_percent is o.burn_rate_1h is None and not o.is_spent for o in report.objectives)
    assert "No proxy has reported" in "".join(format_slo_report(report))


async def test_time_without_a_running_proxy_is_a_gap_and_keeps_the_budget() -> None:
    world = World()
    proxy = FakeProxy(world)
    for step_ms in (MINUTE_MS, 3 * HOUR_MS):  # the second is a suspension
        world.now_ms += step_ms
        proxy.serve(1000 if step_ms == MINUTE_MS else 0)
        await proxy.ledger.save(is_forced=True)
    world.now_ms += HOUR_MS
    report = await world.report()
    availability = report.objectives[0]
    assert (report.gap_s, availability.budget_remaining_percent, availability.burn_rate_1h) == (4 * 3600, 100, None)
    assert "no data for 4.0 h" in "".join(format_slo_report(report))


async def test_latency_objective_is_inclusive_retroactive_and_ignores_background_work() -> None:
    world = World()
    proxy = FakeProxy(world)
    proxy.serve(97, 0.5)
    proxy.serve(2, 1)
    proxy.serve(1, float("inf"))
    proxy.serve(50, 30, failed=50, name="background")
    await proxy.ledger.save()
    assert proxy.ledger.status()["bad_requests"] == {"availability": 0, "latency": 3}
    for limit_ms, bad in ((250, 100), (500, 3), (30_000, 1)):
        report = await world.report(DEFAULT_POLICY.with_changes({"objective_latency_ms": limit_ms}))
        assert (report.requests, report.objectives[1].bad_requests, report.objectives[1].is_spent) == (100, bad, True)


async def test_records_of_removed_proxy_leave_the_window_and_are_deleted_later() -> None:
    world = World()
    for age_days in (0, 31, 62):
        world.now_ms += age_days * DAY_MS
        proxy = FakeProxy(world)
        proxy.serve(10)
        await proxy.ledger.close()
        assert (await world.report()).requests == 10
    assert [record.from_ms for record in await world.read_records()] == [T0 + 31 * DAY_MS, T0 + 93 * DAY_MS]


async def test_proxy_with_a_clock_in_the_future_neither_erases_the_ledger_nor_burns_the_budget() -> None:
    world = World()
    for step_ms, failed in (*[(HOUR_MS, 0)] * 20, (365 * DAY_MS, 10)):
        world.now_ms += step_ms
        proxy = FakeProxy(world)
        proxy.serve(10, failed=failed)
        await proxy.ledger.close()
    world.now_ms -= 365 * DAY_MS
    report = await world.report()
    assert (report.requests, report.objectives[0].burn_rate_1h) == (170, 0)


def test_budget_that_is_used_exactly_is_zero_despite_rounding() -> None:
    record = BudgetRecord("a", T0, T0, {T0 // HOUR_MS: RequestCounts({0: 1000}, 1)})
    report = build_slo_report([record], DEFAULT_POLICY, T0)
    assert " 0.0 % SPENT" in list(format_slo_report(report))[1]


def test_latency_objective_must_be_a_bound_of_the_histogram() -> None:
    assert {limit_ms / 1000 for limit_ms in LATENCY_OBJECTIVES_MS} <= set(LATENCY_BOUNDS_S)
    with pytest.raises(ConfigurationError, match=r"should be one of .* 250, 500"):
        DEFAULT_POLICY.with_changes({"objective_latency_ms": 300})
