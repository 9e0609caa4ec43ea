"""The agent's superuser connections, with timeouts and automatic reconnection."""

import asyncio
import contextlib
import itertools
import os
import re
import socket
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import psycopg
import structlog
from psycopg import waiting
from psycopg.abc import Buffer, PQGen
from psycopg.adapt import Loader
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq.abc import PGresult
from psycopg.sql import Composable

from holdfast.core.model.errors import BusyError, PostgresError
from holdfast.core.model.quoting import shorten
from holdfast.core.model.session_options import (
    ALLOW_DDL,
    LOGIN_TRIGGER_MAJOR,
    SAFE_SEARCH_PATH,
    TRANSACTION_TIMEOUT_MAJOR,
    build_options,
    suppresses_triggers,
)
from holdfast.core.sql.schemas import find_foreign_code
from holdfast.system.cpu_wait import PidSource
from holdfast.system.waiting import Wait

Connection = psycopg.AsyncConnection[tuple[Any, ...]]
_log = structlog.get_logger(__name__)

APPLICATION_NAME = "holdfast_agent"
PROBE_ROLE = "pg_monitor"
"""Predefined, so it exists on every server and cannot be dropped or altered (manual, "Predefined Roles")."""
_PROBE_ROLE_RETRY_S = 600.0
DATABASE = "postgres"
DEFAULT_DEADLINE = -1.0
"""Sentinel for the session's default timeout."""
UNTRACKED = {"pg_stat_statements.track": "none"}
"""Setting that keeps the statements of a superuser's session out of pg_stat_statements."""
UNLOGGED = {"log_statement": "none"}
"""Setting for a session with periodic statements, which would bury those of the applications."""
SUPERUSER_SETTINGS = {
    **UNTRACKED,
    ALLOW_DDL: "on",
    "session_replication_role": "replica",  # no triggers or event triggers
    "session_preload_libraries": "",
    "lc_messages": "C",
    "default_tablespace": "",
    "client_connection_check_interval": "1s",  # an abandoned statement must not keep waiting for a lock
}
RESULT_ROWS_MAX = 100_000
RESULT_BYTES_MAX = 32 * 1024**2
"""Limits on a result of a `SuperuserSession`, in case its query does not bound what users can write."""
_ERROR_LENGTH_MAX = 2000
_FALLBACK_DATABASE = "template1"
_DATABASE_UNAVAILABLE = re.compile(
    rf'database "{DATABASE}" (does not exist|is not currently accepting)|invalid database "{DATABASE}"'
)
_SERVER_ERROR_CLASSES = ("08", "53", "57", "58", "XX")
"""SQLSTATE classes: connection, resources, operator intervention, system error, internal error."""


class NotAcceptingError(PostgresError, BusyError):
    """The server is not accepting connections. `starting` is true if it is starting up."""

    def __init__(self, message: str, *, starting: bool) -> None:
        super().__init__(message)
        self.starting = starting


class NoResponseError(PostgresError):
    """A timeout or a broken connection."""


class ResponseTimeoutError(NoResponseError, BusyError):
    """No response within the deadline."""


class AgentAuthenticationError(NoResponseError):
    """Failure of the agent to authenticate, typically after a password change."""


class ProbeRole:
    """The choice between `PROBE_ROLE` and the superuser for the probes of one server.

    An administrator can revoke privileges that they need. Failure detection must continue, so they then run as the
    superuser for a while.
    """

    def __init__(self) -> None:
        self._retry_at_s = 0.0

    @property
    def is_usable(self) -> bool:
        return time.monotonic() >= self._retry_at_s

    def suspend(self, reason: str) -> None:
        if self.is_usable:
            hint = f"Probes run as the superuser until the privilege is granted to {PROBE_ROLE}."
            _log.warning("probe_role.insufficient", reason=reason, hint=hint)
            self._retry_at_s = time.monotonic() + _PROBE_ROLE_RETRY_S


class _LenientTextLoader(Loader):
    """Text loader for shared catalogs and statistics views, which mix the encodings of different databases."""

    def load(self, data: Buffer) -> str:
        return bytes(data).decode(errors="replace")


class ForeignCodeError(psycopg.ProgrammingError):
    """Refusal to send a statement that could run users' code as a superuser. It shows a defect in Holdfast."""


class _SuperuserCursor(psycopg.AsyncCursor[tuple[Any, ...]]):
    """The cursor of every superuser's session. It sends nothing that `find_foreign_code` objects to."""

    def execute(self, query: Any, *arguments: Any, **options: Any) -> Any:
        return super().execute(self._check(query), *arguments, **options)

    def executemany(self, query: Any, *arguments: Any, **options: Any) -> Any:
        return super().executemany(self._check(query), *arguments, **options)

    def stream(self, query: Any, *arguments: Any, **options: Any) -> Any:
        return super().stream(self._check(query), *arguments, **options)

    def copy(self, statement: Any, *arguments: Any, **options: Any) -> Any:
        return super().copy(self._check(statement), *arguments, **options)

    def _check(self, query: str | bytes | Composable) -> Any:
        text = query.as_bytes(self) if isinstance(query, Composable) else query
        has_safe_path = self.connection.closed or f"search_path={SAFE_SEARCH_PATH} " in self.connection.info.options
        if reason := find_foreign_code(text.encode() if isinstance(text, str) else text, has_safe_path):
            raise ForeignCodeError(f"refused to run a statement as a superuser: {reason}. Report this as a defect")
        return query


class ClosableConnection(psycopg.AsyncConnection[tuple[Any, ...]]):
    """A connection that may be closed while another task is waiting for it.

    With a plain connection, psycopg's C code uses freed memory when that task resumes.
    """

    async def close(self) -> None:
        """Close the connection. A statement that another task is running fails first."""
        try:
            if self.lock.locked():
                _shutdown_socket(self)  # that task would keep waiting on a closed descriptor
                async with self.lock:
                    pass
        finally:
            await super().close()


class _AbortingConnection(ClosableConnection):
    """A connection that is closed when the task that waits for it is cancelled.

    psycopg would send a cancel request and wait for the statement to end, which takes 10 s or more if the server is
    frozen or its host is down.
    """

    async def wait[T](self, gen: PQGen[T], interval: float = 1.0, *arguments: Any, **options: Any) -> T:
        try:
            return await waiting.wait_async(gen, self.pgconn.socket, interval, *arguments, **options)
        except asyncio.CancelledError:
            self.pgconn.finish()
            raise


async def connect(
    conninfo: str = "",
    settings: Mapping[str, str] | None = None,
    *,
    major: int | None = None,
    close_on_cancel: bool = False,
    **keywords: Any,
) -> psycopg.AsyncConnection[tuple[Any, ...]]:
    """Open an autocommit connection that does not depend on server, database or role defaults.

    ``settings`` override those of `holdfast.core.model.session_options`. Passing the server's ``major`` version saves a
    round trip. With ``close_on_cancel``, cancelling a statement closes the connection at once, without contacting the
    server. ``keywords`` go to psycopg. Raises psycopg.Error.

    With `SUPERUSER_SETTINGS`, no login trigger fires. A superuser's connection raises `ForeignCodeError` for a
    statement that could run code from outside ``pg_catalog``.
    """
    # PGCLIENTENCODING would take precedence over the options.
    keywords.setdefault("client_encoding", (settings or {}).get("client_encoding", "UTF8"))
    connection_class = _AbortingConnection if close_on_cancel else ClosableConnection

    async def log_in(assumed_major: int | None) -> Connection:
        options = build_options(settings, major=assumed_major)
        return await connection_class.connect(conninfo, autocommit=True, options=options, **keywords)

    if major is None and suppresses_triggers(settings):
        connection = await _log_in_to_unknown_version(log_in, conninfo_to_dict(conninfo) | keywords)
    else:
        connection = await log_in(major)
    for text_type in ("text", "name", "varchar"):
        connection.adapters.register_loader(text_type, _LenientTextLoader)
    server_major = connection.info.server_version // 10000
    try:
        if server_major >= LOGIN_TRIGGER_MAJOR and suppresses_triggers(settings):
            # Holdfast's own event triggers must fire, such as the one that forbids DDL during an upgrade.
            await connection.execute("SET ROLE NONE; SET event_triggers = on; RESET ROLE")
        elif server_major >= TRANSACTION_TIMEOUT_MAJOR and major is None:
            await connection.execute("SET transaction_timeout = 0")
    except BaseException:
        await connection.close()
        raise
    if _is_superuser(connection):
        connection.cursor_factory = _SuperuserCursor
    return connection


def _is_superuser(connection: Connection) -> bool:
    # While the current role is another one, the server reports "off".
    return connection.info.parameter_status("is_superuser") == "on" or connection.info.user == "postgres"


async def _log_in_to_unknown_version(
    log_in: Callable[[int | None], Awaitable[Connection]], address: Mapping[str, object]
) -> Connection:
    """Assume that the server has login triggers, unless its files or its rejection show that it is older."""
    major = await asyncio.to_thread(_read_local_major, address)  # a rejection would appear in the server's log
    try:
        return await log_in(major or LOGIN_TRIGGER_MAJOR)
    except psycopg.OperationalError as error:
        # The message can be in any language, and can quote the database's name, which its owner chooses.
        first_unknown = "transaction_timeout"
        is_older = first_unknown in str(error) and first_unknown not in str(address.get("dbname"))
        if major is not None or not is_older:
            raise
    return await log_in(None)


def _read_local_major(address: Mapping[str, object]) -> int | None:
    """Return the version of the server behind a Unix socket, whose lock file names the data directory; else None."""
    lock_file = Path(f"{address.get('host')}/.s.PGSQL.{address.get('port')}.lock")
    if not lock_file.is_absolute():
        return None
    try:
        data_dir = lock_file.read_text().splitlines()[1]
        return int(Path(data_dir, "PG_VERSION").read_text())
    except OSError, ValueError, IndexError:
        return None


class SuperuserSession:
    """A connection that opens on demand, reconnects, and runs one statement at a time.

    `host` and `password` are called for each connection attempt. `synchronous_commit` defaults to `local`, because the
    agent must not wait for the quorum that it is establishing. While database `postgres` is unavailable, statements
    run in `template1`.

    With a `probe_role`, the session logs in as the superuser, for the reserved connection slots, and runs its
    statements as `PROBE_ROLE`.

    Timeouts do not count the time that the agent or the backend waits for a CPU.
    """

    def __init__(
        self,
        host: Callable[[], str],
        port: int,
        password: Callable[[], str],
        deadline_ms: int,
        synchronous_commit: Literal["local", "on"] = "local",
        database: str = DATABASE,
        settings: Mapping[str, str] | None = None,
        major: int | Callable[[], int] | None = None,
        probe_role: ProbeRole | None = None,
        list_login_pids: PidSource = tuple,
    ) -> None:
        self._settings = {
            "synchronous_commit": synchronous_commit,
            "role": "none" if probe_role is None else PROBE_ROLE,
            "client_min_messages": "error",  # a warning at login can quote a database's setting of any size
            "pgaudit.log": "none",  # the periodic statements would fill the audit log
            **SUPERUSER_SETTINGS,
            **(settings or {}),
        }
        self.probe_role = probe_role
        self.before_login: Callable[[], Awaitable[None]] | None = None
        """A check that raises `PostgresError` to prevent a login."""
        self._is_restricted = False
        """The connection's current role is `PROBE_ROLE`."""
        self._major = major
        self._list_login_pids = list_login_pids
        self._database = database
        self._conninfo = make_conninfo(
            "", port=port, user="postgres", application_name=APPLICATION_NAME, gssencmode="disable"
        )
        self._host = host
        self._password = password
        self._deadline_ms = deadline_ms
        self._connection: psycopg.AsyncConnection[tuple[Any, ...]] | None = None
        self._lock = asyncio.Lock()
        self._closed = False

    async def fetch(
        self,
        query: str,
        parameters: Sequence[Any] = (),
        *,
        deadline_ms: float | None = DEFAULT_DEADLINE,
        as_superuser: bool = False,
    ) -> list[tuple[Any, ...]]:
        """Run one statement and return its rows. A `deadline_ms` of None disables the timeout.

        ``as_superuser`` exempts the statement from the `probe_role`. Raises `NotAcceptingError`, `NoResponseError`, or
        `PostgresError` if the statement fails.
        """
        if deadline_ms == DEFAULT_DEADLINE:
            deadline_ms = self._deadline_ms
        try:
            async with Wait(None if deadline_ms is None else deadline_ms / 1000, self.list_pids):
                return await self._fetch(query, parameters, as_superuser)
        except TimeoutError:
            raise ResponseTimeoutError(f"PostgreSQL did not answer within {deadline_ms} ms") from None

    async def read_major(self) -> int:
        """Return the server's major version, which needs no statement while connected. Raises like `fetch`."""
        if self._connection is not None and not self._connection.closed:
            return self._connection.info.server_version // 10000
        ((version,),) = await self.fetch("SHOW server_version_num")
        return int(version) // 10000

    def list_pids(self) -> Iterable[int]:
        """Return the session's backend or, during a login, the processes that may be handling it."""
        if self._connection is not None and not self._connection.closed:
            return [self._connection.pgconn.backend_pid]
        return self._list_login_pids() if self._lock.locked() else []

    async def close(self) -> None:
        """Close the connection. A running statement fails; a later one reconnects, but is never retried."""
        self._closed = True
        await self._close()

    aclose = close
    """Name that `contextlib.aclosing` calls."""

    async def disconnect(self) -> None:
        """Close the connection between two statements, so that the next one gets a new backend."""
        async with self._lock:
            await self._close()

    async def _close(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            await connection.close()

    async def _fetch(self, query: str, parameters: Sequence[Any], as_superuser: bool) -> list[tuple[Any, ...]]:
        async with self._lock:
            if self._connection is not None and self._connection.closed:  # by a timeout or a cancellation
                self._connection = None
            was_connected = self._connection is not None
            try:
                return await self._execute(query, parameters, as_superuser)
            except (psycopg.OperationalError, psycopg.InterfaceError) as error:
                if self._connection is not None and not self._connection.broken:
                    raise PostgresError(f"PostgreSQL: {format_error(error)}") from error
                await self._close()
                if not was_connected or self._closed:
                    raise _classify_connection_error(error) from error
            except psycopg.Error as error:
                raise PostgresError(f"PostgreSQL: {format_error(error)}") from error
            try:  # the connection predates a server restart
                return await self._execute(query, parameters, as_superuser)
            except (psycopg.OperationalError, psycopg.InterfaceError) as error:
                await self._close()
                raise _classify_connection_error(error) from error
            except psycopg.Error as error:
                raise PostgresError(f"PostgreSQL: {format_error(error)}") from error

    async def _execute(self, query: str, parameters: Sequence[Any], as_superuser: bool) -> list[tuple[Any, ...]]:
        if self._connection is None:
            try:
                self._connection = await self._connect(self._database)
            except psycopg.OperationalError as error:
                if not _DATABASE_UNAVAILABLE.search(str(error)):
                    raise
                self._connection = await self._connect(_FALLBACK_DATABASE)
            self._is_restricted = self.probe_role is not None
        connection = self._connection
        role = self.probe_role
        is_fallback = not connection.closed and connection.info.dbname != self._database
        try:
            if role is not None and role.is_usable and not as_superuser:
                try:
                    return await self._run(connection, query, parameters, is_restricted=True)
                except psycopg.errors.InsufficientPrivilege as error:
                    role.suspend(format_error(error))
            return await self._run(connection, query, parameters, is_restricted=False)
        finally:
            if is_fallback:  # a connection to the template blocks CREATE DATABASE
                await self._close()

    async def _run(
        self,
        connection: psycopg.AsyncConnection[tuple[Any, ...]],
        query: str,
        parameters: Sequence[Any],
        *,
        is_restricted: bool,
    ) -> list[tuple[Any, ...]]:
        if is_restricted != self._is_restricted:
            # RESET returns to the role of the startup packet. Unlike a role's name, neither needs a catalog lookup.
            await connection.execute("RESET ROLE" if is_restricted else "SET ROLE NONE")
            self._is_restricted = is_restricted
        cursor = await connection.execute(query.encode(), parameters or None)
        if cursor.pgresult is None or not cursor.pgresult.nfields:
            return []
        _check_size(cursor.pgresult)
        return await cursor.fetchall()

    async def _connect(self, database: str) -> psycopg.AsyncConnection[tuple[Any, ...]]:
        if self.before_login is not None:
            await self.before_login()
        host = self._host()
        password = self._password()
        return await connect(
            self._conninfo,
            self._settings,
            major=self._major() if callable(self._major) else self._major,
            host=host,
            password=password,
            dbname=database,
            close_on_cancel=True,
        )


def _check_size(result: PGresult) -> None:
    """Raise `PostgresError` instead of converting a result that would occupy the event loop."""
    cells = itertools.product(range(result.ntuples), range(result.nfields))
    sizes_bytes = (len(result.get_value(row, column) or b"") for row, column in cells)
    if result.ntuples > RESULT_ROWS_MAX or any(total > RESULT_BYTES_MAX for total in itertools.accumulate(sizes_bytes)):
        limits = f"{RESULT_ROWS_MAX:,} rows or {RESULT_BYTES_MAX // 1024**2} MiB"
        raise PostgresError(f"the result of a query was not examined: it exceeds {limits}")


def _shutdown_socket(connection: psycopg.AsyncConnection[tuple[Any, ...]]) -> None:
    with contextlib.suppress(OSError, psycopg.Error):
        sock = socket.socket(fileno=os.dup(connection.fileno()))
        with sock:
            sock.shutdown(socket.SHUT_RDWR)


def _classify_connection_error(error: psycopg.Error) -> PostgresError:
    text = format_error(error)
    starting = "starting up" in text or "not yet accepting connections" in text
    if starting or any(phrase in text for phrase in ("Connection refused", "No such file", "shutting down")):
        return NotAcceptingError(f"PostgreSQL is not accepting connections: {text}", starting=starting)
    if "authentication failed" in text:
        return AgentAuthenticationError(f"agent authentication failed: {text}")
    return NoResponseError(f"connection to PostgreSQL failed: {text}")


def is_rejection(error: PostgresError | psycopg.Error) -> bool:
    """Return whether a working server rejected the statement, for example because a table is locked or missing."""
    cause = error if isinstance(error, psycopg.Error) else error.__cause__
    sqlstate = cause.sqlstate if isinstance(cause, psycopg.Error) else None
    return sqlstate is not None and not sqlstate.startswith(_SERVER_ERROR_CLASSES)


def format_error(error: psycopg.Error) -> str:
    """Return the primary message of an error on one line, and shortened, because it may quote a user's text."""
    return shorten(str(error.diag.message_primary or error), _ERROR_LENGTH_MAX).strip().replace("\n", " ")
