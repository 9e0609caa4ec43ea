"""Load generator, run as a separate process so that the drill and other loads do not distort its measurements.

It reads the client groups and the DSN from standard input, which keeps the password off the command line, and prints
`READY` once connected. It then reads a duration in seconds, runs the load, and prints a `GeneratorReport`.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import json
import logging
import math
import random
import resource
import sys
import time
from collections.abc import Callable, Sequence

import psycopg

from holdfast.drill.load.client_group import (
    CLIENT_TIMEOUT,
    CONNECTION_LOST,
    UNFINISHED,
    ClientGroup,
    GeneratorReport,
    StatementResult,
    percentile,
)
from holdfast.drill.overload.logins import LoginStorm

ACCOUNTS = 100
TICK_S = 0.02
"""Sampling interval of the event loop lag."""
RECONNECT_S = 0.02
"""Delay after a failed connection attempt: aggressive, but not a busy loop."""
MAX_CONCURRENT_CONNECTS = 8
READY = "ready"

Connection = psycopg.AsyncConnection[tuple[object, ...]]


class ClientGroupRunner:
    """Connections and results of one client group."""

    def __init__(self, group: ClientGroup, dsn: str, seed: int) -> None:
        self.group = group
        self.results: list[StatementResult] = []
        self._dsn = dsn
        self._rng = random.Random(f"{seed}/{group.name}")
        self._due: asyncio.Queue[float] = asyncio.Queue()
        self._connections: list[Connection] = []

    async def connect(self) -> None:
        if self.group.login_storm:
            return
        slots = asyncio.Semaphore(MAX_CONCURRENT_CONNECTS)

        async def one() -> Connection:
            async with slots:
                return await self._connect()

        self._connections = await asyncio.gather(*(one() for _ in range(self.group.clients)))

    async def run(self) -> None:
        """Run the clients until canceled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                if self.group.login_storm:
                    tasks.create_task(self._run_login_storm())
                elif self.group.rate_per_s:
                    tasks.create_task(self._schedule_arrivals(self._due.put_nowait))
                for connection in self._connections:
                    tasks.create_task(self._run_client(connection))
        finally:
            while not self._due.empty():
                self._record(self._due.get_nowait(), UNFINISHED)

    async def _schedule_arrivals(self, on_due: Callable[[float], None]) -> None:
        """Schedule one arrival at a random time in each interval, which creates bursts at a constant average rate."""
        interval_s, started_s = 1 / self.group.rate_per_s, time.time()
        for number in range(self.group.clients) if self.group.login_storm else itertools.count():
            due_s = started_s + (number + self._rng.random()) * interval_s
            if (early_s := due_s - time.time()) > 0:  # when late, do not yield: responses would throttle the arrivals
                await asyncio.sleep(early_s)
            on_due(due_s)

    async def _run_login_storm(self) -> None:
        with contextlib.closing(LoginStorm(self._dsn, self.group.name, self._record)) as storm:
            await self._schedule_arrivals(storm.start_login)
            await asyncio.Event().wait()  # keep the connections open

    async def _run_client(self, first: Connection) -> None:
        connection: Connection | None = first
        try:
            while True:
                connection = connection or await self._connect_with_retry()
                due_s = await self._due.get() if self.group.rate_per_s else time.time()
                error = await self._execute(connection, due_s)
                self._record(due_s, error)
                if connection.closed:
                    connection = None
        finally:
            if connection is not None:
                await connection.close()

    async def _connect_with_retry(self) -> Connection:
        while True:
            with contextlib.suppress(psycopg.Error):
                return await self._connect()
            await asyncio.sleep(RECONNECT_S)

    async def _connect(self) -> Connection:
        return await psycopg.AsyncConnection.connect(
            self._dsn,
            autocommit=True,
            prepare_threshold=None,
            application_name=self.group.name,
            connect_timeout=math.ceil(self.group.timeout_s),
            gssencmode="disable",
        )

    async def _execute(self, connection: Connection, due_s: float) -> str:
        """Run one statement and return its error code, or an empty string on success."""
        try:
            async with asyncio.timeout(max(0.0, due_s + self.group.timeout_s - time.time())):
                await connection.execute(self.group.statement.encode(), {"account": self._rng.randrange(ACCOUNTS)})
        except psycopg.Error as failure:
            return failure.sqlstate or CONNECTION_LOST
        except TimeoutError:
            return CLIENT_TIMEOUT
        except asyncio.CancelledError:
            self._record(due_s, UNFINISHED)
            raise
        return ""

    def _record(self, due_s: float, error: str) -> None:
        now_s = time.time()
        self.results.append(StatementResult(round(now_s * 1000, 1), round((now_s - due_s) * 1000, 2), error))


async def _monitor_loop_lag(loop_lag_ms: list[float]) -> None:
    while True:
        due_s = time.monotonic() + TICK_S
        await asyncio.sleep(TICK_S)
        loop_lag_ms.append((time.monotonic() - due_s) * 1000)


async def run_load(runners: Sequence[ClientGroupRunner], duration_s: float) -> GeneratorReport:
    loop_lag_ms = [0.0]
    cpu_s, started_s = time.process_time(), time.monotonic()
    tasks = [asyncio.create_task(runner.run()) for runner in runners]
    monitor_task = asyncio.create_task(_monitor_loop_lag(loop_lag_ms))
    try:
        await asyncio.wait(tasks, timeout=duration_s, return_when=asyncio.FIRST_EXCEPTION)
        cpu_fraction = (time.process_time() - cpu_s) / (time.monotonic() - started_s)
    finally:
        for task in (*tasks, monitor_task):
            task.cancel()
        await asyncio.wait([*tasks, monitor_task])
    for task in tasks:
        if not task.cancelled():
            task.result()
    results = {runner.group.name: runner.results for runner in runners}
    return GeneratorReport(results, round(percentile(sorted(loop_lag_ms), 0.99), 2), round(cpu_fraction, 3))


async def serve() -> None:
    request = json.loads(sys.stdin.readline())
    runners = [
        ClientGroupRunner(ClientGroup(**fields), request["dsn"], request["seed"]) for fields in request["client_groups"]
    ]
    for runner in runners:
        await runner.connect()
    gc.disable()  # GC pauses would count as server latency, and this process is short-lived
    print(READY, flush=True)
    duration_s = await asyncio.to_thread(sys.stdin.readline)
    if duration_s:  # empty if the parent has exited
        print(json.dumps((await run_load(runners, float(duration_s))).to_dict()), flush=True)


if __name__ == "__main__":
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    logging.getLogger("psycopg").setLevel(logging.CRITICAL)  # abandoned connections are expected
    asyncio.run(serve())
