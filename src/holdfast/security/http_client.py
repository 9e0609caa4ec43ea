"""HTTP sessions for requests to agents, witnesses and proxies."""

from __future__ import annotations

from typing import Any

import aiohttp
from aiohttp.connector import Connection

from holdfast.config.settings import TlsSettings
from holdfast.security.tls import get_client_context


class _TlsOnlyConnector(aiohttp.TCPConnector):
    """A connector that never sends a token in clear text, whatever address the DCS holds."""

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Connection:
        if not req.is_ssl():
            raise aiohttp.ClientConnectionError(f"{req.url.origin()} does not use TLS: add [tls] to its configuration")
        return await super().connect(req, *arguments, **options)


def create_session(tls: TlsSettings | None, timeout: aiohttp.ClientTimeout) -> aiohttp.ClientSession:
    """Return a session that, with ``tls``, uses only mutual TLS. Raises `ConfigurationError` for unusable files."""
    connector = None if tls is None else _TlsOnlyConnector(ssl=get_client_context(tls))
    return aiohttp.ClientSession(connector=connector, timeout=timeout)
