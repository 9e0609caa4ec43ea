"""Replacement of a proxy by the next process in a restart (`overlap`).

The old process keeps its own read lease and its watch of the DCS, so holds and fencing still apply to it.
"""

from __future__ import annotations

import asyncio
import signal
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from operator import attrgetter
from typing import Final

import structlog

from holdfast.core.config.settings import ProxySettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.proxy_peers import PeerReply, PeerRequest
from holdfast.proxy.predecessors import TAKEOVER_REQUEST, serve_successors
from holdfast.system import overlap, systemd

log = structlog.get_logger(__name__)

RESTART_SIGNAL_DELAY_S = 1.0
"""Time after SIGTERM for which a proxy under systemd keeps serving, because the signal for a restart may follow."""
NEXT_PROXY_START_S = 30.0
"""Time for which a restarted proxy keeps serving while the next process starts."""
DETACHED_PROXY_EXIT_S = 60.0
"""Time after ``proxy.shutdown_timeout_s`` at which the kernel ends a proxy process that a restart has replaced."""


_get_addresses: Final = attrgetter("bound_addresses", "virtual_ip_address", "write_port", "read_port", "api_port")


class Replacement:
    """The steps between SIGTERM and the drain. Create this in the event loop, once the ports are open."""

    def __init__(
        self,
        api_sockets: Sequence[socket.socket],
        close_status_port: Callable[[], Awaitable[None]],
        read_settings: Callable[[], ProxySettings],
        answer_peer: Callable[[PeerRequest], Awaitable[PeerReply]],
    ) -> None:
        self._api_sockets = api_sockets
        self._answer_peer = answer_peer
        self._taken_over = asyncio.Event()
        self._close_status_port = close_status_port
        self._read_settings = read_settings
        self._restarting = asyncio.Event()

    def accept_restarts(self) -> None:
        """Handle the signal for a restart, including an earlier one. Call this when the start is complete.

        Until then, the process could not pass its sockets on to the next one.
        """
        loop = asyncio.get_running_loop()
        if overlap.can_detach():
            loop.add_signal_handler(overlap.RESTART_SIGNAL, self._begin_restart)
        if overlap.has_early_restart():
            loop.call_soon(self._begin_restart)

    def _begin_restart(self) -> None:
        self._restarting.set()
        signal.raise_signal(signal.SIGTERM)  # systemd may have skipped ExecStop

    async def run(self, settings: ProxySettings, begin_drain: Callable[[], None]) -> None:
        """Call ``begin_drain``; in a restart, only once the next process listens. The client ports must be stored.

        Cancel this when the drain has ended.
        """
        if overlap.can_detach():
            with suppress(TimeoutError):
                async with asyncio.timeout(RESTART_SIGNAL_DELAY_S):
                    await self._restarting.wait()
        keeps_serving = self._restarting.is_set() and self._can_share_ports(settings)
        if not keeps_serving:
            begin_drain()
        await self._restarting.wait()
        try:
            server = await serve_successors(overlap.choose_socket_path(), self._answer)
        except OSError as error:
            log.warning("proxy.overlap_failed", reason=str(error), fix="check the unit's RuntimeDirectory")
            if keeps_serving:
                begin_drain()
            return
        with closing(server):
            if keeps_serving:  # a load balancer whose checks are refused would close the open connections
                systemd.store_sockets(self._api_sockets)
            else:
                await self._close_status_port()
            systemd.set_watchdog(0)
            overlap.detach(NEXT_PROXY_START_S + settings.proxy.shutdown_timeout_s + DETACHED_PROXY_EXIT_S)
            if keeps_serving:
                with suppress(TimeoutError):
                    async with asyncio.timeout(NEXT_PROXY_START_S):
                        await self._taken_over.wait()
                begin_drain()
                await self._close_status_port()
            await asyncio.Event().wait()

    async def _answer(self, request: PeerRequest) -> PeerReply:
        if request == TAKEOVER_REQUEST:
            self._taken_over.set()
        return await self._answer_peer(request)

    def _can_share_ports(self, settings: ProxySettings) -> bool:
        """Return False if the next process may bind other addresses, with which the present ones could conflict."""
        try:
            next_settings = self._read_settings()
        except ConfigurationError:
            return False
        return bool(_get_addresses(next_settings.proxy) == _get_addresses(settings.proxy))
