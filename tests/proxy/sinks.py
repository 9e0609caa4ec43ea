"""One session between two sinks: the real classes of the proxy, a client that only listens and servers that make up
their answers from what they are sent.

What a world does follows from its events alone, so that two worlds can be compared event by event.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from holdfast.model.settings import ListenerSettings, ProxySettings, StoreSettings
from holdfast.model.suspect import Standing, Suspect
from holdfast.proxy.client import Client, Endpoint
from holdfast.proxy.counters import ClassCounters
from holdfast.proxy.footing import Trust
from holdfast.proxy.lane import Lane, Purpose
from holdfast.proxy.pool import Waiter
from holdfast.proxy.reactor import Reactor
from holdfast.proxy.relay import Relay
from holdfast.proxy.routing import Routing, Target
from holdfast.proxy.users import Users
from holdfast.wire import messages as m
from holdfast.wire import sharing as wire_sharing
from holdfast.wire import state as wire_state
from holdfast.wire.fingerprint import fingerprint
from holdfast.wire.loss import judge_loss
from holdfast.wire.owed import Owed
from holdfast.wire.startup import Login
from tests.proxy.backend import Backend, Sink


class Session(Relay):
    """With a dictionary, so that `World` can look on."""

    place: Waiter | None = None
    """Where a task of it waits that was not the first to do so."""

    def _wait_fully(self, data: bytes, waiter: Waiter) -> None:
        self.place = waiter
        super()._wait_fully(data, waiter)

    def _begin_state_check(self, response: bytes) -> bool:
        """Skip it: these servers have no catalog."""
        self._activity.clear()
        return False

    def leave_place(self) -> None:
        """What comes once the task has ended."""
        place, self.place = self.place, None
        if place is not None and self.pool is not None:
            self._forsake(place, self.pool)


class Soon:
    """What comes in the next turn of the event loop, but for tasks, which are given none."""

    NAMES = ("pass_on", "_told_at_gate")

    def __init__(self) -> None:
        self._loop = cast(Any, asyncio.get_running_loop())
        self._call_soon = self._loop.call_soon
        self._pending: list[tuple[Any, tuple[Any, ...]]] = []
        self._loop.call_soon = self._remember

    def close(self) -> None:
        self._loop.call_soon = self._call_soon

    def run(self) -> None:
        while self._pending:
            callback, arguments = self._pending.pop(0)
            callback(*arguments)

    def _remember(self, callback: Any, *arguments: Any, context: Any = None) -> Any:
        if getattr(callback, "__name__", "") in self.NAMES:
            self._pending.append((callback, arguments))
            return None
        return self._call_soon(callback, *arguments, context=context)


class World:
    """One session and its servers. Needs a running event loop, which is given no turn."""

    def __init__(self, pooling: str, *, fast: bool, guard: bool = False) -> None:
        self._soon = Soon()
        self._sock, self._other = socket.socketpair()
        settings = ProxySettings(
            proxy=ListenerSettings(
                users_file=Path("unused"), write_port=1, read_port=2, pooling=cast(Any, pooling), pool_size=3
            ),
            store=StoreSettings(endpoints=("http://127.0.0.1:1",)),
        )
        self._target = Target("n1", "127.0.0.1", 1, 1, True)
        self._reactor = Reactor()
        self.trust = Trust()
        self.lane = Lane(Purpose.WRITE, self._reactor, Routing("main"), Users.parse(""), settings, trust=self.trust)
        self.lane.routing.primary = lambda: self._target  # type: ignore[method-assign]
        self.lane.guard.is_on, self.lane.guard._name = guard, "token"
        self._fast = fast
        self.begin()

    def begin(self) -> None:
        """A session begins; of a former one only what the lane knows is left."""
        wire_state._taints, wire_sharing._changes = itertools.count(1), itertools.count(1, 0)
        self.sink = Sink(self._sock)
        self.client = Client(cast(Endpoint, None), self.lane)
        self.client._transport = self.sink
        login = Login(0, {"user": "app", "database": "app", "application_name": "test"}, ())
        self.relay = Session(self.client, self.lane, login, 1, b"key!")
        self.relay._may_fly = self._fast
        self.relay._catalog.due_s = self.relay._catalog.affordable_s = math.inf
        land = self.relay.land

        def count() -> None:
            self.landings += bool(self.relay._flight.data)
            land()

        self.relay.land = count  # type: ignore[method-assign]
        self.client.relay = self.relay
        self.backends: list[Backend] = []
        self.held_back = b""
        self.flights = self.landings = self.waits = self.gated = self.refused_at_gate = 0
        if self.relay.pool is None:
            self.relay.begin(self._new_server().connection, {"x": "y"})
        else:
            self.relay.begin(None, {"x": "y"})
            for _ in range(2):
                self._new_pooled()

    def close(self) -> None:
        for task in (self.relay._attaching, self.lane.guard._asking):
            if task is not None:
                task.cancel()
        self._soon.close()
        self._reactor.close()
        self._sock.close()
        self._other.close()

    def _new_server(self) -> Backend:
        backend = Backend(self._target, Sink(self._sock), {"x": "y"})
        backend.connection.held.application_name = "test"
        self.backends.append(backend)
        return backend

    def _new_pooled(self) -> None:
        pool = self.relay.pool
        if pool is not None and pool.open < pool.limits.size:
            pool.open += 1
            server = self._new_server().connection
            pool.made(server)
            pool.give(server)

    # events

    def send(self, data: bytes, kept: int) -> None:
        """The client sends all but the last bytes of it, after what it kept before."""
        data = self.held_back + data
        kept = min(kept, len(data))
        self.held_back = data[len(data) - kept :]
        if kept < len(data):
            self.client.data_received(data[: len(data) - kept])
            self.flights += bool(self.relay._flight.data)

    def answer(self, percent: int) -> None:
        """A part of what the servers have to say arrives."""
        for backend in self.backends:
            count = -(-len(backend.pending) * percent // 100)
            if count and not backend.sink.is_closing():
                part = bytes(backend.pending[:count])
                del backend.pending[:count]
                backend.connection.data_received(part)

    def lose(self) -> None:
        """The server of the moment breaks."""
        server = self.relay.current
        if server is not None:
            server.connection_lost(None)

    def attach(self) -> None:
        """A session that waits for a server gets one."""
        relay = self.relay
        if (relay._attaching is None and relay._waiter is None) or self._at_gate() is not None:
            self._new_pooled()
            return
        if not self.trust.is_fresh():
            relay.land()
        relay.leave_place()
        backend = self._new_server()
        if relay.pool is not None:
            relay.pool.open += relay.pool.open < relay.pool.limits.size  # else it is one of those that others had
            relay.pool.made(backend.connection)
        if relay._waiter is not None and relay.pool is not None:
            self.waits += 1
            relay.pool.give(backend.connection)
        if relay._attaching is not None:
            relay._attaching.cancel()
            self._leave_line()
            relay.place = None  # if it was given a connection there, this is it
            relay._go_on(backend.connection)

    def crowd(self) -> None:
        """Others have taken all the connections that are shared; nobody can while the primary is not believed."""
        pool = self.relay.pool
        if pool is not None and self.trust.is_fresh():
            while pool.take() is not None:
                pass
            pool.open = max(pool.open, pool.limits.size)

    def _cancel_wait(self, task: asyncio.Task[None]) -> None:
        task.cancel()
        self.relay.leave_place()
        self._leave_line()

    def _leave_line(self) -> None:
        """What a task that was cancelled does in its next turn, which it is not given."""
        pool = self.relay.pool
        while pool is not None and pool._waiting:
            waiter = pool._waiting.first
            pool._waiting.remove(waiter)
            waiter.forsake(pool)

    def give_up(self) -> None:
        """A session that waits has waited for too long."""
        relay, at_gate = self.relay, self._at_gate()
        if at_gate is not None:
            self.refused_at_gate += 1
            self.lane.admission.gate.withdraw(relay._permit)
            del self.lane.admission._waiters[relay._permit]
            at_gate.set_result(m.error("53400", "it waited for too long"))
            self._go_in(at_gate)
        elif relay._waiter is not None:
            relay.waited_in_vain()
        elif relay._attaching is not None:
            self._cancel_wait(relay._attaching)
            relay._refusal = self.lane.waited_in_vain(relay.pool, relay.traffic_class)
            relay._go_on(None)

    def shut(self) -> None:
        """Nobody else is let into the database."""
        self.lane.admission.gate.limit = 0

    def open(self) -> None:
        """Everybody is."""
        at_gate = self._at_gate()
        self.lane.admission.gate.limit = None
        self.lane.admission._let_in()
        if at_gate is not None:
            self._go_in(at_gate)

    def _at_gate(self) -> asyncio.Future[Any] | None:
        """What the session waits for there."""
        waiting: asyncio.Future[Any] | None = self.lane.admission._waiters.get(self.relay._permit)
        return waiting

    def _go_in(self, waiting: asyncio.Future[Any]) -> None:
        """What a task does that waited at the gate."""
        relay = self.relay
        if relay._attaching is None:
            self.gated += 1
            return
        relay._attaching.cancel()
        relay._refusal = waiting.result()
        if relay._refusal is not None:
            self.lane.counters.shed(relay.traffic_class)
        if relay.current is None and relay._share is None:
            self.lane.admission.give_back(relay._permit)
        relay._go_on(None)

    def cancel(self) -> None:
        server = self.relay.cancel()
        if server is not None:
            server.cancels += 1

    def cancelled(self) -> None:
        """All requests to cancel have arrived."""
        for backend in self.backends:
            backend.connection.cancels = 0
        self.relay.settle()

    def doubt(self, fresh: bool) -> None:
        """Whether the primary may be believed changes."""
        self.trust.until_s = math.inf if fresh else -math.inf
        if fresh:
            self.relay.reroute()
            self.lane.pools.reroute()

    def suspect(self, sql: bytes, standing: Standing) -> None:
        """A statement is suspected of the loss of a primary, and of no other one."""
        key, text = fingerprint(sql)
        self.lane.quarantine.are([Suspect(key, text, (1,), standing, "suspect.crashed", 1, 1, 0)])

    def busy(self, busy: bool) -> None:
        """The client reads slowly, or does not any more."""
        self.relay.client_busy(busy)

    def full(self, full: bool) -> None:
        """The server of the moment takes nothing, or all take again."""
        for backend in self.backends:
            if not full and backend.connection.is_full:
                backend.connection.resume_writing()
        if full and self.relay.current is not None:
            self.relay.current.pause_writing()

    def let_go(self) -> None:
        self.relay.mark_unused()
        self.relay.let_go()

    def say(self, data: bytes) -> None:
        """The server of the moment says something of its own accord, or all do."""
        for backend in self.backends:
            backend.pending += data

    def rest(self) -> None:
        """Nothing happens."""

    def look(self) -> None:
        """The session has to go on in the full way."""
        self.relay.land()

    def leave(self) -> None:
        self.relay.client_lost()
        self._leave_line()

    # comparing

    def heard(self) -> tuple[object, ...]:
        """All that the two sides have been told."""
        self._soon.run()
        if self.relay._waiter is None and self.relay._attaching is None:
            self.relay.leave_place()  # of a wait that was cancelled after it had been given one
            self._leave_line()
        for backend in self.backends:
            backend.listen()
        servers = tuple((bytes(b.sink.written), tuple(b.sink.told)) for b in self.backends)
        return bytes(self.sink.written), tuple(self.sink.told), servers

    def _on_trial(self) -> list[dict[str, object]]:
        """Of the suspects all but what follows from the time that has passed."""
        return [{name: v for name, v in entry.items() if name != "limit"} for entry in self.lane.quarantine.status()]

    def _counted(self) -> dict[str, object]:
        """What was counted but for holds: on the full way a task counts them, and is given no turn."""
        counters = self.lane.counters
        classes = {name: replace(counted, held=0) for name, counted in counters.classes.items()}
        met = {name: counted for name, counted in classes.items() if counted != ClassCounters()}
        return counters.status() | {"statements_held": 0, "classes": met}

    def known(self) -> dict[str, object]:
        """All that the session knows, in the terms of the full way."""
        relay = self.relay
        relay.land()
        ledger, state, replies, share = relay._ledger, relay._state, relay._replies, relay._share
        names = share.names if share is not None else None
        ids = {id(backend.connection): number for number, backend in enumerate(self.backends)}
        pool = relay.pool
        # For a connection whose place is reserved, or not yet; on the fast way it may have been let in before.
        waits, gate = relay._attaching is not None, self.lane.admission.gate
        return {
            "ledger": (ledger.status, ledger.in_batch, ledger.skipping, ledger.executed, ledger.batch_failed),
            "copying": (ledger.is_copying_in, ledger.may_answer_more),
            "owed": [_described(owed) for owed in ledger.pending()],
            "loss": judge_loss(ledger),
            "reported": replies.reported,
            "given up": (replies.given_up, replies.is_unconfirmed),
            "cut": (replies._cutter._rest, replies._cutter._remaining, relay._client_cutter._rest),
            "settings": list(state.settings.items()),
            "prepared": state.prepared,
            "by sql": state.prepared_by_sql,
            "pins": state.pins,
            "uncommitted": state._uncommitted,
            "mark": state.mark,
            "texts": relay._requests.texts,
            "portals": relay._requests.portals,
            "names": None if names is None else (names._made, names._told, names._unnamed_is_there),
            "held": [
                (held.application_name, held.settings, list(held.prepared))
                for held in (backend.connection.held for backend in self.backends)
            ],
            "server": None if relay.current is None else ids[id(relay.current)],
            "pool": None if pool is None else ([ids[id(server)] for server in pool.idle], waits or pool.open),
            "gate": (relay._permit.is_in and not waits, gate.inside - (relay._permit.is_in and waits), gate.done),
            "quarantine": (self._on_trial(), relay._custody.cell is not None),
            "orphans": len(self.lane.orphans),
            "counters": self._counted(),
            "flags": (relay._is_over, relay._is_discarding, relay._withheld, relay._lost_transaction, relay._refusal),
            "waits": waits,
        }


def _described(owed: Owed) -> tuple[object, ...]:
    return tuple(getattr(owed, name) for name in Owed.__slots__)
