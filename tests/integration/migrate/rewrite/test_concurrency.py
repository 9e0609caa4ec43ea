"""Writes, DDL and interruptions during a rewrite, and before its undo."""

from __future__ import annotations

import asyncio
import random

import psycopg
import pytest

from holdfast.migrate.rewrite import steps
from holdfast.migrate.types import MigrationError, MigrationRefusedError
from tests.integration.migrate.rewrite.conftest import Database
from tests.support.proxy.fixtures import with_oldest_and_newest

pytestmark = [pytest.mark.live, with_oldest_and_newest]

WIDEN = "ALTER id TYPE bigint"
TABLE = """CREATE TABLE t (id int PRIMARY KEY, v int); CREATE INDEX ON t (v);
    INSERT INTO t SELECT n, n FROM generate_series(1, 200) n"""
ROWS_PER_WRITER = 500


def get_type(database: Database, column: str = "id") -> str:
    return str(database.query(f"SELECT pg_typeof((NULL::t).{column})::text")[0][0])


class Writer:
    """A client that changes its own rows at random and keeps the expected contents."""

    def __init__(self, number: int, seed: int) -> None:
        self.keys = range(number * ROWS_PER_WRITER, (number + 1) * ROWS_PER_WRITER)
        self.rows = {key: key for key in self.keys[::2]}
        self.isolation = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")[number]
        self.random = random.Random(seed * 10 + number)
        self.commits = 0
        self.is_stopping = False

    def change(self, rows: dict[int, int]) -> str:
        """Return a statement and apply it to ``rows``. Keys and unique values are reused."""
        first, second = self.random.sample(sorted(rows), 2)
        free_key = self.random.choice([key for key in self.keys if key not in rows])
        free_value = min(set(self.keys) - set(rows.values()))
        match self.random.randrange(4):
            case 0:
                rows[free_key] = free_value
                return f"INSERT INTO t VALUES ({free_key}, {free_value})"
            case 1:
                del rows[first]
                return f"DELETE FROM t WHERE id = {first}"
            case 2:
                rows[free_key] = rows.pop(first)
                return f"UPDATE t SET id = {free_key} WHERE id = {first}"
        rows[first], rows[second] = rows[second], rows[first]
        values = ((first, "NULL"), (second, rows[second]), (first, rows[first]))
        return "; ".join(f"UPDATE t SET v = {value} WHERE id = {key}" for key, value in values)

    async def run(self, database: Database) -> None:
        connection = await database.connect()
        while not self.is_stopping:
            rows = dict(self.rows)
            try:
                await connection.execute(f"BEGIN ISOLATION LEVEL {self.isolation}".encode())
                for _ in range(self.random.randint(1, 3)):
                    await connection.execute(self.change(rows).encode())
            except psycopg.errors.SerializationFailure as error:
                # These sessions bypass the proxy, so one may have waited for the swap with its snapshot.
                if "concurrent rewrite" not in str(error):
                    raise
                await connection.rollback()
                continue
            if self.random.random() < 0.1:
                await connection.rollback()
            else:
                await connection.commit()
                self.rows, self.commits = rows, self.commits + 1
            await asyncio.sleep(0.003)


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.extended) for n in range(1, 6))])
async def test_random_writers_lose_nothing_through_interruptions_swap_and_undo(
    database: Database, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steps, "_CHANGES_PER_BATCH", 200)
    database.execute("CREATE TABLE t (id int PRIMARY KEY, v int UNIQUE)")
    database.execute(f"INSERT INTO t SELECT n, n FROM generate_series(0, {3 * ROWS_PER_WRITER - 1}, 2) n")
    writers, rewrite = [Writer(n, seed) for n in range(3)], database.rewrite(f"{WIDEN}, ALTER v TYPE numeric")
    chance = random.Random(seed)

    async with asyncio.TaskGroup() as group:
        for writer in writers:
            group.create_task(writer.run(database))
        for action, expected_type in ((rewrite.run, "bigint"), (rewrite.undo, "integer")):
            limit_s = 0.02
            while not (await asyncio.wait([task := asyncio.create_task(action())], timeout=limit_s))[0]:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)
                limit_s *= chance.uniform(1.2, 2)
            task.result()
            assert (await database.context.session.read("SELECT pg_typeof((NULL::t).id)::text")) == [(expected_type,)]
            goals = [(writer, writer.commits + 20) for writer in writers]
            while any(writer.commits < goal for writer, goal in goals):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        for writer in writers:
            writer.is_stopping = True

    assert database.query("TABLE t ORDER BY 1") == sorted(row for writer in writers for row in writer.rows.items())


async def test_unique_values_exchanged_across_batches_of_the_log_are_applied(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steps, "_CHANGES_PER_BATCH", 1)
    database.execute(f"{TABLE}; ALTER TABLE t ADD UNIQUE (v)")
    exchange = "UPDATE t SET v = 0 WHERE id = 1; UPDATE t SET v = 1 WHERE id = 2; UPDATE t SET v = 2 WHERE id = 1"
    database.execute_at("verifying", exchange)
    await database.rewrite(WIDEN).run()
    assert database.query("TABLE t ORDER BY 1 LIMIT 3") == [(1, 2), (2, 1), (3, 3)]


async def test_truncate_and_replica_sessions_are_recorded_in_both_directions(database: Database) -> None:
    database.execute(TABLE)
    rewrite = database.rewrite(WIDEN)
    database.execute_at("verifying", "INSERT INTO t VALUES (0, 0); TRUNCATE t; INSERT INTO t VALUES (5, 50)")
    await rewrite.run()
    assert database.query("TABLE t") == [(5, 50)]
    database.superuser.execute("SET session_replication_role = replica; TRUNCATE t; INSERT INTO t VALUES (6, 60)")
    await rewrite.undo()
    assert (database.query("TABLE t"), get_type(database)) == ([(6, 60)], "integer")


@pytest.mark.parametrize(
    ("actions", "row", "message"),
    [
        pytest.param("ALTER v TYPE smallint", "(0, 70000)", "smallint out of range", marks=pytest.mark.extended),
        ("ALTER id TYPE smallint", "(70000, 0)", "smallint out of range"),
        (f"{WIDEN}, ADD UNIQUE (v)", "(0, 1)", r"Key \(v\)=\(1\) already exists"),
    ],
)
async def test_row_that_the_new_table_rejects_stops_the_migration_and_not_the_client(
    database: Database, actions: str, row: str, message: str
) -> None:
    database.execute(TABLE)
    database.execute_at("verifying", f"INSERT INTO t VALUES {row}")
    with pytest.raises(MigrationError, match=message):
        await database.rewrite(actions).run()
    database.execute(f"DELETE FROM t WHERE (id, v) = {row}")
    await database.rewrite(actions).run()
    assert database.query("SELECT count(*), sum(v) FROM t") == [(200, 20100)]


async def test_undo_is_refused_while_a_value_does_not_fit_the_old_type(database: Database) -> None:
    database.execute("CREATE TABLE t (id int PRIMARY KEY, cents int, f bool); INSERT INTO t VALUES (1, 150), (2, 250)")
    rewrite = database.rewrite(f"{WIDEN}, ALTER cents TYPE numeric USING cents / 100.0, ALTER f TYPE int USING f::int")
    await rewrite.run()
    for write, message, correction in (
        ("INSERT INTO t VALUES (5000000000)", "'5000000000' of row .* column id", "DELETE FROM t WHERE id > 2"),
        ("UPDATE t SET cents = 7 WHERE id = 1", r"'7' of row \(1\) .* cents", "UPDATE t SET cents = 1.5 WHERE id = 1"),
        ("UPDATE t SET f = 2", "'2' of row .* column f", "UPDATE t SET f = 1"),
    ):
        database.execute(write)
        with pytest.raises(MigrationRefusedError, match=message):
            await rewrite.undo()
        database.execute(correction)
    await rewrite.undo()
    assert database.query("TABLE t ORDER BY 1") == [(1, 150, True), (2, 250, True)]


async def test_conversion_uses_the_settings_of_the_first_session(database: Database) -> None:
    database.execute("CREATE TABLE t (id int, at timestamp, noise int, PRIMARY KEY (id, at)); CREATE INDEX ON t (at)")
    database.execute("INSERT INTO t VALUES (1, '2020-01-01 12:00'); SET TimeZone = 'America/Lima'")
    rewrite = database.rewrite("ALTER at TYPE timestamptz, ALTER noise TYPE float USING random()")
    await database.context.session.use_settings(("SET TimeZone = 'Asia/Tokyo'",))
    database.execute_at("building", "INSERT INTO t VALUES (2, '2020-01-01 12:00'); COMMIT; SELECT 1 / 0")
    with pytest.raises(MigrationError, match="division by zero"):
        await rewrite.run()
    await database.context.session.use_settings(("SET TimeZone = 'UTC'",))
    await rewrite.run()
    assert database.query("SELECT id FROM t WHERE at = '2020-01-01 12:00+09' ORDER BY 1") == [(1,), (2,)]


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("CREATE INDEX late ON t (v, id); GRANT SELECT ON t TO other", r"\(late, options, comment or privileges\)"),
        ("ALTER TABLE t DISABLE TRIGGER USER; ALTER TABLE t ENABLE TRIGGER USER", "was disabled or dropped"),
        ("ALTER TABLE t ALTER v TYPE int USING v + 1", "200 rows differ from the 200 rows of the copy"),
    ],
)
async def test_ddl_during_the_copy_prevents_the_swap(database: Database, statement: str, message: str) -> None:
    database.execute(TABLE)
    rewrite = database.rewrite(WIDEN)
    database.execute_at("verifying", statement)
    with pytest.raises(MigrationError, match=message):
        await rewrite.run()
    await rewrite.undo()
    assert get_type(database) == "integer"
    assert database.query("SELECT count(*) FROM pg_trigger") == [(0,)]


@pytest.mark.extended
async def test_swap_waits_for_a_snapshot_that_would_not_see_the_copy(database: Database) -> None:
    database.execute(TABLE)
    database.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    is_waiting, expected = asyncio.Event(), f"waiting: process {database.owner.info.backend_pid} has a snapshot"
    database.on_message = lambda message: is_waiting.set() if message.startswith(expected) else None
    async with asyncio.TaskGroup() as group, asyncio.timeout(60):
        group.create_task(database.rewrite(WIDEN).run())
        await is_waiting.wait()
        assert database.owner.execute("SELECT count(*) FROM t").fetchall() == [(200,)]
        database.execute("COMMIT")
    assert get_type(database) == "bigint"


async def test_write_with_a_snapshot_from_before_the_swap_gets_a_serialization_failure(database: Database) -> None:
    """The swap ignores this session for its name, as it does one that waits for the swap's lock."""
    database.execute(f"{TABLE}; SET application_name = '{database.context.session.application_name}'")
    database.execute_at("verifying", "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    await database.rewrite(WIDEN).run()
    with pytest.raises(psycopg.errors.SerializationFailure, match="concurrent rewrite of t"):
        database.execute("DELETE FROM t")


@pytest.mark.extended
async def test_overflow_in_the_copy_names_the_range_of_keys(database: Database) -> None:
    database.execute(f"{TABLE}; UPDATE t SET v = 70000 WHERE id = 150")
    with pytest.raises(MigrationError, match=r"smallint out of range in a row with a key above \('100'\) and up to"):
        await database.rewrite("ALTER v TYPE smallint").run()
