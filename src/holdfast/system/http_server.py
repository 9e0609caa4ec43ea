"""The HTTP server of the agent, the witness and the proxy.

A connection is passed to aiohttp only if its first request carries a valid token. Any other connection gets one
response, chosen by the request line alone, and is closed (RFC 9112, section 9.6). An anonymous peer therefore cannot
start a task or reach body parsing, decompression, keep-alive or pipelining. With TLS, a token counts
only together with a verified client certificate.
"""

import asyncio
import contextlib
import hmac
import math
import re
import select
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Final, cast
from urllib.parse import parse_qsl

import structlog
from aiohttp import web

from holdfast.core.config.timeouts import HTTP_KEEPALIVE_S
from holdfast.core.model.api_version import API_PREFIX, VERSION_HEADERS, list_served_paths
from holdfast.core.model.requester import EPOCH_HEADER, USER_HEADER
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.pending_connections import OUT_OF_RESOURCES, PendingConnections, read_file_limit
from holdfast.system.tls_socket import TlsSocket

log = structlog.get_logger(__name__)

HTTP_ANONYMOUS_TIMEOUT_S = 5.0
"""Lifetime of an HTTP connection without a token, from accept to the end of the response."""
HTTP_DEFER_ACCEPT_S = 1
"""Time for which the kernel holds back a silent HTTP connection, so that an ordinary request is complete at accept."""
HTTP_ACCEPT_RETRY_S = 0.05
"""Pause in accepting HTTP connections while no file descriptor is free; well below ``peer_timeout_ms``."""


MAX_HEAD_BYTES: Final = 16 * 1024
"""Size of the request line and the headers together."""
MAX_QUERY_PARAMETERS: Final = 16
MAX_DISCARD_BYTES: Final = 256 * 1024
"""Input discarded after the response. Closing with unread input resets the connection, which may lose the response."""
ACCEPT_SLICE_S: Final = 0.001
"""CPU time spent on new connections per iteration of the event loop."""
MAX_RENDER_FRACTION: Final = 0.1
"""Share of the time that `cache_under_load` allows for a page."""

_HEAD_END = re.compile(rb"\n\r?\n")
_REQUEST_LINE = re.compile(rb"([A-Z]{1,16}) (?:http://[^/ ]++)?(/[^ ?]*+)\??+([^ ]*+) HTTP/1\.[01]\r?\n")
_AUTHORIZATION = re.compile(rb"\nauthorization:([^\n]*)", re.IGNORECASE)
_ORIGIN = re.compile(rb"\norigin:([^\n]*)", re.IGNORECASE)

CLIENT_NAME: Final[ContextVar[str | None]] = ContextVar("client_name", default=None)
"""In the handler of a route, the common name of the client's verified certificate; None without TLS."""

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
PublicHandler = Callable[[], web.Response]
"""A public GET route. It cannot see the request or wait, and must be cheap or use `cache_under_load`."""


@dataclass(frozen=True, slots=True)
class LoadBalancerCheck:
    """A `PublicHandler` that receives the query parameters, and also answers OPTIONS, which is HAProxy's default."""

    respond: Callable[[Mapping[str, str]], web.Response]

    def __call__(self, query: str = "") -> web.Response:
        try:
            parameters = dict(parse_qsl(query, keep_blank_values=True, max_num_fields=MAX_QUERY_PARAMETERS))
        except ValueError:
            return web.Response(status=400, text=f"at most {MAX_QUERY_PARAMETERS} query parameters are allowed\n")
        return self.respond(parameters)


@dataclass(frozen=True, slots=True)
class HttpRoute:
    """A route that requires one of ``tokens`` as a bearer token (RFC 6750)."""

    method: str
    path: str
    handler: Handler
    tokens: Iterable[str]
    """Iterated for each request, so that the tokens can change."""


@dataclass(frozen=True, slots=True)
class Site:
    """Public ``pages`` for browsers, by their full path, and the origins whose scripts may use the API (CORS)."""

    pages: Mapping[str, PublicHandler]
    list_origins: Callable[[], Collection[str]]


def report_liveness() -> web.Response:
    """Answer a liveness probe, which shows only that the event loop runs."""
    return web.json_response({"live": True})


def anonymous_capacity() -> int:
    """Return the number of anonymous connections that one server keeps open."""
    return min(256, read_file_limit() // 8)


def cache_under_load(render: Callable[[], bytes]) -> Callable[[], bytes]:
    """Wrap ``render`` so that its last result is reused while it takes more than `MAX_RENDER_FRACTION` of the time."""
    body = b""
    cached_until_s = -math.inf

    def cached() -> bytes:
        nonlocal body, cached_until_s
        now_s = time.monotonic()
        if now_s >= cached_until_s:
            cpu_s = time.thread_time()
            body = render()
            # Up to a second of unused allowance is kept, so that ordinary polling always gets current data.
            cached_until_s = max(cached_until_s, now_s - 1) + (time.thread_time() - cpu_s) / MAX_RENDER_FRACTION
        return body

    return cached


class HttpServer:
    """Server of public ``pages`` (by path) and protected ``routes``; ``headers`` are added to every response.

    Paths are declared without `API_PREFIX` and served with it.
    """

    def __init__(
        self,
        pages: Mapping[str, PublicHandler],
        routes: Sequence[HttpRoute] = (),
        headers: Callable[[], Mapping[str, str]] = dict,
    ) -> None:
        self.pages = pages
        self.routes = routes
        self.site: Site | None = None
        """Must be set before `start`."""
        self.prepare: Callable[[str], asyncio.Future[None] | None] | None = None
        """Called with the path of a public page, whose response waits for the future. Requests must share its work."""
        self.pending = PendingConnections("http", anonymous_capacity)
        self._served_pages: Mapping[str, PublicHandler] = {}
        self._headers: Callable[[], Mapping[str, str]] = lambda: {**VERSION_HEADERS, **headers()}
        self._token_sources = {id(route.tokens): route.tokens for route in routes}.values()
        self._tls: ssl.SSLContext | None = None
        self._sockets: list[socket.socket] = []
        self._runner: web.AppRunner | None = None
        self._adopting: set[asyncio.Task[object]] = set()
        self._log_limit = LogRateLimiter(lines=1)

    @property
    def _tokens(self) -> Iterable[str]:
        return (token for source in self._token_sources for token in source)

    async def start(self, sockets: Iterable[socket.socket], tls: ssl.SSLContext | None = None) -> None:
        """Serve on non-blocking listening sockets, which `stop` closes; with ``tls``, serve only HTTPS."""
        self._tls = tls
        app = web.Application()
        app.on_response_prepare.append(self._add_headers)
        self._served_pages = {served: page for path, page in self.pages.items() for served in list_served_paths(path)}
        if self.site is not None:
            self._served_pages = {**self.site.pages, **self._served_pages}
            paths = {API_PREFIX + route.path for route in self.routes}
            app.add_routes(web.options(path, partial(_serve_page, _answer_preflight)) for path in paths)
        app.add_routes(web.get(path, partial(self._serve_prepared, path)) for path in self._served_pages)
        app.add_routes(web.route(r.method, API_PREFIX + r.path, partial(self._serve_route, r)) for r in self.routes)
        app.router.add_route("*", f"/{{path:(?!{API_PREFIX[1:]}/).*}}", partial(_serve_page, _not_found))
        self._runner = web.AppRunner(
            app, access_log=None, shutdown_timeout=0.5, keepalive_timeout=HTTP_KEEPALIVE_S, auto_decompress=False
        )
        await self._runner.setup()
        self._sockets = list(sockets)
        for sock in self._sockets:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, HTTP_DEFER_ACCEPT_S)
            self._watch(sock)

    async def stop(self) -> None:
        """Close the listening sockets and all connections. Idempotent."""
        for sock in self._sockets:
            asyncio.get_running_loop().remove_reader(sock)
            sock.close()
        self._sockets.clear()
        self.pending.close()
        await asyncio.gather(*self._adopting, return_exceptions=True)
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    async def _add_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        response.headers.update(self._build_headers(request.headers.get("Origin")))

    def _build_headers(self, origin: str | None) -> Mapping[str, str]:
        if origin is None or self.site is None or origin not in self.site.list_origins():
            return self._headers()
        # A browser presents its client certificate to another origin only if credentials are allowed.
        allowed = {"Access-Control-Allow-Origin": origin, "Access-Control-Allow-Credentials": "true", "Vary": "Origin"}
        return {**self._headers(), **allowed}

    def _watch(self, listening: socket.socket) -> None:
        if listening in self._sockets:
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        until_s = time.thread_time() + ACCEPT_SLICE_S  # CPU time, or a starved process would fall behind for good
        while time.thread_time() < until_s:
            try:
                sock, _ = listening.accept()
            except OSError as error:
                if error.errno in OUT_OF_RESOURCES and not self.pending.evict_one():
                    self._log_limit.write(log.error, "http.cannot_accept", error=str(error))
                    loop.remove_reader(listening)
                    loop.call_later(HTTP_ACCEPT_RETRY_S, self._watch, listening)
                return
            sock.setblocking(False)
            if self._tls is not None:
                if _has_peer_closed(sock):  # handshakes for clients that gave up would make the next ones give up too
                    sock.close()
                    continue
                try:
                    sock = cast(socket.socket, TlsSocket(sock, self._tls))
                except OSError:
                    sock.close()
                    continue
            connection = _AnonymousConnection(self, sock)
            self.pending.add(connection)
            connection.read()

    def _is_authenticated(self, head: bytes) -> bool:
        match = _AUTHORIZATION.search(head)
        return match is not None and has_valid_token(match[1].strip().decode(errors="surrogateescape"), self._tokens)

    def _adopt(self, sock: socket.socket, received: bytes, client_name: str | None) -> None:
        """Pass an authenticated connection to aiohttp, with the input that has been read from it."""
        assert self._runner is not None
        assert self._runner.server is not None
        CLIENT_NAME.set(client_name)  # the connection's tasks inherit it
        protocol = self._runner.server()
        protocol.data_received(received)
        task = asyncio.create_task(asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, sock))
        self._adopting.add(task)
        task.add_done_callback(self._adopting.discard)

    def _prepare_page(self, head: bytes) -> asyncio.Future[None] | None:
        if self.prepare is None or (line := _REQUEST_LINE.match(head)) is None:
            return None
        path = line[2].decode("latin-1")
        return self.prepare(path) if path in self._served_pages else None

    def _respond(self, head: bytes, needs_certificate: bool) -> bytes:
        """Return the complete response to an anonymous request."""
        response = self._route(head, needs_certificate)
        body = response.body or b""
        assert isinstance(body, bytes)
        origin = _ORIGIN.search(head)
        added = self._build_headers(origin[1].strip().decode("latin-1") if origin else None)
        headers = {**response.headers, **added, "Content-Length": len(body), "Connection": "close"}
        lines = [f"HTTP/1.1 {response.status} {response.reason}", *(f"{k}: {v}" for k, v in headers.items()), "", ""]
        return "\r\n".join(lines).encode() + (b"" if head.startswith(b"HEAD ") else body)

    def _route(self, head: bytes, needs_certificate: bool) -> web.Response:
        if len(head) >= MAX_HEAD_BYTES:
            return web.Response(status=431)
        line = _REQUEST_LINE.match(head)
        if line is None:
            return web.Response(status=400)
        method = line[1].decode()
        path = line[2].decode("latin-1")
        page = self._served_pages.get(path)
        if isinstance(page, LoadBalancerCheck) and method in ("GET", "HEAD", "OPTIONS"):
            return page(line[3].decode("latin-1"))
        if method in ("GET", "HEAD") and path in self._served_pages:
            return self._served_pages[path]()
        if any(API_PREFIX + route.path == path for route in self.routes):
            return _answer_preflight() if method == "OPTIONS" and self.site else _unauthorized(needs_certificate)
        return web.Response(status=405, headers={"Allow": "GET, HEAD"}) if path in self._served_pages else _not_found()

    async def _serve_prepared(self, path: str, request: web.Request) -> web.StreamResponse:
        if self.prepare is not None and (prepared := self.prepare(path)) is not None:
            await asyncio.shield(prepared)
        return await _serve_page(self._served_pages[path], request)

    async def _serve_route(self, route: HttpRoute, request: web.Request) -> web.StreamResponse:
        authorization = request.headers.get("Authorization", "")
        if has_valid_token(authorization, route.tokens):
            return await route.handler(request)
        return _forbidden(route) if has_valid_token(authorization, self._tokens) else _unauthorized()


def _has_peer_closed(sock: socket.socket) -> bool:
    poller = select.poll()
    poller.register(sock, select.POLLRDHUP)
    return bool(poller.poll(0))


class _AnonymousConnection:
    """A connection without a valid token: read the request head, send one response, wait for the peer to close."""

    def __init__(self, server: HttpServer, sock: socket.socket) -> None:
        self._server = server
        self._sock = sock
        self._loop = asyncio.get_running_loop()
        self._received = bytearray()
        self._unsent: memoryview | None = None
        self._discarded_bytes = 0
        self._stop_waiting: Callable[[], object] = lambda: None
        self._deadline = self._loop.call_later(HTTP_ANONYMOUS_TIMEOUT_S, self.evict)
        self._loop.add_reader(sock.fileno(), self.read)

    def evict(self) -> None:
        self._release()
        self._sock.close()

    def _release(self) -> None:
        self._deadline.cancel()
        self._stop_waiting()
        self._server.pending.discard(self)
        if self._unsent:
            self._loop.remove_writer(self._sock.fileno())
        self._loop.remove_reader(self._sock.fileno())

    def read(self) -> None:
        try:
            data = self._sock.recv(MAX_HEAD_BYTES - len(self._received))
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data or self._discarded_bytes > MAX_DISCARD_BYTES:
            self.evict()
        elif self._unsent is not None:
            self._discarded_bytes += len(data)
        else:
            searched = max(0, len(self._received) - 2)
            self._received += data
            end = _HEAD_END.search(self._received, searched)
            if end is not None or len(self._received) >= MAX_HEAD_BYTES:
                self._dispatch(bytes(self._received[: end.end() if end else None]))

    def _dispatch(self, head: bytes) -> None:
        client_name = None
        needs_certificate = False
        if self._server._tls is not None:
            with contextlib.suppress(OSError):  # the peer has disconnected
                client_name = cast(TlsSocket, self._sock).get_client_name()
            needs_certificate = client_name is None
        if not needs_certificate and self._server._is_authenticated(head):
            self._release()
            self._server._adopt(self._sock, bytes(self._received), client_name)
            return
        self._received.clear()
        self._server.pending.advance(self)
        prepared = self._server._prepare_page(head)
        if prepared is None:
            self._send_response(head, needs_certificate)
            return

        def respond(_: asyncio.Future[None]) -> None:
            if not self._deadline.cancelled():
                self._loop.add_reader(self._sock.fileno(), self.read)
                self._send_response(head, needs_certificate)

        self._loop.remove_reader(self._sock.fileno())
        prepared.add_done_callback(respond)
        self._stop_waiting = partial(prepared.remove_done_callback, respond)

    def _send_response(self, head: bytes, needs_certificate: bool) -> None:
        try:
            self._unsent = memoryview(self._server._respond(head, needs_certificate))
        except BaseException:
            self.evict()
            raise
        self._write()

    def _write(self, is_waiting: bool = False) -> None:
        assert self._unsent is not None
        descriptor = self._sock.fileno()
        try:
            rest = self._unsent[self._sock.send(self._unsent) :]
            if not rest:
                self._sock.shutdown(socket.SHUT_WR)
        except BlockingIOError:
            rest = self._unsent
        except OSError:
            self.evict()
            return
        self._unsent = rest
        if rest and not is_waiting:
            self._loop.remove_reader(descriptor)
            self._loop.add_writer(descriptor, self._write, True)
        elif is_waiting and not rest:
            self._loop.remove_writer(descriptor)
            self._loop.add_reader(descriptor, self.read)


async def _serve_page(page: PublicHandler, request: web.Request) -> web.StreamResponse:
    return page(request.rel_url.raw_query_string) if isinstance(page, LoadBalancerCheck) else page()


def _answer_preflight() -> web.Response:
    """Answer a CORS preflight request, which has no token. The browser proceeds only if the origin is allowed too."""
    allowed = f"Authorization, Content-Type, {USER_HEADER}, {EPOCH_HEADER}"
    return web.Response(headers={"Access-Control-Allow-Headers": allowed, "Access-Control-Max-Age": "60"})


def _not_found() -> web.Response:
    message = f"no such route: this server's API is under {API_PREFIX}, and {API_PREFIX}/openapi.json describes it"
    return web.json_response({"ok": False, "message": message}, status=404)


def _forbidden(route: HttpRoute) -> web.Response:
    message = (
        f"permission denied: {route.method} {API_PREFIX}{route.path} needs the operator right, which the token "
        "lacks. Use the token in the agents' api.token_file"
    )
    return web.json_response({"ok": False, "message": message}, status=403)


def has_valid_token(authorization: str, tokens: Iterable[str]) -> bool:
    """Return whether an Authorization header has one of the bearer ``tokens``. Each is compared in constant time."""
    header = authorization.encode(errors="surrogateescape")
    return any(hmac.compare_digest(header, f"Bearer {token}".encode()) for token in tokens)


def _unauthorized(needs_certificate: bool = False) -> web.Response:
    message = "the cluster's token is missing or wrong: send it as `Authorization: Bearer TOKEN`"
    if needs_certificate:
        message = "a client certificate is required: present one that is signed by a CA in the server's tls.ca_file"
    return web.json_response(
        {"ok": False, "message": message, "needs_certificate": needs_certificate},
        status=401,
        headers={"WWW-Authenticate": "Bearer"},
    )
