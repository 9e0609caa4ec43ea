"""Probes that confirm a fault from the clients' host."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import psycopg
from psycopg import sql

from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.sandbox.connection import connect
from holdfast_lab.sandbox.processes import ProcessHandle

PROBE_TIMEOUT_S = 0.7
"""Time after which a host on the drill's bridge counts as unreachable."""


async def probe_connection(address: str, port: int) -> str:
    """Open a TCP connection and return ``connected``, ``refused`` or ``timeout``."""
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(address, port)
    except ConnectionRefusedError:
        return "refused"
    except TimeoutError, OSError:
        return "timeout"
    writer.close()
    return "connected"


async def expect_connection_result(expected: str, address: str, port: int) -> str:
    """Wait up to two seconds for `probe_connection` to return `expected`, and describe the observation.

    Raises `FaultInjectionError` otherwise.
    """

    async def matches() -> bool:
        return await probe_connection(address, port) == expected

    if not await wait_until(matches, 2.0):
        raise FaultInjectionError(
            f"connection attempt to {address}:{port}: {await probe_connection(address, port)}, expected {expected}"
        )
    return f"connection attempt to {address}:{port}: {expected}"


def read_process_state(process: ProcessHandle) -> str:
    """Return the state letter from /proc/PID/stat, or an empty string if the process has exited."""
    try:
        stat = Path(f"/proc/{process.pid}/stat").read_text()
    except OSError:
        return ""
    return stat[stat.rindex(")") + 2]


async def expect_stopped(processes: tuple[ProcessHandle, ...]) -> str:
    """Confirm that all processes are stopped and describe the observation. Raises `FaultInjectionError` otherwise."""
    if not processes:
        raise FaultInjectionError("there was no process to stop")
    if not await wait_until(lambda: _value(all(read_process_state(p) in "TtDZ" for p in processes)), 2.0):
        running = [p.pid for p in processes if read_process_state(p) not in "TtDZ"]
        raise FaultInjectionError(f"processes {running} are still running after SIGSTOP")
    return f"{len(processes)} processes are in state T (stopped)"


async def _value(value: bool) -> bool:
    return value


async def wait_until(condition: Callable[[], Awaitable[bool]], timeout_s: float, interval_s: float = 0.02) -> bool:
    """Poll `condition` until it is true. Return False on timeout."""
    deadline = time.monotonic() + timeout_s
    while True:
        if await condition():
            return True
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(interval_s)


async def fetch(dsn: str, query: str | sql.Composed) -> list[tuple[Any, ...]]:
    """Run statements on a new connection, and return the rows of the first. Raises `psycopg.Error`."""
    async with await connect(dsn, {"search_path": "public"}, close_on_cancel=True, connect_timeout=10) as connection:
        cursor = await connection.execute(query.encode() if isinstance(query, str) else query)
        return await cursor.fetchall() if cursor.description else []


async def query_value(dsn: str, query: str, timeout_s: float = 5.0) -> object:
    """Return the first value of a query's result, or None. Raises `psycopg.Error` or `TimeoutError`."""
    async with asyncio.timeout(timeout_s):
        async with await psycopg.AsyncConnection.connect(dsn, autocommit=True, connect_timeout=5) as connection:
            cursor = await connection.execute(query.encode())
            if cursor.description is None:
                return None
            row = await cursor.fetchone()
            return None if row is None else row[0]
