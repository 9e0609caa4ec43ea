"""How a statement of a session gets into the database: by the quarantine first, then by the gate, then to a server."""

from __future__ import annotations

import asyncio
import time
from abc import abstractmethod
from collections.abc import Coroutine, Mapping
from dataclasses import replace
from itertools import takewhile
from typing import TYPE_CHECKING

from holdfast.core.admission.deadlines import Wait
from holdfast.proxy.admission import Waiting
from holdfast.proxy.answers import idle_for_too_long, not_answered
from holdfast.proxy.fates import Fate
from holdfast.proxy.holds import HoldEnded, release
from holdfast.proxy.pool import Pool, Waiter
from holdfast.proxy.server import ServerConnection, ServerRefused
from holdfast.proxy.state_check import StateCheckingPath
from holdfast.wire import messages as m
from holdfast.wire.effects import Pin
from holdfast.wire.held import NONE
from holdfast.wire.loss import judge_loss
from holdfast.wire.named import class_in
from holdfast.wire.owed import Reply
from holdfast.wire.replies import Replies
from holdfast.wire.startup import Login
from holdfast.wire.state import ReplayStep

if TYPE_CHECKING:
    from holdfast.proxy.client import Client

_RUNS = frozenset((m.QUERY, m.EXECUTE))


class Entry(StateCheckingPath):
    """The waiting of a session, for whatever it may be."""

    __slots__ = ("_attaching", "_began_to_wait_s", "_last_word", "_refusal")

    _attaching: asyncio.Task[None] | None
    _refusal: m.Report | None
    _last_word: m.Report | None
    _withheld: bytes
    _is_forwarding: bool
    _began_to_wait_s: float

    @abstractmethod
    def _fail(self, kind: int, report: m.Report, batch: bytes = b"") -> Fate:
        """Answer a statement with an error of our own; the session goes on.

        ``batch`` is all that was sent, the statement first, where an older answer may be given in its place.
        """

    @abstractmethod
    def _go_on(self, server: ServerConnection | None) -> None:
        """The wait is over."""

    # what it wants (`holds.Wanted`)

    @property
    def server_parameters(self) -> dict[str, str]:
        """The client's own start-up parameters."""
        return self._login.parameters

    @property
    def pool(self) -> Pool | None:
        """Where its servers come from, if it shares them."""
        return self._share.pool if self._share is not None else None

    @property
    def traffic_class(self) -> str:
        """The class that the policy gave it when it last asked to be let in."""
        return self._permit.traffic_class

    def steps(self, server: ServerConnection) -> list[ReplayStep]:
        """What a server must be told."""
        return self._steps_for(server, self._ledger.status)

    def _steps_for(self, server: ServerConnection, status: int) -> list[ReplayStep]:
        if self._share is not None:
            return self._share.steps(self._state, server, status)
        return self._state.replay(status)

    def mark_stale(self, names: set[bytes]) -> None:
        """Record the prepared statements that the new server could not prepare with their original shape."""
        self._state.stale = self._state.substituted = frozenset(names) or NONE

    # for a server

    def _wait_fully(self, data: bytes, waiter: Waiter) -> None:
        self._note_asked(data)
        self._client_cutter.hold(data)
        self._wait(self._attach(waiter))
        pool = self.pool
        if self._attaching is not None and pool is not None:
            self._attaching.add_done_callback(lambda task: self._forsake(waiter, pool))

    def _forsake(self, waiter: Waiter, pool: Pool) -> None:
        release(self.lane, waiter, self.traffic_class)
        waiter.forsake(pool)

    def _stand_at_gate(self) -> bool:
        admission = self.lane.admission
        if self._permit.is_in or self._permit_version != admission.version or admission.enter(self._permit):
            return False
        asked = admission.queue(self._permit)
        if isinstance(asked, m.Report):
            self._turned_away(asked)
        else:
            self._at_gate = asked
            asked.add_done_callback(self._told_at_gate)
        return True

    def _told_at_gate(self, waiting: Waiting) -> None:
        if self._at_gate is not waiting:  # a task waits for it
            return
        self._at_gate, refusal = None, waiting.result()
        if refusal is not None:
            self._turned_away(refusal)
        elif not self.go_in():
            self._go_in_fully()

    def _turned_away(self, refusal: m.Report) -> None:
        self.lane.counters.shed(self._permit.traffic_class)
        self._refusal = refusal
        self._go_in_fully()

    def _go_in_fully(self) -> None:
        data = self._flight.data
        self._flight.forget()
        self._is_quiet = False
        self._from_client_fully(data)

    def _wait_at_gate_fully(self, data: bytes, waiting: Waiting) -> None:
        self._note_asked(data)
        self._client_cutter.hold(data)
        self._wait(self._go_in(waiting))

    def _refuse_fully(self, data: bytes) -> None:
        self._refusal = self.lane.waited_in_vain(self.pool, self.traffic_class)
        self._from_client_fully(data)

    async def _attach(self, waiter: Waiter | None = None) -> None:
        server: ServerConnection | None = None
        asked_s = time.time()
        try:
            server = await self.lane.acquire(self, waiter=waiter)
        except HoldEnded as ended:
            self._refusal = ended.report
        except ServerRefused as refused:
            self._attaching = None
            self.end(replace(refused.report, severity="FATAL"))
            return
        if server is not None and self._permit.is_in:
            has_place = self._permit.begins(time.monotonic() * 1000)
            # After a slow login it asks again. Not after a wait for others' connections: that could go on for ever.
            if not has_place and server.since_s >= asked_s:
                self.lane.admission.put_off(self._permit)
        self._go_on(server)

    def hold_begun(self) -> None:
        """Its place is of no use without a server, and clients of other databases may wait for it."""
        self.lane.admission.put_off(self._permit)

    # for the console

    @property
    def login(self) -> Login:
        """What the client logged in with."""
        return self._login

    @property
    def client(self) -> Client:
        """Its connection."""
        return self._client

    @property
    def reported(self) -> Mapping[str, str]:
        """The parameters that the client was told."""
        return self._replies.reported

    @property
    def asked_s(self) -> float:
        """When its last statement began, in seconds since 1970; before its login if none did."""
        return time.time() - time.monotonic() + max(self._permit.since_ms, self._asked_ms) / 1000

    # for `deadlines`

    def wait_at_server(self) -> Wait | None:
        """What it waits for at its server; None: nothing, or it is the proxy or a slow reader that keeps it waiting."""
        if self.current is None or self._withheld or self._is_client_busy:
            return None
        ledger, began = self._ledger, (self._permit.since_ms, self._asked_ms)
        if self._flight.data or ledger.head is not None or self._deferred:
            batch = takewhile(lambda owed: owed.reply is not Reply.SYNC, ledger.pending())
            statements = max(1, sum(owed.reply is Reply.EXECUTE for owed in batch))
            text, _ = self.in_flight() or (b"", 0.0)
            return Wait((began, ledger.head), statements, text)
        is_idle = ledger.is_between_statements and self._attaching is None
        return Wait(began, 0) if is_idle and ledger.status != m.IDLE else None

    def may_take_another_name(self) -> bool:
        """Whether what is under way may change its application_name, of which the server tells only afterwards."""
        self.land()
        texts = (text for owed in self._ledger.pending() for text in (owed.sql, *owed.values) if text)
        return any(b"application_name" in text.lower() for text in texts)

    def give_up(self, limit: str, *, is_idle: bool) -> bool:
        """End the session for a ``limit``, which is in words; False: it commits, and that has no limit."""
        self.land()
        if self._is_committing:
            return False
        may_commit = self.current is not None and self.current.target.is_primary and judge_loss(self._ledger).unknown
        report = idle_for_too_long(limit) if is_idle else not_answered(limit, may_commit=may_commit)
        self.end(None if self._replies.inside_frame else report)
        return True

    # waiting

    def _wait(self, until: Coroutine[None, None, None]) -> None:
        self._began_to_wait_s = time.monotonic()
        self._attaching = asyncio.get_running_loop().create_task(until)
        self._attaching.add_done_callback(self._has_waited)

    def _has_waited(self, task: asyncio.Task[None]) -> None:
        self._tally.waited_ms += (time.monotonic() - self._began_to_wait_s) * 1000
        if not task.cancelled() and task.exception() is not None:
            self.end(None)  # what nobody foresaw: a client that is told nothing waits for ever
            task.result()  # so the event loop tells of it

    @property
    def waits_since_s(self) -> float | None:
        """Since when its statement has waited to be sent, on the monotonic clock; None: none waits."""
        if self._waiter is not None:
            return self._waiter.since_s
        if self._at_gate is not None:
            return self._permit.since_ms / 1000
        return self._began_to_wait_s if self._attaching is not None else None

    def _stop_waiting(self, task: asyncio.Task[None]) -> None:
        task.cancel()
        if self._ledger.head is None:  # else it is the place of what runs before
            self.lane.admission.withdraw(self._permit)
        self._leave_quarantine()

    @property
    def _has_locks(self) -> bool:
        """Whether others may wait for what the session has open."""
        ledger = self._ledger
        if ledger.status != m.IDLE or Pin.ADVISORY_LOCK in self._state.pins:
            return True
        return ledger.in_batch and (ledger.executed or any(owed.reply is Reply.EXECUTE for owed in ledger.pending()))

    def _leave_quarantine(self) -> None:
        """Of what the session has let in, or waits for, nothing is to be learnt."""
        self.lane.quarantine.left(self._custody)

    def _turn_away(self, kind: int, report: m.Report, batch: bytes = b"") -> Fate:
        """Refuse a statement.

        In a transaction the session ends: else the rest of it could be committed without the statement. So it does in
        the middle of a batch, of which the server has the beginning.
        """
        if self._ledger.is_between_statements and self._ledger.status != m.IN_TRANSACTION:
            return self._fail(kind, report, batch)
        self._last_word = m.fatal(report.sqlstate, report.text, detail=report.detail, hint=report.hint)
        return Fate.END

    def _pass_quarantine(self, kind: int, buffer: bytes, start: int, end: int) -> Fate:
        """A suspect waits for its turn; whoever has something open that others may wait for does not wait himself."""
        if self._ledger.status == m.IN_FAILED_TRANSACTION:
            return Fate.FORWARD  # nothing runs there
        sql = self._requests.text_of(kind, buffer, start, end)
        may_wait, is_run, is_first = not self._has_locks, kind in _RUNS, self._ledger.is_between_statements
        asked = self.lane.quarantine.ask(
            self._custody, sql, self._permit, may_wait=may_wait, is_run=is_run, is_first=is_first
        )
        if asked is None:
            return Fate.FORWARD
        if isinstance(asked, m.Report):
            self.lane.counters.shed(self._permit.traffic_class)
            return self._turn_away(kind, asked, buffer[start:])
        self.settle()
        self._wait(self._go_in(asked))
        return Fate.QUEUE

    def _classify(self, kind: int, buffer: bytes, start: int, end: int) -> None:
        """Before a statement asks for a server and a place: whose they are to be."""
        admission = self.lane.admission
        text = self._requests.text_of(kind, buffer, start, end) if admission.heeds_comments else None
        named = class_in(text) if text else ""
        if named or self._permit_version != admission.version:
            self._renew_permit(named)

    def _enter(self, kind: int, buffer: bytes, start: int) -> Fate:
        """Ask for a place; whoever has something open that others may wait for is let in without."""
        admission = self.lane.admission
        if admission.enter(self._permit, must=self._has_locks):
            return Fate.FORWARD
        self.settle()  # nobody keeps a shared server while he waits to be let in
        waiting = admission.queue(self._permit)
        if isinstance(waiting, m.Report):
            self.lane.counters.shed(self._permit.traffic_class)
            return self._fail(kind, waiting, buffer[start:])
        self._wait(self._go_in(waiting))
        return Fate.QUEUE

    async def _go_in(self, waiting: Waiting) -> None:
        self._refusal = await waiting
        if self._refusal is not None:
            self.lane.counters.shed(self._permit.traffic_class)
        if self.current is None and self._share is None:
            self.lane.admission.put_off(self._permit)
        self._go_on(None)

    def _note_beginning(self) -> None:
        """A statement begins inside of an open transaction."""
        if self._ledger.status != m.IDLE and self._ledger.is_between_statements:
            self._asked_ms = time.monotonic() * 1000
            self._permit.goes_on(self._asked_ms)

    def _note_end(self, replies: Replies) -> None:
        """Statements have ended, maybe with their transaction."""
        if replies.ended > replies.is_over:
            self._permit.rests(time.monotonic() * 1000, replies.ended - replies.is_over)
        if replies.is_over:
            self.lane.admission.leave(self._permit)

    def vacate(self) -> bool:
        """Give up the server if nothing is under way on it, also while a statement waits for leave to begin there.

        Returns whether nothing is under way. A session with something that cannot be moved keeps its server.
        """
        server = self.current
        if server is None:
            return True
        if self._flight.data or not self._ledger.is_idle or self._withheld or self._inspection or not server.is_settled:
            return False
        self.land()
        if self._state.pins or self._replies.inside_frame:
            return True
        self.current, self._is_forwarding = None, False
        self._requests.ended()
        server.close()
        return True
