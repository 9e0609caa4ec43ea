"""The console's files, its content security policy and CORS, on a real HTTP server."""

from collections.abc import AsyncIterator

import aiohttp
import pytest
from aiohttp import web

from holdfast.core.model.topology import AgentAddress, ClusterTopology
from holdfast.features.console.site import build_site, list_member_origins
from holdfast.system.http_server import HttpRoute, HttpServer
from holdfast.system.sockets import LISTEN_BACKLOG, listen
from tests.support.ports import free_port

URLS = {
    "n1": "http://DB1.example.com:8008",
    "n2": "http://[fd00::2]:8008",
    "n3": "http://db3:80",
    "n4": "http://db4:8008; script-src *",
    "n5": "https://db5:8008",
    "w": "http://the_witness:8009",
    "removed": "http://removed:8008",
}
TOPOLOGY = ClusterTopology(
    "main", ("n1", "n2", "n3", "n4", "n5", "n6"), ("w",), {name: AgentAddress(url) for name, url in URLS.items()}
)


@pytest.fixture
async def http() -> AsyncIterator[aiohttp.ClientSession]:
    async def act(request: web.Request) -> web.Response:
        return web.Response()

    server, port = HttpServer({}, [HttpRoute("POST", "/act", act, ["secret"])]), free_port()
    server.site = build_site(lambda: TOPOLOGY, "http")
    await server.start(await listen("127.0.0.1", port, LISTEN_BACKLOG))
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
        yield session
    await server.stop()


def test_only_members_with_a_valid_address_and_the_same_scheme_have_an_origin() -> None:
    expected = {"n1": "http://db1.example.com:8008", "n2": URLS["n2"], "n3": "http://db3", "w": URLS["w"]}
    assert list_member_origins(TOPOLOGY, "http") == expected
    assert list_member_origins(TOPOLOGY, "https") == {"n5": URLS["n5"]}


async def test_page_may_connect_only_to_members_and_cannot_be_framed(http: aiohttp.ClientSession) -> None:
    async with http.get("/") as response:
        assert (response.url.path, response.content_type) == ("/console", "text/html")
        policy = response.headers["Content-Security-Policy"].split("; ")
    assert {"default-src 'none'", "frame-ancestors 'none'", "script-src 'self'"} <= set(policy)
    assert "connect-src 'self' http://db1.example.com:8008 http://*:8008 http://db3 http://*:8009" in policy


@pytest.mark.parametrize("origin", ["http://db3", "http://db3.example.com", URLS["removed"], "null"])
async def test_only_a_member_is_an_allowed_origin_and_it_needs_a_token(
    http: aiohttp.ClientSession, origin: str
) -> None:
    # The last two requests reuse the authenticated connection.
    requests = [
        ("OPTIONS", "", 200),
        ("POST", "", 401),
        ("POST", "secret", 200),
        ("OPTIONS", "", 200),
        ("POST", "", 401),
    ]
    for method, token, status in requests:
        headers = {"Origin": origin} | ({"Authorization": f"Bearer {token}"} if token else {})
        async with http.request(method, "/v1/act", headers=headers) as response:
            allowed = response.headers.get("Access-Control-Allow-Origin")
            assert (response.status, allowed) == (status, origin if origin == "http://db3" else None)
