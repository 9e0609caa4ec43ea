"""Cancellation of running executions that exceed the limit of their query.

The proxy calls ``pg_cancel_backend`` as the sessions' own role. A cancel request for each would need a new server
process, and a saturated server starts only a few per second.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, Protocol

import structlog

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.proxy.pool.server_connection import (
    ServerConnection,
    ServerNotReadyError,
    ServerRefusedError,
    ServerUnavailableError,
)
from holdfast.proxy.routing.router import ServerTarget

log = structlog.get_logger(__name__)

LogIn = Callable[[ServerTarget, dict[str, str], int], Awaitable[ServerConnection]]
"""Function that opens a connection with startup parameters and a timeout in milliseconds."""
_CANCEL_SQL: Final = """
SELECT pg_catalog.pg_cancel_backend(pid) FROM pg_catalog.unnest($1::pg_catalog.int4[]) AS pid
 WHERE pid OPERATOR(pg_catalog.<>) ALL($2::pg_catalog.int4[])
    OR pg_catalog.pg_blocking_pids(pid) OPERATOR(pg_catalog.<>) '{}'
"""
"""A statement that may write is cancelled only while it waits for a lock, and so not during its commit."""


class RunningExecution(Protocol):
    """A session whose statement may be cancelled and queued again."""

    @property
    def keeps_deadlocking(self) -> bool: ...

    def find_interruptible(self) -> ServerConnection | None:
        """Return the connection that runs the statement, if it is safe to cancel."""

    def interrupt(self) -> Callable[[bool], None]:
        """Withhold the response. Call the result with True once no signal is in transit, or False if one may be."""


async def cancel_excess(executions: Iterable[RunningExecution], log_in: LogIn) -> int:
    """Cancel those of ``executions`` for which that is safe, and return their number."""
    by_login: dict[tuple[ServerTarget, str, str], list[tuple[RunningExecution, ServerConnection]]] = defaultdict(list)
    for execution in executions:
        if (server := execution.find_interruptible()) is not None:
            by_login[server.target, server.user, server.database].append((execution, server))
    count = 0
    timeout_ms = ProxyTimeouts.interrupt_timeout_ms
    for (target, user, database), candidates in by_login.items():
        try:
            connection = await log_in(target, {"user": user, "database": database}, timeout_ms)
        except (ServerUnavailableError, ServerRefusedError) as error:
            log.info("throttle.requeue_failed", user=user, database=database, reason=str(error))
            continue
        try:
            count += await _cancel(connection, [pair for pair in candidates if pair[0].find_interruptible() is pair[1]])
        finally:
            connection.close()
    return count


async def _cancel(connection: ServerConnection, executions: list[tuple[RunningExecution, ServerConnection]]) -> int:
    callbacks = [execution.interrupt() for execution, _ in executions]
    is_settled = False
    pids = ",".join(str(server.process_id) for _, server in executions)
    writing_pids = ",".join(str(server.process_id) for execution, server in executions if execution.keeps_deadlocking)
    try:
        async with asyncio.timeout(ProxyTimeouts.interrupt_timeout_ms / 1000):
            await connection.query(_CANCEL_SQL, f"{{{pids}}}", f"{{{writing_pids}}}")
        is_settled = True
    except (ServerUnavailableError, ProtocolViolationError, TimeoutError) as error:
        is_settled = isinstance(error, ServerNotReadyError)  # an SQL error; the statements then run to their end
        log.info("throttle.requeue_failed", user=connection.user, database=connection.database, reason=str(error))
        return 0
    finally:
        for callback in callbacks:
            callback(is_settled)
    return len(executions)
