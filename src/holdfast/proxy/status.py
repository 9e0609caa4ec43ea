"""The proxy's HTTP API: ``/health`` for load balancers, ``/status`` (JSON) and ``/metrics`` (Prometheus)."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Protocol

from aiohttp import web

from holdfast.api.monitoring.exposition import HEADERS, render_metrics
from holdfast.api.monitoring.policy_metrics import POLICY_METRICS
from holdfast.api.monitoring.proxy_metrics import PROXY_METRICS
from holdfast.api.monitoring.tls_metrics import TLS_METRICS
from holdfast.api.openapi import Operation, add_openapi_page
from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import TlsSettings
from holdfast.core.model.proxy_status import ProxyStatus
from holdfast.system.http_server import HttpRoute, HttpServer, cache_under_load, report_liveness
from holdfast.system.security.tls import read_expiry

_OPERATIONS = {
    "GET /health": Operation("Return 200 if the proxy has or recently had a primary and is not stopping, else 503."),
    "GET /live": Operation("Return 200 while the process responds, whatever the state of PostgreSQL and etcd."),
    "GET /ready": Operation("Return 200 from the first contact with etcd until the proxy begins to stop, else 503."),
    "GET /status": Operation("Return the state of the proxy's routing, pools and admission control."),
    "GET /metrics": Operation("Return Prometheus metrics.", media_type="text/plain"),
    "POST /peer": Operation("Internal: forward cancel requests, or release connections. Needs the proxies' own token."),
}


class ProxyStatusSource(Protocol):
    """Source of the data that the HTTP API serves."""

    def is_healthy(self) -> bool: ...

    def has_synced(self) -> bool:
        """Return whether the proxy has ever read the DCS, without which it knows no server."""

    def is_serving(self) -> bool: ...

    def status(self) -> ProxyStatus: ...

    def metrics(self) -> bytes: ...


def render_proxy_metrics(status: ProxyStatus, policy: Policy, tls: TlsSettings | None) -> bytes:
    metrics = render_metrics(PROXY_METRICS, status) + render_metrics(POLICY_METRICS, policy)
    return metrics + render_metrics(TLS_METRICS, read_expiry(tls))


def create_status_server(
    source: ProxyStatusSource, peer_route: HttpRoute, is_stopping: Callable[[], bool] = lambda: False
) -> HttpServer:
    """Create the server. ``/health`` and ``/ready`` are 200 or 503; the other pages are always 200."""

    def health() -> web.Response:
        is_healthy = source.is_healthy()
        body = {"healthy": is_healthy, "serving": source.is_serving()}
        if is_stopping():
            body["stopping"] = True  # the virtual address must stay until the open transactions have ended
        return web.json_response(body, status=200 if is_healthy else 503)

    def ready() -> web.Response:
        is_ready = source.has_synced() and not is_stopping()
        return web.json_response({"ready": is_ready}, status=200 if is_ready else 503)

    status = cache_under_load(lambda: json.dumps(source.status()).encode())
    metrics = cache_under_load(source.metrics)
    server = HttpServer(
        {
            "/health": health,
            "/live": report_liveness,
            "/ready": ready,
            "/status": lambda: web.json_response(body=status()),
            "/metrics": lambda: web.Response(body=metrics(), headers=HEADERS),
        },
        [peer_route],
    )
    add_openapi_page(server, "Holdfast proxy", _OPERATIONS, needs_operator=lambda route: False)
    return server
