"""Minimal PostgreSQL clients on raw sockets, so that one process can drive thousands of connections."""

import contextlib
import os
import secrets
import select
import socket
import ssl
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import FrameDecoder
from holdfast.core.pgwire.scram import MECHANISM, ScramClient, ScramKeys, derive_keys
from holdfast.core.pgwire.startup import TLS_REQUEST

_RECEIVE_BYTES = 65536


@dataclass(frozen=True, slots=True)
class ClientResponse:
    """Result of one client's statement."""

    client: int
    at_s: float
    """Unix time at which the response was complete."""
    row: tuple[str | None, ...]
    """The last row returned."""
    error: str | None


class _SwarmClient:
    __slots__ = ("decoder", "error", "row", "sock")

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.decoder: FrameDecoder | None = None
        self.row: tuple[str | None, ...] = ()
        self.error: str | None = None

    def feed(self, data: bytes) -> bool:
        """Process received bytes, and return True when the response is complete."""
        if self.decoder is None:
            self.decoder = FrameDecoder()
        buffer, frames = self.decoder.feed(data)
        for kind, start, end in frames:
            if kind == m.DATA_ROW:
                values = m.read_data_row(buffer[start + 5 : end])
                self.row = tuple(None if value is None else value.decode() for value in values)
            elif kind == m.ERROR:
                report = m.read_error_report(buffer[start + 5 : end])
                self.error = f"{report.severity} {report.sqlstate}: {report.text}"
            elif kind == m.READY_FOR_QUERY:
                self.decoder = None
                return True
        return False


class ScramLogin:
    """SCRAM authentication for one user, with the derived keys cached across connections."""

    def __init__(self, user: str, password: str, database: str, application: str, ca_file: str | None = None) -> None:
        """With `ca_file`, connections use TLS."""
        self._tls = None if ca_file is None else ssl.create_default_context(cafile=ca_file)
        self._startup_message = m.startup_message({"user": user, "database": database, "application_name": application})
        self._password = password
        self._keys: dict[tuple[bytes, int], ScramKeys] = {}

    def connect(self, host: str, port: int, timeout_s: float) -> socket.socket:
        """Return an authenticated, blocking socket. Raises OSError on failure."""
        sock = socket.create_connection((host, port), timeout_s)
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._tls is not None:
                sock.sendall(TLS_REQUEST)
                if sock.recv(1) != b"S":
                    raise ConnectionRefusedError("the server does not accept TLS")
                sock = self._tls.wrap_socket(sock, server_hostname=host)
            self._log_in(sock)
        except BaseException:
            sock.close()
            raise
        return sock

    def _log_in(self, sock: socket.socket) -> None:
        scram = ScramClient(secrets.token_urlsafe(18))
        sock.sendall(self._startup_message)
        decoder = FrameDecoder()
        while True:
            data = sock.recv(_RECEIVE_BYTES)
            if not data:
                raise ConnectionResetError("the connection was closed")
            buffer, frames = decoder.feed(data)
            for kind, start, end in frames:
                body = buffer[start + 5 : end]
                if kind == m.READY_FOR_QUERY:
                    return
                if kind == m.ERROR:
                    raise ConnectionRefusedError(m.read_error_report(body).text)
                if kind == m.AUTHENTICATION:
                    self._authenticate(sock, scram, int.from_bytes(body[:4], "big"), body[4:])

    def _authenticate(self, sock: socket.socket, scram: ScramClient, code: int, body: bytes) -> None:
        if code == m.AUTH_SASL:
            sock.sendall(m.sasl_initial_response(MECHANISM, scram.build_client_first()))
        elif code == m.AUTH_SASL_CONTINUE:
            salted = scram.handle_server_first(body)
            keys = self._keys.get(salted) or derive_keys(self._password, *salted)
            self._keys[salted] = keys
            sock.sendall(m.message(m.PASSWORD, scram.build_client_final(keys)))


class ClientSwarm:
    """A set of persistent connections of one user."""

    def __init__(
        self, host: str, port: int, user: str, password: str, database: str, ca_file: str | None = None
    ) -> None:
        self._address = host, port
        self._login = ScramLogin(user, password, database, "many_clients", ca_file)
        self._clients: list[_SwarmClient] = []
        self._epoll = select.epoll()

    def __len__(self) -> int:
        return len(self._clients)

    def close(self) -> None:
        for client in self._clients:
            with contextlib.suppress(OSError):
                client.sock.close()
        self._epoll.close()

    def add_clients(self, count: int, concurrency: int = 1) -> None:
        """Connect ``count`` more clients, ``concurrency`` at a time. Raises SystemExit if one fails."""
        with ThreadPoolExecutor(concurrency) as threads:
            try:
                for sock in threads.map(lambda _: self._login.connect(*self._address, timeout_s=60), range(count)):
                    sock.setblocking(False)
                    self._epoll.register(sock.fileno(), select.EPOLLIN)
                    self._clients.append(_SwarmClient(sock))
            except OSError as error:
                raise SystemExit(f"client {len(self)} could not log in: {error}") from error

    def query_all(self, text: Callable[[int], str], timeout_s: float) -> list[ClientResponse]:
        """Send ``text(client number)`` on every connection without waiting, then collect the responses.

        Responses are in order of arrival. A client without one after ``timeout_s`` is reported with an error.
        """
        by_descriptor = {}
        for number, client in enumerate(self._clients):
            client.row = ()
            client.error = None
            by_descriptor[client.sock.fileno()] = number
            client.sock.send(m.query(text(number)))
        responses: list[ClientResponse] = []
        deadline_s = time.monotonic() + timeout_s
        while by_descriptor and (remaining_s := deadline_s - time.monotonic()) > 0:
            for descriptor, _ in self._epoll.poll(remaining_s, 512):
                number = by_descriptor[descriptor]
                client = self._clients[number]
                try:
                    data = client.sock.recv(_RECEIVE_BYTES)
                except ssl.SSLWantReadError:  # part of a record
                    continue
                except OSError as error:
                    data = b""
                    client.error = os.strerror(error.errno or 0)
                if not data:
                    client.error = client.error or "the connection was closed"
                    self._epoll.unregister(descriptor)
                if not data or client.feed(data):
                    del by_descriptor[descriptor]
                    responses.append(ClientResponse(number, time.time(), client.row, client.error))
        missing = [ClientResponse(number, time.time(), (), "no response") for number in by_descriptor.values()]
        return responses + missing
