"""Routing of a session's reads to standbys (``holdfast.route=auto``).

A read-only batch outside a transaction, or a read-only transaction (`read_only_transaction`), goes to a standby that
has replayed the session's own writes. Everything else goes to the primary, including a batch that the standby fails to
answer. A batch waits for a standby only if ``holdfast.wait_for`` names a position. See docs/client/read-routing.md.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import structlog

from holdfast.admission.deadlines import SessionWait
from holdfast.config.policy import ReadRoute
from holdfast.config.timeouts import ProxyTimeouts
from holdfast.model.errors import ProtocolViolationError
from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES
from holdfast.proxy.errors import make_fatal
from holdfast.proxy.net.limits import HELD_BYTES_MAX
from holdfast.proxy.pool.catalog import CatalogCache
from holdfast.proxy.pool.registry import make_pool_key
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.protocol.activity import UnverifiedStatements
from holdfast.proxy.protocol.connection_loss import ADMIN_SHUTDOWN
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.inspection import Inspection, InspectionSteps
from holdfast.proxy.protocol.proxy_commands import (
    AUTO,
    ROUTE,
    get_proxy_setting,
    get_wait_for_token,
    is_setting_command,
)
from holdfast.proxy.protocol.request_timer import QUEUED
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.proxy.protocol.standby_read import (
    SERVER_SPECIFIC_PARAMETERS,
    StandbyRequest,
    StandbyResponse,
    are_parameters_compatible,
    build_standby_request,
    update_backend_state,
)
from holdfast.proxy.reads.response_drain import ResponseDrain
from holdfast.proxy.reads.standby_selection import EpochLsn, WriteMark
from holdfast.proxy.reads.standbys import ReadReplica
from holdfast.proxy.session.fast_path import FastPath, SessionPhase
from holdfast.proxy.session.read_only_transaction import ReadOnlyTransaction
from holdfast.proxy.session.survivable_errors import has_survivable_errors
from holdfast.sql.readonly import is_read_only

log = structlog.get_logger(__name__)

_PARSE: Final = bytes((m.PARSE,))
_ANY_TRANSACTION: Final = b"BEGIN READ ONLY"
"""The text that represents all read-only transactions in the eligibility cache."""


class ReadRouter:
    """Read routing for one session: the WAL position that its reads require, and the read in progress.

    ``route`` applies unless the session sets ``holdfast.route``.
    """

    def __init__(self, session: FastPath, route: ReadRoute, must_reacquire: Callable[[ServerConnection], bool]) -> None:
        self._session = session
        self._client = session.client
        self._must_reacquire = must_reacquire
        self._route = route
        self._replicas = session.endpoint.replicas
        self._eligibility_cache = self._replicas.eligibility_cache
        login = session.login
        self.key = make_pool_key(login.user, login.database, login.parameters.items())
        self.application_name = login.parameters.get("application_name", "")
        self._batch = FastBatch()
        self._may_write = True
        """True from sending a possible write to the primary until its response is known to be complete."""
        self._write_mark: WriteMark | None = None
        """The time when that response was complete, until a WAL position that covers it is known."""
        self._written_position: EpochLsn | None = None
        """A WAL position that covers all of the session's writes."""
        self._primary_lacks_unnamed = False
        """True if the client's unnamed statement was prepared only on a standby."""
        self.lost_batch = b""
        """The last batch whose standby was lost. Its execution on the primary is its only retry."""
        self._data = b""
        self._buffered_input = b""
        self._sent_s = 0.0
        self._replica: ReadReplica | None = None
        self._server: ServerConnection | None = None
        self._response: StandbyResponse | None = None
        self._sent: StandbyRequest | None = None
        self._inspection: Inspection | None = None
        self._is_stateless = False
        self._wait_task: asyncio.Task[None] | None = None
        self.transaction = ReadOnlyTransaction(session, self)

    @property
    def is_active(self) -> bool:
        """True while a read runs on a standby or waits for one."""
        return self._server is not None or self._wait_task is not None

    def get_server_wait(self) -> SessionWait | None:
        """Return the read that a standby is executing, if any."""
        return None if self._server is None else SessionWait(self._sent_s, 1, self._batch.text)

    def try_handle(self, data: bytes) -> bool:
        """Route or buffer client data; return False if the session must send it to the primary."""
        if self.is_active:
            self._buffered_input += data
            if len(self._buffered_input) > HELD_BYTES_MAX:
                self._client.pause_reading(True)
            return True
        batch, session = self._batch, self._session
        is_idle = self._is_between_transactions()
        if is_idle and self.transaction.is_open:
            self.transaction.close()
        if is_idle and batch.try_begin(data, session.requests.texts) and self._is_read_only(batch):
            if self._is_auto and self._may_use_standby(batch.text) and self._try_read_on_standby(data, may_wait=True):
                return True
            self._record_primary_read()
        elif not (is_idle and (is_setting_command(data) or (self._is_auto and self.transaction.try_open(data)))):
            self._may_write |= not self.transaction.is_open
        self._restore_unnamed(data)
        return False

    def record_write(self) -> None:
        """Record that the primary is about to receive a statement that may write."""
        self._may_write = True

    def _record_primary_read(self) -> None:
        """Treat a read on the primary as a possible write, unless a standby has executed the same statement."""
        settings_key, text = self._session.state.settings_key, self._batch.text
        if not self._may_write and not self._eligibility_cache.has_succeeded(self.key, settings_key, text):
            self._may_write = True

    def _is_read_only(self, batch: FastBatch) -> bool:
        if batch.bind_end and not batch.parse_end:  # the last Parse under this name may have failed
            parse_message = self._session.state.prepared.get(batch.name, b"")
            sql_offset = HEADER_BYTES + len(batch.name) + 1
            if parse_message[:1] != _PARSE or not parse_message.startswith(batch.sql + b"\0", sql_offset):
                return False
        return is_read_only(batch.text) and not self._eligibility_cache.is_known_write(batch.text)

    def _is_between_transactions(self) -> bool:
        session = self._session
        return (
            not session.fast_batch.data
            and session.response_queue.status == m.IDLE
            and session.response_queue.is_settled
            and session.is_unblocked()
            and session.replies.is_between_messages
            and session.client_parser.is_empty
        )

    @property
    def _is_auto(self) -> bool:
        proxy_settings = self._session.state.proxy_settings
        return (
            (get_proxy_setting(proxy_settings, ROUTE) or self._route.value) == AUTO
            if proxy_settings
            else self._route is ReadRoute.AUTO
        )

    def _may_use_standby(self, text: bytes) -> bool:
        """Return whether the statement needs no state of the session's own server and is eligible for a standby."""
        session = self._session
        quarantine = session.endpoint.quarantine
        return (
            not session.state.pins
            and not session.catalog.hazards.is_named_in(text)
            and session.replies.reported_parameters.get("standard_conforming_strings")
            == "on"  # otherwise literals are lexed differently
            and not session.endpoint.databases.is_database_paused(session.login.database)
            and not self._eligibility_cache.has_failed(text)
            and not self._eligibility_cache.have_settings_failed(self.key, session.state.settings_key)
            and not (quarantine.is_enabled and quarantine.is_quarantined(text))
        )

    def _get_required_positions(self) -> list[EpochLsn] | None:
        """Return the WAL positions that a standby must have replayed, or None if they are not known yet."""
        if self._may_write:
            self._write_mark, self._may_write = self._replicas.mark_write(), False
        if self._write_mark is not None:
            position = self._replicas.primary.find_covering_position(self._write_mark)
            if position is None:
                self._replicas.mark_write()
                return None
            self._written_position, self._write_mark = position, None
        token = self._get_token_position()
        return [position for position in (self._written_position, token) if position is not None]

    def _get_token_position(self) -> EpochLsn | None:
        token = get_wait_for_token(self._session.state.proxy_settings, self._session.login.parameters)
        return None if token is None else EpochLsn(*token)

    def _list_standbys(self) -> tuple[list[ReadReplica], list[ReadReplica]]:
        """Return the standbys within the lag limit, and those of them that have replayed what the session requires."""
        replicas = self._replicas
        required, readable = self._get_required_positions(), replicas.list_readable()
        return readable, [r for r in readable if required is not None and replicas.has_replayed_all(r, required)]

    def _count_on_primary(self, readable: list[ReadReplica], caught_up: list[ReadReplica]) -> None:
        counters = self._replicas.counters
        counters.on_primary_busy += bool(caught_up)
        counters.on_primary_not_replayed += bool(readable) and not caught_up
        counters.on_primary_no_standby += not readable

    async def acquire_for_transaction(self) -> tuple[ReadReplica, ServerConnection] | None:
        """Return a standby connection that has the session's settings, or None if the primary must be used."""
        standby = await self._wait_for_connection() if self._may_use_standby(_ANY_TRANSACTION) else None
        if standby is None:
            return None
        (replica, server), is_intact, is_ready = standby, False, False
        try:
            with suppress(ServerUnavailableError, ServerRefusedError, ProtocolViolationError, TimeoutError):
                async with asyncio.timeout(ProxyTimeouts().session_restore_timeout_ms / 1000):
                    is_ready, is_intact = await self._prepare_connection(server), True
        finally:
            if not is_ready:
                replica.release(self.key, server, is_reusable=is_intact)
        replica.reads_served += is_ready
        self._replicas.counters.on_standbys += is_ready
        self._replicas.counters.retried_on_primary += not is_ready
        return standby if is_ready else None

    async def _wait_for_connection(self) -> tuple[ReadReplica, ServerConnection] | None:
        """Acquire a standby connection. Unlike a single read, a transaction is worth a login or a sample."""
        replicas, (readable, caught_up) = self._replicas, self._list_standbys()
        needs_token = bool(readable) and not self._is_token_replayed(readable)
        limit_ms = replicas.policy.read_wait_timeout_ms
        replicas.counters.waited += needs_token
        with suppress(TimeoutError):
            async with asyncio.timeout(
                (limit_ms if needs_token else min(limit_ms, ProxyTimeouts().standby_transaction_wait_ms)) / 1000
            ):
                while replicas.may_serve_reads:
                    for replica in caught_up:
                        if (server := replica.acquire(self.key, self.application_name)) is not None:
                            return replica, server
                    if caught_up and not any(replica.pools.expects_connection(self.key) for replica in caught_up):
                        break
                    await replicas.wait_for_sample()
                    readable, caught_up = self._list_standbys()
        replicas.counters.wait_timeouts += needs_token
        self._count_on_primary(readable, caught_up)
        return None

    async def _prepare_connection(self, server: ServerConnection) -> bool:
        """Apply the session's settings and read the catalog if due; return whether a transaction may begin."""
        session, state, endpoint = self._session, self._session.state, self._session.endpoint
        server.detach()
        try:
            await server.replay(state.build_settings_diff(server.backend_state, self.application_name))
        except ServerRefusedError:
            self._eligibility_cache.record_settings_failure(self.key, state.settings_key, "0A000")
            raise
        update_backend_state(server.backend_state, state, self.application_name, None)
        catalog = endpoint.databases.get_catalog(self.key.database, f"standby {server.target.node}")
        if time.monotonic() >= catalog.due_s:
            await server.inspect(_refresh_catalog(catalog))
        reported = session.replies.reported_parameters
        if not are_parameters_compatible(server.parameters, reported):
            self._report_parameter_mismatch(server, _ANY_TRANSACTION)
            return False
        # A client's pool may discard a connection that reports in_hot_standby.
        server.parameters.update({name: reported[name] for name in SERVER_SPECIFIC_PARAMETERS & reported.keys()})
        return server.is_open and endpoint.get_drop_reason(server) is None and not endpoint.must_hold(server)

    def _try_read_on_standby(self, data: bytes, *, may_wait: bool) -> bool:
        """Send the batch to a standby or wait for one; return False if the primary must execute it."""
        readable, caught_up = self._list_standbys()
        for replica in caught_up:
            server = replica.acquire(self.key, self.application_name)
            if server is None:
                continue
            sent = build_standby_request(self._batch, self._session.state, server.backend_state, self.application_name)
            if sent is None:
                replica.release(self.key, server, is_reusable=True)
                return False
            self._send(data, replica, server, sent)
            return True
        if may_wait and readable and not caught_up and not self._is_token_replayed(readable):
            self._data = self._session.timer.request = data
            self._session.timer.enter(QUEUED, time.monotonic())
            self._wait_task = asyncio.get_running_loop().create_task(self._wait_for_replay())
            return True
        self._count_on_primary(readable, caught_up)
        return False

    def _send(self, data: bytes, replica: ReadReplica, server: ServerConnection, sent: StandbyRequest) -> None:
        self._data, self._replica, self._server, self._sent = data, replica, server, sent
        self._response, self._sent_s = StandbyResponse(sent), time.monotonic()
        self._session.timer.request = data
        self._session.timer.on_sent(server, self._sent_s)
        replica.active_reads[server] = self._response
        server.attach(self)
        server.pause_reading(self._session.is_client_backlogged)
        catalog = self._session.endpoint.databases.get_catalog(self.key.database, f"standby {replica.target.node}")
        self._inspection = Inspection(self._check_catalog(catalog), server.write)
        self._send_if_checked(server, self._inspection)

    def _check_catalog(self, catalog: CatalogCache) -> InspectionSteps:
        """Find out whether the read can leave state on the standby's shared connection, for example through a view."""
        activity, text = UnverifiedStatements(catalog), self._batch.text
        activity.add(text)
        is_current = not activity.is_check_due(time.monotonic()) or (yield from catalog.refresh(texts=[text]))
        self._is_stateless = is_current and not catalog.hazards.is_named_in(text)

    def _send_if_checked(self, server: ServerConnection, inspection: Inspection) -> None:
        response, sent = self._response, self._sent
        if not inspection.is_done or response is None or sent is None:
            return
        self._inspection = None
        if self._is_stateless and not (inspection.client_data or response.forwards_errors or response.has_failed):
            server.output.write(sent.data)
        else:
            response.is_connection_dirty = True  # nothing was sent, so there is no response to drain
            self._retry_on_primary(response)

    async def _wait_for_replay(self) -> None:
        """Wait until a standby has replayed the token's position, for at most ``read_wait_timeout_ms``."""
        replicas = self._replicas
        replicas.counters.waited += 1
        with suppress(TimeoutError):
            async with asyncio.timeout(replicas.policy.read_wait_timeout_ms / 1000):
                while not self._is_token_replayed(replicas.list_readable()):
                    await replicas.wait_for_sample()
        self._wait_task = None
        data, self._data = self._data, b""
        if not (self._may_use_standby(self._batch.text) and self._try_read_on_standby(data, may_wait=False)):
            replicas.counters.wait_timeouts += 1
            self._record_primary_read()
            self._forward_to_primary(data)

    def _is_token_replayed(self, readable: list[ReadReplica]) -> bool:
        token = self._get_token_position()
        return token is None or any(self._replicas.has_replayed_all(replica, [token]) for replica in readable)

    def on_server_data(self, data: bytes) -> None:
        server, response = self._server, self._response
        if server is None or response is None:
            return
        try:
            if self._inspection is not None:
                self._inspection.feed(data)
                self._send_if_checked(server, self._inspection)
                return
            out = response.feed(data)
        except ProtocolViolationError as violation:
            server.abort(f"protocol violation: {violation}")
            return
        if response.parameters:
            server.parameters.update(response.parameters)
            response.parameters = {}
        if out and not response.is_partly_forwarded:
            if are_parameters_compatible(server.parameters, self._session.replies.reported_parameters):
                response.is_partly_forwarded = True
            else:
                self._report_parameter_mismatch(server, self._batch.text)
                response.reject()
        if response.has_failed:
            self._retry_on_primary(response)
            return
        if out:
            self._client.write(out)
        if response.is_complete:
            self._complete_read(response)

    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        """Retry the read on the primary if possible, and otherwise report the loss to the client."""
        response, replica = self._response, self._replica
        if server is not self._server or response is None or replica is None:
            return
        if not response.is_partly_forwarded and self._may_retry(response):
            self._retry_on_primary(response)
            return
        replica.release(self.key, server, is_reusable=False)
        self._record_unnamed_statement(self._session)
        self._reset()
        detail = None if response.is_partly_forwarded else "The statement may have caused the failure."
        hint = "No data was changed. Retry the statement."
        report = m.error(ADMIN_SHUTDOWN, f"lost connection to standby: {reason}", detail=detail, hint=hint)
        if not has_survivable_errors(self._session):
            self._client.close(make_fatal(report))
            return
        self._client.write(report.encode() + m.ready_for_query(m.IDLE))
        self._resume_client_input()

    def _may_retry(self, response: StandbyResponse) -> bool:
        """Return whether the primary may execute the lost read. A long read may have crashed the standby."""
        self.lost_batch = self._data
        if response.has_failed or response.forwards_errors:
            return True  # the proxy had abandoned the standby, or the read was canceled
        return (time.monotonic() - self._sent_s) * 1000 <= ProxyTimeouts().max_retryable_read_ms

    def on_server_backpressure(self, is_backlogged: bool) -> None:
        """Do nothing: a request is small, and only one is in progress."""

    def _report_parameter_mismatch(self, server: ServerConnection, text: bytes) -> None:
        reported = self._session.replies.reported_parameters
        names = sorted(n for n in reported if server.parameters.get(n) != reported[n] and n != "application_name")
        fix = "use the same values for these parameters on all nodes"
        log.warning("replica.parameter_mismatch", node=server.target.node, parameters=names, fix=fix)
        self._eligibility_cache.record_failure(text, "0A000")

    def _complete_read(self, response: StandbyResponse) -> None:
        session, server, replica, sent = self._session, self._server, self._replica, self._sent
        if server is None or replica is None or sent is None:
            return
        state = session.state
        update_backend_state(server.backend_state, state, self.application_name, sent.created_name)
        self._record_unnamed_statement(session)
        is_reusable = not (
            response.is_connection_dirty or response.sqlstate or server.pending_cancels or server.has_unconfirmed_cancel
        )
        if not response.sqlstate:
            self._eligibility_cache.record_success(self.key, state.settings_key, self._batch.text)
        replica.reads_served += 1
        self._replicas.counters.on_standbys += 1
        server.pause_reading(False)  # client backpressure may have paused it
        replica.release(self.key, server, is_reusable=is_reusable)
        self._reset()
        self._resume_client_input()

    def _record_unnamed_statement(self, session: FastPath) -> None:
        """Record the batch's effect on the unnamed statement, which the primary has not seen."""
        session.record_bypassed_batch(self._batch)
        if self._batch.parse_end:
            self._primary_lacks_unnamed = session.pool_handle is None

    def _retry_on_primary(self, response: StandbyResponse) -> None:
        """Send the read to the primary, while the rest of the standby's response is discarded."""
        server, replica = self._server, self._replica
        if server is None or replica is None:
            return
        if response.sqlstate:
            log.debug("read.retried_on_primary", node=replica.target.node, sqlstate=response.sqlstate)
        self._replicas.counters.retried_on_primary += not response.forwards_errors
        canary = self._replicas.canary
        if canary is not None and (response.sqlstate or response.setting_sqlstate):  # the client will see no error
            canary.record(server, lambda: self._batch.text, None)
        if canary is None or not canary.is_on_canary(server):  # its errors say nothing about the other standbys
            self._eligibility_cache.record_failure(self._batch.text, response.sqlstate)
        self._eligibility_cache.record_settings_failure(
            self.key, self._session.state.settings_key, response.setting_sqlstate
        )
        for name in () if self._sent is None else (self._sent.created_name, self._sent.evicted_name):
            if name is not None:
                server.backend_state.prepared.pop(name, None)  # its plan may be outdated, or Parse failed
        must_close = response.is_connection_dirty or not server.is_open or response.forwards_errors
        if must_close or server.pending_cancels or server.has_unconfirmed_cancel:
            replica.release(self.key, server, is_reusable=False)
        else:
            server.pause_reading(False)
            update_backend_state(
                server.backend_state, self._session.state, self.application_name, None
            )  # keeps the connection reusable
            ResponseDrain(self.key, replica, server, response)
        data = self._data
        self._reset()
        if response.forwards_errors:
            self._record_unnamed_statement(self._session)
            self._send_cancel_error()
            return
        self._may_write = True
        self._forward_to_primary(data)

    def _reset(self) -> None:
        self._server = self._replica = self._response = self._sent = self._inspection = None
        self._data = b""

    def _forward_to_primary(self, data: bytes) -> None:
        self._restore_unnamed(data)
        self._session.timer.server = None
        self._session.forward_to_primary(data)
        self._resume_client_input()

    def _resume_client_input(self) -> None:
        """Process the data that the client sent during the read."""
        buffered, self._buffered_input = self._buffered_input, b""
        self._client.pause_reading(False)
        if buffered:
            self._session.on_client_data(buffered)

    def on_primary_response(self) -> None:
        """Mark the end of the session's writes if the primary's response is complete."""
        if self._may_write and self._is_between_transactions():
            self._may_write, self._write_mark = False, self._replicas.mark_write()

    def _restore_unnamed(self, data: bytes) -> None:
        """Prepare the unnamed statement on the primary if the batch in ``data`` may use it."""
        session, server = self._session, self._session.server
        if not self._primary_lacks_unnamed or session.phase is not SessionPhase.READY:
            return
        is_replaced = data[0] == m.QUERY or (data[0] == m.PARSE and data[5:6] == b"\0")
        if is_replaced or server is None:
            self._primary_lacks_unnamed = False  # a new server gets the statement by state replay
        elif not self._must_reacquire(server):
            self._restore_unnamed_on(server)

    def restore_unnamed_before_resume(self, server: ServerConnection) -> None:
        """Prepare the unnamed statement on ``server`` if the session resumes on the connection it already had."""
        if not self._primary_lacks_unnamed:
            return
        if server is self._session.server:
            self._restore_unnamed_on(server)
        self._primary_lacks_unnamed = False

    def _restore_unnamed_on(self, server: ServerConnection) -> None:
        self._primary_lacks_unnamed = False
        session = self._session
        parse = session.state.prepared.get(b"")
        if parse is not None and session.response_queue.is_settled:
            session.fall_back()
            session.response_queue.on_sent(m.PARSE, PendingResponse(ResponseState.PARSE, is_hidden=True))
            server.write(parse)

    def on_client_backpressure(self, is_backlogged: bool) -> None:
        if self._server is not None:
            self._server.pause_reading(is_backlogged)

    def cancel(self) -> ServerConnection | None:
        """Cancel a wait, or return the standby connection to which the cancel request must go."""
        if self._wait_task is not None:
            self._wait_task.cancel()
            self._wait_task = None
            self._data = b""
            self._send_cancel_error()
            return None
        if self._response is not None:
            self._response.forwards_errors = True
        return self._server

    def _send_cancel_error(self) -> None:
        report = m.error("57014", "canceling statement due to user request")
        self._client.write(report.encode() + m.ready_for_query(m.IDLE))
        self._resume_client_input()

    def abandon(self) -> None:
        """Give up the read in progress, because the client has disconnected."""
        self.transaction.abandon()
        if self._wait_task is not None:
            self._wait_task.cancel()
            self._wait_task = None
        server, replica = self._server, self._replica
        if server is not None and replica is not None:
            replica.release(self.key, server, is_reusable=False)
        self._reset()
        self._buffered_input = b""


def _refresh_catalog(catalog: CatalogCache) -> InspectionSteps:
    yield from catalog.refresh()
