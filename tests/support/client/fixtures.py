"""The five driver variants behind one asynchronous interface, and a relay that interferes with statements."""

import asyncio
import contextvars
import functools
import uuid
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import django.apps
import django.db
import psycopg
import pytest
import sqlalchemy
from django.conf import settings
from psycopg.conninfo import conninfo_to_dict
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from holdfast.core.model.server_view import Upstream
from holdfast.core.pgwire import messages as m
from holdfast_client import SCHEMA_SQL, AsyncDatabase, Database
from holdfast_client.connections import resolve
from holdfast_client.runner import complete
from tests.support.postgres.tcp_relay import Relay
from tests.support.proxy.cluster import until
from tests.support.proxy.servers import Server

DRIVERS = ("psycopg", "psycopg-async", "sqlalchemy", "sqlalchemy-async", "django")
PATIENT_S = 300
"""A deadline or TTL that a loaded machine does not reach."""
every_driver = pytest.mark.parametrize("driver", DRIVERS)
both_runners = pytest.mark.parametrize(
    "driver",
    [
        each if each in ("psycopg", "sqlalchemy-async") else pytest.param(each, marks=pytest.mark.extended)
        for each in DRIVERS
    ],
)

TABLES_SQL = """
DROP SCHEMA IF EXISTS holdfast_client, public CASCADE;
CREATE SCHEMA public;
CREATE TABLE orders (id serial PRIMARY KEY, item text);
"""


class FaultyRelay(Relay):
    """A relay that applies each fault to the next client message that contains its trigger."""

    def __init__(self, to: Upstream) -> None:
        super().__init__(to)
        self.faults: list[tuple[bytes, bool, m.ErrorReport | str]] = []
        self._pending: dict[asyncio.StreamWriter, m.ErrorReport | str] = {}

    def add(self, trigger: str, response: m.ErrorReport | str = "cut", *, is_delivered: bool = False) -> None:
        """Replace the response with an error, with "cut" or with "hang". Otherwise the server sees a ROLLBACK."""
        self.faults.append((trigger.encode(), is_delivered, response))

    async def pass_on(self, data: bytes, target: asyncio.StreamWriter) -> None:
        client, server = next(pair for pair in self._pairs if target in pair)
        if target is server and self.faults and self.faults[0][0] in data:
            _, is_delivered, self._pending[client] = self.faults.pop(0)
            data = data if is_delivered else m.query(b"ROLLBACK")
        response = self._pending.get(target)
        if response is None:
            target.write(data)
        elif response == "cut":
            client.transport.abort()
            server.transport.abort()
        elif isinstance(response, m.ErrorReport) and data[-6:-1] == m.ready_for_query(m.IDLE)[:-1]:
            del self._pending[client]
            client.write(response.encode() + data[-6:])


async def execute(handle: Any, sql: str) -> Any:
    """Run SQL in the way of the handle's driver, and return the first value, if any."""
    if hasattr(handle, "alias"):
        with handle.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()[0] if cursor.description else None
    if hasattr(handle, "pgconn"):
        cursor = await resolve(handle.execute(sql))
        return (await resolve(cursor.fetchone()))[0] if cursor.description else None
    result = await resolve(handle.execute(sqlalchemy.text(sql)))
    return result.scalar() if getattr(result, "returns_rows", True) else None


async def insert(tx: Any, item: str) -> Any:
    return {"id": await execute(tx, f"INSERT INTO orders (item) VALUES ('{item}') RETURNING id")}


class App:
    """A source of connections. With a synchronous driver, coroutines that never suspend run in threads."""

    def __init__(self, driver: str, source: Any, threads: ThreadPoolExecutor) -> None:
        self.driver, self.source, self._threads = driver, source, threads
        self.is_async = driver.endswith("async")
        self.errors: Any = {"psycopg": psycopg, "sqlalchemy": sqlalchemy.exc, "django": django.db}[driver.split("-")[0]]
        self.django_connections: set[Any] = set()
        self.configure()

    def configure(self, **options: Any) -> None:
        self.db: Any = (AsyncDatabase if self.is_async else Database)(self.source, **options)

    def _adapt(self, body: Callable[..., Any]) -> Callable[..., Any]:
        return body if self.is_async else functools.wraps(body)(lambda *args, **kw: complete(body(*args, **kw)))

    def transaction(self, body: Callable[..., Any] = insert, deadline: float = PATIENT_S, **options: Any) -> Any:
        return self.db.transaction(deadline=deadline, **options)(self._adapt(body))

    def query(self, body: Callable[..., Any]) -> Any:
        return self.db.query(deadline=PATIENT_S)(self._adapt(body))

    async def call(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self.is_async:
            return await resolve(function(*args, **kwargs))

        def run() -> Any:
            if self.driver == "django":
                self.django_connections.add(django.db.connections[self.source])
            return complete(resolve(function(*args, **kwargs)))

        return await asyncio.get_running_loop().run_in_executor(self._threads, contextvars.copy_context().run, run)

    async def within(self, manager: Any, body: Callable[[Any], Any]) -> Any:
        """Run `body` in a ``with`` or ``async with`` block."""

        async def run() -> Any:
            if self.is_async:
                async with manager as value:
                    return await resolve(body(value))
            with manager as value:
                return await resolve(body(value))

        return await self.call(run)

    @asynccontextmanager
    async def lease(self, name: str, **options: Any) -> AsyncIterator[Any]:
        manager = self.db.lease(name, **options)
        lease = await self.call(manager.__aenter__ if self.is_async else manager.__enter__)
        try:
            yield lease
        finally:
            await self.call(manager.__aexit__ if self.is_async else manager.__exit__, None, None, None)


def _add_django_alias(dsn: str) -> str:
    if not settings.configured:
        settings.configure()
    django.apps.apps.populate([])  # django.setup() would also configure logging
    alias, options = uuid.uuid4().hex, conninfo_to_dict(dsn)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    django.db.connections.settings[alias] = django.db.connections.configure_settings({"default": database})["default"]
    return alias


@asynccontextmanager
async def open_app(driver: str, dsn: str, size: int = 3) -> AsyncIterator[App]:
    """Provide an application with at most `size` connections."""
    async with AsyncExitStack() as stack:
        source: Any
        engine_options: dict[str, Any] = {"connect_args": conninfo_to_dict(dsn), "pool_size": size, "max_overflow": 0}
        if driver == "psycopg":
            source = ConnectionPool(dsn, min_size=1, max_size=size, open=True)
            stack.push_async_callback(asyncio.to_thread, source.close)
        elif driver == "psycopg-async":
            source = await stack.enter_async_context(AsyncConnectionPool(dsn, min_size=1, max_size=size, open=False))
        elif driver == "sqlalchemy":
            source = sessionmaker(sqlalchemy.create_engine("postgresql+psycopg://", **engine_options))
            stack.callback(source.kw["bind"].dispose)
        elif driver == "sqlalchemy-async":
            source = async_sessionmaker(create_async_engine("postgresql+psycopg://", **engine_options))
            stack.push_async_callback(source.kw["bind"].dispose)
        else:
            source = _add_django_alias(dsn)
            stack.callback(django.db.connections.settings.pop, source)
        threads = ThreadPoolExecutor(size)
        app = App(driver, source, threads)
        try:
            yield app
        finally:
            await asyncio.to_thread(threads.shutdown)
            for wrapper in app.django_connections:
                if wrapper.connection is not None:
                    wrapper.connection.close()


class Observer:
    """A direct session, from which a test inspects and disturbs the database."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self.connection = connection

    def __call__(self, sql: str) -> Any:
        return complete(execute(self.connection, sql))

    @property
    def orders(self) -> int:
        return int(self("SELECT count(*) FROM orders"))

    async def wait_for_locks(self, count: int) -> None:
        await until(lambda: bool(self("SELECT count(*) FROM pg_locks WHERE NOT granted") == count))


@pytest.fixture
async def sql(shared_primary: Server) -> AsyncIterator[Observer]:
    """Provide a session in the database ``postgres``, which has an empty table and the library's schema."""
    with shared_primary.session("postgres") as connection:
        connection.execute((TABLES_SQL + SCHEMA_SQL).encode())
        yield Observer(connection)


@pytest.fixture
async def relay(shared_primary: Server) -> AsyncIterator[FaultyRelay]:
    made = FaultyRelay(Upstream("n1", "127.0.0.1", shared_primary.port))
    async with made.running():
        yield made
    assert not made.faults, "a fault was never triggered"


@pytest.fixture
def dsn(sql: Observer, relay: FaultyRelay) -> str:
    return f"host=127.0.0.1 port={relay.upstream.port} user=trusted dbname=postgres sslmode=disable gssencmode=disable"


@pytest.fixture
async def app(driver: str, dsn: str) -> AsyncIterator[App]:
    async with open_app(driver, dsn) as made:
        yield made
