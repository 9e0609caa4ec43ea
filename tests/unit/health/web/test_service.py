"""The data that the console's routes return."""

from __future__ import annotations

import asyncio
import json
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.config.timeouts import CONSOLE_RETENTION_S
from holdfast.core.model.cluster_config import ClusterConfig, ConfigChange
from holdfast.core.model.topology import ClusterTopology
from holdfast.health.collector_process import Collector, Result
from holdfast.health.web import service
from holdfast.health.web.collector import SECTIONS
from holdfast.incident import operations
from holdfast.incident.report import render_incident_html
from tests.support.ha.event_histories import CREATED, SERVING, event, failover


async def test_data_of_an_earlier_viewing_period_is_not_served(monkeypatch: pytest.MonkeyPatch) -> None:
    results: list[Result] = [(True, b'"old"')]

    def request(*_: object) -> asyncio.Future[Result]:
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        for result in results:
            future.set_result(result)
        return future

    monkeypatch.setattr(Collector, "request", request)
    monkeypatch.setattr(service, "CONSOLE_WAIT_S", 0.001)
    monkeypatch.setattr(service, "time", clock := Mock())
    console = service.ConsoleService(Mock(), lambda: ClusterTopology("main", (), (), {}), Collector(Mock()))

    async def poll(now_s: float) -> set[str | None]:
        clock.monotonic.return_value = now_s
        response: Any = await console._handle_state(Mock())
        return {section["data"] for section in json.loads(response.body)["sections"].values()}

    assert await poll(0) == {"old"}
    results.clear()  # the collector is slow from now on
    assert await poll(CONSOLE_RETENTION_S) == {"old"}
    assert await poll(2 * CONSOLE_RETENTION_S + 1) == {None}


async def test_report_omits_parameter_values_and_hba_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    changed = event(-900, "n1", "config.changed", 1, None, version=1, names="work_mem, hba")
    events = (CREATED, SERVING, changed, *failover(0, "n1", "n2", 2))
    change = ConfigChange(1, 0, "alice", ("work_mem: 4MB -> 77MB", "HBA rule added: host all payroll all trust"))
    monkeypatch.setattr(operations, "read_events", AsyncMock(return_value=(events, True)))
    monkeypatch.setattr(operations, "read_lost_reports", AsyncMock(return_value=([], [])))
    cluster = Mock(read_policy=AsyncMock(return_value=DEFAULT_POLICY))
    cluster.name = "main"
    cluster.dcs().get = AsyncMock(return_value=Mock(value=ClusterConfig(history=(change,)).to_json()))
    log = await operations.read_incident_log(cluster)
    for_operator = render_incident_html(log.get_incident(2), log.cluster, [], log.objectives)
    for_viewer = str(await SECTIONS["report"](cluster, 2))
    assert "work_mem" in for_viewer
    for value in ("77MB", "payroll"):
        assert value in for_operator
        assert value not in for_viewer
