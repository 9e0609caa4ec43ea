"""Check that the commit outcome reported to each client matches the final table contents."""

import asyncio
import itertools
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum

import psycopg

from holdfast_lab.drill.load.client import Connection, connect
from holdfast_lab.timeouts import DrillTimeouts

TABLE = "holdfast_commit_check"


class WriteMode(StrEnum):
    """Protocol and transaction style with which a client writes."""

    SIMPLE_BLOCK = "simple_block"
    """BEGIN, INSERT and COMMIT in the simple query protocol."""
    EXTENDED_BLOCK = "extended_block"
    """BEGIN, INSERT and COMMIT in the extended query protocol."""
    AUTOCOMMIT_RETURNING = "autocommit_returning"
    """Parameterized INSERT ... RETURNING outside a transaction block."""
    AUTOCOMMIT = "autocommit"
    """INSERT without parameters outside a transaction block."""


class ReportedOutcome(StrEnum):
    """Outcome of a write as reported to the client."""

    COMMITTED = "committed"
    COMMITTED_NO_RESULT = "committed, result lost"
    ROLLED_BACK = "rolled back, safe to retry"
    NOT_EXECUTED = "not executed, or aborted before commit"
    UNKNOWN = "unknown"
    CONNECTION_LOST = "connection lost"

    @property
    def row_expected(self) -> bool | None:
        """True if the row must exist, False if it must not, None if the outcome is unknown."""
        if self in (ReportedOutcome.UNKNOWN, ReportedOutcome.CONNECTION_LOST):
            return None
        return self in (ReportedOutcome.COMMITTED, ReportedOutcome.COMMITTED_NO_RESULT)


@dataclass(frozen=True, slots=True)
class CommitCheckResult:
    """Counts of reported outcomes, and the rows whose existence contradicts them."""

    mismatches: tuple[str, ...]
    outcomes: Counter[ReportedOutcome]
    by_mode: dict[WriteMode, Counter[ReportedOutcome]]

    @property
    def tracked(self) -> Counter[ReportedOutcome]:
        """The outcomes of transaction blocks. Commit tracking does not cover the other writes."""
        return self.by_mode[WriteMode.SIMPLE_BLOCK] + self.by_mode[WriteMode.EXTENDED_BLOCK]

    @property
    def unknown(self) -> int:
        """The number of tracked commits whose client did not learn the outcome."""
        return self.tracked[ReportedOutcome.UNKNOWN] + self.tracked[ReportedOutcome.CONNECTION_LOST]


@dataclass(slots=True)
class CommitOutcomeChecker:
    """Writers that insert rows through the proxy without pause, one connection each."""

    dsn: str
    writers: int
    outcomes: dict[int, tuple[WriteMode, ReportedOutcome]] = field(default_factory=dict)
    _numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    _tasks: list[asyncio.Task[None]] = field(default_factory=list)
    _stopping: asyncio.Event = field(default_factory=asyncio.Event)

    async def start(self) -> None:
        """Create the table and start the writers. Raises `psycopg.Error`."""
        async with await connect(self.dsn, TABLE, DrillTimeouts()) as connection:
            await connection.execute(f"DROP TABLE IF EXISTS {TABLE}".encode())
            await connection.execute(f"CREATE TABLE {TABLE} (id bigint PRIMARY KEY)".encode())
        modes = itertools.cycle(WriteMode)
        self._tasks = [asyncio.create_task(self._write(next(modes), n)) for n in range(self.writers)]

    async def stop(self) -> None:
        """Stop the writers after their current statement."""
        self._stopping.set()
        await asyncio.gather(*self._tasks)

    async def check(self) -> CommitCheckResult:
        async with await connect(self.dsn, TABLE, DrillTimeouts()) as connection:
            cursor = await connection.execute(f"SELECT id FROM {TABLE}".encode())
            stored_ids = {int(str(row[0])) for row in await cursor.fetchall()}
        mismatches = [
            f"row {number} ({mode}): reported {outcome.value!r}, but {'present' if number in stored_ids else 'absent'}"
            for number, (mode, outcome) in self.outcomes.items()
            if outcome.row_expected not in (None, number in stored_ids)
        ]
        mismatches += [f"row {number} exists, but no client wrote it" for number in stored_ids - self.outcomes.keys()]
        by_mode: dict[WriteMode, Counter[ReportedOutcome]] = {mode: Counter() for mode in WriteMode}
        for mode, outcome in self.outcomes.values():
            by_mode[mode][outcome] += 1
        return CommitCheckResult(tuple(mismatches), sum(by_mode.values(), Counter()), by_mode)

    async def _write(self, mode: WriteMode, number: int) -> None:
        connection: Connection | None = None
        while not self._stopping.is_set():
            if connection is None or connection.closed:
                try:
                    connection = await connect(self.dsn, f"{TABLE}_{mode}{number}", DrillTimeouts())
                except psycopg.Error:
                    await asyncio.sleep(0.1)
                    continue
            row = next(self._numbers)
            self.outcomes[row] = mode, ReportedOutcome.CONNECTION_LOST
            self.outcomes[row] = mode, await _write_row(connection, mode, row)
        if connection is not None:
            await connection.close()


async def _write_row(connection: Connection, mode: WriteMode, row: int) -> ReportedOutcome:
    committing = mode in (WriteMode.AUTOCOMMIT_RETURNING, WriteMode.AUTOCOMMIT)
    try:
        if committing:
            await _insert(connection, mode, row)
            return ReportedOutcome.COMMITTED
        await connection.execute("BEGIN")
        await _insert(connection, mode, row)
        committing = True
        status = (await connection.execute("COMMIT", prepare=mode is WriteMode.EXTENDED_BLOCK)).statusmessage
        return ReportedOutcome.COMMITTED if status == "COMMIT" else ReportedOutcome.ROLLED_BACK
    except psycopg.Error as error:
        if not connection.closed and not committing:
            with suppress(psycopg.Error):
                await connection.execute("ROLLBACK")
        return _classify_error(error, closed=connection.closed, committing=committing)


async def _insert(connection: Connection, mode: WriteMode, row: int) -> None:
    if mode is WriteMode.SIMPLE_BLOCK or mode is WriteMode.AUTOCOMMIT:
        await connection.execute(f"INSERT INTO {TABLE} VALUES ({row})".encode())
        return
    cursor = await connection.execute(f"INSERT INTO {TABLE} VALUES (%s) RETURNING id".encode(), (row,))
    assert await cursor.fetchone() == (row,)


def _classify_error(error: psycopg.Error, *, closed: bool, committing: bool) -> ReportedOutcome:
    match error.sqlstate:
        case "40001":
            return ReportedOutcome.ROLLED_BACK
        case "08007":
            return ReportedOutcome.UNKNOWN
        case "VC001":
            return ReportedOutcome.COMMITTED_NO_RESULT
        case "57P03" | "53300" | "53400" | "25P02":
            return ReportedOutcome.NOT_EXECUTED
        case "57P01" if not closed or "was not committed" in str(error):  # a proxy that stops states no outcome
            return ReportedOutcome.NOT_EXECUTED
        case _:
            return ReportedOutcome.NOT_EXECUTED if not committing else ReportedOutcome.CONNECTION_LOST
