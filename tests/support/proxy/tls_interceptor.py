"""A man in the middle that terminates TLS and re-encrypts the traffic."""

import asyncio
import ssl
from contextlib import suppress

import trustme

from holdfast.core.pgwire.startup import TLS_REQUEST
from tests.support.ports import free_port

HOST = "127.0.0.1"


class TlsInterceptor:
    """TLS relay from ``port`` to ``target_port`` that presents a certificate issued by ``authority``."""

    def __init__(self, authority: trustme.CA, target_port: int) -> None:
        self.name = "n1"
        self.port = free_port()
        self._target_port = target_port
        self._server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        authority.issue_cert(HOST).configure_cert(self._server_context)
        self._client_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        authority.configure_trust(self._client_context)
        self._server: asyncio.Server | None = None
        self._serving: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> TlsInterceptor:
        self._server = await asyncio.start_server(self._accept, HOST, self.port)
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._server is not None
        self._server.close()
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._serving.add(task)
        target_reader, target_writer = await asyncio.open_connection(HOST, self._target_port)
        try:
            with suppress(OSError, asyncio.IncompleteReadError):
                assert await reader.readexactly(len(TLS_REQUEST)) == TLS_REQUEST
                writer.write(b"S")
                await writer.start_tls(self._server_context)
                target_writer.write(TLS_REQUEST)
                assert await target_reader.readexactly(1) == b"S"
                await target_writer.start_tls(self._client_context, server_hostname=HOST)
                await asyncio.gather(_forward(reader, target_writer), _forward(target_reader, writer))
        finally:
            writer.close()
            target_writer.close()


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()
    writer.close()
