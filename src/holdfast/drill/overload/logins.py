"""Clients that come in numbers: each logs in, asks one thing and stays.

The usual client library derives the keys of SCRAM for every login, a millisecond or two each, and a task with streams
costs as much as the proxy spends on the login: thousands at once would measure that. These are bare sockets, and know
their password's keys after the first one.
"""

from __future__ import annotations

import asyncio
import secrets
import select
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache, partial

from psycopg.conninfo import conninfo_to_dict

from holdfast.drill.overload.crowd import CUT_OFF, UNFINISHED
from holdfast.wire import messages as m
from holdfast.wire.frames import FrameCutter
from holdfast.wire.scram import MECHANISM, ScramClient, derive_keys

_READ_BYTES = 4096
_QUESTION = m.query("SELECT 1")
_RESET_AT_CLOSE = struct.pack("ii", 1, 0)
"""Else the kernel goes on knocking for those who never got in, all at once, while the next half is measured."""


@dataclass(slots=True)
class _Newcomer:
    sock: socket.socket
    due_s: float
    scram: ScramClient
    cutter: FrameCutter = field(default_factory=FrameCutter)
    has_asked: bool = False


class Newcomers:
    """Connections of one user, that stay open until `close`. Made and used in a running event loop."""

    def __init__(self, dsn: str, name: str, ended: Callable[[float, str], None]) -> None:
        """``ended`` is told once of each: when he was due, and what went wrong, as in an `Answer`."""
        to = {key: str(value) for key, value in conninfo_to_dict(dsn).items()}
        self._address = to["host"].split(",")[0], int(to["port"].split(",")[0])
        self._greeting = m.startup_message({"user": to["user"], "database": to["dbname"], "application_name": name})
        self._keys = cache(partial(derive_keys, to["password"]))
        self._ended = ended
        self._open: list[socket.socket] = []
        self._coming: dict[int, _Newcomer] = {}
        self._epoll = select.epoll()
        asyncio.get_running_loop().add_reader(self._epoll.fileno(), self._turn)

    def come(self, due_s: float) -> None:
        """One more; raises OSError if this process may have no more sockets."""
        sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._open.append(sock)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE)
        sock.connect_ex(self._address)  # a failure shows when he sends
        self._coming[sock.fileno()] = _Newcomer(sock, due_s, ScramClient(secrets.token_hex(12)))
        self._epoll.register(sock, select.EPOLLOUT)

    def close(self) -> None:
        """All of them go."""
        for newcomer in list(self._coming.values()):
            self._end(newcomer, UNFINISHED)
        asyncio.get_running_loop().remove_reader(self._epoll.fileno())
        self._epoll.close()
        for sock in self._open:
            sock.close()

    def _turn(self) -> None:
        for descriptor, mask in self._epoll.poll(0):
            newcomer = self._coming[descriptor]
            try:
                if mask & select.EPOLLOUT:
                    newcomer.sock.sendall(self._greeting)
                    self._epoll.modify(descriptor, select.EPOLLIN)
                elif (error := self._hear(newcomer)) is not None:
                    self._end(newcomer, error)
            except OSError:
                self._end(newcomer, CUT_OFF)

    def _hear(self, newcomer: _Newcomer) -> str | None:
        """Answer what came; returns what went wrong, or None while it goes on. Raises OSError."""
        data = newcomer.sock.recv(_READ_BYTES)
        buffer, frames = newcomer.cutter.feed(data)
        for kind, start, end in frames:
            if kind == m.ERROR:
                return m.read_report(buffer[start + 5 : end]).sqlstate
            if kind == m.AUTHENTICATION:
                self._authenticate(newcomer, buffer[start + 5 : end])
            elif kind == m.READY_FOR_QUERY:
                if newcomer.has_asked:
                    return ""
                newcomer.has_asked = True
                newcomer.sock.sendall(_QUESTION)
        return None if data else CUT_OFF

    def _authenticate(self, newcomer: _Newcomer, body: bytes) -> None:
        (code,), scram = struct.unpack_from("!I", body), newcomer.scram
        if code == m.AUTH_SASL:
            newcomer.sock.sendall(m.sasl_initial_response(MECHANISM, scram.first()))
        elif code == m.AUTH_SASL_CONTINUE:
            newcomer.sock.sendall(m.message(m.PASSWORD, scram.prove(self._keys(*scram.challenge(body[4:])))))

    def _end(self, newcomer: _Newcomer, error: str) -> None:
        self._epoll.unregister(newcomer.sock)
        del self._coming[newcomer.sock.fileno()]
        self._ended(newcomer.due_s, error)
