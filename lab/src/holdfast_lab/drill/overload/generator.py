"""Load generator, run as a separate process so that the drill and other loads do not distort its measurements.

It reads the client groups and the DSN from standard input, which keeps the password off the command line, and prints
`READY` once connected. The next line starts the load, and each further line requests a `GeneratorReport`.
"""

import asyncio
import contextlib
import gc
import itertools
import json
import logging
import math
import os
import random
import resource
import sys
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import psycopg
from psycopg.abc import PQGen

from holdfast_lab.drill.load.client_group import (
    CLIENT_TIMEOUT,
    CONNECTION_LOST,
    UNFINISHED,
    ClientGroup,
    GeneratorReport,
    StatementResult,
)
from holdfast_lab.drill.overload.logins import LoginStorm

ACCOUNTS = 100
RECONNECT_S = 0.02
"""Delay after a failed connection attempt: aggressive, but not a busy loop."""
MAX_CONCURRENT_CONNECTS = 8
READY = "ready"

_WAIT_INTERVAL_S = 60.0


class Connection(psycopg.AsyncConnection[tuple[object, ...]]):
    """A connection that does not wake ten times a second, which takes a tenth of a CPU for 300 waiting clients."""

    async def wait[Result](
        self, gen: PQGen[Result], interval: float = _WAIT_INTERVAL_S, *args: Any, **kwargs: Any
    ) -> Result:
        return await super().wait(gen, interval, *args, **kwargs)


class ClientGroupRunner:
    """Connections and results of one client group."""

    def __init__(self, group: ClientGroup, dsn: str, seed: int) -> None:
        self.group = group
        self._results: list[StatementResult] = []
        self._unfinished: Counter[float] = Counter()
        """Number of queued or running statements by the Unix time at which they were due."""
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
        async with asyncio.TaskGroup() as tasks:
            if self.group.login_storm:
                tasks.create_task(self._run_login_storm())
            elif self.group.rate_per_s:
                tasks.create_task(self._schedule_arrivals(self._due.put_nowait))
            for connection in self._connections:
                tasks.create_task(self._run_client(connection))

    def collect_results(self) -> list[StatementResult]:
        """Return the results so far, followed by the unfinished statements."""
        return [*self._results, *(_build_result(due_s, UNFINISHED) for due_s in self._unfinished.elements())]

    async def _schedule_arrivals(self, on_due: Callable[[float], None]) -> None:
        """Schedule one arrival at a random time in each interval, which creates bursts at a constant average rate."""
        interval_s = 1 / self.group.rate_per_s
        started_s = time.time()
        for number in range(self.group.clients) if self.group.login_storm else itertools.count():
            due_s = started_s + (number + self._rng.random()) * interval_s
            if (early_s := due_s - time.time()) > 0:  # when late, do not yield: responses would throttle the arrivals
                await asyncio.sleep(early_s)
            on_due(self._register(due_s))

    async def _run_login_storm(self) -> None:
        with contextlib.closing(LoginStorm(self._dsn, self.group.name, self._record)) as storm:
            await self._schedule_arrivals(storm.start_login)
            await asyncio.Event().wait()  # keep the connections open

    async def _run_client(self, first: Connection) -> None:
        connection: Connection | None = first
        try:
            while True:
                connection = connection or await self._connect_with_retry()
                due_s = await self._due.get() if self.group.rate_per_s else self._register(time.time())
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
        return await Connection.connect(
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
            async with (
                asyncio.timeout(max(0.0, due_s + self.group.timeout_s - time.time())),
                connection.transaction() if self.group.in_transaction else contextlib.nullcontext(),
            ):
                parameters = {"account": self._rng.randrange(ACCOUNTS)}
                variant = self._rng.choice(self.group.variants) if self.group.variants else ""
                for statement in filter(None, (self.group.first_statement, self.group.statement)):
                    await connection.execute(statement.replace("{variant}", variant).encode(), parameters)
        except psycopg.Error as failure:
            return failure.sqlstate or CONNECTION_LOST
        except TimeoutError:
            return CLIENT_TIMEOUT
        return ""

    def _register(self, due_s: float) -> float:
        self._unfinished[due_s] += 1
        return due_s

    def _record(self, due_s: float, error: str) -> None:
        self._unfinished[due_s] -= 1
        self._results.append(_build_result(due_s, error))


def _build_result(due_s: float, error: str) -> StatementResult:
    now_s = time.time()
    return StatementResult(round(now_s * 1000, 1), round((now_s - due_s) * 1000, 2), error)


async def serve() -> None:
    request = json.loads(sys.stdin.readline())
    runners = [
        ClientGroupRunner(ClientGroup(**fields), request["dsn"], request["seed"]) for fields in request["client_groups"]
    ]
    for runner in runners:
        await runner.connect()
    gc.disable()  # GC pauses would count as server latency, and this process is short-lived
    print(READY, flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    cpu_s = time.process_time()
    started_s = time.monotonic()
    tasks = [asyncio.create_task(runner.run()) for runner in runners]
    while await asyncio.to_thread(sys.stdin.readline):
        for task in filter(asyncio.Task.done, tasks):
            task.result()
        cpu_fraction = (time.process_time() - cpu_s) / (time.monotonic() - started_s)
        results = {runner.group.name: runner.collect_results() for runner in runners}
        print(json.dumps(GeneratorReport(results, round(cpu_fraction, 3)).to_dict()), flush=True)
    os._exit(0)  # the parent has exited; canceling each statement on an overloaded server would take long


if __name__ == "__main__":
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    logging.getLogger("psycopg").setLevel(logging.CRITICAL)  # abandoned connections are expected
    asyncio.run(serve())
