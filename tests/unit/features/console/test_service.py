"""The data that the console's routes return."""

import asyncio
import json
import threading
import time
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.api.collector import Collector, Result
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_config import ClusterConfig, ConfigChange
from holdfast.core.model.topology import ClusterTopology
from holdfast.features.console import etcd_members, service
from holdfast.features.console.collector import SECTIONS
from holdfast.features.console.timeouts import CONSOLE_RETENTION_S
from holdfast.features.incident import operations
from holdfast.features.incident.report import render_incident_html
from holdfast.features.monitoring.activity import operations as activity
from holdfast.features.monitoring.activity.history import build_report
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
    console = service.ConsoleService(Mock(), lambda: ClusterTopology("main", (), (), {}), Collector(Mock(), "unused"))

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
    for_viewer = str(await SECTIONS["report"].read(cluster, 2))
    assert "work_mem" in for_viewer
    for value in ("77MB", "payroll"):
        assert value in for_operator
        assert value not in for_viewer


async def test_marks_claim_only_what_the_event_log_shows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operations, "read_lost_reports", AsyncMock(return_value=([], [])))
    cluster = Mock(read_policy=AsyncMock(return_value=DEFAULT_POLICY))
    cluster.dcs().get = AsyncMock(return_value=None)

    async def read(*events: object, from_dcs: bool = True) -> tuple[str, float | None]:
        monkeypatch.setattr(operations, "read_events", AsyncMock(return_value=(events, from_dcs)))
        section: Any = await SECTIONS["incidents"].read(cluster)
        return section["changes"][-1]["kind"], section["complete_since_ms"]

    events = failover(0, "n1", "n2", 2)
    assert await read(CREATED, SERVING, *events, from_dcs=False) == ("failover", None)
    assert await read(CREATED, SERVING, *failover(0, "n1", "n1", 2)) == ("re-election of n1", 0)
    unfinished = [event for event in events if event.kind != "epoch.serving"]
    assert await read(SERVING, *unfinished) == ("unfinished failover", SERVING.time_ms)


async def test_local_etcd_member_does_not_answer_for_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    states = {"localhost": "healthy", "a": "healthy", "b": "no response"}
    urls = {"a": ["localhost", "a"], "b": ["localhost", "b"], "c": ["localhost"]}
    report = Mock()
    report.rehearsals.dcs_members = [SimpleNamespace(name=n, client_urls=urls[n], is_learner=False) for n in urls]
    cluster = Mock(fetch_voter_reports=AsyncMock(return_value={"n1": report}))
    cluster.settings.dcs.endpoints = ["localhost"]
    monkeypatch.setattr(etcd_members, "build_tls_context", lambda settings: None)
    monkeypatch.setattr(etcd_members, "_check_health", AsyncMock(side_effect=lambda http, url: states[url]))
    members = await etcd_members.read_etcd_members(cluster)
    assert [member["state"] for member in members] == ["healthy", "no response", "not observed"]


async def test_reports_are_built_one_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    overlap = threading.Barrier(2, timeout=0.2)

    def build(*arguments: Any) -> object:
        with pytest.raises(threading.BrokenBarrierError):
            overlap.wait()
        return build_report(*arguments)

    monkeypatch.setattr(activity, "build_report", build)
    now_s = int(time.time())
    await asyncio.gather(
        *(SECTIONS["activity"].read(Mock(nodes=()), now_s - length_s, now_s) for length_s in (60, 900))
    )
