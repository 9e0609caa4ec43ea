"""The application of ``shop-idempotency``: one transaction, offered over HTTP through every supported driver."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from aiohttp import web
from psycopg.conninfo import conninfo_to_dict
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from holdfast_client import AsyncDatabase, Database
from shop.settings import enabled, settings

CLIENTS: Final = ("psycopg", "async-psycopg", "sqlalchemy", "async-sqlalchemy", "django")
_POOL_SIZE: Final = 20
_DEADLINE_S: Final = 40
_INSERT: Final = "INSERT INTO interrupted_orders (key, lock) VALUES (%s, %s) RETURNING id"
_NAMED_INSERT: Final = text(_INSERT % (":key", ":lock"))

Client = Callable[[str, int], Awaitable[Any]]


def _insert_with_cursor(connection: Any, key: str, lock: int) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(_INSERT, (key, lock))
        return cursor.fetchone()[0]


async def _insert_with_async_cursor(connection: Any, key: str, lock: int) -> Any:
    return (await (await connection.execute(_INSERT, (key, lock))).fetchone())[0]


def _insert_with_session(session: Any, key: str, lock: int) -> Any:
    return session.scalar(_NAMED_INSERT, {"key": key, "lock": lock})


async def _insert_with_async_session(session: Any, key: str, lock: int) -> Any:
    return await session.scalar(_NAMED_INSERT, {"key": key, "lock": lock})


def _create_client(database: Any, insert: Callable[..., Any]) -> Client:
    """Return a function that places an order. Without keys it is an ordinary retry, also after an unknown commit."""
    has_keys = enabled("idempotency_keys")
    run = database.transaction(deadline=_DEADLINE_S, idempotent=not has_keys)(insert).run

    async def place(key: str, lock: int) -> Any:
        options = {"key": key, "scope": "orders"} if has_keys else {}
        if isinstance(database, AsyncDatabase):
            return (await run(key, lock, **options)).value
        return (await asyncio.to_thread(run, key, lock, **options)).value

    return place


async def _create_clients(dsn: str) -> dict[str, Client]:
    import django
    import django.conf

    parameters = conninfo_to_dict(dsn)
    options = {name: value for name, value in parameters.items() if name != "dbname"}
    alias = {"ENGINE": "django.db.backends.postgresql", "NAME": parameters["dbname"], "OPTIONS": options}
    django.conf.settings.configure(DATABASES={"default": alias})
    django.setup()
    pool = ConnectionPool(dsn, min_size=1, max_size=_POOL_SIZE, open=True)
    async_pool = AsyncConnectionPool(dsn, min_size=1, max_size=_POOL_SIZE, open=False)
    await async_pool.open()
    engine = create_engine("postgresql+psycopg://", connect_args=parameters, pool_size=_POOL_SIZE)
    async_engine = create_async_engine("postgresql+psycopg://", connect_args=parameters, pool_size=_POOL_SIZE)
    clients = (
        _create_client(Database(pool), _insert_with_cursor),
        _create_client(AsyncDatabase(async_pool), _insert_with_async_cursor),
        _create_client(Database(sessionmaker(engine)), _insert_with_session),
        _create_client(AsyncDatabase(async_sessionmaker(async_engine)), _insert_with_async_session),
        _create_client(Database("default"), _insert_with_cursor),
    )
    return dict(zip(CLIENTS, clients, strict=True))


async def _create_app() -> web.Application:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(CLIENTS) * _POOL_SIZE))
    clients = await _create_clients(settings.database_url)

    async def place_order(request: web.Request) -> web.Response:
        order = await request.json()
        return web.json_response(await clients[order["client"]](order["key"], order["lock"]))

    app = web.Application()
    app.add_routes([web.post("/orders", place_order)])
    return app


if __name__ == "__main__":
    web.run_app(_create_app(), host="127.0.0.1", port=int(sys.argv[1]))
