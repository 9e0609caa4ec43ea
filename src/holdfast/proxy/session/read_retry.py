"""The check of a failed read before it is repeated on its next server.

Neither a standby nor READ ONLY keeps a function from acting outside the database, so that server's catalog must show
that the read cannot (`protocol.effects`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from holdfast.proxy.pool.server_connection import ServerConnection, ServerUnavailableError
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.protocol.replay_rules import IneligibleReason, summarize_batch
from holdfast.proxy.protocol.resend_rules import Action, Cause, Fact, decide
from holdfast.proxy.session.decisions import Reject
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.permits import Permits
from holdfast.proxy.session.server_links import ServerLinks
from holdfast.proxy.session.work_facts import describe_repetition, is_declared_safe
from holdfast.system import schedule


async def acquire_for_retry(
    exchange: Exchange,
    links: ServerLinks,
    permits: Permits,
    batch: bytes,
    acquire: Callable[[], Awaitable[ServerConnection | Reject]],
) -> ServerConnection | Reject:
    """Return the result of ``acquire``, or an error if the resend table does not allow ``batch`` on that server.

    The attempt must have a `PendingCheck`, whose error is the one returned. A `ServerRefusedError` of ``acquire`` is
    passed on.
    """
    check = exchange.attempt.pending_check
    assert check is not None
    if check.delay_s:
        await schedule.delay(check.delay_s)
    # A read that may have committed must not write: its code could catch the error of the read-only transaction.
    # One that was routed to a standby has written and locked nothing, so the primary runs it like a new statement.
    permitted = Effect.READS if exchange.attempt.is_read_only else Effect.LOCKS
    effect = Effect.UNKNOWN
    endpoint = links.endpoint
    code = summarize_batch(batch, exchange.state.prepared)
    deadline_s = asyncio.get_running_loop().time() + endpoint.settings.timeouts.hold_timeout_ms / 1000
    with suppress(TimeoutError):
        while True:
            server = await acquire()
            if isinstance(server, Reject):
                return server
            try:
                if not is_declared_safe(links):
                    async with asyncio.timeout_at(deadline_s):
                        effect = await endpoint.replays.effects.rate(server, code, check.failed_at_s)
            except ServerUnavailableError:
                continue  # a pooled connection may lead to the server that has failed
            facts = describe_repetition(links, check.running, effect, permitted=permitted)
            if decide(Cause.RETRY_PLACED, facts) is Action.RESEND:
                return server
            server.close()
            if not check.is_server_error:
                reason = IneligibleReason.CATALOG if Fact.UNSUSPECTED in facts else IneligibleReason.SUSPECTED
                endpoint.replays.results.update([reason])
                endpoint.counters.record_unknown_outcome(permits.admission.traffic_class)
            break
    return Reject(check.error)
