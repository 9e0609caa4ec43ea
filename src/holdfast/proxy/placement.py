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

from holdfast.core.freshness import Reached
from holdfast.model.timeouts import ProxyTimeouts
from holdfast.proxy.answers import not_replayed, snapshot_is_ambiguous
from holdfast.proxy.fates import Fate
from holdfast.proxy.lane import Lane, Purpose
from holdfast.proxy.preflight import PreflightPath
from holdfast.proxy.routing import Target
from holdfast.proxy.server import ServerConnection, ServerRefused
from holdfast.wire import messages as m
from holdfast.wire.own import get_token
from holdfast.wire.prerequisites import BEGIN_FOR_IMPORT, Prerequisites, begins, is_preamble, read_prerequisites
from holdfast.wire.startup import Login
from holdfast.wire.state import ReplayStep

if TYPE_CHECKING:
    from holdfast.proxy.client import Client

_NO_PREAMBLE: Final[tuple[bytes, ...]] = ()


class PlacementPath(PreflightPath):
    """The part of a session on the read-only port that finds a server for its token or snapshot."""

    __slots__ = ("_is_placed", "_preamble", "_snapshot", "_token")

    def __init__(self, client: Client, lane: Lane, login: Login) -> None:
        super().__init__(client, lane, login)
        self._token: Reached | None = None  # the highest that the session has set, or is setting
        self._snapshot = b""  # already located for this transaction
        self._is_placed = False  # the server of this transaction has been chosen
        self._preamble = _NO_PREAMBLE  # of the transaction that is being moved

    def steps(self, server: ServerConnection) -> list[ReplayStep]:
        """Return what a server must be told, including the beginning of a transaction that moves."""
        if not self._preamble:
            return super().steps(server)
        return [*self._steps_for(server, m.IDLE), *(ReplayStep(m.query(sql)) for sql in self._preamble)]

    def _reset_placement(self) -> None:
        """Take the token from the session's settings. Do nothing while a request is in progress."""
        if self.lane.purpose is Purpose.READ and self._ledger.is_idle and not (self._stall or self._attaching):
            token = get_token(self._state.own, self._login.parameters)
            self._token = None if token is None else Reached(*token)
            self._snapshot, self._is_placed, self._may_fly = b"", False, token is None

    def _prefers_another(self, server: ServerConnection) -> bool:
        """Return whether the session is to leave for any better server, regardless of position."""
        return not (self._state.pins or self._is_placed or self._token) and self.lane.has_better(server)

    def _check_placement(self, server: ServerConnection, buffer: bytes, start: int, end: int) -> Fate:
        """Hold the message at ``start`` unless ``server`` can answer it."""
        ledger = self._ledger
        if self.lane.purpose is not Purpose.READ or ledger.skipping:
            return Fate.FORWARD
        needs = read_prerequisites(buffer, start, self._requests.texts, whole_batch=ledger.is_between_statements)
        if needs.token is not None:
            self._token = max(filter(None, (self._token, Reached(*needs.token))))
            self._may_fly = False
        search = needs.snapshot not in (b"", self._snapshot)
        if not (search or self._must_wait(server, needs)):
            return Fate.FORWARD
        if ledger.head is not None:
            return self._stall_for([], buffer[start:end])
        if search:
            self._snapshot, self._may_fly = needs.snapshot, False
            self._wait(self._relocate(server, self._find_snapshot(server, needs.snapshot)))
        else:
            self._wait(self._relocate(server, self._find_position(server)))
        return Fate.QUEUE

    def _must_wait(self, server: ServerConnection, needs: Prerequisites) -> bool:
        if self._token is None or not needs.may_read:
            return False
        if not self.lane.replicas.has_replayed(server.target, self._token, server.opened_moment):
            return True
        if self._is_placed or self._state.pins or not (self._ledger.is_idle and self.lane.has_better(server)):
            return False
        return any(not target.is_same(server.target) for target in self.lane.find_replayed(self._token)[:1])

    def _get_preamble(self, implied: bytes = b"") -> tuple[bytes, ...] | None:
        """Return the statements that repeat the open transaction on another server; None if it cannot move.

        The fast path does not record a frequent BEGIN, nor frequent statements after it. ``implied`` replaces them.
        """
        ledger, texts = self._ledger, self._activity.texts
        if self._state.pins or not ledger.is_between_statements or ledger.status == m.IN_FAILED_TRANSACTION:
            return None
        if ledger.status == m.IDLE:
            return _NO_PREAMBLE
        if self._activity.usage is not None or not all(map(is_preamble, texts)):
            return None
        if texts and begins(texts[0]):
            return tuple(texts)
        return (implied, *texts) if implied else None

    async def _relocate(self, server: ServerConnection, search: Coroutine[None, None, ServerConnection | None]) -> None:
        found = None
        try:
            found = await search
        except ServerRefused as refused:
            self._attaching = None
            self.end(replace(refused.report, severity="FATAL"))
            return
        finally:
            self._preamble = _NO_PREAMBLE
        if found is not None and self.current is not server:  # the transaction was lost meanwhile
            found.close()
            found = None
        if found is not None and self.pool is not None:
            self.pool.made(found, in_place_of_another=True)
        self._is_placed = self._refusal is None and self.current is server
        if not self._is_placed:
            self._snapshot = b""
        self._go_on(found)

    async def _find_snapshot(self, server: ServerConnection, snapshot: bytes) -> ServerConnection | None:
        """Connect to the server that has the snapshot; return None to let the present one answer."""
        preamble = self._get_preamble(BEGIN_FOR_IMPORT)
        if preamble is None:
            return None
        targets = await self.lane.find_exporters(snapshot, self.server_parameters)
        if len(targets) > 1:  # identifiers are unique only within one server
            self._refusal = snapshot_is_ambiguous(snapshot.decode())
        if len(targets) != 1 or targets[0].is_same(server.target):
            return None
        return await self._connect(targets[0], preamble)

    async def _find_position(self, server: ServerConnection) -> ServerConnection | None:
        """Wait for the present server, or connect to another that has the token: the primary only after the wait."""
        lane, token, preamble = self.lane, self._token, self._get_preamble()
        assert token is not None
        wait_ms, chase_ms = lane.routing.policy.read_wait_ms, ProxyTimeouts().chase_ms
        limit_ms = wait_ms if preamble is None else max(wait_ms, lane.settings.timeouts.hold_max_ms)
        began_s, may_stay = time.monotonic(), lane.replicas.has_replayed(server.target, token, server.opened_moment)
        while self.current is server:
            waited_ms = (time.monotonic() - began_s) * 1000
            # A new connection only lacks a sample that was taken after it was opened; so would the next one.
            is_unproved = not may_stay and lane.replicas.has_replayed(server.target, token)
            for target in () if preamble is None or is_unproved else lane.find_replayed(token):
                if target.is_same(server.target):
                    break
                if waited_ms < (wait_ms if target.is_primary else min(wait_ms, chase_ms)) and not may_stay:
                    continue
                if (found := await self._connect(target, preamble or _NO_PREAMBLE)) is not None:
                    return found
            if may_stay:
                break
            if waited_ms >= limit_ms:
                self._refusal = not_replayed(str(token), limit_ms, can_move=preamble is not None)
                break
            with suppress(TimeoutError):
                async with asyncio.timeout(chase_ms / 1000):
                    await lane.replicas.wait_heard()
            if lane.replicas.has_replayed(server.target, token, server.opened_moment):
                break
        return None

    async def _connect(self, target: Target, preamble: tuple[bytes, ...]) -> ServerConnection | None:
        self._preamble = preamble
        return await self.lane.connect(target, self)
