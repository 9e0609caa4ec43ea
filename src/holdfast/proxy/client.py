"""A client connection: startup, TLS negotiation and authentication, after which a session takes over."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Hashable, Mapping
from dataclasses import replace
from functools import partial
from typing import Protocol, TypeVar, cast

import structlog

from holdfast.core.config.policy import ReadRoute
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.client_errors import OTHER
from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.role_lookup import (
    HbaRefusal,
    HbaRule,
    LoginAttempt,
    RoleAccess,
    select_hba_rule,
    select_method,
    truncate_name,
)
from holdfast.core.model.role_version import UNKNOWN_ROLE_VERSION, RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.md5 import MD5_SALT_BYTES
from holdfast.core.pgwire.replication import ReplicationMode, get_replication_mode
from holdfast.core.pgwire.scram import AuthenticationError, ChannelBindingError, ScramServer
from holdfast.core.pgwire.startup import (
    LOGIN_BYTES_MAX,
    MAX_MINOR_VERSION,
    CancelRequest,
    GssRequest,
    StartupMessage,
    TlsRequest,
    UnsupportedVersion,
    pop_sasl_message,
    pop_startup_packet,
)
from holdfast.proxy.admin.commands import ConsoleError
from holdfast.proxy.admin.session import SERVER_PARAMETERS, AdminConsole
from holdfast.proxy.admin.show_commands import CONSOLE_DATABASE
from holdfast.proxy.endpoint.auth_query import LookupSource
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.endpoint.error_counter import ErrorCounter, LoginSource
from holdfast.proxy.endpoint.holds import HoldFailedError
from holdfast.proxy.endpoint.login_throttle import LoginSteps, LoginThrottle
from holdfast.proxy.endpoint.login_verifier import LoginRefusedError, LoginVerifier
from holdfast.proxy.endpoint.provisional_login import ProvisionalLogin
from holdfast.proxy.errors import build_pinned_session_error, build_unverified_login_error
from holdfast.proxy.net.dead_peer import probe_peer
from holdfast.proxy.net.limits import PENDING_BYTES_MAX, WRITE_BUFFER_BYTES
from holdfast.proxy.net.preamble import PreambleReader, is_in_networks, parse_host
from holdfast.proxy.net.reactor import discard_data
from holdfast.proxy.net.streams import ByteSink, SocketTransport
from holdfast.proxy.net.tls import ALPN_PROTOCOL, get_channel_binding_data, perform_handshake
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.pool.users import ServerCredentials, UserCredentials, UserRegistry
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.proxy_commands import get_startup_route
from holdfast.proxy.protocol.request_timer import RequestTimer, is_service_error
from holdfast.proxy.replication.session import ReplicationSession, ReplicationSessions
from holdfast.proxy.session.listen import list_fatal_pins
from holdfast.proxy.session.session import Session
from holdfast.proxy.session.state_copy import copy_session_state
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.pending_connections import PendingConnections

log = structlog.get_logger(__name__)

_Result = TypeVar("_Result")
_CHANNEL_BINDING_HINT = "An intermediary terminates TLS. If that is intended, connect with channel_binding=disable."
_SHUTTING_DOWN = m.fatal("57P01", "the proxy is shutting down", hint="Connect again.")
_UNUSED_BUFFER = bytearray()
"""Shared by the clients that have a session, which receives all their input."""
_APPLICATION_NAME = "application_name"
"""Left out of the parameter cache key, because it differs between otherwise identical clients."""


class ClientHandler(Protocol):
    """Receiver of a client's messages after login: a `Session`, a `ReplicationSession` or a console session."""

    @property
    def login(self) -> StartupMessage: ...

    @property
    def waiting_since_s(self) -> float | None: ...

    def on_client_data(self, data: bytes) -> None: ...

    def on_client_lost(self) -> None: ...

    def on_client_backpressure(self, is_backlogged: bool) -> None: ...

    def terminate(self, report: m.ErrorReport | None) -> None: ...


class ProxyContext(Protocol):
    """State and services that all clients of a proxy share."""

    users: UserRegistry
    endpoints: dict[EndpointKind, Endpoint]
    tls: ssl.SSLContext | None
    requires_tls: bool
    uses_trust_auth: bool
    admin_console: AdminConsole
    replication: ReplicationSessions
    login_throttle: LoginThrottle
    pending_logins: PendingConnections
    login_log_limit: LogRateLimiter
    errors: ErrorCounter

    def has_client_capacity(self, client: ProxyClient) -> bool: ...

    async def confirm_read_lease(self) -> None: ...

    def register_session(self, session: Session) -> None: ...

    def unregister_session(self, session: Session) -> None: ...

    def find_refusal(self, *, is_replication: bool) -> m.ErrorReport | None: ...

    def remove_client(self, client: ProxyClient) -> None: ...

    def begin_cancel(self, process_id: int, secret: bytes) -> asyncio.Task[None]: ...

    def get_cached_parameters(self, key: Hashable) -> dict[str, str] | None: ...

    def cache_parameters(self, key: Hashable, parameters: dict[str, str]) -> None: ...

    def issue_cancel_key(self, login: StartupMessage, backend: ServerConnection | None = None) -> tuple[int, bytes]: ...


class _LoginRejectedError(Exception):
    """Rejection of a login, with the error to send to the client."""

    def __init__(self, report: m.ErrorReport) -> None:
        super().__init__(report.text)
        self.report = report


class _ClientDisconnectedError(Exception):
    """Termination or loss of the connection during login."""


class ProxyClient(asyncio.Protocol):
    """A client's connection.

    A task reads the startup packets, authenticates the client and creates its `session`. From then on, the session
    receives all input, and this object only provides its `ClientConnection`.
    """

    __slots__ = (
        *("__weakref__", "_address", "_buffer", "_can_restart_login", "_cancel_task", "_context", "_credentials"),
        *("_data_future", "_endpoint", "_is_lost", "_is_paused", "_may_send_ahead"),
        *("_must_restart_login", "_preamble", "_provisional", "_role", "_steps", "_task", "_transport", "_user"),
        *("connected_at_s", "output", "session", "timer"),
    )

    def __init__(self, context: ProxyContext, endpoint: Endpoint) -> None:
        self._context = context
        self._endpoint = endpoint
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray()
        self._steps: LoginSteps | None = LoginSteps(context.login_throttle)
        self._may_send_ahead = False
        self._data_future: asyncio.Future[None] | None = None
        self._task: asyncio.Task[None] | None = None
        self._cancel_task: asyncio.Task[None] | None = None
        self._is_lost = False
        self._is_paused = False
        self._can_restart_login = self._must_restart_login = False
        self._address = ""
        self._preamble: PreambleReader | None = None
        self._user: UserCredentials | None = None  # keeps alive the SCRAM keys that server logins need
        self._credentials: ServerCredentials | None = None  # likewise for the other methods
        self._role: RoleVersion | None = None  # as reported with the credentials
        self._provisional: ProvisionalLogin | None = None  # until the session takes it over
        self.session: ClientHandler | None = None
        self.connected_at_s = time.time()
        self.output: ByteSink = self
        self.timer: RequestTimer | None = None
        """The session's timer, which sees the output of `write`, but not what the fast path sends to `output`."""

    @property
    def _login_steps(self) -> LoginSteps:
        assert self._steps is not None, "the login has ended"
        return self._steps

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the startup sequence, or continue it on the transport that the TLS handshake has created."""
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)
        sock: socket.socket = transport.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._address = self._address or _format_peer_address(sock)
        if self._task is None:
            expects_header = is_in_networks(self._address, self._endpoint.settings.proxy.proxy_protocol_networks)
            if isinstance(transport, SocketTransport) and (expects_header or self._context.tls is not None):
                self._preamble = PreambleReader(self._endpoint.reactor, transport, expects_header=expects_header)
            self._task = asyncio.get_running_loop().create_task(self._run_startup())

    def data_received(self, data: bytes) -> None:
        if self.session is not None:
            self.session.on_client_data(data)
            return
        if len(self._buffer) > 2 * LOGIN_BYTES_MAX:
            self.abort()
            return
        if len(self._buffer) + len(data) > PENDING_BYTES_MAX and not (
            self._may_send_ahead or self._context.uses_trust_auth
        ):
            self._reject(m.fatal("08P01", "too much data received before authentication"))
            return
        self._buffer += data
        self._wake()

    def eof_received(self) -> bool:
        """Return whether the connection stays open, because PostgreSQL would still answer the client's requests."""
        session = self.session
        if not isinstance(session, Session) or not session.end_input():
            return False
        waiting_since_s = session.waiting_since_s or session.exchange.sent_s
        delay_s = waiting_since_s + ProxyTimeouts.closed_client_grace_ms / 1000 - time.monotonic()
        self._endpoint.reactor.loop.call_later(delay_s, self._probe, session)
        return True

    def _probe(self, session: Session) -> None:
        """Find out whether the client has closed its socket, or only its sending side. Only output can tell."""
        if isinstance(self._transport, SocketTransport) and not session.is_closed:
            session.probe_client()
            self._transport.socket.watch_for_reset()
            interval_s = ProxyTimeouts.closed_client_probe_interval_ms / 1000
            self._endpoint.reactor.loop.call_later(interval_s, self._probe, session)

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self._wake()
        if self._task is not None and self.session is None:
            self._forward_buffered_cancel()
            self._task.cancel()
            # Break the reference cycles: a flood would otherwise pile up until the next full garbage collection.
            self._task = self._transport = self._preamble = None
            self._buffer = bytearray()
            del self.output
        if self.session is not None:
            self.session.on_client_lost()
        self._credentials = None
        self._context.remove_client(self)

    def _forward_buffered_cancel(self) -> None:
        """Forward a cancel request that arrived together with the end of its connection."""
        with contextlib.suppress(ProtocolViolationError):
            packet = pop_startup_packet(self._buffer) if self._buffer else None
            if isinstance(packet, CancelRequest):
                self._context.begin_cancel(packet.process_id, packet.secret)

    def pause_writing(self) -> None:
        if self.session is not None:
            self.session.on_client_backpressure(True)

    def resume_writing(self) -> None:
        if self.session is not None:
            self.session.on_client_backpressure(False)

    @property
    def transport(self) -> asyncio.Transport | None:
        return self._transport

    @property
    def context(self) -> ProxyContext:
        return self._context

    def build_identity(self, login: StartupMessage) -> ClientIdentity:
        return ClientIdentity(login.user, login.database, login.parameters.get(_APPLICATION_NAME, ""), self._address)

    def write(self, data: bytes, original: list[bytes] | None = None) -> None:
        """Send ``data``, or the pieces of the ``original`` for which it stands."""
        if self._transport is not None and not self._transport.is_closing():
            if original is None:
                self._transport.write(data)
            else:
                self._transport.writelines(original)
            if self.timer is not None:
                self.timer.scan(data, time.monotonic())

    def pause_reading(self, pause: bool) -> None:
        if self._transport is None or self._transport.is_closing() or pause == self._is_paused:
            return
        self._is_paused = pause
        if pause:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def close(self, report: m.ErrorReport | None = None) -> None:
        """Send ``report``, and close once all output is written."""
        if self._preamble is not None:
            self._preamble.close()
        if report is not None:
            self.write(report.encode())
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close at once, discarding unsent output."""
        if self._preamble is not None:
            self._preamble.close()
        if self._transport is not None:
            self._transport.abort()

    def abort_if_lost(self) -> None:
        """Begin to probe the client's host, and close the connection if it does not answer."""
        sock = None if self._transport is None else self._transport.get_extra_info("socket")
        if sock is not None:
            probe_peer(sock, ProxyTimeouts.lost_client_timeout_ms, self.abort)

    def evict(self) -> None:
        """Close this unauthenticated connection in favor of a newer one."""
        self._end_login(m.fatal("53300", "too many connections are waiting for authentication", hint="Connect again."))

    def close_for_shutdown(self, *, is_overdue: bool) -> None:
        """Close the connection, unless a transaction is in progress and the shutdown has time left."""
        if self._cancel_task is not None and not is_overdue:
            return
        session = self.session
        if session is None:
            self._end_login(replace(_SHUTTING_DOWN, sqlstate="57P03"))  # libpq then tries its next host
        elif is_overdue or not isinstance(session, Session):
            session.terminate(_SHUTTING_DOWN)
        elif session.is_closed or self._end_between_transactions(session):
            self._close_if_delivered()

    def _end_between_transactions(self, session: Session) -> bool:
        """End the session and discard all further input, unless a transaction is in progress."""
        if session.take_held_input() is None:
            return False
        if isinstance(self._transport, SocketTransport):
            self._transport.socket.data_handler = None
            self._transport.socket.data_callback = discard_data
        self.pause_reading(False)
        return True

    def _close_if_delivered(self) -> None:
        """Close once the client's host has all output.

        Input for a closed socket resets the connection, which would discard the rest of a committed response.
        """
        transport = self._transport
        if isinstance(transport, SocketTransport) and not transport.is_closing() and transport.is_delivered():
            self.close(_SHUTTING_DOWN)

    def _end_login(self, report: m.ErrorReport) -> None:
        self._reject(report)
        if self._task is not None:
            self._task.cancel()  # during a TLS handshake the task owns the socket
        self._context.remove_client(self)

    def move_to(self, context: ProxyContext, reason: str, *, is_overdue: bool) -> None:
        """Continue in the proxy of another cluster. A busy session stays where it is, unless it ``is_overdue``.

        A session that cannot move is terminated with ``reason``. A replication connection keeps its server.
        """
        old = self.session
        data = old.take_held_input() if isinstance(old, Session) else b""
        if isinstance(old, Session):
            if data is None and not is_overdue:
                return
            self._context.unregister_session(old)
            if (pins := list_fatal_pins(old.exchange, old.links)) or data is None:
                loss = classify_connection_loss(old.exchange.queue)
                old.terminate(build_pinned_session_error(loss, reason, pins or ["a transaction is in progress"]))
                old = None
        self._role = None  # it describes the other cluster
        provisional = old.provisional_login if isinstance(old, Session) else self._provisional
        if provisional is not None:
            provisional.role = UNKNOWN_ROLE_VERSION
        self._context = context
        self._endpoint = context.endpoints[self._endpoint.kind]
        self.restart_login()
        if isinstance(old, Session) and data is not None:
            session = create_session(
                self, self._endpoint, old.login, old.process_id, old.cancel_key, UNKNOWN_ROLE_VERSION
            )
            session.defer_login(old.provisional_login)
            copy_session_state(old, session)
            self._activate_session(session, None, dict(old.reported_parameters))
            session.apply_route_setting()
            if data:
                self.pause_reading(False)
                session.on_client_data(data)
            elif session.exchange.state.channels:
                session.resume_input()

    def restart_login(self) -> None:
        """Repeat the step of the login that is waiting for a cluster, if any."""
        if self._can_restart_login and not self._must_restart_login and self._task is not None:
            self._must_restart_login = True
            self._task.cancel()

    async def _run_restartable(self, step: Callable[[], Awaitable[_Result]]) -> _Result:
        task = cast("asyncio.Task[None]", asyncio.current_task())
        while True:
            self._can_restart_login = True
            self._must_restart_login = False
            try:
                await self._context.confirm_read_lease()
                return await step()
            except asyncio.CancelledError:
                if not self._must_restart_login or task.uncancel():
                    raise
            finally:
                self._can_restart_login = False

    def _reject(self, report: m.ErrorReport | None) -> None:
        """Send ``report`` and close without waiting for the client to read it."""
        if self._cancel_task is not None:
            self._cancel_task.cancel()  # from now on it could hit the client's next statement
        self.close(report)
        self.abort()

    async def _run_startup(self) -> None:
        report: m.ErrorReport | None = None
        try:
            async with asyncio.timeout(ProxyTimeouts.client_login_timeout_ms / 1000) as login_timeout:
                login = await self._receive_login()
                if login is not None:
                    self._context.pending_logins.advance(self)
                    await self._log_in(login, login_timeout)
                    return
        except ProtocolViolationError as violation:
            self._context.login_log_limit.write(
                log.info, "client.malformed", address=self._address, port=self._endpoint.kind, reason=str(violation)
            )
            report = m.fatal("08P01", str(violation))
        except (_LoginRejectedError, HoldFailedError, ServerRefusedError, ConsoleError) as error:
            report = replace(error.report, severity="FATAL")
        except TimeoutError:
            report = m.fatal("08006", "login timed out")
        except _ClientDisconnectedError:
            pass
        except BaseException:
            self.abort()  # otherwise the client would wait forever
            raise
        finally:
            del login_timeout  # it refers to the task, whose exception refers to this frame
        self._reject(report)

    async def _log_in(self, login: StartupMessage, login_timeout: asyncio.Timeout) -> None:
        """Authenticate and start the session. A login that the service cannot accept counts as a failed transaction."""
        started_s = time.monotonic()
        is_failure = False
        is_authenticated = False
        try:
            await self._authenticate(login)
            self._check_client_limit(login)  # other clients may have authenticated meanwhile
            self._context.pending_logins.discard(self)
            login_timeout.reschedule(None)
            is_authenticated = True
            await self._run_restartable(partial(self._start_session, login))
            self._context.errors.record_login(self._identify_source(login))
        except (_LoginRejectedError, HoldFailedError, ServerRefusedError) as error:
            is_failure = is_service_error(error.report.sqlstate)
            self._count_failed_login(login, error.report.sqlstate, is_authenticated=is_authenticated)
            raise
        except asyncio.CancelledError:  # the client has given up
            is_failure = is_authenticated and not self._endpoint.can_serve()
            raise
        finally:
            del login_timeout  # see `_run_startup`
            if is_failure and get_replication_mode(login.parameters) is None:
                histogram = self._endpoint.latency[self._endpoint.admission.create_permit(login).traffic_class]
                histogram.add(time.monotonic() - started_s)
                histogram.failed_service += 1

    def _count_failed_login(self, login: StartupMessage, sqlstate: str, *, is_authenticated: bool) -> None:
        """Keep only names that are known to exist: a client can send any text, even a misplaced password."""
        if is_authenticated:
            database = login.database if self._endpoint.databases.is_known(login.database) else OTHER
            self._context.errors.record(database, sqlstate, login.user)
        else:
            self._context.errors.record_unauthenticated(self._identify_source(login), sqlstate)

    def _identify_source(self, login: StartupMessage) -> LoginSource:
        return LoginSource(self._address.rpartition(":")[0], login.user, login.database)

    async def _receive_login(self) -> StartupMessage | None:
        """Process startup packets up to the startup message; return None after a cancel request."""
        await self._receive_preamble()
        requested: set[type] = {TlsRequest} if self._is_encrypted() else set()
        while True:
            packet = await self._read_startup_packet()
            # As in PostgreSQL, each kind of encryption can be requested once, and none inside TLS.
            if type(packet) in requested or (isinstance(packet, GssRequest) and self._is_encrypted()):
                raise ProtocolViolationError("encryption was already negotiated")
            requested.add(type(packet))
            match packet:
                case StartupMessage():
                    if self._context.requires_tls and not self._is_encrypted():
                        hint = "Connect with sslmode=require or a stricter mode."
                        self._count_failed_login(packet, "28000", is_authenticated=False)
                        raise _LoginRejectedError(
                            m.fatal("28000", "connections to this proxy must be encrypted", hint=hint)
                        )
                    return packet
                case TlsRequest():
                    await self._negotiate_tls()
                case GssRequest():
                    self.write(b"N")
                case CancelRequest(process_id, secret):
                    # Closing the connection confirms delivery. Shielded, because some clients do not wait for that.
                    self._cancel_task = self._context.begin_cancel(process_id, secret)
                    await asyncio.shield(self._cancel_task)
                    return None
                case UnsupportedVersion(major, minor):
                    text = f"unsupported frontend protocol {major}.{minor}: 3.0 to 3.{MAX_MINOR_VERSION} are supported"
                    raise _LoginRejectedError(m.fatal("0A000", text))

    async def _receive_preamble(self) -> None:
        """Adopt the address in a PROXY protocol header, and perform the handshake if the client begins with TLS."""
        if (preamble := self._preamble) is None:
            return
        await preamble.wait()
        self._preamble = None
        if preamble.header is not None and preamble.header.source is not None:
            self._address = _format_address(*preamble.header.source)
        if not preamble.is_tls:
            return
        await self._login_steps.wait()
        context = await self._get_tls_context()
        if not isinstance(self._transport, SocketTransport) or context is None:
            raise ProtocolViolationError("direct TLS connection to a proxy without a certificate")
        await self._start_tls(self._transport, context)
        if self._transport.get_extra_info("ssl_object").selected_alpn_protocol() != ALPN_PROTOCOL:
            raise ProtocolViolationError(f'direct TLS connections must request the ALPN protocol "{ALPN_PROTOCOL}"')

    async def _read_startup_packet(
        self,
    ) -> StartupMessage | TlsRequest | GssRequest | CancelRequest | UnsupportedVersion:
        while (packet := pop_startup_packet(self._buffer)) is None:
            await self._wait_for_data()
        return packet

    async def _wait_for_data(self) -> None:
        self._data_future = asyncio.get_running_loop().create_future()
        await self._data_future
        if self._is_lost:
            raise _ClientDisconnectedError

    def _wake(self) -> None:
        if self._data_future is not None and not self._data_future.done():
            self._login_steps.enqueue(self._data_future)
            self._data_future = None

    def _is_encrypted(self) -> bool:
        return self._transport is not None and self._transport.get_extra_info("ssl_object") is not None

    async def _negotiate_tls(self) -> None:
        """Answer an SSLRequest, and perform the handshake if a certificate is configured."""
        context = await self._get_tls_context()
        transport = self._transport
        if not isinstance(transport, SocketTransport) or context is None:
            self.write(b"N")
            return
        if self._buffer:
            raise ProtocolViolationError("unencrypted data after an encryption request")
        transport.write(b"S")
        await self._start_tls(transport, context)

    async def _get_tls_context(self) -> ssl.SSLContext | None:
        if (base := self._context.tls) is None:
            return None
        endpoint = self._endpoint
        return await endpoint.login_verifier.trust.get_context(base, endpoint.settings, endpoint.routing.auth_token)

    async def _start_tls(self, transport: SocketTransport, context: ssl.SSLContext) -> None:
        """Perform the handshake, and replace ``transport`` with an encrypted one."""
        if transport.is_closing():
            raise _ClientDisconnectedError
        sock = transport.detach()
        try:
            encrypted = await perform_handshake(self._endpoint.reactor, sock, context, throttle=self._login_steps.wait)
            SocketTransport(self._endpoint.reactor, encrypted, self, WRITE_BUFFER_BYTES)
        except OSError as error:
            raise ProtocolViolationError(f"TLS handshake failed: {error}") from error
        finally:
            if self._transport is transport:  # the detached transport will not report the loss
                sock.close()
                self._endpoint.reactor.loop.call_soon(self.connection_lost, None)

    async def _read_message(self, kind: int) -> bytes:
        """Return the body of the next message, which must be of type ``kind``."""
        while (message := pop_sasl_message(self._buffer)) is None:
            await self._wait_for_data()
        actual_kind, body = message
        if actual_kind == m.TERMINATE:
            raise _ClientDisconnectedError
        if actual_kind != kind:
            raise ProtocolViolationError(f"expected a password message, got type {actual_kind:#x}")
        return body

    def _check_client_limit(self, login: StartupMessage) -> None:
        if login.database != CONSOLE_DATABASE and not self._context.has_client_capacity(self):
            raise _LoginRejectedError(
                m.fatal("53300", "too many clients", hint="Try again later, or raise proxy.max_client_conn.")
            )

    async def _look_up_user(self, login: StartupMessage) -> UserRegistry:
        """Return the registry with the user's current credentials."""
        users = self._context.users
        if login.database == CONSOLE_DATABASE and users.console_users and login.user in users.console_users:
            return users.console_users
        source = await self._endpoint.auth_query.refresh_user(login.user, self._login_steps)
        is_cached = source is LookupSource.CACHE
        # A standby would itself admit the client to what it has replayed.
        needs_primary = self._endpoint.kind is EndpointKind.WRITE and login.database != CONSOLE_DATABASE
        is_provisional = is_cached or (source is LookupSource.STANDBY and needs_primary)
        access = users.get_access(login.user)
        self._role = None if access is None else access.find_version(login.database)
        role = self._role or UNKNOWN_ROLE_VERSION
        self._provisional = ProvisionalLogin(login, self._login_steps, is_cached, role) if is_provisional else None
        return users

    def _select_rule(self, attempt: LoginAttempt) -> HbaRule:
        """Return the server's HBA rule for this client, or reject the login."""
        result = select_hba_rule(self._context.users.hba_rules, attempt)
        if isinstance(result, HbaRule):
            if not result.needs_certificate or self._endpoint.settings.proxy.server_tls_cert_file is not None:
                return result
            reason = f"Line {result.line} requires a client certificate, but proxy.server_tls_cert_file is not set."
            result = HbaRefusal(reason, is_unsupported=True)
        self._context.login_log_limit.write(
            log.info, "client.refused_by_hba", user=attempt.user, address=self._address, reason=result.reason
        )
        database = "physical replication" if attempt.is_physical_replication else f'database "{attempt.database}"'
        text = (
            f'pg_hba.conf does not admit host "{attempt.host}", user "{attempt.user}", {database}, '
            f"{'SSL encryption' if attempt.is_encrypted else 'no encryption'}"
        )
        if result.is_unsupported:
            hint = "Connect to PostgreSQL directly, or change the configuration."
            raise _LoginRejectedError(m.fatal("28000", text, detail=result.reason, hint=hint))
        hint = "The proxy applies the server's rules to the client's address. Its log names the line."
        raise _LoginRejectedError(m.fatal("28000", text, hint=hint))

    def _check_database_access(self, login: StartupMessage) -> None:
        """Refuse what PostgreSQL refuses after authentication, because the client may get a pooled connection."""
        access = self._context.users.get_access(login.user) or RoleAccess()
        database = truncate_name(login.database)
        if database in access.closed_databases:
            raise _LoginRejectedError(m.fatal("55000", f'database "{database}" is not currently accepting connections'))
        if database in access.denied_databases:
            text = f'permission denied for database "{database}"'
            raise _LoginRejectedError(m.fatal("42501", text, detail="User does not have CONNECT privilege."))

    async def _authenticate(self, login: StartupMessage) -> None:
        self._check_client_limit(login)
        if self._endpoint.kind is EndpointKind.READ and get_replication_mode(login.parameters) is not None:
            text = "the read-only port does not accept replication connections"
            raise _LoginRejectedError(m.fatal("0A000", text, hint="Connect to the read-write port."))
        if login.needs_negotiation:
            self.write(m.negotiate_version(min(login.minor, MAX_MINOR_VERSION), login.unknown_options))
        users = await self._run_restartable(partial(self._look_up_user, login))
        if users is self._context.users and self._endpoint.routing.auth_token is not None:
            await self._authenticate_by_rule(login, users)
        else:
            await self._authenticate_with_scram(login, users)

    async def _authenticate_by_rule(self, login: StartupMessage, users: UserRegistry) -> None:
        user = login.user
        access = users.get_access(user) or RoleAccess()
        attempt = LoginAttempt(
            parse_host(self._address),
            user,
            login.database,
            access.member_of,
            self._is_encrypted(),
            _is_physical_replication(login),
            access.has_md5_secret,
        )
        rule = self._select_rule(attempt)
        method = select_method(rule, attempt)
        credentials = ServerCredentials(uses_certificate=rule.needs_certificate)
        if rule.needs_certificate:
            tls = cast(asyncio.Transport, self._transport).get_extra_info("ssl_object")
            await self._verify(
                user, "certificate", lambda v: v.check_certificate(attempt, rule, tls, is_sole_proof=method == "cert")
            )
        if method == "md5":
            salt = secrets.token_bytes(MD5_SALT_BYTES)
            response = await self._request_password(m.AUTH_MD5, salt)
            credentials.md5_secret = await self._verify(user, "password", lambda v: v.check_md5(user, salt, response))
        elif method == "ldap":
            credentials.ldap_password = await self._request_password(m.AUTH_CLEARTEXT)
            checked = replace(attempt, database="postgres") if login.database == CONSOLE_DATABASE else attempt
            await self._verify(user, "LDAP", lambda v: v.check_ldap(checked, rule.directory or "", credentials))
        elif method != "cert":
            await self._authenticate_with_scram(login, users)
        self._may_send_ahead = True
        if self._provisional is not None:
            self._provisional.match = attempt, rule
            self._provisional.credentials = replace(credentials, pauses={})  # later clients change the original
        if method != "scram-sha-256" or rule.needs_certificate:
            self._credentials = users.share_credentials(login.parameters, credentials)

    async def _request_password(self, code: int, salt: bytes = b"") -> bytes:
        self.write(m.authentication(code, salt))
        password, terminator, rest = (await self._read_message(m.PASSWORD)).partition(b"\0")
        if rest or not terminator:
            raise ProtocolViolationError("invalid password packet size")
        if not password:  # a directory would take it for an anonymous bind
            raise _LoginRejectedError(m.fatal("28P01", "empty password returned by client"))
        return password

    async def _verify(self, user: str, kind: str, check: Callable[[LoginVerifier], Awaitable[_Result]]) -> _Result:
        """Run a check. As in PostgreSQL, only the log has the reason for a refusal."""
        try:
            return await self._run_restartable(lambda: check(self._endpoint.login_verifier))
        except LoginRefusedError as error:
            self._context.login_log_limit.write(
                log.info,
                "client.refused",
                user=user,
                address=self._address,
                port=self._endpoint.kind,
                reason=str(error),
            )
            sqlstate = "28P01" if kind == "password" else "28000"
            raise _LoginRejectedError(m.fatal(sqlstate, f'{kind} authentication failed for user "{user}"')) from None

    async def _authenticate_with_scram(self, login: StartupMessage, users: UserRegistry) -> None:
        refusal = m.fatal("28P01", f'password authentication failed for user "{login.user}"')
        self._user = users.find_valid_user(login.user)
        if self._context.uses_trust_auth:
            if self._user is None:
                raise _LoginRejectedError(refusal)
            return
        secret, known = users.get_secret(login.user)
        scram = ScramServer(
            secret, secrets.token_urlsafe(18), end_point=get_channel_binding_data(self._transport), user_exists=known
        )
        self.write(m.sasl_mechanisms(scram.mechanisms))
        (mechanism,), offset = m.read_strings(body := await self._read_message(m.PASSWORD), 1)
        try:
            first = scram.handle_client_first(body[offset + 4 :], mechanism.decode("latin-1"))
            self.write(m.authentication(m.AUTH_SASL_CONTINUE, first))
            self._may_send_ahead = True  # statements may follow the proof
            final = scram.handle_client_final(await self._read_message(m.PASSWORD))
        except AuthenticationError:
            self._context.login_log_limit.write(
                log.info, "client.refused", user=login.user, address=self._address, port=self._endpoint.kind
            )
            raise _LoginRejectedError(refusal) from None
        except ChannelBindingError as error:
            self._context.login_log_limit.write(
                log.warning,
                "client.channel_binding_failed",
                address=self._address,
                port=self._endpoint.kind,
                reason=str(error),
            )
            raise _LoginRejectedError(
                m.fatal("28000", "channel binding failed", detail=str(error), hint=_CHANNEL_BINDING_HINT)
            ) from None
        self.write(m.authentication(m.AUTH_SASL_FINAL, final))
        users.add_keys(login.user, scram.get_keys())
        if self._provisional is not None:
            self._provisional.keys = scram.get_keys()

    async def _start_session(self, login: StartupMessage) -> None:
        """Complete the login, with parameters from a server or, if none is needed or available, from the cache."""
        context = self._context
        process_id, secret = context.issue_cancel_key(login)
        if login.database == CONSOLE_DATABASE:
            if self._provisional is not None:
                await self._provisional.replace_cached(self._endpoint)
            console = context.admin_console.open_session(self, login)
            self._send_login_response(SERVER_PARAMETERS, process_id, secret)
            self._attach_handler(console)
            return
        if refusal := context.find_refusal(is_replication=get_replication_mode(login.parameters) is not None):
            raise _LoginRejectedError(refusal)
        if get_replication_mode(login.parameters) is not None:
            await self._start_replication(login)
            return
        self._check_database_access(login)
        versions = self._endpoint.role_versions
        role = self._role or UNKNOWN_ROLE_VERSION
        is_pooled = self._endpoint.settings.proxy.get_pool_mode(login.user, login.database) == "transaction"
        if is_pooled and (self._provisional is None or self._role is None):
            role = await versions.resolve(login, self._role)
        session = create_session(self, self._endpoint, login, process_id, secret, role)
        key_parameters = {name: value for name, value in login.parameters.items() if name != _APPLICATION_NAME}
        key = (self._endpoint.kind, tuple(sorted(key_parameters.items())))
        # A role that has changed gets a login of its own, with the server's parameters or its refusal.
        cached_parameters = context.get_cached_parameters((key, role if is_pooled else None))
        needs_server = cached_parameters is None or (session.pool is None and self._endpoint.can_serve())
        if (provisional := self._provisional) is not None:
            # Routed reads need more than the cache, and the primary can confirm the login if no agent answers.
            is_due = needs_server or (
                session.links.routes_reads and provisional.is_cached and self._endpoint.can_serve()
            )
            if cached_parameters is None:
                await provisional.verify(self._endpoint, session.links)
            elif not (is_due and await provisional.try_verify(self._endpoint)):
                if session.read_router is not None:
                    await provisional.replace_cached(self._endpoint)
                session.defer_login(provisional)
                needs_server = False
            session.links.accept_role(provisional.role)
        server = None
        if needs_server:
            with contextlib.suppress(ServerUnavailableError):
                server = await self._endpoint.acquire(session.links, once=cached_parameters is not None, is_login=True)
        if server is not None and session.pool is None:
            process_id, secret = context.issue_cancel_key(login, server)
            session.set_cancel_key(process_id, secret)
        if server is not None:
            parameters = dict(server.parameters)
            context.cache_parameters((key, session.links.pool_key.role if is_pooled else None), parameters)
        else:
            if not session.links.pool_key.role.role_id:
                session.links.accept_role(versions.get_latest(login.user, login.database))
            application_name = login.parameters.get(_APPLICATION_NAME, "")
            parameters = {**(cached_parameters or {}), _APPLICATION_NAME: application_name}
            if self._endpoint.server_version:  # a minor upgrade changes it
                parameters["server_version"] = self._endpoint.server_version
        notices = b"" if server is None else server.login_notices
        if (warning := self._endpoint.admission.build_class_warning(login)) is not None:
            notices += warning.encode(m.NOTICE)
        self._send_login_response(parameters, process_id, secret, notices)
        self._activate_session(session, server, parameters)

    async def _start_replication(self, login: StartupMessage) -> None:
        """Complete the login with a walsender of its own, so that the server checks the role's privileges."""
        sessions = self._context.replication
        server = await sessions.connect(login)
        try:
            if self._provisional is not None and not await self._provisional.try_verify(self._endpoint):
                raise HoldFailedError(
                    build_unverified_login_error(self._endpoint.settings.timeouts.server_connect_timeout_ms)
                )
        except BaseException:
            server.close()
            raise
        process_id, secret = self._context.issue_cancel_key(login, server)
        session = ReplicationSession(sessions, self, server, login, process_id, secret)
        self._send_login_response(dict(server.parameters), process_id, secret, server.login_notices)
        sessions.start(session)
        self._attach_handler(session)

    def _activate_session(self, session: Session, server: ServerConnection | None, parameters: dict[str, str]) -> None:
        self._context.register_session(session)
        self.session = session
        self.timer = session.timer
        self._task = self._data_future = None  # saves memory on idle connections
        self._steps = self._provisional = self._role = None
        if isinstance(self._transport, SocketTransport):
            self.output = self._transport.socket
            session.fast_path.attach_socket(self._transport.socket)
        session.start(server, parameters)
        self._attach_handler(session)

    def _send_login_response(
        self, parameters: Mapping[str, str], process_id: int, secret: bytes, notices: bytes = b""
    ) -> None:
        messages = [m.authentication(m.AUTH_OK), notices]
        messages += [m.parameter_status(name, value) for name, value in parameters.items()]
        messages += [m.backend_key_data(process_id, secret), m.ready_for_query(m.IDLE)]
        self.write(b"".join(messages))

    def _attach_handler(self, session: ClientHandler) -> None:
        """Send all further input to ``session``, including data that arrived before the login completed."""
        self.session = session
        if isinstance(self._transport, SocketTransport) and not isinstance(session, Session):
            self._transport.socket.data_callback = session.on_client_data
        data = bytes(self._buffer)
        self._buffer = _UNUSED_BUFFER
        if data:
            session.on_client_data(data)


def create_session(
    client: ProxyClient, endpoint: Endpoint, login: StartupMessage, process_id: int, secret: bytes, role: RoleVersion
) -> Session:
    """Create a session, with read routing if the startup message or the policy selects it."""
    session = Session(client, endpoint, login, process_id, secret, role)
    if endpoint.kind is EndpointKind.WRITE:
        policy = endpoint.routing.policy
        chosen = get_startup_route(login.parameters) or policy.find_route_override(login.user, login.database)
        route = ReadRoute(chosen or policy.get_route(login.user, login.database))
        prefers_standbys = chosen != ReadRoute.PRIMARY and endpoint.admission.prefers_standbys(login)
        if route is ReadRoute.AUTO or prefers_standbys:
            session.enable_read_routing(route, prefers_standbys=prefers_standbys)
    return session


def _is_physical_replication(login: StartupMessage) -> bool:
    return get_replication_mode(login.parameters) is ReplicationMode.PHYSICAL


def _format_peer_address(sock: socket.socket) -> str:
    """Return the peer's ``host:port``, or an empty string if it has disconnected."""
    try:
        peer = sock.getpeername()
    except OSError:
        return ""
    return _format_address(*peer[:2])


def _format_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
