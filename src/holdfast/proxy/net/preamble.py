"""The bytes that precede PostgreSQL's protocol: a PROXY protocol header, and the start of a direct TLS handshake.

OpenSSL reads from the socket itself, so nothing after the header may be consumed.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire.proxy_protocol import HEADER_BYTES_MAX, ProxyHeader, parse_proxy_header
from holdfast.proxy.net.reactor import IN, Reactor
from holdfast.proxy.net.streams import SocketTransport

_TLS_HANDSHAKE: Final = 0x16
"""First byte of a ClientHello (RFC 8446, 5.1). No valid startup packet is long enough to begin with it."""


class PreambleReader:
    """Reader that pauses a new transport until the first byte after the optional header has arrived.

    `close` must be called before the transport is closed. After `wait`, reading has resumed unless `is_tls` is true.
    """

    def __init__(self, reactor: Reactor, transport: SocketTransport, *, expects_header: bool) -> None:
        self._reactor = reactor
        self._transport = transport
        self._socket = transport.socket.raw_socket
        self._partial_header = b"" if expects_header else None
        self._violation = ""
        self._finished = asyncio.Event()
        self.header: ProxyHeader | None = None
        self.is_tls = False
        transport.pause_reading()
        reactor.watch_descriptor(self._socket.fileno(), IN, self._on_readable)

    async def wait(self) -> None:
        """Wait for the end of the preamble or of the connection. Raises `ProtocolViolationError`."""
        await self._finished.wait()
        if self._violation:
            raise ProtocolViolationError(self._violation)

    def close(self) -> None:
        """Stop watching the socket. Idempotent."""
        if not self._finished.is_set():
            self._finished.set()
            self._reactor.watch_descriptor(self._socket.fileno(), 0, self._on_readable)

    def _on_readable(self, mask: int) -> None:
        try:
            data = self._socket.recv(HEADER_BYTES_MAX, socket.MSG_PEEK)
            if data and self._partial_header is not None:
                self._consume_header(self._partial_header, data)
                return
        except BlockingIOError:
            return
        except OSError:
            data = b""
        except ProtocolViolationError as violation:
            self._violation = str(violation)
            self._socket.recv(HEADER_BYTES_MAX)  # closing with unread data could discard the error message
            self.close()
            return
        self.close()
        if not data:
            self._transport.abort()
        elif data[0] == _TLS_HANDSHAKE:
            self.is_tls = True
        else:
            self._transport.resume_reading()

    def _consume_header(self, consumed: bytes, data: bytes) -> None:
        self.header = parse_proxy_header(consumed + data)
        if self.header is None:
            self._partial_header = consumed + self._socket.recv(len(data))
        else:
            self._partial_header = None
            self._socket.recv(self.header.length_bytes - len(consumed))


def parse_host(address: str) -> IPv4Address | IPv6Address | None:
    """Return the host of ``host:port`` or ``[host]:port``, with IPv4 unmapped; None for an empty string."""
    if not address:
        return None
    host = ip_address(address.rpartition(":")[0].strip("[]"))
    return (host.ipv4_mapped or host) if isinstance(host, IPv6Address) else host


def is_in_networks(address: str, networks: Iterable[str]) -> bool:
    """Return whether the host of ``host:port`` belongs to one of the networks, which are in CIDR notation."""
    return any((host := parse_host(address)) is not None and host in ip_network(network) for network in networks)
