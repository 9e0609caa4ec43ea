"""The manual's recipe for renaming a column, while two versions of an application write."""

import contextlib
import itertools
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from holdfast.features.migrate.types import MigrationState
from tests.support.features.migrate.database import Database, db, scratch, server
from tests.support.features.migrate.manual import read_sql_blocks
from tests.support.features.migrate.schemas import dump_schema
from tests.support.proxy.fixtures import bin_dir, template, with_oldest_and_newest

__all__ = ["bin_dir", "db", "scratch", "server", "template"]
pytestmark = [pytest.mark.live, with_oldest_and_newest]

SCHEMA, *STEPS = read_sql_blocks("renaming-columns.md")
RECIPE = "".join(STEPS)
ROWS = "INSERT INTO users SELECT n, 'user' || n FROM generate_series(1, 3000) n"


class Application:
    """Writers that record what they have committed. All of them append to the same few rows."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self._ids = itertools.count(10_000)
        self._names = {n: f"user{n}" for n in range(1, 3001)}
        self._updates: list[int] = []

    def list_expected(self) -> list[tuple[int, str, int]]:
        counts = Counter(self._updates)
        return [(key, name + "+" * counts[key], 1 + counts[key]) for key, name in sorted(self._names.items())]

    @contextlib.contextmanager
    def run(self, column: str) -> Iterator[None]:
        """Write before, during and after the block, with the same prepared statements."""
        stop = threading.Event()
        with (
            psycopg.connect(self._db.dsn, autocommit=True, prepare_threshold=0) as client,
            ThreadPoolExecutor() as pool,
        ):

            def write_until_stopped() -> None:
                while not stop.wait(0.005):
                    self._write(client, column)

            for _ in range(20):
                self._write(client, column)
            writer = pool.submit(write_until_stopped)
            try:
                yield
            finally:
                stop.set()
                writer.result()
            self._write(client, column)

    def _write(self, client: psycopg.Connection, column: str) -> None:
        named = next(self._ids)
        unnamed = next(self._ids)
        insert = f"INSERT INTO users (id, {column}) VALUES (%s, %s)"
        assert client.execute(f"{insert} RETURNING {column}".encode(), [named, " new "]).fetchall() == [("new",)]
        client.execute("INSERT INTO users (id) VALUES (%s)", [unnamed])
        self._names |= {named: "new", unnamed: "anonymous"}
        with pytest.raises(psycopg.errors.NotNullViolation):
            client.execute(insert.encode(), [0, None])
        shared = 1 + named % 3 * 1400
        client.execute(f"UPDATE users SET {column} = {column} || '+ ' WHERE id = %s".encode(), [shared])
        upsert = f"{insert} ON CONFLICT (id) DO UPDATE SET {column} = users.{column} || excluded.{column}"
        client.execute(upsert.encode(), [named, "+"])
        self._updates += [shared, named]


async def test_both_versions_write_and_the_result_is_that_of_a_plain_rename(db: Database) -> None:
    db.psql(SCHEMA + ROWS)
    reference = db.copy()
    application = Application(db)
    with contextlib.ExitStack() as new_version:
        with application.run("name"):
            result = await db.run(RECIPE)
            assert result.state is MigrationState.AWAITING_CONTRACT
            assert [step.warning for step in result.steps if step.warning] == []
            new_version.enter_context(application.run("full_name"))
        assert db.query("SELECT id FROM users WHERE name IS DISTINCT FROM full_name") == []
        await db.run(RECIPE, contract=True, restore_point=False)
    assert db.query("SELECT id, full_name, revision FROM users ORDER BY id") == application.list_expected()
    reference.psql("ALTER TABLE users RENAME name TO full_name")
    expected = dump_schema(db.server.bin_dir, reference.dsn).replace("NEW.name", "NEW.full_name")
    assert dump_schema(db.server.bin_dir, db.dsn) == expected


async def test_going_back_keeps_what_the_new_version_wrote(db: Database) -> None:
    db.psql(SCHEMA + ROWS)
    before = dump_schema(db.server.bin_dir, db.dsn)
    application = Application(db)
    await db.run(RECIPE)
    with application.run("full_name"):
        await db.abort()
    contract = STEPS[-1]
    await db.run(contract[contract.index("BEGIN") : contract.index("ALTER TABLE users RENAME")] + "COMMIT")
    assert db.query("SELECT id, name, revision FROM users ORDER BY id") == application.list_expected()
    assert dump_schema(db.server.bin_dir, db.dsn) == before


@pytest.mark.parametrize(
    ("declared", "default", "first", "second"),
    [("numeric", "0", "1.0", "1.00"), ("timestamp(0)", "now()", "2020-01-01 00:00:00", "2021-01-01 00:00:00")],
)
async def test_equal_values_and_rounded_defaults_lose_no_write(
    db: Database, declared: str, default: str, first: str, second: str
) -> None:
    db.psql(f"CREATE TABLE users (id int, name {declared} DEFAULT {default})")
    steps = "".join(STEPS[:2]).replace("full_name text", f"full_name {declared}").replace("'anonymous'", default)
    db.psql(f"{steps} COMMIT")
    assert db.query(f"INSERT INTO users (name) VALUES ('{first}') RETURNING name::text") == [(first,)]
    assert db.query(f"UPDATE users SET full_name = '{second}' RETURNING name::text") == [(second,)]
