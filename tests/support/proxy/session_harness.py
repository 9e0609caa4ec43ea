"""Deterministic harness for one session: the proxy's real classes between a recording client and fake servers.

Its behavior depends only on the events applied to it, so two runs can be compared event by event.
"""

import asyncio
import itertools
import math
import socket
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from holdfast.core.config.settings import DcsSettings, ListenerSettings, ProxySettings
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.model.role_version import UNKNOWN_ROLE_VERSION
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.proxy.client import ProxyClient, ProxyContext
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.endpoint.login_throttle import LoginThrottle
from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.pool.counters import ClassCounters
from holdfast.proxy.pool.pool import PoolWaiter
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.protocol import session_state, shared_statements
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.response_queue import PendingResponse
from holdfast.proxy.routing.route_cache import LeaseDeadline
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.proxy.session.decisions import Wait
from holdfast.proxy.session.delivery import Withholding
from holdfast.proxy.session.fast_path import FastPath
from holdfast.proxy.session.read_retry import acquire_for_retry
from holdfast.proxy.session.session import Session
from holdfast.proxy.session.state_check import StateCheck
from tests.support.proxy.fake_backend import Backend, Sink


class SkippedStateCheck(StateCheck):
    """State check for fake servers, which have no catalog."""

    def begin(self, terminate: Callable[[m.ErrorReport], None], *, is_discarding: bool) -> None:
        self._links.current.activity.clear()


class ObservedSession(Session):
    """Session with an instance dictionary, so that the harness can patch it."""

    task_waiter: PoolWaiter | None = None
    """The pool waiter that a task has taken over from the fast path."""
    may_use_fast_path = True
    waits_for_server = False

    @property
    def is_fast_path_allowed(self) -> bool:
        return self.may_use_fast_path and super().is_fast_path_allowed

    @property
    def _waiter(self) -> PoolWaiter | None:
        wait = self.fast_path.wait
        return wait if isinstance(wait, PoolWaiter) else None

    def _start_wait(self, wait: Wait) -> None:
        self.waits_for_server = getattr(wait.until, "func", wait.until) in (self.links.acquire, acquire_for_retry)
        super()._start_wait(wait)

    def wait_for_server_in_task(self, data: bytes, waiter: PoolWaiter) -> None:
        self.task_waiter = waiter
        super().wait_for_server_in_task(data, waiter)

    def abandon_task_waiter(self) -> None:
        """Do what the wait task's done callback would do."""
        waiter, self.task_waiter = self.task_waiter, None
        if waiter is not None and self.pool is not None:
            self._abandon_waiter(waiter, self.pool)


class CountingFastPath(FastPath):
    """Fast path that counts the batches which it hands over."""

    fallbacks = 0

    def fall_back(self) -> None:
        self.fallbacks += self.has_batch
        super().fall_back()


class DeferredCallbacks:
    """Selected ``call_soon`` callbacks, which the harness runs itself because the event loop never iterates."""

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


class SessionHarness:
    """One session and its fake servers. It needs a running event loop, but never yields to it."""

    def __init__(self, pooling: str, *, fast: bool, tracking: bool = False) -> None:
        self._soon = DeferredCallbacks()
        self._sock, self._other = socket.socketpair()
        settings = ProxySettings(
            proxy=ListenerSettings(
                users_file=Path("unused"), write_port=1, read_port=2, pool_mode=cast(Any, pooling), default_pool_size=3
            ),
            dcs=DcsSettings(endpoints=("http://127.0.0.1:1",)),
        )
        self._target = ServerTarget("n1", "127.0.0.1", 1, 1, True)
        self._reactor = Reactor()
        self.lease = LeaseDeadline()
        self.endpoint = Endpoint(
            EndpointKind.WRITE,
            self._reactor,
            Routing("main"),
            UserRegistry.parse(""),
            settings,
            lease_deadline=self.lease,
        )
        self.endpoint.routing.get_primary = lambda: self._target  # type: ignore[method-assign]
        self.endpoint.commit_tracker.is_enabled = tracking
        self.endpoint.commit_tracker.read_random = Random(0).randbytes
        self._fast = fast
        self.begin()

    def begin(self) -> None:
        """Start a new session on the same endpoint."""
        session_state._transaction_key_counter, shared_statements._change_counter = (
            itertools.count(1),
            itertools.count(1, 0),
        )
        self.sink = Sink(self._sock)
        self.client = ProxyClient(cast(ProxyContext, SimpleNamespace(login_throttle=LoginThrottle())), self.endpoint)
        self.client._transport = self.sink
        parameters = {"user": "app", "database": "app", "application_name": "test", "holdfast.survivable_errors": "on"}
        login = StartupMessage(0, parameters, ())
        self.session = ObservedSession(self.client, self.endpoint, login, 1, b"key!", UNKNOWN_ROLE_VERSION)
        session = self.session
        self._fast_path = CountingFastPath(session, session.exchange, session.links, session.permits, session.timer)
        session.fast_path = self._fast_path
        self.session._state_check = SkippedStateCheck(session.exchange, session.links, session.delivery)
        self.session.may_use_fast_path = self._fast
        self.session.link.catalog.due_s = self.session.link.catalog.budget_available_s = math.inf
        self.session.link.catalog.is_loaded = True
        self.client.session, self.client.timer, self.client.output = self.session, self.session.timer, self.sink
        self.backends: list[Backend] = []
        self.held_back = b""
        self._has_reopened_during_wait = False
        self.fast_batches = self.waits = self.admission_waits = self.admission_timeouts = 0
        if self.session.pool is None:
            self.session.start(self._new_server().connection, {"x": "y"})
        else:
            self.session.start(None, {"x": "y"})
            for _ in range(2):
                self._new_pooled()

    @property
    def fallbacks(self) -> int:
        return self._fast_path.fallbacks

    def close(self) -> None:
        for task in (self.session._wait_task, self.endpoint.commit_tracker._lookup_task):
            if task is not None:
                task.cancel()
        self._soon.close()
        self._reactor.close()
        self._sock.close()
        self._other.close()

    def _new_server(self) -> Backend:
        backend = Backend(self._target, Sink(self._sock), {"x": "y"})
        backend.connection.backend_state.application_name = "test"
        backend.connection.backend_state.token_argument_count = 3
        self.backends.append(backend)
        return backend

    def _new_pooled(self) -> None:
        pool = self.session.pool
        if pool is not None and pool.open_count < pool.limits.size:
            pool.open_count += 1
            server = self._new_server().connection
            pool.add_connection(server)
            pool.put(server)

    def send(self, data: bytes, kept: int) -> None:
        """Send the bytes held back earlier and ``data``, holding back the last ``kept`` bytes."""
        data = self.held_back + data
        kept = min(kept, len(data))
        self.held_back = data[len(data) - kept :]
        if kept < len(data):
            self.client.data_received(data[: len(data) - kept])
            self.fast_batches += bool(self.session.exchange.fast_batch.data)

    def answer(self, percent: int) -> None:
        """Deliver ``percent`` of each server's pending output."""
        for backend in self.backends:
            count = -(-len(backend.pending) * percent // 100)
            if count and not backend.sink.is_closing():
                part = bytes(backend.pending[:count])
                del backend.pending[:count]
                backend.connection.data_received(part)

    def lose(self) -> None:
        """Break the current server connection."""
        server = self.session.server
        if server is not None:
            server.connection_lost(None)

    def attach(self) -> None:
        """Give a server to the session if it waits for one; otherwise add one to the pool."""
        session = self.session
        pool = session.pool
        is_held_up = session.links.is_client_backlogged or not self.lease.is_valid()
        if pool is not None and is_held_up and self.endpoint.admission.limiter.limit == 0:
            # Only the general path waits for a connection before admission, so only it would pause or keep this one.
            return
        if pool is not None and self._get_admission_wait() is not None and pool.peek() is None:
            # Another session releases a connection, as below, whether this one waits for it or for admission.
            pool.open_count = min(pool.open_count, pool.limits.size - 1)
        if (session._wait_task is None and session._waiter is None) or self._get_admission_wait() is not None:
            self._new_pooled()
            return
        if not self.lease.is_valid():
            session.track_messages()
        session.abandon_task_waiter()
        backend = self._new_server()
        if session.pool is not None:
            # If the pool is full, this connection stands for one that another session has released.
            session.pool.open_count += session.pool.open_count < session.pool.limits.size
            session.pool.add_connection(backend.connection)
        if session._waiter is not None and session.pool is not None:
            self.waits += 1
            session.pool.put(backend.connection)
        if session._wait_task is not None:
            session._wait_task.cancel()
            self._leave_wait_queue()
            session.task_waiter = None  # this connection stands for any that the waiter was assigned
            session._resume_after_wait(backend.connection)

    def exhaust_pool(self) -> None:
        """Let other sessions take all pooled connections, which is possible only under a valid read lease."""
        pool = self.session.pool
        if pool is not None and self.lease.is_valid():
            while pool.acquire_idle() is not None:
                pass
            pool.open_count = max(pool.open_count, pool.limits.size)

    def _cancel_wait(self, task: asyncio.Task[None]) -> None:
        task.cancel()
        self.session.abandon_task_waiter()
        self._leave_wait_queue()

    def _leave_wait_queue(self) -> None:
        """Clean up as a canceled wait task would in its next step."""
        pool = self.session.pool
        while pool is not None and pool._wait_queue:
            waiter = pool._wait_queue.first
            pool._wait_queue.remove(waiter)
            waiter.abandon(pool)

    def time_out_wait(self) -> None:
        """Time out the session's wait."""
        session, admission_wait = self.session, self._get_admission_wait()
        if admission_wait is not None:
            self.admission_timeouts += 1
            self.endpoint.admission.limiter.cancel_wait(session.permit)
            del self.endpoint.admission._waiters[session.permit]
            admission_wait.set_result(m.error("53400", "it waited for too long"))
            self._resume_after_admission(admission_wait)
        elif session._waiter is not None:
            session.fast_path.on_wait_timeout()
        elif session._wait_task is not None:
            self._cancel_wait(session._wait_task)
            session.rejection = self.endpoint.record_wait_timeout(session.pool, session.permit.traffic_class)
            session._resume_after_wait(None)

    def close_admission(self) -> None:
        """Close admission, unless it has opened during the present wait.

        The path that waits for admission first then has its permit, but the one that waits for a connection does not.
        """
        if not self._has_reopened_during_wait:
            self.endpoint.admission.limiter.limit = 0

    @property
    def _is_waiting(self) -> bool:
        return self.session._wait_task is not None or self.session.fast_path.wait is not None

    def open_admission(self) -> None:
        """Reopen admission."""
        admission_wait = self._get_admission_wait()
        self._has_reopened_during_wait |= self._is_waiting and self.endpoint.admission.limiter.limit == 0
        self.endpoint.admission.limiter.limit = None
        self.endpoint.admission._admit_waiters()
        if admission_wait is not None:
            self._resume_after_admission(admission_wait)

    def _get_admission_wait(self) -> asyncio.Future[Any] | None:
        """Return the future on which the session waits for admission."""
        waiting: asyncio.Future[Any] | None = self.endpoint.admission._waiters.get(self.session.permit)
        return waiting

    def _resume_after_admission(self, waiting: asyncio.Future[Any]) -> None:
        """Continue as the task that waited for admission would."""
        session = self.session
        if session._wait_task is None:
            self.admission_waits += 1
            return
        session._wait_task.cancel()
        session.rejection = waiting.result()
        if session.rejection is not None:
            self.endpoint.counters.record_shed(session.permit.traffic_class)
        if session.server is None and session.link.pool_handle is None:
            self.endpoint.admission.release_unused(session.permit)
        session._resume_after_wait(None)

    def cancel(self) -> None:
        server = self.session.cancel()
        if server is not None:
            server.pending_cancels += 1

    def finish_cancels(self) -> None:
        """Complete the delivery of all cancel requests."""
        for backend in self.backends:
            backend.connection.pending_cancels = 0
        self.session.release_pooled_server()

    def set_lease_valid(self, fresh: bool) -> None:
        """Renew the read lease, or let it expire."""
        pool = self.session.pool
        if fresh and not self.lease.is_valid() and self.session._waiter is not None and pool is not None and pool.idle:
            self.session.track_messages()  # the general path would take the idle connection in a task, which cannot run
        self.lease.expires_s = math.inf if fresh else -math.inf
        if fresh:
            self.session.reroute()
            self.endpoint.pools.reroute()

    def quarantine(self, sql: bytes, state: QuarantineState) -> None:
        """Make ``sql`` the only quarantined query."""
        key, text = fingerprint(sql)
        self.endpoint.quarantine.replace_queries(
            [QuarantinedQuery(key, text, (1,), state, "quarantine.crashed", 1, 1, 0)]
        )

    def set_client_backpressure(self, busy: bool) -> None:
        """Apply or lift backpressure from the client."""
        self.session.on_client_backpressure(busy)

    def set_server_buffer_full(self, full: bool) -> None:
        """Fill the current server's write buffer, or drain those of all servers."""
        for backend in self.backends:
            if not full and backend.connection.is_write_buffer_full:
                backend.connection.resume_writing()
        if full and self.session.server is not None:
            self.session.server.pause_writing()

    def close_unused_server(self) -> None:
        self.session.sequences.on_backend_closed()  # the fake servers cannot answer the query for the values
        self.session.mark_unused()
        self.session.close_unused_server()

    def queue_server_output(self, data: bytes) -> None:
        """Queue unsolicited output on every server."""
        for backend in self.backends:
            backend.pending += data

    def rest(self) -> None:
        """Do nothing."""

    def fall_back(self) -> None:
        """Force the session onto the general path."""
        self.session.track_messages()

    def disconnect_client(self) -> None:
        self.session.on_client_lost()
        self._leave_wait_queue()

    def observe(self) -> tuple[object, ...]:
        """Run deferred callbacks, and return everything that the client and the servers have received."""
        self._soon.run()
        self._has_reopened_during_wait &= self._is_waiting
        assert bool(self.session.exchange.fast_batch.data) is self.session.fast_path.has_batch
        if self.session._waiter is None and self.session._wait_task is None:
            self.session.abandon_task_waiter()  # the wait was canceled after a connection had been assigned
            self._leave_wait_queue()
        for backend in self.backends:
            backend.listen()
        servers = tuple((bytes(b.sink.written), tuple(b.sink.calls)) for b in self.backends)
        return bytes(self.sink.written), tuple(self.sink.calls), servers

    def _quarantine_status(self) -> list[dict[str, object]]:
        """Return the quarantine status without its time-dependent field."""
        return [
            {name: v for name, v in entry.items() if name != "limit"} for entry in self.endpoint.quarantine.status()
        ]

    def _counted(self) -> dict[str, object]:
        """Return the counters except for holds, which the general path counts in a task that never runs here."""
        counters = self.endpoint.counters
        classes = {name: replace(counted, held=0) for name, counted in counters.classes.items()}
        met = {name: counted for name, counted in classes.items() if counted != ClassCounters()}
        return counters.status() | {"statements_held": 0, "classes": met}

    def dump_state(self) -> dict[str, object]:
        """Return the session's complete state, after falling back to the general path."""
        session = self.session
        session.track_messages()
        queue, state, replies, pool_handle = (
            session.exchange.queue,
            session.exchange.state,
            session.exchange.replies,
            session.link.pool_handle,
        )
        names = pool_handle.names if pool_handle is not None else None
        ids = {id(backend.connection): number for number, backend in enumerate(self.backends)}
        pool = session.pool
        # During a wait, the two paths may differ in whether a pool slot is reserved and admission is granted.
        waits, limiter = session._wait_task is not None, self.endpoint.admission.limiter
        permit = session.permits.quarantine
        return {
            "queue": (queue.status, queue.in_batch, queue.is_skipping, queue.has_executed, queue.batch_failed),
            "copying": (queue.is_copying_in, queue.has_ignored_syncs),
            "writes": queue.writes if self.endpoint.commit_tracker.is_enabled else None,
            "pending": [_described(response) for response in queue.pending()],
            "loss": classify_connection_loss(queue),
            "reported_parameters": replies.reported_parameters,
            "given up": (replies.abandon_reason, replies.is_commit_unconfirmed),
            "cut": (replies._decoder._buffer, replies._decoder._remaining_bytes, session.exchange.parser._buffer),
            "settings": list(state.settings.items()),
            "prepared": state.prepared,
            "by sql": state.prepared_by_sql,
            "pins": state.pins,
            "uncommitted": state._uncommitted,
            "mark": state.settings_key,
            "texts": session.exchange.requests.texts,
            "portals": session.exchange.requests.portals,
            "names": None if names is None else (names._definitions, names._pending_parses, names._has_unnamed),
            "held": [
                (held.application_name, held.settings, list(held.prepared))
                for held in (backend.connection.backend_state for backend in self.backends)
            ],
            "server": None if session.server is None else ids[id(session.server)],
            "pool": None if pool is None else ([ids[id(server)] for server in pool.idle], waits or pool.open_count),
            "admission": (
                session.permit.is_admitted and not waits,
                limiter.in_flight - (session.permit.is_admitted and waits),
                limiter.completed,
            ),
            "quarantine": (self._quarantine_status(), permit is not None and permit.entry is not None),
            "orphans": len(self.endpoint.orphans),
            "counters": self._counted(),
            "flags": (
                session.phase,
                session.delivery.peek(Withholding.UNCONFIRMED),
                session._unreported_loss,
                session.rejection,
            ),
            "waits": waits,
        }


def _described(response: PendingResponse) -> tuple[object, ...]:
    values = [getattr(response, name) for name in PendingResponse.__slots__]
    return tuple(_described(value) if isinstance(value, PendingResponse) else value for value in values)
