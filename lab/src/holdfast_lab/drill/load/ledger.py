"""Ledger clients, which run varied transactions and record every row change so that salvage can be verified.

Each client works sequentially on its own rows. Every transaction first advances the client's row in ``progress``. If
that shows that an earlier transaction was lost, the client stops, leaving its records intact for the check.
"""

import asyncio
import hashlib
import random
from contextlib import suppress
from dataclasses import dataclass, field

import psycopg
from psycopg import sql

from holdfast.features.incident.lost.types import RowValues
from holdfast_lab.drill.load.client import Connection, Pacer, WorkloadClient, WorkloadContext, classify_error
from holdfast_lab.drill.load.history import WriteOutcome

PROGRESS_TABLE = "progress"
ENTRIES_TABLE = "ledger entries"
MOVES_TABLE = "moves"
INTERVAL_MS = 50.0
MAX_PREPARED_MS = 250.0
"""Maximum delay between PREPARE TRANSACTION and COMMIT PREPARED."""
TRANSACTION_KINDS = ("insert", "update", "delete", "subtransactions", "large", "tables", "two-phase")
_LARGE_CHARACTERS = 9000
"""Length of an incompressible value that is stored in the TOAST table."""
_TABLES = (
    "CREATE TABLE {progress} (client int PRIMARY KEY, sequence bigint NOT NULL)",
    "CREATE TABLE {entries} (id bigint PRIMARY KEY, client int NOT NULL, amount numeric(12,2) NOT NULL, note text, "
    "tags text[], doc jsonb, raw bytea, twice numeric GENERATED ALWAYS AS (amount * 2) STORED)",
    "CREATE TABLE {moves} (client int, id bigint, kind text, PRIMARY KEY (client, id)) PARTITION BY HASH (client)",
    "CREATE TABLE {even} PARTITION OF {moves} FOR VALUES WITH (MODULUS 2, REMAINDER 0)",
    "CREATE TABLE {odd} PARTITION OF {moves} FOR VALUES WITH (MODULUS 2, REMAINDER 1)",
)


def build_schema_statements(context: WorkloadContext, clients: int) -> list[sql.Composable]:
    names = {
        "progress": PROGRESS_TABLE,
        "entries": ENTRIES_TABLE,
        "moves": MOVES_TABLE,
        "even": "moves even",
        "odd": "moves odd",
    }
    tables = {key: context.table(name) for key, name in names.items()}
    fill = sql.SQL("INSERT INTO {progress} SELECT i, 0 FROM generate_series(0, {last}) i")
    return [
        *(sql.SQL(text).format(**tables) for text in _TABLES),
        fill.format(progress=tables["progress"], last=sql.Literal(clients - 1)),
    ]


@dataclass(frozen=True, slots=True)
class ExpectedChange:
    """Row images before and after a change, with values in PostgreSQL's text format."""

    table: str
    before: RowValues | None
    after: RowValues | None


@dataclass(slots=True)
class LedgerTransaction:
    """A transaction as its client recorded it. `kind` is one of `TRANSACTION_KINDS`.

    `xid` is unique only within a timeline, because a new primary reuses the XIDs of lost transactions. `gid` is set for
    two-phase transactions, and `prepared` once PREPARE TRANSACTION is acknowledged.
    """

    client: int
    sequence: int
    kind: str = ""
    timeline: int = 0
    xid: int = 0
    outcome: WriteOutcome = WriteOutcome.ERROR
    gid: str | None = None
    prepared: bool = False
    changes: list[ExpectedChange] = field(default_factory=list)

    @property
    def key(self) -> tuple[int, int]:
        return self.timeline, self.xid

    @property
    def is_acknowledged(self) -> bool:
        return self.outcome is WriteOutcome.ACKNOWLEDGED or self.prepared


class LedgerClient(WorkloadClient):
    """Client that runs until the workload stops, a transaction is found missing, or an outcome is unknown."""

    def __init__(self, dsn: str, number: int, context: WorkloadContext) -> None:
        super().__init__(dsn, f"ledger{number}", context)
        self._number = number
        self._rng = random.Random(f"{context.seed}/ledger/{number}")
        self._pacer = Pacer(INTERVAL_MS, self._rng)
        self._entries: dict[int, RowValues] = {}
        self._next_id = number * 1_000_000 + 1
        self.transactions: list[LedgerTransaction] = []

    async def run(self) -> None:
        sequence = 0
        while (connection := await self._ensure_connected()) is not None:
            transaction = LedgerTransaction(self._number, sequence + 1)
            self.transactions.append(transaction)  # first, so that cancellation cannot omit it
            can_continue = await self._run_transaction(connection, transaction)
            if transaction.outcome is WriteOutcome.ACKNOWLEDGED:
                sequence += 1
                self._apply_changes(transaction)
            if not await self._discard_if_lost() and transaction.outcome is not WriteOutcome.ACKNOWLEDGED:
                with suppress(psycopg.Error):
                    await connection.execute("ROLLBACK")
            if not can_continue:
                return
            await self._pause(self._pacer.next_delay_ms(self._context.now_ms()))

    async def _run_transaction(self, connection: Connection, transaction: LedgerTransaction) -> bool:
        """Run one transaction. Return True if the client can continue."""
        commit_sent = False
        try:
            async with asyncio.timeout(self._context.timeouts.statement_timeout_s):
                await connection.execute("BEGIN")
                if not await self._advance_progress(connection, transaction):
                    return False
                await self._make_changes(connection, transaction)
                commit_sent = True
                await self._commit(connection, transaction)
        except TimeoutError:
            await self.close()
            return False
        except psycopg.Error as error:
            if commit_sent:
                transaction.outcome = classify_error(error)
            return not commit_sent
        transaction.outcome = WriteOutcome.ACKNOWLEDGED
        return True

    async def _commit(self, connection: Connection, transaction: LedgerTransaction) -> None:
        transaction.outcome = WriteOutcome.UNKNOWN
        if transaction.gid is None:
            await connection.execute("COMMIT")
            return
        await connection.execute(sql.SQL("PREPARE TRANSACTION {}").format(sql.Literal(transaction.gid)))
        transaction.prepared = True
        transaction.outcome = WriteOutcome.ERROR
        await self._pause(self._rng.uniform(0, MAX_PREPARED_MS))
        transaction.outcome = WriteOutcome.UNKNOWN
        await connection.execute(sql.SQL("COMMIT PREPARED {}").format(sql.Literal(transaction.gid)))

    async def _advance_progress(self, connection: Connection, transaction: LedgerTransaction) -> bool:
        """Advance the client's sequence number. Return False if its previous transaction is missing."""
        query = sql.SQL(
            "UPDATE {} SET sequence = %s WHERE client = %s AND sequence = %s "
            "RETURNING pg_current_xact_id()::text, left(pg_walfile_name(pg_current_wal_insert_lsn()), 8)"
        ).format(self._context.table(PROGRESS_TABLE))
        values = (transaction.sequence, self._number, transaction.sequence - 1)
        row = await (await connection.execute(query, values)).fetchone()
        if row is None:
            return False
        transaction.xid = int(str(row[0]))
        transaction.timeline = int(str(row[1]), 16)
        before, after = ({"client": str(self._number), "sequence": str(transaction.sequence - n)} for n in (1, 0))
        transaction.changes.append(ExpectedChange(PROGRESS_TABLE, before, after))
        return True

    async def _make_changes(self, connection: Connection, transaction: LedgerTransaction) -> None:
        rng = self._rng
        transaction.gid = None
        kind = transaction.kind = rng.choice(TRANSACTION_KINDS)
        keys = [key for key in self._entries if rng.random() < 0.5][:2]
        if kind in ("update", "two-phase", "tables") and keys:
            await self._update(connection, transaction, keys[0])
        if kind == "delete":
            for key in keys:
                await self._delete(connection, transaction, key)
        if kind in ("insert", "two-phase", "tables") or not keys:
            await self._insert(connection, transaction, self._make_entry(large=False))
        if kind == "large":
            await self._insert(connection, transaction, self._make_entry(large=True))
        if kind == "tables":
            await self._insert_move(connection, transaction)
        if kind == "subtransactions":
            await self._run_subtransactions(connection, transaction, keys)
        if kind == "two-phase":
            transaction.gid = f"{self._context.schema}/{self._number}/{transaction.sequence}"

    async def _run_subtransactions(
        self, connection: Connection, transaction: LedgerTransaction, keys: list[int]
    ) -> None:
        """Run two nested subtransactions that commit and one that is rolled back."""
        await connection.execute("SAVEPOINT kept")
        await self._insert(connection, transaction, self._make_entry(large=False))
        await connection.execute("SAVEPOINT inner_one")
        if keys:
            await self._update(connection, transaction, keys[0])
        await connection.execute("RELEASE inner_one")
        await connection.execute("SAVEPOINT taken_back")
        rolled_back = LedgerTransaction(self._number, transaction.sequence)
        await self._insert(connection, rolled_back, self._make_entry(large=False))
        for key in keys[1:]:
            await self._delete(connection, rolled_back, key)
        await connection.execute("ROLLBACK TO taken_back")
        await self._insert_move(connection, transaction)

    def _make_entry(self, *, large: bool) -> dict[str, str | None]:
        number = self._next_id
        rng = self._rng
        self._next_id += 1
        note: str | None = rng.choice((None, "", 'it\'s\ta "note" \\ ü', "-- no comment\nsecond line"))
        if large:
            note = _make_hex_text(f"{self._context.seed}/{self._number}/{number}")
        cents = rng.randrange(1, 1_000_000)
        return {
            "id": str(number),
            "client": str(self._number),
            "amount": _format_cents(cents),
            "note": note,
            "tags": rng.choice((None, "{}", '{plain,"with space",NULL,"quo\\"te"}')),
            "doc": rng.choice((None, '{"a": [1, 2], "b": "it\'s"}')),
            "raw": rng.choice((None, "\\x00ff27", "\\x")),
            "twice": _format_cents(2 * cents),
        }

    async def _insert(self, connection: Connection, transaction: LedgerTransaction, row: dict[str, str | None]) -> None:
        written = {name: value for name, value in row.items() if name != "twice"}
        insert = sql.SQL("INSERT INTO {} ({}) VALUES ({})")
        await connection.execute(
            insert.format(self._context.table(ENTRIES_TABLE), _column_list(written), _value_list(written))
        )
        transaction.changes.append(ExpectedChange(ENTRIES_TABLE, None, row))

    async def _update(self, connection: Connection, transaction: LedgerTransaction, key: int) -> None:
        before = self._entries[key]
        cents = self._rng.randrange(1, 1_000_000)
        after = {**before, "amount": _format_cents(cents), "twice": _format_cents(2 * cents), "tags": "{changed}"}
        changed = {name: after[name] for name in ("amount", "tags")}
        await connection.execute(
            sql.SQL("UPDATE {} SET ({}) = ROW ({}) WHERE id = {}").format(
                self._context.table(ENTRIES_TABLE), _column_list(changed), _value_list(changed), sql.Literal(key)
            )
        )
        transaction.changes.append(ExpectedChange(ENTRIES_TABLE, before, after))

    async def _delete(self, connection: Connection, transaction: LedgerTransaction, key: int) -> None:
        query = sql.SQL("DELETE FROM {} WHERE id = {}").format(self._context.table(ENTRIES_TABLE), sql.Literal(key))
        await connection.execute(query)
        transaction.changes.append(ExpectedChange(ENTRIES_TABLE, self._entries[key], None))

    async def _insert_move(self, connection: Connection, transaction: LedgerTransaction) -> None:
        row: RowValues = {"client": str(self._number), "id": str(transaction.sequence), "kind": "moved"}
        insert = sql.SQL("INSERT INTO {} ({}) VALUES ({})")
        await connection.execute(insert.format(self._context.table(MOVES_TABLE), _column_list(row), _value_list(row)))
        transaction.changes.append(ExpectedChange(MOVES_TABLE, None, row))

    def _apply_changes(self, transaction: LedgerTransaction) -> None:
        for change in transaction.changes:
            if change.table == ENTRIES_TABLE:
                row = change.after or change.before
                assert row is not None
                self._entries.pop(int(str(row["id"])), None)
                if change.after is not None:
                    self._entries[int(str(row["id"]))] = change.after


def _column_list(row: RowValues) -> sql.Composable:
    return sql.SQL(", ").join(sql.Identifier(name) for name in row)


def _value_list(row: RowValues) -> sql.Composable:
    """Return untyped string literals, which the server casts to the column types."""
    return sql.SQL(", ").join(sql.Literal(value) for value in row.values())


def _format_cents(cents: int) -> str:
    return f"{cents // 100}.{cents % 100:02}"


def _make_hex_text(text: str) -> str:
    blocks = (hashlib.blake2b(f"{text}/{i}".encode()).hexdigest() for i in range(_LARGE_CHARACTERS // 128 + 1))
    return "".join(blocks)[:_LARGE_CHARACTERS]
