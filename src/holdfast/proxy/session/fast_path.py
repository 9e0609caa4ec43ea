"""The fast path of a session, which forwards common batches without tracking each message.

While nothing else is in progress, a common batch (`FastBatch`) is sent to the server at once and its response is passed
through. Any other event calls `FastPath.fall_back`, which replays the batch into the trackers of the general path
(`Session`). The table of phases lets a session with a fast batch do nothing else before that. See
docs/internals/proxy.md.
"""

from __future__ import annotations

import asyncio
from itertools import filterfalse
from typing import Protocol

from holdfast.core.model.commit_token import TokenMessage
from holdfast.core.model.role_version import RoleVersion
from holdfast.core.pgwire import headers
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.core.sql.commit_settings import HIDES_WARNINGS
from holdfast.proxy.admission.admission import AdmissionFuture
from holdfast.proxy.admission.admission_base import AdmissionBase, SessionUsage, StatementCounter, compute_salt
from holdfast.proxy.endpoint.commit_verifier import SLOW_COMMIT_S, CommitRequirement
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.endpoint.holds import hold_in_pool_queue, release_hold
from holdfast.proxy.endpoint.token_source import IssuedToken, TokenSource
from holdfast.proxy.net import syscalls
from holdfast.proxy.net.reactor import Socket
from holdfast.proxy.pool.handle import PoolHandle
from holdfast.proxy.pool.pool import PoolWaiter
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import Writes, classify_writes
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.prerequisites import is_lone_begin
from holdfast.proxy.protocol.request_timer import HELD, QUEUED
from holdfast.proxy.protocol.response_queue import PendingResponse
from holdfast.proxy.protocol.transaction_record import TransactionRecord
from holdfast.proxy.reads.stale_cache import ResultRecorder
from holdfast.proxy.routing.route_cache import OptionalFeature
from holdfast.proxy.session.base import SessionBase
from holdfast.proxy.session.client_connection import ClientConnection
from holdfast.proxy.session.phase import FAST_BATCH_PHASES, Phase

_IDLE = m.IDLE  # module-level copies become C variables when compiled
_HIDES_WARNINGS = HIDES_WARNINGS
_SLOW_COMMIT_S = SLOW_COMMIT_S
_HELD = HELD
_QUEUED = QUEUED
_NO_WRITES = int(Writes.NONE)
_CERTAIN_WRITES = int(Writes.CERTAIN)
_TRACKING = int(Phase.TRACKING)
_FAST_READY = int(Phase.FAST_READY)
_FAST_RUNNING = int(Phase.FAST_RUNNING)
_FAST_POOL_WAIT = int(Phase.FAST_POOL_WAIT)
_FAST_ADMISSION_WAIT = int(Phase.FAST_ADMISSION_WAIT)
_RUNNING_ALONE = int(Phase.RUNNING_ALONE)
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


class FastPath(SessionBase):
    """The fast path of `Session`, which is compiled."""

    __slots__ = (
        *("_admission", "_commit_tracker", "_is_unused", "_quarantine", "_result_recorder"),
        *("_reusable_waiter", "_route_cache", "_stale_cache", "_throttle", "_token_suffix", "fast_batch"),
        *("read_router", "record", "rejection", "sent_s", "socket", "statement_started_ms", "usage", "_statement_hash"),
    )

    def __init__(self, client: ClientConnection, endpoint: Endpoint, login: StartupMessage, role: RoleVersion) -> None:
        super().__init__(client, endpoint, login, role)
        self.socket: Socket | None = None
        """The client's socket, if the proxy's reactor serves it."""
        self._route_cache = endpoint.route_cache
        self._admission: AdmissionBase = endpoint.admission
        self._quarantine: OptionalFeature = endpoint.quarantine
        self._throttle: StatementCounter = endpoint.throttle.counter
        self.usage = SessionUsage(compute_salt(login.user, login.database))
        self._statement_hash = 0  # of the fast batch
        self._commit_tracker: TokenSource = endpoint.commit_tracker
        self._stale_cache: OptionalFeature = endpoint.stale_cache
        self.fast_batch = FastBatch()
        self.read_router: BatchRouter | None = None
        self.rejection: m.ErrorReport | None = None
        """The error with which to answer the next statement, whose wait has failed."""
        self.record: TransactionRecord | None = None
        """The open transaction, if the policy enables replay for the session."""
        self.statement_started_ms = 0.0  # monotonic start of the last statement inside a transaction
        self.sent_s = 0.0  # monotonic time of the last request to a server with no pending response
        self._token_suffix = b""  # what follows the token in its WAL message
        self._is_unused = False  # no client input since `mark_unused`
        self._result_recorder: ResultRecorder | None = None
        self._reusable_waiter: PoolWaiter | None = None

    @property
    def _waiter(self) -> PoolWaiter | None:
        data = self._phase_data
        return data if isinstance(data, PoolWaiter) else None

    # Entry points of the general path. Compiled code cannot import `Session`, which overrides them.

    @property
    def is_fast_path_allowed(self) -> bool:
        """False while every statement must pass through the stages of the general path."""
        raise NotImplementedError

    def _try_route(self, data: bytes) -> bool:
        """Send ``data`` to a standby, or wait for one; return False if it is not a single read that a standby takes."""
        raise NotImplementedError

    def release_pooled_server(self) -> None:
        """Return the server connection to its pool, unless a transaction or session state still needs it."""
        raise NotImplementedError

    def _is_client_waiting(self) -> bool:
        """Return whether the general path has yet to answer earlier input."""
        raise NotImplementedError

    def _process_client_data(self, data: bytes) -> None:
        raise NotImplementedError

    def _process_server_data(self, data: bytes) -> None:
        raise NotImplementedError

    def _wait_for_admission_in_task(self, data: bytes, future: AdmissionFuture) -> None:
        raise NotImplementedError

    def _wait_for_server_in_task(self, data: bytes, waiter: PoolWaiter) -> None:
        raise NotImplementedError

    def _choose_requirement(self) -> CommitRequirement | None:
        """Return the evidence that a commit in the arriving response needs, if any (`commit_verifier`)."""
        raise NotImplementedError

    def _start_recording_result(self) -> ResultRecorder | None:
        raise NotImplementedError

    def _try_serve_stale(self, data: bytes) -> bool:
        raise NotImplementedError

    def _get_commit_tracking(self) -> TokenInjector:
        raise NotImplementedError

    def get_running_statement(self) -> tuple[bytes, float] | None:
        """Return the text of the running statement and its monotonic start time in milliseconds."""
        if self.fast_batch.data:
            sql: bytes | None = self.fast_batch.text
        else:
            texts = [response.sql for response in self.response_queue.pending() if response.sql is not None]
            # The server sends the response to a BEGIN only at the end of its batch.
            sql = next(filterfalse(is_lone_begin, texts), texts[0] if texts else None)
        return None if sql is None else (sql, max(self.permit.since_ms, self.statement_started_ms))

    def attach_socket(self, sock: Socket) -> None:
        """Receive the client's data directly from ``sock``."""
        self.socket = sock
        sock.data_handler = self if self.read_router is None else None  # `on_data` bypasses the router
        sock.data_callback = self.on_client_data

    def on_data(self, sock: Socket, data: bytes) -> None:
        if sock is self.socket:
            now_s = syscalls.monotonic()
            if self._phase == _FAST_READY and not self.timer.request:  # the common case, without a call
                self.timer.restart(now_s)
            else:
                self._restart_timer(now_s)
            self._dispatch_client_data(data, now_s)
        else:
            self._dispatch_server_data(data)

    def on_client_data(self, data: bytes) -> None:
        self._restart_timer(syscalls.monotonic())
        if self.read_router is None or not self._try_route(data):
            self._dispatch_client_data(data, syscalls.monotonic())

    def _restart_timer(self, now_s: float) -> None:
        """Exclude the time up to now from the latency, unless the client has been waiting for a response."""
        is_idle = self._phase == _FAST_READY and not self.timer.request
        if is_idle or not (self.phase in FAST_BATCH_PHASES or self._is_client_waiting()):
            self.timer.restart(now_s)

    def on_server_data(self, data: bytes) -> None:
        self._dispatch_server_data(data)

    def _dispatch_client_data(self, data: bytes, now_s: float) -> None:
        self._stats.received_bytes += len(data)
        if self._reuse_candidate is not None and not self._reuse_candidate.record_input(data, now_s):
            self._reuse_candidate = None
        if self._phase == _TRACKING and self._check_fast_path_ready():
            self._set_phase(_FAST_READY, None)
        if self._phase == _FAST_READY and self._try_forward(data, now_s):
            return
        if self._stale_cache.is_enabled and self.phase not in FAST_BATCH_PHASES and self._try_serve_stale(data):
            return
        self._process_client_data(data)

    def _dispatch_server_data(self, data: bytes) -> None:
        self._stats.sent_bytes += len(data)
        batch = self.fast_batch
        now_s = syscalls.monotonic()
        if (
            self._phase == _FAST_RUNNING
            and (self._route_cache.lease_deadline.is_valid_at(now_s) if self.routed is None else _is_complete(data))
            and not self._may_need_verification(now_s)
        ):
            response = batch.process_response(data)
            if batch.is_done and response is not None and self.server is not None:
                # A frequent statement in a database without hazards is not even recorded.
                catalog = self.catalog
                activity = self.activity
                shape = headers.hash_shape(batch.data, 5) if batch.is_simple else headers.hash_shape(batch.sql, 0)
                is_exempt = catalog.counts[shape] == 255 and now_s < catalog.due_s and not catalog.has_hazards
                if is_exempt and not (activity.texts or activity.needs_review):
                    self.server.backend_state.unchecked_s = now_s
                    if batch.status != _IDLE:
                        is_first = self.replies.queue.status == _IDLE
                        activity.skipped = (batch.data if batch.is_simple else batch.sql) if is_first else None
                elif not self._record_batch(self.server, response, now_s):
                    response = None
            if response is not None:
                if response:
                    if self.socket is not None:
                        self.socket.write(response)
                    else:
                        self.client.output.write(response)
                    self.timer.output_s = now_s
                    if self._result_recorder is not None and not self._result_recorder.add(response):
                        self._result_recorder = None
                    if self.record is not None:
                        self.record.add_response(response, self.sent_s, now_s)
                if batch.is_done:
                    self.timer.finish(batch.status, batch.data if batch.is_simple else batch.sql, now_s)
                    self._complete_batch(batch, now_s)
                    if self.read_router is not None:
                        self.read_router.on_response()
                return
        self._process_server_data(data)

    def _record_batch(self, server: ServerConnection, response: bytes, now_s: float) -> bool:
        """Record the completed batch; return False if the general path must check the session's state first."""
        if self.routed is not None:  # the router has consulted the catalog beforehand
            return True
        self.activity.add(self.fast_batch.text)
        if self.fast_batch.status != _IDLE:
            return True
        if self.activity.try_discard(now_s):
            server.backend_state.unchecked_s = now_s
            return True
        if self._result_recorder is not None and self._result_recorder.add(response):
            self._result_recorder.finish()
        return False

    def _may_need_verification(self, now_s: float) -> bool:
        server = self.server
        if server is None or (
            now_s - self.sent_s < _SLOW_COMMIT_S
            and server.cancelled_s < self.sent_s
            and not (server.commit_flags | self.requests.commit_flags) & _HIDES_WARNINGS
        ):
            return False
        return self._choose_requirement() is not None

    def _check_fast_path_ready(self) -> bool:
        """Return whether nothing is in progress and no session state requires the general path."""
        pool_handle = self.pool_handle
        server = self.server
        replies = self.replies
        response_queue = self.replies.queue
        self.state.last_parse = None
        return (
            self.is_fast_path_allowed
            and (server is not None or pool_handle is not None)
            and response_queue.is_settled
            and response_queue.status != m.IN_FAILED_TRANSACTION
            and replies.is_between_messages
            and self.client_parser.is_empty
            and not self.state.pins
            and not (pool_handle is not None and self.state.prepared_by_sql)
            and not (
                server is not None
                and (server.on_hold or not server.is_connected() or self.endpoint.has_better_target(server))
            )
        )

    def _try_forward(self, data: bytes, now_s: float) -> bool:
        """Send or queue ``data`` if it is a common batch; return False if the general path must handle it."""
        batch = self.fast_batch
        pool_handle = self.pool_handle
        server = self.server
        is_acquired = False
        if not batch.try_begin(data, self.requests.texts):
            return False
        if batch.parse_end:
            if batch.name or not batch.bind_end:  # prepared for later use: its shape must be recorded
                batch.reset()
                return False
        elif self.state.stale and batch.bind_end and batch.name in self.state.stale:
            batch.reset()
            return False
        text = batch.data if batch.is_simple else batch.sql
        self._statement_hash = self._throttle.hash_statement(text, 5 * batch.is_simple, self.usage)
        if self._needs_general_path():
            batch.reset()
            return False
        self.timer.request = data
        is_idle = self.replies.queue.status == _IDLE
        if is_idle and server is not None:
            if not self._route_cache.lease_deadline.is_valid_at(now_s):
                batch.reset()
                return False
        elif server is None and pool_handle is not None and is_idle and not self.is_client_backlogged:
            if self.permit_version != self._admission.version and not self.permit.is_admitted:
                self._renew_permit()
            server = self._acquire_server_fast(pool_handle, now_s)
            is_acquired = server is not None
            if server is None and not self.permit.is_admitted:
                reusable_waiter = self._reusable_waiter
                self._reusable_waiter = None
                if self._is_known_available(now_s):
                    waiter = pool_handle.pool.enqueue_if_exhausted(self, reusable_waiter, now_s)
                    if waiter is None and self._needs_admission_first(pool_handle) and self._queue_for_admission():
                        return True
                else:
                    waiter = hold_in_pool_queue(self.endpoint, pool_handle.pool, self, self.permit.traffic_class)
                if waiter is not None:
                    self._set_phase(_FAST_POOL_WAIT, waiter)
                    self._is_unused = False
                    self.timer.enter(_HELD if waiter.is_held else _QUEUED, now_s)
                    if waiter.is_held:
                        pool_handle.pool.offer_free_slots()
                    return True
        if server is not None and self._send(server, is_idle, now_s):
            return True
        if server is not None and pool_handle is not None and is_acquired:
            self._detach_fast()
            if self._queue_for_admission():
                pool_handle.pool.put_at(server, now_s)
                return True
            self._attach_fast(pool_handle, server)
        batch.reset()
        return False

    def _needs_admission_first(self, pool_handle: PoolHandle) -> bool:
        """Return whether a connection opened now might stay unused because admission is not granted."""
        limiter = self._admission.limiter
        return limiter.has_quota(self.permit) or (limiter.is_full and not pool_handle.pool.idle)

    def _queue_for_admission(self) -> bool:
        """Queue or reject the fast batch; return False if it does not have to wait for admission."""
        admission = self.endpoint.admission
        if self.permit.is_admitted or self.permit_version != admission.version or admission.try_admit(self.permit):
            return False
        self.timer.enter(_QUEUED, syscalls.monotonic())
        decision = admission.enqueue(self.permit)
        if isinstance(decision, m.ErrorReport):
            self._on_admission_rejected(decision)
        else:
            self._set_phase(_FAST_ADMISSION_WAIT, decision)
            decision.add_done_callback(self._on_admission_result)
        return True

    def _on_admission_result(self, future: AdmissionFuture) -> None:
        if self._phase_data is not future:  # a task has taken over the wait
            return
        refusal = future.result()
        if refusal is not None:
            self._on_admission_rejected(refusal)
        elif not self.resume_after_admission():
            self._resume_on_general_path()

    def _on_admission_rejected(self, refusal: m.ErrorReport) -> None:
        self.endpoint.counters.record_shed(self.permit.traffic_class)
        self.rejection = refusal
        self._resume_on_general_path()

    def _resume_on_general_path(self) -> None:
        self._process_client_data(self._withdraw_batch())

    def _withdraw_batch(self) -> bytes:
        """Leave the fast path, and return its batch, which has not been sent."""
        data = self.fast_batch.data
        self.fast_batch.reset()
        self._set_phase(_TRACKING, None)
        return data

    def resume_after_admission(self) -> bool:
        """Send the admitted batch or queue it for a connection; return False if neither is possible."""
        pool_handle = self.pool_handle
        now_s = syscalls.monotonic()
        if (
            pool_handle is None
            or self.is_client_backlogged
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
        return self._route_cache.is_known_available(now_s) or self.endpoint.is_known_available()

    def _needs_general_path(self) -> bool:
        """Return whether the fast batch is quarantined, may be throttled, or may read sequence values."""
        is_guarded = self.catalog.reads_sequences and self.pool_handle is not None
        if is_guarded and self.catalog.may_read_sequences(self.fast_batch.text):
            return True
        if self.permit.is_throttled or self._throttle.may_delay(self.usage, self._statement_hash):
            return True
        return self._quarantine.is_enabled and self.endpoint.quarantine.is_quarantined(self.fast_batch.text, self.login)

    def _send(self, server: ServerConnection, is_idle: bool, now_s: float) -> bool:
        """Send the fast batch; return False if it cannot be translated or is not admitted."""
        batch = self.fast_batch
        pool_handle = self.pool_handle
        permit = self.permit
        admission = self._admission
        data: bytes | None = batch.data
        if pool_handle is not None and not batch.is_simple:
            data = pool_handle.names.translate_fast(
                batch, server.backend_state, self.state.get_settings_key(), self.state.shapes
            )
        if data is None:
            return False
        may_admit = permit.is_admitted or (is_idle and self.permit_version == admission.version)
        if not (may_admit and (permit.is_admitted or admission.try_admit_fast(permit, now_s))):
            return False
        self._set_phase(_FAST_RUNNING, None)
        if not is_idle:
            self.statement_started_ms = now_s * 1000
            permit.mark_active(self.statement_started_ms)
        self.sent_s = now_s
        self.timer.on_sent(server, now_s)
        self._throttle.begin(self.usage, self._statement_hash, is_idle, now_s * 1000)
        if not is_idle and self._commit_tracker.is_enabled and self.replies.queue.writes != _NO_WRITES:
            data = self._add_token(server, data)
        if self.record is not None:
            self._record_for_replay(batch.data)
        batch.has_uncommitted_effects = not is_idle and self.state.has_uncommitted
        self._is_unused = False
        self._result_recorder = self._start_recording_result() if is_idle and self._stale_cache.is_enabled else None
        if server.socket is not None:
            server.socket.write(data)
        else:
            server.output.write(data)
        return True

    def _try_send_routed(self, server: ServerConnection, data: bytes) -> bool:
        """Send a single read to the attached standby, without admission; return False if it cannot be translated."""
        batch = self.fast_batch
        pool_handle = self.pool_handle
        if pool_handle is None or self.permit.is_throttled or not batch.try_begin(data, self.requests.texts):
            return False
        translated: bytes | None = data
        if not batch.is_simple:
            settings_key = self.state.get_settings_key()
            translated = pool_handle.names.translate_fast(batch, server.backend_state, settings_key, self.state.shapes)
        if translated is None:
            batch.reset()
            return False
        self._set_phase(_FAST_RUNNING, None)
        self.state.last_parse = None
        self.sent_s = syscalls.monotonic()
        self.timer.on_sent(server, self.sent_s)
        server.output.write(translated)
        return True

    def _record_for_replay(self, data: bytes) -> None:
        """Add client messages that are being forwarded to the record, if there is one."""
        is_first = self.record is not None and self.record.add_request(data, self.replies.queue.status == _IDLE)
        if is_first and self.state.previous_prepared:
            self.state.previous_prepared.clear()

    def _add_token(self, server: ServerConnection, data: bytes) -> bytes:
        """Return ``data`` with a commit token, if the fast batch needs one."""
        batch = self.fast_batch
        argument_count = server.backend_state.token_argument_count
        has_written = self.replies.queue.writes == _CERTAIN_WRITES
        if not (argument_count and batch.needs_token(has_written)):
            return data
        prefix = server.token_prefix
        batch.token = self._commit_tracker.issue_token(prefix, server.target.epoch, server.process_id, server.checked_s)
        content = self.build_token_content(batch.token[0])
        return batch.add_token(data, content, argument_count if has_written else 0)

    def build_token_content(self, token: bytes) -> bytes:
        """Return the `TokenMessage` of a token in this session."""
        if not self._token_suffix:
            text = TokenMessage("", self.client.build_identity(self.login)).to_text()
            self._token_suffix = text.removeprefix('["').encode()
        return b'["' + token + self._token_suffix

    def _acquire_server_fast(self, pool_handle: PoolHandle, now_s: float) -> ServerConnection | None:
        """Acquire an idle connection that needs no state replay and no ParameterStatus for the client."""
        server = pool_handle.peek_matching(self.state, now_s)
        if server is None or not self.replies.try_attach_fast(server.parameters, server.backend_state):
            return None
        pool_handle.pool.acquire_peeked()
        self._attach_fast(pool_handle, server)
        return server

    def on_server_assigned(self, server: ServerConnection, waiter: PoolWaiter, now_s: float) -> None:
        """Continue with the connection that the pool has assigned to this queued session."""
        self._stats.wait_ms += (now_s - waiter.since_s) * 1000
        if waiter.is_held:
            release_hold(self.endpoint, waiter, self.permit.traffic_class)
        pool_handle = self.pool_handle
        replies = self.replies
        is_ready = (
            pool_handle is not None
            and self._route_cache.lease_deadline.is_valid_at(now_s)
            and not (self.is_client_backlogged or self._needs_general_path())
            and pool_handle.has_session_state(self.state, server)
            and replies.try_attach_fast(server.parameters, server.backend_state)
        )
        if pool_handle is not None and is_ready:
            self._attach_fast(pool_handle, server)
            if self.permit.is_admitted:
                self.permit.restart_timer(now_s * 1000)
            if self._send(server, True, now_s):
                self._reusable_waiter = waiter
                return
            self._detach_fast()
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
        self._wait_for_server_in_task(data, waiter)

    def on_wait_timeout(self) -> None:
        """Reject the batch, whose wait for a pooled connection has timed out."""
        waiter = self._waiter
        if waiter is not None and waiter.is_held:
            release_hold(self.endpoint, waiter, self.permit.traffic_class)
        pool = self.pool_handle.pool if self.pool_handle is not None else None
        self.rejection = self.endpoint.record_wait_timeout(pool, self.permit.traffic_class)
        self._resume_on_general_path()

    def _complete_batch(self, batch: FastBatch, now_s: float) -> None:
        """Apply the effects of the completed batch, as the general path would have."""
        pool_handle = self.pool_handle
        state = self.state
        recorder = self._result_recorder
        self._result_recorder = None
        if recorder is not None and batch.status == _IDLE:
            recorder.finish()
        batch.is_parse_recorded = batch.parse_end > 0 and state.last_parse is batch.parse
        is_new = (batch.parse_end > 0 and not batch.is_parse_recorded) and (
            state.prepared.get(batch.name) is not batch.parse or self.requests.texts.get(batch.name) is not batch.sql
        )
        if batch.is_simple:
            if state.prepared:
                state.remove_prepared(b"")  # a simple Query destroys the unnamed statement
            if pool_handle is not None and pool_handle.names.has_prepared:
                pool_handle.names.record_fast_query()
        elif pool_handle is not None and self.server is not None:
            pool_handle.names.record_fast_batch(batch, self.server.backend_state, state.get_settings_key(), is_new)
        if is_new:
            self.requests.texts[batch.name] = batch.sql
            state.add_prepared(batch.name, batch.parse)
        if batch.parse_end and not batch.is_parse_recorded:
            state.last_parse = batch.parse
        self._record_writes(batch, now_s)
        self._throttle.end(self.usage, now_s * 1000)
        batch.reset()
        self._set_phase(_FAST_READY if self.routed is None else _TRACKING, None)
        if pool_handle is not None and (
            pool_handle.names.has_unconfirmed_changes or pool_handle.names.may_have_stale_names
        ):
            pool_handle.names.reconcile(state.prepared)
        response_queue = self.replies.queue
        previous_status = response_queue.status
        response_queue.status = batch.status
        if batch.status != _IDLE:
            self.permit.mark_idle(now_s * 1000)
            if batch.bind_end:
                self.requests.portals[batch.portal] = (batch.sql, ())
            return
        if self.requests.portals:
            self.requests.clear_portals()
        if self.record is not None:
            self.record.clear()
        if previous_status != _IDLE:
            self.activity.skipped = b""
            state.on_ready(_IDLE, failed=False)
        self._admission.release_at(self.permit, now_s)
        if pool_handle is not None:
            self._release_server_fast(pool_handle, now_s)

    def _record_writes(self, batch: FastBatch, now_s: float) -> None:
        response_queue = self.replies.queue
        if batch.token is not None:
            self.replies.has_written |= self._commit_tracker.record_token_row(
                batch.token[1], batch.token_row, self.sent_s
            )
        if len(batch.tag) > 7:  # not SELECT, BEGIN or COMMIT
            self.replies.record_tag(batch.tag)
        if batch.status == _IDLE:
            response_queue.writes = 0
            if self.replies.has_written:
                self.replies.has_written = False
                self._commit_tracker.record_commit(self.sent_s, now_s)
        elif self._commit_tracker.is_enabled and batch.tag and response_queue.writes != _CERTAIN_WRITES:
            writes = classify_writes(batch.get_text(), batch.tag)
            response_queue.writes = max(response_queue.writes, writes)

    def _release_server_fast(self, pool_handle: PoolHandle, now_s: float) -> None:
        """Do the work of `release_pooled_server` for a session that is known to be idle."""
        server = self.server
        if (
            server is None
            or self.routed is not None
            or self.is_client_backlogged
            or server.pending_cancels
            or server.is_write_buffer_full
            or server.has_unconfirmed_cancel
        ):
            self.release_pooled_server()
            return
        self._detach_fast()
        server.status = _IDLE
        pool_handle.release(self.state, server, now_s)

    def fall_back(self) -> None:
        """Leave the fast path, if the session is on it, and hand any batch in progress over to the general path."""
        wait = self._phase_data
        if self._phase == _FAST_READY:
            self._set_phase(_TRACKING, None)
        elif self._phase == _FAST_RUNNING:
            self._set_phase(_TRACKING if self.routed is None else _RUNNING_ALONE, None)
            self._track_running_batch()
        elif self._phase == _FAST_ADMISSION_WAIT:
            assert isinstance(wait, asyncio.Future)
            self._wait_for_admission_in_task(self._withdraw_batch(), wait)
        elif self._phase == _FAST_POOL_WAIT:
            assert isinstance(wait, PoolWaiter)
            wait.switch_to_task()
            self._wait_for_server_in_task(self._withdraw_batch(), wait)

    def _track_running_batch(self) -> None:
        """Feed the fast batch and its response so far into the trackers."""
        batch = self.fast_batch
        self._result_recorder = None
        data = batch.data
        server = self.server
        response_queue = self.replies.queue
        if batch.is_response_unsent:
            self.attempt.begin(data)
        else:
            self.attempt.rule_out_resend()
        if not batch.is_done:
            self.activity.add(batch.text)
        messages, received, rest = batch.export_progress()
        token = batch.token
        token_row = batch.token_row
        batch.reset()
        for kind, start, end in messages:
            response = self.requests.track(kind, data, start, end)
            if token is not None:
                self._get_commit_tracking().track(kind, response, data, start, token)
            if self.pool_handle is not None and server is not None:
                self.pool_handle.names.translate(
                    kind, response, data[start:end], server.backend_state, response_queue, self.state.settings_key
                )
            response_queue.on_sent(kind, response)
        if received:
            self.replies.feed(received)
        if token is not None and self.replies.token_row is not None:  # `received` lacks the content of rows
            self.replies.token_row = None
            self._commit_tracker.record_token_row(token[1], token_row, self.sent_s)
        self.replies.buffer_partial(rest)
