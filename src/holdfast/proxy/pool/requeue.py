"""Cancellation of running executions that exceed the limit of their query.

The proxy calls ``pg_cancel_backend`` as the sessions' own role. A cancel request for each would need a new server
process, and a saturated server starts only a few per second.
"""

from __future__ import annotations

import asyncio
import time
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
from holdfast.proxy.protocol.effects import CodeSummary, Effect
from holdfast.proxy.routing.router import ServerTarget

log = structlog.get_logger(__name__)

LogIn = Callable[[ServerTarget, dict[str, str], int], Awaitable[ServerConnection]]
"""Function that opens a connection with startup parameters and a timeout in milliseconds."""
RateEffect = Callable[[ServerConnection, CodeSummary, float], Awaitable[Effect]]
"""See `EffectChecker.rate`."""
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

    def summarize_repeated(self) -> CodeSummary:
        """Return the code that must pass the catalog check, because it would run again after a cancellation."""

    def interrupt(self) -> Callable[[bool], None]:
        """Withhold the response. Call the result with True once no signal is in transit, or False if one may be."""


async def cancel_excess(executions: Iterable[RunningExecution], log_in: LogIn, rate: RateEffect) -> int:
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
            async with asyncio.timeout(timeout_ms / 1000):
                repeatable = await _select_repeatable(connection, candidates, rate)
            count += await _cancel(connection, repeatable)
        except (ServerUnavailableError, ProtocolViolationError, TimeoutError) as error:
            log.info("throttle.requeue_failed", user=user, database=database, reason=str(error) or "timeout")
        finally:
            connection.close()
    return count


async def _select_repeatable(
    connection: ServerConnection, candidates: list[tuple[RunningExecution, ServerConnection]], rate: RateEffect
) -> list[tuple[RunningExecution, ServerConnection]]:
    """Return those without an outside effect. A session may begin another statement while the catalog is read."""
    began_at_s = time.time()
    proven: list[CodeSummary] = []
    for execution, server in candidates:
        if execution.find_interruptible() is not server or (code := execution.summarize_repeated()) in proven:
            continue
        if await rate(connection, code, began_at_s) is not Effect.UNKNOWN:
            proven.append(code)
    return [
        (execution, server)
        for execution, server in candidates
        if execution.find_interruptible() is server and execution.summarize_repeated() in proven
    ]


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
