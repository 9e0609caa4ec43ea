"""The fast path of a session, which forwards common batches without tracking each message.

While nothing else is in progress, a common batch (`FastBatch`) is sent to the server at once and its response is passed
through. Any other event makes the session call `FastPath.fall_back`, which replays the batch into the trackers of the
general path. See docs/internals/proxy.md.

The fast path is only an optimization: the client and the server must see what they would see on the general path.
"""

from __future__ import annotations

import asyncio
from typing import Protocol

from holdfast.core.model.commit_token import TokenMessage
from holdfast.core.pgwire import headers
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.commit_settings import HIDES_WARNINGS
from holdfast.proxy.admission.admission import AdmissionFuture
from holdfast.proxy.admission.admission_base import AdmissionBase, StatementCounter
from holdfast.proxy.endpoint.commit_verifier import SLOW_COMMIT_S
from holdfast.proxy.endpoint.holds import hold_in_pool_queue, release_hold
from holdfast.proxy.endpoint.token_source import IssuedToken, TokenSource
from holdfast.proxy.net import syscalls
from holdfast.proxy.net.reactor import Socket, discard_data
from holdfast.proxy.pool.handle import PoolHandle
from holdfast.proxy.pool.pool import PoolWaiter, QueuedSession
from holdfast.proxy.pool.server_connection import ServerConnection, ServerHandler
from holdfast.proxy.protocol.commit_tracking import TokenForm, Writes, classify_writes
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.request_timer import HELD, QUEUED, RequestTimer
from holdfast.proxy.protocol.response_queue import PendingResponse
from holdfast.proxy.routing.route_cache import OptionalFeature
from holdfast.proxy.session.client_connection import ClientConnection
from holdfast.proxy.session.confirmation import choose_requirement
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.permits import Permits
from holdfast.proxy.session.server_links import ServerLinks
from holdfast.proxy.session.stale_results import StaleResults

_IDLE = m.IDLE  # module-level copies become C variables when compiled
_HIDES_WARNINGS = HIDES_WARNINGS
_SLOW_COMMIT_S = SLOW_COMMIT_S
_HELD = HELD
_QUEUED = QUEUED
_NO_WRITES = int(Writes.NONE)
_CERTAIN_WRITES = int(Writes.CERTAIN)
_OFF = 0
_FAST_READY = 1  # nothing is in progress, and the next batch needs no check of the session
_FAST_RUNNING = 2
_FAST_POOL_WAIT = 3
_FAST_ADMISSION_WAIT = 4
_IDLE_READY = m.ready_for_query(m.IDLE)


def _is_complete(response: bytes) -> bool:
    """Return whether a standby's response has arrived in one piece. The general path withholds any other."""
    return response.endswith(_IDLE_READY)


class BatchRouter(Protocol):
    """The member of `ReadRouter` that the fast path uses."""

    def on_response(self) -> None: ...


class TokenInjector(Protocol):
    """Source of the messages that write a session's commit tokens."""

    def track(
        self, kind: int, response: PendingResponse | None, buffer: bytes, start: int, token: IssuedToken | None = None
    ) -> bytes: ...


class GeneralPath(ServerHandler, Protocol):
    """The members of `Session` to which the fast path leaves everything else. Compiled code cannot import it."""

    client: ClientConnection

    @property
    def is_fast_path_allowed(self) -> bool: ...

    def is_client_waiting(self) -> bool: ...

    def try_route(self, data: bytes) -> bool: ...

    def try_serve_stale(self, data: bytes) -> bool: ...

    def process_client_data(self, data: bytes) -> None: ...

    def reject_input(self, data: bytes, report: m.ErrorReport) -> None: ...

    def process_server_data(self, data: bytes) -> None: ...

    def track_messages(self) -> None: ...

    def wait_for_admission_in_task(self, data: bytes, future: AdmissionFuture) -> None: ...

    def wait_for_server_in_task(self, data: bytes, waiter: PoolWaiter) -> None: ...

    def get_commit_tracking(self) -> TokenInjector: ...

    def release_pooled_server(self) -> None: ...


class FastPath(QueuedSession):
    """The owner of the batch in flight, and the first receiver of all data from both sides. It is compiled.

    Data enters through `on_data`, or else through `on_client_data` and `on_server_data`. Whatever is not a common batch
    or its successful response is passed on to the `Session`.
    """

    __slots__ = (
        *("_admission", "_commit_tracker", "_exchange", "_links", "_permits", "_phase", "_quarantine", "_session"),
        *("_reusable_waiter", "_route_cache", "_stale_cache", "_statement_hash", "_stats", "_throttle", "_timer"),
        *("_token_suffix", "is_unused", "router", "socket", "wait"),
    )

    def __init__(
        self, session: GeneralPath, exchange: Exchange, links: ServerLinks, permits: Permits, timer: RequestTimer
    ) -> None:
        endpoint = links.endpoint
        self._session = session
        self._exchange = exchange
        self._links = links
        self._permits = permits
        self._timer = timer
        self._stats = endpoint.databases.get(links.login.database).stats
        self._route_cache = endpoint.route_cache
        self._admission: AdmissionBase = endpoint.admission
        self._quarantine: OptionalFeature = endpoint.quarantine
        self._throttle: StatementCounter = endpoint.throttle.counter
        self._commit_tracker: TokenSource = endpoint.commit_tracker
        self._stale_cache: OptionalFeature = endpoint.stale_cache
        self.socket: Socket | None = None
        """The client's socket, if the proxy's reactor serves it."""
        self.router: BatchRouter | None = None
        self._phase = _OFF
        self.wait: PoolWaiter | AdmissionFuture | None = None
        """The batch's wait for a pooled connection or for admission, if any."""
        self.is_unused = False
        """True if the client has sent nothing since `Session.mark_unused`."""
        self._statement_hash = 0  # of the batch
        self._token_suffix = b""  # what follows the token in its WAL message
        self._reusable_waiter: PoolWaiter | None = None

    @property
    def has_batch(self) -> bool:
        """True while a batch is in progress of which the trackers know nothing."""
        return self._phase > _FAST_READY

    def _set_phase(self, phase: int, wait: PoolWaiter | AdmissionFuture | None) -> None:
        self._phase = phase
        self.wait = wait

    def require_check(self) -> None:
        """Make the next batch check whether the session qualifies, because its phase or its server changes."""
        if self._phase == _FAST_READY:
            self._set_phase(_OFF, None)

    def enable_routing(self, router: BatchRouter) -> None:
        self.router = router
        if self.socket is not None:
            self.attach_socket(self.socket)

    def attach_socket(self, sock: Socket) -> None:
        """Receive the client's data directly from ``sock``."""
        self.socket = sock
        sock.data_handler = self if self.router is None else None  # `on_data` bypasses the router
        sock.data_callback = discard_data if self.router is None else self.on_client_data  # a method takes memory

    def on_data(self, sock: Socket, data: bytes) -> None:
        """Process data from the client's socket or from the server's, as the reactor delivers it."""
        if sock is self.socket:
            now_s = syscalls.monotonic()
            if self._phase == _FAST_READY and not self._timer.request:  # the common case, without a call
                self._timer.restart(now_s)
            else:
                self._restart_timer(now_s)
            self._dispatch_client_data(data, now_s)
        else:
            self._dispatch_server_data(data)

    def on_client_data(self, data: bytes) -> None:
        """Process the client's data, which the read router sees first if the session has one."""
        self._restart_timer(syscalls.monotonic())
        if self.router is None or not self._session.try_route(data):
            self._dispatch_client_data(data, syscalls.monotonic())

    def _restart_timer(self, now_s: float) -> None:
        """Exclude the time up to now from the latency, unless the client has been waiting for a response."""
        is_idle = self._phase == _FAST_READY and not self._timer.request
        if is_idle or not (self._phase > _FAST_READY or self._session.is_client_waiting()):
            self._timer.restart(now_s)

    def on_server_data(self, data: bytes) -> None:
        self._dispatch_server_data(data)

    def _dispatch_client_data(self, data: bytes, now_s: float) -> None:
        self._stats.received_bytes += len(data)
        if self._phase == _OFF and self._check_fast_path_ready():
            self._set_phase(_FAST_READY, None)
        if self._phase == _FAST_READY and self._try_forward(data, now_s):
            return
        if self._stale_cache.is_enabled and self._phase <= _FAST_READY and self._session.try_serve_stale(data):
            return
        self._session.process_client_data(data)

    def _dispatch_server_data(self, data: bytes) -> None:
        self._stats.sent_bytes += len(data)
        batch = self._exchange.fast_batch
        now_s = syscalls.monotonic()
        if (
            self._phase == _FAST_RUNNING
            and (
                self._route_cache.lease_deadline.is_valid_at(now_s)
                if self._links.current.routed is None
                else _is_complete(data)
            )
            and not self._may_need_verification(now_s)
        ):
            response = batch.process_response(data)
            if batch.is_done and response is not None and self._links.current.server is not None:
                # A frequent statement in a database without hazards is not even recorded.
                catalog = self._links.current.catalog
                activity = self._links.current.activity
                shape = headers.hash_shape(batch.data, 5) if batch.is_simple else headers.hash_shape(batch.sql, 0)
                is_exempt = catalog.counts[shape] == 255 and now_s < catalog.due_s and not catalog.has_hazards
                if is_exempt and not (activity.texts or activity.needs_review):
                    self._links.current.server.backend_state.unchecked_s = now_s
                    if batch.status != _IDLE:
                        is_first = self._exchange.replies.queue.status == _IDLE
                        activity.skipped = (batch.data if batch.is_simple else batch.sql) if is_first else None
                elif not self._record_batch(self._links.current.server, response, now_s):
                    response = None
            if response is not None:
                if response:
                    if self.socket is not None:
                        self.socket.write(response)
                    else:
                        self._session.client.output.write(response)
                    self._timer.output_s = now_s
                    if self._exchange.result_recorder is not None and not self._exchange.result_recorder.add(response):
                        self._exchange.result_recorder = None
                    if self._exchange.record is not None:
                        self._exchange.record.add_response(response, self._exchange.sent_s, now_s)
                if batch.is_done:
                    self._timer.finish(batch.status, batch.data if batch.is_simple else batch.sql, now_s)
                    self._complete_batch(batch, now_s)
                    if self.router is not None:
                        self.router.on_response()
                return
        self._session.process_server_data(data)

    def _record_batch(self, server: ServerConnection, response: bytes, now_s: float) -> bool:
        """Record the completed batch; return False if the general path must check the session's state first."""
        if self._links.current.routed is not None:  # the router has consulted the catalog beforehand
            return True
        self._links.current.activity.add(self._exchange.fast_batch.text)
        if self._exchange.fast_batch.status != _IDLE:
            return True
        if self._links.current.activity.try_discard(now_s):
            server.backend_state.unchecked_s = now_s
            return True
        if self._exchange.result_recorder is not None and self._exchange.result_recorder.add(response):
            self._exchange.result_recorder.finish()
        return False

    def _may_need_verification(self, now_s: float) -> bool:
        server = self._links.current.server
        if server is None or (
            now_s - self._exchange.sent_s < _SLOW_COMMIT_S
            and server.cancelled_s < self._exchange.sent_s
            and not (server.commit_flags | self._exchange.requests.commit_flags) & _HIDES_WARNINGS
        ):
            return False
        return choose_requirement(self._exchange, self._links) is not None

    def _check_fast_path_ready(self) -> bool:
        """Return whether nothing is in progress and no session state requires the general path."""
        pool_handle = self._links.current.pool_handle
        server = self._links.current.server
        replies = self._exchange.replies
        response_queue = self._exchange.replies.queue
        self._exchange.state.last_parse = None
        return (
            self._session.is_fast_path_allowed
            and (server is not None or pool_handle is not None)
            and response_queue.is_settled
            and response_queue.status != m.IN_FAILED_TRANSACTION
            and replies.is_between_messages
            and self._exchange.parser.is_empty
            and not self._exchange.state.pins
            and not (pool_handle is not None and self._exchange.state.prepared_by_sql)
            and not (
                server is not None
                and (server.on_hold or not server.is_connected() or self._links.endpoint.has_better_target(server))
            )
        )

    def _try_forward(self, data: bytes, now_s: float) -> bool:
        """Send or queue ``data`` if it is a common batch; return False if the general path must handle it."""
        batch = self._exchange.fast_batch
        pool_handle = self._links.current.pool_handle
        server = self._links.current.server
        is_acquired = False
        if not batch.try_begin(data, self._exchange.requests.texts):
            return False
        if batch.parse_end:
            if batch.name or not batch.bind_end:  # prepared for later use: its shape must be recorded
                batch.reset()
                return False
        elif self._exchange.state.stale and batch.bind_end and batch.name in self._exchange.state.stale:
            batch.reset()
            return False
        text = batch.data if batch.is_simple else batch.sql
        self._statement_hash = self._throttle.hash_statement(text, 5 * batch.is_simple, self._permits.usage)
        is_idle = self._exchange.replies.queue.status == _IDLE
        if (is_idle and batch.may_write() and self._needs_catalog(now_s)) or self._needs_general_path():
            batch.reset()
            return False
        self._timer.request = data
        if is_idle and server is not None:
            if not self._route_cache.lease_deadline.is_valid_at(now_s):
                batch.reset()
                return False
        elif server is None and pool_handle is not None and is_idle and not self._links.is_client_backlogged:
            if self._permits.version != self._admission.version and not self._permits.admission.is_admitted:
                self._links.renew_permit()
            server = self._acquire_server_fast(pool_handle, now_s)
            is_acquired = server is not None
            if server is None and not self._permits.admission.is_admitted:
                reusable_waiter = self._reusable_waiter
                self._reusable_waiter = None
                if self._is_known_available(now_s):
                    waiter = pool_handle.pool.enqueue_if_exhausted(self, reusable_waiter, now_s)
                    if waiter is None and self._needs_admission_first(pool_handle) and self._queue_for_admission():
                        return True
                else:
                    waiter = hold_in_pool_queue(
                        self._links.endpoint, pool_handle.pool, self, self._permits.admission.traffic_class
                    )
                if waiter is not None:
                    self._set_phase(_FAST_POOL_WAIT, waiter)
                    self._timer.enter(_HELD if waiter.is_held else _QUEUED, now_s)
                    if waiter.is_held:
                        pool_handle.pool.offer_free_slots()
                    return True
        if server is not None and self._send(server, is_idle, now_s):
            return True
        if server is not None and pool_handle is not None and is_acquired:
            self._links.detach_fast()
            if self._queue_for_admission():
                pool_handle.pool.put_at(server, now_s)
                return True
            self._links.attach_fast(pool_handle, server, self._session, self)
        batch.reset()
        return False

    def _needs_catalog(self, now_s: float) -> bool:
        batch = self._exchange.fast_batch
        query = batch.get_text() if batch.is_simple else b""
        return self._commit_tracker.is_enabled and self._links.current.catalog.must_precede_write(now_s, query)

    def _needs_admission_first(self, pool_handle: PoolHandle) -> bool:
        """Return whether a connection opened now might stay unused because admission is not granted."""
        limiter = self._admission.limiter
        return limiter.has_quota(self._permits.admission) or (limiter.is_full and not pool_handle.pool.idle)

    def _queue_for_admission(self) -> bool:
        """Queue or reject the fast batch; return False if it does not have to wait for admission."""
        admission = self._links.endpoint.admission
        if (
            self._permits.admission.is_admitted
            or self._permits.version != admission.version
            or admission.try_admit(self._permits.admission)
        ):
            return False
        self._timer.enter(_QUEUED, syscalls.monotonic())
        decision = admission.enqueue(self._permits.admission)
        if isinstance(decision, m.ErrorReport):
            self._on_admission_rejected(decision)
        else:
            self._set_phase(_FAST_ADMISSION_WAIT, decision)
            decision.add_done_callback(self._on_admission_result)
        return True

    def _on_admission_result(self, future: AdmissionFuture) -> None:
        if self.wait is not future:  # a task has taken over the wait
            return
        refusal = future.result()
        if refusal is not None:
            self._on_admission_rejected(refusal)
        elif not self.resume_after_admission():
            self._session.process_client_data(self._withdraw_batch())

    def _on_admission_rejected(self, refusal: m.ErrorReport) -> None:
        self._links.endpoint.counters.record_shed(self._permits.admission.traffic_class)
        self._session.reject_input(self._withdraw_batch(), refusal)

    def _withdraw_batch(self) -> bytes:
        """Leave the fast path, and return its batch, which has not been sent."""
        data = self._exchange.fast_batch.data
        self._exchange.fast_batch.reset()
        self._set_phase(_OFF, None)
        return data

    def resume_after_admission(self) -> bool:
        """Send the admitted batch or queue it for a connection; return False if neither is possible."""
        pool_handle = self._links.current.pool_handle
        now_s = syscalls.monotonic()
        if (
            pool_handle is None
            or self._links.is_client_backlogged
            or self._needs_general_path()
            or not self._is_known_available(now_s)
        ):
            return False
        server = self._acquire_server_fast(pool_handle, now_s)
        if server is not None:
            return self._send(server, True, now_s)
        reusable_waiter = self._reusable_waiter
        self._reusable_waiter = None
        waiter = pool_handle.pool.enqueue_first_if_exhausted(self, reusable_waiter, now_s)
        if waiter is not None:
            self._set_phase(_FAST_POOL_WAIT, waiter)
        return waiter is not None

    def _is_known_available(self, now_s: float) -> bool:
        return self._route_cache.is_known_available(now_s) or self._links.endpoint.is_known_available()

    def _needs_general_path(self) -> bool:
        """Return whether the fast batch is quarantined, may be throttled, or may read sequence values."""
        is_guarded = self._links.current.catalog.reads_sequences and self._links.current.pool_handle is not None
        if is_guarded and self._links.current.catalog.may_read_sequences(self._exchange.fast_batch.text):
            return True
        if self._permits.admission.is_throttled or self._throttle.may_delay(self._permits.usage, self._statement_hash):
            return True
        return self._quarantine.is_enabled and self._links.endpoint.quarantine.is_quarantined(
            self._exchange.fast_batch.text, self._links.login
        )

    def _send(self, server: ServerConnection, is_idle: bool, now_s: float) -> bool:
        """Send the fast batch; return False if it cannot be translated or is not admitted."""
        batch = self._exchange.fast_batch
        pool_handle = self._links.current.pool_handle
        permit = self._permits.admission
        admission = self._admission
        data: bytes | None = batch.data
        if pool_handle is not None and not batch.is_simple:
            data = pool_handle.names.translate_fast(
                batch, server.backend_state, self._exchange.state.get_settings_key(), self._exchange.state.shapes
            )
        if data is None:
            return False
        may_admit = permit.is_admitted or (is_idle and self._permits.version == admission.version)
        if not (may_admit and (permit.is_admitted or admission.try_admit_fast(permit, now_s))):
            return False
        self._set_phase(_FAST_RUNNING, None)
        if not is_idle:
            self._exchange.statement_started_ms = now_s * 1000
            permit.mark_active(self._exchange.statement_started_ms)
        self._exchange.sent_s = now_s
        self._timer.on_sent(server, now_s)
        self._throttle.begin(self._permits.usage, self._statement_hash, is_idle, now_s * 1000)
        if not is_idle and self._commit_tracker.is_enabled and self._exchange.replies.queue.writes != _NO_WRITES:
            data = self._add_token(server, data)
        elif is_idle and self._commit_tracker.is_enabled and batch.may_write():
            data = self._add_autocommit_token(server, data)
        if self._exchange.record is not None:
            self._exchange.record_for_replay(batch.data)
        batch.has_uncommitted_effects = not is_idle and self._exchange.state.has_uncommitted
        self.is_unused = False
        self._exchange.result_recorder = (
            StaleResults(self._exchange, self._links, self._permits).start_recording(batch)
            if is_idle and self._stale_cache.is_enabled
            else None
        )
        if server.socket is not None:
            server.socket.write(data)
        else:
            server.output.write(data)
        return True

    def try_send_routed(self, server: ServerConnection, data: bytes) -> bool:
        """Send a single read to the attached standby, without admission; return False if it cannot be translated."""
        batch = self._exchange.fast_batch
        pool_handle = self._links.current.pool_handle
        if (
            pool_handle is None
            or self._permits.admission.is_throttled
            or not batch.try_begin(data, self._exchange.requests.texts)
        ):
            return False
        translated: bytes | None = data
        if not batch.is_simple:
            settings_key = self._exchange.state.get_settings_key()
            translated = pool_handle.names.translate_fast(
                batch, server.backend_state, settings_key, self._exchange.state.shapes
            )
        if translated is None:
            batch.reset()
            return False
        self._set_phase(_FAST_RUNNING, None)
        self._exchange.state.last_parse = None
        self._exchange.sent_s = syscalls.monotonic()
        self._timer.on_sent(server, self._exchange.sent_s)
        server.output.write(translated)
        return True

    def _add_token(self, server: ServerConnection, data: bytes) -> bytes:
        """Return ``data`` with a commit token, if the fast batch needs one."""
        batch = self._exchange.fast_batch
        argument_count = server.backend_state.token_argument_count
        has_written = self._exchange.replies.queue.writes == _CERTAIN_WRITES
        if not (argument_count and batch.needs_token(has_written)):
            return data
        return batch.add_token(data, self._issue_token(server), argument_count if has_written else 0)

    def _add_autocommit_token(self, server: ServerConnection, data: bytes) -> bytes:
        """Do the work of `_add_token` outside a block."""
        batch = self._exchange.fast_batch
        form = self._links.current.catalog.choose_token_form(batch.get_text(), batch.is_simple)
        if not (form and server.backend_state.token_argument_count):
            return data
        is_forced = form is TokenForm.FORCED
        if is_forced:
            response_queue = self._exchange.replies.queue
            response_queue.writes = _CERTAIN_WRITES
        return batch.add_autocommit_token(data, self._issue_token(server), is_forced)

    def _issue_token(self, server: ServerConnection) -> bytes:
        """Give the fast batch a token, and return the content of its WAL message."""
        prefix = server.token_prefix
        batch = self._exchange.fast_batch
        batch.token = self._commit_tracker.issue_token(prefix, server.target.epoch, server.process_id, server.checked_s)
        return self.build_token_content(batch.token[0])

    def build_token_content(self, token: bytes) -> bytes:
        """Return the content of the WAL message for ``token``: a `TokenMessage`, which also identifies the client."""
        if not self._token_suffix:
            text = TokenMessage("", self._session.client.build_identity(self._links.login)).to_text()
            self._token_suffix = text.removeprefix('["').encode()
        return b'["' + token + self._token_suffix

    def _acquire_server_fast(self, pool_handle: PoolHandle, now_s: float) -> ServerConnection | None:
        """Acquire an idle connection that needs no state replay and no ParameterStatus for the client."""
        server = pool_handle.peek_matching(self._exchange.state, now_s)
        if server is None or not self._exchange.replies.try_attach_fast(server.parameters, server.backend_state):
            return None
        pool_handle.pool.acquire_peeked()
        self._links.attach_fast(pool_handle, server, self._session, self)
        return server

    def on_server_assigned(self, server: ServerConnection, waiter: PoolWaiter, now_s: float) -> None:
        """Continue with the connection that the pool has assigned to this queued session."""
        self._stats.wait_ms += (now_s - waiter.since_s) * 1000
        if waiter.is_held:
            release_hold(self._links.endpoint, waiter, self._permits.admission.traffic_class)
        pool_handle = self._links.current.pool_handle
        replies = self._exchange.replies
        is_ready = (
            pool_handle is not None
            and self._route_cache.lease_deadline.is_valid_at(now_s)
            and not (self._links.is_client_backlogged or self._needs_general_path())
            and pool_handle.has_session_state(self._exchange.state, server)
            and replies.try_attach_fast(server.parameters, server.backend_state)
        )
        if pool_handle is not None and is_ready:
            self._links.attach_fast(pool_handle, server, self._session, self)
            if self._permits.admission.is_admitted:
                self._permits.admission.restart_timer(now_s * 1000)
            if self._send(server, True, now_s):
                self._reusable_waiter = waiter
                return
            self._links.detach_fast()
        server.detach()
        if pool_handle is not None and is_ready and self._queue_for_admission():
            self._reusable_waiter = waiter
            # Deferred, because every queued session may need admission, which would recurse through the queue.
            asyncio.get_running_loop().call_soon(pool_handle.pool.put_callback, server)
            return
        data = self._withdraw_batch()
        # Continue in a task: if this session is not admitted, passing the connection on would recurse.
        waiter.switch_to_task()
        waiter.assign_to_task(server)
        self._session.wait_for_server_in_task(data, waiter)

    def on_slot_assigned(self) -> None:
        """Continue the wait in a task, which can open a connection."""
        self._session.track_messages()

    def on_wait_timeout(self) -> None:
        """Reject the batch, whose wait for a pooled connection has timed out."""
        waiter = self.wait
        if isinstance(waiter, PoolWaiter):
            release_hold(self._links.endpoint, waiter, self._permits.admission.traffic_class)
        pool = self._links.current.pool_handle.pool if self._links.current.pool_handle is not None else None
        report = self._links.endpoint.record_wait_timeout(pool, self._permits.admission.traffic_class)
        self._session.reject_input(self._withdraw_batch(), report)

    def _complete_batch(self, batch: FastBatch, now_s: float) -> None:
        """Apply the effects of the completed batch, as the general path would have."""
        pool_handle = self._links.current.pool_handle
        state = self._exchange.state
        recorder = self._exchange.result_recorder
        self._exchange.result_recorder = None
        if recorder is not None and batch.status == _IDLE:
            recorder.finish()
        batch.is_parse_recorded = batch.parse_end > 0 and state.last_parse is batch.parse
        is_new = (batch.parse_end > 0 and not batch.is_parse_recorded) and (
            state.prepared.get(batch.name) is not batch.parse
            or self._exchange.requests.texts.get(batch.name) is not batch.sql
        )
        if batch.is_simple:
            if state.prepared:
                state.remove_prepared(b"")  # a simple Query destroys the unnamed statement
            if pool_handle is not None and pool_handle.names.has_prepared:
                pool_handle.names.record_fast_query()
        elif pool_handle is not None and self._links.current.server is not None:
            pool_handle.names.record_fast_batch(
                batch, self._links.current.server.backend_state, state.get_settings_key(), is_new
            )
        if is_new:
            self._exchange.requests.texts[batch.name] = batch.sql
            state.add_prepared(batch.name, batch.parse)
        if batch.parse_end and not batch.is_parse_recorded:
            state.last_parse = batch.parse
        self._record_writes(batch, now_s)
        self._throttle.end(self._permits.usage, now_s * 1000)
        batch.reset()
        self._set_phase(_FAST_READY if self._links.current.routed is None else _OFF, None)
        if pool_handle is not None and (
            pool_handle.names.has_unconfirmed_changes or pool_handle.names.may_have_stale_names
        ):
            pool_handle.names.reconcile(state.prepared)
        response_queue = self._exchange.replies.queue
        previous_status = response_queue.status
        response_queue.status = batch.status
        if batch.status != _IDLE:
            self._permits.admission.mark_idle(now_s * 1000)
            if batch.bind_end:
                self._exchange.requests.portals[batch.portal] = (batch.sql, ())
            return
        if self._exchange.requests.portals:
            self._exchange.requests.clear_portals()
        self._exchange.clear_record()
        if previous_status != _IDLE:
            self._links.current.activity.skipped = b""
            state.on_ready(_IDLE, failed=False)
        self._permits.release_completed(now_s)
        if pool_handle is not None:
            self._release_server_fast(pool_handle, now_s)

    def _record_writes(self, batch: FastBatch, now_s: float) -> None:
        response_queue = self._exchange.replies.queue
        if batch.token is not None:
            self._exchange.replies.has_written |= self._commit_tracker.record_token_row(
                batch.token[1], batch.token_row, self._exchange.sent_s
            )
        if len(batch.tag) > 7:  # not SELECT, BEGIN or COMMIT
            self._exchange.replies.record_tag(batch.tag)
        if batch.status == _IDLE:
            response_queue.writes = 0
            if self._exchange.replies.has_written:
                self._exchange.replies.has_written = False
                self._commit_tracker.record_commit(self._exchange.sent_s, now_s)
        elif self._commit_tracker.is_enabled and batch.tag and response_queue.writes != _CERTAIN_WRITES:
            writes = classify_writes(batch.get_text(), batch.tag)
            response_queue.writes = max(response_queue.writes, writes)

    def _release_server_fast(self, pool_handle: PoolHandle, now_s: float) -> None:
        """Do the work of `release_pooled_server` for a session that is known to be idle."""
        server = self._links.current.server
        if (
            server is None
            or self._links.current.routed is not None
            or self._links.is_client_backlogged
            or server.pending_cancels
            or server.is_write_buffer_full
            or server.has_unconfirmed_cancel
        ):
            self._session.release_pooled_server()
            return
        self._links.detach_fast()
        server.status = _IDLE
        pool_handle.release(self._exchange.state, server, now_s)

    def fall_back(self) -> None:
        """Leave the fast path, if the session is on it, and hand any batch in progress over to the general path."""
        wait = self.wait
        if self._phase == _FAST_READY:
            self._set_phase(_OFF, None)
        elif self._phase == _FAST_RUNNING:
            self._set_phase(_OFF, None)
            self._track_running_batch()
        elif self._phase == _FAST_ADMISSION_WAIT:
            assert isinstance(wait, asyncio.Future)
            self._session.wait_for_admission_in_task(self._withdraw_batch(), wait)
        elif self._phase == _FAST_POOL_WAIT:
            assert isinstance(wait, PoolWaiter)
            wait.switch_to_task()
            self._session.wait_for_server_in_task(self._withdraw_batch(), wait)

    def _track_running_batch(self) -> None:
        """Feed the fast batch and its response so far into the trackers."""
        batch = self._exchange.fast_batch
        self._exchange.result_recorder = None
        data = batch.data
        server = self._links.current.server
        response_queue = self._exchange.replies.queue
        if batch.is_response_unsent:
            self._exchange.attempt.begin(data)
        else:
            self._exchange.attempt.rule_out_resend()
        if not batch.is_done:
            self._links.current.activity.add(batch.text)
        messages, received, rest = batch.export_progress()
        token = batch.token
        token_row = batch.token_row
        batch.reset()
        for kind, start, end in messages:
            response = self._exchange.requests.track(kind, data, start, end)
            if token is not None:
                self._session.get_commit_tracking().track(kind, response, data, start, token)
            if self._links.current.pool_handle is not None and server is not None:
                self._links.current.pool_handle.names.translate(
                    kind,
                    response,
                    data[start:end],
                    server.backend_state,
                    response_queue,
                    self._exchange.state.settings_key,
                )
            response_queue.on_sent(kind, response)
        if received:
            self._exchange.replies.feed(received)
        if token is not None and self._exchange.replies.token_row is not None:  # `received` lacks the content of rows
            self._exchange.replies.token_row = None
            self._commit_tracker.record_token_row(token[1], token_row, self._exchange.sent_s)
        self._exchange.replies.buffer_partial(rest)
