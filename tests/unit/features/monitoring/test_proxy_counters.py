"""The traffic in the activity history, from the proxies' counters through the files to the report."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.api.agent_client import AgentClient
from holdfast.core.model.topology import ClusterTopology, ProxyRecord
from holdfast.features.monitoring.activity.history import build_report
from holdfast.features.monitoring.activity.proxy_counters import CounterReading, measure_traffic, read_counters
from holdfast.features.monitoring.activity.store import ActivityStore, decode_slots
from holdfast.features.monitoring.activity.types import TrafficCounts, TrafficPoint

FIRST = CounterReading(0, (10, 0), 1)
BUSY = CounterReading(10, (110, 0), 3)
IDLE = FIRST._replace(at_s=10)


@pytest.mark.parametrize(
    "other",
    [{}, {"b": None}, {"b": CounterReading(10, (2, 0), 0)}, {"b": BUSY._replace(at_s=20)}],
    ids=["removed", "unreachable", "restarted", "late"],
)
def test_missing_proxy_is_never_counted_as_idle(other: dict[str, CounterReading | None]) -> None:
    before = {"a": FIRST, "b": FIRST}
    assert measure_traffic(0, before, {"a": IDLE, **other}) is None
    interval = measure_traffic(0, before, {"a": BUSY, **other})
    assert interval is not None
    assert interval.traffic == TrafficCounts((100, 0), 2, missed_readings=1)


def test_report_uses_the_most_complete_copy_and_tells_idle_from_unknown(tmp_path: Path) -> None:
    before = {"a": FIRST, "b": FIRST}
    slow = CounterReading(12, (10, 120), 1)
    store = ActivityStore(tmp_path)
    for interval in (
        measure_traffic(0, before, {"a": BUSY, "b": slow}),
        measure_traffic(0, before, {"a": BUSY, "b": None}),
        measure_traffic(10, {"a": BUSY}, {"a": BUSY._replace(at_s=20)}),
    ):
        assert interval is not None
        store.save([interval])
    fine, minute = (
        build_report(decode_slots(store.read(steps)), ["n1"], steps, 1000)
        for steps in (range(0, 30, 10), range(0, 60, 60))
    )
    percentiles_ms = (1, 2.35, 2.47)
    assert fine.traffic == (TrafficPoint(20, 0.2, percentiles_ms, False), TrafficPoint(0, 0, (None,) * 3, False), None)
    assert minute.traffic == (TrafficPoint(10, 0.1, percentiles_ms, True),)
    assert fine.series == (None,) * 3, "the proxies are no sample of a node"


@pytest.mark.parametrize("is_responsive", [True, False])
async def test_reading_needs_every_worker(is_responsive: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    status = {"cluster": "main", "latency": {"ports": {}}, "workers": [{"responsive": is_responsive}]}
    monkeypatch.setattr(AgentClient, "fetch_proxy_status", AsyncMock(return_value=status))
    topology = ClusterTopology("main", proxies=(ProxyRecord("a", "a:1", "a:2", "http://a:3"),))
    assert ((await read_counters(Mock(), topology))["a"] is not None) == is_responsive
