"""Delivery of a client's cancel request to the server that runs its statement.

A request that arrives after the commit record ends the wait for synchronous replication, and so shows other sessions a
commit that a failover can lose (SyncRepWaitForLSN in syncrep.c). If the statement may commit, the proxy therefore first
asks what its backend is waiting for. See docs/internals/proxy.md#cancel-requests.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

import structlog

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.backend_waits import BACKEND_WAITS_PATH, BackendWait, BackendWaits, classify_wait
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.sql.readonly import is_read_only
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError, log_in
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.response_queue import ResponseQueue, ResponseState
from holdfast.proxy.routing.agent_requests import REQUEST_ERRORS
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.proxy.session.session import Session
from holdfast.system import schedule
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_REPLICATION_SAMPLES_MAX: Final = 4
"""More than one, because further statements may follow a commit that is replicated promptly."""
_WAIT_SQL: Final = """
SELECT backend_type, wait_event_type, wait_event FROM pg_catalog.pg_stat_get_activity($1::pg_catalog.int4)
"""


def decide_cancel(samples: Sequence[BackendWait]) -> bool | None:
    """Return whether to send the request, or None to sample again. ``samples`` are the backend's, oldest first."""
    if samples[-1] is BackendWait.BLOCKED:
        return True
    # A short statement would reach its commit before the request does, so it gets one interval in which to end.
    if samples[-1] is BackendWait.OTHER and len(samples) > 1:
        return True
    if samples.count(BackendWait.REPLICATION) >= _REPLICATION_SAMPLES_MAX:
        return False
    return None


class BackendWaitSampler:
    """Client of the agent's route. Concurrent callers share one request, which bounds the load."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._lock = asyncio.Lock()
        self._requests = 0
        self._last: tuple[int, ServerTarget, BackendWaits | None] | None = None

    async def sample(self, server: ServerConnection) -> BackendWait | None:
        """Return the backend's wait at some time after this call, or None if the agent does not answer."""
        earlier = self._requests
        async with self._lock:
            if self._last is None or self._last[0] <= earlier or self._last[1] != server.target:
                self._requests += 1
                self._last = (self._requests, server.target, await self._fetch(server.target))
            sample = self._last[2]
        return None if sample is None else sample.waits.get(server.process_id, BackendWait.OTHER)

    async def _fetch(self, target: ServerTarget) -> BackendWaits | None:
        try:
            async with Wait(ProxyTimeouts.cancel_sample_timeout_ms / 1000):
                body = await self._routing.agents.fetch(target.api_url, BACKEND_WAITS_PATH, rates_token=True)
            return BackendWaits.model_validate_json(body)
        except REQUEST_ERRORS as error:
            log.info("cancel.agent_unavailable", node=target.node, reason=str(error) or "timeout")
            return None


class Cancellation:
    """One cancel request for what ``session`` is running on ``server`` at the time of construction."""

    def __init__(self, session: Session, server: ServerConnection, sampler: BackendWaitSampler) -> None:
        queue = session.exchange.queue
        self._session = session
        self._server = server
        self._sampler = sampler
        self._last_response = [None, *queue.pending()][-1]
        self._is_batch_open = queue.in_batch
        # The client may still add a commit to an open batch.
        self._may_commit = queue.in_batch or classify_connection_loss(queue).is_outcome_unknown
        self._only_reads = _only_reads(queue)
        self._observer: ServerConnection | None = None
        self._is_sent = False

    async def deliver(self) -> None:
        """Return when the server has received the request, or when it has been discarded."""
        server = self._server
        server.pending_cancels += 1
        is_settled = False
        try:
            is_settled = await self._session.endpoint.cancel(server, self._approve)
        finally:
            if self._observer is not None:
                self._observer.close()
            server.pending_cancels -= 1
            server.has_unconfirmed_cancel |= self._is_sent and not is_settled
            may_arrive = server.pending_cancels or server.has_unconfirmed_cancel
            if server.cancelled_s == math.inf and not may_arrive:
                server.cancelled_s = time.monotonic()
            self._session.release_pooled_server()

    async def _approve(self) -> bool:
        needs_samples = self._may_commit and self._server.target.is_primary
        if needs_samples and not await self._wait_until_safe():
            return False
        if self._has_ended():
            return False
        self._is_sent = True
        self._session.endpoint.counters.cancels += 1
        # The backend may have reached its commit since the sample. `CommitVerifier` then withholds the success.
        self._server.cancelled_s = math.inf
        return True

    def _has_ended(self) -> bool:
        """Return whether the request could only hit a later statement. One whose client has left may still run."""
        if self._session.server is not self._server or self._last_response is None:
            return False
        queue = self._session.exchange.queue
        if self._is_batch_open:
            return queue.head is None and not queue.in_batch
        return self._last_response not in queue.pending()

    async def _wait_until_safe(self) -> bool:
        samples: list[BackendWait] = []
        while not self._has_ended():
            wait = await self._sampler.sample(self._server) if self._observer is None else None
            if wait is None and self._only_reads:
                return True
            wait = wait or await self._sample_as_client()
            if wait is None:
                return False
            samples.append(wait)
            decision = decide_cancel(samples)
            if decision is not None:
                return decision
            await schedule.delay(ProxyTimeouts.cancel_sample_interval_ms / 1000)
        return False

    async def _sample_as_client(self) -> BackendWait | None:
        """Ask the server itself, so that a failed agent does not keep a client from stopping a mistaken write."""
        server = self._server
        endpoint = self._session.endpoint
        timeout_ms = ProxyTimeouts.interrupt_timeout_ms
        try:
            if self._observer is None:
                login = {"user": server.user, "database": server.database}
                connect = partial(log_in, endpoint.reactor, server.target, login, endpoint.users, timeout_ms)
                self._observer = await endpoint.reclaimer.retry_login(connect, held=1)
            async with asyncio.timeout(timeout_ms / 1000):
                rows = await self._observer.query(_WAIT_SQL, str(server.process_id))
        except (ServerUnavailableError, ServerRefusedError, ProtocolViolationError, TimeoutError) as error:
            reason = str(error) or "timeout"
        else:
            for backend_type, event_type, event in rows:
                if backend_type is not None:
                    return classify_wait((event_type or b"").decode("latin-1"), (event or b"").decode("latin-1"))
            reason = "the role cannot see the backend"
        fix = "check that the primary's agent is running, and that the proxy can reach its API"
        log.warning("cancel.discarded", node=server.target.node, backend=server.process_id, reason=reason, fix=fix)
        return None


def _only_reads(queue: ResponseQueue) -> bool:
    """Return whether the text of every pending statement only reads."""
    if queue.has_executed or queue.in_batch:
        return False
    executing = (ResponseState.EXECUTE, ResponseState.CALL)
    texts = [response.sql for response in queue.pending() if response.sql is not None or response.state in executing]
    return all(text is not None and is_read_only(text) for text in texts)
