"""The virtual address's requests to the HTTP server of agents and proxies."""

import ssl
from pathlib import Path

import pytest
from aiohttp import web

from holdfast.features.deploy.vip.health_request import request_page
from holdfast.system.http_server import HttpServer
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.security.tls import create_verifying_context, get_server_context
from holdfast.system.sockets import listen
from tests.support.tls import write_credentials


async def test_response_silence_and_untrusted_certificate_are_told_apart(tmp_path: Path) -> None:
    tls = write_credentials(tmp_path, CertificateAuthority.create("test"))
    trusting = create_verifying_context(tls.ca_file)
    sockets = await listen(["127.0.0.1"], 0, 10)
    url = f"https://127.0.0.1:{sockets[0].getsockname()[1]}/health"
    assert await request_page(url, 0.05, trusting) == (None, b"")
    body = b'"stopping"' * 10_000  # several TLS records
    server = HttpServer({"/health": lambda: web.Response(status=503, body=body)})
    await server.start(sockets, get_server_context(tls))
    try:
        assert await request_page(url, 30, trusting) == (503, body)
        with pytest.raises(ssl.SSLError):
            await request_page(url, 30, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    finally:
        await server.stop()
    assert await request_page(url, 30, trusting) == (None, b"")
