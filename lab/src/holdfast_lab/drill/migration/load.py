"""Tables and clients of ``online-migration``, and the comparison of the rows with the clients' history.

Each row is written by one client only, so the values that it can have are known exactly. A row that no client has
written has the value ``-id``, and every write stores a new positive value.
"""

import asyncio
import itertools
import random
import time
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import psycopg

from holdfast.postgres.session import ClosableConnection, format_error
from holdfast_lab.drill.hosts.probes import fetch

APPLICATION_NAME: Final = "holdfast_drill_client"
CLIENTS: Final = 8
ACCOUNTS_PER_ENTRY: Final = 10
_INTERVAL_S: Final = 0.02
_LOAD_BATCH_ROWS: Final = 100_000
_TABLES: Final = """
CREATE TABLE accounts (id serial, value bigint NOT NULL, digest uuid NOT NULL);
CREATE TABLE entries (id bigserial, account_id int NOT NULL, value bigint NOT NULL, digest uuid NOT NULL)
"""
_KEYS: Final = (
    "ALTER TABLE accounts ADD PRIMARY KEY (id)",
    "ALTER TABLE entries ADD PRIMARY KEY (id), ADD FOREIGN KEY (account_id) REFERENCES accounts ON DELETE CASCADE",
    "CREATE INDEX ON entries (account_id)",
    "SELECT setval('accounts_id_seq', max(id)) FROM accounts",
    "SELECT setval('entries_id_seq', max(id)) FROM entries",
    "VACUUM ANALYZE accounts, entries",
)
_DIGESTED: Final = {"accounts": "value", "entries": "account_id"}
"""By table, the column whose MD5 is stored in ``digest``."""
_INSERT: Final = {
    "accounts": "INSERT INTO accounts VALUES (DEFAULT, %(value)s::int8, md5(%(value)s::int8::text)::uuid) RETURNING id",
    "entries": "INSERT INTO entries VALUES (DEFAULT, %(id)s::int8, %(value)s, md5(%(id)s::int8::text)::uuid) "
    "RETURNING id, account_id",
}
_UPDATE: Final = {
    "accounts": "UPDATE accounts SET value = %(value)s::int8, digest = md5(%(value)s::int8::text)::uuid "
    "WHERE id = %(id)s RETURNING id",
    "entries": "UPDATE entries SET value = %(value)s WHERE id = %(id)s RETURNING account_id",
}
_SELECT: Final = {
    "accounts": "SELECT value, id FROM accounts WHERE id = %(id)s",
    "entries": "SELECT e.value, a.id FROM entries e JOIN accounts a ON a.id = e.account_id WHERE e.id = %(id)s",
}

RowKey = tuple[str, int]
"""A table and an ID."""


class Request(NamedTuple):
    """A client's statement, including any login that it needed. Times are those of `time.monotonic`."""

    started_s: float
    ended_s: float
    sqlstate: str | None = None
    message: str = ""


@dataclass(slots=True)
class History:
    """The requests of all clients, and their effects on tables that began with ``rows`` accounts."""

    rows: int
    requests: list[Request] = field(default_factory=list)
    possible: dict[RowKey, set[int | None]] = field(default_factory=dict)
    """The values that a written row can have. None means that it is deleted."""
    in_doubt_inserts: set[int] = field(default_factory=set)
    """The values of inserts that failed, whose IDs are unknown."""
    acknowledged: int = 0
    wrong_results: list[str] = field(default_factory=list)

    def count_initial_rows(self, table: str) -> int:
        return self.rows if table == "accounts" else self.rows // ACCOUNTS_PER_ENTRY

    def get_values(self, key: RowKey) -> set[int | None]:
        return self.possible.get(key, {-key[1]})


async def create_tables(dsn: str, rows: int) -> None:
    """Create ``rows`` accounts, and an entry for every tenth. Raises `psycopg.Error`."""
    await fetch(dsn, _TABLES)
    for first in range(1, rows + 1, _LOAD_BATCH_ROWS):
        series = f"generate_series({first}, {min(rows, first + _LOAD_BATCH_ROWS - 1)}) n"
        await fetch(
            dsn,
            f"INSERT INTO accounts SELECT n, -n, md5((-n)::text)::uuid FROM {series}; "
            f"INSERT INTO entries SELECT n / {ACCOUNTS_PER_ENTRY}, n, -n / {ACCOUNTS_PER_ENTRY}, md5(n::text)::uuid "
            f"FROM {series} WHERE n % {ACCOUNTS_PER_ENTRY} = 0",
        )
    for statement in _KEYS:
        await fetch(dsn, statement)


class Client:
    """A session that reads and writes its own rows with prepared statements, and retries nothing."""

    def __init__(self, number: int, dsn: str, history: History, seed: int) -> None:
        self.last_success_s = 0.0
        """The start of the last request that succeeded."""
        self._number = number
        self._dsn = dsn
        self._history = history
        self._random = random.Random(seed * CLIENTS + number)
        self._values = itertools.count(CLIENTS + number, CLIENTS)
        self._written: dict[str, list[int]] = defaultdict(list)
        self._inserted_entries: dict[int, list[int]] = defaultdict(list)
        self._session: ClosableConnection | None = None

    async def run(self, stop: asyncio.Event) -> None:
        actions = (self._insert, self._update, self._update, self._delete, self._read, self._read)
        try:
            while not stop.is_set():
                started_s = time.monotonic()
                try:
                    await self._random.choice(actions)(self._random.choice(("accounts", "entries")))
                except psycopg.Error as error:
                    failure = error.sqlstate or "connection", format_error(error)
                    self._history.requests.append(Request(started_s, time.monotonic(), *failure))
                else:
                    self._history.requests.append(Request(started_s, time.monotonic()))
                    self.last_success_s = started_s
                await asyncio.sleep(_INTERVAL_S)
        finally:
            if self._session is not None:
                await self._session.close()

    def _choose(self, table: str) -> RowKey:
        """Return a row that this client has written before or, as often, any of its initial rows."""
        if self._written[table] and self._random.random() < 0.5:
            return table, self._random.choice(self._written[table])
        entry = self._random.randrange(CLIENTS + self._number, self._history.count_initial_rows("entries"), CLIENTS)
        return table, entry if table == "entries" else entry * ACCOUNTS_PER_ENTRY + self._random.randrange(
            ACCOUNTS_PER_ENTRY
        )

    async def _execute(self, query: str, **parameters: int) -> tuple[Any, ...] | None:
        if self._session is None or self._session.closed:
            self._session = await ClosableConnection.connect(
                self._dsn, autocommit=True, prepare_threshold=0, application_name=APPLICATION_NAME
            )
        return await (await self._session.execute(query.encode(), parameters)).fetchone()

    async def _insert(self, table: str) -> None:
        history = self._history
        value = next(self._values)
        account = self._choose("accounts")
        while None in history.get_values(account):
            account = self._choose("accounts")
        history.in_doubt_inserts.add(value)
        row = await self._execute(_INSERT[table], id=account[1], value=value)
        assert row is not None
        history.in_doubt_inserts.remove(value)
        if (table, row[0]) in history.possible or row[0] <= history.count_initial_rows(table):
            history.wrong_results.append(f"an insert into {table} received the used ID {row[0]}")
        if table == "entries":
            self._inserted_entries[account[1]].append(row[0])
        self._acknowledge([(table, row[0])], value)

    async def _update(self, table: str) -> None:
        await self._change([self._choose(table)], _UPDATE[table], next(self._values))

    async def _delete(self, table: str) -> None:
        key = self._choose(table)
        entries = list[int]()
        if table == "accounts":
            initial, remainder = divmod(key[1], ACCOUNTS_PER_ENTRY)
            has_initial = remainder == 0 and key[1] <= self._history.rows
            entries = self._inserted_entries[key[1]] + [initial] * has_initial
        keys = [key, *(("entries", entry) for entry in entries)]
        await self._change(keys, f"DELETE FROM {table} WHERE id = %(id)s RETURNING id", None)

    async def _change(self, keys: list[RowKey], query: str, value: int | None) -> None:
        """Run a statement on the first of ``keys``, which gives all of them ``value`` if that row exists."""
        history = self._history
        expected = self._history.get_values(keys[0])
        try:
            row = await self._execute(query, id=keys[0][1], value=value or 0)
        except psycopg.Error:
            history.possible.update({key: history.get_values(key) | {value} for key in keys})
            raise
        if expected == {None} if row else None not in expected:
            history.wrong_results.append(f"a write {'found' if row else 'missed'} row {keys[0]}, expected {expected}")
        if row:
            self._acknowledge(keys, value)

    async def _read(self, table: str) -> None:
        key = self._choose(table)
        row = await self._execute(_SELECT[table], id=key[1])
        if (row[0] if row else None) not in (expected := self._history.get_values(key)):
            self._history.wrong_results.append(f"a read of row {key} returned {row}, expected a value in {expected}")

    def _acknowledge(self, keys: list[RowKey], value: int | None) -> None:
        self._history.acknowledged += 1
        self._history.possible.update({key: {value} for key in keys})
        if value is not None:
            self._written[keys[0][0]].append(keys[0][1])


async def compare_rows(dsn: str, history: History) -> tuple[int, list[str]]:
    """Check every row after the clients have stopped. Return the number of lost writes, and the problems."""
    lost = 0
    problems = history.wrong_results[:5]
    for table, column in _DIGESTED.items():
        expected = {key[1]: values for key, values in history.possible.items() if key[0] == table}
        initial = history.count_initial_rows(table)
        is_written = f"id = ANY ('{{{','.join(map(str, expected))}}}'::int8[])"
        rows = await fetch(dsn, f"SELECT id, value FROM {table} WHERE {is_written} OR value <> -id OR id > {initial}")
        found: dict[int, int] = dict(rows)
        wrong = [key for key, values in expected.items() if found.get(key) not in values]
        unknown = [key for key, value in found.items() if key not in expected and value not in history.in_doubt_inserts]
        query = f"SELECT count(*), count(*) FILTER (WHERE digest <> md5({column}::text)::uuid) FROM {table}"
        ((total, damaged),) = await fetch(dsn, query)
        missing = initial - sum(key <= initial for key in expected.keys() | found.keys()) - (total - len(found))
        counts = {
            f"differ from the acknowledged writes, such as IDs {wrong[:3]}": len(wrong),
            f"have a value that no client wrote, such as IDs {unknown[:3]}": len(unknown),
            "that no client wrote are missing or duplicated": abs(missing),
            f"have a wrong {column}": damaged,
        }
        problems += [f"{count} rows of {table} {text}" for text, count in counts.items() if count]
        lost += len(wrong)
    return lost, problems
