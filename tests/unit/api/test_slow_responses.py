"""Commands wait for an agent that is slow, and report "unknown" about one that does not respond."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from aiohttp import web

from holdfast.api import agent_client
from holdfast.api.agent_client import AgentTimeoutError, AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.proxy_status import query_proxies
from holdfast.api.service import ServiceRoute
from holdfast.cluster.components import survey_components
from holdfast.cluster.failover_check import forecast_failover, read_forecast
from holdfast.cluster.status import read_status
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.health_report import HealthReport
from holdfast.core.model.topology import ClusterTopology, ProxyRecord
from holdfast.features.monitoring.response.operations import diagnose
from holdfast.ha.components import describe_components
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.agent.routes import NODE, serve_routes
from tests.support.dcs.cluster_client import create_client
from tests.support.ha.builders import N2, N3, make_state, report
from tests.support.ports import free_port

KEYS = DcsKeys("main")


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ClusterClient]:
    async def respond_late(request: web.Request) -> web.Response:
        await asyncio.sleep(0.3)
        return web.Response(body=b"late")

    async def never_respond(request: web.Request) -> web.Response:
        await finished.wait()
        return web.Response()

    finished = asyncio.Event()
    routes = ServiceRoute("GET", "/slow", respond_late), ServiceRoute("GET", "/hung", never_respond)
    reports = ServiceRoute("GET", "/node", never_respond), ServiceRoute("GET", "/status", never_respond)
    async with serve_routes(tmp_path, *routes, *reports) as client:
        client._dcs = MemoryDcs("main")
        yield client
        finished.set()


async def test_request_outlasts_its_timeout_while_agent_renews_its_lease(cluster: ClusterClient) -> None:
    await cluster.dcs().put(KEYS.node(NODE), b"")
    assert await cluster.agent_client(NODE).get("/slow", bytes, 100) == b"late"


async def test_request_to_proxy_outlasts_its_timeout_only_while_it_renews_its_lease(cluster: ClusterClient) -> None:
    url = cluster.api_url(NODE)
    proxy = ProxyRecord("db1:1", "db1:1", "db1:2", url, process_id="a1")
    cluster.topology = ClusterTopology("main", proxies=(proxy,))
    await cluster.dcs().put(KEYS.proxy_epoch("a10") + "/a", b"1")
    assert not await cluster._is_alive(url)
    await cluster.dcs().put(KEYS.proxy_epoch(proxy.process_id) + "/b", b"1")
    assert await cluster.client_for(url, cluster.auth_headers).get("/slow", bytes, 100) == b"late"


async def test_forecast_waits_for_agents_that_are_reconnecting_to_etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = create_client(MemoryDcs("main"))
    await cluster.dcs().put(KEYS.cluster_state, make_state().to_json())
    rounds = [
        {member.node: report(member, dcs_connected=is_connected) for member in (N2, N3)}
        for is_connected in (False, False, True)
    ]
    monkeypatch.setattr(cluster, "fetch_voter_reports", AsyncMock(side_effect=rounds))
    assert (await forecast_failover(cluster)).on_primary_loss.reason.startswith("0 of the 2 synchronous standbys")
    assert (await read_forecast(cluster)).on_primary_loss.candidate is not None


async def test_request_times_out_if_lease_has_expired(cluster: ClusterClient) -> None:
    with pytest.raises(AgentTimeoutError):
        await cluster.agent_client(NODE).get("/hung", bytes, 10)


async def test_request_to_live_agent_does_not_wait_forever(cluster: ClusterClient) -> None:
    await cluster.dcs().put(KEYS.node(NODE), b"")
    with pytest.raises(AgentTimeoutError):
        await cluster.agent_client(NODE).get("/hung", bytes, 10)


async def test_view_stops_extending_a_timeout_at_its_limit(
    cluster: ClusterClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "_is_alive", is_alive := AsyncMock(return_value=True))
    cluster.wait_limit_s = 0.025
    with pytest.raises(AgentTimeoutError):
        await cluster.agent_client(NODE).get("/hung", bytes, 10)
    assert is_alive.await_count == 2


@pytest.mark.parametrize(
    ("has_lease", "codes"),
    [
        (True, ["component_slow"] * 2),
        (None, ["component_slow"] * 2),
        (False, ["agent_unreachable", "proxy_unavailable"]),
    ],
    ids=["lease", "etcd-down", "lease-expired"],
)
async def test_late_response_is_an_alarm_only_after_the_lease_has_expired(
    cluster: ClusterClient, monkeypatch: pytest.MonkeyPatch, has_lease: bool | None, codes: list[str]
) -> None:
    proxy = ProxyRecord("db1:1", "db1:1", "db1:2", cluster.api_url(NODE))
    cluster.topology = replace(cluster.topology, proxies=(proxy,))
    cluster.wait_limit_s = 0.02
    monkeypatch.setattr(agent_client, "PROXY_STATUS_TIMEOUT_MS", 10)
    # The routes of this server, unlike those of an agent, all require the token.
    monkeypatch.setattr(cluster, "client_for", partial(cluster.client_for, headers=cluster.auth_headers))
    if has_lease:
        await cluster.dcs().put(KEYS.node(NODE), b"")
    if has_lease is None:
        monkeypatch.setattr(cluster.dcs(), "get", AsyncMock(side_effect=DcsUnavailableError("")))
    reports = await cluster._fetch_reports((NODE,), 10)
    survey = await survey_components(cluster, reports, await query_proxies(cluster), {}, serving=True)
    findings = tuple(describe_components(survey.components))
    assert [finding.code for finding in findings] == codes
    assert all(component.problem for component in survey.components)
    assert not HealthReport(True, findings).healthy


async def test_process_is_not_slow_if_its_port_is_closed_or_it_returns_an_error(cluster: ClusterClient) -> None:
    timeout = AgentTimeoutError("timed out")
    assert await cluster.may_be_slow(cluster.api_url(NODE), timeout)
    assert not await cluster.may_be_slow(f"http://127.0.0.1:{free_port()}", timeout)
    assert not await cluster.may_be_slow(cluster.api_url(NODE), AgentUnavailableError("its certificate has expired"))


async def test_status_keeps_its_data_and_is_unhealthy_if_etcd_fails_midway(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = create_client(MemoryDcs("main"))
    await cluster.dcs().put(KEYS.cluster_state, make_state().to_json())
    assert HealthReport(True, (await read_status(cluster)).problems).healthy
    monkeypatch.setattr("holdfast.cluster.status.list_procedures", AsyncMock(side_effect=DcsUnavailableError("")))
    status = await read_status(cluster)
    assert status.primary == "n1"
    assert not HealthReport(True, status.problems).healthy


async def test_long_command_repeats_request_that_timed_out(cluster: ClusterClient) -> None:
    attempts = iter([("/hung", 10), ("/slow", 30_000)])

    async def request() -> bytes:
        path, timeout_ms = next(attempts)
        return await cluster.agent_client(NODE).get(path, bytes, timeout_ms)

    assert await agent_client.retry_on_timeout(request) == b"late"


async def test_primary_is_unknown_if_neither_etcd_nor_agents_respond(tmp_path: Path) -> None:
    async with serve_routes(tmp_path) as cluster:
        status, findings = await diagnose(cluster)
    assert status.tolerates.startswith("unknown")
    assert status.nodes[0].streaming is None
    assert {finding.code for finding in findings} == {"agent_unreachable", "proxy_unavailable", "not_examined"}
    assert any("the primary is unknown" in finding.message for finding in findings)


async def test_commands_name_the_nodes_whose_state_is_unknown() -> None:
    cluster = create_client(MemoryDcs("main"))
    cluster.topology = ClusterTopology("main", ("n1", "n2", "n3"))
    await cluster.dcs().put(KEYS.cluster_state, make_state().to_json())
    assert "n2, n3, whose state is unknown" in (await read_status(cluster)).tolerates
    assert "n2, n3, whose state is unknown" in (await forecast_failover(cluster)).on_primary_loss.reason
    with pytest.raises(AgentUnavailableError, match="the state of the primary is unknown"):
        await cluster.require_serving_primary("rescue the table")
