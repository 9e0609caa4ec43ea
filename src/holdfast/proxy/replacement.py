"""Replacement of a proxy by the next process in a restart (`overlap`).

The old process keeps its own read lease and its watch of the DCS, so holds and fencing still apply to it.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final

from holdfast.core.config.settings import ProxySettings
from holdfast.core.config.timeouts import (
    DETACHED_PROXY_EXIT_S,
    NEXT_PROXY_POLL_S,
    NEXT_PROXY_START_S,
    RESTART_SIGNAL_DELAY_S,
)
from holdfast.core.model.errors import ConfigurationError
from holdfast.system import overlap, systemd
from holdfast.system.waiting import Wait

_get_addresses: Final = attrgetter("bound_addresses", "virtual_ip_address", "write_port", "read_port", "api_port")


class Replacement:
    """The steps between SIGTERM and the drain. Create this in the event loop, once the ports are open."""

    def __init__(
        self,
        api_sockets: Sequence[socket.socket],
        close_status_port: Callable[[], Awaitable[None]],
        read_settings: Callable[[], ProxySettings],
    ) -> None:
        self._api_addresses: list[tuple[str, int]] = [sock.getsockname()[:2] for sock in api_sockets]
        self._close_status_port = close_status_port
        self._read_settings = read_settings
        self._restarting = asyncio.Event()
        if overlap.can_detach():
            asyncio.get_running_loop().add_signal_handler(overlap.RESTART_SIGNAL, self._restarting.set)

    async def run(self, settings: ProxySettings, begin_drain: Callable[[], None]) -> None:
        """Call ``begin_drain``; in a restart, only once the next process listens. The client ports must be stored.

        Unless there is a restart, this runs until it is cancelled.
        """
        if overlap.can_detach():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._restarting.wait(), RESTART_SIGNAL_DELAY_S)
        keeps_serving = self._restarting.is_set() and self._can_share_ports(settings)
        if not keeps_serving:
            begin_drain()
        await self._restarting.wait()
        await self._close_status_port()
        systemd.set_watchdog(0)
        overlap.detach(NEXT_PROXY_START_S + settings.proxy.shutdown_timeout_s + DETACHED_PROXY_EXIT_S)
        if keeps_serving:
            wait = Wait.fixed(NEXT_PROXY_START_S, poll_s=NEXT_PROXY_POLL_S)
            while not (await self._is_next_listening() or wait.has_expired()):
                await wait.pause()
            begin_drain()

    def _can_share_ports(self, settings: ProxySettings) -> bool:
        """Return False if the next process may bind other addresses, with which the present ones could conflict."""
        try:
            next_settings = self._read_settings()
        except ConfigurationError:
            return False
        return bool(self._api_addresses and _get_addresses(next_settings.proxy) == _get_addresses(settings.proxy))

    async def _is_next_listening(self) -> bool:
        try:
            _, writer = await asyncio.wait_for(asyncio.open_connection(*self._api_addresses[0]), NEXT_PROXY_START_S)
        except OSError:
            return False
        writer.close()
        return True
