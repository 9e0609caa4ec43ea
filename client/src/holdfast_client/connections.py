"""One checked-out connection of psycopg, SQLAlchemy or Django.

The methods are coroutines, but with a synchronous driver they never suspend, so one implementation serves both kinds.
The library's own statements use the underlying psycopg connection, and their errors get the driver's classes.
"""

from __future__ import annotations

import inspect
import socket
import threading
import weakref
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, NoReturn

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from holdfast_client.errors import SchemaMissing, UsageError
from holdfast_client.rules import PRIMARY, Cause

CANCEL_TIMEOUT_S = 1.0
_DJANGO_SETTINGS = "holdfast_read_settings"
_SURVIVABLE_ERRORS = "holdfast.survivable_errors"
_opted_in: weakref.WeakSet[Any] = weakref.WeakSet()


async def resolve(value: Any) -> Any:
    """Return the result of a call that may be synchronous or asynchronous."""
    return await value if inspect.isawaitable(value) else value


class Connection:
    """The driver-independent part. The order of calls is `open`, `begin` or `begin_read`, `reset` and `release`."""

    errors: tuple[type[Exception], ...] = (psycopg.Error,)
    """The base classes of the driver's errors."""

    def __init__(self, source: Any) -> None:
        self._source = source
        self.raw: Any = None
        self.is_interrupted = False
        self.is_reusable = False
        self.is_running_hooks = False
        """True once the commit has succeeded, so that a later error comes from one of Django's `on_commit` hooks."""
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        self._was_autocommit: bool | None = None
        self._settings: dict[str, str] = {}
        self._outer_settings: dict[str, str] = {}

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

    async def set_autocommit(self, value: bool) -> None:
        if self.raw.autocommit != value:
            if self._was_autocommit is None:
                self._was_autocommit = not value
            await resolve(self.raw.set_autocommit(value))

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
        await self.set_autocommit(True)
        await self.execute(f"SET {_SURVIVABLE_ERRORS} = 'pid:{self.raw.info.backend_pid}'")
        await self.set_autocommit(was_autocommit)
        _opted_in.add(self.raw)

    async def begin(self) -> Any:
        """Begin a transaction, and return the object that the caller uses."""
        await self.request_survivable_errors()
        return await self._begin()

    async def begin_read(self, after: str | None) -> Any:
        """Route statements to a server that has replayed `after`, and return the object that the caller uses."""
        await self.set_autocommit(True)
        route = "primary" if after == PRIMARY else "auto"
        if self._outer_settings or f"holdfast.route={route}" not in self.raw.info.options:
            self._settings["route"] = route
        if after not in (None, PRIMARY):
            self._settings["wait_for"] = str(after)
        if self._settings:  # SET needs the primary, which a read without settings must not wait for
            await self.request_survivable_errors()
        for name, value in self._settings.items():
            await self.execute(f"SET holdfast.{name} = '{value}'")
        return self._get_handle()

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
            for name in self._settings:
                outer = self._outer_settings.get(name)
                await self.execute(f"SET holdfast.{name} = '{outer}'" if outer else f"RESET holdfast.{name}")
            if self._was_autocommit is not None:
                await resolve(self.raw.set_autocommit(self._was_autocommit))
            self.is_reusable = self.raw.pgconn.transaction_status == TransactionStatus.IDLE

    async def release(self) -> None:
        """Return the connection to its pool."""
        with self._lock:
            if self._socket is not None:
                self._socket.close()
            raw, self.raw, self._socket = self.raw, None, None
            is_reusable = self.is_reusable and not self.is_interrupted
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

    async def commit(self) -> None:
        raise NotImplementedError

    async def _begin(self) -> Any:
        raise NotImplementedError

    def _get_handle(self) -> Any:
        return self.raw

    def _raise_as_driver(self, error: psycopg.Error, sql: str) -> NoReturn:
        raise error

    async def _check_out(self, timeout_s: float) -> None:
        raise NotImplementedError

    async def _roll_back(self) -> None:
        raise NotImplementedError

    async def _check_in(self, raw: Any, is_reusable: bool) -> None:
        raise NotImplementedError


class _BlockConnection(Connection):
    """A connection whose driver has a context manager for transactions, which also forbids an early commit."""

    _block: AsyncExitStack | None = None

    async def _enter(self, block: Any) -> None:
        stack = AsyncExitStack()
        if hasattr(block, "__aenter__"):
            await stack.enter_async_context(block)
        else:
            stack.enter_context(block)
        self._block = stack

    async def commit(self) -> None:
        block, self._block = self._block, None
        assert block is not None
        await block.aclose()

    async def _roll_back(self) -> None:
        block, self._block = self._block, None
        if block is not None:
            await block.__aexit__(UsageError, UsageError("rolled back"), None)


class _PsycopgConnection(_BlockConnection):
    async def _check_out(self, timeout_s: float) -> None:
        self.raw = await resolve(self._source.getconn(min(timeout_s, self._source.timeout)))

    async def _begin(self) -> Any:
        await self._enter(self.raw.transaction())
        return self.raw

    async def _check_in(self, raw: Any, is_reusable: bool) -> None:
        await self._roll_back()
        await resolve(self._source.putconn(raw))


class _DjangoConnection(_BlockConnection):
    def __init__(self, source: Any) -> None:
        from django import db

        super().__init__(source)
        self.errors = (psycopg.Error, db.Error)
        self._wrapper = db.connections[source]

    async def _check_out(self, timeout_s: float) -> None:
        if self._wrapper.Database is not psycopg:
            raise UsageError(f"database {self._source!r} does not use psycopg 3. Install it, and use PostgreSQL.")
        if not self._wrapper.get_autocommit():
            raise UsageError(
                f"database {self._source!r} has an open transaction, so its work could not be repeated. "
                "Call this outside atomic(), and exempt the view from ATOMIC_REQUESTS with non_atomic_requests."
            )
        self.raw = self._wrapper.connection
        # All blocks of one thread share a connection, so an inner block must restore the outer block's settings.
        self._outer_settings = getattr(self._wrapper, _DJANGO_SETTINGS, {})

    async def _begin(self) -> Any:
        from django.db import transaction

        await self._enter(transaction.atomic(using=self._source))
        self._wrapper.on_commit(partial(setattr, self, "is_running_hooks", True))
        return self._wrapper

    async def flush(self) -> None:
        self._wrapper.validate_no_broken_transaction()
        await super().flush()

    def end_thread(self) -> None:
        self._wrapper.close()

    def _get_handle(self) -> Any:
        setattr(self._wrapper, _DJANGO_SETTINGS, self._outer_settings | self._settings)
        return self._wrapper

    def _raise_as_driver(self, error: psycopg.Error, sql: str) -> NoReturn:
        with self._wrapper.wrap_database_errors:
            raise error
        raise AssertionError

    async def _check_in(self, raw: Any, is_reusable: bool) -> None:
        setattr(self._wrapper, _DJANGO_SETTINGS, self._outer_settings)
        if not is_reusable:
            with suppress(*self.errors):
                await self._roll_back()
            self._wrapper.close()


def _restore_django_settings(connection: Any, **_: Any) -> None:
    """Keep the position of an open read block if Django reconnects during it."""
    for name, value in getattr(connection, _DJANGO_SETTINGS, {}).items():
        connection.connection.execute(f"SET holdfast.{name} = '{value}'", prepare=False)


class _SqlAlchemyConnection(Connection):
    _session: Any = None

    def __init__(self, source: Any) -> None:
        from sqlalchemy.exc import SQLAlchemyError

        super().__init__(source)
        self.errors = (psycopg.Error, SQLAlchemyError)

    async def _check_out(self, timeout_s: float) -> None:
        self._connection = await resolve(self._source.kw["bind"].connect())
        self.raw = getattr(self._connection, "sync_connection", self._connection).connection.driver_connection

    async def _begin(self) -> Any:
        await self.set_autocommit(False)
        session = self._get_handle()
        await resolve(session.connection())
        self._overrides = vars(getattr(session, "sync_session", session))
        self._overrides.update(dict.fromkeys(("commit", "rollback", "close"), _refuse_transaction_control))
        return session

    async def flush(self) -> None:
        await resolve(self._session.flush())
        await super().flush()

    async def commit(self) -> None:
        self._allow_transaction_control()
        await resolve(self._session.commit())

    def explain(self, error: BaseException) -> psycopg.Error | Cause:
        from sqlalchemy import exc
        from sqlalchemy.orm.exc import StaleDataError

        if isinstance(error, StaleDataError):
            return Cause.CONFLICT
        return Cause.POOL_EXHAUSTED if isinstance(error, exc.TimeoutError) else super().explain(error)

    def _get_handle(self) -> Any:
        self._session = self._source(bind=self._connection, expire_on_commit=False)
        return self._session

    def _allow_transaction_control(self) -> None:
        for name in ("commit", "rollback", "close"):
            getattr(self, "_overrides", {}).pop(name, None)

    def _raise_as_driver(self, error: psycopg.Error, sql: str) -> NoReturn:
        from sqlalchemy.exc import DBAPIError

        raise DBAPIError.instance(sql, None, error, psycopg.Error, connection_invalidated=self.raw.closed) from error

    async def _roll_back(self) -> None:
        self._allow_transaction_control()
        if self._session is not None:
            await resolve(self._session.close())
        await resolve(self._connection.rollback())

    async def _check_in(self, raw: Any, is_reusable: bool) -> None:
        if not is_reusable:
            await resolve(self._connection.invalidate())
            await self._roll_back()
        await resolve(self._connection.close())


def _refuse_transaction_control() -> NoReturn:
    raise UsageError("a transaction function must not end its transaction. Return to commit, or raise to roll back.")


def adapt(source: Any, *, is_async: bool) -> Callable[[], Connection]:
    """Return a factory of connections for a pool, a sessionmaker or a Django alias. Raise TypeError otherwise."""
    kind: type[Connection]
    if isinstance(source, str):
        kind, is_source_async = _DjangoConnection, False
        if not source or any(mark in source for mark in "=:"):
            raise TypeError("a string must be an alias in Django's DATABASES. For a DSN, pass ConnectionPool(dsn).")
        from django.db.backends.signals import connection_created

        connection_created.connect(_restore_django_settings)
    elif hasattr(source, "getconn") and hasattr(source, "timeout"):
        kind, is_source_async = _PsycopgConnection, inspect.iscoroutinefunction(source.getconn)
    elif hasattr(source, "class_") and hasattr(source, "kw"):
        engine = source.kw.get("bind")
        if not hasattr(engine, "pool") or source.kw.get("binds") or engine.dialect.driver != "psycopg":
            raise TypeError("the sessionmaker must be bound to one engine, whose URL starts with postgresql+psycopg.")
        kind, is_source_async = _SqlAlchemyConnection, hasattr(engine, "sync_engine")
    else:
        raise TypeError(f"cannot use {type(source).__name__}. Pass a psycopg pool, a sessionmaker or a Django alias.")
    if is_source_async != is_async:
        hint = "AsyncDatabase" if is_source_async else "Database, and arun() in asynchronous code"
        raise TypeError(f"the source is {'a' if is_source_async else ''}synchronous. Use {hint}.")
    return partial(kind, source)
