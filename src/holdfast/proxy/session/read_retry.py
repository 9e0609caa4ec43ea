"""The catalog check before a read runs again. Neither a standby nor READ ONLY prevents outside effects."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from holdfast.proxy.pool.server_connection import ServerConnection, ServerUnavailableError
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.protocol.replay_rules import IneligibleReason, summarize_batch
from holdfast.proxy.session.decisions import Reject
from holdfast.proxy.session.restart import is_declared_safe
from holdfast.proxy.session.view import SessionView


async def acquire_for_retry(
    session: SessionView, batch: bytes, acquire: Callable[[], Awaitable[ServerConnection | Reject]]
) -> ServerConnection | Reject:
    """Return the result of ``acquire``, or an error if that server's catalog does not show ``batch`` to be safe."""
    check = session.exchange.attempt.pending_check
    assert check is not None
    if is_declared_safe(session):
        return await acquire()
    endpoint = session.endpoint
    code = summarize_batch(batch, session.exchange.state.prepared)
    deadline_s = asyncio.get_running_loop().time() + endpoint.settings.timeouts.hold_timeout_ms / 1000
    with suppress(TimeoutError):
        while True:
            server = await acquire()
            if isinstance(server, Reject):
                return server
            try:
                async with asyncio.timeout_at(deadline_s):
                    effect = await endpoint.replays.effects.rate(server, code, check.failed_at_s)
            except ServerUnavailableError:
                continue  # a pooled connection may lead to the server that has failed
            if effect is not Effect.UNKNOWN:
                return server
            server.close()
            if not check.is_server_error:
                endpoint.replays.results.update([IneligibleReason.CATALOG])
                endpoint.counters.record_unknown_outcome(session.permit.traffic_class)
            break
    return Reject(check.error)
