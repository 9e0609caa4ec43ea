"""`Database` and `AsyncDatabase`, the synchronous and asynchronous forms of the same operations."""

import asyncio
import contextvars
import functools
import inspect
import json
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, ClassVar, Final, Self

from holdfast_client import queries, rules
from holdfast_client.connections import Connection, adapt, resolve
from holdfast_client.context import current_request
from holdfast_client.leases import Lease
from holdfast_client.outcomes import Outcome, OutcomeApi
from holdfast_client.runner import (
    CLEANUP_TIMEOUT_S,
    DEFAULT_DEADLINE_S,
    AsyncRunner,
    Call,
    Runner,
    Stats,
    SyncRunner,
    complete,
    validate_duration,
)
from holdfast_client.transactions import Commit, Definition, Invocation, Scope, is_method, locate_key, read_signature

DEFAULT_KEY_TTL_S: Final = 24 * 3600.0


class Done[R](Commit[R]):
    """The result of a committed transaction."""

    @property
    def position(self) -> str:
        """A position that covers the commit, for `Database.read`. The first use may query the primary."""
        return complete(self._fetch_position())


class AsyncDone[R](Commit[R]):
    """The result of a committed transaction."""

    @property
    def position(self) -> Awaitable[str]:
        """A position that covers the commit, for `AsyncDatabase.read`. The first use may query the primary."""
        return self._fetch_position()


class _Decorated:
    __call__: Callable[..., Any]

    def __init__(self, definition: Definition, *receiver: object) -> None:
        functools.update_wrapper(self, definition.function)
        self._definition = definition
        self._run = functools.partial(definition.run, *receiver)

    def __get__(self, instance: object, owner: type | None = None) -> Self:
        is_bound = instance is not None and is_method(read_signature(self._definition.function))
        return type(self)(self._definition, instance) if is_bound else self


class Transaction[R](_Decorated):
    """A function or method that `Database.transaction` has decorated. Calling it returns the value of `run`."""

    def run(self, *args: Any, **kwargs: Any) -> Done[R]:
        """Commit the function's work, unless its `step` of `key` is committed in `scope`, and while `fence` is held.

        Those four keywords are not passed on. `key` requires `scope`, and the key of a request also requires `step`.
        Raise `KeyReused`, `LeaseLost`, `Unavailable`, `OutcomeUnknown` or the function's own exception.
        """
        return Done(**vars(complete(self._run(*args, **kwargs))))

    async def arun(self, *args: Any, **kwargs: Any) -> Done[R]:
        """Call `run` from an asynchronous Django view, in the request's thread. The position is fetched there too."""
        from asgiref.sync import sync_to_async

        def run() -> Done[R]:
            done = self.run(*args, **kwargs)
            _ = done.position
            return done

        return await sync_to_async(run)()

    def __call__(self, *args: Any, **kwargs: Any) -> R:
        return self.run(*args, **kwargs).value


class AsyncTransaction[R](_Decorated):
    """A function that `AsyncDatabase.transaction` has decorated. Calling it returns the value of `run`."""

    async def run(self, *args: Any, **kwargs: Any) -> AsyncDone[R]:
        """Commit the function's work; see `Transaction.run`. After a cancellation, the outcome is unknown."""
        return AsyncDone(**vars(await self._run(*args, **kwargs)))

    async def __call__(self, *args: Any, **kwargs: Any) -> R:
        return (await self.run(*args, **kwargs)).value


class _Operations:
    _runner_class: ClassVar[type[Runner]]

    def __init__(
        self,
        source: Any,
        *,
        retry: rules.RetryPolicy | None = None,
        key_ttl: float = DEFAULT_KEY_TTL_S,
        outcome_api: OutcomeApi | None = None,
    ) -> None:
        self._is_async = self._runner_class is AsyncRunner
        self._runner = self._runner_class(adapt(source, is_async=self._is_async), retry or rules.RetryPolicy())
        self._key_ttl_s = validate_duration("key_ttl", key_ttl)
        self._outcome_api = outcome_api

    @property
    def stats(self) -> Stats:
        return self._runner.stats

    def _check_function(self, function: Callable[..., Any], deadline: float, reserved: Collection[str]) -> None:
        validate_duration("deadline", deadline)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError("a generator would run after its connection was released. Return a list instead.")
        if inspect.iscoroutinefunction(function) and not self._is_async:
            raise TypeError("Database needs a plain function. Use AsyncDatabase, or arun() in a Django view.")
        for name, parameter in read_signature(function).parameters.items():
            if name in reserved and parameter.default is not parameter.empty:
                raise TypeError(f"the keyword {name} belongs to the library and is not passed on. Rename it.")

    def _define(
        self, function: Callable[..., Any], deadline: float, name: str | None, ignore: Collection[str], idempotent: bool
    ) -> Definition:
        self._check_function(function, deadline, ("key", "scope", "step", "fence"))
        name = name or f"{function.__module__}.{function.__qualname__}"
        return Definition(self._runner, function, name, deadline, self._key_ttl_s, ignore, idempotent)

    async def _read(self, after: Any, deadline: float, function: Callable[[Any], Any] | None) -> Any:
        """Return the result of `function`, or without one the connection, which must be closed, and its handle."""
        request = current_request.get()
        position = await resolve(after)
        if position in (None, rules.STALE_OK):
            position = (request and request.position) or position or rules.PRIMARY
        if not rules.is_position(position):
            raise ValueError(f"invalid position {position!r}. Use the position of a transaction, or PRIMARY.")

        async def work(connection: Connection) -> Any:
            await connection.begin_read(position)
            handle = await connection.create_handle(is_read=True)
            if function is None:
                return connection, handle
            value = await function(handle)
            await connection.commit()
            return value

        return await self._runner.run(Call(validate_duration("deadline", deadline)), work, keep=function is None)

    async def _install(self) -> None:
        async def work(connection: Connection) -> None:
            await connection.begin()
            await connection.execute(queries.LOCK_INSTALLATION)
            # CREATE INDEX IF NOT EXISTS would need ownership of the table, and would block its writers.
            if await connection.execute(queries.IS_INSTALLED) is None:
                await connection.execute(queries.SCHEMA_SQL)
            await connection.commit()

        await self._runner.run(Call(DEFAULT_DEADLINE_S, is_internal=True), work)

    async def _clean_up(self) -> int:
        total = 0
        while count := (await self._runner.run_statement(queries.PURGE, None, DEFAULT_DEADLINE_S))[0]:
            total += count
        return total

    async def _outcome(self, key: str, scope: Scope, step: str | None, epoch: int | None) -> Outcome:
        parameters = locate_key(rules.validate_key(key), scope, step)
        result, token = await self._runner.run_statement(queries.CONFIRM_KEY, parameters, DEFAULT_DEADLINE_S)
        if result is not None:
            return Outcome("committed", "the key is in the database", json.loads(result))
        if self._outcome_api is None:
            return Outcome("unknown", "the key is not in the database. Pass outcome_api to search the WAL.")
        if self._is_async:
            return await asyncio.to_thread(self._outcome_api.look_up, token, epoch)
        return self._outcome_api.look_up(token, epoch)


class Database(_Operations):
    """A database behind a psycopg `ConnectionPool`, a SQLAlchemy `sessionmaker` or a Django alias.

    The caller opens and closes the pool. Keys expire after `key_ttl`. All times are in seconds.
    """

    _runner_class = SyncRunner

    def transaction[R](
        self,
        *,
        deadline: float = DEFAULT_DEADLINE_S,
        name: str | None = None,
        ignore: Collection[str] = (),
        idempotent: bool = False,
    ) -> Callable[[Callable[..., R]], Transaction[R]]:
        """Decorate a function of a connection or session. It may run several times, and commits at most once per key.

        A key is bound to `name`, by default the function's module and name, and to the arguments except those in
        `ignore`. A function that is `idempotent` is harmless to commit twice, and gets no key.
        """
        return lambda function: Transaction(self._define(function, deadline, name, ignore, idempotent))

    def query[R](self, *, deadline: float = DEFAULT_DEADLINE_S) -> Callable[[Callable[..., R]], Callable[..., R]]:
        """Decorate a function that only reads. It runs as in `read`, takes the keyword `after`, and is retried."""

        def decorate(function: Callable[..., R]) -> Callable[..., R]:
            self._check_function(function, deadline, ("after",))

            @functools.wraps(function)
            def run(*args: Any, after: str | None = None, **kwargs: Any) -> Any:
                return complete(self._read(after, deadline, Invocation(function, args, kwargs).call))

            return run

        return decorate

    @contextmanager
    def read(self, *, after: str | None = None, deadline: float = DEFAULT_DEADLINE_S) -> Iterator[Any]:
        """Yield a connection or session in a read-only transaction that sees all commits up to `after`.

        Without `after` or a position of the current request, the primary answers.
        The deadline and the retries cover only obtaining the connection, because the block cannot be repeated.
        """
        connection, handle = complete(self._read(after, deadline, None))
        try:
            yield handle
            complete(connection.commit())
        finally:
            complete(self._runner.close(connection, deadline))

    @contextmanager
    def lease(self, name: str, *, ttl: float = 10.0, wait: float | None = None) -> Iterator[Lease]:
        """Hold a lease, which a thread renews. Raise `LeaseHeld` if it is not free within `wait`."""
        lease = Lease(self._runner, name, ttl)
        is_released = threading.Event()
        complete(lease.acquire(wait))

        async def sleep(seconds: float) -> None:
            is_released.wait(seconds)

        def renew() -> None:
            try:
                complete(lease.renew_until_lost(sleep))
            finally:
                self._runner.connect().end_thread()

        renewal = threading.Thread(target=renew, name="holdfast-lease", daemon=True)
        renewal.start()
        try:
            yield lease
        finally:
            lease.mark_lost()
            is_released.set()
            complete(lease.release())
            renewal.join(CLEANUP_TIMEOUT_S)

    def outcome(self, key: str, *, scope: Scope = None, step: str | None = None, epoch: int | None = None) -> Outcome:
        """Return the outcome of a key without running its transaction, which ran in `epoch` if that is given."""
        return complete(self._outcome(key, scope, step, epoch))

    def install(self) -> None:
        """Create the library's tables if they are missing."""
        complete(self._install())

    def clean_up(self) -> int:
        """Delete all expired keys and return their number. Transactions also delete them, a few at a time."""
        return complete(self._clean_up())


class AsyncDatabase(_Operations):
    """The form of `Database` for a psycopg `AsyncConnectionPool` or a SQLAlchemy `async_sessionmaker`."""

    _runner_class = AsyncRunner

    def transaction[R](
        self,
        *,
        deadline: float = DEFAULT_DEADLINE_S,
        name: str | None = None,
        ignore: Collection[str] = (),
        idempotent: bool = False,
    ) -> Callable[[Callable[..., Awaitable[R]]], AsyncTransaction[R]]:
        """Decorate a coroutine function; see `Database.transaction`."""
        return lambda function: AsyncTransaction(self._define(function, deadline, name, ignore, idempotent))

    def query[R](
        self, *, deadline: float = DEFAULT_DEADLINE_S
    ) -> Callable[[Callable[..., Awaitable[R]]], Callable[..., Coroutine[Any, Any, R]]]:
        """Decorate a coroutine function that only reads; see `Database.query`."""

        def decorate(function: Callable[..., Awaitable[R]]) -> Callable[..., Coroutine[Any, Any, R]]:
            self._check_function(function, deadline, ("after",))

            @functools.wraps(function)
            async def run(*args: Any, after: str | Awaitable[str] | None = None, **kwargs: Any) -> Any:
                return await self._read(after, deadline, Invocation(function, args, kwargs).call)

            return run

        return decorate

    @asynccontextmanager
    async def read(
        self, *, after: str | Awaitable[str] | None = None, deadline: float = DEFAULT_DEADLINE_S
    ) -> AsyncIterator[Any]:
        """Yield a connection or session for reads; see `Database.read`."""
        connection, handle = await self._read(after, deadline, None)
        try:
            yield handle
            await connection.commit()
        except asyncio.CancelledError:
            connection.is_interrupted = True  # close it rather than keep the canceled task waiting for a reset
            raise
        finally:
            await self._runner.close(connection, deadline)

    @asynccontextmanager
    async def lease(self, name: str, *, ttl: float = 10.0, wait: float | None = None) -> AsyncIterator[Lease]:
        """Hold a lease, which a task renews; see `Database.lease`."""
        lease = Lease(self._runner, name, ttl)
        await lease.acquire(wait)
        renewal = asyncio.create_task(lease.renew_until_lost(asyncio.sleep), context=contextvars.Context())
        try:
            yield lease
        finally:
            renewal.cancel()
            await asyncio.shield(lease.release())
            await asyncio.wait([renewal])

    async def outcome(
        self, key: str, *, scope: Scope = None, step: str | None = None, epoch: int | None = None
    ) -> Outcome:
        """Return the outcome of a key; see `Database.outcome`."""
        return await self._outcome(key, scope, step, epoch)

    async def install(self) -> None:
        """Create the library's tables if they are missing."""
        await self._install()

    async def clean_up(self) -> int:
        """Delete all expired keys and return their number."""
        return await self._clean_up()
