"""One session between two sinks: the real classes of the proxy, a client that only listens and servers that make up
their answers from what they are sent.

What a world does follows from its events alone, so that two worlds can be compared event by event.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import socket
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from holdfast.config.settings import DcsSettings, ListenerSettings, ProxySettings
from holdfast.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.pgwire import messages as m
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.client import ProxyClient, ProxyContext
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.pool.counters import ClassCounters
from holdfast.proxy.pool.pool import PoolWaiter
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.protocol import session_state as wire_state
from holdfast.proxy.protocol import shared_statements as wire_sharing
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.response_queue import PendingResponse
from holdfast.proxy.routing.route_cache import LeaseDeadline
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.proxy.session.session import Session
from holdfast.proxy.session.state_check import StateCheck
from holdfast.sql.fingerprint import fingerprint
from tests.support.proxy.fake_backend import Backend, Sink


class SkippedStateCheck(StateCheck):
    """State check for fake servers, which have no catalog."""

    def begin(self, response: bytes, terminate: Callable[[m.ErrorReport], None]) -> bool:
        self._session.activity.clear()
        return False


class ObservedSession(Session):
    """With a dictionary, so that `World` can look on."""

    place: PoolWaiter | None = None
    """Where a task of it waits that was not the first to do so."""

    def _wait_for_server_in_task(self, data: bytes, waiter: PoolWaiter) -> None:
        self.place = waiter
        super()._wait_for_server_in_task(data, waiter)

    def leave_place(self) -> None:
        """What comes once the task has ended."""
        place, self.place = self.place, None
        if place is not None and self.pool is not None:
            self._abandon_waiter(place, self.pool)


class Soon:
    """What comes in the next turn of the event loop, but for tasks, which are given none."""

    NAMES = ("put_callback", "_on_admission_result")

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
                users_file=Path("unused"), write_port=1, read_port=2, pool_mode=cast(Any, pooling), default_pool_size=3
            ),
            dcs=DcsSettings(endpoints=("http://127.0.0.1:1",)),
        )
        self._target = ServerTarget("n1", "127.0.0.1", 1, 1, True)
        self._reactor = Reactor()
        self.trust = LeaseDeadline()
        self.lane = Endpoint(
            EndpointKind.WRITE,
            self._reactor,
            Routing("main"),
            UserRegistry.parse(""),
            settings,
            lease_deadline=self.trust,
        )
        self.lane.routing.get_primary = lambda: self._target  # type: ignore[method-assign]
        self.lane.commit_tracker.is_enabled, self.lane.commit_tracker._token_prefix = guard, "token"
        self._fast = fast
        self.begin()

    def begin(self) -> None:
        """A session begins; of a former one only what the lane knows is left."""
        wire_state._transaction_key_counter, wire_sharing._change_counter = itertools.count(1), itertools.count(1, 0)
        self.sink = Sink(self._sock)
        self.client = ProxyClient(cast(ProxyContext, None), self.lane)
        self.client._transport = self.sink
        login = StartupMessage(0, {"user": "app", "database": "app", "application_name": "test"}, ())
        self.relay = ObservedSession(self.client, self.lane, login, 1, b"key!")
        self.relay._state_check = SkippedStateCheck(self.relay)
        self.relay.is_fast_path_allowed = self._fast
        self.relay.catalog.due_s = self.relay.catalog.budget_available_s = math.inf
        land = self.relay.fall_back

        def count() -> None:
            self.landings += bool(self.relay.fast_batch.data)
            land()

        self.relay.fall_back = count  # type: ignore[method-assign]
        self.client.session = self.relay
        self.backends: list[Backend] = []
        self.held_back = b""
        self.flights = self.landings = self.waits = self.gated = self.refused_at_gate = 0
        if self.relay.pool is None:
            self.relay.start(self._new_server().connection, {"x": "y"})
        else:
            self.relay.start(None, {"x": "y"})
            for _ in range(2):
                self._new_pooled()

    def close(self) -> None:
        for task in (self.relay._wait_task, self.lane.commit_tracker._lookup_task):
            if task is not None:
                task.cancel()
        self._soon.close()
        self._reactor.close()
        self._sock.close()
        self._other.close()

    def _new_server(self) -> Backend:
        backend = Backend(self._target, Sink(self._sock), {"x": "y"})
        backend.connection.backend_state.application_name = "test"
        self.backends.append(backend)
        return backend

    def _new_pooled(self) -> None:
        pool = self.relay.pool
        if pool is not None and pool.open_count < pool.limits.size:
            pool.open_count += 1
            server = self._new_server().connection
            pool.add_connection(server)
            pool.put(server)

    # events

    def send(self, data: bytes, kept: int) -> None:
        """The client sends all but the last bytes of it, after what it kept before."""
        data = self.held_back + data
        kept = min(kept, len(data))
        self.held_back = data[len(data) - kept :]
        if kept < len(data):
            self.client.data_received(data[: len(data) - kept])
            self.flights += bool(self.relay.fast_batch.data)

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
        server = self.relay.server
        if server is not None:
            server.connection_lost(None)

    def attach(self) -> None:
        """A session that waits for a server gets one."""
        relay = self.relay
        if (relay._wait_task is None and relay._waiter is None) or self._at_gate() is not None:
            self._new_pooled()
            return
        if not self.trust.is_valid():
            relay.fall_back()
        relay.leave_place()
        backend = self._new_server()
        if relay.pool is not None:
            relay.pool.open_count += (
                relay.pool.open_count < relay.pool.limits.size
            )  # else it is one of those that others had
            relay.pool.add_connection(backend.connection)
        if relay._waiter is not None and relay.pool is not None:
            self.waits += 1
            relay.pool.put(backend.connection)
        if relay._wait_task is not None:
            relay._wait_task.cancel()
            self._leave_line()
            relay.place = None  # if it was given a connection there, this is it
            relay._resume_after_wait(backend.connection)

    def crowd(self) -> None:
        """Others have taken all the connections that are shared; nobody can while the primary is not believed."""
        pool = self.relay.pool
        if pool is not None and self.trust.is_valid():
            while pool.acquire_idle() is not None:
                pass
            pool.open_count = max(pool.open_count, pool.limits.size)

    def _cancel_wait(self, task: asyncio.Task[None]) -> None:
        task.cancel()
        self.relay.leave_place()
        self._leave_line()

    def _leave_line(self) -> None:
        """What a task that was cancelled does in its next turn, which it is not given."""
        pool = self.relay.pool
        while pool is not None and pool._wait_queue:
            waiter = pool._wait_queue.first
            pool._wait_queue.remove(waiter)
            waiter.abandon(pool)

    def give_up(self) -> None:
        """A session that waits has waited for too long."""
        relay, at_gate = self.relay, self._at_gate()
        if at_gate is not None:
            self.refused_at_gate += 1
            self.lane.admission.limiter.cancel_wait(relay.permit)
            del self.lane.admission._waiters[relay.permit]
            at_gate.set_result(m.error("53400", "it waited for too long"))
            self._go_in(at_gate)
        elif relay._waiter is not None:
            relay.on_wait_timeout()
        elif relay._wait_task is not None:
            self._cancel_wait(relay._wait_task)
            relay.rejection = self.lane.record_wait_timeout(relay.pool, relay.traffic_class)
            relay._resume_after_wait(None)

    def shut(self) -> None:
        """Nobody else is let into the database."""
        self.lane.admission.limiter.limit = 0

    def open(self) -> None:
        """Everybody is."""
        at_gate = self._at_gate()
        self.lane.admission.limiter.limit = None
        self.lane.admission._admit_waiters()
        if at_gate is not None:
            self._go_in(at_gate)

    def _at_gate(self) -> asyncio.Future[Any] | None:
        """What the session waits for there."""
        waiting: asyncio.Future[Any] | None = self.lane.admission._waiters.get(self.relay.permit)
        return waiting

    def _go_in(self, waiting: asyncio.Future[Any]) -> None:
        """What a task does that waited at the gate."""
        relay = self.relay
        if relay._wait_task is None:
            self.gated += 1
            return
        relay._wait_task.cancel()
        relay.rejection = waiting.result()
        if relay.rejection is not None:
            self.lane.counters.record_shed(relay.traffic_class)
        if relay.server is None and relay.pool_handle is None:
            self.lane.admission.release_unused(relay.permit)
        relay._resume_after_wait(None)

    def cancel(self) -> None:
        server = self.relay.cancel()
        if server is not None:
            server.pending_cancels += 1

    def cancelled(self) -> None:
        """All requests to cancel have arrived."""
        for backend in self.backends:
            backend.connection.pending_cancels = 0
        self.relay.release_pooled_server()

    def doubt(self, fresh: bool) -> None:
        """Whether the primary may be believed changes."""
        self.trust.expires_s = math.inf if fresh else -math.inf
        if fresh:
            self.relay.reroute()
            self.lane.pools.reroute()

    def suspect(self, sql: bytes, standing: QuarantineState) -> None:
        """A statement is suspected of the loss of a primary, and of no other one."""
        key, text = fingerprint(sql)
        self.lane.quarantine.replace_queries(
            [QuarantinedQuery(key, text, (1,), standing, "quarantine.crashed", 1, 1, 0)]
        )

    def busy(self, busy: bool) -> None:
        """The client reads slowly, or does not any more."""
        self.relay.on_client_backpressure(busy)

    def full(self, full: bool) -> None:
        """The server of the moment takes nothing, or all take again."""
        for backend in self.backends:
            if not full and backend.connection.is_write_buffer_full:
                backend.connection.resume_writing()
        if full and self.relay.server is not None:
            self.relay.server.pause_writing()

    def let_go(self) -> None:
        self.relay.mark_unused()
        self.relay.close_unused_server()

    def say(self, data: bytes) -> None:
        """The server of the moment says something of its own accord, or all do."""
        for backend in self.backends:
            backend.pending += data

    def rest(self) -> None:
        """Nothing happens."""

    def look(self) -> None:
        """The session has to go on in the full way."""
        self.relay.fall_back()

    def leave(self) -> None:
        self.relay.on_client_lost()
        self._leave_line()

    # comparing

    def heard(self) -> tuple[object, ...]:
        """All that the two sides have been told."""
        self._soon.run()
        if self.relay._waiter is None and self.relay._wait_task is None:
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
        relay.fall_back()
        ledger, state, replies, share = relay.response_queue, relay.state, relay.replies, relay.pool_handle
        names = share.names if share is not None else None
        ids = {id(backend.connection): number for number, backend in enumerate(self.backends)}
        pool = relay.pool
        # For a connection whose place is reserved, or not yet; on the fast way it may have been let in before.
        waits, gate = relay._wait_task is not None, self.lane.admission.limiter
        return {
            "ledger": (ledger.status, ledger.in_batch, ledger.is_skipping, ledger.has_executed, ledger.batch_failed),
            "copying": (ledger.is_copying_in, ledger.has_ignored_syncs),
            "pending": [_described(owed) for owed in ledger.pending()],
            "loss": classify_connection_loss(ledger),
            "reported_parameters": replies.reported_parameters,
            "given up": (replies.abandon_reason, replies.is_commit_unconfirmed),
            "cut": (replies._decoder._buffer, replies._decoder._remaining_bytes, relay.client_parser._buffer),
            "settings": list(state.settings.items()),
            "prepared": state.prepared,
            "by sql": state.prepared_by_sql,
            "pins": state.pins,
            "uncommitted": state._uncommitted,
            "mark": state.settings_key,
            "texts": relay.requests.texts,
            "portals": relay.requests.portals,
            "names": None if names is None else (names._definitions, names._pending_parses, names._has_unnamed),
            "held": [
                (held.application_name, held.settings, list(held.prepared))
                for held in (backend.connection.backend_state for backend in self.backends)
            ],
            "server": None if relay.server is None else ids[id(relay.server)],
            "pool": None if pool is None else ([ids[id(server)] for server in pool.idle], waits or pool.open_count),
            "admission": (
                relay.permit.is_admitted and not waits,
                gate.in_flight - (relay.permit.is_admitted and waits),
                gate.completed,
            ),
            "quarantine": (self._on_trial(), relay._admission_control.quarantine_permit.entry is not None),
            "orphans": len(self.lane.orphans),
            "counters": self._counted(),
            "flags": (
                relay.phase,
                relay._is_discarding,
                relay._withheld_data,
                relay._lost_transaction_reason,
                relay.rejection,
            ),
            "waits": waits,
        }


def _described(owed: PendingResponse) -> tuple[object, ...]:
    return tuple(getattr(owed, name) for name in PendingResponse.__slots__)
