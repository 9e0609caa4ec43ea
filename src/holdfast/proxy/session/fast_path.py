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

from holdfast.admission.limiter import Permit
from holdfast.pgwire import headers
from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.commit_verifier import SLOW_COMMIT_S, CommitRequirement
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.endpoint.holds import hold_in_pool_queue, release_hold
from holdfast.proxy.net import syscalls
from holdfast.proxy.net.reactor import Socket
from holdfast.proxy.pool.handle import PoolHandle
from holdfast.proxy.pool.pool import PoolWaiter, QueuedSession
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.activity import UnverifiedStatements
from holdfast.proxy.protocol.commit_tracking import may_need_commit_token
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.message_actions import STREAMED_CLIENT_MESSAGES
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.response_queue import ResponseQueue
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.protocol.session_state import SessionState
from holdfast.proxy.reads.stale_cache import ResultRecorder
from holdfast.proxy.routing.route_cache import OptionalFeature
from holdfast.proxy.throttle.admission_base import AdmissionBase
from holdfast.proxy.throttle.quarantine import QuarantinePermit
from holdfast.sql.commit_settings import HIDES_WARNINGS

_IDLE = m.IDLE  # a constant of C where this is compiled
_HIDES_WARNINGS = HIDES_WARNINGS
_SLOW_COMMIT_S = SLOW_COMMIT_S
SINGLE_USE_VERSION = -1
"""No version of the classes: the next statement gets another permit."""

if TYPE_CHECKING:
    from holdfast.proxy.client import ProxyClient
    from holdfast.proxy.throttle.admission import AdmissionFuture


class FastPath(QueuedSession):
    """What both ways of a session share, and the fast one.

    It has slots, and so have those that derive from it: a dictionary for each of very many sessions takes much room.
    """

    __slots__ = (
        *(
            "_statement_started_ms",
            "_admission_future",
            "_client",
            "_client_parser",
            "_commit_tracker",
            "_quarantine_permit",
            "_admission",
            "_fast_batch",
        ),
        *(
            "_route_cache",
            "_is_client_backlogged",
            "_is_fast_path_ready",
            "_is_unused",
            "_result_recorder",
            "_login",
            "_is_fast_path_allowed",
            "_permit",
        ),
        *(
            "_permit_version",
            "_reusable_waiter",
            "_quarantine",
            "_replies",
            "_requests",
            "_pool_handle",
            "_stale_cache",
            "_state",
            "_stats",
        ),
        *("_retryable_batch", "_waiter", "server", "notifies_batch_complete", "endpoint", "socket", "_sent_s"),
        *("_activity", "_catalog"),
    )

    def __init__(self, client: ProxyClient, endpoint: Endpoint, login: StartupMessage) -> None:
        self.server: ServerConnection | None = None
        self.socket: Socket | None = None
        """The client's socket, if it is one of the proxy's own."""
        self._client = client
        self.endpoint = endpoint
        self._route_cache = endpoint.route_cache
        self._admission: AdmissionBase = endpoint.admission
        self._quarantine: OptionalFeature = endpoint.quarantine
        self._commit_tracker: OptionalFeature = endpoint.commit_tracker
        self._stale_cache: OptionalFeature = endpoint.stale_cache
        self._login = login
        self._stats = endpoint.databases.get(login.database).stats
        self._permit = self._create_permit()
        self._permit_version = endpoint.admission.version
        self._pool_handle: PoolHandle | None = endpoint.create_pool_handle(login, self._permit.traffic_class)
        self._requests = RequestTracker()
        self._state = SessionState()
        self._catalog = endpoint.databases.get_catalog(login.database, endpoint.kind)
        self._activity = UnverifiedStatements(self._catalog)
        self._replies = ResponseTracker(
            self._requests, self._state, self._pool_handle.names if self._pool_handle is not None else None
        )
        self._client_parser = FrameDecoder(STREAMED_CLIENT_MESSAGES)
        self._is_client_backlogged = False
        self._is_unused = False  # since `mark_unused`
        self._fast_batch = FastBatch()
        self.notifies_batch_complete = False
        """Whether the session wants to know when a batch `answered` on the fast way."""
        self._retryable_batch = b""
        """On the full way: what came when nothing was under way, while the client has got nothing of its answer."""
        self._is_fast_path_allowed = True  # but for tests that compare
        self._is_fast_path_ready = False  # as far as is known; `land` ends it
        self._statement_started_ms = 0.0  # when the last statement of an open transaction began
        self._sent_s = 0.0  # when a request last went to a server that owed nothing
        self._quarantine_permit = QuarantinePermit()
        self._result_recorder: ResultRecorder | None = None  # of the answer to the batch in flight
        self._waiter: PoolWaiter | None = None  # the batch in flight is not sent yet: it waits for a shared server
        self._reusable_waiter: PoolWaiter | None = None  # where it last waited
        self._admission_future: AdmissionFuture | None = (
            None  # the batch in flight is not sent yet: it waits to be let in
        )

    # of the others

    @abstractmethod
    def _start_recording_result(self) -> ResultRecorder | None:
        """Keep the answer to the batch in flight, if it may be given again."""

    @abstractmethod
    def _try_serve_stale(self, data: bytes) -> bool:
        """Whether the bytes are answered by an older answer, because the database cannot be asked."""

    @property
    def _response_queue(self) -> ResponseQueue:
        return self._replies.queue

    @abstractmethod
    def _is_unblocked(self) -> bool:
        """Nothing is held, refused, discarded, withheld or lost."""

    @abstractmethod
    def _process_client_data(self, data: bytes) -> None:
        """Take bytes of the client: whatever they are, and whatever is under way."""

    @abstractmethod
    def _process_server_data(self, data: bytes) -> None:
        """Take bytes of the server: whatever they are."""

    @abstractmethod
    def _queue_for_admission(self) -> bool:
        """The batch in flight, which the gate has not let in, waits there, or is refused; False: there is no need."""

    @abstractmethod
    def _wait_for_admission_in_task(self, data: bytes, future: AdmissionFuture) -> None:
        """Wait in a task for what the session waits for at the gate; ``data`` is the client's."""

    @abstractmethod
    def _wait_for_server_in_task(self, data: bytes, waiter: PoolWaiter) -> None:
        """Wait in a task, in the place in line that the session has; ``data`` is the client's."""

    @abstractmethod
    def _reject_after_pool_timeout(self, data: bytes) -> None:
        """Take bytes of the client, the beginning of a statement that has waited in vain for a shared server."""

    @abstractmethod
    def _choose_requirement(self) -> CommitRequirement | None:
        """Return the evidence that a commit in the arriving response needs, if any (`commit_verifier`)."""

    def on_batch_complete(self) -> None:
        """A batch is answered; called if ``hears_answers``."""

    @abstractmethod
    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        """The connection is gone."""

    @abstractmethod
    def on_server_backpressure(self, is_backlogged: bool) -> None:
        """The server reads slowly, or has caught up."""

    @abstractmethod
    def release_pooled_server(self) -> None:
        """Between transactions a shared server is given back."""

    def _create_permit(self, requested_class: str = "") -> Permit:
        permit = self.endpoint.admission.create_permit(self._login, requested_class)
        permit.holder, permit.stats = self, self._stats
        return permit

    def _renew_permit(self, requested_class: str = "") -> None:
        """Be of the class that the policy gives the session now, or of the one that a statement has ``named``."""
        self._permit = self._create_permit(requested_class)
        self._permit_version = SINGLE_USE_VERSION if requested_class else self.endpoint.admission.version
        self._switch_to_class_pool()

    def _switch_to_class_pool(self) -> None:
        """The next shared server is one of its class."""
        pool_handle, traffic_class = self._pool_handle, self._permit.traffic_class
        if pool_handle is None or pool_handle.pool.traffic_class == traffic_class:
            return
        if self.server is None:
            pool_handle.pool = self.endpoint.pools.get(pool_handle.pool.key, traffic_class)
        else:  # that one goes back to where it came from, maybe on the fast way, which looks at the version only
            self._permit_version = SINGLE_USE_VERSION

    def get_running_statement(self) -> tuple[bytes, float] | None:
        """The text of the statement that the server works on, and since when (monotonic, milliseconds)."""
        if self._fast_batch.data:
            sql: bytes | None = self._fast_batch.text
        else:
            sql = next((response.sql for response in self._response_queue.pending() if response.sql is not None), None)
        return None if sql is None else (sql, max(self._permit.since_ms, self._statement_started_ms))

    # both directions

    def attach_socket(self, sock: Socket) -> None:
        """The client's socket is one of the proxy's own."""
        self.socket = sock
        sock.data_handler, sock.data_callback = self, self.on_client_data

    def on_data(self, sock: Socket, data: bytes) -> None:
        """Take bytes of the client, or of the server."""
        if sock is self.socket:
            self._dispatch_client_data(data)
        else:
            self._dispatch_server_data(data)

    def on_client_data(self, data: bytes) -> None:
        """Take bytes of the client."""
        self._dispatch_client_data(data)

    def on_server_data(self, data: bytes) -> None:
        """Take bytes of the server."""
        self._dispatch_server_data(data)

    def _dispatch_client_data(self, data: bytes) -> None:
        self._stats.received_bytes += len(data)
        if (
            not self._fast_batch.data
            and (self._is_fast_path_ready or self._check_fast_path_ready())
            and self._try_forward(data)
        ):
            return
        if self._stale_cache.is_enabled and not self._fast_batch.data and self._try_serve_stale(data):
            return
        self.fall_back()
        self._process_client_data(data)

    def _dispatch_server_data(self, data: bytes) -> None:
        self._stats.sent_bytes += len(data)
        batch, now_s = self._fast_batch, syscalls.monotonic()
        if (
            batch.data
            and self._route_cache.lease_deadline.is_valid_at(now_s)
            and not self._may_need_verification(now_s)
        ):
            response = batch.process_response(data)
            if batch.is_done and response is not None and self.server is not None:
                # A frequent statement in a database without hazards is not even recorded.
                catalog, activity = self._catalog, self._activity
                shape = headers.hash_shape(batch.data, 5) if batch.is_simple else headers.hash_shape(batch.sql, 0)
                is_exempt = catalog.counts[shape] == 255 and now_s < catalog.due_s and not catalog.has_hazards
                if is_exempt and not (activity.texts or activity.needs_review):
                    self.server.backend_state.unchecked_s = now_s
                elif not self._record_batch(self.server, response, now_s):
                    response = None
            if response is not None:
                if response:
                    if self.socket is not None:
                        self.socket.write(response)
                    else:
                        self._client.write(response)
                    if self._result_recorder is not None and not self._result_recorder.add(response):
                        self._result_recorder = None
                if batch.is_done:
                    self._complete_batch(batch, now_s)
                    if self.notifies_batch_complete:
                        self.on_batch_complete()
                return
        self.fall_back()
        self._process_server_data(data)

    def _record_batch(self, server: ServerConnection, response: bytes, now_s: float) -> bool:
        """Record the completed batch; return False if the general path must check the session's state first."""
        self._activity.add(self._fast_batch.text)
        if self._fast_batch.status != _IDLE:
            return True
        if self._activity.try_discard(now_s):
            server.backend_state.unchecked_s = now_s
            return True
        if self._result_recorder is not None and self._result_recorder.add(response):
            self._result_recorder.finish()
        return False

    def _may_need_verification(self, now_s: float) -> bool:
        server = self.server
        if server is None or (
            now_s - self._sent_s < _SLOW_COMMIT_S
            and server.cancelled_s < self._sent_s
            and not (server.commit_flags | self._requests.commit_flags) & _HIDES_WARNINGS
        ):
            return False
        return self._choose_requirement() is not None

    def _check_fast_path_ready(self) -> bool:
        """Whether nothing is under way, and nothing about the session needs to be followed closely."""
        pool_handle, server, replies, response_queue = (
            self._pool_handle,
            self.server,
            self._replies,
            self._replies.queue,
        )
        self._state.last_parse = None
        self._is_fast_path_ready = (
            self._is_fast_path_allowed
            and (server is not None or pool_handle is not None)
            and self._is_unblocked()
            and response_queue.is_settled
            and response_queue.status != m.IN_FAILED_TRANSACTION
            and replies.is_between_messages
            and self._client_parser.is_empty
            and not self._state.pins
            and not (pool_handle is not None and self._state.prepared_by_sql)
            and not (
                server is not None
                and (server.on_hold or not server.is_connected() or self.endpoint.has_better_target(server))
            )
        )
        return self._is_fast_path_ready

    def _try_forward(self, data: bytes) -> bool:
        """Send a batch of a common kind to the server; False: nothing was done."""
        batch, pool_handle, server = self._fast_batch, self._pool_handle, self.server
        is_acquired = False
        if not batch.try_begin(data, self._requests.texts):
            return False
        if batch.parse_end:
            if batch.name or not batch.bind_end:  # prepared for later use: its shape must be recorded
                batch.reset()
                return False
        elif self._state.stale and batch.bind_end and batch.name in self._state.stale:
            batch.reset()
            return False
        now_s = syscalls.monotonic()
        if (self._quarantine.is_enabled or self._commit_tracker.is_enabled) and self._needs_general_path():
            batch.reset()
            return False
        is_idle = self._replies.queue.status == _IDLE
        if is_idle and server is not None:
            if not self._route_cache.lease_deadline.is_valid_at(now_s):
                batch.reset()
                return False
        elif server is None and pool_handle is not None and is_idle and not self._is_client_backlogged:
            if self._permit_version != self._admission.version and not self._permit.is_admitted:
                self._renew_permit()
            server = self._acquire_server_fast(pool_handle, now_s)
            is_acquired = server is not None
            if server is None and not self._permit.is_admitted:
                reusable_waiter, self._reusable_waiter = self._reusable_waiter, None
                if self._is_known_available(now_s):
                    self._waiter = pool_handle.pool.enqueue_if_exhausted(self, reusable_waiter, now_s)
                    if (
                        self._waiter is None
                        and self._needs_admission_first(pool_handle)
                        and self._queue_for_admission()
                    ):
                        return True
                else:
                    self._waiter = hold_in_pool_queue(self.endpoint, pool_handle.pool, self, self._permit.traffic_class)
                if self._waiter is not None:
                    self._is_unused = False
                    if self._waiter.is_held:
                        pool_handle.pool.offer_free_slots()
                    return True
        if server is not None and self._send(server, is_idle, now_s):
            return True
        if server is not None and pool_handle is not None and is_acquired:
            self.server = None
            if self._queue_for_admission():
                pool_handle.pool.put_at(server, now_s)
                return True
            self.server = server
        batch.reset()
        return False

    def _needs_admission_first(self, pool_handle: PoolHandle) -> bool:
        """Whether a connection that is made for it now may be of no use."""
        limiter = self._admission.limiter
        return limiter.has_quota(self._permit) or (limiter.is_full and not pool_handle.pool.idle)

    def resume_after_admission(self) -> bool:
        """The batch in flight has been let in after a wait: send it, or wait for a server; False: nothing was done."""
        pool_handle, now_s = self._pool_handle, syscalls.monotonic()
        if (
            pool_handle is None
            or self._is_client_backlogged
            or self._needs_general_path()
            or not self._is_known_available(now_s)
        ):
            return False
        server = self._acquire_server_fast(pool_handle, now_s)
        if server is not None:
            return self._send(server, True, now_s)
        reusable_waiter, self._reusable_waiter = self._reusable_waiter, None
        self._waiter = pool_handle.pool.enqueue_first_if_exhausted(self, reusable_waiter, now_s)
        return self._waiter is not None

    def _is_known_available(self, now_s: float) -> bool:
        return self._route_cache.is_known_available(now_s) or self.endpoint.is_known_available()

    def _needs_general_path(self) -> bool:
        """Whether the statement of the flight may be a suspect, or a commit that is to be guarded."""
        if not (self._quarantine.is_enabled or self._commit_tracker.is_enabled):
            return False
        batch, endpoint = self._fast_batch, self.endpoint
        if endpoint.quarantine.is_enabled and endpoint.quarantine.is_quarantined(batch.text):
            return True
        return endpoint.commit_tracker.is_enabled and may_need_commit_token(
            batch.data[HEADER_BYTES:] if batch.is_simple else batch.sql
        )

    def _send(self, server: ServerConnection, is_idle: bool, now_s: float) -> bool:
        """Send the batch of the flight; False: nothing was done."""
        batch, pool_handle, permit, admission = self._fast_batch, self._pool_handle, self._permit, self._admission
        data: bytes | None = batch.data
        if pool_handle is not None and not batch.is_simple:
            data = pool_handle.names.translate_fast(
                batch, server.backend_state, self._state.get_settings_key(), self._state.shapes
            )
        if data is None:
            return False
        may_enter = permit.is_admitted or (is_idle and self._permit_version == admission.version)
        if not (may_enter and (permit.is_admitted or admission.try_admit_fast(permit, now_s))):
            return False
        if not is_idle:
            self._statement_started_ms = now_s * 1000
            permit.mark_active(self._statement_started_ms)
        self._sent_s = now_s
        batch.has_uncommitted_effects = not is_idle and self._state.has_uncommitted
        self._is_unused = False
        self._result_recorder = self._start_recording_result() if is_idle and self._stale_cache.is_enabled else None
        if server.socket is not None:
            server.socket.write(data)
        else:
            server.output.write(data)
        return True

    def _acquire_server_fast(self, pool_handle: PoolHandle, now_s: float) -> ServerConnection | None:
        """A shared server that needs to be told nothing, nor the client of it."""
        server = pool_handle.peek_matching(self._state, now_s)
        if server is None or not self._replies.try_attach_fast(server.parameters, server.backend_state):
            return None
        pool_handle.pool.acquire_peeked()
        self._attach_server_fast(pool_handle, server)
        return server

    def _attach_server_fast(self, pool_handle: PoolHandle, server: ServerConnection) -> None:
        pool_handle.names.on_attach()
        server.on_hold = False
        self.server = server
        server.attach_handler(self)

    def on_server_assigned(self, server: ServerConnection, waiter: PoolWaiter, now_s: float) -> None:
        """The session was in line, and has this shared server now."""
        self._waiter = None
        self._stats.wait_ms += (now_s - waiter.since_s) * 1000
        if waiter.is_held:
            release_hold(self.endpoint, waiter, self._permit.traffic_class)
        pool_handle, replies, batch = self._pool_handle, self._replies, self._fast_batch
        is_ready = (
            pool_handle is not None
            and self._route_cache.lease_deadline.is_valid_at(now_s)
            and not (self._is_client_backlogged or self._needs_general_path())
            and pool_handle.has_session_state(self._state, server)
            and replies.try_attach_fast(server.parameters, server.backend_state)
        )
        if pool_handle is not None and is_ready:
            self._attach_server_fast(pool_handle, server)
            if self._permit.is_admitted:
                self._permit.restart_timer(now_s * 1000)
            if self._send(server, True, now_s):
                self._reusable_waiter = waiter
                return
            self.server = None
        server.detach()
        if pool_handle is not None and is_ready and self._queue_for_admission():
            self._reusable_waiter = waiter
            asyncio.get_running_loop().call_soon(
                pool_handle.pool.put_callback, server
            )  # not now: all in line may have to wait
            return
        data = batch.data
        batch.reset()
        self._is_fast_path_ready = False
        # In a task: if it may not go in now, the connection is the next one's, and so on through the line.
        waiter.switch_to_task()
        waiter.assign_to_task(server)
        self._wait_for_server_in_task(data, waiter)

    def on_wait_timeout(self) -> None:
        """The session was in line for as long as it may."""
        data, waiter, self._waiter = self._fast_batch.data, self._waiter, None
        if waiter is not None and waiter.is_held:
            release_hold(self.endpoint, waiter, self._permit.traffic_class)
        self._fast_batch.reset()
        self._is_fast_path_ready = False
        self._reject_after_pool_timeout(data)

    def _complete_batch(self, batch: FastBatch, now_s: float) -> None:
        """The answer is complete: what the full way would have noted, and nothing is under way any more."""
        pool_handle, state = self._pool_handle, self._state
        recorder, self._result_recorder = self._result_recorder, None
        if recorder is not None and batch.status == _IDLE:
            recorder.finish()
        batch.is_parse_recorded = batch.parse_end > 0 and state.last_parse is batch.parse
        is_new = (batch.parse_end > 0 and not batch.is_parse_recorded) and (
            state.prepared.get(batch.name) is not batch.parse or self._requests.texts.get(batch.name) is not batch.sql
        )
        if batch.is_simple:
            if state.prepared:
                state.remove_prepared(b"")  # a simple Query takes the unnamed statement away
            if pool_handle is not None and pool_handle.names.has_prepared:
                pool_handle.names.record_fast_query()
        elif pool_handle is not None and self.server is not None:
            pool_handle.names.record_fast_batch(batch, self.server.backend_state, state.get_settings_key(), is_new)
        if is_new:
            self._requests.texts[batch.name] = batch.sql
            state.add_prepared(batch.name, batch.parse)
        if batch.parse_end and not batch.is_parse_recorded:
            state.last_parse = batch.parse
        batch.reset()
        if pool_handle is not None and (
            pool_handle.names.has_unconfirmed_changes or pool_handle.names.may_have_stale_names
        ):
            pool_handle.names.reconcile(state.prepared)
        response_queue = self._replies.queue
        previous_status, response_queue.status = response_queue.status, batch.status
        if batch.status != _IDLE:
            self._permit.mark_idle(now_s * 1000)
            if batch.bind_end:
                self._requests.portals[batch.portal] = (batch.sql, ())
            return
        if self._requests.portals:
            self._requests.clear_portals()
        if previous_status != _IDLE:
            state.on_ready(_IDLE, failed=False)
        self._admission.release_at(self._permit, now_s)
        if pool_handle is not None:
            self._release_server_fast(pool_handle, now_s)

    def _release_server_fast(self, pool_handle: PoolHandle, now_s: float) -> None:
        """As `settle`, for a session of which it is known that it is quiet."""
        server = self.server
        if (
            server is None
            or self._is_client_backlogged
            or server.pending_cancels
            or server.is_write_buffer_full
            or server.has_unconfirmed_cancel
        ):
            self.release_pooled_server()
            return
        self.server = None
        server.status = _IDLE
        pool_handle.release(self._state, server, now_s)

    def fall_back(self) -> None:
        """Go on in the full way."""
        self._is_fast_path_ready = False
        batch = self._fast_batch
        if not batch.data:
            return
        if self._admission_future is not None:
            data, future, self._admission_future = batch.data, self._admission_future, None
            batch.reset()
            self._wait_for_admission_in_task(data, future)
            return
        if self._waiter is not None:
            data, waiter, self._waiter = batch.data, self._waiter, None
            batch.reset()
            waiter.switch_to_task()
            self._wait_for_server_in_task(data, waiter)
            return
        self._result_recorder = None
        data, server, response_queue = batch.data, self.server, self._replies.queue
        self._retryable_batch = data if response_queue.status == _IDLE and batch.is_response_unsent else b""
        if not batch.is_done:
            self._activity.add(batch.text)
        messages, received, rest = batch.export_progress()
        batch.reset()
        for kind, start, end in messages:
            response = self._requests.track(kind, data, start, end)
            if self._pool_handle is not None and server is not None:
                self._pool_handle.names.translate(
                    kind, response, data[start:end], server.backend_state, response_queue, self._state.settings_key
                )
            response_queue.on_sent(kind, response)
        if received:
            self._replies.feed(received)
        self._replies.buffer_partial(rest)
