"""The console's sessions while one agent is slow, over real sockets."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from holdfast.api.service import ServiceRoute, build_error_response
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.topology import AgentAddress, ClusterTopology
from holdfast.features.console import sessions
from holdfast.features.monitoring.activity import operations
from holdfast.features.monitoring.activity.types import SESSIONS_PATH, CurrentSessions
from tests.support.agent.routes import NODE, serve_routes


async def test_slow_node_delays_no_other_and_keeps_its_last_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(request: web.Request) -> web.Response:
        return web.Response(body=CurrentSessions().to_json())

    async def respond_late_then_fail(request: web.Request) -> web.Response:
        requests.append(request)
        await released.wait()
        return await respond(request) if len(requests) == 1 else build_error_response(HoldfastError("query failed"))

    async def read_until(is_wanted: Callable[[dict[str, str]], bool]) -> dict[str, Any]:
        async with asyncio.timeout(60):
            while True:
                data = await latest.read(cluster)
                if is_wanted(data["problems"]):
                    return data

    monkeypatch.setattr(sessions, "CONSOLE_NODE_WAIT_S", 0.1)
    monkeypatch.setattr(operations, "ACTIVITY_REQUEST_TIMEOUT_MS", 0)
    requests: list[web.Request] = []
    released = asyncio.Event()
    latest = sessions.LatestSessions()
    async with (
        serve_routes(tmp_path, ServiceRoute("GET", SESSIONS_PATH, respond_late_then_fail)) as slow,
        serve_routes(tmp_path, ServiceRoute("GET", SESSIONS_PATH, respond)) as cluster,
    ):
        addresses = {"fast": AgentAddress(cluster.api_url(NODE)), "slow": AgentAddress(slow.api_url(NODE))}
        cluster.topology = ClusterTopology("main", tuple(addresses), addresses=addresses)
        for _ in range(2):
            assert (await read_until(lambda problems: list(problems) == ["slow"]))["ages_s"] == {}
        released.set()
        data = await read_until(lambda problems: problems == {"slow": "query failed"})
        assert data["ages_s"]["slow"] >= 0.2
        monkeypatch.setattr(sessions, "CONSOLE_RETENTION_S", 0)
        assert (await latest.read(cluster))["ages_s"] == {}
        await asyncio.gather(*latest._requests.values())
