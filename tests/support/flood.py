"""Many raw loopback connections, for tests of the limits before authentication."""

import asyncio
import resource
import socket
from collections.abc import AsyncIterator, Iterable
from contextlib import ExitStack, asynccontextmanager, suppress


@asynccontextmanager
async def flood(port: int, payloads: Iterable[bytes]) -> AsyncIterator[list[socket.socket]]:
    """Open one connection per payload, send the payload, and keep the connection open without reading."""
    loop, sockets = asyncio.get_running_loop(), []
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        for payload in payloads:
            sock = stack.enter_context(socket.socket())
            sock.setblocking(False)
            await loop.sock_connect(sock, ("127.0.0.1", port))
            with suppress(ConnectionError):
                await loop.sock_sendall(sock, payload)
            sockets.append(sock)
        yield sockets


async def read_until_closed(sock: socket.socket) -> bytes:
    """Return everything received until the server closes or resets the connection."""
    received = bytearray()
    async with asyncio.timeout(30):
        with suppress(ConnectionResetError):
            while data := await asyncio.get_running_loop().sock_recv(sock, 1 << 20):
                received += data
    return bytes(received)


async def exchange(port: int, payload: bytes) -> bytes:
    """Send ``payload`` on a new connection and return everything received until the server closes it."""
    async with flood(port, [payload]) as (sock,):
        return await read_until_closed(sock)
