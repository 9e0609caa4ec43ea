"""The cost of a proxy's requests to the agents, of which a cluster with many sidecars has many."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from holdfast.core.model.server_activity import ServerActivity, ThrottleReport
from holdfast.proxy.admission import throttle as throttle_module
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.sampling import PRIMARY
from holdfast.proxy.admission.throttle import Throttle
from holdfast.proxy.protocol.activity import CatalogCheckSchedule, UnverifiedStatements
from holdfast.proxy.routing.agent_requests import ABANDONED_MAX, AgentRequests
from tests.support.proxy.cluster import until


class SlowAgent:
    def __init__(self) -> None:
        self.url = ""
        self.requests = AgentRequests()
        self.may_answer = asyncio.Event()
        self.transports: list[asyncio.Transport] = []

    async def handle(self, request: web.BaseRequest) -> web.Response:
        assert request.transport is not None
        self.transports.append(request.transport)
        await self.may_answer.wait()
        return web.Response(status=int(request.query.get("status", 200)), text=request.path)

    async def abandon_request(self) -> None:
        count = len(self.transports)
        request = asyncio.create_task(self.requests.fetch(self.url, "/late"))
        await until(lambda: len(self.transports) > count)
        request.cancel()
        await asyncio.wait([request])


@pytest.fixture
async def agent() -> AsyncIterator[SlowAgent]:
    agent = SlowAgent()
    async with RawTestServer(agent.handle) as server:
        agent.url = f"http://127.0.0.1:{server.port}"
        yield agent
        agent.may_answer.set()
        await agent.requests.close()


async def test_connection_of_a_late_request_is_used_again(agent: SlowAgent) -> None:
    await agent.abandon_request()
    agent.may_answer.set()
    await until(lambda: not agent.requests._abandoned)
    assert await agent.requests.fetch(agent.url, "/next") == b"/v1/next"
    assert agent.transports[0] is agent.transports[1]


async def test_silent_agent_keeps_only_the_newest_connections(agent: SlowAgent) -> None:
    for _ in range(ABANDONED_MAX + 2):
        await agent.abandon_request()
    await until(
        lambda: [transport.is_closing() for transport in agent.transports] == 2 * [True] + ABANDONED_MAX * [False]
    )


async def test_refusal_is_an_error(agent: SlowAgent) -> None:
    agent.may_answer.set()
    with pytest.raises(aiohttp.ClientError, match="status 503"):
        await agent.requests.fetch(agent.url, "/next?status=503")


@pytest.mark.parametrize(("throttled_load", "due"), [(0.0, [False, True]), (1.0, [True, True])])
def test_port_without_a_transaction_samples_rarely_unless_another_proxy_throttles(
    monkeypatch: pytest.MonkeyPatch, throttled_load: float, due: list[bool]
) -> None:
    clock = Mock(return_value=0.0)
    monkeypatch.setattr(throttle_module, "clock_ms", clock)
    throttle = Throttle(Admission(), list, lambda _: False, Mock())
    assert throttle.needs_sample(PRIMARY)
    throttle.update(ServerActivity(4, {}, (ThrottleReport("other", throttled_load),)))
    for now_ms, is_due in zip((400.0, 2000.0), due, strict=True):
        clock.return_value = now_ms
        assert throttle.needs_sample(PRIMARY) == is_due


@pytest.mark.parametrize("rate_per_s", [1, 3, 6, 20])
def test_repeated_statement_needs_few_catalog_checks_at_any_rate(rate_per_s: int) -> None:
    schedule = CatalogCheckSchedule(0.5)
    checks_s = []
    for number in range(200 * rate_per_s):
        now_s = number / rate_per_s
        statements = UnverifiedStatements(schedule)
        statements.add(b"select 1")
        if statements.is_check_due(now_s):
            schedule.charge(now_s)
            checks_s.append(now_s)
    assert sum(now_s >= 100 for now_s in checks_s) <= 200
