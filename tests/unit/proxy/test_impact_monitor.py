"""Separation of the outages that a proxy reports."""

from __future__ import annotations

from unittest.mock import Mock

from pydantic import JsonValue

from holdfast.proxy.endpoint.impact import ImpactCounters, ImpactMonitor


def test_error_soon_after_a_change_of_primary_is_reported_separately() -> None:
    endpoint = Mock(held_count=0)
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
