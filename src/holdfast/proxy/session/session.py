"""One session: every message in both directions, and what happens when its server is lost.

The messages of both are walked one by one, so that it is always known what the server owes. While there is no server,
or a switchover asks for patience, the first message of a statement waits and the rest behind it.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import TYPE_CHECKING, Final

import structlog

from holdfast.model.errors import ProtocolViolationError
from holdfast.model.node_report import ProxyContactResult
from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import CONTINUED
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.commit_verifier import UNCONFIRMED_REASON, CommitRequirement
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.net.limits import HELD_BYTES_MAX
from holdfast.proxy.pool.handle import PoolHandle
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import build_discard_sequences
from holdfast.proxy.protocol.connection_loss import classify_connection_loss, is_session_error
from holdfast.proxy.protocol.errors import build_loss_response, build_pinned_session_error, build_transaction_lost_error
from holdfast.proxy.protocol.message_actions import (
    IGNORED_WHEN_IDLE,
    SELF_CONTAINED_MESSAGES,
    WORK_STARTING_MESSAGES,
    MessageAction,
)
from holdfast.proxy.protocol.proxy_commands import rewrite_messages
from holdfast.proxy.protocol.response_queue import ResponseQueue, ResponseState
from holdfast.proxy.session.placement import PlacementPath
from holdfast.sql.commit_settings import HIDES_WARNINGS, SKIPS_WAIT, scan_settings
from holdfast.sql.databases import find_exclusive_database
from holdfast.sql.lexer import TransactionControl
from holdfast.sql.readonly import is_read_only
from holdfast.sql.script import classify_controls

if TYPE_CHECKING:
    from holdfast.proxy.client import ProxyClient

log = structlog.get_logger(__name__)

_IDLE_SESSION_TIMEOUT: Final = "57P05"
_RECOVERY_CONFLICT: Final = "40001"


class Relay(PlacementPath):
    """A session between a logged-in client and the server of the moment: the full way."""

    __slots__ = (
        *("_is_forwarding", "_is_closed", "_lost_transaction_reason", "_withheld_data"),
        *("_reads", "_verifying_server", "process_id", "cancel_key"),
    )

    def __init__(
        self, client: ProxyClient, endpoint: Endpoint, login: StartupMessage, process_id: int, secret: bytes
    ) -> None:
        super().__init__(client, endpoint, login)
        self.process_id = self._replies.process_id = process_id
        self.cancel_key = secret
        self._wait_task: asyncio.Task[None] | None = None
        self._rejection: m.ErrorReport | None = None
        self._is_closed = False
        self._is_forwarding = False  # the message that continues goes to the server
        self._withheld_data = b""  # said by a server that may not be the primary any more
        self._verifying_server: ServerConnection | None = None  # its response is withheld until its commit is verified
        self._lost_transaction_reason: str | None = None  # why it was lost; its owner does not know yet
        self._fatal_error: m.ErrorReport | None = None  # why the session ends; None: the client said goodbye

    def _is_unblocked(self) -> bool:
        is_waiting = self._wait_task is not None or self._rejection is not None or self._is_discarding
        is_waiting |= self._inspection is not None
        return not (is_waiting or self._is_closed or self._withheld_data or self._lost_transaction_reason is not None)

    def is_transferable(self) -> bool:
        """Whether nothing is under way, and all that the session has can be told to another server."""
        replies = self._replies
        is_active = self._fast_batch.data or self._is_client_backlogged or not self._is_unblocked()
        is_between = replies.is_between_messages and self._client_parser.is_empty
        is_idle = replies.queue.is_settled and replies.queue.status == m.IDLE
        return is_idle and is_between and not (is_active or self._state.pins)

    # beginning and end

    def start(self, server: ServerConnection | None, parameters: dict[str, str]) -> None:
        """The client was told ``parameters`` and that it may go on."""
        self._replies.set_reported_parameters(parameters)
        startup = ";".join(map("=".join, self._login.parameters.items())).replace("-", "_")
        self._requests.commit_flags |= scan_settings(startup.encode(errors="replace")) & SKIPS_WAIT
        self.report_opt_out()
        self._reset_placement()
        if server is not None:
            self._attach_server(server)
            self.release_pooled_server()

    def report_opt_out(self) -> None:
        """Tell the port if this session has ever lowered synchronous_commit."""
        if self._requests.commit_flags & SKIPS_WAIT:
            self.endpoint.opt_outs.add(self._login, self.endpoint.routing.epoch)

    def on_client_lost(self) -> None:
        """The client is gone: end its server session. What was sent still runs, as on a direct connection. Idempotent:
        after a goodbye the connection ends, too, and what runs then is an orphan's.
        """
        if self._is_closed:
            return
        self.fall_back()
        self._is_closed = True
        self._end_state_check()
        if self._wait_task is not None:
            self._cancel_wait(self._wait_task)
            self._wait_task = None
        server, self.server = self.server, None
        if server is not None and self._has_sent_partial_message:
            server.drop()  # it would wait for the other half
        elif (
            server is not None
            and server is not self._verifying_server
            and self._permit.is_admitted
            and self._response_queue.head is not None
        ):
            if (
                self._response_queue.in_batch
            ):  # else the session would end without a word, like that of a server that dies
                server.write(m.message(m.FLUSH))
            is_between = self._replies.is_between_messages
            self.endpoint.orphans.adopt(
                server, self._permit, self._release_quarantine_permit, is_between_messages=is_between
            )
            return
        self.endpoint.admission.release_unused(self._permit)
        self._release_quarantine_permit()
        if server is not None:
            server.close()

    def terminate(self, report: m.ErrorReport | None) -> None:
        """Close both sides, telling the client why, if there is a reason."""
        self.on_client_lost()
        self._client.close(report)

    def on_client_backpressure(self, is_backlogged: bool) -> None:
        """The client reads slowly, or has caught up."""
        self._is_client_backlogged = is_backlogged
        if self.server is not None:
            self.server.pause_reading(is_backlogged)

    def on_server_backpressure(self, is_backlogged: bool) -> None:
        """The server reads slowly, or has caught up."""
        self._client.pause_reading(is_backlogged)
        if not is_backlogged:
            self.release_pooled_server()

    # from the client

    def _process_client_data(self, data: bytes) -> None:
        if self._is_closed:
            return
        self._is_unused = False
        if self._response_queue.head is None:
            self._sent_s = time.monotonic()
        if data:
            self._record_request(data)
        if self._wait_task is not None or self._inspection is not None or self._stall is not None:
            self._client_parser.append(data)
            if self._client_parser.buffered_bytes > HELD_BYTES_MAX:
                self._client.pause_reading(True)
            return
        try:
            self._forward_client_messages(data)
        except ProtocolViolationError as violation:
            log.info("client.malformed", port=self.endpoint.kind, reason=str(violation))
            self.terminate(m.fatal("08P01", str(violation)))

    def _forward_client_messages(self, data: bytes) -> None:
        buffer, frames = rewrite_messages(*self._client_parser.feed(data))
        begin = end = 0
        for kind, start, end in frames:
            try:
                action = self._decide_action(kind, buffer, start, end)
            except ProtocolViolationError:
                self._send_to_server(buffer[begin:start])  # what came before it runs, as on a direct connection
                raise
            if action is MessageAction.FORWARD:
                if self._replacement_bytes:
                    self._send_to_server(buffer[begin:start] + self._replacement_bytes)
                    self._replacement_bytes, begin = b"", end
                continue
            if begin < start:
                self._send_to_server(buffer[begin:start])
            begin = end
            if action is MessageAction.END:
                self.terminate(self._fatal_error)
                return
            if action is MessageAction.STALL:
                outgoing, self._replacement_bytes = self._replacement_bytes, b""
                self._client_parser.push_back(buffer[end : frames[-1][2]])
                self._send_to_server(outgoing)
                return
            if action is MessageAction.WAIT or action is MessageAction.QUEUE:
                self._client_parser.push_back(buffer[start : frames[-1][2]])
                if action is MessageAction.WAIT:
                    if self._pool_handle is None or not self.endpoint.can_serve():
                        self.endpoint.admission.defer(self._permit)  # it was let in, and meanwhile has no server
                    self._start_wait_task(self._acquire_server())
                return
        if begin < end:
            self._send_to_server(buffer[begin:end])

    def _send_to_server(self, data: bytes) -> None:
        if self.server is not None:
            self.server.write(data)

    def _decide_action(self, kind: int, buffer: bytes, start: int, end: int) -> MessageAction:
        if kind == CONTINUED:
            return MessageAction.FORWARD if self._is_forwarding and self.server is not None else MessageAction.DROP
        self._is_forwarding = False
        if self._is_closed:
            return MessageAction.DROP
        if kind == m.TERMINATE:
            return MessageAction.END
        if self._is_discarding:
            return self._discard(kind, buffer, start, end)
        if self._rejection is not None and kind in WORK_STARTING_MESSAGES:
            refusal, self._rejection = self._rejection, None
            if self._response_queue.head is None:
                self.endpoint.admission.release_unused(self._permit)
            return self._reject_statement(kind, refusal, buffer[start:])
        if kind == m.SYNC and self._response_queue.is_between_statements:
            self._client.write(m.ready_for_query(self._response_queue.status))
            return MessageAction.DROP
        server = self.server
        if kind in WORK_STARTING_MESSAGES and not self._permit.is_admitted:
            self._classify(kind, buffer, start, end)
        if (
            server is None
            and self._pool_handle is not None
            and kind in WORK_STARTING_MESSAGES
            and self._lost_transaction_reason is None
        ):
            server = self._try_acquire_pooled(self._pool_handle)
        if server is None or self._must_reacquire_server(server):
            action = self._handle_without_server(kind, buffer, start, end)
            if action is not MessageAction.FORWARD:
                return action
        if kind in WORK_STARTING_MESSAGES:
            action = MessageAction.FORWARD if server is None else self._check_placement(server, buffer, start, end)
            if action is MessageAction.FORWARD and self.endpoint.quarantine.is_enabled:
                action = self._check_quarantine(kind, buffer, start, end)
            if action is MessageAction.FORWARD and not self._permit.is_admitted:
                action = self._request_admission(kind, buffer, start)
            if action is not MessageAction.FORWARD:
                return action
            self._record_statement_start()
            if self._pool_handle is not None and self._response_queue.is_between_statements:
                self._discard_foreign_sequences(
                    self._pool_handle, self._requests.get_sql(kind, buffer, start, end) or b""
                )
            if self.server is not None and (self._pool_handle is not None or self._state.stale) and kind != m.EXECUTE:
                action = self._verify_shape(buffer[start:end], self.server.backend_state)
                if action is not MessageAction.FORWARD:
                    return action
        return self._forward(kind, buffer, start, end)

    def _discard_foreign_sequences(self, pool_handle: PoolHandle, sql: bytes) -> None:
        """Keep ``currval()`` and ``lastval()`` from returning what another client left on a shared connection."""
        lowered = sql.lower()
        uses_sequence_state = b"currval" in lowered or b"lastval" in lowered
        if uses_sequence_state and pool_handle.may_release(self._state) and self._get_preamble() is not None:
            self._send_to_server(self._register_injected(build_discard_sequences()))

    def _forward(self, kind: int, buffer: bytes, start: int, end: int) -> MessageAction:
        self._is_proxy_batch = False
        injected = self._force_read_only(kind, buffer, start) if self._retry is not None else None
        response = self._requests.track(kind, buffer, start, end)
        self._record_activity(kind, response, buffer, start)
        if response is not None and response.sql is not None and self._pool_handle is not None:
            database = find_exclusive_database(response.sql)
            if database is not None:
                self.endpoint.pools.close_idle_in_database(database)
        if injected is None and self.endpoint.commit_tracker.is_enabled:
            injected = self._track_commit(kind, response)
        if self._pool_handle is not None and self.server is not None:
            names, backend_state = self._pool_handle.names, self.server.backend_state
            self._replacement_bytes = names.translate(
                kind, response, buffer[start:end], backend_state, self._response_queue, self._state.settings_key
            )
        if injected is not None:
            outgoing = b"" if injected.replaces_message else self._replacement_bytes or buffer[start:end]
            self._replacement_bytes, response = injected.data + outgoing, injected.response
        if injected is None or not injected.replaces_message:
            self._response_queue.on_sent(kind, response)
        if response is not None and kind in (m.PARSE, m.DESCRIBE):
            self._record_shape(response, buffer, start, end)
        self._is_forwarding = True
        return MessageAction.FORWARD

    @property
    def _has_sent_partial_message(self) -> bool:
        """Whether the server has got the beginning of a message whose end the client still owes."""
        return self._is_forwarding and self._client_parser.inside_frame

    def _must_reacquire_server(self, server: ServerConnection) -> bool:
        """Whether a statement that begins now may not simply go to the server that is there."""
        if not self._response_queue.is_idle:
            return False
        if server.on_hold or self.endpoint.must_withhold(server):
            return True
        return self._prefers_other_server(server)

    def _handle_without_server(self, kind: int, buffer: bytes, start: int, end: int) -> MessageAction:
        """A message that finds no server, or one it must not use; nothing is owed to the client."""
        if self.server is None and kind in IGNORED_WHEN_IDLE:
            return MessageAction.DROP
        if kind == m.SYNC or kind in IGNORED_WHEN_IDLE:
            if self.server is not None:
                return MessageAction.FORWARD
            self._client.write(m.ready_for_query(self._response_queue.status))
            return MessageAction.DROP
        if self._lost_transaction_reason is not None:
            return self._report_lost_transaction(kind, buffer, start, end)
        return MessageAction.WAIT

    def _fail_statement(self, kind: int, report: m.ErrorReport, batch: bytes = b"") -> MessageAction:
        """Answer a statement with an error of our own, or with an older answer; the session goes on."""
        stale_result = self._find_stale_fallback(report, batch) if batch else None
        report = self._adjust_error_after_retry(report)
        if self._permit.is_admitted and self._response_queue.is_idle:
            self.endpoint.admission.release_unused(self._permit)
        self._release_quarantine_permit()  # it may have been let in there, and does not run
        if self._token is not None or self._snapshot:  # it may have waited with a shared server
            self.release_pooled_server()
            self._reset_placement()
        self._client.write(report.encode() if stale_result is None else stale_result)
        if kind in SELF_CONTAINED_MESSAGES:
            self._client.write(m.ready_for_query(self._response_queue.status))
        else:
            self._is_discarding = True
        return MessageAction.DROP

    def _report_lost_transaction(self, kind: int, buffer: bytes, start: int, end: int) -> MessageAction:
        """The first statement after the server took an open transaction with it."""
        reason, self._lost_transaction_reason = self._lost_transaction_reason or "", None
        control = TransactionControl.OTHER
        if kind == m.QUERY and (controls := classify_controls(buffer[start + 5 : end - 1])):
            control = controls[0]
        if control is TransactionControl.ROLLBACK:
            return MessageAction.WAIT  # in the failed transaction that the next server is given
        is_commit = control is TransactionControl.COMMIT
        self._response_queue.status = m.IDLE if is_commit else m.IN_FAILED_TRANSACTION
        action = self._fail_statement(kind, build_transaction_lost_error(reason))
        if self._is_discarding:
            self._discard(kind, buffer, start, end)
        return action

    def _discard(self, kind: int, buffer: bytes, start: int, end: int) -> MessageAction:
        if kind == m.SYNC:
            self._is_discarding = False
            if self._response_queue.status == m.IDLE:
                self._requests.clear_portals()
            self._client.write(m.ready_for_query(self._response_queue.status))
            return MessageAction.DROP
        response = self._requests.track(kind, buffer, start, end)
        sql = response.sql if response is not None and kind in (m.PARSE, m.EXECUTE) else None
        if sql is not None and classify_controls(sql)[:1] in (
            [TransactionControl.COMMIT],
            [TransactionControl.ROLLBACK],
        ):
            self._response_queue.status = m.IDLE
        return MessageAction.DROP

    def _resume_after_wait(self, server: ServerConnection | None) -> None:
        self._wait_task = None
        if server is not None and server is not self.server:
            if self.server is not None and self._state.pins:
                server.close()
                self.terminate(
                    build_pinned_session_error(
                        classify_connection_loss(self._response_queue),
                        "another server is named",
                        sorted(self._state.pins),
                    )
                )
                return
            if self.server is not None:
                self.server.close()
            self._attach_server(server)
        self._client.pause_reading(False)
        self._process_client_data(b"")

    def _attach_server(self, server: ServerConnection) -> None:
        changed = self._replies.attach(server.status, server.parameters, server.backend_state)
        if changed:
            self._client.write(b"".join(m.parameter_status(name, value) for name, value in changed.items()))
        self.server = server
        server.attach(self)
        if self._pool_handle is not None:
            self._pool_handle.on_attached(self._state, server)
        if self._is_client_backlogged:
            server.pause_reading(True)
        self.reroute()

    def _try_acquire_pooled(self, pool_handle: PoolHandle) -> ServerConnection | None:
        """A shared server that can be used at once."""
        server = pool_handle.try_acquire(self._state, self._response_queue.status)
        if server is not None:
            self._attach_server(server)
        return server

    def release_pooled_server(self) -> None:
        """Between transactions a shared server is given back, unless the session has something on it."""
        server, pool_handle = self.server, self._pool_handle
        if server is None or pool_handle is None or self._fast_batch.data or self._inspection is not None:
            return
        if not self._response_queue.is_idle or self._withheld_data or not server.is_settled:
            return
        if not (self._replies.is_between_messages and pool_handle.may_release(self._state)):
            return
        # A COPY may fail in the middle of a message, or before it has read all that was sent.
        must_drop = (
            self._has_sent_partial_message or self._response_queue.has_ignored_syncs or server.has_unconfirmed_cancel
        )
        self.server, self._is_forwarding = None, False
        self._requests.clear_portals()
        if must_drop:
            server.drop()
        else:
            server.status = m.IDLE
            if self._is_client_backlogged:
                server.pause_reading(False)
            pool_handle.release(self._state, server, time.monotonic())
        self._switch_to_class_pool()

    def mark_unused(self) -> None:
        """From now on see whether the client uses its server."""
        self._is_unused = self.server is not None

    def close_unused_server(self) -> None:
        """End the server session if the client has not used it since `mark_unused`; the next statement gets another.

        Only between statements, outside of a transaction, and if all of the session can be told to another server.
        """
        if self.server is None or self._inspection is not None:
            return
        self.fall_back()
        server = self.server
        is_busy = (
            self._wait_task is not None or not self._response_queue.is_idle or self._state.pins or self._withheld_data
        )
        if server is None or not self._is_unused or is_busy or self._replies.inside_frame or not server.is_settled:
            return
        self.server = None
        self._requests.clear_portals()
        self._is_forwarding = False
        self.endpoint.counters.idle_servers_closed += 1
        server.close()

    def reroute(self) -> None:
        """The routing has changed: leave a server that must not be used any more, and hold or release."""
        if self.server is None:  # so it is with nearly all of very many sessions: who waits in line stays there
            return
        self.fall_back()
        server = self.server
        if server is None:
            return
        reason = self.endpoint.get_drop_reason(server)
        if reason is not None:
            server.abort(reason)
            return
        server.on_hold = self.endpoint.must_hold(server)
        if self._withheld_data and not self.endpoint.must_withhold(server):
            withheld, self._withheld_data = self._withheld_data, b""
            server.pause_reading(self._is_client_backlogged)
            self._process_server_data(withheld)

    def cancel(self) -> ServerConnection | None:
        """A cancel request: ends a wait here; otherwise returns the server to ask, if it may be asked.

        A commit that may be waiting for its standbys is not cancelled: it would end in success without them.
        """
        self.fall_back()
        self._retryable_batch = b""
        if self._is_resolving_outcome or self._is_committing:
            return None
        if self._response_queue.head is not None:  # if something waits behind it, it goes on waiting
            return self.server
        if self._wait_task is not None:
            self._cancel_wait(self._wait_task)
            self._rejection = m.error("57014", "canceling statement due to user request")
            self._resume_after_wait(None)
        return None

    # from the server

    def _process_server_data(self, data: bytes, is_verified: bool = False) -> None:
        """What may be no longer true is kept back until it is known to be."""
        if self._inspection is not None:
            self._continue_state_check(self._inspection, data)
            return
        server = self.server
        try:
            if server is not None and (
                self.endpoint.must_withhold(server) or (not is_verified and self._verify_commit(server, data))
            ):
                self._withheld_data += data
                server.pause_reading(True)
                return
            self._forward_response(data)
        except ProtocolViolationError as violation:
            log.error("server.malformed", port=self.endpoint.kind, reason=str(violation))
            if self.server is not None:
                self.server.abort(f"protocol violation: {violation}")

    def _choose_requirement(self) -> CommitRequirement | None:
        server = self.server
        if server is None:
            return None
        flags = self._requests.commit_flags | (HIDES_WARNINGS if self._hides_warnings(server) else 0)
        return self.endpoint.commit_verifier.choose_requirement(server, flags, self._sent_s, self._is_read_only_batch)

    def _is_read_only_batch(self) -> bool:
        if self._fast_batch.data:
            return is_read_only(self._fast_batch.text)
        pending = (response for response in self._response_queue.pending() if not response.is_hidden)
        texts = [
            response.sql
            for response in pending
            if response.sql is not None or response.state in (ResponseState.EXECUTE, ResponseState.CALL)
        ]
        return not self._response_queue.has_executed and all(is_read_only(text or b"") for text in texts)

    def _verify_commit(self, server: ServerConnection, data: bytes) -> bool:
        """Start verifying a commit that ``data`` may acknowledge, if necessary; return whether ``data`` must wait."""
        if self._verifying_server is server:
            return True
        requirement = self._choose_requirement()
        if requirement is None or not (
            self._replies.reports_success(data) and classify_connection_loss(self._response_queue).is_outcome_unknown
        ):
            return False
        on_result = partial(self._finish_verification, server, len(data))
        if self.endpoint.commit_verifier.verify(
            server, requirement, self.endpoint.settings.timeouts.hold_timeout_ms, on_result
        ):
            self._verifying_server = server
        return self._verifying_server is server

    def _finish_verification(self, server: ServerConnection, verified_bytes: int, is_durable: bool) -> None:
        if server is not self.server:
            return
        self._verifying_server = None
        if not is_durable:
            self._handle_server_loss(UNCONFIRMED_REASON, commit_unconfirmed=True)
            return
        withheld, self._withheld_data = self._withheld_data, b""
        server.pause_reading(self._is_client_backlogged)
        self._process_server_data(withheld, is_verified=len(withheld) == verified_bytes)

    def _forward_response(self, data: bytes) -> None:
        replies = self._replies
        out = replies.feed(data)
        if out:
            if self._retryable_batch:
                self._record_response(out)
            if self._retry is not None:
                out = self._filter_retry_response(out)
        is_deferred = replies.became_idle and replies.abandon_reason is None and self._begin_state_check(out)
        if out and not is_deferred:
            self._client.write(out)
        if self._requests.commit_flags:
            self.report_opt_out()
        if replies.token_row is not None:
            self._record_token_row(replies.token_row)
        if replies.abandon_reason is not None:
            if not self._forward_fatal_error(replies.fatal):
                self._handle_server_loss(replies.abandon_reason, commit_unconfirmed=replies.is_commit_unconfirmed)
            return
        if (replies.became_idle or replies.completed_count) and not is_deferred:
            self._record_statement_end(replies)
        if (
            self._quarantine_permit.entry is not None
            and self._response_queue.is_between_statements
            and self._wait_task is None
        ):
            self.endpoint.quarantine.on_batch_end(self._quarantine_permit, failed=replies.has_failed)
        if self._pool_handle is not None and self._response_queue.is_between_statements:
            self._pool_handle.names.reconcile(self._state.prepared)
            self.release_pooled_server()
        if self._state.proxy_settings:
            self._client.apply_route_setting(self)
        self._reset_placement()
        if self._stall is not None and self._response_queue.head is None:
            self._end_stall(self._stall)
            self._resume()
        elif self._state.prepared_by_sql and self._response_queue.is_idle and self._is_unblocked():
            self._record_sql_shapes()

    # loss

    def _forward_fatal_error(self, report: m.ErrorReport | None) -> bool:
        """End the session with the server's own error if that was meant for it; return whether it was."""
        server = self.server
        if report is None or server is None or not is_session_error(report):
            return False
        if report.sqlstate == _IDLE_SESSION_TIMEOUT and self._pool_handle is not None and not self._state.pins:
            return False  # the connection had been idle in the pool
        if report.sqlstate == _RECOVERY_CONFLICT and self._may_retry(server):
            return False
        self.server = None
        server.drop()
        self.terminate(report)
        return True

    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        """The connection is gone."""
        if server is self.server:
            self.fall_back()
            self.endpoint.report_outcome(server.target, ProxyContactResult.RESET)
            self._handle_server_loss(reason)

    def _handle_server_loss(self, reason: str, *, commit_unconfirmed: bool = False) -> None:
        stall, retry = self._stall, self._retry
        if stall is not None:
            self._abandon_stall(stall)
        self._report_loss(reason, commit_unconfirmed=commit_unconfirmed)
        if stall is not None:
            if retry is not None and not retry.is_sent:
                self._retry = retry  # the retry must still be read-only
            self._resume()

    def _report_loss(self, reason: str, *, commit_unconfirmed: bool) -> None:
        server, self.server = self.server, None
        self._withheld_data = b""
        if server is None:
            return
        server.drop()
        self._abandon_state_check(server)
        self.endpoint.record_lost_statement(server, self._permit)
        may_retry = self._may_retry(server) and not commit_unconfirmed
        if self._wait_task is None:  # else it keeps the places of what waits, and has none of what is lost
            self._release_quarantine_permit()
            self.endpoint.admission.release_lost(self._permit)
        self.endpoint.counters.servers_lost += 1
        if self._replies.inside_frame:
            log.warning("client.aborted", reason="half of a large row was already sent")
            self._client.abort()
            return
        response_queue = self._response_queue
        idle_in_transaction = response_queue.is_between_statements and response_queue.status == m.IN_TRANSACTION
        loss = classify_connection_loss(response_queue, commit_unconfirmed=commit_unconfirmed)
        self._requests.clear_portals()
        self._executed_batch.clear()
        self._is_forwarding = False
        if may_retry:
            self._retry_read(server, reason)
            return
        self._retry = None
        if loss.token is not None and self._wait_task is None and not self._state.pins:
            self._start_wait_task(self._begin_outcome_resolution(server, reason, loss))
            return
        self._replies.queue = ResponseQueue(loss.status)
        self._state.on_connection_lost()
        self.endpoint.record_server_loss(
            self._client.build_identity(self._login),
            self.traffic_class,
            server.target,
            loss,
            idle_in_transaction=idle_in_transaction,
        )
        if self._state.pins:
            self.terminate(build_pinned_session_error(loss, reason, sorted(self._state.pins)))
            return
        self._lost_transaction_reason = reason if idle_in_transaction else None
        self._is_discarding = loss.awaits_sync
        self._client.write(build_loss_response(loss, reason))
        self._client.pause_reading(False)
