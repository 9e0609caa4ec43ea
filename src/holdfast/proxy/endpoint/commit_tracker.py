"""Commit tracking: creation of commit tokens, and resolution of commits whose response was lost.

Outcomes come from the primary's agent, which reads the WAL and reports only what the quorum has confirmed. Lookups wait
while there is no primary.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import time
from collections.abc import Sized

import structlog

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.commit_token import (
    MAX_TOKEN_QUERIES,
    TokenQuery,
    TokenResult,
    parse_token_results,
    serialize_token_queries,
)
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.model.proxy_status import CommitTrackingStatus
from holdfast.proxy.endpoint.token_source import TokenSource
from holdfast.proxy.protocol.response_queue import CommitToken
from holdfast.proxy.reads.wal_sources import AgentSampleError, AgentWalSource
from holdfast.proxy.routing.agent_requests import REQUEST_ERRORS
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.system import pacing, schedule
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_PendingLookups = dict[str, tuple[TokenQuery, asyncio.Future[TransactionOutcome]]]


class CommitTracker(TokenSource):
    """Commit tokens and pending outcome lookups of one endpoint. The policy enables the feature."""

    def __init__(self, routing: Routing) -> None:
        super().__init__()
        self.routing = routing
        self.resolved_committed = 0
        self.resolved_aborted = 0
        self.sampled_s = math.inf
        """Monotonic time at which `follow_wal` last found the primary running; infinite if it never has."""
        self._pending_lookups: _PendingLookups = {}
        self._lookup_task: asyncio.Task[None] | None = None

    def apply_policy(self) -> None:
        """Enable tracking if the policy asks for it and the proxy has the credential with which to resolve tokens."""
        self.is_enabled = self.routing.policy.commit_tracking and bool(self.routing.agents.token.headers)

    async def resolve_outcome(self, token: CommitToken, timeout_ms: int) -> TransactionOutcome:
        """Return whether the transaction that wrote ``token`` has committed, waiting for a primary if necessary.

        The result is COMMITTED or ABORTED. It is UNKNOWN if the WAL is no longer available, the agent rejects the
        proxy's credential, or ``timeout_ms`` has passed.
        """
        future: asyncio.Future[TransactionOutcome] = asyncio.get_running_loop().create_future()
        self._pending_lookups[token.text] = TokenQuery(token.text, token.epoch, token.after_lsn, token.pid), future
        if self._lookup_task is None or self._lookup_task.done():
            self._lookup_task = asyncio.get_running_loop().create_task(self._run_lookups())
        outcome = TransactionOutcome.UNKNOWN
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_ms / 1000):
                    outcome = await future
        finally:
            self._pending_lookups.pop(token.text, None)
        self.resolved_committed += outcome is TransactionOutcome.COMMITTED
        self.resolved_aborted += outcome is TransactionOutcome.ABORTED
        return outcome

    async def follow_wal(self, sessions: Sized) -> None:
        """Sample the primary's WAL position while there are ``sessions``, until cancelled.

        A lookup begins at the last position that was known when the token was issued, and reads a limited amount of
        WAL. Without these samples, the clients of other proxies could write more than that between two tokens of this
        one.
        """
        async for _ in schedule.every(ProxyTimeouts.token_lsn_interval_ms / 1000):
            target = self.routing.get_primary()
            if target is not None and self.is_enabled and sessions:
                await self._follow_primary(target, sessions)
            else:
                await pacing.wait_if_idle()

    async def _follow_primary(self, target: ServerTarget, sessions: Sized) -> None:
        async def sample_repeatedly(source: AgentWalSource) -> None:
            is_connected = await source.connect()
            while is_connected and sessions:
                sent_s = time.monotonic()
                async with asyncio.timeout(ProxyTimeouts.outcome_request_timeout_ms / 1000):
                    sample = await source.sample()
                self.record_lsn(target.epoch, sample.flush_lsn, sent_s)
                self.sampled_s = sent_s
                await schedule.delay(ProxyTimeouts.token_lsn_interval_ms / 1000)

        async with contextlib.aclosing(AgentWalSource(self.routing, target)) as source:
            with contextlib.suppress(AgentSampleError, TimeoutError):
                await self.routing.run_while(lambda: self.routing.get_primary() == target, sample_repeatedly(source))

    async def close(self) -> None:
        await cancel_and_wait(self._lookup_task)

    def status(self) -> CommitTrackingStatus:
        return {
            "enabled": self.is_enabled,
            "commits": self.commits,
            "resolved_committed": self.resolved_committed,
            "resolved_aborted": self.resolved_aborted,
            "pending_lookups": len(self._pending_lookups),
        }

    async def _run_lookups(self) -> None:
        """Send the pending lookups in batches, with backoff, until all are resolved."""
        delay_ms = ProxyTimeouts.min_reconnect_delay_ms
        while self._pending_lookups:
            version = self.routing.version
            target = self.routing.get_primary()
            results: tuple[TokenResult, ...] = ()
            if target is not None:
                results = self._resolve_discarded(target) or await self._query_while_primary(target)
            for result in results:
                _, future = self._pending_lookups.get(result.token, (None, None))
                if result.outcome is not TransactionOutcome.IN_PROGRESS and future is not None and not future.done():
                    log.info("outcome.resolved", token=result.token, outcome=result.outcome, rule=result.rule)
                    self._pending_lookups.pop(result.token)
                    future.set_result(result.outcome)
            if self.routing.version != version or not self._pending_lookups:
                delay_ms = ProxyTimeouts.min_reconnect_delay_ms
                continue
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_ms / 1000):
                    await self.routing.wait_changed()
            delay_ms = min(2 * delay_ms, ProxyTimeouts.max_reconnect_delay_ms)

    def _resolve_discarded(self, primary: ServerTarget) -> tuple[TokenResult, ...]:
        """Resolve the tokens of a deposed region's higher epochs, which the agent would take for future ones."""
        rule = "token.abandoned-timeline"
        reason = "its epoch is not in the primary's timeline history"
        discarded = [query for query, _ in self._pending_lookups.values() if query.epoch > primary.epoch]
        return tuple(TokenResult(query.token, TransactionOutcome.ABORTED, rule, reason) for query in discarded)

    async def _query_while_primary(self, target: ServerTarget) -> tuple[TokenResult, ...]:
        """Query the agent of ``target``. Return no results if it ceases to be the primary first."""
        results = await self.routing.run_while(lambda: self.routing.get_primary() == target, self._post(target))
        return results or ()

    async def _post(self, target: ServerTarget) -> tuple[TokenResult, ...]:
        queries = tuple(q for q, _ in itertools.islice(self._pending_lookups.values(), MAX_TOKEN_QUERIES))
        try:
            async with Wait.fixed(ProxyTimeouts.outcome_request_timeout_ms / 1000):
                response = await self.routing.agents.request(
                    target.api_url, "/outcomes", serialize_token_queries(queries)
                )
            self.routing.agents.token.record_response(response.status)
            if response.status == 401:  # retrying cannot help, so the clients are not kept waiting
                reason = "the agent rejected the proxy's token"
                return tuple(TokenResult(q.token, TransactionOutcome.UNKNOWN, "unauthorized", reason) for q in queries)
            if response.status == 200:
                return parse_token_results(response.body)
            log.debug("outcome.lookup_failed", node=target.node, status=response.status, body=response.body[:200])
        except (*REQUEST_ERRORS, StoredStateError) as error:
            log.debug("outcome.lookup_failed", node=target.node, reason=str(error))
        return ()
