"""The application with asyncpg and its pool."""

import asyncio
from functools import partial

import asyncpg

from holdfast_lab.drill.applications.programs.serving import serve

_INSERT_ORDER = "INSERT INTO orders (account_id, request) VALUES ($1, $2) RETURNING id"


async def _handle(pool: asyncpg.Pool, kind: str, request: int, account: int, pause_s: float) -> int:
    if kind == "read":
        return int(await pool.fetchval("SELECT writes FROM accounts WHERE id = $1", account))
    if kind == "insert":
        return int(await pool.fetchval(_INSERT_ORDER, account, request))
    async with pool.acquire() as connection, connection.transaction():
        balance: int = await connection.fetchval("SELECT balance FROM accounts WHERE id = $1", account)
        if kind == "order":
            order: int = await connection.fetchval(_INSERT_ORDER, account, request)
            await asyncio.sleep(pause_s)
            await connection.execute("INSERT INTO items (order_id, request) VALUES ($1, $2)", order, request)
            return order
        await connection.execute("UPDATE accounts SET balance = balance + 1 WHERE id = $1", account)
        await asyncio.sleep(pause_s)
        await connection.execute("INSERT INTO payments VALUES ($1, $2, $3)", account, request, balance)
        return balance


async def _main() -> None:
    # begin pool
    pool = await asyncpg.create_pool(min_size=3, max_size=3)
    # end pool
    errors = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError)
    await serve(partial(_handle, pool), *errors)


if __name__ == "__main__":
    asyncio.run(_main())
