"""A connection to the candidate, made while it is promoted: who waits for a primary need not wait for a login as well.

Logins cost both sides more than statements do, and all that wait would log in at the very moment in which the new
primary takes its settings and its first commits. The candidate is a standby until then and lets everybody in. What it
is, is asked when the register says that it serves, and nothing is sent on the connection before.
"""

from __future__ import annotations

import asyncio

import structlog

from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError, log_in
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.routing.router import ServerTarget

log = structlog.get_logger(__name__)


class Preconnect:
    """What one waiting session has begun ahead of time, if anything."""

    def __init__(self, reactor: Reactor, users: UserRegistry, connect_timeout_ms: int) -> None:
        self._reactor = reactor
        self._users = users
        self._connect_timeout_ms = connect_timeout_ms
        self._target: ServerTarget | None = None
        self._task: asyncio.Task[ServerConnection] | None = None

    def start(self, target: ServerTarget | None, parameters: dict[str, str]) -> None:
        """From now on it is this server that may be needed, or none."""
        if target is not None and self._target is not None and target.is_same(self._target):
            return
        self.discard()
        if target is not None:
            self._target = target
            self._task = asyncio.create_task(
                log_in(self._reactor, target, parameters, self._users, self._connect_timeout_ms),
                name=f"early-{target.node}",
            )

    async def take(self, target: ServerTarget) -> ServerConnection | None:
        """The connection to this server, logged in and not checked; None if there is none, or it came to nothing."""
        task = self._task
        if task is None or self._target is None or not target.is_same(self._target):
            return None
        try:
            server = await task
        except (ServerUnavailableError, ServerRefusedError) as error:
            log.debug("preconnect.failed", node=target.node, reason=str(error))
            self._task = self._target = None
            return None
        self._task = self._target = None
        return server if server.is_open else None

    def discard(self) -> None:
        """It is not needed."""
        task, self._task, self._target = self._task, None, None
        if task is not None:
            task.cancel()
            task.add_done_callback(drop_unused_connection)


def drop_unused_connection(task: asyncio.Task[ServerConnection] | asyncio.Task[ServerConnection | None]) -> None:
    """Nobody waits for this attempt any more; it may have ended well at the last moment."""
    if task.cancelled() or task.exception() is not None:
        return
    server = task.result()
    if server is not None:
        server.drop()
