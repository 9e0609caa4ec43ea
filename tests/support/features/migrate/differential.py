"""A comparison of `holdfast migrate` with psql, under client traffic and interruptions.

A client's transactions start between the statements of the migration, also within its transactions, and queue for its
locks. Each reads the whole schema and all rows, and then writes. The history is replayed on a second database, in which
psql runs the file's next transaction whenever the client saw another state. Every state and every result must match.
"""

import asyncio
import contextlib
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import psycopg
from psycopg.pq import TransactionStatus

from tests.support.features.migrate.generator import DATA_CHANGES, TABLES, generate_write

Connection = psycopg.Connection[tuple[Any, ...]]
FAULTS = ("cancel", "kill", "terminate")

# The exceptions are the preparations, which have reserved names, and the validation of a foreign key after a swap.
_CATALOG = """
WITH r AS (
    SELECT oid, relname, relkind, relacl, reloptions FROM pg_class
    WHERE oid >= 16384 AND relnamespace = 'public'::regnamespace AND relname !~ '^holdfast_migrate')
SELECT (relname, coalesce(relacl, acldefault('r', current_user::regrole)), reloptions,
        obj_description(oid, 'pg_class'))::text FROM r WHERE relkind <> 'i'
UNION ALL SELECT pg_get_indexdef(oid) FROM r JOIN pg_index ON indexrelid = oid WHERE indisvalid
UNION ALL SELECT (relname, attname, format_type(atttypid, atttypmod), attnotnull, attacl,
                  pg_get_expr(adbin, adrelid))::text
    FROM r JOIN pg_attribute ON attrelid = r.oid LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    WHERE attrelid >= 16384 AND relkind = 'r' AND attnum > 0 AND NOT attisdropped
UNION ALL SELECT (relname, conname, replace(pg_get_constraintdef(c.oid), ' NOT VALID', ''),
                  convalidated OR contype = 'f')::text
    FROM r JOIN pg_constraint c ON conrelid = r.oid WHERE conname !~ '^holdfast_migrate'
UNION ALL SELECT (relname, tgname, tgenabled)::text
    FROM r JOIN pg_trigger ON tgrelid = r.oid WHERE NOT tgisinternal AND tgname !~ '^holdfast_migrate'
"""
_ROWS = " UNION ALL ".join(f"SELECT '{table}' || t::text FROM {table} t" for table in TABLES)
_DATA_STATEMENTS = [statement for change in DATA_CHANGES for statement in change.split(";\n")]


@dataclass(frozen=True)
class ClientTransaction:
    state: list[str]
    write: str
    result: str | None


@dataclass(frozen=True)
class Interruption:
    """A fault before or after the statement at ``position``. After it, the response is lost."""

    fault: str
    position: int
    is_after: bool


def dump(bin_dir: Path, dsn: str, mask: Callable[[str], str] = str) -> list[str]:
    """Return the lines of pg_dump, with the rows of each table passed through ``mask`` and sorted."""
    command = [str(bin_dir / "pg_dump"), "--dbname", dsn]
    lines = iter(subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines())
    result = []
    for line in lines:
        if not line.startswith(("\\restrict", "\\unrestrict")):
            result.append(line)
        if line.startswith("COPY "):
            result += sorted(map(mask, iter(lines.__next__, "\\.")))
    return result


def _read_state(connection: Connection) -> list[str]:
    parts = [connection.execute(f"SELECT array({query})", prepare=True).fetchall() for query in (_CATALOG, _ROWS)]
    return sorted(line for ((lines,),) in parts for line in lines)


def _write(connection: Connection, statement: str) -> str | None:
    try:
        return connection.execute(statement).statusmessage
    except (psycopg.IntegrityError, psycopg.ProgrammingError, psycopg.DataError) as error:
        return error.sqlstate


class Traffic:
    """The client and the faults of one run. ``monitor`` is a superuser's connection."""

    def __init__(self, client: Connection, monitor: Connection, seed: int, interruption: Interruption | None) -> None:
        self.history: list[ClientTransaction] = []
        self.statements: list[str] = []
        self.is_killed = False
        self.was_interrupted = False
        self.command: asyncio.Task[Any] | None = None
        self._client = client
        self._monitor = monitor
        self._random = Random(seed)
        self._interruption = interruption
        self._pending: asyncio.Task[None] | None = None
        self._is_executing = False
        self._writer: Any = None
        """The connection whose open transaction has run DML of the file."""
        self._has_committed = True

    @contextlib.contextmanager
    def intercept(self) -> Iterator[None]:
        """Act around each statement that an asynchronous connection sends to the client's server."""
        original = psycopg.AsyncCursor.execute
        host = self._client.info.host

        async def execute(cursor: Any, query: Any, *arguments: Any, **options: Any) -> Any:
            def send() -> Awaitable[Any]:
                return original(cursor, query, *arguments, **options)

            text = query.decode() if isinstance(query, bytes) else str(query)
            if cursor.connection.closed or cursor.connection.info.host != host:
                return await send()
            if self._is_executing or "%(pid)s" in text:  # the watcher of locks runs beside the other statements
                return await send()
            self._is_executing = True
            try:
                await self._execute(cursor.connection, text, send)
            finally:
                self._is_executing = False
            return cursor

        with mock.patch.object(psycopg.AsyncCursor, "execute", execute):
            yield

    async def finish(self) -> None:
        """Wait for the client, and let it see the final state."""
        if self._pending is not None:
            await self._pending
        self._transact(generate_write(self._random, len(self.history)))

    async def _execute(self, connection: Any, text: str, send: Callable[[], Awaitable[Any]]) -> None:
        if self.is_killed:
            raise asyncio.CancelledError
        if self._writer and self._writer.info.transaction_status is not TransactionStatus.INTRANS:
            self._writer = None
        await self._run_client()
        interruption = self._interruption
        position = len(self.statements)
        self.statements.append(text)
        if any(statement in text for statement in _DATA_STATEMENTS):
            self._writer = connection
        self._has_committed = text.startswith("COMMIT") or "CONCURRENTLY" in text
        if interruption is None or interruption.position != position:
            await send()
            return
        self.was_interrupted = True
        if interruption.is_after:
            with contextlib.suppress(psycopg.Error):
                await send()
        if interruption.fault == "terminate":
            self._monitor.execute("SELECT pg_terminate_backend(%s, 60000)", [connection.info.backend_pid])
            await connection.execute("SELECT")
            raise AssertionError("the backend survived")
        assert self.command is not None
        self.is_killed = interruption.fault == "kill"  # a killed command cannot clean up
        self.command.cancel()
        if asyncio.current_task() is not self.command:  # the command waits for the end of its commit probe
            raise asyncio.CancelledError
        await asyncio.Event().wait()

    async def _run_client(self) -> None:
        await self._wait_for_client()
        is_due = self._has_committed or self._random.random() < 0.05
        if self._pending is None and is_due:
            # Under READ COMMITTED, a write between the file's DML and its commit has no serial order, in psql too.
            write = "SELECT" if self._writer else generate_write(self._random, len(self.history))
            self._pending = asyncio.create_task(asyncio.to_thread(self._transact, write))
            await self._wait_for_client()

    async def _wait_for_client(self) -> None:
        """Wait until the client has finished or waits for a lock."""
        while self._pending is not None:
            await asyncio.wait([self._pending], timeout=0.02)
            if self._pending.done():
                self._pending.result()
                self._pending = None
            elif self._monitor.execute("SELECT unnest(pg_blocking_pids(%s))", [self._client.info.backend_pid]).rowcount:
                return

    def _transact(self, write: str) -> None:
        while True:
            with contextlib.suppress(psycopg.errors.DeadlockDetected), self._client.transaction():
                self._client.execute(f"LOCK {', '.join(TABLES)} IN ROW EXCLUSIVE MODE")
                self.history.append(ClientTransaction(_read_state(self._client), write, _write(self._client, write)))
                return


class Psql:
    """A psql process that runs a file one transaction at a time, and stops at an error."""

    def __init__(self, process: asyncio.subprocess.Process, transactions: list[str]) -> None:
        self.error = ""
        self._process = process
        self._remaining = list(transactions)

    async def advance(self) -> bool:
        """Run the next transaction. Return False if there is none, or if it fails."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        if self.error or not self._remaining:
            return False
        self._process.stdin.write(f"{self._remaining.pop(0)}\n\\echo <done>\n".encode())
        try:
            await self._process.stdout.readuntil(b"<done>")
        except asyncio.IncompleteReadError as error:
            self.error = error.partial.decode()
        return not self.error


@contextlib.asynccontextmanager
async def _open_psql(bin_dir: Path, dsn: str, transactions: list[str]) -> AsyncIterator[Psql]:
    command = [str(bin_dir / "psql"), "-Xq", "--set=ON_ERROR_STOP=1", "--dbname", f"{dsn} client_encoding=UTF8"]
    process = await asyncio.create_subprocess_exec(
        *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    try:
        yield Psql(process, transactions)
    finally:
        await process.communicate(b"\n")


async def replay(bin_dir: Path, dsn: str, transactions: list[str], history: list[ClientTransaction]) -> str:
    """Check the client's history against psql, run the rest of the file, and return psql's error, if any."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        async with _open_psql(bin_dir, dsn, transactions) as psql:
            for seen in history:
                differences = []
                while (state := _read_state(connection)) != seen.state:
                    differences.append(sorted(set(state) ^ set(seen.state)))
                    assert await psql.advance(), f"psql shows no such state: {min(differences, key=len)} {psql.error}"
                result = _write(connection, seen.write)
                assert result == seen.result, f"{seen.write} gave {seen.result}, but {result} with psql"
            while await psql.advance():
                pass
            return psql.error
