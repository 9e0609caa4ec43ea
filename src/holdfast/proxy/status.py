"""The proxy's own HTTP endpoint: ``/health`` for load balancers, ``/status`` for people, ``/metrics``."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from typing import Protocol

from aiohttp import web

from holdfast.metrics.exposition import HEADERS


class Subject(Protocol):
    """What the endpoint tells about."""

    def status(self) -> dict[str, object]:
        """As an object of JSON."""

    def metrics(self) -> bytes:
        """As Prometheus reads it."""


async def start_status_endpoint(sockets: Iterable[socket.socket], subject: Subject) -> web.AppRunner:
    """Serve what the ``subject`` says on listening sockets. The caller cleans the runner up.

    ``/health`` is 200 while the proxy can serve writes, else 503; the others are always 200.
    """

    async def health(request: web.Request) -> web.Response:
        status = subject.status()
        return web.json_response({"serving": status["serving"]}, status=200 if status["serving"] else 503)

    async def status(request: web.Request) -> web.Response:
        return web.json_response(subject.status())

    async def metrics(request: web.Request) -> web.Response:
        return web.Response(body=subject.metrics(), headers=HEADERS)

    app = web.Application()
    app.add_routes([web.get("/health", health), web.get("/status", status), web.get("/metrics", metrics)])
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    for sock in sockets:
        await web.SockSite(runner, sock).start()
    return runner
