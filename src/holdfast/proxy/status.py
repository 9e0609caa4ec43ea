"""The proxy's own HTTP endpoint: ``/health`` for load balancers, ``/status`` for people, ``/metrics``."""

from __future__ import annotations

import json
from typing import Protocol

from aiohttp import web

from holdfast.monitoring.exposition import HEADERS
from holdfast.system.http_server import HttpServer, cache_under_load


class ProxyStatusSource(Protocol):
    """What the endpoint tells about."""

    def is_serving(self) -> bool:
        """Return whether writes can be served."""

    def status(self) -> dict[str, object]:
        """As an object of JSON."""

    def metrics(self) -> bytes:
        """As Prometheus reads it."""


def create_status_server(source: ProxyStatusSource) -> HttpServer:
    """Create the server. ``/health`` is 200 while the proxy can serve writes, else 503; the others are always 200."""

    def health() -> web.Response:
        is_serving = source.is_serving()
        return web.json_response({"serving": is_serving}, status=200 if is_serving else 503)

    status = cache_under_load(lambda: json.dumps(source.status()).encode())
    metrics = cache_under_load(source.metrics)
    return HttpServer(
        {
            "/health": health,
            "/status": lambda: web.json_response(body=status()),
            "/metrics": lambda: web.Response(body=metrics(), headers=HEADERS),
        }
    )
