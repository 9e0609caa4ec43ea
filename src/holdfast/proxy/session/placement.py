"""Choice of the server for requests on the read-only port that not every server can answer.

``holdfast.wait_for`` needs a server that has replayed a position, and ``SET TRANSACTION SNAPSHOT`` the server that
exported the snapshot. A session moves between transactions, or in a transaction that has not read anything yet.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Final

from holdfast.config.timeouts import ProxyTimeouts
from holdfast.pgwire import messages as m
from holdfast.proxy.endpoint.holds import ServerRequester
from holdfast.proxy.errors import build_ambiguous_snapshot_error, build_foreign_token_error, build_replay_timeout_error
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.prerequisites import (
    BEGIN_FOR_IMPORT,
    Prerequisites,
    begins_transaction,
    is_preamble,
    read_prerequisites,
)
from holdfast.proxy.protocol.proxy_commands import get_wait_for_token
from holdfast.proxy.reads.standby_selection import EpochLsn
from holdfast.proxy.routing.router import ServerTarget
from holdfast.proxy.session.fast_path import FastPath

_NO_PREAMBLE: Final[tuple[bytes, ...]] = ()


def get_preamble(session: FastPath, implied: bytes = b"") -> tuple[bytes, ...] | None:
    """Return the statements that repeat the open transaction on another server; None if it cannot move.

    The fast path does not record a frequent BEGIN, nor frequent statements after it. ``implied`` replaces them.
    """
    response_queue, texts = session.response_queue, session.activity.texts
    if (
        session.state.pins
        or not response_queue.is_between_statements
        or response_queue.status == m.IN_FAILED_TRANSACTION
    ):
        return None
    if response_queue.status == m.IDLE:
        return _NO_PREAMBLE
    if session.activity.usage is not None or not all(map(is_preamble, texts)):
        return None
    if texts and begins_transaction(texts[0]):
        return tuple(texts)
    return (implied, *texts) if implied else None


class Placement:
    """Server selection for the token or snapshot of a session on the read-only port."""

    __slots__ = ("_is_placed", "_requester", "_session", "_snapshot", "_token", "preamble")

    def __init__(self, session: FastPath, requester: ServerRequester) -> None:
        self._session = session
        self._requester = requester
        self._token: EpochLsn | None = None  # the highest that the session has set, or is setting
        self._snapshot = b""  # already located for this transaction
        self._is_placed = False  # the server of this transaction has been chosen
        self.preamble = _NO_PREAMBLE  # of the transaction that is being moved

    @property
    def has_requirement(self) -> bool:
        return self._token is not None or bool(self._snapshot)

    @property
    def is_bound(self) -> bool:
        """True if the session must not move to a better server without regard to its WAL position."""
        return bool(self._is_placed or self._token)

    def reset(self) -> None:
        """Forget the last transaction's placement, and take the token from the session's settings."""
        session = self._session
        token = get_wait_for_token(session.state.proxy_settings, session.login.parameters)
        self._token = None if token is None else EpochLsn(*token)
        self._snapshot, self._is_placed, session.is_fast_path_allowed = b"", False, token is None

    def find_unmet(self, server: ServerConnection, buffer: bytes, start: int) -> Prerequisites | None:
        """Return the prerequisites of the message at ``start``, unless ``server`` can answer it."""
        session = self._session
        queue = session.response_queue
        if queue.is_skipping:
            return None
        prerequisites = read_prerequisites(
            buffer, start, session.requests.texts, entire_batch=queue.is_between_statements
        )
        if prerequisites.token is not None:
            self._token = max(filter(None, (self._token, EpochLsn(*prerequisites.token))))
            session.is_fast_path_allowed = False
        is_unmet = prerequisites.snapshot not in (b"", self._snapshot) or self._must_wait(server, prerequisites)
        return prerequisites if is_unmet else None

    def claim_snapshot(self, prerequisites: Prerequisites) -> bytes:
        """Return the ID from ``SET TRANSACTION SNAPSHOT`` if the server that exported it must still be found.

        Each ID is returned once per transaction; otherwise the result is empty.
        """
        if prerequisites.snapshot in (b"", self._snapshot):
            return b""
        self._snapshot, self._session.is_fast_path_allowed = prerequisites.snapshot, False
        return self._snapshot

    def _must_wait(self, server: ServerConnection, prerequisites: Prerequisites) -> bool:
        session = self._session
        if self._token is None or not prerequisites.may_read:
            return False
        if not session.endpoint.replicas.has_replayed(server.target, self._token, server.opened_tick):
            return True
        if (
            self._is_placed
            or session.state.pins
            or not (session.response_queue.is_idle and session.endpoint.has_better_target(server))
        ):
            return False
        return any(
            not target.is_same(server.target) for target in session.endpoint.find_caught_up_targets(self._token)[:1]
        )

    async def relocate(self, server: ServerConnection, snapshot: bytes) -> ServerConnection | None:
        """Find the server for ``snapshot``, or else for the token; return None to keep ``server``.

        Sets the session's rejection if no server qualifies. Raises `ServerRefusedError`.
        """
        session = self._session
        try:
            new_server = await (self._find_snapshot(server, snapshot) if snapshot else self._find_position(server))
        finally:
            self.preamble = _NO_PREAMBLE
        if new_server is not None and session.server is not server:  # the transaction was lost meanwhile
            new_server.close()
            new_server = None
        if new_server is not None and session.pool_handle is not None:
            session.pool_handle.pool.add_connection(new_server, replaces_existing=True)
        self._is_placed = session.rejection is None and session.server is server
        if not self._is_placed:
            self._snapshot = b""
        return new_server

    async def _find_snapshot(self, server: ServerConnection, snapshot: bytes) -> ServerConnection | None:
        """Connect to the server that has the snapshot; return None to let the present one answer."""
        preamble = get_preamble(self._session, BEGIN_FOR_IMPORT)
        if preamble is None:
            return None
        targets = await self._session.endpoint.find_snapshot_exporters(snapshot, self._session.login.parameters)
        if len(targets) > 1:  # identifiers are unique only within one server
            self._session.rejection = build_ambiguous_snapshot_error(snapshot.decode())
        if len(targets) != 1 or targets[0].is_same(server.target):
            return None
        return await self._connect(targets[0], preamble)

    async def _find_position(self, server: ServerConnection) -> ServerConnection | None:
        """Wait for the present server, or connect to another that has the token: the primary only after the wait."""
        endpoint, token, preamble = self._session.endpoint, self._token, get_preamble(self._session)
        assert token is not None
        wait_ms, poll_ms = endpoint.routing.policy.read_wait_timeout_ms, ProxyTimeouts().fast_poll_window_ms
        limit_ms = wait_ms if preamble is None else max(wait_ms, endpoint.settings.timeouts.hold_timeout_ms)
        began_s, may_stay = time.monotonic(), endpoint.replicas.has_replayed(server.target, token, server.opened_tick)
        while self._session.server is server:
            waited_ms = (time.monotonic() - began_s) * 1000
            # A new connection only lacks a sample that was taken after it was opened; so would the next one.
            is_unproved = not may_stay and endpoint.replicas.has_replayed(server.target, token)
            for target in () if preamble is None or is_unproved else endpoint.find_caught_up_targets(token):
                if target.is_same(server.target):
                    break
                if waited_ms < (wait_ms if target.is_primary else min(wait_ms, poll_ms)) and not may_stay:
                    continue
                if (new_server := await self._connect(target, preamble or _NO_PREAMBLE)) is not None:
                    return new_server
            if may_stay:
                break
            if waited_ms >= wait_ms and self._is_foreign(token):
                self._session.rejection = build_foreign_token_error(str(token))
                break
            if waited_ms >= limit_ms:
                self._session.rejection = build_replay_timeout_error(
                    str(token), limit_ms, can_move=preamble is not None
                )
                break
            with suppress(TimeoutError):
                async with asyncio.timeout(poll_ms / 1000):
                    await endpoint.replicas.wait_for_sample()
            if endpoint.replicas.has_replayed(server.target, token, server.opened_tick):
                break
        return None

    def _is_foreign(self, token: EpochLsn) -> bool:
        """Return whether waiting is useless. In a switchover, a token can arrive before the new cluster state."""
        endpoint = self._session.endpoint
        is_current = endpoint.lease_deadline.is_valid() and not endpoint.routing.is_switchover_pending()
        return is_current and endpoint.routing.is_foreign_epoch(token.epoch)

    async def _connect(self, target: ServerTarget, preamble: tuple[bytes, ...]) -> ServerConnection | None:
        self.preamble = preamble
        return await self._session.endpoint.connect(target, self._requester)
