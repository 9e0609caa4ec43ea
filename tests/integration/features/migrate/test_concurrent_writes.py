"""Writes during a migration are neither lost, nor rejected if they are valid both before and after it."""

from functools import partial
from typing import Any
from unittest import mock

import pytest

from holdfast.features.migrate import key_log
from holdfast.features.migrate.key_log import KeyLog
from holdfast.features.migrate.types import MigrationError, MigrationRefusedError
from tests.support.features.migrate.database import Database, db, scratch, server
from tests.support.proxy.fixtures import bin_dir, template, with_oldest_and_newest

__all__ = ["bin_dir", "db", "scratch", "server", "template"]
pytestmark = [pytest.mark.live, with_oldest_and_newest]

TABLES = """
CREATE TABLE p (id int PRIMARY KEY, factor int DEFAULT 100);
CREATE TABLE c (id int PRIMARY KEY, p int, n int);
INSERT INTO p SELECT generate_series(1, 9);
INSERT INTO c SELECT i, 1 + i % 5, 0 FROM generate_series(1, 2000) i;
GRANT ALL ON p, c TO other;
"""
CASCADE = "ALTER TABLE c ADD FOREIGN KEY (p) REFERENCES p ON DELETE CASCADE ON UPDATE CASCADE"


def extended(*values: str) -> Any:
    return pytest.param(*values, marks=pytest.mark.extended)


def write_before_lock(db: Database, writes: str) -> Any:
    """Return a patch that commits ``writes`` after the transaction has begun, directly before it locks the tables."""
    finish = KeyLog.finish
    pending = [writes]

    async def write_and_finish(log: KeyLog) -> None:
        if pending and log._session.dsn == db.dsn:
            db.query(pending.pop(), "postgres")
        await finish(log)

    return mock.patch.object(KeyLog, "finish", write_and_finish)


@pytest.mark.parametrize(
    "write",
    [
        "DELETE FROM p WHERE id = 1",
        extended("UPDATE p SET id = 99 WHERE id = 1"),
        extended("INSERT INTO c VALUES (0, 99)"),
        extended("SET session_replication_role = replica; UPDATE c SET p = 99 WHERE id = 1"),
    ],
)
async def test_orphan_of_the_last_moment_fails_the_migration_and_not_the_client(db: Database, write: str) -> None:
    db.query(f"{TABLES} ALTER DATABASE {db.name} SET default_transaction_isolation = 'repeatable read'")
    direct = db.copy()
    direct.query(write, "postgres")
    with write_before_lock(db, write), pytest.raises(MigrationError, match=r"row of public.c violates.*Nothing has"):
        await db.run(CASCADE)
    assert db.dump() == direct.dump()


async def test_client_may_delete_the_referenced_row_first(db: Database) -> None:
    db.query(TABLES)
    direct = db.copy()
    writes = """SET ROLE other; BEGIN; DELETE FROM p WHERE id = 1; COMMIT; DELETE FROM c WHERE p = 1;
        INSERT INTO c VALUES (0, NULL), (-1, 7), (-2, 8); DELETE FROM c WHERE p = 8; DELETE FROM p WHERE id = 8"""
    direct.psql(f"{writes}; RESET ROLE; {CASCADE}")
    with write_before_lock(db, writes):
        await db.run(CASCADE)
    assert db.dump() == direct.dump()


@pytest.mark.extended
async def test_slow_examination_releases_its_lock_and_is_repeated(
    db: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    db.query(TABLES)
    set_timeout = partial(monkeypatch.setattr, key_log, "MIGRATION_KEY_CHECK_TIMEOUT_MS")
    db.hooks["examining"] = partial(set_timeout, 20)
    db.hooks["waiting: public.c may need an index"] = partial(set_timeout, 60_000)
    with write_before_lock(db, "INSERT INTO c SELECT -i, 1 FROM generate_series(1, 50000) i"):
        await db.run(CASCADE)
    assert not db.hooks


@pytest.mark.extended
@pytest.mark.parametrize("write", ["TRUNCATE p", "ALTER TABLE p DISABLE TRIGGER USER; DELETE FROM p"])
async def test_write_that_the_log_misses_fails_before_the_commit(db: Database, write: str) -> None:
    db.query(TABLES)
    db.hooks["examining"] = partial(db.query, write)
    with pytest.raises(MigrationError, match=r"truncated or altered.*Nothing has changed"):
        await db.run(CASCADE)


@pytest.mark.extended
async def test_key_to_a_table_with_hidden_rows_is_refused(db: Database) -> None:
    db.query(f"{TABLES} ALTER TABLE p ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
    with pytest.raises(MigrationRefusedError, match=r"row-level security.*NOT VALID"):
        await db.run(CASCADE)


@pytest.mark.extended
@pytest.mark.parametrize("orphan", ["'b', 'a', 'xy', 1, 'k'", "'a', 'a', 'xz', 1, 'k'", "'a', NULL, 'xy', 1, 'k'"])
async def test_keys_are_compared_as_postgresql_does(db: Database, orphan: str) -> None:
    key = "FOREIGN KEY (a, b, c, d, e) REFERENCES p MATCH FULL"
    db.query("""
        CREATE EXTENSION citext; CREATE TYPE e AS ENUM ('a'); CREATE DOMAIN d AS int;
        CREATE TABLE p (a citext, b e, c char(3), d numeric, e text COLLATE "C", PRIMARY KEY (a, b, c, d, e));
        CREATE TABLE c (a citext, b e, c varchar, d d, e text COLLATE "POSIX");
        INSERT INTO p VALUES ('a', 'a', 'xy', 1, 'k')""")
    rows = "INSERT INTO c VALUES ('A', 'a', 'xy ', 1, 'k'), (NULL, NULL, NULL, NULL, NULL); UPDATE c SET a = upper(a)"
    db.query(rows)
    with write_before_lock(db, rows):
        await db.run(f"ALTER TABLE c ADD CONSTRAINT k {key} ON DELETE CASCADE")
    db.query(f"SET session_replication_role = replica; INSERT INTO c VALUES ({orphan})", "postgres")
    with pytest.raises(MigrationError, match=r"row of public.c violates.*Nothing has changed"):
        await db.run(f"ALTER TABLE c DROP CONSTRAINT k, ADD {key}")


@pytest.mark.extended
async def test_insert_that_relies_on_the_new_default_is_not_rejected(db: Database) -> None:
    db.query(TABLES)
    db.hooks["verifying"] = partial(db.psql, "INSERT INTO c VALUES (0); UPDATE c SET n = 1 WHERE id = 0")
    await db.run("ALTER TABLE c ALTER n SET DEFAULT 0, ALTER n SET NOT NULL")
    assert db.query("SELECT n FROM c WHERE id = 0") == [(1,)]


@pytest.mark.extended
async def test_partition_bound_is_not_computed_from_the_empty_table(db: Database) -> None:
    db.query(f"""{TABLES} CREATE TABLE parts (id int8) PARTITION BY LIST (id);
        CREATE TABLE small (id int PRIMARY KEY);
        CREATE FUNCTION f() RETURNS int8 LANGUAGE sql AS $$SELECT count(*) FROM small$$""")
    script = """CREATE TABLE part PARTITION OF parts FOR VALUES IN (f()); DELETE FROM small WHERE id < 0;
        ALTER TABLE c ADD x int UNIQUE"""
    with pytest.raises(MigrationError, match="being replaced"):
        await db.run(script, single_transaction=True)
