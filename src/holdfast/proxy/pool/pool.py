"""A transaction pool: server connections that sessions acquire for one transaction at a time.

A slot is the right to open one connection. Parameters named ``now_s`` or ``monotonic_s`` pass in the monotonic time,
which saves a clock read per call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.role_version import RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import FrameDecoder
from holdfast.proxy.admission.linked_list import LinkedList, ListNode
from holdfast.proxy.net import syscalls
from holdfast.proxy.net.reactor import DataHandler, Socket
from holdfast.proxy.routing.route_cache import RouteCache

if TYPE_CHECKING:
    from holdfast.core.config.settings import ProxySettings
    from holdfast.proxy.pool.server_connection import ServerConnection

MIN_QUEUE_CHECK_INTERVAL_S = 0.05


@dataclass(frozen=True, slots=True)
class PoolKey:
    """What sessions must have in common to share connections or results. A name alone does not identify a role."""

    user: str
    database: str
    parameters: frozenset[tuple[str, str]]
    """The startup parameters other than ``application_name``."""
    role: RoleVersion


@dataclass(frozen=True, slots=True)
class PoolLimits:
    """The configured size and timeouts of a pool."""

    size: int
    idle_timeout_s: float
    lifetime_s: float
    wait_timeout_s: float
    """Maximum wait of a `QueuedSession`. Waiting tasks apply their own timeout."""

    @classmethod
    def from_settings(cls, settings: ProxySettings) -> PoolLimits:
        proxy = settings.proxy
        wait_timeout_s = settings.timeouts.hold_timeout_ms / 1000
        return cls(proxy.default_pool_size, proxy.server_idle_timeout_s, proxy.server_lifetime_s, wait_timeout_s)


class PoolRules(Protocol):
    """The decisions about a pool's connections that its owner makes."""

    def get_drop_reason(self, server: ServerConnection) -> str | None:
        """Return the reason why the connection must be closed, or None."""

    def must_hold(self, server: ServerConnection) -> bool:
        """Return whether new transactions must wait."""

    def has_better_target(self, server: ServerConnection) -> bool:
        """Return whether another server should be used instead."""

    def is_usable(self, server: ServerConnection) -> bool:
        """Return whether none of the three conditions above applies."""

    @property
    def uses_round_robin(self) -> bool:
        """True to reuse the connection that has been idle longest (FIFO), False to reuse the most recent (LIFO)."""


class QueuedSession(DataHandler):
    """A session that waits in the pool's queue through callbacks, without a task."""

    __slots__ = ()

    def on_server_assigned(self, server: ServerConnection, waiter: PoolWaiter, now_s: float) -> None:
        """Take the connection, which may not have the session's state yet."""

    def on_slot_assigned(self) -> None:
        """Continue waiting in a task; see `PoolWaiter.switch_to_task`."""

    def on_wait_timeout(self) -> None:
        """Handle a wait timeout. The session has already been removed from the queue."""


class PoolWaiter(ListNode):
    """An entry in the wait queue, for a `QueuedSession` or a task."""

    __slots__ = ("_future", "_is_awaited", "_session", "is_held", "since_s")

    def __init__(self, session: QueuedSession | None, since_s: float) -> None:
        super().__init__()
        self.since_s = since_s
        self.is_held = False
        """True if the waiter counts as a held statement; see `hold_in_pool_queue`."""
        self._session = session
        self._future: asyncio.Future[ServerConnection | None] | None = None
        self._is_awaited = False
        if session is None:
            self.switch_to_task()

    @property
    def session(self) -> QueuedSession | None:
        return self._session

    def reuse(self, session: QueuedSession, since_s: float) -> None:
        self._session = session
        self.since_s = since_s

    def is_done(self) -> bool:
        return self._session is None and (self._future is None or self._future.done())

    def switch_to_task(self) -> None:
        """Deliver the result to `wait` instead of the session's callbacks."""
        self._session = None
        self._future = asyncio.get_running_loop().create_future()

    def assign(self, server: ServerConnection, now_s: float) -> bool:
        """Hand the connection to the waiter. Return False if it has stopped waiting."""
        session = self._session
        if session is not None:
            self._session = None
            session.on_server_assigned(server, self, now_s)
            return True
        server.detach()
        return self.assign_to_task(server)

    def assign_to_task(self, assigned: ServerConnection | None) -> bool:
        """Hand a connection, or a slot if None, to the waiting task. Return False if it has stopped waiting."""
        if self._session is not None:
            self._session.on_slot_assigned()
        if self._future is None or self._future.done():
            return False
        self._future.set_result(assigned)
        return True

    def time_out(self) -> None:
        if self._session is not None:
            self._session.on_wait_timeout()
        elif self._future is not None and not self._future.done():
            self._future.set_exception(TimeoutError())

    async def wait(self, pool: Pool) -> ServerConnection | None:
        """Return the assigned connection, or None for a slot. Raises `TimeoutError`.

        If the task is cancelled, the assignment passes to the next waiter.
        """
        self._is_awaited = True
        if self._future is None:
            raise RuntimeError("switch_to_task() must be called before wait()")
        try:
            return await self._future
        except asyncio.CancelledError:
            self._clean_up(pool)
            raise

    def abandon(self, pool: Pool) -> None:
        """Clean up after a task that ended before it called `wait`."""
        if not self._is_awaited and self._future is not None:
            self._future.cancel()
            self._clean_up(pool)

    def _clean_up(self, pool: Pool) -> None:
        if self._future is None or self._future.cancelled() or not self._future.done():
            pool.remove_waiter(self)
            return
        if self._future.exception() is not None:
            return
        assigned = self._future.result()
        if assigned is None:
            pool.release_slot()
        else:
            pool.put(assigned)


class Pool:
    """The connections for one key and traffic class. Waiters are served in order of arrival."""

    def __init__(
        self,
        key: PoolKey,
        limits: PoolLimits,
        rules: PoolRules,
        clock: Callable[[], float] | None = None,
        route_cache: RouteCache | None = None,
        traffic_class: str = "",
    ) -> None:
        """Create a pool. ``clock`` replaces the monotonic clock; ``route_cache`` avoids most calls to ``rules``."""
        self.key = key
        self.traffic_class = traffic_class
        self.limits = limits
        self.rules = rules
        self.clock = clock
        self.open_count = 0
        """Number of connections that are open or being opened."""
        self.idle = LinkedList()
        """Idle connections in order of release. Each has an `IdleConnectionHandler`."""
        self._wait_queue = LinkedList()
        self._timeout_timer: asyncio.TimerHandle | None = None
        self._route_cache = route_cache
        self._size = limits.size
        self._lifetime_s = limits.lifetime_s
        self.is_lifo = not rules.uses_round_robin

    def set_limits(self, limits: PoolLimits) -> None:
        """Apply new limits. Surplus connections are closed when they are released."""
        self.limits = limits
        self._size = limits.size
        self._lifetime_s = limits.lifetime_s
        self.offer_free_slots()

    @property
    def waiting_count(self) -> int:
        return self._wait_queue.length

    @property
    def is_capped_by_server(self) -> bool:
        """True if the server's connection limit keeps the pool below its configured size."""
        return self._size < self.limits.size

    def _now_s(self) -> float:
        return self.clock() if self.clock is not None else syscalls.monotonic()

    def peek(self) -> ServerConnection | None:
        """Return the next usable idle connection without acquiring it. Close broken or superseded ones."""
        return self.peek_at(syscalls.monotonic())

    def peek_at(self, now_s: float) -> ServerConnection | None:
        while self.idle.length:
            server = self._next_idle()
            idle_handler = server.idle_handler
            is_intact = server.is_connected() and (idle_handler.parser is None or idle_handler.parser.is_empty)
            if is_intact and self._is_usable(server, now_s):
                return server
            if is_intact and not self.rules.has_better_target(server):
                return None if self.rules.must_hold(server) else server
            self.idle.remove(server)
            server.close()
        return None

    def _next_idle(self) -> ServerConnection:
        server: ServerConnection = self.idle.last if self.is_lifo else self.idle.first
        return server

    def acquire_idle(self) -> ServerConnection | None:
        """Acquire the connection that `peek` returns. The caller must attach to it before awaiting."""
        server = self.peek()
        if server is not None:
            self.acquire_peeked()
            server.detach()
        return server

    def acquire_peeked(self) -> None:
        self.idle.remove(self._next_idle())

    def _is_usable(self, server: ServerConnection, now_s: float) -> bool:
        route_cache = self._route_cache
        if (
            route_cache is not None
            and server.validated_version == route_cache.routing.version
            and route_cache.lease_deadline.is_valid_at(now_s)
        ):
            return True
        return self.rules.is_usable(server)

    def enqueue_if_exhausted(
        self, session: QueuedSession, reusable_waiter: PoolWaiter | None, now_s: float
    ) -> PoolWaiter | None:
        """Queue the session if there is no idle connection and no free slot; otherwise return None.

        ``reusable_waiter`` is the session's previous entry, passed to avoid an allocation.
        """
        return (
            None if self.idle.length or self.open_count < self._size else self.enqueue(session, reusable_waiter, now_s)
        )

    def enqueue_first_if_exhausted(
        self, session: QueuedSession, reusable_waiter: PoolWaiter | None, now_s: float
    ) -> PoolWaiter | None:
        """Queue like `enqueue_if_exhausted`, but at the front, for a session that already holds an admission slot."""
        if self.idle.length or self.open_count < self._size:
            return None
        waiter = self._prepare_waiter(session, reusable_waiter, now_s)
        self._wait_queue.prepend(waiter)
        return waiter

    def enqueue(self, session: QueuedSession, reusable_waiter: PoolWaiter | None, now_s: float) -> PoolWaiter:
        """Queue the session unconditionally. If slots are free, the caller must call `offer_free_slots`."""
        waiter = self._prepare_waiter(session, reusable_waiter, now_s)
        self._wait_queue.append(waiter)
        return waiter

    def _prepare_waiter(self, session: QueuedSession, reusable_waiter: PoolWaiter | None, now_s: float) -> PoolWaiter:
        since_s = now_s
        if self.clock is not None:
            since_s = self.clock()
        waiter = reusable_waiter
        if waiter is None:
            waiter = PoolWaiter(session, since_s)
        else:
            waiter.reuse(session, since_s)
        if self._timeout_timer is None:
            self._schedule_timeout_check(self.limits.wait_timeout_s)
        return waiter

    def _schedule_timeout_check(self, wait_s: float) -> None:
        self._timeout_timer = asyncio.get_running_loop().call_later(wait_s, self._check_wait_timeouts)

    def _check_wait_timeouts(self) -> None:
        """Time out overdue `QueuedSession` waiters."""
        self._timeout_timer = None
        now_s = self._now_s()
        wait_s = self.limits.wait_timeout_s
        session_waiters = [waiter for waiter in self._wait_queue if waiter.session is not None]
        overdue = [waiter for waiter in session_waiters if now_s - waiter.since_s >= wait_s]
        if len(overdue) < len(session_waiters):
            next_s = min(waiter.since_s for waiter in session_waiters if now_s - waiter.since_s < wait_s) + wait_s
            self._schedule_timeout_check(max(next_s - now_s, MIN_QUEUE_CHECK_INTERVAL_S))
        for waiter in overdue:
            session = waiter.session
            if session is not None:  # an earlier timeout callback may have served it
                self._wait_queue.remove(waiter)
                session.on_wait_timeout()

    def time_out_waiters(self, cutoff_s: float) -> None:
        """Time out all waiters that were queued before ``cutoff_s``."""
        for waiter in list(self._wait_queue):
            # An earlier timeout callback may have served the waiter.
            if waiter.since_s < cutoff_s and waiter.linked_list is self._wait_queue:
                self._wait_queue.remove(waiter)
                waiter.time_out()

    def remove_waiter(self, waiter: PoolWaiter) -> None:
        self._wait_queue.remove(waiter)

    async def reserve(self, waiter: PoolWaiter | None = None) -> ServerConnection | None:
        """Wait for a connection, or for a slot (None). ``waiter`` is an entry that is already queued.

        After receiving a slot, the caller must call `add_connection` or `release_slot`.
        """
        if waiter is not None:
            return await waiter.wait(self)
        server = self.acquire_idle()
        if server is not None:
            return server
        if self.open_count < self._size:
            self.open_count += 1
            return None
        waiter = PoolWaiter(None, self._now_s())
        self._wait_queue.append(waiter)
        return await waiter.wait(self)

    def add_connection(self, server: ServerConnection, *, replaces_existing: bool = False) -> None:
        """Fill a reserved slot.

        With ``replaces_existing``, no slot was reserved and another connection is about to close.
        """
        self.open_count += replaces_existing
        if not server.is_outdated:  # an outdated connection must remain expired
            server.opened_s = self._now_s()
        if self.is_capped_by_server:
            self.set_limits(self.limits)
        if server.has_ended:  # too early for on_end
            self.release_slot()
        else:
            server.on_end = self._on_connection_end

    def requeue_on_server_full(self) -> PoolWaiter:
        """Give up a slot because the server is at its connection limit, and return an entry at the front of the queue.

        The pool shrinks to its open connections. `expire` then tries one more slot each second.
        """
        self.open_count -= 1
        self._size = self.open_count
        waiter = PoolWaiter(None, self._now_s())
        self._wait_queue.prepend(waiter)
        self.serve_waiters()
        return waiter

    def release_slot(self) -> None:
        self.open_count -= 1
        self.offer_free_slots()

    def put(self, server: ServerConnection) -> None:
        """Release a connection to the first waiter or to the idle list, or close it if it must not be reused."""
        self.put_at(server, syscalls.monotonic())

    def put_callback(self, server: ServerConnection) -> None:
        """Call `put`, as an event loop callback."""
        self.put(server)

    def put_at(self, server: ServerConnection, monotonic_s: float) -> None:
        if not server.is_connected():
            return
        now_s = monotonic_s
        if self.clock is not None:
            now_s = self.clock()
        # The pool exceeds its size after it replaces a connection that a held session lost.
        is_expired = now_s - server.opened_s > self._lifetime_s or self.open_count > self._size
        is_usable = not is_expired and self._is_usable(server, monotonic_s)
        if not is_usable and (is_expired or self.rules.get_drop_reason(server) or self.rules.has_better_target(server)):
            server.close()  # frees the slot for a waiter
            return
        if is_usable or not self.rules.must_hold(server):
            while self._wait_queue.length:
                waiter = self._wait_queue.first
                self._wait_queue.remove(waiter)
                if not waiter.is_done():
                    waiter.assign(server, monotonic_s)
                    return
        idle_handler = server.idle_handler
        if idle_handler is None:
            idle_handler = server.idle_handler = IdleConnectionHandler(server)
        idle_handler.idle_since_s = now_s
        idle_handler.parser = None
        server.attach_handler(idle_handler, idle_handler)
        self.idle.append(server)

    def serve_waiters(self) -> None:
        """Hand idle connections that have become usable again to waiters."""
        while any(not waiter.is_done() for waiter in self._wait_queue) and (server := self.acquire_idle()) is not None:
            self.put(server)

    def close_idle(self, should_close: Callable[[ServerConnection], bool]) -> None:
        for server in [server for server in self.idle if should_close(server)]:
            self.idle.remove(server)
            server.close()

    def expire(self) -> None:
        """Close connections past the idle timeout or lifetime, and grow a pool capped by the server by one slot."""
        now_s = self._now_s()
        limits = self.limits
        if self.is_capped_by_server:
            self._size += 1
            self.offer_free_slots()
        for server in list(self.idle):
            if (
                now_s - server.idle_handler.idle_since_s > limits.idle_timeout_s
                or now_s - server.opened_s > limits.lifetime_s
            ):
                self.idle.remove(server)
                server.close()

    def _on_connection_end(self, server: ServerConnection) -> None:
        self.idle.remove(server)
        self.release_slot()

    def offer_free_slots(self) -> None:
        """Assign the free slots to the first waiters, which then open the connections."""
        while self._wait_queue.length and self.open_count < self._size:
            waiter = self._wait_queue.first
            self._wait_queue.remove(waiter)
            if not waiter.is_done():
                self.open_count += 1
                waiter.assign_to_task(None)


class IdleConnectionHandler(DataHandler):
    """Receiver of the server's messages while a connection is idle."""

    def __init__(self, server: ServerConnection) -> None:
        self.server = server
        self.idle_since_s = 0.0
        self.parser: FrameDecoder | None = None
        """Decoder, created on demand. A connection is not reused while a message is incomplete."""

    def on_data(self, sock: Socket, data: bytes) -> None:
        self.on_server_data(data)

    def on_server_data(self, data: bytes) -> None:
        """Accept asynchronous messages, and abort the connection on any other."""
        try:
            if self.parser is None:
                self.parser = FrameDecoder()
            buffer, frames = self.parser.feed(data)
            for kind, start, end in frames:
                body = buffer[start + 5 : end]
                if kind == m.PARAMETER_STATUS:
                    name, value = m.read_parameter_status(body)
                    self.server.parameters[name] = value
                elif kind == m.ERROR:
                    self.server.abort(m.read_error_report(body).text)
                elif kind not in (m.NOTICE, m.NOTIFICATION):
                    self.server.abort("unexpected message on an idle server connection")
        except ProtocolViolationError as violation:
            self.server.abort(str(violation))

    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        """Do nothing: the pool is notified through ``on_end``."""

    def on_server_backpressure(self, is_backlogged: bool) -> None: ...
