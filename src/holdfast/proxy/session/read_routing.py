"""A session whose reads go to standbys (``route=auto``): beside the ordinary ways, in front of them.

Between two transactions a batch that surely only reads is sent to a standby that shows what the session has written.
All else goes its ordinary way, to the primary; so does the read itself if the standby cannot answer it, and the client
does not notice. Nothing waits for a standby, but for a position that a token names.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import structlog

from holdfast.admission.deadlines import SessionWait
from holdfast.config.policy import ReadRoute
from holdfast.config.timeouts import ProxyTimeouts
from holdfast.model.errors import ProtocolViolationError
from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.net.limits import HELD_BYTES_MAX
from holdfast.proxy.net.reactor import Socket
from holdfast.proxy.pool.catalog import CatalogCache
from holdfast.proxy.pool.registry import make_pool_key
from holdfast.proxy.pool.server_connection import ServerConnection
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
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.proxy.protocol.standby_read import (
    StandbyRequest,
    StandbyResponse,
    are_parameters_compatible,
    build_standby_request,
    update_backend_state,
)
from holdfast.proxy.reads.freshness import WalPosition, WriteMark
from holdfast.proxy.reads.response_drain import ResponseDrain
from holdfast.proxy.reads.standbys import ReadReplica
from holdfast.proxy.session.session import Relay
from holdfast.sql.readonly import is_read_only

if TYPE_CHECKING:
    from holdfast.proxy.client import ProxyClient

log = structlog.get_logger(__name__)

_PARSE: Final = bytes((m.PARSE,))


class Routed(Relay):
    """A session that is looked at before the ordinary ways see its batches."""

    __slots__ = ()  # a session becomes one when it asks for it, so it must be laid out alike

    _reads: ReadRouter

    def on_client_data(self, data: bytes) -> None:
        """Take bytes of the client."""
        if not self._reads.try_handle(data):
            super().on_client_data(data)

    def attach_socket(self, sock: Socket) -> None:
        """The client's socket is one of the proxy's own."""
        super().attach_socket(sock)
        sock.data_handler = None  # `from_client` is asked first

    def _may_retry(self, lost_server: ServerConnection) -> bool:
        return self._retryable_batch is not self._reads.lost_batch and super()._may_retry(lost_server)

    def forward_to_primary(self, data: bytes) -> None:
        """Take bytes of the client, the ordinary way."""
        super().on_client_data(data)

    def _resume_after_wait(self, server: ServerConnection | None) -> None:
        if server is not None:
            self._reads.restore_unnamed_before_resume(server)
        super()._resume_after_wait(server)

    def on_batch_complete(self) -> None:
        """The primary has answered a batch on the fast way."""
        self._reads.on_primary_response()

    def _forward_response(self, data: bytes) -> None:
        super()._forward_response(data)
        self._reads.on_primary_response()

    def on_client_lost(self) -> None:
        """The client is gone."""
        self._reads.abandon()
        super().on_client_lost()

    def on_client_backpressure(self, is_backlogged: bool) -> None:
        """The client reads slowly, or has caught up."""
        super().on_client_backpressure(is_backlogged)
        self._reads.on_client_backpressure(is_backlogged)

    def cancel(self) -> ServerConnection | None:
        """A cancel request: of a read, if a standby answers one."""
        return self._reads.cancel() if self._reads.is_active else super().cancel()

    def get_server_wait(self) -> SessionWait | None:
        """What it waits for, at a standby, too."""
        router = self._reads
        if router._server is None or self._is_client_backlogged:
            return super().get_server_wait()
        return SessionWait(router._sent_s, 1, router._batch.text)

    def enable_read_routing(self, route: ReadRoute) -> Routed:
        """Begin to look; ``route`` is that of the session unless it says something itself."""
        self._reads = ReadRouter(self, self._client, route)
        self.notifies_batch_complete = True
        self.endpoint.replicas.set_sampler_login(self._login.user, self._login.database)
        return self


class ReadRouter:
    """What a session has read and written, as far as it decides who may answer; and the read that is under way."""

    def __init__(self, session: Routed, client: ProxyClient, route: ReadRoute) -> None:
        self._session = session
        self._client = client
        self._route = route
        self._replicas = session.endpoint.replicas
        self._eligibility_cache = self._replicas.eligibility_cache
        login = session._login
        self._key = make_pool_key(login.user, login.database, login.parameters.items())
        self._application_name = login.parameters.get("application_name", "")
        self._batch = FastBatch()
        self._may_write = True
        """Something went to the primary that may write, and it is not known yet that its answer has come."""
        self._write_mark: WriteMark | None = None
        """Then it had come; what was written is not known yet."""
        self._written_position: WalPosition | None = None
        """All that the session has written is there."""
        self._primary_lacks_unnamed = False
        """The primary has not the client's unnamed statement."""
        self.lost_batch = b""
        """The batch that was lost with its standby last: nobody is asked for it after the primary."""
        self._data = b""
        self._buffered_input = b""
        self._sent_s = 0.0
        self._replica: ReadReplica | None = None
        self._server: ServerConnection | None = None
        self._readback: StandbyResponse | None = None
        self._sent: StandbyRequest | None = None
        self._inspection: Inspection | None = None
        self._is_stateless = False
        self._wait_task: asyncio.Task[None] | None = None

    @property
    def is_active(self) -> bool:
        """Whether a read is answered by a standby, or waits for one."""
        return self._server is not None or self._wait_task is not None

    # from the client

    def try_handle(self, data: bytes) -> bool:
        """Whether the bytes are taken care of; if not, they go the ordinary way."""
        if self.is_active:
            self._buffered_input += data
            if len(self._buffered_input) > HELD_BYTES_MAX:
                self._client.pause_reading(True)
            return True
        batch, session = self._batch, self._session
        is_quiet = self._is_between_transactions()
        if is_quiet and batch.try_begin(data, session._requests.texts) and self._is_read_only(batch):
            if self._is_auto and self._may_use_standby(batch.text) and self._try_read_on_standby(data, may_wait=True):
                return True
            self._record_primary_read()
        elif not (is_quiet and is_setting_command(data)):
            self._may_write = True
        self._restore_unnamed(data)
        return False

    def _record_primary_read(self) -> None:
        """The primary is asked what seems to read only: it may write even so, unless standbys answer its like."""
        mark, text = self._session._state.settings_key, self._batch.text
        if not self._may_write and not self._eligibility_cache.has_succeeded(self._key, mark, text):
            self._may_write = True

    def _is_read_only(self, batch: FastBatch) -> bool:
        if batch.bind_end and not batch.parse_end:  # its text is the last that was sent: was it taken?
            parse_message = self._session._state.prepared.get(batch.name, b"")
            sql_offset = HEADER_BYTES + len(batch.name) + 1
            if parse_message[:1] != _PARSE or not parse_message.startswith(batch.sql + b"\0", sql_offset):
                return False
        return is_read_only(batch.text) and not self._eligibility_cache.is_known_write(batch.text)

    def _is_between_transactions(self) -> bool:
        session = self._session
        return (
            not session._fast_batch.data
            and session._response_queue.status == m.IDLE
            and session._response_queue.is_settled
            and session._is_unblocked()
            and session._replies.is_between_messages
            and session._client_parser.is_empty
        )

    @property
    def _is_auto(self) -> bool:
        proxy_settings = self._session._state.proxy_settings
        return (
            (get_proxy_setting(proxy_settings, ROUTE) or self._route.value) == AUTO
            if proxy_settings
            else self._route is ReadRoute.AUTO
        )

    def _may_use_standby(self, text: bytes) -> bool:
        """Whether the session has nothing that only its own server has, and the statement is no suspect."""
        session = self._session
        quarantine = session.endpoint.quarantine
        return (
            not session._state.pins
            and not session._catalog.hazards.is_named_in(text)
            and session._replies.reported_parameters.get("standard_conforming_strings")
            == "on"  # else texts are cut in other ways
            and not session.endpoint.databases.is_database_paused(session.login.database)
            and not self._eligibility_cache.has_failed(text)
            and not self._eligibility_cache.have_settings_failed(self._key, session._state.settings_key)
            and not (quarantine.is_enabled and quarantine.is_quarantined(text))
        )

    def _get_required_positions(self) -> list[WalPosition] | None:
        """What a standby must show; None: it is not known."""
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

    def _get_token_position(self) -> WalPosition | None:
        token = get_wait_for_token(self._session._state.proxy_settings, self._session._login.parameters)
        return None if token is None else WalPosition(*token)

    def _try_read_on_standby(self, data: bytes, *, may_wait: bool) -> bool:
        """Send the batch of the flight to a standby; False: the primary must be asked."""
        replicas, counters = self._replicas, self._replicas.counters
        required, readable = self._get_required_positions(), replicas.list_readable()
        caught_up = [
            replica for replica in readable if required is not None and replicas.has_replayed_all(replica, required)
        ]
        for replica in caught_up:
            server = replica.acquire(self._key, self._application_name)
            if server is None:
                continue
            sent = build_standby_request(
                self._batch, self._session._state, server.backend_state, self._application_name
            )
            if sent is None:
                replica.release(self._key, server, is_reusable=True)
                return False
            self._send(data, replica, server, sent)
            return True
        if may_wait and readable and not caught_up and not self._is_token_replayed(readable):
            self._data = data
            self._wait_task = asyncio.get_running_loop().create_task(self._wait_for_replay())
            return True
        counters.on_primary_busy += bool(caught_up)
        counters.on_primary_not_replayed += bool(readable) and not caught_up
        counters.on_primary_no_standby += not readable
        return False

    def _send(self, data: bytes, replica: ReadReplica, server: ServerConnection, sent: StandbyRequest) -> None:
        self._data, self._replica, self._server, self._sent = data, replica, server, sent
        self._readback, self._sent_s = StandbyResponse(sent), time.monotonic()
        replica.active_reads[server] = self._readback
        server.attach(self)
        server.pause_reading(self._session._is_client_backlogged)
        catalog = self._session.endpoint.databases.get_catalog(self._key.database, f"standby {replica.target.node}")
        self._inspection = Inspection(self._check_catalog(catalog), server.write)
        self._send_if_checked(server, self._inspection)

    def _check_catalog(self, catalog: CatalogCache) -> InspectionSteps:
        """Find out whether the read can leave state on the standby's shared connection, for example through a view."""
        activity, text = UnverifiedStatements(catalog), self._batch.text
        activity.add(text)
        is_current = not activity.is_check_due(time.monotonic()) or (yield from catalog.refresh())
        self._is_stateless = is_current and not catalog.hazards.is_named_in(text)

    def _send_if_checked(self, server: ServerConnection, inspection: Inspection) -> None:
        readback, sent = self._readback, self._sent
        if not inspection.is_done or readback is None or sent is None:
            return
        self._inspection = None
        if self._is_stateless and not (inspection.client_data or readback.forwards_errors or readback.has_failed):
            server.output.write(sent.data)
        else:
            readback.is_connection_dirty = True  # nothing was sent, so there is no response to drain
            self._retry_on_primary(readback)

    async def _wait_for_replay(self) -> None:
        """Until a standby shows what a token names, or no longer than the policy says."""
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

    # from the standby (`server.Session`)

    def on_server_data(self, data: bytes) -> None:
        """The standby sent bytes."""
        server, readback = self._server, self._readback
        if server is None or readback is None:
            return
        try:
            if self._inspection is not None:
                self._inspection.feed(data)
                self._send_if_checked(server, self._inspection)
                return
            out = readback.feed(data)
        except ProtocolViolationError as violation:
            server.abort(f"protocol violation: {violation}")
            return
        if readback.parameters:
            server.parameters.update(readback.parameters)
            readback.parameters = {}
        if out and not readback.is_partly_forwarded:
            if are_parameters_compatible(server.parameters, self._session._replies.reported_parameters):
                readback.is_partly_forwarded = True
            else:
                self._report_parameter_mismatch(server)
                readback.reject()
        if readback.has_failed:
            self._retry_on_primary(readback)
            return
        if out:
            self._client.output.write(out)
        if readback.is_complete:
            self._complete_read(readback)

    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        """The connection to the standby is gone."""
        readback, replica = self._readback, self._replica
        if server is not self._server or readback is None or replica is None:
            return
        if not readback.is_partly_forwarded and self._may_retry(readback):
            self._retry_on_primary(readback)
            return
        replica.release(self._key, server, is_reusable=False)
        self._record_unnamed_statement(self._session)
        self._reset()
        detail = None if readback.is_partly_forwarded else "It may have ended because of the statement."
        hint = "Nothing was changed. Try again."
        report = m.error(ADMIN_SHUTDOWN, f"the standby was lost: {reason}", detail=detail, hint=hint)
        self._client.write(report.encode() + m.ready_for_query(m.IDLE))
        self._resume_client_input()

    def _may_retry(self, readback: StandbyResponse) -> bool:
        """Whether the primary may be asked for what was lost: once, and not if it may be why (`repeats`)."""
        self.lost_batch = self._data
        if readback.has_failed or readback.forwards_errors:
            return True  # it was the proxy that gave the standby up, or nobody is asked
        return (time.monotonic() - self._sent_s) * 1000 <= ProxyTimeouts().max_retryable_read_ms

    def on_server_backpressure(self, is_backlogged: bool) -> None:
        """The standby reads slowly: what is sent is small, and nothing more is sent before it has answered."""

    def _report_parameter_mismatch(self, server: ServerConnection) -> None:
        reported = self._session._replies.reported_parameters
        names = sorted(n for n in reported if server.parameters.get(n) != reported[n] and n != "application_name")
        fix = "let all nodes have the same configuration"
        log.warning("replica.parameter_mismatch", node=server.target.node, parameters=names, fix=fix)
        self._eligibility_cache.record_failure(self._batch.text, "0A000")

    def _complete_read(self, readback: StandbyResponse) -> None:
        """The answer is complete."""
        session, server, replica, sent = self._session, self._server, self._replica, self._sent
        if server is None or replica is None or sent is None:
            return
        state = session._state
        update_backend_state(server.backend_state, state, self._application_name, sent.created_name)
        self._record_unnamed_statement(session)
        is_reusable = not (
            readback.is_connection_dirty or readback.sqlstate or server.pending_cancels or server.has_unconfirmed_cancel
        )
        if not readback.sqlstate:
            self._eligibility_cache.record_success(self._key, state.settings_key, self._batch.text)
        replica.reads_served += 1
        self._replicas.counters.on_standbys += 1
        server.pause_reading(False)  # the last of a large answer may have been more than the client takes at once
        replica.release(self._key, server, is_reusable=is_reusable)
        self._reset()
        self._resume_client_input()

    def _record_unnamed_statement(self, session: Routed) -> None:
        """What became of the client's unnamed statement, which its own server does not know."""
        session.record_bypassed_batch(self._batch)
        if self._batch.parse_end:
            self._primary_lacks_unnamed = session._pool_handle is None

    def _retry_on_primary(self, readback: StandbyResponse) -> None:
        """The primary is asked after all; the standby may finish what it says."""
        server, replica = self._server, self._replica
        if server is None or replica is None:
            return
        if readback.sqlstate:
            log.debug("read.retried_on_primary", node=replica.target.node, sqlstate=readback.sqlstate)
        self._replicas.counters.retried_on_primary += not readback.forwards_errors
        self._eligibility_cache.record_failure(self._batch.text, readback.sqlstate)
        self._eligibility_cache.record_settings_failure(
            self._key, self._session._state.settings_key, readback.setting_sqlstate
        )
        for name in () if self._sent is None else (self._sent.created_name, self._sent.evicted_name):
            if name is not None:
                server.backend_state.prepared.pop(name, None)  # its plan may be outdated, or it could not be made
        must_close = readback.is_connection_dirty or not server.is_open or readback.forwards_errors
        if must_close or server.pending_cancels or server.has_unconfirmed_cancel:
            replica.release(self._key, server, is_reusable=False)
        else:
            server.pause_reading(False)
            update_backend_state(
                server.backend_state, self._session._state, self._application_name, None
            )  # else it would be unfit
            ResponseDrain(self._key, replica, server, readback)
        data = self._data
        self._reset()
        if readback.forwards_errors:
            self._record_unnamed_statement(self._session)
            self._send_cancel_error()
            return
        self._may_write = True
        self._forward_to_primary(data)

    # home

    def _reset(self) -> None:
        self._server = self._replica = self._readback = self._sent = self._inspection = None
        self._data = b""

    def _forward_to_primary(self, data: bytes) -> None:
        self._restore_unnamed(data)
        self._session.forward_to_primary(data)
        self._resume_client_input()

    def _resume_client_input(self) -> None:
        """What the client has sent meanwhile."""
        buffered, self._buffered_input = self._buffered_input, b""
        self._client.pause_reading(False)
        if buffered:
            self._session.on_client_data(buffered)

    def on_primary_response(self) -> None:
        """The primary has said something: maybe that was the end of all that may write."""
        if self._may_write and self._is_between_transactions():
            self._may_write, self._write_mark = False, self._replicas.mark_write()

    def _restore_unnamed(self, data: bytes) -> None:
        """The client's next batch is the primary's: if it may use the unnamed statement, that must be there."""
        session, server = self._session, self._session.server
        if not self._primary_lacks_unnamed or session._wait_task is not None:
            return
        is_replaced = data[0] == m.QUERY or (data[0] == m.PARSE and data[5:6] == b"\0")
        if is_replaced or server is None:
            self._primary_lacks_unnamed = False  # a server that is yet to come is told all that the session has
        elif not session._must_reacquire_server(server):
            self._restore_unnamed_on(server)

    def restore_unnamed_before_resume(self, server: ServerConnection) -> None:
        """What the client has sent may begin now on this server, which may be the one that it had to wait for."""
        if not self._primary_lacks_unnamed:
            return
        if server is self._session.server:
            self._restore_unnamed_on(server)
        self._primary_lacks_unnamed = False

    def _restore_unnamed_on(self, server: ServerConnection) -> None:
        self._primary_lacks_unnamed = False
        session = self._session
        parse = session._state.prepared.get(b"")
        if parse is not None and session._response_queue.is_settled:
            session.fall_back()
            session._response_queue.on_sent(m.PARSE, PendingResponse(ResponseState.PARSE, is_hidden=True))
            server.write(parse)

    # the client

    def on_client_backpressure(self, is_backlogged: bool) -> None:
        """The client reads slowly, or has caught up."""
        if self._server is not None:
            self._server.pause_reading(is_backlogged)

    def cancel(self) -> ServerConnection | None:
        """End the wait; or the server to ask."""
        if self._wait_task is not None:
            self._wait_task.cancel()
            self._wait_task = None
            self._data = b""
            self._send_cancel_error()
            return None
        if self._readback is not None:
            self._readback.forwards_errors = True
        return self._server

    def _send_cancel_error(self) -> None:
        report = m.error("57014", "canceling statement due to user request")
        self._client.write(report.encode() + m.ready_for_query(m.IDLE))
        self._resume_client_input()

    def abandon(self) -> None:
        """The client is gone."""
        if self._wait_task is not None:
            self._wait_task.cancel()
            self._wait_task = None
        server, replica = self._server, self._replica
        if server is not None and replica is not None:
            replica.release(self._key, server, is_reusable=False)
        self._reset()
        self._buffered_input = b""


def apply_route_setting(session: Relay) -> None:
    """A session has said something to the proxy: it may want to be routed from now on."""
    wants_auto = (
        session.endpoint.kind is EndpointKind.WRITE and get_proxy_setting(session._state.proxy_settings, ROUTE) == AUTO
    )
    if not wants_auto or isinstance(session, Routed):
        return
    session.__class__ = Routed
    assert isinstance(session, Routed)
    session.enable_read_routing(ReadRoute.PRIMARY)
    if isinstance(session._client.output, Socket):
        session.attach_socket(session._client.output)
    if session.server is not None:
        session.server.attach(session)
