"""Early login to the standby that is being promoted, on behalf of held sessions.

Otherwise all held sessions would log in just as the new primary takes its first commits. The connection is not checked
or given to a session until the cluster state shows that the promotion is complete.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

import structlog

from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError, log_in
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.routing.router import Routing, ServerTarget

log = structlog.get_logger(__name__)

Preparation = Callable[[ServerConnection], Awaitable[None]]
"""Work on a new connection, which it leaves idle. It may raise `ServerUnavailableError`."""


class Preconnect:
    """The early login of one held session."""

    def __init__(self, reactor: Reactor, users: UserRegistry, connect_timeout_ms: int) -> None:
        self._reactor = reactor
        self._users = users
        self._connect_timeout_ms = connect_timeout_ms
        self._target: ServerTarget | None = None
        self._task: asyncio.Task[ServerConnection] | None = None

    def start(
        self, target: ServerTarget | None, parameters: dict[str, str], prepare: Preparation | None = None
    ) -> None:
        """Start logging in to ``target`` and discard any connection to another server."""
        if target is not None and self._is_connecting_to(target):
            return
        self.discard()
        if target is not None:
            self._target = target
            self._task = asyncio.create_task(
                self._connect(target, parameters, prepare), name=f"preconnect-{target.node}"
            )

    async def _connect(
        self, target: ServerTarget, parameters: dict[str, str], prepare: Preparation | None
    ) -> ServerConnection:
        server = await log_in(self._reactor, target, parameters, self._users, self._connect_timeout_ms)
        try:
            if prepare is not None:
                await prepare(server)
        except BaseException:
            server.drop()
            raise
        return server

    async def wait(self, routing: Routing) -> None:
        """Wait for the end of the login and its preparation, for as long as their server is the primary."""

        def is_wanted() -> bool:
            primary = routing.get_primary()
            return primary is not None and self._is_connecting_to(primary)

        if self._task is not None and not self._task.done():
            await routing.run_while(is_wanted, asyncio.wait([self._task]))

    async def take(self, target: ServerTarget) -> ServerConnection | None:
        """Return the unchecked connection to ``target``, or None if there is none or the login failed."""
        task = self._task
        if task is None or not self._is_connecting_to(target):
            return None
        self._task = self._target = None  # the next attempt can begin before a canceled one has ended
        try:
            server = await task
        except (ServerUnavailableError, ServerRefusedError) as error:
            log.debug("preconnect.failed", node=target.node, reason=str(error))
            return None
        except asyncio.CancelledError:
            task.add_done_callback(drop_unused_connection)
            raise
        server.target = target
        return server if server.is_open else None

    def _is_connecting_to(self, target: ServerTarget) -> bool:
        """Ignore the epoch, which may have been unknown at the start. The role check verifies it."""
        return self._target is not None and target.is_same(replace(self._target, epoch=target.epoch, term=target.term))

    def discard(self) -> None:
        task = self._task
        self._task = None
        self._target = None
        if task is not None:
            task.cancel()
            task.add_done_callback(drop_unused_connection)


def drop_unused_connection(task: asyncio.Task[ServerConnection] | asyncio.Task[ServerConnection | None]) -> None:
    """Drop the connection of a cancelled attempt that completed before the cancellation took effect."""
    if task.cancelled() or task.exception() is not None:
        return
    if (server := task.result()) is not None:
        server.drop()
