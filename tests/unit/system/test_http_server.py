"""Limits of the HTTP server on peers without a token."""

import asyncio
import errno
import gzip
import socket
import ssl
import time
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from structlog.testing import capture_logs

from holdfast.system import http_server
from holdfast.system.http_server import HttpRoute, HttpServer, cache_under_load
from holdfast.system.sockets import LISTEN_BACKLOG, listen
from tests.support.flood import exchange, flood, read_until_closed
from tests.support.ports import free_port
from tests.support.proxy.cluster import until

HEALTH = b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n"
LARGE = b"GET /v1/large HTTP/1.0\r\n\r\n"
LARGE_BYTES = 16 << 20
TOKEN = {"Authorization": "Bearer secret"}
CAPACITY = 8


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture(autouse=True)
async def server(port: int, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HttpServer]:
    async def echo(request: web.Request) -> web.Response:
        return web.json_response([request.get_extra_info("peername"), len(await request.read())])

    monkeypatch.setattr(http_server, "read_file_limit", lambda: 8 * CAPACITY)
    monkeypatch.setattr(http_server, "HTTP_ANONYMOUS_TIMEOUT_S", 300)
    pages = {"/health": lambda: web.Response(text="up"), "/large": lambda: web.Response(body=bytes(LARGE_BYTES))}
    server = HttpServer(pages, [HttpRoute("POST", "/echo", echo, ["secret"])])
    await server.start(await listen("127.0.0.1", port, LISTEN_BACKLOG))
    yield server
    await server.stop()


@pytest.mark.parametrize(
    "payload",
    [b"", HEALTH[:-4], b"\x16\x03\x01\x02\x00", HEALTH, b"POST /v1/echo HTTP/1.1\r\nContent-Length: 99\r\n\r\nx"],
    ids=["silent", "slow-headers", "tls", "keep-alive", "slow-body"],
)
async def test_flood_displaces_neither_peers_nor_health_checks(server: HttpServer, port: int, payload: bytes) -> None:
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}", headers=TOKEN) as peer:
        before = await (await peer.post("/v1/echo")).json()
        with capture_logs() as logs:
            async with flood(port, [payload] * 50), asyncio.timeout(30):
                await until(lambda: server.pending.evicted == 50 - CAPACITY)
                assert (await exchange(port, HEALTH)).endswith(b"\r\n\r\nup")
                assert await (await peer.post("/v1/echo")).json() == before, "the peer keeps its connection"
    assert 1 <= len(logs) <= 4


REQUESTS = {
    "pipelined": (HEALTH * 1000, 200),
    "bare-newlines": (b"GET /health?a=b HTTP/1.0\n\n", 200),
    "oversized": (HEALTH[:-2] + b"A: b\r\n" * 5000, 431),
    "binary": (b"\xff\0\r\n\r\n", 400),
    "unknown-path": (b"GET /\xff HTTP/1.1\r\n\r\n", 404),
    "unknown-method": (b"PUT /health HTTP/1.1\r\n\r\n", 405),
    "binary-token": (b"POST /v1/echo HTTP/1.1\r\nAuthorization: Bearer \xff\r\n\r\n", 401),
    "compressed": (b"POST /v1/echo HTTP/1.1\r\nContent-Encoding: gzip\r\n\r\n" + gzip.compress(bytes(1 << 20)), 401),
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_anonymous_connection_gets_exactly_one_response(port: int, name: str) -> None:
    payload, status = REQUESTS[name]
    received = await exchange(port, payload)
    assert received.startswith(b"HTTP/1.1 %d " % status)
    assert received.count(b"HTTP/1.1") == 1


async def test_fragmented_request_gets_complete_large_response(port: int) -> None:
    async with flood(port, [b""]) as (sock,):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for byte in LARGE:
            sock.send(bytes([byte]))
            await asyncio.sleep(0)
        assert len((await read_until_closed(sock)).partition(b"\r\n\r\n")[2]) == LARGE_BYTES


@pytest.mark.parametrize("payload", [b"GET /", LARGE], ids=["never-finishes", "never-reads"])
async def test_stalled_connection_is_closed_at_the_deadline(
    server: HttpServer, port: int, payload: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "HTTP_ANONYMOUS_TIMEOUT_S", 0.05)
    async with flood(port, [payload]) as (sock,), asyncio.timeout(30):
        await exchange(port, HEALTH)  # accepted after the stalled one
        await until(lambda: len(server.pending) == 0)
        assert len(await read_until_closed(sock)) < LARGE_BYTES


async def test_token_is_checked_for_each_request_of_a_connection(port: int) -> None:
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as peer:
        assert (await (await peer.post("/v1/echo", data=bytes(500_000), headers=TOKEN)).json())[1] == 500_000
        assert (await peer.post("/v1/echo")).status == 401


async def test_accept_without_free_descriptor_evicts_then_retries(
    server: HttpServer, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    accept, failures = socket.socket.accept, [OSError(errno.EMFILE, "too many open files")] * 3

    def fail(sock: socket.socket) -> Any:
        if failures:
            raise failures.pop()
        return accept(sock)

    async with flood(port, [b"G"]) as (stalled,):
        await until(lambda: len(server.pending) == 1)
        monkeypatch.setattr(socket.socket, "accept", fail)
        assert (await exchange(port, HEALTH)).endswith(b"up")
        assert await read_until_closed(stalled) == b""


async def test_page_is_cached_only_while_rendering_exceeds_its_share(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0

    def render() -> bytes:
        nonlocal now_s
        now_s += 0.01
        return str(now_s).encode()

    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: now_s)
        patch.setattr(time, "thread_time", lambda: now_s)
        page = cache_under_load(render)
        bodies = {page() for _ in range(1000)}
        assert 5 < len(bodies) < 15
        now_s += 0.2
        assert page() not in bodies


async def test_abandoned_connections_in_the_listen_queue_get_no_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    handshakes = []

    def record_handshake(sock: socket.socket, context: ssl.SSLContext) -> None:
        handshakes.append(sock.recv(100))
        raise OSError

    monkeypatch.setattr(http_server, "TlsSocket", record_handshake)
    port = free_port()
    sockets = await listen("127.0.0.1", port, LISTEN_BACKLOG)
    for _ in range(20):
        with socket.create_connection(("127.0.0.1", port)) as abandoned:
            abandoned.sendall(b"abandoned")
    server = HttpServer({}, [])
    with socket.create_connection(("127.0.0.1", port)) as waiting:
        waiting.sendall(b"waiting")
        await server.start(sockets, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        try:
            await until(lambda: b"waiting" in handshakes)
        finally:
            await server.stop()
    assert handshakes == [b"waiting"]
