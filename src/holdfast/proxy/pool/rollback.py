"""The return of a connection to its pool after a session has left it in the middle of a transaction."""

from __future__ import annotations

import asyncio
from functools import partial

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.proxy.pool.pool import Pool
from holdfast.proxy.pool.server_connection import ServerConnection

_tasks: set[asyncio.Task[None]] = set()  # the event loop keeps only weak references


def roll_back_and_release(server: ServerConnection, pool: Pool) -> None:
    """Roll back in the background, and put the connection into ``pool``. Drop it if that fails."""
    server.begin_rollback()
    task = asyncio.get_running_loop().create_task(_roll_back(server))
    _tasks.add(task)
    task.add_done_callback(partial(_release, server, pool))


async def _roll_back(server: ServerConnection) -> None:
    async with asyncio.timeout(ProxyTimeouts.session_restore_timeout_ms / 1000):
        await server.finish_rollback()


def _release(server: ServerConnection, pool: Pool, task: asyncio.Task[None]) -> None:
    _tasks.discard(task)
    if task.cancelled() or task.exception() is not None or server.take_unread():
        server.drop()
    else:
        pool.put(server)
