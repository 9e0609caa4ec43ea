"""One connection of a client, up to the end of its start-up; then a `Relay` takes over."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import time
from collections.abc import Hashable, Mapping
from dataclasses import replace
from typing import Protocol, cast

import structlog

from holdfast.model.errors import ProtocolViolation
from holdfast.model.owner import Owner
from holdfast.model.policy import Route
from holdfast.model.timeouts import ProxyTimeouts
from holdfast.proxy.console.commands import Refused
from holdfast.proxy.console.session import GREETING, Desk
from holdfast.proxy.console.shows import CONSOLE
from holdfast.proxy.holds import HoldEnded
from holdfast.proxy.lane import Lane, Purpose
from holdfast.proxy.limits import PENDING_BYTES_MAX, WRITE_BUFFER_BYTES
from holdfast.proxy.moving import Moving
from holdfast.proxy.relay import Relay
from holdfast.proxy.routed import Routed, heed
from holdfast.proxy.server import ServerConnection, ServerRefused, ServerUnavailable
from holdfast.proxy.streams import Output, Stream
from holdfast.proxy.tls import ShownContext, end_point, shake_hands
from holdfast.proxy.turns import Turns
from holdfast.proxy.users import User, Users
from holdfast.runtime.log_limit import LogLimit
from holdfast.runtime.pending import PendingConnections
from holdfast.wire import messages as m
from holdfast.wire.own import route_at_login
from holdfast.wire.scram import AuthenticationFailed, BindingFailed, ScramServer
from holdfast.wire.startup import (
    LOGIN_BYTES_MAX,
    NEWEST_MINOR,
    CancelRequest,
    GssRequest,
    Login,
    TlsRequest,
    UnsupportedVersion,
    cut_packet,
    cut_sasl_message,
)

log = structlog.get_logger(__name__)

_ENABLE = "ENABLE in the console (database pgbouncer) lets clients in again."
_BETWEEN = "Somebody decrypts the connection on its way. If he may, connect with channel_binding=disable."
_APPLICATION_NAME = "application_name"
"""The one parameter of a start-up message that differs between clients that are otherwise alike."""


class Session(Protocol):
    """What a client's messages go to once it has logged in."""

    @property
    def login(self) -> Login:
        """What it logged in with."""

    @property
    def waits_since_s(self) -> float | None:
        """Since when its statement has waited, on the monotonic clock."""

    def from_client(self, data: bytes) -> None:
        """Take bytes of the client."""

    def client_lost(self) -> None:
        """The client is gone."""

    def client_busy(self, busy: bool) -> None:
        """The client reads slowly, or has caught up."""

    def end(self, report: m.Report | None) -> None:
        """Close, after a last word."""


class Endpoint(Protocol):
    """What all clients of a proxy share."""

    users: Users
    tls: ShownContext | None
    must_encrypt: bool
    trust: bool
    desk: Desk
    turns: Turns
    pending: PendingConnections
    login_log: LogLimit

    def admit(self, client: Client) -> bool:
        """Whether one more client may log in."""

    def register(self, relay: Relay) -> None:
        """A session begins: make its cancel key known."""

    def forget(self, client: Client) -> None:
        """A connection has ended."""

    def begin_cancel(self, process_id: int, secret: bytes) -> asyncio.Task[None]:
        """A client asks to cancel what the session with this key runs; the task ends once the server was told."""

    def remembered(self, key: Hashable) -> dict[str, str] | None:
        """The parameters that a server last reported to a client that logged in like this one."""

    def remember(self, key: Hashable, parameters: dict[str, str]) -> None:
        """Keep them."""

    def next_process_id(self) -> int:
        """A number that no other session of this proxy has."""


class _Refused(Exception):
    """The client must be told and closed."""

    def __init__(self, report: m.Report) -> None:
        super().__init__(report.text)
        self.report = report


class _Left(Exception):
    """The client said goodbye, or its connection broke."""


class Client(asyncio.Protocol):
    """A client's connection."""

    def __init__(self, endpoint: Endpoint, lane: Lane, moving: Moving | None = None) -> None:
        """``moving``: its session comes from another process."""
        self._moving = moving
        self._endpoint = endpoint
        self._lane = lane
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray()
        self._may_send_ahead = False
        self._more_came: asyncio.Future[None] | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_lost = False
        self._is_paused = False
        self._address = ""
        self._user: User | None = None  # kept for the keys, which a new server connection needs
        self.relay: Session | None = None
        """The session: a `Relay`, or one of the console."""
        self.since_s = time.time() if moving is None else moving.since_s
        self.output: Output = self
        """Where a session sends to."""

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the start-up, or go on with it when the connection has become encrypted."""
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)
        sock: socket.socket = transport.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._address = self._address or _address_of(sock)
        if self._moving is not None:
            moving, self._moving = self._moving, None
            self._take_up(moving)
        elif self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._start_up())

    def data_received(self, data: bytes) -> None:
        """Hand bytes on."""
        if self.relay is not None:
            self.relay.from_client(data)
            return
        if len(self._buffer) > 2 * LOGIN_BYTES_MAX:
            self.abort()
            return
        if len(self._buffer) + len(data) > PENDING_BYTES_MAX and not (self._may_send_ahead or self._endpoint.trust):
            self._refuse(m.fatal("08P01", "too much data received before authentication"))
            return
        self._buffer += data
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        """The client is gone."""
        self._is_lost = True
        self._wake()
        if self._task is not None and self.relay is None:
            self._pass_last_cancel_on()
            self._task.cancel()
            # Break the reference cycles: a flood would otherwise pile up until the next full garbage collection.
            self._task = self._transport = None
            self._buffer = bytearray()
            del self.output
        if self.relay is not None:
            self.relay.client_lost()
        self._endpoint.forget(self)

    def _pass_last_cancel_on(self) -> None:
        """A request to cancel that came together with the end of its connection."""
        with contextlib.suppress(ProtocolViolation):
            packet = cut_packet(self._buffer) if self._buffer else None
            if isinstance(packet, CancelRequest):
                self._endpoint.begin_cancel(packet.process_id, packet.secret)

    def pause_writing(self) -> None:
        """The client reads slowly."""
        if self.relay is not None:
            self.relay.client_busy(True)

    def resume_writing(self) -> None:
        """The client has caught up."""
        if self.relay is not None:
            self.relay.client_busy(False)

    @property
    def transport(self) -> asyncio.Transport | None:
        """The connection itself."""
        return self._transport

    # for the relay

    def owner(self, login: Login) -> Owner:
        """Who the client is, for those who must know whose a transaction was."""
        return Owner(login.user, login.database, login.parameters.get(_APPLICATION_NAME, ""), self._address)

    def heed(self, relay: Relay) -> None:
        """The session has settings for the proxy."""
        heed(relay)

    def write(self, data: bytes) -> None:
        """Send bytes."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def pause_reading(self, pause: bool) -> None:
        """Stop or go on reading."""
        if self._transport is None or self._transport.is_closing() or pause == self._is_paused:
            return
        self._is_paused = pause
        if pause:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def close(self, report: m.Report | None = None) -> None:
        """Close after a last word."""
        if report is not None:
            self.write(report.encode())
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close at once, with nothing more to say."""
        if self._transport is not None:
            self._transport.abort()

    # start-up

    def evict(self) -> None:
        """Close this unauthenticated connection in favour of a newer one."""
        self._refuse(m.fatal("53300", "too many connections are waiting for authentication", hint="Connect again."))
        if self._task is not None:
            self._task.cancel()  # during a TLS handshake the task owns the socket
        self._endpoint.forget(self)

    def _refuse(self, report: m.Report | None) -> None:
        """Send ``report`` and close without waiting for the client to read it."""
        self.close(report)
        self.abort()

    async def _start_up(self) -> None:
        report: m.Report | None = None
        try:
            async with asyncio.timeout(ProxyTimeouts().client_login_ms / 1000) as patience:
                login = await self._receive_login()
                if login is not None:
                    self._endpoint.pending.advance(self)
                    await self._authenticate(login)
                    self._check_client_limit(login)  # other clients may have authenticated meanwhile
                    self._endpoint.pending.discard(self)
                    patience.reschedule(None)
                    await self._begin(login)
                    return
        except ProtocolViolation as violation:
            self._endpoint.login_log.write(log.info, "client.malformed", port=self._lane.purpose, reason=str(violation))
            report = m.fatal("08P01", str(violation))
        except (_Refused, HoldEnded, ServerRefused, Refused) as refused:
            report = replace(refused.report, severity="FATAL")
        except TimeoutError:
            report = m.fatal("08006", "the login took too long")
        except _Left:
            pass
        except BaseException:
            self.abort()  # also for what nobody foresaw: a client that is told nothing waits for ever
            raise
        finally:
            del patience  # it refers to the task, whose exception refers to this frame
        self._refuse(report)

    async def _receive_login(self) -> Login | None:
        """The start-up packets; None if the client wanted no session."""
        requested: set[type] = set()
        while True:
            packet = await self._packet()
            # As in PostgreSQL, each kind of encryption can be requested once, and none inside TLS.
            if type(packet) in requested or (isinstance(packet, GssRequest) and self._is_encrypted()):
                raise ProtocolViolation("encryption was already negotiated")
            requested.add(type(packet))
            match packet:
                case Login():
                    if self._endpoint.must_encrypt and not self._is_encrypted():
                        hint = "Use sslmode=require, or a stricter one."
                        raise _Refused(m.fatal("28000", "connections to this proxy must be encrypted", hint=hint))
                    return packet
                case TlsRequest():
                    await self._answer_tls()
                case GssRequest():
                    self.write(b"N")
                case CancelRequest(process_id, secret):
                    # Whoever waits for the end of this connection knows that it was passed on; not everybody waits.
                    await asyncio.shield(self._endpoint.begin_cancel(process_id, secret))
                    return None
                case UnsupportedVersion(major, minor):
                    text = f"unsupported frontend protocol {major}.{minor}: 3.0 to 3.{NEWEST_MINOR} are supported"
                    raise _Refused(m.fatal("0A000", text))

    async def _packet(self) -> Login | TlsRequest | GssRequest | CancelRequest | UnsupportedVersion:
        while (packet := cut_packet(self._buffer)) is None:
            await self._more()
        return packet

    async def _more(self) -> None:
        self._more_came = asyncio.get_running_loop().create_future()
        await self._more_came
        if self._is_lost:
            raise _Left

    def _wake(self) -> None:
        if self._more_came is not None and not self._more_came.done():
            self._endpoint.turns.wake(self._more_came)
            self._more_came = None

    def _is_encrypted(self) -> bool:
        return self._transport is not None and self._transport.get_extra_info("ssl_object") is not None

    async def _answer_tls(self) -> None:
        """Go on encrypted, if there is a certificate."""
        transport = self._transport
        if not isinstance(transport, Stream) or self._endpoint.tls is None:
            self.write(b"N")
            return
        if self._buffer:
            raise ProtocolViolation("unencrypted data after an encryption request")
        transport.write(b"S")
        if transport.is_closing():
            raise _Left
        sock = transport.detach()
        try:
            encrypted = await shake_hands(self._lane.reactor, sock, self._endpoint.tls, pace=self._endpoint.turns.mine)
            Stream(self._lane.reactor, encrypted, self, WRITE_BUFFER_BYTES)
        except OSError as error:
            raise ProtocolViolation(f"the TLS handshake failed: {error}") from error
        finally:
            if self._transport is transport:  # nobody will say that the connection is lost
                sock.close()
                self._lane.reactor.loop.call_soon(self.connection_lost, None)

    async def _message(self, kind: int) -> bytes:
        """The body of the next message, which must be of ``kind``."""
        while (message := cut_sasl_message(self._buffer)) is None:
            await self._more()
        got, body = message
        if got == m.TERMINATE:
            raise _Left
        if got != kind:
            raise ProtocolViolation(f"expected a password message, got type {got:#x}")
        return body

    def _check_client_limit(self, login: Login) -> None:
        if login.database != CONSOLE and not self._endpoint.admit(self):
            raise _Refused(m.fatal("53300", "too many clients", hint="Try again later, or raise proxy.max_clients."))

    async def _authenticate(self, login: Login) -> None:
        self._check_client_limit(login)
        if login.parameters.get("replication", "false").lower() not in ("false", "off", "no", "0"):
            hint = "Connect to the server itself for replication."
            raise _Refused(m.fatal("0A000", "replication connections do not go through the proxy", hint=hint))
        if login.needs_negotiation:
            self.write(m.negotiate_version(min(login.minor, NEWEST_MINOR), login.unknown_options))
        refusal = m.fatal("28P01", f'password authentication failed for user "{login.user}"')
        users = self._endpoint.users
        await self._lane.lookup.look_up(login.user, self._endpoint.turns)
        self._user = users.who_may_log_in(login.user)
        if self._endpoint.trust:
            if self._user is None:
                raise _Refused(refusal)
            return
        secret, known = users.secret_of(login.user)
        scram = ScramServer(secret, secrets.token_urlsafe(18), end_point=end_point(self._transport), known=known)
        self.write(m.sasl_mechanisms(scram.mechanisms))
        (mechanism,), offset = m.read_strings(body := await self._message(m.PASSWORD), 1)
        try:
            first = scram.first(body[offset + 4 :], mechanism.decode("latin-1"))
            self.write(m.authentication(m.AUTH_SASL_CONTINUE, first))
            self._may_send_ahead = True  # statements may follow the proof
            final = scram.final(await self._message(m.PASSWORD))
        except AuthenticationFailed:
            self._endpoint.login_log.write(log.info, "client.refused", user=login.user, port=self._lane.purpose)
            raise _Refused(refusal) from None
        except BindingFailed as failed:
            self._endpoint.login_log.write(
                log.warning, "client.not_bound", address=self._address, port=self._lane.purpose, reason=str(failed)
            )
            raise _Refused(m.fatal("28000", "channel binding failed", detail=str(failed), hint=_BETWEEN)) from None
        self.write(m.authentication(m.AUTH_SASL_FINAL, final))
        users.learn(login.user, scram.keys())

    async def _begin(self, login: Login) -> None:
        """Find a server, or remember what one last said; then let the client go on."""
        endpoint = self._endpoint
        process_id, secret = endpoint.next_process_id(), secrets.token_bytes(32 if login.minor >= 2 else 4)
        if login.database == CONSOLE:
            console = endpoint.desk.open(self, login, process_id, secret)
            self._welcome(GREETING, process_id, secret)
            self._hand_over(console)
            return
        if not self._lane.databases.lets_in(login.database):
            raise _Refused(m.fatal("57P03", f'database "{login.database}" is disabled', hint=_ENABLE))
        relay = session_of(self, self._lane, login, process_id, secret)
        alike = {name: value for name, value in login.parameters.items() if name != _APPLICATION_NAME}
        key = (self._lane.purpose, tuple(sorted(alike.items())))
        remembered = endpoint.remembered(key)
        server = None
        needs_server = remembered is None or (relay.pool is None and self._lane.can_serve())
        if needs_server:
            with contextlib.suppress(ServerUnavailable):
                server = await self._lane.acquire(relay, once=remembered is not None, is_login=True)
        if server is not None:
            parameters = dict(server.parameters)
            endpoint.remember(key, parameters)
        else:
            own_name = login.parameters.get(_APPLICATION_NAME, "")
            parameters = {**(remembered or {}), _APPLICATION_NAME: own_name}
        notices = b"" if server is None else server.login_notices
        if (warning := self._lane.admission.warning_for(login)) is not None:
            notices += warning.encode(m.NOTICE)
        self._welcome(parameters, process_id, secret, notices)
        self._go_on(relay, server, parameters)

    def _take_up(self, moving: Moving) -> None:
        """Go on where another process has left off."""
        login = moving.login
        self._user = self._endpoint.users.who_may_log_in(login.user)
        if self._user is None and not self._lane.lookup.is_on:
            self.close(m.fatal("57P01", "the proxy was replaced, and the new one does not let you in"))
            return
        relay = session_of(self, self._lane, login, moving.process_id, moving.secret.encode("latin-1"))
        moving.arrive(relay)
        self._go_on(relay, None, moving.reported)
        heed(relay)

    def _go_on(self, relay: Relay, server: ServerConnection | None, parameters: dict[str, str]) -> None:
        """From now on the session has the word."""
        self._endpoint.register(relay)
        self.relay = relay
        self._task = self._more_came = None  # it may be idle for long, and very many may be
        if isinstance(self._transport, Stream):
            self.output = self._transport.wire
            relay.listen_to(self._transport.wire)
        relay.begin(server, parameters)
        self._hand_over(relay)

    def _welcome(self, parameters: Mapping[str, str], process_id: int, secret: bytes, notices: bytes = b"") -> None:
        welcome = [m.authentication(m.AUTH_OK), notices]
        welcome += [m.parameter_status(name, value) for name, value in parameters.items()]
        welcome += [m.backend_key_data(process_id, secret), m.ready_for_query(m.IDLE)]
        self.write(b"".join(welcome))

    def _hand_over(self, session: Session) -> None:
        """From now on everything is the session's, also what the client has sent too early."""
        self.relay = session
        if isinstance(self._transport, Stream):
            self._transport.wire.received = session.from_client
        if self._buffer:
            data = bytes(self._buffer)
            self._buffer.clear()
            session.from_client(data)


def session_of(client: Client, lane: Lane, login: Login, process_id: int, secret: bytes) -> Relay:
    """A session of the kind that its route asks for."""
    if lane.purpose is Purpose.WRITE:
        route = Route(route_at_login(login.parameters) or lane.routing.policy.route_of(login.user, login.database))
        if route is Route.AUTO:
            return Routed(client, lane, login, process_id, secret).follow(route)
    return Relay(client, lane, login, process_id, secret)


def _address_of(sock: socket.socket) -> str:
    """``host:port`` of the other side; empty if it has gone already."""
    try:
        peer = sock.getpeername()
    except OSError:
        return ""
    host, port = peer[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
