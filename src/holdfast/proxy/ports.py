"""The ports of a proxy: bound, or inherited from the one whose place it takes (`succession`)."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from holdfast.model.errors import EnvironmentFault
from holdfast.model.settings import ListenerSettings
from holdfast.proxy.lane import Purpose
from holdfast.proxy.reactor import Reactor
from holdfast.proxy.status import Subject, create_status_server
from holdfast.proxy.streams import Listener
from holdfast.runtime.pending import PendingConnections
from holdfast.runtime.sockets import LISTEN_BACKLOG, listen

API: Final = "api_port"
_PURPOSES: Final = {"write_port": Purpose.WRITE, "read_port": Purpose.READ}
Sockets = Mapping[str, Sequence[socket.socket]]
"""Listening sockets, by the setting that names their port."""


class Ports:
    """Use: `open`, then `accept`, and `pause`, as often as wanted; at last `close`."""

    def __init__(
        self,
        reactor: Reactor,
        accepted: Callable[[Purpose, socket.socket], None],
        subject: Subject,
        pending: PendingConnections,
    ) -> None:
        self._pending = pending
        self._reactor = reactor
        self._accepted = accepted
        self.api = create_status_server(subject)
        self.sockets: dict[str, Sequence[socket.socket]] = {}
        self.listeners: list[Listener] = []
        """Those of clients, while they are accepted."""
        self.accepting = asyncio.Event()

    @property
    def numbers(self) -> list[int]:
        """Of all ports."""
        return sorted({sock.getsockname()[1] for sockets in self.sockets.values() for sock in sockets})

    async def open(self, settings: ListenerSettings, inherited: Sockets) -> None:
        """Bind every port that is not ``inherited``; raises EnvironmentFault that names the setting."""
        for setting in (*_PURPOSES, API):
            port: int | None = getattr(settings, setting)
            if port is None:
                continue
            self.sockets[setting] = [s for s in inherited.get(setting, ()) if s.getsockname()[1] == port]
            if not self.sockets[setting]:
                try:
                    self.sockets[setting] = await listen(settings.host, port, LISTEN_BACKLOG)
                except OSError as error:
                    raise _cannot_listen(setting, settings.host, port, error) from error
        used = {sock for sockets in self.sockets.values() for sock in sockets}
        for sock in {sock for sockets in inherited.values() for sock in sockets} - used:
            sock.close()  # a port that this proxy does not have any more refuses clients

    async def accept(self) -> None:
        """Let clients in, from now on."""
        for setting, purpose in _PURPOSES.items():
            sockets = [sock.dup() for sock in self.sockets.get(setting, ())]
            self.listeners.append(Listener(self._reactor, sockets, _for(purpose, self._accepted), self._pending))
        if API in self.sockets:
            await self.api.start(sock.dup() for sock in self.sockets[API])
        self.accepting.set()

    async def pause(self) -> None:
        """Let nobody in any more; whoever comes waits in the socket, for this process or another one."""
        for listener in self.listeners:
            listener.close()
        self.listeners.clear()
        await self.api.stop()
        self.accepting.clear()

    def keep(self, numbers: Collection[int]) -> None:
        """Whoever knocks at another port than these is refused from now on."""
        for setting, sockets in list(self.sockets.items()):
            if sockets and sockets[0].getsockname()[1] not in numbers:
                for sock in self.sockets.pop(setting):
                    sock.close()

    async def close(self) -> None:
        """Listen no more. Idempotent."""
        await self.pause()
        for sock in [sock for sockets in self.sockets.values() for sock in sockets]:
            sock.close()
        self.sockets.clear()


def _for(purpose: Purpose, accepted: Callable[[Purpose, socket.socket], None]) -> Callable[[socket.socket], None]:
    return lambda sock: accepted(purpose, sock)


def _cannot_listen(setting: str, host: str, port: int, error: OSError) -> EnvironmentFault:
    if error.errno == errno.EADDRINUSE:
        fix = (
            "it is in use; stop what listens there, choose another port, or, if it is a proxy that this one is to "
            "replace, start this one with --take-over"
        )
    elif error.errno == errno.EACCES:
        fix = "ports below 1024 need a right that this process lacks; choose another port"
    else:
        fix = f"{error.strerror or error}; check proxy.host and the port"
    return EnvironmentFault(f"setting proxy.{setting}: cannot listen on {host}:{port}: {fix}")
