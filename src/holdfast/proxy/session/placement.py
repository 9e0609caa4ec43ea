"""Choice of the server for requests on the read-only port that not every server can answer.

``holdfast.wait_for`` needs a server that has replayed a position, and ``SET TRANSACTION SNAPSHOT`` the server that
exported the snapshot. A session moves between transactions, or in a transaction that has not read anything yet.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast.config.timeouts import ProxyTimeouts
from holdfast.pgwire import messages as m
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError
from holdfast.proxy.protocol.errors import build_ambiguous_snapshot_error, build_replay_timeout_error
from holdfast.proxy.protocol.message_actions import MessageAction
from holdfast.proxy.protocol.prerequisites import (
    BEGIN_FOR_IMPORT,
    Prerequisites,
    begins_transaction,
    is_preamble,
    read_prerequisites,
)
from holdfast.proxy.protocol.proxy_commands import get_wait_for_token
from holdfast.proxy.protocol.session_state import ReplayStep
from holdfast.proxy.reads.freshness import WalPosition
from holdfast.proxy.routing.router import ServerTarget
from holdfast.proxy.session.preflight import PreflightPath

if TYPE_CHECKING:
    from holdfast.proxy.client import ProxyClient

_NO_PREAMBLE: Final[tuple[bytes, ...]] = ()


class PlacementPath(PreflightPath):
    """The part of a session on the read-only port that finds a server for its token or snapshot."""

    __slots__ = ("_is_placed", "_preamble", "_snapshot", "_token")

    def __init__(self, client: ProxyClient, endpoint: Endpoint, login: StartupMessage) -> None:
        super().__init__(client, endpoint, login)
        self._token: WalPosition | None = None  # the highest that the session has set, or is setting
        self._snapshot = b""  # already located for this transaction
        self._is_placed = False  # the server of this transaction has been chosen
        self._preamble = _NO_PREAMBLE  # of the transaction that is being moved

    def get_replay_steps(self, server: ServerConnection) -> list[ReplayStep]:
        """Return what a server must be told, including the beginning of a transaction that moves."""
        if not self._preamble:
            return super().get_replay_steps(server)
        return [*self._build_replay_steps(server, m.IDLE), *(ReplayStep(m.query(sql)) for sql in self._preamble)]

    def _reset_placement(self) -> None:
        """Take the token from the session's settings. Do nothing while a request is in progress."""
        if (
            self.endpoint.kind is EndpointKind.READ
            and self._response_queue.is_idle
            and not (self._stall or self._wait_task)
        ):
            token = get_wait_for_token(self._state.proxy_settings, self._login.parameters)
            self._token = None if token is None else WalPosition(*token)
            self._snapshot, self._is_placed, self._is_fast_path_allowed = b"", False, token is None

    def _prefers_other_server(self, server: ServerConnection) -> bool:
        """Return whether the session is to leave for any better server, regardless of position."""
        return not (self._state.pins or self._is_placed or self._token) and self.endpoint.has_better_target(server)

    def _check_placement(self, server: ServerConnection, buffer: bytes, start: int, end: int) -> MessageAction:
        """Hold the message at ``start`` unless ``server`` can answer it."""
        response_queue = self._response_queue
        if self.endpoint.kind is not EndpointKind.READ or response_queue.is_skipping:
            return MessageAction.FORWARD
        prerequisites = read_prerequisites(
            buffer, start, self._requests.texts, entire_batch=response_queue.is_between_statements
        )
        if prerequisites.token is not None:
            self._token = max(filter(None, (self._token, WalPosition(*prerequisites.token))))
            self._is_fast_path_allowed = False
        search = prerequisites.snapshot not in (b"", self._snapshot)
        if not (search or self._must_wait(server, prerequisites)):
            return MessageAction.FORWARD
        if response_queue.head is not None:
            return self._stall_for([], buffer[start:end])
        if search:
            self._snapshot, self._is_fast_path_allowed = prerequisites.snapshot, False
            self._start_wait_task(self._relocate(server, self._find_snapshot(server, prerequisites.snapshot)))
        else:
            self._start_wait_task(self._relocate(server, self._find_position(server)))
        return MessageAction.QUEUE

    def _must_wait(self, server: ServerConnection, prerequisites: Prerequisites) -> bool:
        if self._token is None or not prerequisites.may_read:
            return False
        if not self.endpoint.replicas.has_replayed(server.target, self._token, server.opened_tick):
            return True
        if (
            self._is_placed
            or self._state.pins
            or not (self._response_queue.is_idle and self.endpoint.has_better_target(server))
        ):
            return False
        return any(
            not target.is_same(server.target) for target in self.endpoint.find_caught_up_targets(self._token)[:1]
        )

    def _get_preamble(self, implied: bytes = b"") -> tuple[bytes, ...] | None:
        """Return the statements that repeat the open transaction on another server; None if it cannot move.

        The fast path does not record a frequent BEGIN, nor frequent statements after it. ``implied`` replaces them.
        """
        response_queue, texts = self._response_queue, self._activity.texts
        if (
            self._state.pins
            or not response_queue.is_between_statements
            or response_queue.status == m.IN_FAILED_TRANSACTION
        ):
            return None
        if response_queue.status == m.IDLE:
            return _NO_PREAMBLE
        if self._activity.usage is not None or not all(map(is_preamble, texts)):
            return None
        if texts and begins_transaction(texts[0]):
            return tuple(texts)
        return (implied, *texts) if implied else None

    async def _relocate(self, server: ServerConnection, search: Coroutine[None, None, ServerConnection | None]) -> None:
        new_server = None
        try:
            new_server = await search
        except ServerRefusedError as error:
            self._wait_task = None
            self.terminate(replace(error.report, severity="FATAL"))
            return
        finally:
            self._preamble = _NO_PREAMBLE
        if new_server is not None and self.server is not server:  # the transaction was lost meanwhile
            new_server.close()
            new_server = None
        if new_server is not None and self.pool is not None:
            self.pool.add_connection(new_server, replaces_existing=True)
        self._is_placed = self._rejection is None and self.server is server
        if not self._is_placed:
            self._snapshot = b""
        self._resume_after_wait(new_server)

    async def _find_snapshot(self, server: ServerConnection, snapshot: bytes) -> ServerConnection | None:
        """Connect to the server that has the snapshot; return None to let the present one answer."""
        preamble = self._get_preamble(BEGIN_FOR_IMPORT)
        if preamble is None:
            return None
        targets = await self.endpoint.find_snapshot_exporters(snapshot, self.server_parameters)
        if len(targets) > 1:  # identifiers are unique only within one server
            self._rejection = build_ambiguous_snapshot_error(snapshot.decode())
        if len(targets) != 1 or targets[0].is_same(server.target):
            return None
        return await self._connect(targets[0], preamble)

    async def _find_position(self, server: ServerConnection) -> ServerConnection | None:
        """Wait for the present server, or connect to another that has the token: the primary only after the wait."""
        endpoint, token, preamble = self.endpoint, self._token, self._get_preamble()
        assert token is not None
        wait_ms, chase_ms = endpoint.routing.policy.read_wait_timeout_ms, ProxyTimeouts().fast_poll_window_ms
        limit_ms = wait_ms if preamble is None else max(wait_ms, endpoint.settings.timeouts.hold_timeout_ms)
        began_s, may_stay = time.monotonic(), endpoint.replicas.has_replayed(server.target, token, server.opened_tick)
        while self.server is server:
            waited_ms = (time.monotonic() - began_s) * 1000
            # A new connection only lacks a sample that was taken after it was opened; so would the next one.
            is_unproved = not may_stay and endpoint.replicas.has_replayed(server.target, token)
            for target in () if preamble is None or is_unproved else endpoint.find_caught_up_targets(token):
                if target.is_same(server.target):
                    break
                if waited_ms < (wait_ms if target.is_primary else min(wait_ms, chase_ms)) and not may_stay:
                    continue
                if (new_server := await self._connect(target, preamble or _NO_PREAMBLE)) is not None:
                    return new_server
            if may_stay:
                break
            if waited_ms >= limit_ms:
                self._rejection = build_replay_timeout_error(str(token), limit_ms, can_move=preamble is not None)
                break
            with suppress(TimeoutError):
                async with asyncio.timeout(chase_ms / 1000):
                    await endpoint.replicas.wait_for_sample()
            if endpoint.replicas.has_replayed(server.target, token, server.opened_tick):
                break
        return None

    async def _connect(self, target: ServerTarget, preamble: tuple[bytes, ...]) -> ServerConnection | None:
        self._preamble = preamble
        return await self.endpoint.connect(target, self)
