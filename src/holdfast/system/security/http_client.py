"""HTTP sessions for requests to agents, witnesses and proxies."""

import socket
from contextlib import suppress
from typing import Any

import aiohttp
from aiohttp.connector import Connection

from holdfast.core.config.settings import TlsSettings
from holdfast.system.security.tls import PROXY_NAME, SIDECAR_NAME, get_client_context

HTTP_KEEPALIVE_INTERVAL_S = 10
"""Silence after which the kernel probes a connection to an agent or proxy. The kernel there answers."""


class _KeepaliveConnector(aiohttp.TCPConnector):
    """A connector whose requests fail once the server's host has rebooted.

    A request waits while its agent holds a lease, and would otherwise take the new process for the old one.
    """

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Connection:
        connection = await super().connect(req, *arguments, **options)
        sock = None if connection.transport is None else connection.transport.get_extra_info("socket")
        with suppress(OSError):  # the request reports a closed socket
            if sock is not None and not sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, HTTP_KEEPALIVE_INTERVAL_S)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, HTTP_KEEPALIVE_INTERVAL_S)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        return connection


class _TlsOnlyConnector(_KeepaliveConnector):
    """A connector that never sends a token in clear text or to a proxy, whatever address the DCS holds."""

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Connection:
        if not req.is_ssl():
            raise aiohttp.ClientConnectionError(f"{req.url.origin()} does not use TLS: add [tls] to its configuration")
        connection = await super().connect(req, *arguments, **options)
        if "Authorization" in req.headers:
            refuse_proxy(connection)
        return connection


def refuse_proxy(connection: Connection) -> None:
    """Close the connection and raise `aiohttp.ClientConnectionError` if the server has a proxy's certificate.

    That certificate is valid for its host, where the proxy could take the port of a stopped service to obtain secrets.
    """
    if connection.transport is None:
        return
    certificate = connection.transport.get_extra_info("peercert") or {}
    if {("DNS", PROXY_NAME), ("DNS", SIDECAR_NAME)}.intersection(certificate.get("subjectAltName", ())):
        connection.close()
        raise aiohttp.ClientConnectionError("the server has a proxy's certificate: check which process uses the port")


def create_session(
    tls: TlsSettings | None, timeout: aiohttp.ClientTimeout, *, max_connections: int = 100
) -> aiohttp.ClientSession:
    """Return a session that, with ``tls``, uses only mutual TLS. Raises `ConfigurationError` for unusable files.

    With a ``max_connections`` of 0, requests to a silent server cannot delay those to other servers.
    """
    # aiohttp's cache would keep the address of a replaced host for ten more seconds.
    if tls is None:
        connector = _KeepaliveConnector(use_dns_cache=False, limit=max_connections)
    else:
        connector = _TlsOnlyConnector(use_dns_cache=False, limit=max_connections, ssl=get_client_context(tls))
    return aiohttp.ClientSession(connector=connector, timeout=timeout)
