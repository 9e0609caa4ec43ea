"""A session in a replicated database, and the statements that an upgrade runs in it."""

import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

import psycopg
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.quoting import quote_literal
from holdfast.features.upgrade import objects
from holdfast.features.upgrade.comparison import Scan, TableDigest, scan_table
from holdfast.features.upgrade.objects import NAME, get_slot_name
from holdfast.features.upgrade.timeouts import CutoverTimeouts
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.exemption import exempt
from holdfast.postgres.owner_login import create_login
from holdfast.postgres.session import Connection, format_error
from holdfast.system.waiting import Wait

Rows = list[tuple[Any, ...]]
type _Read[T] = Callable[[Connection, Connection, int, tuple[str, str], str], Awaitable[T]]
"""Reads a relation, given the sessions of its owner and of the superuser, its OID, its name and its ``relkind``."""

_TIMEOUTS: Final = CutoverTimeouts()
_SETTINGS: Final = {
    "synchronous_commit": "on",
    # CREATE SUBSCRIPTION contains a password.
    "log_statement": "none",
    "log_min_error_statement": "panic",
    "log_min_duration_statement": "-1",
    "log_min_duration_sample": "-1",
    "log_transaction_sample_rate": "0",
    "pgaudit.log": "none",
}
_SEQUENCES_PER_STATEMENT: Final = 200
"""Each takes a lock, and the lock table is limited."""
BEGIN_SNAPSHOT: Final = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
_LOCKS: Final = """pg_locks JOIN pg_stat_activity USING (pid)
 WHERE relation = %s::regclass AND database = datid AND datname = current_database() AND pid <> pg_backend_pid()"""
_CANCEL_AUTOVACUUM: Final = (
    f"SELECT pg_cancel_backend(pid) FROM {_LOCKS} AND backend_type = 'autovacuum worker' AND query !~ 'wraparound'"
)
"""The server does the same, but only for a statement that has waited for ``deadlock_timeout``."""
_RUN_AS_OWNER: Final = """
SELECT ', run_as_owner' FROM pg_class JOIN pg_roles r ON r.oid = relowner
 WHERE relrowsecurity AND relforcerowsecurity AND relpersistence = 'p' AND NOT (rolsuper OR rolbypassrls)
   AND current_setting('server_version_num')::int >= 160000
"""
"""Since PostgreSQL 16, rows are applied as the table's owner, which fails if row-level security applies to it."""


class Session:
    """A superuser's connection to one database, opened on first use. Its methods raise `PostgresError`."""

    def __init__(self, dsn: str, database: str) -> None:
        self.database = database
        self.label = f"database {database}"
        self.slot = get_slot_name(database)
        self.dsn = make_conninfo(dsn, dbname=database, application_name=NAME, connect_timeout=10)
        self._connection: psycopg.AsyncConnection[tuple[Any, ...]] | None = None

    async def connect(self) -> psycopg.AsyncConnection[tuple[Any, ...]]:
        try:
            self._connection = self._connection or await connect_admin(self.dsn, _SETTINGS, prepare_threshold=None)
        except psycopg.Error as error:
            raise PostgresError(f"could not connect to {self.label}: {format_error(error)}") from error
        return self._connection

    async def aclose(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            await connection.close()

    async def fetch(self, query: str, *values: object) -> Rows:
        """Return the rows of the last statement. Several statements run as one transaction."""
        try:
            cursor = await (await self.connect()).execute(query.encode(), values or None)
            while cursor.nextset():
                pass
            return await cursor.fetchall() if cursor.description else []
        except psycopg.Error as error:
            raise PostgresError(f"{self.label}: {format_error(error)}") from error

    async def fetch_value(self, query: str, *values: object) -> Any:
        rows = await self.fetch(query, *values)
        return rows[0][0] if rows else None

    async def fetch_column(self, query: str, *values: object) -> list[Any]:
        return [row[0] for row in await self.fetch(query, *values)]

    @asynccontextmanager
    async def transaction(self, begin: str) -> AsyncIterator[None]:
        """Begin a transaction with the statements ``begin``, and commit it unless the block fails."""
        try:
            await self.fetch(f"BEGIN; {begin}")
            yield
        except PostgresError:
            await self.aclose()
            raise
        await self.fetch("COMMIT")

    async def wait_for(self, query: str, timeout_ms: float, *values: object) -> bool:
        """Return whether ``query`` returned a row within the timeout."""
        wait = Wait.fixed(timeout_ms / 1000, poll_s=(0.001, 0.2))  # clients may be held meanwhile
        while not await self.fetch(query, *values):
            if not await wait.pause():
                return False
        return True

    async def retry_locks[T](self, relation: str, attempt: Callable[[str], Awaitable[T]]) -> T:
        """Repeat ``attempt``, which begins with the given statement, while ``relation`` is in use.

        Clients queue behind a waiting lock request, so each wait is short.
        """
        wait = Wait(_TIMEOUTS.lock_wait_ms / 1000, poll_s=_TIMEOUTS.lock_retry_ms / 1000)
        while True:
            try:
                return await attempt(f"SET LOCAL lock_timeout = {_TIMEOUTS.lock_timeout_ms}")
            except PostgresError as error:
                if not isinstance(error.__cause__, psycopg.errors.LockNotAvailable | psycopg.errors.DeadlockDetected):
                    raise
                if wait.has_expired():
                    raise await self.describe_blockers(relation) from error
            await self.fetch(_CANCEL_AUTOVACUUM, relation)
            await wait.pause()

    async def alter(self, relation: str, statements: str) -> None:
        await self.retry_locks(relation, lambda set_timeout: self.fetch(f"{set_timeout}; {statements}"))

    async def describe_blockers(self, relation: str) -> PostgresError:
        query = f"SELECT format('process %%s (%%s)', pid, usename) FROM {_LOCKS} ORDER BY xact_start LIMIT 3"
        names = ", ".join(name for (name,) in await self.fetch(query, relation)) or "a prepared or a past transaction"
        subject = "writes are in progress" if relation == f"{NAME}.marker" else f"table {relation} is in use"
        return PostgresError(f"database {self.database}: {subject} by {names}. End long transactions and try again")


async def read_as_owners[T](
    snapshot: Session, relations: Rows, read: _Read[T], lock_timeout_ms: int = 0
) -> dict[str, T]:
    """Call ``read`` for each of ``relations`` (see `objects.TABLES`), as of the transaction of ``snapshot``."""
    set_timeout = f"SET LOCAL lock_timeout = {lock_timeout_ms:d}"
    exported = await snapshot.fetch_value(f"{set_timeout}; SELECT pg_export_snapshot()")
    values = {}
    try:
        for owner, owned in itertools.groupby(relations, key=lambda relation: relation[0]):
            async with (
                create_login(snapshot.dsn, owner, is_reader=True) as login,
                await login.connect(snapshot.dsn) as reader,
            ):
                begin = f"{BEGIN_SNAPSHOT}; SET TRANSACTION SNAPSHOT '{exported}'; {set_timeout}"
                await reader.execute(begin.encode())
                for _, relation, oid, schema, name, kind in owned:
                    values[relation] = await read(reader, await snapshot.connect(), oid, (schema, name), kind)
    except psycopg.Error as error:
        raise PostgresError(f"database {snapshot.database}: {format_error(error)}") from error
    return values


async def scan_as_owners(snapshot: Session, tables: Rows, scan: Scan) -> dict[str, TableDigest]:
    """Hash the rows of ``tables``; see `read_as_owners`."""

    async def read(
        reader: Connection, superuser: Connection, oid: int, name_parts: tuple[str, str], _kind: str
    ) -> TableDigest:
        return await scan_table(reader, superuser, oid, name_parts, scan)

    return await read_as_owners(snapshot, tables, read)


async def check_keyless_tables(session: Session) -> Rows:
    """Return the problem and the fix for each table whose rows a subscriber could not find."""
    found: Rows = []
    for (table,) in await session.fetch(objects.KEYLESS_TABLES):
        try:
            # Not planned, because the planner evaluates the owner's functions in index expressions.
            await session.fetch(exempt(f"PREPARE probe AS SELECT DISTINCT * FROM ONLY {table}; DEALLOCATE probe"))
        except PostgresError as error:
            if isinstance(cause := error.__cause__, psycopg.errors.UndefinedFunction):
                problem = f"table {table} has no key, and PostgreSQL {format_error(cause)}"
                found.append((problem, "add a primary key that is not deferrable"))
            elif not isinstance(cause, psycopg.errors.SyntaxError):  # a table without columns
                raise
    return found


async def build_subscription_options(session: Session) -> str:
    """Return the options of a subscription that uses an existing slot, and confirms only what the standbys have."""
    as_superuser = await session.fetch_value(_RUN_AS_OWNER) or ""
    return f"create_slot = false, slot_name = {session.slot}, streaming = off, synchronous_commit = on{as_superuser}"


async def drop_subscription(session: Session) -> None:
    """Drop the upgrade's subscription if it exists, and leave its slot."""
    if await session.fetch(f"SELECT 1 FROM {objects.SUBSCRIPTION}"):
        alter = f"ALTER SUBSCRIPTION {NAME}"
        await session.fetch(f"{alter} DISABLE; {alter} SET (slot_name = NONE); DROP SUBSCRIPTION {NAME}")


async def drop_slots(session: Session) -> None:
    """Drop the upgrade's replication slots in this database, also if they are in use."""
    slots = f"pg_replication_slots WHERE database = current_database() AND slot_name ~ '{objects.SLOT_PATTERN}'"
    await session.fetch(f"SELECT pg_terminate_backend(active_pid, {_TIMEOUTS.lock_wait_ms}) FROM {slots}")
    await session.fetch(f"SELECT pg_drop_replication_slot(slot_name) FROM {slots}")


async def read_sequences(session: Session, names: list[str]) -> dict[str, tuple[int, bool]]:
    """Return ``last_value`` and ``is_called`` of each sequence."""
    states = {}
    for batch in split_sequences(names):
        query = " UNION ALL ".join(f"SELECT {quote_literal(s)}, last_value, is_called FROM {s}" for s in batch)
        states.update({name: (value, is_called) for name, value, is_called in await session.fetch(exempt(query))})
    return states


async def set_sequences(session: Session, batch: list[tuple[str, int, bool]]) -> None:
    """Set one batch of `split_sequences`, given each name, ``last_value`` and ``is_called``."""
    query = "SELECT setval(s, v, c) FROM unnest(%s::regclass[], %s::int8[], %s::bool[]) AS t (s, v, c)"
    await session.fetch(query, *map(list, zip(*batch, strict=True)))


def split_sequences[T](items: list[T]) -> list[list[T]]:
    return [items[i : i + _SEQUENCES_PER_STATEMENT] for i in range(0, len(items), _SEQUENCES_PER_STATEMENT)]
