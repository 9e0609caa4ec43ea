"""One checked-out connection of psycopg, SQLAlchemy or Django.

The methods are coroutines, but with a synchronous driver they never suspend, so one implementation serves both kinds.
The library's own statements use the underlying psycopg connection, and their errors get the driver's classes.
"""

import inspect
import re
import socket
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, nullcontext, suppress
from functools import partial
from typing import Any, NoReturn

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row
from psycopg.sql import quote

from holdfast_client.errors import SchemaMissing, UsageError
from holdfast_client.rules import PRIMARY, STALE_OK, Cause

CANCEL_TIMEOUT_S = 1.0
_SURVIVABLE_ERRORS = "holdfast.survivable_errors"
_MODE_OPTIONS = ("isolation_level", "postgresql_readonly", "postgresql_deferrable")
_opted_in: weakref.WeakSet[Any] = weakref.WeakSet()
_CHANGES_SESSION = re.compile(
    r"(?:^|;)\s*SET\s+(?!\s|LOCAL\b|TRANSACTION\b|CONSTRAINTS\b)"
    r"|set_config\s*\((?![^()]*,\s*true\s*\))|advisory_lock(?:_shared)?\s*\(",
    re.IGNORECASE,
)
_session_changes: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
"""The latest statement with which the application has changed the session of each of Django's connections."""


async def resolve(value: Any) -> Any:
    """Return the result of a call that may be synchronous or asynchronous."""
    return await value if inspect.isawaitable(value) else value


class Connection:
    """A connection of a psycopg pool. The order of calls is `open`, `begin` or `begin_read`, `reset` and `release`."""

    errors: tuple[type[Exception], ...] = (psycopg.Error,)
    """The base classes of the driver's errors."""

    def __init__(self, source: Any) -> None:
        self._source = source
        self.raw: Any = None
        self.is_interrupted = False
        self.is_reusable = False
        self.origin: tuple[Any, str | None] = (None, None)
        """The connection that the caller had when the call began, and the latest change to its session."""
        self.is_running_hooks = False
        """True once the commit has succeeded, so that a later error comes from one of the framework's commit hooks."""
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        self._former_attributes: dict[str, Any] = {}
        self._resets: list[str] = []
        self._blocks = AsyncExitStack()
        """The driver's own ``with`` blocks, so that a transaction begins and ends as it does without the library."""

    async def open(self, timeout_s: float) -> None:
        """Check out a connection, skipping those that the server closed while they were idle."""
        while not self.is_interrupted:
            await self._check_out(timeout_s)
            try:
                self.raw.pgconn.consume_input()  # the server's last message
                self.raw.pgconn.consume_input()  # the end of the stream
                break
            except psycopg.OperationalError:
                await self.release()
        with self._lock:
            if self.is_interrupted:
                raise TimeoutError
            # A duplicate, because the driver may close its descriptor and the number may be reused.
            self._socket = socket.socket(fileno=socket.dup(self.raw.fileno()))

    def interrupt(self) -> None:
        """Make the current or next statement fail, even if the server hangs. Any thread may call this."""
        with self._lock:
            self.is_interrupted = True
            if self._socket is not None:
                if isinstance(self.raw, psycopg.Connection):
                    with suppress(psycopg.Error):
                        self.raw.cancel_safe(timeout=CANCEL_TIMEOUT_S)
                with suppress(OSError):
                    self._socket.shutdown(socket.SHUT_RDWR)

    async def execute(self, sql: str, parameters: Mapping[str, Any] | None = None) -> Any:
        """Run one of the library's statements, and return its first row or None."""
        factory = psycopg.Cursor if isinstance(self.raw, psycopg.Connection) else psycopg.AsyncCursor
        try:
            cursor = factory(self.raw, row_factory=tuple_row)
            # The proxy takes a prepared SET for a write, and would send the reads after it to the primary.
            await resolve(cursor.execute(sql, parameters, prepare=None if parameters else False))
            return await resolve(cursor.fetchone()) if cursor.rownumber is not None else None
        except (psycopg.errors.UndefinedTable, psycopg.errors.InvalidSchemaName) as error:
            raise SchemaMissing(
                "the tables of holdfast_client do not exist in this database. "
                "Call install() once, or run holdfast_client.SCHEMA_SQL in a migration."
            ) from error
        except psycopg.Error as error:
            self._raise_as_driver(error, sql)

    async def set_attribute(self, name: str, value: bool) -> None:
        """Set psycopg's `autocommit` or `read_only` until `reset`."""
        if bool(getattr(self.raw, name)) != value:
            self._former_attributes.setdefault(name, getattr(self.raw, name))
            await resolve(getattr(self.raw, f"set_{name}")(value))

    async def request_survivable_errors(self) -> None:
        """Ask the proxy, once for each connection, to report a failure without ending the session.

        A value in the connection string takes precedence. The process ID keeps the request from affecting other
        clients of a pooler between the application and the proxy. PostgreSQL itself ignores the parameter.
        """
        if self.raw in _opted_in or _SURVIVABLE_ERRORS in self.raw.info.options:
            return
        if self.raw.pgconn.transaction_status != TransactionStatus.IDLE:
            return
        was_autocommit = self.raw.autocommit
        await self.set_attribute("autocommit", True)
        await self.execute(f"SET {_SURVIVABLE_ERRORS} = 'pid:{self.raw.info.backend_pid}'")
        await self.set_attribute("autocommit", was_autocommit)
        _opted_in.add(self.raw)

    async def begin_read(self, after: str) -> None:
        """Begin a read-only transaction on a server that has replayed `after`."""
        # A checkout event may have begun the transaction, which is then too late to route.
        is_idle = self.raw.pgconn.transaction_status == TransactionStatus.IDLE
        if after == PRIMARY or not is_idle:
            await self.request_survivable_errors()
            await self.set_attribute("read_only", False)  # the proxy routes by the text of BEGIN
            await self.begin(["SET TRANSACTION READ ONLY"])
            return
        await self.set_attribute("autocommit", True)
        if "holdfast.route=auto" not in self.raw.info.options:
            (route,) = await self.execute("SELECT current_setting('holdfast.route', true)")
            await self._set("route", "auto", route)
        if after != STALE_OK:
            await self._set("wait_for", after, None)
        await self.set_attribute("read_only", True)
        await self.begin()

    async def _set(self, name: str, value: str, former: str | None) -> None:
        # SET needs the primary, so a read that changes no setting does not send this request either.
        await self.request_survivable_errors()
        self._resets.append(f"SET holdfast.{name} = {quote(former)}" if former else f"RESET holdfast.{name}")
        await self.execute(f"SET holdfast.{name} = {quote(value)}")

    async def flush(self) -> None:
        """Send pending changes, and raise an error if COMMIT would silently roll back."""
        if self.raw.pgconn.transaction_status not in (TransactionStatus.INTRANS, TransactionStatus.IDLE):
            await self.execute("SELECT")

    async def reset(self) -> None:
        """Roll back and restore the session. If that fails or is interrupted, `release` closes the connection."""
        if self.raw is None or self.raw.closed or self.is_interrupted:
            return
        with suppress(*self.errors):
            await self._roll_back()
            while self._resets:
                await self.set_attribute("autocommit", True)
                await self.execute(self._resets.pop())
            while self._former_attributes:
                name, value = self._former_attributes.popitem()
                await resolve(getattr(self.raw, f"set_{name}")(value))
            self.is_reusable = self.raw.pgconn.transaction_status == TransactionStatus.IDLE

    async def release(self) -> None:
        """Return the connection to its pool."""
        with self._lock:
            if self._socket is not None:
                self._socket.close()
            raw = self.raw
            self.raw = None
            self._socket = None
            is_reusable = self.is_reusable and not self.is_interrupted
            self.is_reusable = False
        if raw is not None:
            if not is_reusable:
                raw.pgconn.finish()
            await self._check_in(raw, is_reusable)

    def explain(self, error: BaseException) -> psycopg.Error | Cause:
        """Return the psycopg error behind a driver error, or the meaning of any other exception."""
        original = error.__cause__ if isinstance(error, self.errors) and not isinstance(error, psycopg.Error) else error
        if type(original).__module__.startswith("psycopg_pool"):
            return Cause.OTHER if type(original).__name__ == "PoolClosed" else Cause.POOL_EXHAUSTED
        return original if isinstance(original, psycopg.Error) else Cause.OTHER

    def end_thread(self) -> None:
        """Free what the driver keeps for the current thread."""

    def has_requested_mode(self) -> bool:
        """Return whether the caller has asked the driver for an isolation level or another transaction mode."""
        return False

    async def begin(self, prologue: Sequence[str] = ()) -> None:
        """Begin a transaction. The statements of `prologue` precede the caller's, and must take no snapshot."""
        await self._enter(self._create_transaction())
        for statement in prologue:
            await self.execute(statement)

    async def create_handle(self, *, is_read: bool = False) -> Any:
        """Return the object that the caller uses."""
        return self.raw

    async def commit(self) -> None:
        await self._blocks.aclose()
        # The blocks end no transaction that the pool's check has begun, or that a session has not used.
        if self.raw.pgconn.transaction_status != TransactionStatus.IDLE and not self.is_running_hooks:
            await self.execute("COMMIT")

    async def _roll_back(self) -> None:
        await self._blocks.__aexit__(UsageError, UsageError("rolled back"), None)

    async def _enter(self, block: Any) -> Any:
        if hasattr(block, "__aenter__"):
            return await self._blocks.enter_async_context(block)
        return self._blocks.enter_context(block)

    def _create_transaction(self) -> Any:
        # In a transaction that the pool's check has begun, the block would be only a savepoint.
        return self.raw.transaction() if self.raw.pgconn.transaction_status == TransactionStatus.IDLE else nullcontext()

    def _raise_as_driver(self, error: psycopg.Error, sql: str) -> NoReturn:
        raise error

    async def _check_out(self, timeout_s: float) -> None:
        self.raw = await resolve(self._source.getconn(min(timeout_s, self._source.timeout)))

    async def _check_in(self, raw: Any, is_reusable: bool) -> None:
        await self._roll_back()
        await resolve(self._source.putconn(raw))


def _observe_session(execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
    if _CHANGES_SESSION.search(str(sql)):
        _session_changes[context["connection"].connection] = repr((sql, parameters))
    return execute(sql, parameters, many, context)


def _watch_session(alias: str, connection: Any, **_: Any) -> None:
    wrappers = connection.execute_wrappers
    if connection.alias == alias and connection.Database is psycopg and _observe_session not in wrappers:
        wrappers.insert(0, _observe_session)  # Django removes wrappers from the end


class _DjangoConnection(Connection):
    """The connection of the caller's thread, on which middleware may have selected a tenant."""

    def __init__(self, source: Any) -> None:
        from django import db

        super().__init__(source)
        self.errors = (psycopg.Error, db.Error)
        self._wrapper = db.connections[source]
        _watch_session(source, self._wrapper)
        if (raw := self._wrapper.connection) is not None and self._wrapper.Database is psycopg:
            self.origin = (raw, _session_changes.get(raw))

    async def _check_out(self, timeout_s: float) -> None:
        if self._wrapper.Database is not psycopg:
            raise UsageError(f"database {self._source!r} does not use psycopg 3. Install it, and use PostgreSQL.")
        if not self._wrapper.get_autocommit():
            raise UsageError(
                f"database {self._source!r} has an open transaction, so its work could not be repeated. "
                "Call this outside atomic() and read(), and exempt the view from ATOMIC_REQUESTS. "
                "To make a function part of the open transaction, call its __wrapped__ attribute."
            )
        original, change = self.origin
        current = self._wrapper.connection
        if current is not original and change not in (None, _session_changes.get(current)):
            raise UsageError(
                f"cannot continue on database {self._source!r}: its connection was lost, with the settings or advisory "
                "locks of its session. Make them in the function, with SET LOCAL or pg_advisory_xact_lock."
            )
        self.raw = current

    def _create_transaction(self) -> Any:
        from django.db import transaction

        return transaction.atomic(using=self._source)

    async def flush(self) -> None:
        self._wrapper.validate_no_broken_transaction()
        await super().flush()

    def end_thread(self) -> None:
        self._wrapper.close()

    async def create_handle(self, *, is_read: bool = False) -> Any:
        self._wrapper.on_commit(partial(setattr, self, "is_running_hooks", True))
        return self._wrapper

    def _raise_as_driver(self, error: psycopg.Error, sql: str) -> NoReturn:
        with self._wrapper.wrap_database_errors:
            raise error
        raise AssertionError

    async def _check_in(self, raw: Any, is_reusable: bool) -> None:
        if not is_reusable:
            with suppress(*self.errors):
                await self._roll_back()
            self._wrapper.close()


class _SqlAlchemyConnection(Connection):
    """A connection whose session begins on first use, so that the caller can configure it until then."""

    def __init__(self, source: Any) -> None:
        from sqlalchemy.exc import SQLAlchemyError

        super().__init__(source)
        self.errors = (psycopg.Error, SQLAlchemyError)

    async def _check_out(self, timeout_s: float) -> None:
        from sqlalchemy import event

        self._connection = await resolve(self._source.kw["bind"].connect())
        self._sync_connection = getattr(self._connection, "sync_connection", self._connection)
        self._requested_options: set[str] = set()
        # The connection's own options do not show a request that the driver has refused.
        event.listen(self._sync_connection, "set_connection_execution_options", self._record_options)
        self.raw = self._sync_connection.connection.driver_connection

    async def begin(self, prologue: Sequence[str] = ()) -> None:
        await self.set_attribute("autocommit", False)
        self._prologue = prologue
        self._has_begun = False
        self._may_commit = False

    async def create_handle(self, *, is_read: bool = False) -> Any:
        self._session = await self._enter(self._source(bind=self._connection))
        getattr(self._session, "sync_session", self._session).holdfast_connection = self
        self._may_commit = is_read
        if not is_read:
            await self._enter(self._session.begin())
        return self._session

    def _record_options(self, connection: Any, options: dict[str, Any]) -> None:
        self._requested_options.update(options)

    def has_requested_mode(self) -> bool:
        return not self._requested_options.isdisjoint(_MODE_OPTIONS)

    @staticmethod
    def after_begin(session: Any, transaction: Any, connection: Any) -> None:
        owner = getattr(session, "holdfast_connection", None)
        if owner is None or transaction.nested:
            return
        if connection is not owner._sync_connection:
            raise UsageError("the session chose another connection than the library's. Use one Database per engine.")
        if owner.raw.autocommit:
            raise UsageError("work in AUTOCOMMIT mode cannot be repeated. Run it without the library.")
        owner._has_begun = True
        owner.is_running_hooks = False
        for statement in owner._prologue:
            connection.exec_driver_sql(statement)

    @staticmethod
    def before_commit(session: Any) -> None:
        owner = getattr(session, "holdfast_connection", None)
        if owner is not None and not owner._may_commit and not session.in_nested_transaction():
            raise UsageError("a transaction function must not commit. Return to commit, or raise to roll back.")

    @staticmethod
    def after_commit(session: Any) -> None:
        if owner := getattr(session, "holdfast_connection", None):
            owner.is_running_hooks = owner.raw.pgconn.transaction_status == TransactionStatus.IDLE

    async def flush(self) -> None:
        await resolve(self._session.flush())
        if not self._has_begun:
            for statement in self._prologue:
                await self.execute(statement)
        await super().flush()

    async def commit(self) -> None:
        self._may_commit = True
        await super().commit()

    def explain(self, error: BaseException) -> psycopg.Error | Cause:
        from sqlalchemy import exc
        from sqlalchemy.orm.exc import StaleDataError

        if isinstance(error, StaleDataError):
            return Cause.CONFLICT
        return Cause.POOL_EXHAUSTED if isinstance(error, exc.TimeoutError) else super().explain(error)

    def _raise_as_driver(self, error: psycopg.Error, sql: str) -> NoReturn:
        from sqlalchemy.exc import DBAPIError

        raise DBAPIError.instance(sql, None, error, psycopg.Error, connection_invalidated=self.raw.closed) from error

    async def _roll_back(self) -> None:
        await super()._roll_back()
        await resolve(self._connection.rollback())
        if self.raw is not None:
            await resolve(self.raw.rollback())

    async def _check_in(self, raw: Any, is_reusable: bool) -> None:
        if not is_reusable:
            await resolve(self._connection.invalidate())
            await self._roll_back()
        await resolve(self._connection.close())


def adapt(source: Any, *, is_async: bool) -> Callable[[], Connection]:
    """Return a factory of connections for a pool, a sessionmaker or a Django alias. Raise TypeError otherwise."""
    kind: type[Connection]
    if isinstance(source, str):
        kind = _DjangoConnection
        is_source_async = False
        if not source or any(mark in source for mark in "=:"):
            raise TypeError("a string must be an alias in Django's DATABASES. For a DSN, pass ConnectionPool(dsn).")
        from django.db.backends.signals import connection_created

        connection_created.connect(partial(_watch_session, source), weak=False, dispatch_uid=(__name__, source))
    elif hasattr(source, "getconn") and hasattr(source, "timeout"):
        kind = Connection
        is_source_async = inspect.iscoroutinefunction(source.getconn)
    elif hasattr(source, "class_") and hasattr(source, "kw"):
        engine = source.kw.get("bind")
        if not hasattr(engine, "pool") or source.kw.get("binds") or engine.dialect.driver != "psycopg":
            raise TypeError("the sessionmaker must be bound to one engine, whose URL starts with postgresql+psycopg.")
        if source.kw.get("twophase"):
            raise TypeError("two-phase commit is not supported. Use a sessionmaker without twophase.")
        from sqlalchemy import event, orm

        for name in ("after_begin", "before_commit", "after_commit"):
            if not event.contains(orm.Session, name, getattr(_SqlAlchemyConnection, name)):
                event.listen(orm.Session, name, getattr(_SqlAlchemyConnection, name), insert=True)
        kind = _SqlAlchemyConnection
        is_source_async = hasattr(engine, "sync_engine")
    else:
        raise TypeError(f"cannot use {type(source).__name__}. Pass a psycopg pool, a sessionmaker or a Django alias.")
    if is_source_async != is_async:
        hint = "AsyncDatabase" if is_source_async else "Database, and arun() in asynchronous code"
        raise TypeError(f"the source is {'a' if is_source_async else ''}synchronous. Use {hint}.")
    return partial(kind, source)
