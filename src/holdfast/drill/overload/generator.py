"""The process that a load comes from, so that neither the drill nor another load is in the way of what is measured.

On standard input the crowds and a DSN, which has a password; on standard output a line once all are connected. The
next line of the input says for how long; then comes the `Report`.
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

from holdfast.drill.overload.crowd import CUT_OFF, GAVE_UP, UNFINISHED, Answer, Crowd, Report, percentile
from holdfast.drill.overload.logins import Newcomers

ACCOUNTS = 100
TICK_S = 0.02
"""Between two looks at whether this process is late itself."""
RECONNECT_S = 0.02
"""After a connection that could not be made: clients without manners, and yet no endless loop."""
CONNECTED_AT_ONCE = 8
READY = "ready"

Connection = psycopg.AsyncConnection[tuple[object, ...]]


class CrowdRun:
    """One crowd at its work."""

    def __init__(self, crowd: Crowd, dsn: str, seed: int) -> None:
        self.crowd = crowd
        self.answers: list[Answer] = []
        self._dsn = dsn
        self._rng = random.Random(f"{seed}/{crowd.name}")
        self._due: asyncio.Queue[float] = asyncio.Queue()
        self._connections: list[Connection] = []

    async def connect(self) -> None:
        """Open everybody's connection; raises psycopg.Error."""
        if self.crowd.newcomers:
            return
        slots = asyncio.Semaphore(CONNECTED_AT_ONCE)

        async def one() -> Connection:
            async with slots:
                return await self._connect()

        self._connections = await asyncio.gather(*(one() for _ in range(self.crowd.clients)))

    async def run(self) -> None:
        """Until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                if self.crowd.newcomers:
                    tasks.create_task(self._come())
                elif self.crowd.rate_per_s:
                    tasks.create_task(self._arrive(self._due.put_nowait))
                for connection in self._connections:
                    tasks.create_task(self._client(connection))
        finally:
            while not self._due.empty():
                self._note(self._due.get_nowait(), UNFINISHED)

    async def _arrive(self, is_due: Callable[[float], None]) -> None:
        """In each interval one statement becomes due, at a random moment: queues form, and every second has as many."""
        interval_s, began_s = 1 / self.crowd.rate_per_s, time.time()
        for number in range(self.crowd.clients) if self.crowd.newcomers else itertools.count():
            due_s = began_s + (number + self._rng.random()) * interval_s
            if (early_s := due_s - time.time()) > 0:  # else a turn for each would let the answers slow the load down
                await asyncio.sleep(early_s)
            is_due(due_s)

    async def _come(self) -> None:
        with contextlib.closing(Newcomers(self._dsn, self.crowd.name, self._note)) as newcomers:
            await self._arrive(newcomers.come)
            await asyncio.Event().wait()  # they stay

    async def _client(self, first: Connection) -> None:
        connection: Connection | None = first
        try:
            while True:
                connection = connection or await self._connected()
                due_s = await self._due.get() if self.crowd.rate_per_s else time.time()
                error = await self._ask(connection, due_s)
                self._note(due_s, error)
                if connection.closed:
                    connection = None
        finally:
            if connection is not None:
                await connection.close()

    async def _connected(self) -> Connection:
        while True:
            with contextlib.suppress(psycopg.Error):
                return await self._connect()
            await asyncio.sleep(RECONNECT_S)

    async def _connect(self) -> Connection:
        return await psycopg.AsyncConnection.connect(
            self._dsn,
            autocommit=True,
            prepare_threshold=None,
            application_name=self.crowd.name,
            connect_timeout=math.ceil(self.crowd.patience_s),
            gssencmode="disable",
        )

    async def _ask(self, connection: Connection, due_s: float) -> str:
        """One statement; returns what went wrong."""
        try:
            async with asyncio.timeout(max(0.0, due_s + self.crowd.patience_s - time.time())):
                await connection.execute(self.crowd.statement.encode(), {"account": self._rng.randrange(ACCOUNTS)})
        except psycopg.Error as failure:
            return failure.sqlstate or CUT_OFF
        except TimeoutError:
            return GAVE_UP
        except asyncio.CancelledError:
            self._note(due_s, UNFINISHED)
            raise
        return ""

    def _note(self, due_s: float, error: str) -> None:
        now_s = time.time()
        self.answers.append(Answer(round(now_s * 1000, 1), round((now_s - due_s) * 1000, 2), error))


async def _watch(late_ms: list[float]) -> None:
    """Note how late this process is itself, for ever."""
    while True:
        due_s = time.monotonic() + TICK_S
        await asyncio.sleep(TICK_S)
        late_ms.append((time.monotonic() - due_s) * 1000)


async def work(runs: Sequence[CrowdRun], lasts_s: float) -> Report:
    """Let connected crowds work for so long."""
    late_ms = [0.0]
    cpu_s, began_s = time.process_time(), time.monotonic()
    tasks = [asyncio.create_task(run.run()) for run in runs]
    watching = asyncio.create_task(_watch(late_ms))
    try:
        await asyncio.wait(tasks, timeout=lasts_s, return_when=asyncio.FIRST_EXCEPTION)
        cpu_share = (time.process_time() - cpu_s) / (time.monotonic() - began_s)
    finally:
        for task in (*tasks, watching):
            task.cancel()
        await asyncio.wait([*tasks, watching])
    for task in tasks:
        if not task.cancelled():
            task.result()
    answers = {run.crowd.name: run.answers for run in runs}
    return Report(answers, round(percentile(sorted(late_ms), 0.99), 2), round(cpu_share, 3))


async def serve() -> None:
    """Read what is to be done, do it, say what came of it."""
    wanted = json.loads(sys.stdin.readline())
    runs = [CrowdRun(Crowd(**each), wanted["dsn"], wanted["seed"]) for each in wanted["crowds"]]
    for run in runs:
        await run.connect()
    gc.disable()  # its pauses would count as the server's, and this process lives for a minute
    print(READY, flush=True)
    lasts_s = await asyncio.to_thread(sys.stdin.readline)
    if lasts_s:  # else whoever started us is gone
        print(json.dumps((await work(runs, float(lasts_s))).to_dict()), flush=True)


if __name__ == "__main__":
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    logging.getLogger("psycopg").setLevel(logging.CRITICAL)  # of clients that leave: that is what they are here for
    asyncio.run(serve())
