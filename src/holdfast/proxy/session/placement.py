"""Choice of the server for requests on the read-only port that not every server can answer.

``holdfast.wait_for`` needs a server that has replayed a position, and ``SET TRANSACTION SNAPSHOT`` the server that
exported the snapshot. A session moves between transactions, or in a transaction that has not read anything yet.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from functools import partial

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.proxy.errors import build_ambiguous_snapshot_error, build_foreign_token_error, build_replay_timeout_error
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.prerequisites import Prerequisites, read_prerequisites
from holdfast.proxy.protocol.proxy_commands import get_wait_for_token
from holdfast.proxy.protocol.request import Request
from holdfast.proxy.reads.standby_selection import EpochLsn
from holdfast.proxy.session.decisions import Decision, Reject, Stall, Wait
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.restart import plan_move
from holdfast.proxy.session.server_links import ServerLinks

_SearchResult = ServerConnection | Reject | None
"""A connection to another server, an error, or None to keep the present server."""


class Placement:
    """Server selection for the token or snapshot of a session on the read-only port."""

    __slots__ = ("_exchange", "_is_placed", "_links", "_snapshot", "_token")

    def __init__(self, exchange: Exchange, links: ServerLinks) -> None:
        self._exchange = exchange
        self._links = links
        self._token: EpochLsn | None = None  # the highest that the session has set, or is setting
        self._snapshot = b""  # already located for this transaction
        self._is_placed = False  # the server of this transaction has been chosen

    @property
    def has_requirement(self) -> bool:
        return self._token is not None or bool(self._snapshot)

    @property
    def is_bound(self) -> bool:
        """True if the session must not move to a better server without regard to its WAL position."""
        return bool(self._is_placed or self._token)

    def reset(self) -> None:
        """Forget the last transaction's placement, and take the token from the session's settings."""
        token = get_wait_for_token(self._exchange.state.proxy_settings, self._links.login.parameters)
        self._token = None if token is None else EpochLsn(*token)
        self._snapshot = b""
        self._is_placed = False

    def decide(self, request: Request, server: ServerConnection) -> Decision:
        """Hold the message unless ``server`` has the WAL position or snapshot that it needs."""
        queue = self._exchange.queue
        if queue.is_skipping:
            return None
        prerequisites = read_prerequisites(
            request.buffer, request.start, self._exchange.requests.texts, entire_batch=queue.is_between_statements
        )
        if prerequisites.token is not None:
            self._token = max(filter(None, (self._token, EpochLsn(*prerequisites.token))))
        snapshot = b"" if prerequisites.snapshot == self._snapshot else prerequisites.snapshot
        if not (snapshot or self._must_wait(server, prerequisites)):
            return None
        if queue.head is not None:
            return Stall()
        self._snapshot = snapshot or self._snapshot
        return Wait(partial(self._relocate, server, snapshot))

    def _must_wait(self, server: ServerConnection, prerequisites: Prerequisites) -> bool:
        if self._token is None or not prerequisites.may_read:
            return False
        if not self._links.endpoint.replicas.has_replayed(server.target, self._token, server.opened_tick):
            return True
        if (
            self._is_placed
            or self._exchange.state.pins
            or not (self._exchange.queue.is_idle and self._links.endpoint.has_better_target(server))
        ):
            return False
        return any(
            not target.is_same(server.target) for target in self._links.endpoint.find_caught_up_targets(self._token)[:1]
        )

    async def _relocate(self, server: ServerConnection, snapshot: bytes) -> _SearchResult:
        """Find the server for ``snapshot``, or else for the token. Raises `ServerRefusedError`."""
        result = await (self._find_snapshot(server, snapshot) if snapshot else self._find_position(server))
        if isinstance(result, ServerConnection) and self._links.server is not server:  # its pool slot is gone
            result.close()
            result = None
        if isinstance(result, ServerConnection) and self._links.current.pool_handle is not None:
            self._links.current.pool_handle.pool.add_connection(result, replaces_existing=True)
        self._is_placed = self._links.server is server and not isinstance(result, Reject)
        if not self._is_placed:
            self._snapshot = b""
        return result

    async def _find_snapshot(self, server: ServerConnection, snapshot: bytes) -> _SearchResult:
        if plan_move(self._exchange, self._links) is None:
            return None
        targets = await self._links.endpoint.find_snapshot_exporters(snapshot, self._links.login.parameters)
        if len(targets) > 1:  # identifiers are unique only within one server
            return Reject(build_ambiguous_snapshot_error(snapshot.decode()))
        if not targets or targets[0].is_same(server.target):
            return None
        return await self._links.endpoint.connect(targets[0], self._links)

    async def _find_position(self, server: ServerConnection) -> _SearchResult:
        """Wait for the present server, or connect to another that has the token: the primary only after the wait."""
        endpoint = self._links.endpoint
        token = self._token
        assert token is not None
        can_move = plan_move(self._exchange, self._links) is not None
        wait_ms = endpoint.routing.policy.read_wait_timeout_ms
        poll_ms = ProxyTimeouts.fast_poll_window_ms
        limit_ms = max(wait_ms, endpoint.settings.timeouts.hold_timeout_ms) if can_move else wait_ms
        began_s = time.monotonic()
        may_stay = endpoint.replicas.has_replayed(server.target, token, server.opened_tick)
        while self._links.server is server:
            waited_ms = (time.monotonic() - began_s) * 1000
            # A new connection only lacks a sample that was taken after it was opened; so would the next one.
            is_unproved = not may_stay and endpoint.replicas.has_replayed(server.target, token)
            for target in endpoint.find_caught_up_targets(token) if can_move and not is_unproved else ():
                if target.is_same(server.target):
                    break
                if waited_ms < (wait_ms if target.is_primary else min(wait_ms, poll_ms)) and not may_stay:
                    continue
                if (new_server := await endpoint.connect(target, self._links)) is not None:
                    return new_server
            if may_stay:
                break
            if waited_ms >= wait_ms and self._is_foreign(token):
                return Reject(build_foreign_token_error(str(token)))
            if waited_ms >= limit_ms:
                return Reject(build_replay_timeout_error(str(token), limit_ms, can_move=can_move))
            with suppress(TimeoutError):
                async with asyncio.timeout(poll_ms / 1000):
                    await endpoint.replicas.wait_for_sample()
            if endpoint.replicas.has_replayed(server.target, token, server.opened_tick):
                break
        return None

    def _is_foreign(self, token: EpochLsn) -> bool:
        """Return whether waiting is useless. In a switchover, a token can arrive before the new cluster state."""
        endpoint = self._links.endpoint
        is_current = endpoint.lease_deadline.is_valid() and not endpoint.routing.is_switchover_pending()
        return is_current and endpoint.routing.is_foreign_epoch(token.epoch)
