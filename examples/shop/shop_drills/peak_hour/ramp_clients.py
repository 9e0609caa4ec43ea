"""The program that runs the clients which measure the ramp. It reads its input as one line of JSON.

libpq computes a TLS handshake and a SCRAM proof without yielding. In the drill's process, the logins after a failover
would therefore suspend the customers and all observations for seconds.
"""

import asyncio
import contextlib
import json
import sys
from typing import Final

import psycopg

_RECONNECT_DELAY_S: Final = 0.5


async def _repeat_statement(dsn: str, statement: str) -> None:
    while True:
        with contextlib.suppress(psycopg.OperationalError):
            async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as session:
                while True:
                    await session.execute(statement.encode())
        await asyncio.sleep(_RECONNECT_DELAY_S)


async def _run_clients(dsn: str, statement: str, count: int) -> None:
    """Run until standard input is closed, so that the clients cannot outlive the drill."""
    closed = asyncio.Event()
    asyncio.get_running_loop().add_reader(sys.stdin, closed.set)
    async with asyncio.TaskGroup() as group:
        clients = [group.create_task(_repeat_statement(dsn, statement)) for _ in range(count)]
        await closed.wait()
        for client in clients:
            client.cancel()


if __name__ == "__main__":
    asyncio.run(_run_clients(*json.loads(sys.stdin.readline())))
