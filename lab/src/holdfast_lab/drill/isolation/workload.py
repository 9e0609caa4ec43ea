"""Clients that read lists and append to them in random transactions. None retries a transaction."""

import asyncio
import contextlib
import itertools
import random
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final

import psycopg

from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.isolation.guarantees import Level
from holdfast_lab.drill.isolation.history import Append, Completion, Read, Step, Transaction
from holdfast_lab.drill.load.client import Connection, classify_error, connect
from holdfast_lab.drill.load.history import WriteOutcome
from holdfast_lab.timeouts import DrillTimeouts

_TIMEOUTS: Final = DrillTimeouts()
_ACTIVE_LISTS: Final = 10
_APPENDS_PER_LIST: Final = 32
_MAX_STEPS: Final = 4
_READ_ONLY_SHARE: Final = 0.4
_SINGLE_READ_SHARE: Final = 0.6
# A statement that named the view's functions itself would be neither routed nor retried.
# The view is routed only because its function is declared immutable.
_SCHEMA: Final = """
CREATE TABLE {table} (id int PRIMARY KEY, elements int[] NOT NULL);
CREATE FUNCTION {table}_is_standby() RETURNS bool IMMUTABLE RETURN pg_is_in_recovery();
CREATE VIEW {table}_server AS
    SELECT {table}_is_standby() AS is_standby, current_setting('transaction_isolation') AS isolation_level
"""
_READ: Final = (
    "SELECT is_standby, isolation_level, id, elements FROM {table}_server LEFT JOIN {table} ON id IN ({keys})"
)
_APPEND: Final = (
    "INSERT INTO {table} AS list VALUES (%s, ARRAY[%s::int]) "
    "ON CONFLICT (id) DO UPDATE SET elements = list.elements || excluded.elements"
)


class Access(StrEnum):
    """The way in which a client reaches the servers."""

    PRIMARY = "read-write port"
    ROUTED = "route=auto"
    READ_PORT = "read-only port"


class ListStore:
    """The table and the history of one isolation level. A weaker writer would void the guarantees of the others."""

    def __init__(self, level: Level, seed: int) -> None:
        self.level = level
        self.table = f"lists_{level.name.lower()}"
        self.history: list[Transaction] = []
        self.problems: set[str] = set()
        self.sessions = itertools.count()
        self.rng = random.Random(f"{seed}/{level}")
        self._active_keys = list(range(_ACTIVE_LISTS))
        self._last_elements = [0] * _ACTIVE_LISTS

    async def create(self, dsn: str) -> None:
        await fetch(dsn, _SCHEMA.format(table=self.table))

    def generate_steps(self, *, is_read_only: bool) -> tuple[Step, ...]:
        keys = self.rng.choices(self._active_keys, k=self.rng.randint(1, _MAX_STEPS))
        steps: list[Step] = [Read(key) for key in keys]
        positions = [] if is_read_only else [index for index in range(len(keys)) if self.rng.random() < 0.5]
        # Rows are locked in the order of their keys, because each deadlock would stop the clients for a second.
        for position, key in zip(positions, sorted(keys[index] for index in positions), strict=True):
            self._last_elements[key] += 1
            steps[position] = Append(key, self._last_elements[key])
            if self._last_elements[key] == _APPENDS_PER_LIST:
                self._active_keys[self._active_keys.index(key)] = len(self._last_elements)
                self._last_elements.append(0)
        return tuple(steps)

    def begin(self, session: int, steps: tuple[Step, ...]) -> Transaction:
        """Record a transaction, which counts as failed until its client sends something that can commit."""
        now_ns = time.monotonic_ns()
        transaction = Transaction(len(self.history), session, steps, Completion.FAIL, now_ns, now_ns)
        self.history.append(transaction)
        return transaction

    async def read_final_lists(self, primary_dsn: str) -> None:
        """Record a read of every list, after the clients have stopped. Raises `psycopg.Error`."""
        lists = dict(await fetch(primary_dsn, f"SELECT id, elements FROM {self.table}"))
        session = next(self.sessions)
        for key in sorted({*lists, *range(len(self._last_elements))}):
            transaction = self.begin(session, (Read(key, tuple(lists.get(key, ()))),))
            transaction.completion = Completion.OK
            transaction.is_final = True


@dataclass(slots=True)
class ListClient:
    """A client with one connection at a time."""

    store: ListStore
    dsn: str
    access: Access
    pause_s: float
    """The mean pause after each statement that reads or appends, which makes transactions overlap."""
    only_single_reads: bool = False
    counts: Counter[str] = field(default_factory=Counter)
    """Transactions by result."""

    @property
    def _level(self) -> Level:
        if self.access is Access.READ_PORT and self.store.level is Level.SERIALIZABLE:
            return Level.REPEATABLE_READ
        return self.store.level

    async def run(self) -> None:
        """Run transactions until cancelled."""
        while True:
            with contextlib.suppress(psycopg.Error, TimeoutError):
                connection = await connect(self.dsn, "holdfast_drill_lists", _TIMEOUTS)
                try:
                    await self._run_session(connection)
                finally:
                    await connection.close()
            await asyncio.sleep(_TIMEOUTS.max_reconnect_delay_ms / 1000)

    async def _run_session(self, connection: Connection) -> None:
        session = next(self.store.sessions)
        connection.prepare_threshold = self.store.rng.choice((None, 2))
        # Unlike startup options, these settings let the clients of all levels share a pool.
        async with asyncio.timeout(_TIMEOUTS.statement_timeout_s):
            await connection.execute(f"SET default_transaction_isolation = '{self._level}'".encode())
            if self.access is Access.ROUTED:
                await connection.execute("SET holdfast.route = 'auto'")
        while True:
            async with asyncio.timeout(_TIMEOUTS.statement_timeout_s):
                await self._attempt(connection, self._begin(session))

    def _begin(self, session: int) -> Transaction:
        store = self.store
        never_writes = self.only_single_reads or self.access is Access.READ_PORT
        is_read_only = never_writes or store.rng.random() < _READ_ONLY_SHARE
        transaction = store.begin(session, store.generate_steps(is_read_only=is_read_only))
        if transaction.appends:
            transaction.is_single_statement = len(transaction.steps) == 1
        else:
            transaction.is_single_statement = self.only_single_reads or store.rng.random() < _SINGLE_READ_SHARE
            transaction.may_use_standby = self.access is not Access.PRIMARY and self._level is not Level.SERIALIZABLE
        return transaction

    async def _attempt(self, connection: Connection, transaction: Transaction) -> None:
        """Run a transaction and record its outcome. Raises `psycopg.Error` if the session cannot continue."""
        try:
            await self._execute(connection, transaction)
        except psycopg.Error as error:
            self.counts[f"errors {error.sqlstate or 'without SQLSTATE'}"] += 1
            if classify_error(error) is not WriteOutcome.ERROR:
                raise
            transaction.completion = Completion.FAIL
            await connection.rollback()
        else:
            transaction.completion = Completion.OK
            self.counts["committed"] += 1
            if transaction.used_standby:
                self.counts[f"standby reads with {self.access}"] += 1
        finally:
            transaction.ended_ns = time.monotonic_ns()
        if transaction.is_single_statement or transaction.completion is Completion.FAIL:
            await self._pause()

    async def _execute(self, connection: Connection, transaction: Transaction) -> None:
        if transaction.is_single_statement:
            transaction.completion = Completion.INFO
            transaction.steps = await self._send(connection, transaction, transaction.steps)
            return
        level = self.store.rng.choice(("", f" ISOLATION LEVEL {self._level}"))
        mode = "" if transaction.appends else " READ ONLY"
        await connection.execute(f"BEGIN{level}{mode}".encode(), prepare=False)
        results: list[Step] = []
        for step in transaction.steps:
            results += await self._send(connection, transaction, [step])
            await self._pause()
        transaction.steps = tuple(results)
        transaction.completion = Completion.INFO
        await connection.commit()

    async def _send(self, connection: Connection, transaction: Transaction, steps: Sequence[Step]) -> tuple[Step, ...]:
        """Run one append, or any number of reads, as one statement. Return the steps with their results."""
        store = self.store
        if isinstance(steps[0], Append):
            await connection.execute(_APPEND.format(table=store.table).encode(), steps[0])
            return tuple(steps)
        keys = [step.key for step in steps]
        query = _READ.format(table=store.table, keys=", ".join(["%s"] * len(keys)))
        cursor = await connection.execute(query.encode(), keys)
        rows: list[tuple[Any, ...]] = await cursor.fetchall()
        is_standby, level, _, _ = rows[0]
        transaction.used_standby |= is_standby
        if level != self._level:
            store.problems.add(f"a transaction ({self.access}) asked for {self._level}, but ran at {level}")
        if is_standby and not transaction.may_use_standby:
            store.problems.add(f"a transaction ({self.access}, {level}) needed the primary, but ran on a standby")
        lists = {key: elements for _, _, key, elements in rows}
        return tuple(Read(key, tuple(lists.get(key, ()))) for key in keys)

    async def _pause(self) -> None:
        await asyncio.sleep(self.store.rng.uniform(0, 2 * self.pause_s))

    def __str__(self) -> str:
        return f"{self.store.table} with {self.access}"


async def find_stalled(clients: Sequence[ListClient]) -> list[ListClient]:
    """Wait until each client has committed a new transaction. Return those that have not after a recovery's time."""
    # The first commit can have been under way already.
    goals = [(client, client.counts["committed"] + 2) for client in clients]

    def list_stalled() -> list[ListClient]:
        return [client for client, goal in goals if client.counts["committed"] < goal]

    async def have_advanced() -> bool:
        return not list_stalled()

    await wait_until(have_advanced, _TIMEOUTS.recovery_timeout_s, 0.1)
    return list_stalled()
