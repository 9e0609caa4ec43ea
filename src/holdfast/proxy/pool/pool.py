"""Server connections that sessions share: each has one for a transaction, and gives it back."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from holdfast.admission.linked_list import LinkedList, ListNode
from holdfast.model.errors import ProtocolViolationError
from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import FrameDecoder
from holdfast.proxy.net import syscalls
from holdfast.proxy.net.reactor import DataHandler, Socket
from holdfast.proxy.routing.route_cache import RouteCache

if TYPE_CHECKING:
    from holdfast.config.settings import ProxySettings
    from holdfast.proxy.pool.server_connection import ServerConnection

MIN_QUEUE_CHECK_INTERVAL_S = 0.05
"""Between two looks at how long sessions have been in line, at least."""


@dataclass(frozen=True, slots=True)
class PoolKey:
    """Startup parameters, other than ``application_name``, that sessions must have in common to share a pool."""

    user: str
    database: str
    parameters: frozenset[tuple[str, str]]


@dataclass(frozen=True, slots=True)
class PoolLimits:
    size: int
    idle_timeout_s: float
    lifetime_s: float
    wait_timeout_s: float
    """Maximum wait of a `QueuedSession`. Waiting tasks apply their own timeout."""

    @classmethod
    def from_settings(cls, settings: ProxySettings) -> PoolLimits:
        proxy, wait_timeout_s = settings.proxy, settings.timeouts.hold_timeout_ms / 1000
        return cls(proxy.default_pool_size, proxy.server_idle_timeout_s, proxy.server_lifetime_s, wait_timeout_s)


class PoolRules(Protocol):
    """What a port says of a connection that waits in a pool."""

    def get_drop_reason(self, server: ServerConnection) -> str | None:
        """Why it must be closed now."""

    def must_hold(self, server: ServerConnection) -> bool:
        """Whether nothing may begin on it."""

    def has_better_target(self, server: ServerConnection) -> bool:
        """Whether another server should be used instead."""

    def is_usable(self, server: ServerConnection) -> bool:
        """Whether none of the three is so."""

    @property
    def uses_round_robin(self) -> bool:
        """Whether the one that has been idle for longest is used next; else the other way, so that few stay in use."""


class QueuedSession(DataHandler):
    """A session in line that is told at once what it gets, without a task of its own."""

    __slots__ = ()

    def on_server_assigned(self, server: ServerConnection, waiter: PoolWaiter, now_s: float) -> None:
        """It has this connection, which may have to be told its state before; ``now_s`` by the monotonic clock."""
        raise NotImplementedError

    def fall_back(self) -> None:
        """Go on waiting in a task (`PoolWaiter.switch_to_task`)."""

    def on_wait_timeout(self) -> None:
        """It waited for as long as it may, and is not in line any more."""


class PoolWaiter(ListNode):
    """A place in line: of a session that is told, or of a task that waits."""

    __slots__ = ("_future", "_is_awaited", "_session", "is_held", "since_s")

    def __init__(self, session: QueuedSession | None, since_s: float) -> None:
        super().__init__()
        self.since_s = since_s
        self.is_held = False
        """No server was to be had when it came: it counts as held (`Lane.hold_in_line`)."""
        self._session = session
        self._future: asyncio.Future[ServerConnection | None] | None = None
        self._is_awaited = False
        if session is None:
            self.switch_to_task()

    @property
    def session(self) -> QueuedSession | None:
        """Who is told."""
        return self._session

    def reuse(self, session: QueuedSession, since_s: float) -> None:
        """The session, which has been served in this place, takes it once more."""
        self._session, self.since_s = session, since_s

    def is_done(self) -> bool:
        """Whether nobody waits any more, or got what he waited for."""
        return self._session is None and (self._future is None or self._future.done())

    def switch_to_task(self) -> None:
        """A task waits in this place from now on; the session is not told."""
        self._session = None
        self._future = asyncio.get_running_loop().create_future()

    def assign(self, server: ServerConnection, now_s: float) -> bool:
        """The connection is his, in whosever hands it was; False: nobody waits any more."""
        session = self._session
        if session is not None:
            self._session = None
            session.on_server_assigned(server, self, now_s)
            return True
        server.detach()
        return self.assign_to_task(server)

    def assign_to_task(self, assigned: ServerConnection | None) -> bool:
        """As `give`; None is a place for a connection."""
        if self._session is not None:
            self._session.fall_back()
        if self._future is None or self._future.done():
            return False
        self._future.set_result(assigned)
        return True

    def time_out(self) -> None:
        """Whoever waits has waited for as long as he may."""
        if self._session is not None:
            self._session.on_wait_timeout()
        elif self._future is not None and not self._future.done():
            self._future.set_exception(TimeoutError())

    async def wait(self, pool: Pool) -> ServerConnection | None:
        """What is given; that goes to the next one if the task is cancelled meanwhile. Raises TimeoutError."""
        self._is_awaited = True
        if self._future is None:
            raise RuntimeError("nobody said that a task waits")
        try:
            return await self._future
        except asyncio.CancelledError:
            self._clean_up(pool)
            raise

    def abandon(self, pool: Pool) -> None:
        """The task has ended, maybe before it could begin to wait."""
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
    """The connections for one key and class. Who waits is served in the order of coming."""

    def __init__(
        self,
        key: PoolKey,
        limits: PoolLimits,
        rules: PoolRules,
        clock: Callable[[], float] | None = None,
        route_cache: RouteCache | None = None,
        traffic_class: str = "",
    ) -> None:
        """``clock``: seconds, if not of the monotonic clock. What ``footing`` bears the rules need not be asked
        about.
        """
        self.key = key
        self.traffic_class = traffic_class
        """Of the sessions whose statements it is for; empty: of any."""
        self.limits = limits
        self.rules = rules
        self.clock = clock
        self.open_count = 0
        """Connections that are there or being made."""
        self.idle = LinkedList()
        """Connections that nobody uses, in the order in which they were given back; each has a `IdleConnectionHandler`."""
        self._wait_queue = LinkedList()
        self._timeout_timer: asyncio.TimerHandle | None = None
        self._route_cache = route_cache
        self._size, self._lifetime_s = limits.size, limits.lifetime_s
        self.is_lifo = not rules.uses_round_robin
        """Whether it does not matter which one is used next."""

    def set_limits(self, limits: PoolLimits) -> None:
        """Others are in force: one that grows serves who waits, one that shrinks closes what is given back."""
        self.limits = limits
        self._size, self._lifetime_s = limits.size, limits.lifetime_s
        self.offer_free_slots()

    @property
    def waiting_count(self) -> int:
        """Sessions that wait for a connection."""
        return self._wait_queue.length

    @property
    def is_capped_by_server(self) -> bool:
        """Whether the server lets in fewer connections than there may be."""
        return self._size < self.limits.size

    def _now_s(self) -> float:
        return self.clock() if self.clock is not None else syscalls.monotonic()

    def peek(self) -> ServerConnection | None:
        """A connection that may be used now; it stays in the pool. Those that may not are closed on the way."""
        return self.peek_at(syscalls.monotonic())

    def peek_at(self, now_s: float) -> ServerConnection | None:
        """The same of a caller who has just looked at the monotonic clock."""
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
        """Which of those that are idle is used next; there must be one."""
        server: ServerConnection = self.idle.last if self.is_lifo else self.idle.first
        return server

    def acquire_idle(self) -> ServerConnection | None:
        """The one that `peek` shows, for whoever attaches to it before anything is awaited."""
        server = self.peek()
        if server is not None:
            self.acquire_peeked()
            server.detach()
        return server

    def acquire_peeked(self) -> None:
        """The session that was shown a connection by `peek` uses it from now on."""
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
        """A place in line for a session that will be told; None: it need not wait, or not for the others.

        ``former`` is the place in which it was served last. ``now_s``: by the monotonic clock.
        """
        return (
            None if self.idle.length or self.open_count < self._size else self.enqueue(session, reusable_waiter, now_s)
        )

    def enqueue_first_if_exhausted(
        self, session: QueuedSession, reusable_waiter: PoolWaiter | None, now_s: float
    ) -> PoolWaiter | None:
        """As `stand_in_line`, but before all others: while a session that was let in waits, nobody else is let in."""
        if self.idle.length or self.open_count < self._size:
            return None
        waiter = self._prepare_waiter(session, reusable_waiter, now_s)
        self._wait_queue.prepend(waiter)
        return waiter

    def enqueue(self, session: QueuedSession, reusable_waiter: PoolWaiter | None, now_s: float) -> PoolWaiter:
        """A place in line in any case; if there are places for connections, see to it with `offer_places`."""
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
        """Who was in line for too long is told; who waits in a task looks at the clock himself."""
        self._timeout_timer = None
        now_s, wait_s = self._now_s(), self.limits.wait_timeout_s
        session_waiters = [waiter for waiter in self._wait_queue if waiter.session is not None]
        overdue = [waiter for waiter in session_waiters if now_s - waiter.since_s >= wait_s]
        if len(overdue) < len(session_waiters):
            next_s = min(waiter.since_s for waiter in session_waiters if now_s - waiter.since_s < wait_s) + wait_s
            self._schedule_timeout_check(max(next_s - now_s, MIN_QUEUE_CHECK_INTERVAL_S))
        for waiter in overdue:
            session = waiter.session
            if session is not None:  # it may have been served since: somebody else's leaving can do that
                self._wait_queue.remove(waiter)
                session.on_wait_timeout()

    def time_out_waiters(self, cutoff_s: float) -> None:
        """Nobody who is in line since then waits any longer."""
        for waiter in list(self._wait_queue):
            if (
                waiter.since_s < cutoff_s and waiter.linked_list is self._wait_queue
            ):  # another one's end may have served it
                self._wait_queue.remove(waiter)
                waiter.time_out()

    def remove_waiter(self, waiter: PoolWaiter) -> None:
        """Nobody waits in this place any more."""
        self._wait_queue.remove(waiter)

    async def reserve(self, waiter: PoolWaiter | None = None) -> ServerConnection | None:
        """A connection; or None: a place for one, to be made with `made` or given up with `failed`.

        ``waiter`` is in line already.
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
        """The reserved place is taken by this connection, until it ends.

        Without a place if it is ``in_place_of_another``, which will end now.
        """
        self.open_count += replaces_existing
        if not server.is_outdated:  # else it stays too old to be given back
            server.opened_s = self._now_s()
        if self.is_capped_by_server:
            self.set_limits(self.limits)
        if server.has_ended:  # before anybody could be told
            self.release_slot()
        else:
            server.on_end = self._on_connection_end

    def requeue_on_server_full(self) -> PoolWaiter:
        """The reserved place is of no use: the server has too many connections. Returns the first place in line.

        There are no more places until the server lets in one more, which is tried each second.
        """
        self.open_count -= 1
        self._size = self.open_count
        waiter = PoolWaiter(None, self._now_s())
        self._wait_queue.prepend(waiter)
        self.serve_waiters()
        return waiter

    def release_slot(self) -> None:
        """The reserved place is free again."""
        self.open_count -= 1
        self.offer_free_slots()

    def put(self, server: ServerConnection) -> None:
        """A session does not need the connection any more."""
        self.put_at(server, syscalls.monotonic())

    def put_callback(self, server: ServerConnection) -> None:
        """The same, in a turn of the event loop of its own: no function of C."""
        self.put(server)

    def put_at(self, server: ServerConnection, monotonic_s: float) -> None:
        """The same of a caller who has just looked at the monotonic clock."""
        if not server.is_connected():
            return
        now_s = monotonic_s
        if self.clock is not None:
            now_s = self.clock()
        # One too many is made for a session that lost its connection while it waited for leave to go on with it.
        is_expired = now_s - server.opened_s > self._lifetime_s or self.open_count > self._size
        is_usable = not is_expired and self._is_usable(server, monotonic_s)
        if not is_usable and (is_expired or self.rules.get_drop_reason(server) or self.rules.has_better_target(server)):
            server.close()  # who waits is given its place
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
        idle_handler.idle_since_s, idle_handler.parser = now_s, None
        server.attach_handler(idle_handler)
        self.idle.append(server)

    def serve_waiters(self) -> None:
        """What may not be used before may be used now: hand it to those who wait."""
        while any(not waiter.is_done() for waiter in self._wait_queue) and (server := self.acquire_idle()) is not None:
            self.put(server)

    def close_idle(self, should_close: Callable[[ServerConnection], bool]) -> None:
        """Close those idle connections."""
        for server in [server for server in self.idle if should_close(server)]:
            self.idle.remove(server)
            server.close()

    def expire(self) -> None:
        """Close what was idle, or there, for too long."""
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
        """Whoever is first in line makes the connections that may still be made."""
        while self._wait_queue.length and self.open_count < self._size:
            waiter = self._wait_queue.first
            self._wait_queue.remove(waiter)
            if not waiter.is_done():
                self.open_count += 1
                waiter.assign_to_task(None)


class IdleConnectionHandler(DataHandler):
    """In the place of a session, while there is none."""

    def __init__(self, server: ServerConnection) -> None:
        self.server = server
        self.idle_since_s = 0.0
        self.parser: FrameDecoder | None = None
        """Of what the server says meanwhile, which is hardly ever anything. It may be inside of a message, whose end a
        session would not understand."""

    def on_data(self, sock: Socket, data: bytes) -> None:
        """Bytes came from the server."""
        self.on_server_data(data)

    def on_server_data(self, data: bytes) -> None:
        """Nothing was asked: only what comes at any time may come, or a last word."""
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
                    self.server.abort("the server said something that nobody had asked for")
        except ProtocolViolationError as violation:
            self.server.abort(str(violation))

    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        """The pool is told by ``on_end``."""

    def on_server_backpressure(self, is_backlogged: bool) -> None:
        """Nothing is sent."""
