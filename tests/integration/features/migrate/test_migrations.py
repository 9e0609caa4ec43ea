"""A migration gives the result of psql, exactly once, or is refused before it changes anything."""

import asyncio
import itertools
from dataclasses import replace
from functools import partial
from unittest import mock

import psycopg
import pytest

from holdfast.api.procedure.runner import list_procedures
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.types import Method, MigrationError, MigrationRefusedError, MigrationState
from tests.support.features.migrate.database import Database, db, scratch, server
from tests.support.features.migrate.manual import read_sql_blocks
from tests.support.proxy.fixtures import bin_dir, template, with_oldest_and_newest

__all__ = ["bin_dir", "db", "scratch", "server", "template"]
pytestmark = [pytest.mark.live, with_oldest_and_newest]

TABLES = """
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE item (id int PRIMARY KEY, parent_id int, n int DEFAULT 0, "Näme" text, at timestamptz DEFAULT 'epoch');
CREATE TABLE event (at int, kind text) PARTITION BY RANGE (at);
CREATE TABLE event_1 PARTITION OF event FOR VALUES FROM (0) TO (100);
CREATE TABLE event_2 PARTITION OF event DEFAULT;
CREATE TABLE log (id serial, note text);
INSERT INTO parent SELECT generate_series(1, 250);
INSERT INTO item SELECT i, i, 0, i FROM generate_series(1, 250) i;
INSERT INTO event SELECT i, 'a' FROM generate_series(1, 250) i;
"""
PREBUILT = """
BEGIN;
ALTER TABLE item ADD note text;
CREATE UNIQUE INDEX "ünique" ON item (lower("Näme")) INCLUDE (n) WHERE n >= 0;
ALTER TABLE item ADD FOREIGN KEY (parent_id) REFERENCES parent DEFERRABLE, ADD CHECK (n >= 0), ALTER n SET NOT NULL;
CREATE INDEX ON event (kind);
ALTER TABLE item DROP COLUMN id, ADD PRIMARY KEY (parent_id) WITH (fillfactor = 80);
UPDATE item SET note = 'first' WHERE parent_id = 1;
COMMIT;
CREATE INDEX CONCURRENTLY ON item (n);
"""
AS_WRITTEN = """
CREATE SCHEMA other;
SET search_path = other, public;
BEGIN;
SET TRANSACTION ISOLATION LEVEL REPEATABLE READ;
CREATE TABLE archive (LIKE item);
INSERT INTO archive SELECT * FROM item WHERE id < 100 AND at < now();
SAVEPOINT s; DELETE FROM archive; ROLLBACK TO s;
DELETE FROM item WHERE id < 100 AND at < now();
COMMIT;
BEGIN; DELETE FROM item; ROLLBACK;
VACUUM item;
DO $$ BEGIN ASSERT EXISTS (TABLE item); INSERT INTO log (note) VALUES ('a'); COMMIT; END $$;
GRANT SELECT ON archive TO other;
-- holdfast: direct
VACUUM FULL item;
"""
MOVE_COLUMN = (
    "BEGIN; ALTER TABLE item ADD cents int; UPDATE item SET cents = (SELECT n * 100); ALTER TABLE item DROP n; COMMIT"
)
COUNT = "UPDATE item SET n = n + 1"


class KilledError(Exception):
    """The end of the command."""


@pytest.fixture(autouse=True)
def _create_tables(db: Database) -> None:
    db.query(TABLES)


@pytest.mark.parametrize(
    ("script", "method"), [(PREBUILT, Method.PREBUILT), (AS_WRITTEN, Method.AS_WRITTEN)], ids=["prebuilt", "as-written"]
)
async def test_result_is_that_of_psql(db: Database, script: str, method: Method) -> None:
    direct = db.copy()
    direct.psql(script)
    assert {step.method for step in (await db.run(script)).steps} == {method}
    assert (await db.run(script)).state is MigrationState.ALREADY_APPLIED
    assert db.dump() == direct.dump()


async def test_refused_file_changes_nothing(db: Database) -> None:
    before = db.dump()
    for script, message in {
        MOVE_COLUMN: "line 2: it would block clients while it reads public.item.*so that line 2.*holdfast: direct",
        "BEGIN; ALTER TABLE event ADD c int; CREATE INDEX ON event (c); COMMIT": "event is partitioned",
        "ALTER TABLE item ADD c int DEFAULT 1 REFERENCES parent": "changes the values that foreign key",
        "DO $$ BEGIN CREATE INDEX ON item (n); END $$": "no online form",
        "VACUUM FULL item": "no online form",
        "UPDATE item SET missing = 1": 'line 2: column "missing"',
        "-- holdfast: batch\nUPDATE item SET id = -id": "cannot run in batches",
    }.items():
        with pytest.raises(MigrationRefusedError, match=message):
            await db.run(f"CREATE TABLE first ();\n{script}")
    assert db.dump() == before
    assert await list_procedures(db.cluster) == []


async def test_archived_rows_are_moved_in_one_transaction(db: Database) -> None:
    await db.run(
        """BEGIN; UPDATE item SET at = now() + (id - 100) * interval '1 us';
        CREATE TABLE archive AS SELECT * FROM item WHERE at < now(); DELETE FROM item WHERE at < now(); COMMIT"""
    )
    assert db.query("SELECT count(*), (SELECT count(*) FROM archive) FROM item") == [(151, 99)]


async def test_moved_column_of_a_small_table_keeps_a_concurrent_write(db: Database) -> None:
    db.limits = replace(db.limits, large_table_bytes=8192)
    with psycopg.connect(db.dsn) as client:
        client.execute("UPDATE item SET n = 5 WHERE id = 1")
        db.hooks[f"waiting: the lock on public.item is held by process {client.info.backend_pid}"] = client.commit
        await db.run(MOVE_COLUMN)
    assert db.query("SELECT cents FROM item WHERE id = 1") == [(500,)]


async def test_code_gives_way_to_clients_although_it_catches_every_error(db: Database) -> None:
    script = "DO $$ BEGIN ALTER TABLE item ADD c int; EXCEPTION WHEN OTHERS OR query_canceled THEN NULL; END $$"
    with psycopg.connect(db.dsn) as holder:
        holder.execute("TABLE item")
        is_waiting = asyncio.Event()
        db.hooks["waiting: the lock"] = is_waiting.set
        command = asyncio.create_task(db.run(script, direct=True))
        await is_waiting.wait()
        await asyncio.to_thread(db.query, "TABLE item")
    await command
    assert db.query("SELECT c FROM item LIMIT 1") == [(None,)]


async def test_retries_leave_no_gap_in_a_sequence(db: Database) -> None:
    with psycopg.connect(db.dsn) as holder:
        holder.execute("TABLE item")
        db.hooks["waiting: the lock"] = holder.commit
        await db.run("INSERT INTO log DEFAULT VALUES; ALTER TABLE item ADD c int", single_transaction=True)
    assert db.query("SELECT id FROM log") == [(1,)]


@pytest.mark.parametrize("failure", [KilledError(), psycopg.OperationalError("lost")], ids=["killed", "disconnected"])
async def test_each_transaction_and_batch_runs_once_if_interrupted_at_its_commit(
    db: Database, failure: Exception
) -> None:
    script = f"SET app.step = 10; {COUNT};\n-- holdfast: batch\n{COUNT} * current_setting('app.step')::int; {COUNT}"
    execute = MigrationSession.execute
    commits = itertools.cycle((False, True))

    async def interrupt(session: MigrationSession, query: str) -> int:
        if query != "COMMIT" or await session.fetch("SELECT pg_current_xact_id_if_assigned()") == [(None,)]:
            return await execute(session, query)
        if next(commits):
            await execute(session, query)
        raise failure

    result = None
    with mock.patch.object(MigrationSession, "execute", interrupt):
        while result is None:
            try:
                result = await db.run(script, direct=True)
            except KilledError:
                continue
    assert db.query("SELECT n, count(*) FROM item GROUP BY n") == [(12, 250)]


async def test_lost_temporary_table_is_not_taken_for_a_permanent_one(db: Database) -> None:
    script = "CREATE TEMPORARY TABLE item ();\nDROP TABLE item"
    db.hooks["line 2"] = mock.Mock(side_effect=KilledError)
    with pytest.raises(KilledError):
        await db.run(script, direct=True)
    with pytest.raises(MigrationRefusedError, match="temporary objects"):
        await db.run(script, direct=True)


async def test_failed_file_can_be_corrected_only_after_its_committed_part(db: Database) -> None:
    with pytest.raises(MigrationError, match=r"is duplicated.*earlier transactions are committed"):
        await db.run(f"{COUNT}; CREATE UNIQUE INDEX ON item (n)")
    assert db.query("SELECT relname FROM pg_class WHERE relname ~ 'holdfast'") == []
    with pytest.raises(MigrationRefusedError, match="has been applied has changed"):
        await db.run("SELECT 1; SELECT 2")
    await db.run(f"{COUNT}; CREATE INDEX ON item (n)", direct=True)
    assert db.query("SELECT DISTINCT n FROM item") == [(1,)]


async def test_abort_keeps_moved_rows(db: Database) -> None:
    script = """CREATE TABLE moved AS WITH m AS (DELETE FROM item WHERE id > 50 RETURNING id) TABLE m;
        -- holdfast: contract
        ALTER TABLE item DROP n"""
    assert (await db.run(script)).state is MigrationState.AWAITING_CONTRACT
    await db.abort()
    assert db.query("SELECT count(n), (SELECT count(*) FROM moved) FROM item") == [(50, 200)]
    assert await list_procedures(db.cluster) == []


async def test_progress_is_in_no_table_that_a_role_could_edit_or_a_publication_carry(db: Database) -> None:
    db.query("CREATE PUBLICATION everything FOR ALL TABLES", "postgres")
    published = partial(db.query, "SELECT tablename FROM pg_publication_tables ORDER BY 1")
    seen = [published()]
    db.hooks["building"] = lambda: seen.append(published())
    script = "CREATE INDEX ON item (id);\n-- holdfast: contract\nALTER TABLE item DROP n"
    await db.run(script, path="/file.sql")
    assert seen == [published(), published()]
    with pytest.raises(MigrationRefusedError, match="its file has changed"):
        await db.call(lambda migration: migration.contract(lambda _: f"{script}, DROP id"))
    assert (await db.call(lambda migration: migration.contract(lambda _: script))).state is MigrationState.FINISHED
    assert db.query("SELECT FROM pg_attribute WHERE attrelid = 'item'::regclass AND attname = 'n'") == []


async def test_examples_of_the_manual_give_the_result_of_psql(db: Database) -> None:
    db.query(
        """CREATE TABLE orders (id int PRIMARY KEY, legacy text, customer_id int);
        INSERT INTO orders VALUES (1, '', 1);
        CREATE TABLE customers (id int PRIMARY KEY, region text); INSERT INTO customers VALUES (1, 'north');
        CREATE TABLE items (id int PRIMARY KEY, order_id int REFERENCES orders); INSERT INTO items VALUES (1, 1)"""
    )
    blocks = read_sql_blocks("migrations.md")
    (atomic,) = (block for block in blocks if block.startswith("BEGIN;") and "customers" in block)
    with pytest.raises(MigrationRefusedError, match="split it so that line 3"):
        await db.run(atomic)
    script = "".join(block for block in blocks if block != atomic)
    direct = db.copy()
    direct.psql(script)
    assert {step.method for step in (await db.run(script, contract=True)).steps} == set(Method)
    assert db.dump() == direct.dump()


async def test_batches_change_the_same_rows_as_one_statement(db: Database) -> None:
    await db.run(
        f"-- holdfast: batch\n{COUNT} WHERE id <= 10 OR id > 240;\n"
        "-- holdfast: batch\nDELETE FROM item i USING parent p WHERE p.id = i.parent_id AND p.id % 2 = 0"
    )
    assert db.query("SELECT n, count(*) FROM item GROUP BY n ORDER BY n") == [(0, 115), (1, 10)]
