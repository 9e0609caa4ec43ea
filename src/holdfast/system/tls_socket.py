"""The server side of a TLS connection, with the interface of a non-blocking socket."""

import contextlib
import socket
import ssl
from collections.abc import Iterable
from typing import Any, Final

_RECORD_BYTES: Final = 16 * 1024
"""Maximum record size (RFC 8446, 5.1). Reading whole records leaves no data in OpenSSL, where epoll cannot see it."""


class TlsSocket:
    """An accepted connection, whose handshake takes place during the first reads.

    asyncio's own TLS transport needs a task and a 256 kB buffer before the peer has authenticated, and cannot adopt an
    established connection. Its plain transport can use this object in place of a socket.
    """

    def __init__(self, sock: socket.socket, context: ssl.SSLContext) -> None:
        """Take over ``sock``. Raises `OSError` if the peer has disconnected."""
        self._sock = context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sock, name)

    def get_client_name(self) -> str | None:
        """Return the common name of the client's verified certificate ("" without one), or None if it sent none."""
        certificate: Any = self._sock.getpeercert()
        if not certificate:
            return None
        return next((value for part in certificate["subject"] for key, value in part if key == "commonName"), "")

    def recv(self, size: int) -> bytes:
        """Return the data of one record, even if it exceeds ``size``."""
        try:
            return self._sock.recv(_RECORD_BYTES)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError from None

    def send(self, data: bytes | memoryview) -> int:
        try:
            return self._sock.send(data) if data else 0
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError from None

    def sendmsg(self, buffers: Iterable[memoryview]) -> int:
        return self.send(next(filter(None, buffers), b""))

    def shutdown(self, how: int) -> None:
        with contextlib.suppress(ssl.SSLError):  # sends close_notify, without waiting for the peer's
            self._sock.unwrap()
        self._sock.shutdown(how)
