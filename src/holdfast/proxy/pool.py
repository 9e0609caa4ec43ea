"""Server connections that sessions share: each has one for a transaction, and gives it back."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from holdfast.model.errors import ProtocolViolation
from holdfast.model.row import Placed, Row
from holdfast.proxy import syscalls
from holdfast.proxy.footing import Footing
from holdfast.proxy.reactor import Hearer, Wire
from holdfast.wire import messages as m
from holdfast.wire.frames import FrameCutter

if TYPE_CHECKING:
    from holdfast.proxy.pools import PoolKey, PoolLimits
    from holdfast.proxy.server import ServerConnection

LINE_S = 0.05
"""Between two looks at how long sessions have been in line, at least."""


class Rules(Protocol):
    """What a port says of a connection that waits in a pool."""

    def must_drop(self, server: ServerConnection) -> str | None:
        """Why it must be closed now."""

    def must_hold(self, server: ServerConnection) -> bool:
        """Whether nothing may begin on it."""

    def has_better(self, server: ServerConnection) -> bool:
        """Whether another server should be used instead."""

    def is_fit(self, server: ServerConnection) -> bool:
        """Whether none of the three is so."""

    @property
    def takes_turns(self) -> bool:
        """Whether the one that has been idle for longest is used next; else the other way, so that few stay in use."""


class Queued(Hearer):
    """A session in line that is told at once what it gets, without a task of its own."""

    __slots__ = ()

    def served(self, server: ServerConnection, waiter: Waiter, now_s: float) -> None:
        """It has this connection, which may have to be told its state before; ``now_s`` by the monotonic clock."""
        raise NotImplementedError

    def land(self) -> None:
        """Go on waiting in a task (`Waiter.in_a_task`)."""

    def waited_in_vain(self) -> None:
        """It waited for as long as it may, and is not in line any more."""


class Waiter(Placed):
    """A place in line: of a session that is told, or of a task that waits."""

    __slots__ = ("_future", "_is_awaited", "_session", "is_held", "since_s")

    def __init__(self, session: Queued | None, since_s: float) -> None:
        super().__init__()
        self.since_s = since_s
        self.is_held = False
        """No server was to be had when it came: it counts as held (`Lane.hold_in_line`)."""
        self._session = session
        self._future: asyncio.Future[ServerConnection | None] | None = None
        self._is_awaited = False
        if session is None:
            self.in_a_task()

    @property
    def session(self) -> Queued | None:
        """Who is told."""
        return self._session

    def again(self, session: Queued, since_s: float) -> None:
        """The session, which has been served in this place, takes it once more."""
        self._session, self.since_s = session, since_s

    def is_over(self) -> bool:
        """Whether nobody waits any more, or got what he waited for."""
        return self._session is None and (self._future is None or self._future.done())

    def in_a_task(self) -> None:
        """A task waits in this place from now on; the session is not told."""
        self._session = None
        self._future = asyncio.get_running_loop().create_future()

    def give(self, server: ServerConnection, now_s: float) -> bool:
        """The connection is his, in whosever hands it was; False: nobody waits any more."""
        session = self._session
        if session is not None:
            self._session = None
            session.served(server, self, now_s)
            return True
        server.detach()
        return self.give_to_task(server)

    def give_to_task(self, given: ServerConnection | None) -> bool:
        """As `give`; None is a place for a connection."""
        if self._session is not None:
            self._session.land()
        if self._future is None or self._future.done():
            return False
        self._future.set_result(given)
        return True

    def give_up(self) -> None:
        """Whoever waits has waited for as long as he may."""
        if self._session is not None:
            self._session.waited_in_vain()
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
            self._leave(pool)
            raise

    def forsake(self, pool: Pool) -> None:
        """The task has ended, maybe before it could begin to wait."""
        if not self._is_awaited and self._future is not None:
            self._future.cancel()
            self._leave(pool)

    def _leave(self, pool: Pool) -> None:
        if self._future is None or self._future.cancelled() or not self._future.done():
            pool.left(self)
            return
        if self._future.exception() is not None:
            return
        given = self._future.result()
        if given is None:
            pool.failed()
        else:
            pool.give(given)


class Pool:
    """The connections for one key and class. Who waits is served in the order of coming."""

    def __init__(
        self,
        key: PoolKey,
        limits: PoolLimits,
        rules: Rules,
        clock: Callable[[], float] | None = None,
        footing: Footing | None = None,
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
        self.open = 0
        """Connections that are there or being made."""
        self.idle = Row()
        """Connections that nobody uses, in the order in which they were given back; each has a `Rest`."""
        self._waiting = Row()
        self._alarm: asyncio.TimerHandle | None = None
        self._footing = footing
        self._size, self._lifetime_s = limits.size, limits.lifetime_s
        self.may_choose = not rules.takes_turns
        """Whether it does not matter which one is used next."""

    def limits_are(self, limits: PoolLimits) -> None:
        """Others are in force: one that grows serves who waits, one that shrinks closes what is given back."""
        self.limits = limits
        self._size, self._lifetime_s = limits.size, limits.lifetime_s
        self.offer_places()

    @property
    def waiting(self) -> int:
        """Sessions that wait for a connection."""
        return self._waiting.length

    @property
    def is_short(self) -> bool:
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
            rest = server.rest
            is_sound = server.stands() and (rest.cutter is None or rest.cutter.is_empty)
            if is_sound and self._is_fit(server, now_s):
                return server
            if is_sound and not self.rules.has_better(server):
                return None if self.rules.must_hold(server) else server
            self.idle.remove(server)
            server.close()
        return None

    def _next_idle(self) -> ServerConnection:
        """Which of those that are idle is used next; there must be one."""
        server: ServerConnection = self.idle.last if self.may_choose else self.idle.first
        return server

    def take(self) -> ServerConnection | None:
        """The one that `peek` shows, for whoever attaches to it before anything is awaited."""
        server = self.peek()
        if server is not None:
            self.take_shown()
            server.detach()
        return server

    def take_shown(self) -> None:
        """The session that was shown a connection by `peek` uses it from now on."""
        self.idle.remove(self._next_idle())

    def _is_fit(self, server: ServerConnection, now_s: float) -> bool:
        footing = self._footing
        if footing is not None and server.fit_version == footing.routing.version and footing.trust.is_fresh_at(now_s):
            return True
        return self.rules.is_fit(server)

    def stand_in_line(self, session: Queued, former: Waiter | None, now_s: float) -> Waiter | None:
        """A place in line for a session that will be told; None: it need not wait, or not for the others.

        ``former`` is the place in which it was served last. ``now_s``: by the monotonic clock.
        """
        return None if self.idle.length or self.open < self._size else self.line_up(session, former, now_s)

    def stand_in_front(self, session: Queued, former: Waiter | None, now_s: float) -> Waiter | None:
        """As `stand_in_line`, but before all others: while a session that was let in waits, nobody else is let in."""
        if self.idle.length or self.open < self._size:
            return None
        waiter = self._place_for(session, former, now_s)
        self._waiting.prepend(waiter)
        return waiter

    def line_up(self, session: Queued, former: Waiter | None, now_s: float) -> Waiter:
        """A place in line in any case; if there are places for connections, see to it with `offer_places`."""
        waiter = self._place_for(session, former, now_s)
        self._waiting.append(waiter)
        return waiter

    def _place_for(self, session: Queued, former: Waiter | None, now_s: float) -> Waiter:
        since_s = now_s
        if self.clock is not None:
            since_s = self.clock()
        waiter = former
        if waiter is None:
            waiter = Waiter(session, since_s)
        else:
            waiter.again(session, since_s)
        if self._alarm is None:
            self._wake_up_in(self.limits.wait_s)
        return waiter

    def _wake_up_in(self, wait_s: float) -> None:
        self._alarm = asyncio.get_running_loop().call_later(wait_s, self._look_at_line)

    def _look_at_line(self) -> None:
        """Who was in line for too long is told; who waits in a task looks at the clock himself."""
        self._alarm = None
        now_s, wait_s = self._now_s(), self.limits.wait_s
        told = [waiter for waiter in self._waiting if waiter.session is not None]
        overdue = [waiter for waiter in told if now_s - waiter.since_s >= wait_s]
        if len(overdue) < len(told):
            next_s = min(waiter.since_s for waiter in told if now_s - waiter.since_s < wait_s) + wait_s
            self._wake_up_in(max(next_s - now_s, LINE_S))
        for waiter in overdue:
            session = waiter.session
            if session is not None:  # it may have been served since: somebody else's leaving can do that
                self._waiting.remove(waiter)
                session.waited_in_vain()

    def give_up_on(self, came_before_s: float) -> None:
        """Nobody who is in line since then waits any longer."""
        for waiter in list(self._waiting):
            if waiter.since_s < came_before_s and waiter.row is self._waiting:  # another one's end may have served it
                self._waiting.remove(waiter)
                waiter.give_up()

    def left(self, waiter: Waiter) -> None:
        """Nobody waits in this place any more."""
        self._waiting.remove(waiter)

    async def reserve(self, waiter: Waiter | None = None) -> ServerConnection | None:
        """A connection; or None: a place for one, to be made with `made` or given up with `failed`.

        ``waiter`` is in line already.
        """
        if waiter is not None:
            return await waiter.wait(self)
        server = self.take()
        if server is not None:
            return server
        if self.open < self._size:
            self.open += 1
            return None
        waiter = Waiter(None, self._now_s())
        self._waiting.append(waiter)
        return await waiter.wait(self)

    def made(self, server: ServerConnection, *, in_place_of_another: bool = False) -> None:
        """The reserved place is taken by this connection, until it ends.

        Without a place if it is ``in_place_of_another``, which will end now.
        """
        self.open += in_place_of_another
        if not server.is_outdated:  # else it stays too old to be given back
            server.opened_s = self._now_s()
        if self.is_short:
            self.limits_are(self.limits)
        if server.has_ended:  # before anybody could be told
            self.failed()
        else:
            server.on_end = self._ended

    def refused(self) -> Waiter:
        """The reserved place is of no use: the server has too many connections. Returns the first place in line.

        There are no more places until the server lets in one more, which is tried each second.
        """
        self.open -= 1
        self._size = self.open
        waiter = Waiter(None, self._now_s())
        self._waiting.prepend(waiter)
        self.release()
        return waiter

    def failed(self) -> None:
        """The reserved place is free again."""
        self.open -= 1
        self.offer_places()

    def give(self, server: ServerConnection) -> None:
        """A session does not need the connection any more."""
        self.give_at(server, syscalls.monotonic())

    def pass_on(self, server: ServerConnection) -> None:
        """The same, in a turn of the event loop of its own: no function of C."""
        self.give(server)

    def give_at(self, server: ServerConnection, monotonic_s: float) -> None:
        """The same of a caller who has just looked at the monotonic clock."""
        if not server.stands():
            return
        now_s = monotonic_s
        if self.clock is not None:
            now_s = self.clock()
        # One too many is made for a session that lost its connection while it waited for leave to go on with it.
        is_old = now_s - server.opened_s > self._lifetime_s or self.open > self._size
        is_fit = not is_old and self._is_fit(server, monotonic_s)
        if not is_fit and (is_old or self.rules.must_drop(server) or self.rules.has_better(server)):
            server.close()  # who waits is given its place
            return
        if is_fit or not self.rules.must_hold(server):
            while self._waiting.length:
                waiter = self._waiting.first
                self._waiting.remove(waiter)
                if not waiter.is_over():
                    waiter.give(server, monotonic_s)
                    return
        rest = server.rest
        if rest is None:
            rest = server.rest = Rest(server)
        rest.since_s, rest.cutter = now_s, None
        server.hand_to(rest)
        self.idle.append(server)

    def release(self) -> None:
        """What may not be used before may be used now: hand it to those who wait."""
        while any(not waiter.is_over() for waiter in self._waiting) and (server := self.take()) is not None:
            self.give(server)

    def close_idle(self, unfit: Callable[[ServerConnection], bool]) -> None:
        """Close those idle connections."""
        for server in [server for server in self.idle if unfit(server)]:
            self.idle.remove(server)
            server.close()

    def expire(self) -> None:
        """Close what was idle, or there, for too long."""
        now_s = self._now_s()
        limits = self.limits
        if self.is_short:
            self._size += 1
            self.offer_places()
        for server in list(self.idle):
            if now_s - server.rest.since_s > limits.idle_s or now_s - server.opened_s > limits.lifetime_s:
                self.idle.remove(server)
                server.close()

    def _ended(self, server: ServerConnection) -> None:
        self.idle.remove(server)
        self.failed()

    def offer_places(self) -> None:
        """Whoever is first in line makes the connections that may still be made."""
        while self._waiting.length and self.open < self._size:
            waiter = self._waiting.first
            self._waiting.remove(waiter)
            if not waiter.is_over():
                self.open += 1
                waiter.give_to_task(None)


class Rest(Hearer):
    """In the place of a session, while there is none."""

    def __init__(self, server: ServerConnection) -> None:
        self.server = server
        self.since_s = 0.0
        self.cutter: FrameCutter | None = None
        """Of what the server says meanwhile, which is hardly ever anything. It may be inside of a message, whose end a
        session would not understand."""

    def hear(self, wire: Wire, data: bytes) -> None:
        """Bytes came from the server."""
        self.from_server(data)

    def from_server(self, data: bytes) -> None:
        """Nothing was asked: only what comes at any time may come, or a last word."""
        try:
            if self.cutter is None:
                self.cutter = FrameCutter()
            buffer, frames = self.cutter.feed(data)
            for kind, start, end in frames:
                body = buffer[start + 5 : end]
                if kind == m.PARAMETER_STATUS:
                    name, value = m.read_parameter_status(body)
                    self.server.parameters[name] = value
                elif kind == m.ERROR:
                    self.server.abort(m.read_report(body).text)
                elif kind not in (m.NOTICE, m.NOTIFICATION):
                    self.server.abort("the server said something that nobody had asked for")
        except ProtocolViolation as violation:
            self.server.abort(str(violation))

    def server_lost(self, server: ServerConnection, reason: str) -> None:
        """The pool is told by ``on_end``."""

    def server_busy(self, busy: bool) -> None:
        """Nothing is sent."""
