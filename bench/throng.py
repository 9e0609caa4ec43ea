"""Very many clients in one process: each has a connection that costs as little as can be, and asks all at once."""

from __future__ import annotations

import contextlib
import os
import resource
import secrets
import select
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass

from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import FrameDecoder
from holdfast.pgwire.scram import MECHANISM, ScramClient, ScramKeys, derive_keys

SPARE_FILES = 200
"""Open files of a process besides its clients' connections."""
_RECEIVE_BYTES = 65536


def raise_file_limit(connections: int) -> None:
    """Let this process, and those that it starts, have so many connections; SystemExit with what to do."""
    needed = connections + SPARE_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < needed:
        raise SystemExit(
            f"{connections} connections need {needed} open files, and this user may have {hard}: raise the hard limit "
            f"(as root: prlimit --pid $$ --nofile={needed}:{needed}, or LimitNOFILE= of the service), or ask for fewer"
        )
    if soft != resource.RLIM_INFINITY and soft < needed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))


@dataclass(frozen=True, slots=True)
class ClientResponse:
    """What one client got for one statement."""

    client: int
    at_s: float
    """When it was complete: Unix time."""
    row: tuple[str | None, ...]
    """The last one."""
    error: str | None


class _SwarmClient:
    __slots__ = ("cutter", "error", "row", "sock")

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.cutter: FrameDecoder | None = None
        self.row: tuple[str | None, ...] = ()
        self.error: str | None = None

    def feed(self, data: bytes) -> bool:
        """Whether the answer is complete."""
        if self.cutter is None:
            self.cutter = FrameDecoder()
        buffer, frames = self.cutter.feed(data)
        for kind, start, end in frames:
            if kind == m.DATA_ROW:
                values = m.read_data_row(buffer[start + 5 : end])
                self.row = tuple(None if value is None else value.decode() for value in values)
            elif kind == m.ERROR:
                report = m.read_error_report(buffer[start + 5 : end])
                self.error = f"{report.severity} {report.sqlstate}: {report.text}"
            elif kind == m.READY_FOR_QUERY:
                self.cutter = None
                return True
        return False


class ScramLogin:
    """How to log in as one user, as cheaply as can be: a password's keys are derived once."""

    def __init__(self, user: str, password: str, database: str, application: str) -> None:
        self._startup_message = m.startup_message({"user": user, "database": database, "application_name": application})
        self._password = password
        self._keys: dict[tuple[bytes, int], ScramKeys] = {}

    def connect(self, host: str, port: int, timeout_s: float) -> socket.socket:
        """A connection that takes statements, in blocking mode; raises OSError."""
        sock = socket.create_connection((host, port), timeout_s)
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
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
    """The clients of one user; they log in one after the other and stay."""

    def __init__(self, host: str, port: int, user: str, password: str, database: str) -> None:
        self._address = host, port
        self._login = ScramLogin(user, password, database, "crowd")
        self._clients: list[_SwarmClient] = []
        self._epoll = select.epoll()

    def __len__(self) -> int:
        return len(self._clients)

    def close(self) -> None:
        """Leave."""
        for client in self._clients:
            with contextlib.suppress(OSError):
                client.sock.close()
        self._epoll.close()

    def add_clients(self, count: int) -> None:
        """So many more log in; raises SystemExit if one cannot."""
        for _ in range(count):
            try:
                client = _SwarmClient(self._login.connect(*self._address, timeout_s=60))
            except OSError as error:
                raise SystemExit(f"client {len(self)} could not log in: {error}") from error
            client.sock.setblocking(False)
            self._epoll.register(client.sock.fileno(), select.EPOLLIN)
            self._clients.append(client)

    def query_all(self, text: Callable[[int], str], timeout_s: float) -> list[ClientResponse]:
        """Everybody sends the statement that ``text`` gives for his number, nobody waits for another.

        Returns the answers in the order in which they came; whoever has none after ``patience_s`` has an error.
        """
        by_descriptor = {}
        for number, client in enumerate(self._clients):
            client.row, client.error = (), None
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
                except OSError as error:
                    data, client.error = b"", os.strerror(error.errno or 0)
                if not data:
                    client.error = client.error or "the connection was closed"
                    self._epoll.unregister(descriptor)
                if not data or client.feed(data):
                    del by_descriptor[descriptor]
                    responses.append(ClientResponse(number, time.time(), client.row, client.error))
        missing = [ClientResponse(number, time.time(), (), "no answer") for number in by_descriptor.values()]
        return responses + missing
