"""A connection to a PostgreSQL server: login, role check, session state replay and forwarding.

`log_in` opens a connection, `check_connection` verifies that the server has the role and the timeline that the cluster
state gives it, and `ServerConnection.replay` restores a session's state. The session then attaches itself, and receives
the server's data unparsed.
"""

from __future__ import annotations

import asyncio
import math
import re
import secrets
import socket
import ssl
import struct
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from ipaddress import ip_address
from typing import Final, Protocol, cast

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_report import ProxyContactResult
from holdfast.core.model.proxy_peers import ConnectionShortage
from holdfast.core.model.replication_progress import RELAYED_LOCK_KEY
from holdfast.core.model.role_version import DATABASE_STATE_SQL, UNKNOWN_ROLE_VERSION, RoleVersion, build_role_state_sql
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import FrameDecoder
from holdfast.core.pgwire.md5 import compute_md5_response
from holdfast.core.pgwire.replication import ReplicationMode, get_replication_mode
from holdfast.core.pgwire.scram import AuthenticationError, ScramClient
from holdfast.core.pgwire.startup import TLS_REQUEST
from holdfast.core.sql.commit_settings import scan_settings
from holdfast.proxy.errors import build_directory_mismatch_error
from holdfast.proxy.net.dead_peer import DEAD_PEER_CHECKS, TCP_INFO_BYTES, DeadPeerDetector
from holdfast.proxy.net.limits import WRITE_BUFFER_BYTES
from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.net.streams import SocketTransport, connect
from holdfast.proxy.net.tls import get_channel_binding_data, negotiate_server_tls
from holdfast.proxy.pool.server_connection_base import ServerConnectionBase
from holdfast.proxy.pool.users import KeysMissingError, ServerCredentials, UserRegistry
from holdfast.proxy.protocol.commit_tracking import TOKEN_SUPPORT_SQL, count_token_arguments
from holdfast.proxy.protocol.connection_loss import ADMIN_SHUTDOWN
from holdfast.proxy.protocol.inspection import Inspection, InspectionSteps, mark_own
from holdfast.proxy.protocol.session_state import ReplayStep
from holdfast.proxy.protocol.statement_descriptions import PLACEHOLDER, compute_shape
from holdfast.proxy.routing.router import ServerTarget
from holdfast.system.waiting import Wait, WaitCondition

SERVER_KEEPALIVE_IDLE_S = 5
"""Idle time after which a server sends a keepalive to a proxy."""
SERVER_KEEPALIVE_COUNT = 10
"""Unanswered keepalives, one per second, that end the session. A running proxy has abandoned the connection by then."""


_COMMIT_SETTINGS: Final = ("client_min_messages", "log_min_messages", "lc_messages", "synchronous_commit")
_SHOWN_SETTINGS: Final = (*_COMMIT_SETTINGS, "default_transaction_isolation")
_SHOW_SETTINGS_SQL: Final = "".join(f"show {name}; " for name in _SHOWN_SETTINGS)
_ROLE_ID_SQL: Final = "pg_catalog.quote_ident(session_user::pg_catalog.text)::pg_catalog.regrole::pg_catalog.oid"
_ROLE_CHECK_SQL: Final = (
    "begin isolation level read committed; set local statement_timeout = 0; set local jit = off; "
    f"{_SHOW_SETTINGS_SQL}show server_version_num; "
    "select pg_catalog.pg_is_in_recovery(), case when pg_catalog.pg_is_in_recovery() then null "
    "else pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()) end, "
    "case when pg_catalog.pg_is_in_recovery() then null else pg_catalog.pg_current_wal_lsn() end, "
    f"{TOKEN_SUPPORT_SQL}, {_ROLE_ID_SQL}; commit"
)
ROLE_CHECK_SQL: Final = "; ".join(map(mark_own, _ROLE_CHECK_SQL.split("; ")))
"""One row for each setting; then recovery, WAL file name (beginning with the timeline), LSN, token support and user."""
_ROLE_VERSION_SQL: Final = (
    "begin isolation level read committed; set local statement_timeout = 0; set local jit = off; "
    "set local search_path = pg_catalog, pg_temp; "
    f"select r.oid, {{role_state}}, {DATABASE_STATE_SQL}, "
    "r.rolsuper or current_user <> session_user or current_setting('is_superuser') = 'off' "
    "from pg_roles r, pg_database d where r.rolname = session_user and d.datname = current_database(); commit"
)
"""The last column is false if the role has lost SUPERUSER since the backend's login."""
_USES_RESERVE_SQL: Final = (
    "begin isolation level read committed; set local statement_timeout = 0; set local search_path = pg_catalog; "
    "select /* holdfast */ count(*) > current_setting('max_connections')::int "
    "- current_setting('superuser_reserved_connections')::int "
    "from pg_stat_get_activity(null) where backend_type = 'client backend'; commit"
)
_ROLE_DEFAULTS_SQL: Final = (
    "begin isolation level read committed; set local statement_timeout = 0; set local search_path = pg_catalog; "
    "select setdatabase, setrole, setconfig from pg_db_role_setting "
    "where setrole in (0, (select oid from pg_roles where rolname = session_user)) "
    "and setdatabase in (0, (select oid from pg_database where datname = current_database())); commit"
)

DEAD_PEER_TIMEOUT_MS: Final = ProxyTimeouts.dead_peer_timeout_ms
_KEEPALIVE_OPTIONS: Final = (
    f"-c tcp_keepalives_idle={SERVER_KEEPALIVE_IDLE_S} -c tcp_keepalives_interval=1 "
    f"-c tcp_keepalives_count={SERVER_KEEPALIVE_COUNT}"
)
"""With these, a server releases the locks of a lost proxy. The kernel answers, however slow the proxy or its client."""

EpochCheck = Callable[[ServerTarget], Awaitable[bool]]
"""Function that asks the agent of a target whether its server is the primary of the target's epoch."""

_INSUFFICIENT_PRIVILEGE: Final = "42501"
_QUERY_CANCELED: Final = "57014"
_TOO_MANY_CONNECTIONS: Final = "53300"
TRANSIENT_SQLSTATES: Final = frozenset(("57P01", "57P02", "57P03", _TOO_MANY_CONNECTIONS))
"""Login errors that are retried: shutting down, crashed, starting up, too many connections."""

open_backends: Final[dict[tuple[str, int], dict[int, int]]] = {}
"""The PIDs of this process's backends, by the server's host and port, and then by the `id` of the connection."""


class ServerUnavailableError(Exception):
    """The server is unreachable, not ready, or not in the expected role. The caller may retry."""

    concerns_server = True
    """False if the user or the owner of the database may have caused it, so that it says nothing about other logins."""

    @property
    def outcome(self) -> ProxyContactResult:
        if isinstance(self.__cause__, TimeoutError):
            return ProxyContactResult.UNRESPONSIVE
        return (
            ProxyContactResult.RESET if isinstance(self.__cause__, ConnectionResetError) else ProxyContactResult.REFUSED
        )


class ServerNotReadyError(ServerUnavailableError):
    """The server responded, but is not ready."""


class ServerRoleError(ServerNotReadyError):
    """The server is not in the role that the cluster state gives it."""


class ServerFullError(ServerNotReadyError):
    """The connection limit of the server, the role or the database is reached."""

    def __init__(self, report: m.ErrorReport, server: ServerConnection) -> None:
        super().__init__(report.text)
        self.report = report
        self.is_walsender = server.is_walsender
        """True if the limit is max_wal_senders, towards which no pool counts."""
        # Unlike the message, the name of the reporting function is not translated.
        self.shortage = ConnectionShortage(
            host=server.target.host,
            port=server.target.port,
            user=server.user if report.routine == "InitializeSessionUserId" else None,
            database=server.database if report.routine == "CheckMyDatabase" else None,
        )


class ServerRefusedError(Exception):
    """The server returned an error that a retry cannot fix. ``report`` is passed to the client."""

    def __init__(self, report: m.ErrorReport) -> None:
        super().__init__(report.text)
        self.report = report


class CredentialsRefusedError(ServerNotReadyError):
    """The server has not accepted an LDAP password or the proxy's certificate.

    Like a role's connection limit, this may pass, and concerns neither other roles nor open connections.
    """

    def __init__(self, report: m.ErrorReport) -> None:
        super().__init__(report.text)
        self.report = report


class _SocketRulesChangedError(Exception):
    """The server has not authenticated a connection through its Unix socket with SCRAM, as its agent expected."""


class ServerHandler(Protocol):
    """The current user of a server connection."""

    def on_server_data(self, data: bytes) -> None: ...

    def on_server_lost(self, server: ServerConnection, reason: str) -> None: ...

    def on_server_backpressure(self, is_backlogged: bool) -> None:
        """Handle the filling (True) or draining (False) of the write buffer to the server."""


class ServerConnection(ServerConnectionBase, asyncio.Protocol):
    """A connection that is being set up (`log_in`, `check_connection`) or is attached to one `ServerHandler`."""

    def __init__(self, target: ServerTarget, *, needs_scram: bool = False) -> None:
        super().__init__()
        self.target = target
        self._needs_scram = needs_scram
        """True until the server has proved that it knows the SCRAM secret, if no other method is acceptable."""
        self.user = self.database = ""
        self.is_walsender = False
        self.is_logical_walsender = False
        self.connected_at_s = time.time()
        self.is_outdated = False
        """True if `Reconnector` closes the connection as soon as it is idle."""
        self.catalog: object = None
        """The `CatalogCache` used to classify its statements."""
        self.has_unverified_state = False
        """True if it may have run code that changes session state before the catalog cache listed that code."""
        self.default_isolation = b""
        """The backend's ``default_transaction_isolation`` at login."""
        self.role_defaults: frozenset[tuple[bytes | None, ...]] | None = None
        """The entries of ``ALTER ROLE`` and ``ALTER DATABASE … SET`` at login; read only for read routing."""
        self.role_version = UNKNOWN_ROLE_VERSION
        """The role at login. `check` identifies it, and `record_role_version` adds its state."""
        self.login_notices = b""
        """The NoticeResponse messages that the server sent during the login."""
        self.parked_statements: dict[bytes, bytes] | None = None
        """The session's prepared statements when it last left this connection for a standby."""
        self.opened_tick = 0
        """Value of `ReadReplicaSet.ticks` when it was opened."""
        self.process_id = 0
        self.cancel_key = b""
        self.checked_lsn = Lsn(0)
        """The primary's WAL position at the time of the role check."""
        self.checked_s = 0.0
        """Monotonic time at which `checked_lsn` was received."""
        self.on_end: Callable[[ServerConnection], None] | None = None
        self.has_ended = False
        self.is_released_for_switchover = False
        self.has_responded = False
        self.is_accepted = False
        """True once the server has sent an authentication message, which it does only while it accepts logins."""
        self.has_sent_password = False
        """True if the server has asked for the cleartext password."""
        self.has_sent_proof = False
        """True if the server has asked for a password in any form."""
        self.awaits_directory = False
        self._parser = FrameDecoder()
        self._frames: deque[tuple[int, bytes]] = deque()
        self._waiter: asyncio.Future[None] | None = None
        self._shape = b""  # of the statement described last
        self._dead_peer_detector = DeadPeerDetector()
        self._dead_peer_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.socket = transport.socket if isinstance(transport, SocketTransport) else None
        self.output = self.socket if self.socket is not None else self._transport
        sock: socket.socket = transport.get_extra_info("socket")
        if sock.family in (socket.AF_INET, socket.AF_INET6):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            # As many probes as fit into the timeout, so that packet loss does not end the connection.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, max(1, DEAD_PEER_TIMEOUT_MS // 1000 - 1))
            self._check_dead_peer(sock)

    def _check_dead_peer(self, sock: socket.socket) -> None:
        """Periodically check for unacknowledged data. TCP keepalive detects a dead host only on an idle connection."""
        if self.has_ended or sock.fileno() < 0:
            return
        interval_ms = DEAD_PEER_TIMEOUT_MS // (DEAD_PEER_CHECKS - 1)
        if self._dead_peer_detector.check_dead(
            sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO_BYTES), interval_ms
        ):
            self.abort("the server's host stopped acknowledging TCP packets")
            return
        loop = asyncio.get_running_loop()
        self._dead_peer_timer = loop.call_later(interval_ms / 1000, self._check_dead_peer, sock)

    def data_received(self, data: bytes) -> None:
        """Pass data to the attached handler, or queue its messages during setup."""
        if self._session is not None:
            self._session.on_server_data(data)
            return
        self.has_responded = True
        try:
            buffer, frames = self._parser.feed(data)
        except ProtocolViolationError as violation:
            self.abort(str(violation))
            return
        self._frames.extend((kind, buffer[start + 5 : end]) for kind, start, end in frames)
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._mark_lost(str(exc) if exc is not None else "the server closed the connection")
        self.has_ended = True
        open_backends.get((self.target.host, self.target.port), {}).pop(id(self), None)
        if self._dead_peer_timer is not None:
            self._dead_peer_timer.cancel()
        if self.on_end is not None:
            self.on_end(self)

    def pause_writing(self) -> None:
        self.is_write_buffer_full = True
        if self._session is not None:
            self._session.on_server_backpressure(True)

    def resume_writing(self) -> None:
        self.is_write_buffer_full = False
        if self._session is not None:
            self._session.on_server_backpressure(False)

    @property
    def transport(self) -> asyncio.Transport | None:
        return self._transport

    def mark_state_unverified(self) -> None:
        """Request verification of the session's state, and prevent reuse of the connection by another client."""
        self.has_unverified_state = True
        self.opened_s = -math.inf
        if self._session is None and self.parked_statements is not None:
            return  # the state is that of its own session, which verifies it with its next statement
        if self._session is None or self._session is self.idle_handler:
            self.close()
        else:
            self.verify_session()

    def mark_state_verified(self) -> None:
        self.has_unverified_state = False

    def verify_session(self) -> bool:
        """Ask the client session that uses the connection to verify its state; return whether it has begun to."""
        verify = getattr(self._session, "verify_if_idle", None)
        return verify is not None and bool(verify())

    def detach(self) -> None:
        """Detach the current handler, so that `replay` and `query` can read responses."""
        self._detach_session()

    def take_unread(self) -> bytes:
        """Remove and return the data that has arrived since the last response during setup."""
        data = b"".join(m.message(kind, body) for kind, body in self._frames)
        self._frames.clear()
        return data + self._parser.take()

    def write(self, data: bytes) -> None:
        if self._transport is not None:
            self._transport.write(data)

    def write_pieces(self, pieces: list[bytes]) -> None:
        if self._transport is not None:
            self._transport.writelines(pieces)

    def pause_reading(self, pause: bool) -> None:
        if self._transport is None or self._transport.is_closing():
            return
        if pause:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def close(self) -> None:
        """Send Terminate and close after flushing. The handler is not notified."""
        self._detach_session()
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(m.TERMINATE_MESSAGE)
            self._transport.close()

    def send_terminate(self) -> None:
        """Send Terminate, but keep reading until the server finishes its work and disconnects."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(m.TERMINATE_MESSAGE)

    async def log_out(self) -> None:
        """End a connection that has no handler, and wait until its backend has exited."""
        self.send_terminate()
        with suppress(ServerUnavailableError):
            while True:
                await self._read_message()

    def drop(self) -> None:
        """Close immediately without notifying the handler."""
        self._detach_session()
        if self._transport is not None:
            self._transport.abort()

    def abort(self, reason: str) -> None:
        """Close immediately and notify the handler before returning."""
        if self._transport is not None:
            self._transport.abort()
        self._mark_lost(reason)

    def release_for_switchover(self) -> None:
        """Call `abort` on a connection whose idle transaction is to be replayed after a switchover."""
        self.is_released_for_switchover = True
        self.abort("the primary is being switched over")

    def _mark_lost(self, reason: str) -> None:
        if self._lost_reason is not None:
            return
        self._lost_reason = reason
        self._wake()
        session: ServerHandler | None = self._session
        self._detach_session()
        if session is not None:
            session.on_server_lost(self, reason)

    def _detach_session(self) -> None:
        self._session = None
        if self.socket is not None:
            self.socket.data_handler = None
            self.socket.data_callback = self.data_received

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def _read_message(self, *, keep_notices: bool = False) -> tuple[int, bytes]:
        """Return the next message that is not asynchronous. Raises `ServerUnavailableError`."""
        while True:
            while not self._frames:
                if self._lost_reason is not None:
                    raise ServerUnavailableError(self._lost_reason)
                self._waiter = asyncio.get_running_loop().create_future()
                await self._waiter
            kind, body = self._frames.popleft()
            if kind == m.PARAMETER_STATUS:
                name, value = m.read_parameter_status(body)
                self.parameters[name] = value
            elif kind == m.NOTICE and keep_notices:
                self.login_notices += m.message(kind, body)
            elif kind not in (m.NOTICE, m.NOTIFICATION):
                return kind, body

    async def login(self, parameters: dict[str, str], users: UserRegistry) -> None:
        """Log in. Raises `ServerUnavailableError` or `ServerRefusedError`."""
        options = f"{_KEEPALIVE_OPTIONS} {parameters.get('options', '')}"  # the client's take precedence
        credentials = users.get_credentials(parameters)
        # A write that fails closes the socket, after which it has no certificate.
        scram = ScramClient(secrets.token_urlsafe(18), get_channel_binding_data(self._transport))
        self.write(m.startup_message({**parameters, "options": options}))
        while True:
            kind, body = await self._read_message(keep_notices=True)
            if kind == m.READY_FOR_QUERY:
                return
            if kind == m.ERROR:
                report = m.read_error_report(body)
                if self._needs_scram and not self.is_accepted and report.sqlstate == "28000":
                    raise _SocketRulesChangedError
                if report.sqlstate == _TOO_MANY_CONNECTIONS:
                    raise ServerFullError(report, self)
                if report.sqlstate in TRANSIENT_SQLSTATES:
                    raise ServerNotReadyError(report.text)
                if self.awaits_directory:
                    raise CredentialsRefusedError(report)
                raise ServerRefusedError(report)
            if kind == m.BACKEND_KEY_DATA and len(body) >= 8:
                self.process_id = int.from_bytes(body[:4], "big")
                self.cancel_key = body[4:]
                self.backend_state.process_id = self.process_id
                if not self.has_ended:
                    open_backends.setdefault((self.target.host, self.target.port), {})[id(self)] = self.process_id
            elif kind == m.AUTHENTICATION and len(body) >= 4:
                await self._authenticate(body, scram, parameters["user"], users, credentials)
            else:
                raise ProtocolViolationError(f"unexpected message type {kind:#x} from server during startup")

    @property
    def is_encrypted(self) -> bool:
        return self._transport is not None and self._transport.get_extra_info("ssl_object") is not None

    def _send_ldap_password(self, password: bytes) -> None:
        tls = self.target.tls
        is_verified = tls is not None and tls.mode.startswith("verify")
        sock = None if self._transport is None else self._transport.get_extra_info("socket")
        if sock is None:
            raise ServerNotReadyError("the server closed the connection")
        if not is_verified and not ip_address(sock.getpeername()[0]).is_loopback:
            text = "the proxy does not send an LDAP password to a server without verified TLS"
            raise ServerRefusedError(m.fatal("28000", text, hint='Set proxy.server_tls_mode to "verify-full".'))
        self.write(m.message(m.PASSWORD, password + b"\0"))
        self.has_sent_password = True
        self.awaits_directory = True

    async def _authenticate(
        self, body: bytes, scram: ScramClient, user: str, users: UserRegistry, credentials: ServerCredentials
    ) -> None:
        (code,) = struct.unpack_from("!I", body)
        if self._needs_scram and code not in (m.AUTH_SASL, m.AUTH_SASL_CONTINUE, m.AUTH_SASL_FINAL):
            raise _SocketRulesChangedError
        self.awaits_directory = False
        self.is_accepted = True
        self.has_sent_proof |= code != m.AUTH_OK
        try:
            if code == m.AUTH_SASL and (mechanism := scram.choose_mechanism(body[4:].decode("latin-1").split("\0"))):
                self.write(m.sasl_initial_response(mechanism, scram.build_client_first()))
            elif code == m.AUTH_SASL_CONTINUE:
                salt, iterations = scram.handle_server_first(body[4:])
                keys = await users.get_keys(user, salt, iterations)
                self.write(m.message(m.PASSWORD, scram.build_client_final(keys)))
            elif code == m.AUTH_SASL_FINAL:
                scram.verify_server_final(body[4:])
                self._needs_scram = False
            elif code == m.AUTH_MD5 and credentials.md5_secret is not None:
                self.write(m.message(m.PASSWORD, compute_md5_response(credentials.md5_secret, body[4:]) + b"\0"))
            elif code == m.AUTH_CLEARTEXT and credentials.ldap_password is not None:
                self._send_ldap_password(credentials.ldap_password)
            elif code != m.AUTH_OK:
                raise ServerRefusedError(
                    m.fatal(
                        "28000",
                        f"server {self.target.node} requested an unsupported authentication method",
                        hint="In the servers' pg_hba.conf, use scram-sha-256 for the proxy's address, or md5, ldap or "
                        "cert if the client's rule has that method.",
                    )
                )
        except KeysMissingError as missing:
            if credentials.ldap_password is not None:
                raise ServerRefusedError(build_directory_mismatch_error(self.target.node)) from missing
            raise ServerRefusedError(
                m.fatal("28000", "could not log in to the server", detail=str(missing))
            ) from missing
        except AuthenticationError as failed:
            raise ServerRefusedError(m.fatal("28000", "could not verify the server's SCRAM signature")) from failed

    async def check(self, ask_agent: EpochCheck | None = None) -> None:
        """Verify the server's role and timeline. Raises `ServerNotReadyError` or `ServerUnavailableError`."""
        if self.is_walsender:
            await self._check_walsender()
            return
        rows, report = await self._execute(m.query(ROLE_CHECK_SQL))
        if report is not None and report.sqlstate == _INSUFFICIENT_PRIVILEGE and ask_agent is not None:
            await self._check_without_functions(ask_agent)
            return
        if report is not None or len(rows) != len(_SHOWN_SETTINGS) + 2:
            raise ServerNotReadyError(report.text if report is not None else "unexpected result of role check")
        *values, version = (row[0] or b"" for row in rows[:-1])
        in_recovery, wal_file, position, token_support, role_id = rows[-1]
        self._record_role_id(role_id)
        self._record_shown_settings(values)
        if in_recovery == b"t":
            if self.target.is_primary:
                raise ServerRoleError(f"{self.target.node} is still a standby")
        elif not self.target.is_primary:
            raise ServerRoleError(f"{self.target.node} is not a standby")
        elif wal_file is None or int(wal_file[:8], 16) != self.target.epoch:
            raise ServerRoleError(f"{self.target.node} is not the primary of epoch {self.target.epoch}")
        elif position is not None:
            self.checked_lsn = Lsn.parse(position.decode())
            self.checked_s = time.monotonic()
            self.backend_state.token_argument_count = count_token_arguments(version) if token_support == b"t" else 0

    async def _check_without_functions(self, ask_agent: EpochCheck) -> None:
        """Check a connection whose role may not call the WAL functions. Its commits are not tracked."""
        if self.target.is_primary and not await ask_agent(self.target):
            raise ServerNotReadyError(
                f"role {self.user} may not execute pg_is_in_recovery(), pg_current_wal_lsn() or pg_walfile_name(), "
                f"and the agent of {self.target.node} did not confirm epoch {self.target.epoch}"
            )
        # A backend that answers afterwards belongs to the server that the agent has examined.
        sql = f"rollback; {_SHOW_SETTINGS_SQL}show in_hot_standby; select {_ROLE_ID_SQL}"
        *rows, (is_standby,), (role_id,) = await self.query(sql)
        self._record_role_id(role_id)
        if (is_standby == b"on") == self.target.is_primary:
            raise ServerRoleError(f"{self.target.node} does not have the role that the cluster state gives it")
        self._record_shown_settings([row[0] or b"" for row in rows])

    async def identify_role(self) -> None:
        """Set `role_version` without a role check. Raises `ServerUnavailableError`."""
        if (version := await self.fetch_role_version()) is not None:
            self.role_version = version
        else:
            self._record_role_id((await self.query(mark_own(f"select {_ROLE_ID_SQL}")))[0][0])

    def _record_role_id(self, role_id: bytes | None) -> None:
        is_superuser = self.parameters.get("is_superuser") == "on"
        self.role_version = RoleVersion.without_catalog(int(role_id or 0), is_superuser=is_superuser)

    def _record_shown_settings(self, values: Sequence[bytes]) -> None:
        *commit_values, self.default_isolation = values
        settings = zip(map(str.encode, _COMMIT_SETTINGS), commit_values, strict=True)
        self.commit_flags = scan_settings(b";".join(map(b"=".join, settings)))

    async def _check_walsender(self) -> None:
        """Verify that the server is the primary of the target's epoch. A physical walsender runs no SQL."""
        timelines = [row[1:2] for row in await self.query("IDENTIFY_SYSTEM")]
        if self.parameters.get("in_hot_standby") == "on" or timelines != [[b"%d" % self.target.epoch]]:
            raise ServerRoleError(f"{self.target.node} is not the primary of epoch {self.target.epoch}")
        if self.is_logical_walsender:  # after an error, the agent reports a direct consumer
            await self._execute(m.query(f"select pg_catalog.pg_try_advisory_lock_shared({RELAYED_LOCK_KEY})"))

    def begin_rollback(self) -> None:
        """Detach the handler, and roll back the open transaction, if any. `finish_rollback` reads the response."""
        self.detach()
        if self.status != m.IDLE:
            self.write(m.query("ROLLBACK"))

    async def finish_rollback(self) -> None:
        """Wait for the result of `begin_rollback`. Raises `ServerUnavailableError`."""
        if self.status != m.IDLE:
            await self._read_result()
        if self.status != m.IDLE:
            raise ServerNotReadyError("could not roll back the transaction")

    async def replay(self, steps: Sequence[ReplayStep]) -> set[bytes]:
        """Restore a session's state. Return the stale prepared statements, which are replaced by placeholders.

        Raises `ServerUnavailableError`, or `ServerRefusedError` if a setting cannot be restored.
        """
        # Steps after the last statement may leave a failed transaction, in which no placeholder can be prepared.
        split = max((index + 1 for index, step in enumerate(steps) if step.name is not None), default=0)
        stale = await self._run_steps(steps[:split]) if split else set()
        placeholders = [m.close_statement(name) + m.parse(name, PLACEHOLDER) + m.SYNC_MESSAGE for name in stale]
        await self._run_steps([*map(ReplayStep, placeholders), *steps[split:]])
        return stale

    async def _run_steps(self, steps: Sequence[ReplayStep]) -> set[bytes]:
        stale: set[bytes] = set()
        if any(step.pieces for step in steps):
            self.write_pieces([piece for step in steps for piece in step.pieces or (step.message,)])
        else:
            self.write(b"".join(step.message for step in steps))
        for step in steps:
            _, report = await self._read_result()
            if step.name is not None and step.shape and step.shape != self._shape:
                stale.add(step.name)
            if report is None or step.may_fail:
                continue
            if report.sqlstate == _QUERY_CANCELED:  # by a statement_timeout, which may be that of another client
                raise ServerNotReadyError(report.text)
            if step.name is None:
                raise ServerRefusedError(
                    m.fatal(
                        ADMIN_SHUTDOWN,
                        "could not restore session settings after the server connection was lost",
                        detail=report.text,
                        hint="Reconnect.",
                    )
                )
            stale.add(step.name)
        return stale

    async def inspect(self, steps: InspectionSteps) -> None:
        """Run the requests of an inspection. Raises `ServerUnavailableError`."""
        inspection = Inspection(steps, self.write)
        while not inspection.is_done:
            inspection.feed(m.message(*await self._read_message()))

    async def query(self, sql: str, *values: str) -> list[list[bytes | None]]:
        """Run an internal query and return its rows. Raises `ServerUnavailableError`, also for an SQL error."""
        rows, report = await self._execute(m.extended_query(sql, values) if values else m.query(sql))
        if report is not None:
            raise ServerNotReadyError(report.text)
        return rows

    async def fetch_role_defaults(self) -> frozenset[tuple[bytes | None, ...]] | None:
        """Return the defaults that a login would get now, or None if the role may not read them."""
        rows = await self._read_catalog(_ROLE_DEFAULTS_SQL)
        return None if rows is None else frozenset(map(tuple, rows))

    async def fetch_role_version(self) -> RoleVersion | None:
        """Return the present version of the backend's role, or None if the role may not read the catalogs."""
        major = int(re.split(r"\D", self.parameters["server_version"])[0])
        rows = await self._read_catalog(_ROLE_VERSION_SQL.format(role_state=build_role_state_sql(major)))
        if not rows:
            return None
        role_id, role_state, database_state, is_consistent = ((value or b"").decode() for value in rows[0])
        version = RoleVersion.from_parts(int(role_id), role_state, database_state)
        return version if is_consistent == "t" else version._replace(state=f"{version.state} former superuser")

    async def _read_catalog(self, script: str) -> list[list[bytes | None]] | None:
        rows, report = await self._execute(m.query("; ".join(map(mark_own, script.split("; ")))))
        if report is None:
            return rows
        await self.query(mark_own("rollback"))
        return None

    async def _execute(self, message: bytes) -> tuple[list[list[bytes | None]], m.ErrorReport | None]:
        """Send messages. Return the rows and the error, if any, up to the next ReadyForQuery."""
        self.write(message)
        return await self._read_result()

    async def _read_result(self) -> tuple[list[list[bytes | None]], m.ErrorReport | None]:
        rows: list[list[bytes | None]] = []
        report: m.ErrorReport | None = None
        parameters = b""
        while True:
            kind, body = await self._read_message()
            if kind == m.READY_FOR_QUERY:
                self.status = body[0]
                return rows, report
            if kind == m.DATA_ROW:
                rows.append(m.read_data_row(body))
            elif kind == m.PARAMETER_DESCRIPTION:
                parameters = body
            elif parameters and kind in (m.ROW_DESCRIPTION, m.NO_DATA):
                self._shape = compute_shape(parameters, body)
            elif kind == m.ERROR:
                report = m.read_error_report(body)
                if report.is_fatal:
                    self.drop()  # do not wait for the server to close it
                    raise ServerNotReadyError(report.text)


async def _connect(reactor: Reactor, target: ServerTarget, credentials: ServerCredentials) -> socket.socket:
    """Connect over TCP, and negotiate TLS if configured. Raises `OSError`."""
    sock = await _open_socket(target)
    if target.tls is None:
        return sock
    tls = (credentials.uses_certificate and target.tls.with_certificate) or target.tls
    return await negotiate_server_tls(reactor, sock, tls, target.host)


async def _open_socket(target: ServerTarget) -> socket.socket:
    """Connect over TCP. Raises `OSError`."""
    # The kernel accepts a connection however busy the server is, and a new attempt avoids TCP's growing backoff.
    async with Wait(ProxyTimeouts.tcp_connect_timeout_ms / 1000):
        return await connect(target.host, target.port)


async def log_in(
    reactor: Reactor, target: ServerTarget, parameters: dict[str, str], users: UserRegistry, connect_timeout_ms: int
) -> ServerConnection:
    """Connect and log in, without the role check. Raises `ServerUnavailableError` or `ServerRefusedError`."""
    if (sock := await _open_local_socket(target, parameters, users.get_credentials(parameters))) is not None:
        with suppress(_SocketRulesChangedError):
            return await _log_in(reactor, target, parameters, users, connect_timeout_ms, sock)
    return await _log_in(reactor, target, parameters, users, connect_timeout_ms, None)


async def _open_local_socket(
    target: ServerTarget, parameters: dict[str, str], credentials: ServerCredentials
) -> socket.socket | None:
    """Return None unless the login is an ordinary one whose clients use only SCRAM, and may use the Unix socket."""
    has_other_method = credentials.uses_certificate or credentials.ldap_password or credentials.md5_secret
    if target.open_socket is None or has_other_method or get_replication_mode(parameters) is not None:
        return None
    user = parameters["user"]
    return await target.open_socket(target, user, parameters.get("database") or user)


async def _log_in(
    reactor: Reactor,
    target: ServerTarget,
    parameters: dict[str, str],
    users: UserRegistry,
    connect_timeout_ms: int,
    local_socket: socket.socket | None,
) -> ServerConnection:
    connection = ServerConnection(target, needs_scram=local_socket is not None)
    connection.user = parameters["user"]
    connection.database = parameters.get("database") or connection.user
    connection.is_walsender = get_replication_mode(parameters) is not None
    connection.is_logical_walsender = get_replication_mode(parameters) is ReplicationMode.LOGICAL
    credentials = users.get_credentials(parameters)
    async with _record_refusal(connection, credentials), _drop_on_failure(connection, connect_timeout_ms):
        sock = local_socket or await _connect(reactor, target, credentials)
        SocketTransport(reactor, sock, connection, WRITE_BUFFER_BYTES)
        await connection.login(parameters, users)
        connection.backend_state.application_name = parameters.get("application_name", "")
    return connection


def check_not_paused(credentials: ServerCredentials, node: str) -> None:
    """Raise `CredentialsRefusedError` if it is too early for another attempt on ``node``."""
    if credentials.is_paused(node):
        raise CredentialsRefusedError(m.fatal("28000", credentials.pauses[node].refusal))


@asynccontextmanager
async def _record_refusal(connection: ServerConnection, credentials: ServerCredentials) -> AsyncIterator[None]:
    """Keep the failure of a directory or of the proxy's certificate from counting as a failure of the server."""
    node = connection.target.node
    check_not_paused(credentials, node)
    try:
        yield
    except CredentialsRefusedError as error:
        credentials.record_refusal(node, error.report.text)
        raise
    except ServerUnavailableError as error:
        cause = error.__cause__
        # With TLS 1.3, a server refuses a certificate after the handshake, and a reset can discard its alert.
        is_cut_off = cause is None and not connection.has_responded
        is_alert = isinstance(cause, ssl.SSLError) and "ALERT" in str(cause)
        if connection.awaits_directory and isinstance(cause, TimeoutError):
            text = "the LDAP server did not answer in time"
        elif credentials.uses_certificate and (is_cut_off or is_alert):
            text = f"server {node} closed the connection after receiving proxy.server_tls_cert_file"
        else:
            raise
        credentials.record_refusal(node, text)
        raise CredentialsRefusedError(m.fatal("28000", text)) from error
    credentials.record_success(node)


async def check_connection(
    connection: ServerConnection, connect_timeout_ms: int, ask_agent: EpochCheck | None = None
) -> ServerConnection:
    """Run the role check with a timeout. Drop the connection and raise `ServerUnavailableError` if it fails."""
    async with _drop_on_failure(connection, connect_timeout_ms):
        await connection.check(ask_agent)
    return connection


async def record_role_defaults(connection: ServerConnection, timeout_ms: int) -> ServerConnection:
    """Set `role_defaults` of a new connection. Drop it and raise `ServerUnavailableError` if it fails."""
    async with _drop_on_failure(connection, timeout_ms):
        connection.role_defaults = await connection.fetch_role_defaults()
    return connection


async def record_role_version(connection: ServerConnection, timeout_ms: int) -> None:
    """Complete `role_version` of a new connection. Drop it and raise `ServerUnavailableError` if it fails."""
    async with _drop_on_failure(connection, timeout_ms):
        await connection.identify_role()


async def refuse_reserved_slot(connection: ServerConnection, timeout_ms: int) -> None:
    """Close a superuser's connection and raise `ServerFullError` if the server would have refused another role."""
    if connection.parameters.get("is_superuser") != "on":
        return
    async with _drop_on_failure(connection, timeout_ms):
        rows = await connection.query(_USES_RESERVE_SQL)
    if rows[0][0] == b"t":
        connection.close()
        text = "remaining connection slots are reserved for the agent and for administrators"
        raise ServerFullError(m.fatal(_TOO_MANY_CONNECTIONS, text), connection)


@asynccontextmanager
async def _drop_on_failure(connection: ServerConnection, timeout_ms: int) -> AsyncIterator[None]:
    """Limit the wait, but let a primary finish a login that it has begun: no other server could do it sooner."""
    target = connection.target

    def should_wait() -> bool:
        return connection.awaits_directory or (target.is_primary and connection.has_responded)

    with attribute_to_login(connection):
        try:
            async with Wait(timeout_ms / 1000, is_alive=should_wait):
                yield
        except (OSError, TimeoutError, ProtocolViolationError) as error:
            connection.drop()
            reason = str(error) or f"no response within {timeout_ms} ms"
            raise ServerUnavailableError(f"{target.node} at {target.host}:{target.port}: {reason}") from error
        except BaseException:
            connection.drop()
            raise


@contextmanager
def attribute_to_login(connection: ServerConnection) -> Iterator[None]:
    """Clear `concerns_server` of a failure after the server has begun to authenticate the connection.

    From then on, a user can make the backend stall or fail: with ``post_auth_delay``, a timeout, a lock or a signal.
    """
    try:
        yield
    except ServerUnavailableError as error:
        if connection.is_accepted and not isinstance(error, ServerRoleError):
            error.concerns_server = False
        raise


async def send_cancel(
    server: ServerConnection,
    timeout_ms: int,
    should_wait: WaitCondition,
    approve: Callable[[], Awaitable[bool]] | None = None,
) -> bool:
    """Send a CancelRequest. Return whether the server is known to have received it. See `Wait`.

    ``approve`` can withdraw the request. It is called once the connection is open, so that its answer is still recent
    when the request arrives.
    """
    target = server.target
    try:
        async with Wait(timeout_ms / 1000, is_alive=should_wait):
            reader, writer = await asyncio.open_connection(sock=await _open_socket(target))
            try:
                if target.tls is not None:
                    writer.write(TLS_REQUEST)
                    if await reader.read(1) == b"S":
                        await writer.start_tls(target.tls.context, server_hostname=target.host)
                    elif target.tls.mode != "prefer":
                        return False
                if approve is not None and not await approve():
                    return False
                writer.write(m.cancel_request(server.process_id, server.cancel_key))
                await reader.read()
            finally:
                writer.close()
    except (OSError, TimeoutError):
        return False
    return True
