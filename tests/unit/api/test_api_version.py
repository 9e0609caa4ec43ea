"""The version prefix of the HTTP API, the refusal of other versions, and the OpenAPI description."""

import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from structlog.testing import capture_logs

from holdfast import __version__
from holdfast.agent.api_operations import OPERATIONS
from holdfast.agent.http_api import AgentApi
from holdfast.agent.probes import HttpPeerClient
from holdfast.agent.process_control import ProcessControl
from holdfast.agent.run import assemble_witness
from holdfast.api.agent_client import AgentClient
from holdfast.api.service import ServiceRoute
from holdfast.core.config.settings import WitnessSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import ConfigurationError, IncompatibleVersionError
from tests.support.ports import free_port

READER = {"Authorization": "Bearer reader"}


async def respond(request: web.Request) -> web.Response:
    return web.Response(text="new")


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture
async def api(tmp_path: Path, port: int) -> AsyncIterator[AgentApi]:
    settings = WitnessSettings.model_validate(
        {
            "cluster": {"name": "main", "nodes": ["n1", "n2"], "witnesses": ["w"]},
            "witness": {"name": "w", "replication_password_file": tmp_path},
            "api": {"port": port, "token_file": tmp_path},
            "dcs": {"endpoints": ["http://127.0.0.1:1"]},
        }
    )
    backend = Mock(**{"has_polled.return_value": False})
    routes = [
        *assemble_witness(ProcessControl(backend, settings), settings, Mock(), Mock()).routes,
        ServiceRoute("PUT", "/undocumented", respond),
    ]
    api = AgentApi(settings.api, "operator", backend, routes, events={}, read_token="reader")
    await api.start()
    yield api
    await api.stop()


@pytest.fixture
async def http(api: AgentApi, port: int) -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
        yield session


@pytest.mark.parametrize("headers", [{}, READER], ids=["anonymous", "authenticated"])
async def test_only_monitoring_pages_are_also_at_the_root(http: aiohttp.ClientSession, headers: dict[str, str]) -> None:
    for path, status in {"/metrics": 503, "/v1/metrics": 503, "/v1/node": 503, "/node": 404, "/v2/node": 404}.items():
        async with http.get(path, headers=headers) as response:
            assert response.status == status, path
            assert (response.headers["Holdfast-Version"], response.headers["Holdfast-API-Version"]) == (
                __version__,
                "1",
            )
            assert status != 404 or "API is under /v1" in (await response.json())["message"]


async def test_description_covers_every_route(api: AgentApi, http: aiohttp.ClientSession) -> None:
    document = await (await http.get("/v1/openapi.json")).json()
    described = {f"{m.upper()} {path}": o for path, methods in document["paths"].items() for m, o in methods.items()}
    served = {f"GET {path}" for path in api.server.pages} | {f"{r.method} {r.path}" for r in api.server.routes}
    assert set(described) == served
    assert set(OPERATIONS) <= served, "an entry describes a route that does not exist"
    rights = [described[name]["security"] for name in ("GET /node", "PUT /undocumented", "POST /switchover")]
    assert rights == [[], [{"token": ["read-only"]}], [{"token": ["operator"]}]]
    references = set(re.findall(r'"#/components/schemas/([^"]+)"', json.dumps(document)))
    assert "NodeReport" in references
    assert references <= set(document["components"]["schemas"])
    assert await (await http.put("/v1/undocumented", headers=READER)).text() == "new"


async def test_read_only_token_is_told_the_needed_right(api: AgentApi, port: int) -> None:
    async with aiohttp.ClientSession() as session:
        client = AgentClient(session, f"http://127.0.0.1:{port}", READER)
        assert await client.fetch_lost_reports() == []
        for request in (
            client.submit("/policy", {}),
            client.connect_worker(),
            anext(client.download("/lost/file", "a")),
        ):
            with pytest.raises(ConfigurationError, match="needs the operator right"):
                await request


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({"Holdfast-Version": "9.0", "Holdfast-API-Version": "2"}, "Holdfast 9.0 with API version 2"),
        ({}, "not Holdfast"),
    ],
)
async def test_other_api_version_is_refused(headers: dict[str, str], expected: str) -> None:
    async def refuse(request: web.BaseRequest) -> web.Response:
        return web.Response(status=404, headers=headers)

    async with RawTestServer(refuse) as server, aiohttp.ClientSession() as session:
        client = AgentClient(session, f"http://127.0.0.1:{server.port}")
        for request in (client.fetch_report(), client.submit("/policy", {}), client.connect_worker()):
            with pytest.raises(IncompatibleVersionError, match=f"{expected}.*Install the same version"):
                await request
        peer = HttpPeerClient(Timeouts().model_copy(update={"peer_timeout_ms": 60_000}), "token")
        with capture_logs() as logs, pytest.raises(OSError, match="404"):
            await peer.fetch_report(client.url)
        await peer.close()
        assert expected in logs[0]["error"]
