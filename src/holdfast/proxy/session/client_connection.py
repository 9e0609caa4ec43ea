"""The interface that a session requires of its client's connection."""

from __future__ import annotations

import asyncio
from typing import Protocol

from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.net.streams import ByteSink


class ClientConnection(Protocol):
    """Connection of an authenticated client."""

    output: ByteSink
    """The cheapest way to write: the socket itself, where possible."""

    @property
    def transport(self) -> asyncio.Transport | None: ...

    def build_identity(self, login: StartupMessage) -> ClientIdentity: ...

    def write(self, data: bytes, original: list[bytes] | None = None) -> None: ...

    def pause_reading(self, pause: bool) -> None: ...

    def close(self, report: m.ErrorReport | None = None) -> None: ...

    def abort(self) -> None: ...

    def abort_if_lost(self) -> None: ...
