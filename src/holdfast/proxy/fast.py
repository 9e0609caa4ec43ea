"""The fast way of a session: common batches go through as they are, beside the full way (`relay`).

While a session is quiet, a common batch (`wire.flight`) goes to the server at once and is only remembered; its answer
is passed on, and the batch is forgotten. Everything else *lands* it first: the batch is told to the machines of the
full way as if they had followed it all along, and the session goes on there. So whoever touches the state of a session
calls `land` before.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from typing import TYPE_CHECKING

from holdfast.core.admission.gate import Permit
from holdfast.proxy import syscalls
from holdfast.proxy.commit_verifier import SLOW_COMMIT_S, Requirement
from holdfast.proxy.door import Door
from holdfast.proxy.fates import FROM_CLIENT
from holdfast.proxy.footing import Switched
from holdfast.proxy.holds import hold_in_line, release
from holdfast.proxy.lane import Lane
from holdfast.proxy.pool import Queued, Waiter
from holdfast.proxy.quarantine import Custody
from holdfast.proxy.reactor import Wire
from holdfast.proxy.server import ServerConnection
from holdfast.proxy.sharing import Share
from holdfast.proxy.stale import Keeping
from holdfast.wire import heads
from holdfast.wire import messages as m
from holdfast.wire.activity import Activity
from holdfast.wire.commit_settings import HIDES_WARNINGS
from holdfast.wire.flight import Flight
from holdfast.wire.frames import HEADER_BYTES, FrameCutter
from holdfast.wire.guard import may_need_guard
from holdfast.wire.owed import Ledger
from holdfast.wire.replies import Replies
from holdfast.wire.requests import Requests
from holdfast.wire.startup import Login
from holdfast.wire.state import SessionState

_IDLE = m.IDLE  # a constant of C where this is compiled
_HIDES_WARNINGS = HIDES_WARNINGS
_SLOW_COMMIT_S = SLOW_COMMIT_S
FOR_ONCE = -1
"""No version of the classes: the next statement gets another permit."""

if TYPE_CHECKING:
    from holdfast.proxy.admission import Waiting
    from holdfast.proxy.client import Client


class FastPath(Queued):
    """What both ways of a session share, and the fast one.

    It has slots, and so have those that derive from it: a dictionary for each of very many sessions takes much room.
    """

    __slots__ = (
        *("_asked_ms", "_at_gate", "_client", "_client_cutter", "_commit_guard", "_custody", "_door", "_flight"),
        *("_footing", "_is_client_busy", "_is_quiet", "_is_unused", "_keeping", "_login", "_may_fly", "_permit"),
        *("_permit_version", "_place", "_quarantine", "_replies", "_requests", "_share", "_stale", "_state", "_tally"),
        *("_unanswered", "_waiter", "current", "hears_answers", "lane", "wire", "_sent_s"),
        *("_activity", "_catalog"),
    )

    def __init__(self, client: Client, lane: Lane, login: Login) -> None:
        self.current: ServerConnection | None = None
        self.wire: Wire | None = None
        """The client's socket, if it is one of the proxy's own."""
        self._client = client
        self.lane = lane
        self._footing = lane.footing
        self._door: Door = lane.admission
        self._quarantine: Switched = lane.quarantine
        self._commit_guard: Switched = lane.guard
        self._stale: Switched = lane.stale
        self._login = login
        self._tally = lane.databases.get(login.database).tally
        self._permit = self._new_permit()
        self._permit_version = lane.admission.version
        self._share: Share | None = lane.share(login, self._permit.traffic_class)
        self._requests = Requests()
        self._state = SessionState()
        self._catalog = lane.databases.get_catalog(login.database, lane.purpose)
        self._activity = Activity(self._catalog)
        self._replies = Replies(self._requests, self._state, self._share.names if self._share is not None else None)
        self._client_cutter = FrameCutter(FROM_CLIENT)
        self._is_client_busy = False
        self._is_unused = False  # since `mark_unused`
        self._flight = Flight()
        self.hears_answers = False
        """Whether the session wants to know when a batch `answered` on the fast way."""
        self._unanswered = b""
        """On the full way: what came when nothing was under way, while the client has got nothing of its answer."""
        self._may_fly = True  # but for tests that compare
        self._is_quiet = False  # as far as is known; `land` ends it
        self._asked_ms = 0.0  # when the last statement of an open transaction began
        self._sent_s = 0.0  # when a request last went to a server that owed nothing
        self._custody = Custody()
        self._keeping: Keeping | None = None  # of the answer to the batch in flight
        self._waiter: Waiter | None = None  # the batch in flight is not sent yet: it waits for a shared server
        self._place: Waiter | None = None  # where it last waited
        self._at_gate: Waiting | None = None  # the batch in flight is not sent yet: it waits to be let in

    # of the others

    @abstractmethod
    def _begin_keeping(self) -> Keeping | None:
        """Keep the answer to the batch in flight, if it may be given again."""

    @abstractmethod
    def _answer_stale(self, data: bytes) -> bool:
        """Whether the bytes are answered by an older answer, because the database cannot be asked."""

    @property
    def _ledger(self) -> Ledger:
        return self._replies.ledger

    @abstractmethod
    def _is_in_order(self) -> bool:
        """Nothing is held, refused, discarded, withheld or lost."""

    @abstractmethod
    def _from_client_fully(self, data: bytes) -> None:
        """Take bytes of the client: whatever they are, and whatever is under way."""

    @abstractmethod
    def _from_server_fully(self, data: bytes) -> None:
        """Take bytes of the server: whatever they are."""

    @abstractmethod
    def _stand_at_gate(self) -> bool:
        """The batch in flight, which the gate has not let in, waits there, or is refused; False: there is no need."""

    @abstractmethod
    def _wait_at_gate_fully(self, data: bytes, waiting: Waiting) -> None:
        """Wait in a task for what the session waits for at the gate; ``data`` is the client's."""

    @abstractmethod
    def _wait_fully(self, data: bytes, waiter: Waiter) -> None:
        """Wait in a task, in the place in line that the session has; ``data`` is the client's."""

    @abstractmethod
    def _refuse_fully(self, data: bytes) -> None:
        """Take bytes of the client, the beginning of a statement that has waited in vain for a shared server."""

    @abstractmethod
    def _choose_requirement(self) -> Requirement | None:
        """Return the evidence that a commit in the arriving response needs, if any (`commit_verifier`)."""

    def answered(self) -> None:
        """A batch is answered; called if ``hears_answers``."""

    @abstractmethod
    def server_lost(self, server: ServerConnection, reason: str) -> None:
        """The connection is gone."""

    @abstractmethod
    def server_busy(self, busy: bool) -> None:
        """The server reads slowly, or has caught up."""

    @abstractmethod
    def settle(self) -> None:
        """Between transactions a shared server is given back."""

    def _new_permit(self, named: str = "") -> Permit:
        permit = self.lane.admission.permit(self._login, named)
        permit.holder, permit.tally = self, self._tally
        return permit

    def _renew_permit(self, named: str = "") -> None:
        """Be of the class that the policy gives the session now, or of the one that a statement has ``named``."""
        self._permit = self._new_permit(named)
        self._permit_version = FOR_ONCE if named else self.lane.admission.version
        self._keep_to_class()

    def _keep_to_class(self) -> None:
        """The next shared server is one of its class."""
        share, traffic_class = self._share, self._permit.traffic_class
        if share is None or share.pool.traffic_class == traffic_class:
            return
        if self.current is None:
            share.pool = self.lane.pools.get(share.pool.key, traffic_class)
        else:  # that one goes back to where it came from, maybe on the fast way, which looks at the version only
            self._permit_version = FOR_ONCE

    def in_flight(self) -> tuple[bytes, float] | None:
        """The text of the statement that the server works on, and since when (monotonic, milliseconds)."""
        if self._flight.data:
            sql: bytes | None = self._flight.text
        else:
            sql = next((owed.sql for owed in self._ledger.pending() if owed.sql is not None), None)
        return None if sql is None else (sql, max(self._permit.since_ms, self._asked_ms))

    # both directions

    def listen_to(self, wire: Wire) -> None:
        """The client's socket is one of the proxy's own."""
        self.wire = wire
        wire.hearer, wire.received = self, self.from_client

    def hear(self, wire: Wire, data: bytes) -> None:
        """Take bytes of the client, or of the server."""
        if wire is self.wire:
            self._hear_client(data)
        else:
            self._hear_server(data)

    def from_client(self, data: bytes) -> None:
        """Take bytes of the client."""
        self._hear_client(data)

    def from_server(self, data: bytes) -> None:
        """Take bytes of the server."""
        self._hear_server(data)

    def _hear_client(self, data: bytes) -> None:
        self._tally.received_bytes += len(data)
        if not self._flight.data and (self._is_quiet or self._looks_quiet()) and self._take_off(data):
            return
        if self._stale.is_on and not self._flight.data and self._answer_stale(data):
            return
        self.land()
        self._from_client_fully(data)

    def _hear_server(self, data: bytes) -> None:
        self._tally.sent_bytes += len(data)
        flight, now_s = self._flight, syscalls.monotonic()
        if flight.data and self._footing.trust.is_fresh_at(now_s) and not self._may_need_verification(now_s):
            answer = flight.answer(data)
            if flight.is_done and answer is not None and self.current is not None:
                # A frequent statement in a database without hazards is not even recorded.
                catalog, activity = self._catalog, self._activity
                shape = heads.hash_shape(flight.data, 5) if flight.is_simple else heads.hash_shape(flight.sql, 0)
                is_exempt = catalog.counts[shape] == 255 and now_s < catalog.due_s and not catalog.has_hazards
                if is_exempt and not (activity.texts or activity.needs_review):
                    self.current.held.unchecked_s = now_s
                elif not self._record_flight(self.current, answer, now_s):
                    answer = None
            if answer is not None:
                if answer:
                    if self.wire is not None:
                        self.wire.write(answer)
                    else:
                        self._client.write(answer)
                    if self._keeping is not None and not self._keeping.add(answer):
                        self._keeping = None
                if flight.is_done:
                    self._arrive(flight, now_s)
                    if self.hears_answers:
                        self.answered()
                return
        self.land()
        self._from_server_fully(data)

    def _record_flight(self, server: ServerConnection, answer: bytes, now_s: float) -> bool:
        """Record the completed batch; return False if the general path must check the session's state first."""
        self._activity.add(self._flight.text)
        if self._flight.status != _IDLE:
            return True
        if self._activity.dismiss(now_s):
            server.held.unchecked_s = now_s
            return True
        if self._keeping is not None and self._keeping.add(answer):
            self._keeping.done()
        return False

    def _may_need_verification(self, now_s: float) -> bool:
        server = self.current
        if server is None or (
            now_s - self._sent_s < _SLOW_COMMIT_S
            and server.cancelled_s < self._sent_s
            and not (server.commit_flags | self._requests.commit_flags) & _HIDES_WARNINGS
        ):
            return False
        return self._choose_requirement() is not None

    def _looks_quiet(self) -> bool:
        """Whether nothing is under way, and nothing about the session needs to be followed closely."""
        share, server, replies, ledger = self._share, self.current, self._replies, self._replies.ledger
        self._state.noted = None
        self._is_quiet = (
            self._may_fly
            and (server is not None or share is not None)
            and self._is_in_order()
            and ledger.is_quiet
            and ledger.status != m.IN_FAILED_TRANSACTION
            and replies.is_between_messages
            and self._client_cutter.is_empty
            and not self._state.pins
            and not (share is not None and self._state.prepared_by_sql)
            and not (server is not None and (server.on_hold or not server.stands() or self.lane.has_better(server)))
        )
        return self._is_quiet

    def _take_off(self, data: bytes) -> bool:
        """Send a batch of a common kind to the server; False: nothing was done."""
        flight, share, server = self._flight, self._share, self.current
        is_borrowed = False
        if not flight.begin(data, self._requests.texts):
            return False
        if flight.parse_end:
            if flight.name or not flight.bind_end:  # prepared for later use: its shape must be recorded
                flight.forget()
                return False
        elif self._state.stale and flight.bind_end and flight.name in self._state.stale:
            flight.forget()
            return False
        now_s = syscalls.monotonic()
        if (self._quarantine.is_on or self._commit_guard.is_on) and self._needs_full_way():
            flight.forget()
            return False
        is_idle = self._replies.ledger.status == _IDLE
        if is_idle and server is not None:
            if not self._footing.trust.is_fresh_at(now_s):
                flight.forget()
                return False
        elif server is None and share is not None and is_idle and not self._is_client_busy:
            if self._permit_version != self._door.version and not self._permit.is_in:
                self._renew_permit()
            server = self._borrow_at_once(share, now_s)
            is_borrowed = server is not None
            if server is None and not self._permit.is_in:
                former, self._place = self._place, None
                if self._surely_serves(now_s):
                    self._waiter = share.pool.stand_in_line(self, former, now_s)
                    if self._waiter is None and self._asks_gate_first(share) and self._stand_at_gate():
                        return True
                else:
                    self._waiter = hold_in_line(self.lane, share.pool, self, self._permit.traffic_class)
                if self._waiter is not None:
                    self._is_unused = False
                    if self._waiter.is_held:
                        share.pool.offer_places()
                    return True
        if server is not None and self._send(server, is_idle, now_s):
            return True
        if server is not None and share is not None and is_borrowed:
            self.current = None
            if self._stand_at_gate():
                share.pool.give_at(server, now_s)
                return True
            self.current = server
        flight.forget()
        return False

    def _asks_gate_first(self, share: Share) -> bool:
        """Whether a connection that is made for it now may be of no use."""
        gate = self._door.gate
        return gate.has_quota(self._permit) or (gate.is_full and not share.pool.idle)

    def go_in(self) -> bool:
        """The batch in flight has been let in after a wait: send it, or wait for a server; False: nothing was done."""
        share, now_s = self._share, syscalls.monotonic()
        if share is None or self._is_client_busy or self._needs_full_way() or not self._surely_serves(now_s):
            return False
        server = self._borrow_at_once(share, now_s)
        if server is not None:
            return self._send(server, True, now_s)
        former, self._place = self._place, None
        self._waiter = share.pool.stand_in_front(self, former, now_s)
        return self._waiter is not None

    def _surely_serves(self, now_s: float) -> bool:
        return self._footing.surely_serves(now_s) or self.lane.surely_serves()

    def _needs_full_way(self) -> bool:
        """Whether the statement of the flight may be a suspect, or a commit that is to be guarded."""
        if not (self._quarantine.is_on or self._commit_guard.is_on):
            return False
        flight, lane = self._flight, self.lane
        if lane.quarantine.is_on and lane.quarantine.holds(flight.text):
            return True
        return lane.guard.is_on and may_need_guard(flight.data[HEADER_BYTES:] if flight.is_simple else flight.sql)

    def _send(self, server: ServerConnection, is_idle: bool, now_s: float) -> bool:
        """Send the batch of the flight; False: nothing was done."""
        flight, share, permit, door = self._flight, self._share, self._permit, self._door
        data: bytes | None = flight.data
        if share is not None and not flight.is_simple:
            data = share.names.translate_at_once(flight, server.held, self._state.mark_now(), self._state.shapes)
        if data is None:
            return False
        may_enter = permit.is_in or (is_idle and self._permit_version == door.version)
        if not (may_enter and (permit.is_in or door.enter_at_once(permit, now_s))):
            return False
        if not is_idle:
            self._asked_ms = now_s * 1000
            permit.goes_on(self._asked_ms)
        self._sent_s = now_s
        flight.keeps_uncommitted = not is_idle and self._state.has_uncommitted
        self._is_unused = False
        self._keeping = self._begin_keeping() if is_idle and self._stale.is_on else None
        if server.wire is not None:
            server.wire.write(data)
        else:
            server.output.write(data)
        return True

    def _borrow_at_once(self, share: Share, now_s: float) -> ServerConnection | None:
        """A shared server that needs to be told nothing, nor the client of it."""
        server = share.peek_at_once(self._state, now_s)
        if server is None or not self._replies.begin_at_once(server.parameters, server.held):
            return None
        share.pool.take_shown()
        self._has_at_once(share, server)
        return server

    def _has_at_once(self, share: Share, server: ServerConnection) -> None:
        share.names.attached()
        server.on_hold = False
        self.current = server
        server.hand_to(self)

    def served(self, server: ServerConnection, waiter: Waiter, now_s: float) -> None:
        """The session was in line, and has this shared server now."""
        self._waiter = None
        self._tally.waited_ms += (now_s - waiter.since_s) * 1000
        if waiter.is_held:
            release(self.lane, waiter, self._permit.traffic_class)
        share, replies, flight = self._share, self._replies, self._flight
        is_ready = (
            share is not None
            and self._footing.trust.is_fresh_at(now_s)
            and not (self._is_client_busy or self._needs_full_way())
            and share.is_there(self._state, server)
            and replies.begin_at_once(server.parameters, server.held)
        )
        if share is not None and is_ready:
            self._has_at_once(share, server)
            if self._permit.is_in:
                self._permit.begins(now_s * 1000)
            if self._send(server, True, now_s):
                self._place = waiter
                return
            self.current = None
        server.detach()
        if share is not None and is_ready and self._stand_at_gate():
            self._place = waiter
            asyncio.get_running_loop().call_soon(share.pool.pass_on, server)  # not now: all in line may have to wait
            return
        data = flight.data
        flight.forget()
        self._is_quiet = False
        # In a task: if it may not go in now, the connection is the next one's, and so on through the line.
        waiter.in_a_task()
        waiter.give_to_task(server)
        self._wait_fully(data, waiter)

    def waited_in_vain(self) -> None:
        """The session was in line for as long as it may."""
        data, waiter, self._waiter = self._flight.data, self._waiter, None
        if waiter is not None and waiter.is_held:
            release(self.lane, waiter, self._permit.traffic_class)
        self._flight.forget()
        self._is_quiet = False
        self._refuse_fully(data)

    def _arrive(self, flight: Flight, now_s: float) -> None:
        """The answer is complete: what the full way would have noted, and nothing is under way any more."""
        share, state = self._share, self._state
        keeping, self._keeping = self._keeping, None
        if keeping is not None and flight.status == _IDLE:
            keeping.done()
        flight.is_noted = flight.parse_end > 0 and state.noted is flight.parse
        is_new = (flight.parse_end > 0 and not flight.is_noted) and (
            state.prepared.get(flight.name) is not flight.parse
            or self._requests.texts.get(flight.name) is not flight.sql
        )
        if flight.is_simple:
            if state.prepared:
                state.closed(b"")  # a simple Query takes the unnamed statement away
            if share is not None and share.names.has_made:
                share.names.sent_query_at_once()
        elif share is not None and self.current is not None:
            share.names.sent_at_once(flight, self.current.held, state.mark_now(), is_new)
        if is_new:
            self._requests.texts[flight.name] = flight.sql
            state.parsed(flight.name, flight.parse)
        if flight.parse_end and not flight.is_noted:
            state.noted = flight.parse
        flight.forget()
        if share is not None and (share.names.is_supposed or share.names.is_unsure):
            share.names.settled(state.prepared)
        ledger = self._replies.ledger
        was, ledger.status = ledger.status, flight.status
        if flight.status != _IDLE:
            self._permit.rests(now_s * 1000)
            if flight.bind_end:
                self._requests.portals[flight.portal] = (flight.sql, ())
            return
        if self._requests.portals:
            self._requests.ended()
        if was != _IDLE:
            state.ended(_IDLE, failed=False)
        self._door.went_out(self._permit, now_s)
        if share is not None:
            self._give_back(share, now_s)

    def _give_back(self, share: Share, now_s: float) -> None:
        """As `settle`, for a session of which it is known that it is quiet."""
        server = self.current
        if server is None or self._is_client_busy or server.cancels or server.is_full or server.is_doubtful:
            self.settle()
            return
        self.current = None
        server.status = _IDLE
        share.give_back(self._state, server, now_s)

    def land(self) -> None:
        """Go on in the full way."""
        self._is_quiet = False
        flight = self._flight
        if not flight.data:
            return
        if self._at_gate is not None:
            data, waiting, self._at_gate = flight.data, self._at_gate, None
            flight.forget()
            self._wait_at_gate_fully(data, waiting)
            return
        if self._waiter is not None:
            data, waiter, self._waiter = flight.data, self._waiter, None
            flight.forget()
            waiter.in_a_task()
            self._wait_fully(data, waiter)
            return
        self._keeping = None
        data, server, ledger = flight.data, self.current, self._replies.ledger
        self._unanswered = data if ledger.status == _IDLE and flight.has_told_nothing else b""
        if not flight.is_done:
            self._activity.add(flight.text)
        messages, seen, rest = flight.told()
        flight.forget()
        for kind, start, end in messages:
            owed = self._requests.read(kind, data, start, end)
            if self._share is not None and server is not None:
                self._share.names.send(kind, owed, data[start:end], server.held, ledger, self._state.mark)
            ledger.sent(kind, owed)
        if seen:
            self._replies.take(seen)
        self._replies.hold(rest)
