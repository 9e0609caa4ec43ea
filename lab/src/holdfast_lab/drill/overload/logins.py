"""Login storm: many clients that each log in, run one query and stay connected.

These clients use raw sockets and cache their SCRAM keys. With libpq's key derivation on every login, or an asyncio task
per client, the generator would be the bottleneck.
"""

import asyncio
import secrets
import select
import socket
import ssl
import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache, partial

from psycopg.conninfo import conninfo_to_dict

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import FrameDecoder
from holdfast.core.pgwire.scram import MECHANISM, ScramClient, derive_keys
from holdfast.core.pgwire.startup import TLS_REQUEST
from holdfast_lab.drill.load.client_group import CONNECTION_LOST, UNFINISHED

_READ_BYTES = 16_384
"""The size of a TLS record, because epoll does not report the rest of one that was read in part."""
_STEPS_PER_POLL = 16
_QUERY = m.query("SELECT 1")
_RESET_AT_CLOSE = struct.pack("ii", 1, 0)
"""SO_LINGER value that stops the kernel from retrying closed connections during the next trial."""


@dataclass(slots=True)
class _PendingLogin:
    sock: socket.socket
    descriptor: int
    due_s: float
    scram: ScramClient
    decoder: FrameDecoder = field(default_factory=FrameDecoder)
    is_encrypted: bool = False
    query_sent: bool = False


class LoginStorm:
    """Connections that stay open until `close`. Requires a running event loop."""

    def __init__(self, dsn: str, name: str, on_finished: Callable[[float, str], None]) -> None:
        """Prepare the storm. `on_finished` is called once per login with its due time and error code.

        The clients use TLS if `dsn` has ``sslmode=verify-full``, which requires ``sslrootcert``.
        """
        params = {key: str(value) for key, value in conninfo_to_dict(dsn).items()}
        self._address = params["host"].split(",")[0], int(params["port"].split(",")[0])
        self._startup_message = m.startup_message(
            {"user": params["user"], "database": params["dbname"], "application_name": name}
        )
        self._keys = cache(partial(derive_keys, params["password"]))
        self._tls: ssl.SSLContext | None = None
        if params.get("sslmode") == "verify-full":
            self._tls = ssl.create_default_context(cafile=params["sslrootcert"])
        self._on_finished = on_finished
        self._sockets: list[socket.socket] = []
        self._pending: dict[int, _PendingLogin] = {}
        self._epoll = select.epoll()
        asyncio.get_running_loop().add_reader(self._epoll.fileno(), self._poll)

    def start_login(self, due_s: float) -> None:
        """Start a login. Raises `OSError` if the file descriptor limit is reached."""
        sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.connect_ex(self._address)  # a failure is reported by the first send
        self._pending[sock.fileno()] = _PendingLogin(sock, sock.fileno(), due_s, ScramClient(secrets.token_hex(12)))
        self._epoll.register(sock, select.EPOLLOUT)

    def close(self) -> None:
        for login in list(self._pending.values()):
            self._finish(login, UNFINISHED)
        asyncio.get_running_loop().remove_reader(self._epoll.fileno())
        self._epoll.close()
        for sock in self._sockets:
            sock.close()

    def _poll(self) -> None:
        # Real clients do not wait for each other. If this process falls behind, it must not delay every login alike.
        ready = sorted(self._epoll.poll(0, len(self._pending) + 1), key=lambda event: self._pending[event[0]].due_s)
        for descriptor, mask in ready[:_STEPS_PER_POLL]:
            login = self._pending[descriptor]
            try:
                if mask & select.EPOLLOUT:
                    login.sock.sendall(self._startup_message if self._tls is None else TLS_REQUEST)
                    self._epoll.modify(descriptor, select.EPOLLIN)
                elif self._tls is not None and not login.is_encrypted:
                    self._negotiate_tls(login, self._tls)
                elif (error := self._receive(login)) is not None:
                    self._finish(login, error)
            except ssl.SSLWantReadError:
                continue
            except OSError:
                self._finish(login, CONNECTION_LOST)

    def _negotiate_tls(self, login: _PendingLogin, context: ssl.SSLContext) -> None:
        """Continue the handshake, then send the startup message. Raises `ssl.SSLWantReadError` or `OSError`."""
        if not isinstance(login.sock, ssl.SSLSocket):
            if login.sock.recv(1) != b"S":
                raise ConnectionError("the server refused TLS")
            login.sock = context.wrap_socket(
                login.sock, server_hostname=self._address[0], do_handshake_on_connect=False
            )
        login.sock.do_handshake()
        login.is_encrypted = True
        login.sock.sendall(self._startup_message)

    def _receive(self, login: _PendingLogin) -> str | None:
        """Process input. Return None while in progress, else the error code (empty on success). Raises `OSError`."""
        data = login.sock.recv(_READ_BYTES)
        buffer, frames = login.decoder.feed(data)
        for kind, start, end in frames:
            if kind == m.ERROR:
                return m.read_error_report(buffer[start + 5 : end]).sqlstate
            if kind == m.AUTHENTICATION:
                self._authenticate(login, buffer[start + 5 : end])
            elif kind == m.READY_FOR_QUERY:
                if login.query_sent:
                    return ""
                login.query_sent = True
                login.sock.sendall(_QUERY)
        return None if data else CONNECTION_LOST

    def _authenticate(self, login: _PendingLogin, body: bytes) -> None:
        (code,) = struct.unpack_from("!I", body)
        scram = login.scram
        if code == m.AUTH_SASL:
            login.sock.sendall(m.sasl_initial_response(MECHANISM, scram.build_client_first()))
        elif code == m.AUTH_SASL_CONTINUE:
            login.sock.sendall(
                m.message(m.PASSWORD, scram.build_client_final(self._keys(*scram.handle_server_first(body[4:]))))
            )

    def _finish(self, login: _PendingLogin, error: str) -> None:
        if login.sock.fileno() >= 0:  # `wrap_socket` closes a connection that was reset
            self._epoll.unregister(login.sock)
        del self._pending[login.descriptor]
        self._sockets.append(login.sock)
        self._on_finished(login.due_s, error)
