"""The drill's clients: pgbench, psycopg and pgjdbc. They use default settings, and know nothing about the proxy."""

import asyncio
import contextlib
import itertools
import os
import random
import shutil
import signal
import subprocess
import time
from collections.abc import Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres.environment import build_environment
from holdfast.postgres.programs import run_executable
from holdfast.postgres.session import ClosableConnection
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.replay.checks import Attempt, Replay, parse_pgbench_run

PGBENCH_MODES: Final = ("simple", "extended", "prepared")
_PGBENCH_CLIENTS: Final = 3
"""Clients in each mode. Each is a process of its own, because pgbench does not replace an aborted client."""
_PGBENCH_SCALE: Final = 2
_PGBENCH_RATE_PER_S: Final = 6
_DRIVERS: Final = ("psycopg", "pgjdbc")
_THINK_MS: Final = 30
"""Pause within a transaction, after the client has received a result."""
_MAX_PAUSE_MS: Final = 300
_DEBIAN_JAR: Final = "/usr/share/java/postgresql.jar"
_CLOCK: Final = "(extract(epoch FROM clock_timestamp()) * 1000000)::bigint"
_COUNTER: Final = "SELECT value FROM counters WHERE name = '{counter}'"
_SCHEMA: Final = """
    ALTER TABLE pgbench_history ADD id bigserial, ADD client text DEFAULT current_setting('application_name');
    CREATE TABLE entries (client text, number int, counter text, produced bigserial);  -- no key: duplicates must show
    CREATE TABLE counters (name text PRIMARY KEY, value bigint NOT NULL DEFAULT 0, seen bigint)
"""


@dataclass(frozen=True, slots=True)
class _Workload:
    """A transaction that inserts and returns the value of ``expression``, and then updates a counter with it."""

    name: str
    replay: Replay
    expression: str
    new_value: str | None = "value + 1"
    """None if the INSERT runs alone, in autocommit mode."""
    clients: int = 2
    shared_counter: str | None = None

    def build_statements(self, client: str) -> tuple[str, str]:
        """Return the INSERT, whose parameter is the transaction's number, and the UPDATE, which may be empty."""
        counter = self.shared_counter or client
        values = f"'{client}', ?, '{counter}', {self.expression.format(counter=counter)}"
        update = (
            f"UPDATE counters SET value = {self.new_value}, seen = received "
            f"FROM (SELECT ?::bigint) AS client (received) WHERE name = '{counter}'"
        )
        return f"INSERT INTO entries VALUES ({values}) RETURNING produced", update if self.new_value else ""


_WORKLOADS: Final = (
    _Workload("uncontended", Replay.SUCCEEDS, f"({_COUNTER})", "received + 1", clients=3),
    _Workload("autocommit", Replay.SUCCEEDS, _CLOCK, None),  # its client has seen no value
    _Workload("clock", Replay.FAILS, _CLOCK),
    # These values usually differ in a replay, but may be the same.
    _Workload("serial", Replay.EITHER, "DEFAULT"),
    _Workload("contended", Replay.EITHER, f"({_COUNTER} FOR UPDATE)", "received + 1", shared_counter="shared"),
)
EXPECTED_BY_KIND: Final = {
    **{f"pgbench-{mode}": Replay.SUCCEEDS for mode in PGBENCH_MODES},
    **{f"{driver}-{workload.name}": workload.replay for driver in _DRIVERS for workload in _WORKLOADS},
}


def _list_clients(driver: str) -> dict[str, _Workload]:
    return {f"{driver}-{w.name}/{number}": w for w in _WORKLOADS for number in range(w.clients)}


def find_jdbc_command() -> list[str]:
    """Return the command that runs the Java client. Raises `HostEnvironmentError` without Java or the driver."""
    java = shutil.which("java")
    jar = os.environ.get("HOLDFAST_PGJDBC_JAR", _DEBIAN_JAR)
    if java is None or not Path(jar).is_file():
        raise HostEnvironmentError(
            f"could not run the pgjdbc clients: {'java is not in PATH' if java is None else f'{jar} does not exist'}. "
            "Install a JDK and the driver (on Debian, default-jdk-headless and libpostgresql-jdbc-java), "
            "or name the driver's file in HOLDFAST_PGJDBC_JAR"
        )
    options = ("-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData")
    return [java, *options, "-cp", os.path.abspath(jar), str(Path(__file__).with_name("JdbcClients.java"))]


class Clients:
    """All clients. They append to `attempts`, which is complete once `stopping` is set and `list_runs` have ended."""

    def __init__(self, dsn: str, pgbench: str, jdbc_command: list[str], directory: Path) -> None:
        self._dsn = dsn
        self._pgbench = pgbench
        self._jdbc_command = jdbc_command
        self._directory = directory
        target = conninfo_to_dict(dsn)
        names = {"PGHOST": "host", "PGPORT": "port", "PGUSER": "user", "PGPASSWORD": "password", "PGDATABASE": "dbname"}
        self._variables = {variable: str(target[key]) for variable, key in names.items()}
        self._process_numbers = itertools.count()
        self.attempts: list[Attempt] = []
        self.stopping = asyncio.Event()

    async def create_tables(self) -> None:
        """Raise `FaultInjectionError` if pgbench fails, and `HostEnvironmentError` if it is missing."""
        command = [self._pgbench, "--initialize", "--init-steps=dtGvp", f"--scale={_PGBENCH_SCALE}"]
        if (result := await run_executable(command, None, variables=self._variables)).status != 0:
            raise FaultInjectionError(f"could not create the tables of pgbench: {result.last_error}")
        counters = {w.shared_counter or c for d in _DRIVERS for c, w in _list_clients(d).items() if w.new_value}
        async with await psycopg.AsyncConnection.connect(self._dsn) as session:
            await session.execute(_SCHEMA)
            await session.execute("INSERT INTO counters SELECT unnest(%s::text[])", (list(counters),))

    def list_runs(self) -> list[Coroutine[Any, Any, None]]:
        """Return the coroutines that run the clients. They raise `FaultInjectionError` if a program fails."""
        return [
            *(self._run_pgbench(mode) for mode in PGBENCH_MODES for _ in range(_PGBENCH_CLIENTS)),
            *itertools.starmap(self._run_psycopg, _list_clients("psycopg").items()),
            self._run_pgjdbc(),
        ]

    async def _run_process(self, command: list[str], signum: int | None, **variables: str) -> tuple[int, str, str]:
        """Return the exit status, output and errors of a program, which ends on ``signum`` or at the end of input."""
        pipe = subprocess.PIPE
        environment = build_environment(**self._variables, **variables)
        process = await asyncio.create_subprocess_exec(
            *command, stdin=pipe, stdout=pipe, stderr=pipe, env=environment, start_new_session=True
        )
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        output = asyncio.gather(process.stdout.read(), process.stderr.read(), process.wait())
        stopping = asyncio.ensure_future(self.stopping.wait())
        try:
            await asyncio.wait((output, stopping), return_when=asyncio.FIRST_COMPLETED)
            process.stdin.close()
            if signum is not None and process.returncode is None:
                process.send_signal(signum)
            stdout, stderr, status = await asyncio.shield(output)
        finally:
            stopping.cancel()
            if process.returncode is None:
                process.kill()
            await output
        return status, stdout.decode(), stderr.decode(errors="replace")

    async def _run_pgbench(self, mode: str) -> None:
        while not self.stopping.is_set():
            number = next(self._process_numbers)
            client = f"pgbench-{mode}/{number}"
            prefix = self._directory / str(number)
            command = [self._pgbench, "--no-vacuum", f"--protocol={mode}", f"--rate={_PGBENCH_RATE_PER_S}"]
            command += ["--time=86400", "--log", f"--log-prefix={prefix}"]
            # SIGALRM is the end of --time: pgbench finishes its transaction and flushes its log.
            status, _, stderr = await self._run_process(command, signal.SIGALRM, PGAPPNAME=client)
            log = "".join(path.read_text() for path in self._directory.glob(f"{number}.*"))
            if status != -signal.SIGALRM:  # otherwise it had not begun
                self.attempts += parse_pgbench_run(client, log, status, stderr)
            await asyncio.sleep(_MAX_PAUSE_MS / 1000)

    async def _run_pgjdbc(self) -> None:
        clients = [text for c, w in _list_clients("pgjdbc").items() for text in (c, *w.build_statements(c))]
        command = [*self._jdbc_command, str(_THINK_MS), str(_MAX_PAUSE_MS), *clients]
        status, stdout, stderr = await self._run_process(command, None)
        if status != 0:
            raise FaultInjectionError(f"the pgjdbc clients failed, or java is not part of a JDK: {stderr.strip()}")
        for client, number, start_ms, end_ms, seen, error, has_sent_commit in map(str.split, stdout.splitlines()):
            result = None if seen == "null" else int(seen), None if error == "null" else error
            times = float(start_ms), float(end_ms)
            self.attempts.append(Attempt(client, int(number), *times, *result, has_sent_commit == "true"))

    async def _run_psycopg(self, client: str, workload: _Workload) -> None:
        insert, update = (text.replace("?", "%s").encode() for text in workload.build_statements(client))
        numbers = itertools.count(1)
        while not self.stopping.is_set():
            session = await ClosableConnection.connect(self._dsn, autocommit=not update, application_name=client)
            try:
                while not self.stopping.is_set() and not session.closed:
                    self.attempts.append(await _run_transaction(session, client, next(numbers), insert, update))
                    await asyncio.sleep(random.uniform(0, _MAX_PAUSE_MS / 1000))
            finally:
                await session.close()


async def _run_transaction(
    session: psycopg.AsyncConnection[Any], client: str, number: int, insert: bytes, update: bytes
) -> Attempt:
    """Run one transaction, as JdbcClients.java does."""
    start_ms = time.time() * 1000
    seen = None
    sqlstate = None
    has_sent_commit = not update
    try:
        ((seen,),) = await (await session.execute(insert, (number,))).fetchall()
        if update:
            await asyncio.sleep(_THINK_MS / 1000)
            await session.execute(update, (seen,))
            has_sent_commit = True
            await session.commit()
    except psycopg.Error as error:
        sqlstate = error.sqlstate or "disconnected"
        with contextlib.suppress(psycopg.Error):
            await session.rollback()
    return Attempt(client, number, start_ms, time.time() * 1000, seen, sqlstate, has_sent_commit)
