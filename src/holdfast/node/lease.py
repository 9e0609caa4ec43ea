"""Keeps the lease of a leader that acknowledges alone (docs/protocol.md, "Asynchronous and degraded clusters")."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from holdfast.core.durability import lease_length_ms, may_have_pledged, may_take
from holdfast.model.errors import PostgresError, StoreUnavailable
from holdfast.model.keys import Keys
from holdfast.model.lease import LeaseRecord
from holdfast.model.lsn import Lsn
from holdfast.model.register import Member
from holdfast.model.timeouts import Timeouts
from holdfast.node.clock import monotonic_ms
from holdfast.node.parts import LocalServer
from holdfast.node.peers import Peers
from holdfast.node.registry import Registry
from holdfast.store.contract import Entry, Store

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Leadership:
    """Whose lease it is: a leader, its epoch, where its log ends now, and who could replace it."""

    leader: Member
    epoch: int
    lsn: Lsn | None
    voters: tuple[str, ...]


class Pledge:
    """The word that this node has given a leader: to join no epoch for a while."""

    def __init__(self, node: str, registry: Registry, timeouts: Timeouts) -> None:
        self._node = node
        self._registry = registry
        self._timeouts = timeouts
        self._started_ms = self._given_until_ms = monotonic_ms()

    def give(self, for_ms: int) -> None:
        """For as long as the leader asks, and at least for the length of a lease here."""
        until_ms = monotonic_ms() + max(for_ms, self._timeouts.lease_ms)
        self._given_until_ms = max(self._given_until_ms, until_ms)

    def until_ms(self) -> int:
        """When it ends; so does one that a former agent may have given."""
        if not may_have_pledged(self._node, self._registry.register, self._registry.lease):
            return self._given_until_ms
        return max(self._given_until_ms, self._started_ms + lease_length_ms(self._registry.lease, self._timeouts))


class LeaseKeeper:
    """Takes and renews the lease while it is wanted. The server is guarded before anybody may rely on a renewal."""

    def __init__(
        self,
        server: LocalServer,
        store: Store,
        registry: Registry,
        keys: Keys,
        timeouts: Timeouts,
        peers: Peers,
        on_change: Callable[[], None],
    ) -> None:
        self._server = server
        self._store = store
        self._registry = registry
        self._keys = keys
        self._timeouts = timeouts
        self._peers = peers
        self._on_change = on_change
        self._wanted: Leadership | None = None
        self._is_needed = True
        """Whether the server may acknowledge alone, for all that is known: then its guard is left alone."""
        self._trusts_store = True
        self._kick = asyncio.Event()
        self._held_for: tuple[Member, int] | None = None
        self._until_ms: int | None = None
        self._found: tuple[int, str] | None = None
        """What a former agent left: until when, and for whom."""

    def until_ms(self, leader: Member, epoch: int) -> int | None:
        """Until when this leadership may acknowledge alone, the time for a kill taken off."""
        if self._found is not None and self._found[1] == _about(leader, epoch):
            return self._found[0]
        return self._until_ms if self._held_for == (leader, epoch) else None

    async def adopt(self) -> None:
        """Take over the lease of a former agent of the server that runs."""
        self._found = await self._server.held_until()

    def want(self, leadership: Leadership | None) -> None:
        """Keep this lease from now on; None: let it run out, and the guard end the server that still runs then."""
        self._is_needed = self._trusts_store = True
        before, self._wanted = self._wanted, leadership
        if (before and _whose(before)) != (leadership and _whose(leadership)):
            self._kick.set()

    def distrust_store(self) -> None:
        """Until the next `want`, a renewal there proves nothing: the store may not be the one that others obey."""
        self._trusts_store = False

    def dismiss(self) -> None:
        """Nothing is acknowledged without others any more: neither lease nor guard is needed."""
        if self._wanted is not None:
            self._kick.set()
        self._wanted, self._is_needed = None, False

    def server_started(self) -> None:
        """Another server process: nobody guards it yet."""
        self._held_for = self._until_ms = self._found = None
        self._kick.set()

    async def acquire(self, leadership: Leadership) -> None:
        """Try to take the lease before returning, and keep it from then on."""
        await self._extend(leadership)
        self.want(leadership)

    async def run(self) -> None:
        """Take, renew and let go, for ever."""
        while True:
            try:
                async with asyncio.timeout(self._timeouts.heartbeat_interval_ms / 1000):
                    await self._kick.wait()
            except TimeoutError:
                pass
            self._kick.clear()
            if self._wanted is None:
                if not self._is_needed and (self._held_for is not None or self._found is not None):
                    await self._let_go()
                continue
            before_ms = self._until_ms
            await self._extend(self._wanted)
            if before_ms is None and self._until_ms is not None:
                self._on_change()

    async def _let_go(self) -> None:
        self._held_for = self._until_ms = self._found = None
        await self._server.release()

    async def _extend(self, wanted: Leadership) -> None:
        began_ms = monotonic_ms()
        extended = await self._ask_store(wanted) if self._trusts_store else None
        if extended is None:  # voters can lengthen what the store has granted, but grant nothing
            began_ms = monotonic_ms()
            extended = self._left_ms(wanted) > 0 and await self._peers.pledges(wanted.voters, *_whose(wanted))
        if not extended:
            return
        until_ms = began_ms + self._timeouts.lease_ms - self._timeouts.lease_margin_ms
        try:
            await self._server.hold_until(until_ms, _about(*_whose(wanted)))
        except (PostgresError, OSError) as error:
            log.warning("lease.unguarded", error=str(error))
            return
        self._held_for, self._until_ms = _whose(wanted), until_ms
        self._found = None

    def _left_ms(self, wanted: Leadership) -> int:
        return (self.until_ms(*_whose(wanted)) or 0) - monotonic_ms()

    async def _ask_store(self, wanted: Leadership) -> bool | None:
        """Whether it has renewed the lease; None if it is away."""
        try:
            async with asyncio.timeout(2 * self._timeouts.heartbeat_interval_ms / 1000):
                return await self._renew(wanted)
        except (StoreUnavailable, TimeoutError) as error:
            log.warning("lease.store_away", error=str(error))
            return None

    async def _renew(self, wanted: Leadership) -> bool:
        record, revision = self._registry.lease, self._registry.lease_revision
        if not may_take(record, wanted.epoch):
            return False
        # The guard may still have the later deadline of a former agent, whose leases were longer.
        length_ms = max(self._timeouts.lease_ms, self._left_ms(wanted) + self._timeouts.lease_margin_ms)
        new = LeaseRecord(wanted.leader, wanted.epoch, wanted.lsn, length_ms=length_ms)
        swapped = await self._store.compare_and_swap(self._keys.lease, new.to_json(), revision)
        if swapped is not None:
            self._registry.lease_is_now(Entry(self._keys.lease, new.to_json(), swapped))
            return True
        entry = await self._store.get(self._keys.lease)
        if entry is None:
            self._registry.lease_is_gone()
        else:
            self._registry.lease_is_now(entry)
        self._kick.set()
        return False


def _whose(leadership: Leadership) -> tuple[Member, int]:
    return leadership.leader, leadership.epoch


def _about(leader: Member, epoch: int) -> str:
    return f"{leader} {epoch}"
