"""Files whose hazard shows neither on empty tables nor in an uninterrupted session."""

from dataclasses import replace
from operator import methodcaller
from unittest import mock

import psycopg
import pytest

from holdfast.features.migrate.types import MigrationError, MigrationRefusedError, MigrationState
from tests.support.features.migrate.database import Database, db, scratch, server
from tests.support.proxy.fixtures import bin_dir, template, with_oldest_and_newest

__all__ = ["bin_dir", "db", "scratch", "server", "template"]
pytestmark = [pytest.mark.live, with_oldest_and_newest]

TABLES = """
CREATE TABLE t (tenant int, id int, a bool, b bool, PRIMARY KEY (tenant, id));
INSERT INTO t SELECT 1, generate_series(1, 50), true, false;
CREATE TABLE small (id int);
"""
WIDEN = "ALTER TABLE t ALTER id TYPE bigint"
CONTRACT = "\n-- holdfast: contract\n"
REFUSED = {
    "batch-parentheses": ("", "-- holdfast: batch\nDELETE FROM t WHERE (a OR b) IS NULL", "parser"),
    "using-parentheses": ("", "ALTER TABLE t ALTER a TYPE text USING (a OR b) IS NULL", "parser"),
    "key-prefix": (
        "",
        "BEGIN; ALTER TABLE t ADD c int; UPDATE t SET c = (SELECT 1) WHERE tenant = 1; COMMIT",
        "reads public.t",
    ),
    "loop": (
        "",
        "DO $$ DECLARE i int; BEGIN LOCK t; FOR i IN TABLE small LOOP UPDATE public.t SET a = b; END LOOP; END $$",
        "reads public.t",
    ),
    "filled-table": (
        "",
        "BEGIN; CREATE TABLE u AS TABLE t; DROP TABLE t; ALTER TABLE u RENAME TO t; CREATE INDEX ON t (a); COMMIT",
        "reads public.u",
    ),
    "check-with-clock": ("ALTER TABLE t ADD at timestamptz CHECK (at > now())", WIDEN, "t_at_check"),
    "check-with-search-path": (
        """CREATE FUNCTION g() RETURNS bool RETURN true;
        CREATE FUNCTION f(bool) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN g(); END';
        ALTER TABLE t ADD CHECK (f(a))""",
        WIDEN,
        "SET search_path",
    ),
    "role": (
        "CREATE SCHEMA s AUTHORIZATION other; ALTER TABLE t SET SCHEMA s; ALTER TABLE s.t OWNER TO other",
        "SET ROLE other; ALTER TABLE s.t ALTER id TYPE bigint",
        "other lacks CREATE on the database",
    ),
    "batch-with-policy": (
        "ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
        "-- holdfast: batch\nUPDATE t SET a = b",
        "row-level security",
    ),
    "owner": ("GRANT CREATE ON SCHEMA public TO other", f"ALTER TABLE t OWNER TO other; {WIDEN}", "changes the owner"),
}


@pytest.fixture(autouse=True)
def _create_tables(db: Database) -> None:
    db.query(TABLES)


@pytest.mark.parametrize(("setup", "script", "message"), REFUSED.values(), ids=REFUSED)
async def test_file_is_refused_before_its_first_statement(db: Database, setup: str, script: str, message: str) -> None:
    db.query(setup)
    with pytest.raises(MigrationRefusedError, match=message):
        await db.run(f"DROP TABLE small; CREATE TABLE small ();\n{script}")
    assert db.query("SELECT id FROM small") == []


async def test_only_an_event_trigger_that_would_fire_prevents_a_rewrite(db: Database) -> None:
    db.query("CREATE FUNCTION log_ddl() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END'", "postgres")
    for name, tag in (("idle", "CREATE EXTENSION"), ("used", "CREATE TABLE")):
        trigger = f"CREATE EVENT TRIGGER {name} ON ddl_command_end WHEN TAG IN ('{tag}') EXECUTE FUNCTION log_ddl()"
        db.query(trigger, "postgres")
    with pytest.raises(MigrationRefusedError, match="event trigger used"):
        await db.run(WIDEN)


async def test_rows_that_postgresql_accepts_are_not_taken_for_violations(db: Database) -> None:
    db.query(
        """CREATE EXTENSION citext;
        CREATE TABLE p (id int UNIQUE, email citext UNIQUE, code char(3) UNIQUE, name text COLLATE "C" UNIQUE);
        CREATE TABLE c (id int, email citext, code text, name text COLLATE "POSIX"); CREATE TABLE old () INHERITS (c);
        INSERT INTO p VALUES (1, 'Ann', 'a', 'n'); INSERT INTO c VALUES (1, 'ann', 'a  ', 'n');
        INSERT INTO old VALUES (-1)"""
    )
    keys = (f"ADD FOREIGN KEY ({name}) REFERENCES p ({name})" for name in ("id", "email", "code", "name"))
    await db.run(f"ALTER TABLE c ADD CHECK (id > 0) NO INHERIT, {', '.join(keys)}")
    assert db.query("SELECT count(*) FROM pg_constraint WHERE conrelid = 'c'::regclass AND convalidated") == [(5,)]


async def test_small_partitions_count_together(db: Database) -> None:
    db.limits = replace(db.limits, large_table_bytes=8192)
    partitions = "".join(f"CREATE TABLE p{n} PARTITION OF p FOR VALUES IN ({n});" for n in range(9))
    db.query(f"CREATE TABLE p (k int, v int) PARTITION BY LIST (k); {partitions}")
    db.query("INSERT INTO p SELECT generate_series(0, 8)")
    with pytest.raises(MigrationRefusedError, match="would block clients"):
        await db.run("ALTER TABLE p ALTER v TYPE bigint")


async def test_lock_is_not_taken_before_slow_statements_that_precede_it(db: Database) -> None:
    db.query(
        """CREATE FUNCTION is_unlocked() RETURNS bool RETURN NOT EXISTS (
            SELECT FROM pg_locks WHERE relation = 't'::regclass AND mode = 'AccessExclusiveLock');
        ALTER TABLE t ADD CONSTRAINT c CHECK (is_unlocked()) NOT VALID"""
    )
    await db.run(
        """BEGIN; ALTER TABLE t VALIDATE CONSTRAINT c; ALTER TABLE t ADD c int; INSERT INTO small VALUES (1); COMMIT;
        BEGIN; INSERT INTO small SELECT generate_series(2, 2) WHERE is_unlocked(); ALTER TABLE t DROP c; COMMIT"""
    )
    assert db.query("TABLE small") == [(1,), (2,)]


async def test_accepted_file_is_not_refused_because_it_has_filled_a_table(db: Database) -> None:
    await db.run(
        """DO $$ BEGIN INSERT INTO small SELECT id FROM t LIMIT 1; END $$; CREATE INDEX ON t (a);
        ALTER TABLE small ADD n serial, ADD FOREIGN KEY (id, id) REFERENCES t ON DELETE CASCADE"""
    )
    assert db.query("SELECT convalidated FROM pg_constraint WHERE contype = 'f'") == [(True,)]


async def test_new_table_is_filled_and_indexed_beside_the_old_one(db: Database) -> None:
    await db.run("BEGIN; CREATE TABLE u AS TABLE t; ALTER TABLE u ADD n serial PRIMARY KEY; DROP TABLE t; COMMIT")
    assert db.query("SELECT max(n) FROM u") == [(50,)]


async def test_file_stops_if_a_crash_has_emptied_its_unlogged_table(db: Database) -> None:
    def crash() -> None:
        db.query("TRUNCATE staging")
        raise psycopg.OperationalError("lost")

    db.hooks["line 2"] = crash
    script = "CREATE UNLOGGED TABLE staging AS TABLE t;\nDELETE FROM t; INSERT INTO t TABLE staging"
    with pytest.raises(MigrationError, match="unlogged table staging"):
        await db.run(script, direct=True)
    assert db.query("SELECT count(*) FROM t") == [(50,)]


async def test_file_stops_if_its_advisory_lock_is_lost(db: Database) -> None:
    db.hooks["line 2"] = mock.Mock(side_effect=psycopg.OperationalError("lost"))
    with pytest.raises(MigrationError, match="lost with the session"):
        await db.run("SELECT pg_advisory_lock(1);\nDELETE FROM t", direct=True)


async def test_file_stays_with_the_schema_in_which_it_began(db: Database) -> None:
    db.query("CREATE SCHEMA s CREATE TABLE t (a bool)")
    script = f"ALTER DATABASE {db.name} SET search_path = s; {CONTRACT} ALTER TABLE t DROP a"
    other_schema = mock.patch.dict("os.environ", PGOPTIONS="-c search_path=s")
    await db.run(script, direct=True)
    with other_schema, pytest.raises(MigrationRefusedError, match="PGOPTIONS"):
        await db.run(script, direct=True, contract=True)
    await db.run(script, direct=True, contract=True)
    assert db.query("SELECT a FROM s.t") == []
    assert (await db.run(script)).state is MigrationState.ALREADY_APPLIED
    with other_schema, pytest.raises(MigrationRefusedError, match="another search path"):
        await db.run(script)


async def test_file_is_not_repeated_for_a_new_comment_or_other_line_ends(db: Database) -> None:
    await db.run("INSERT INTO small\nVALUES (1);\n", direct=True)
    await db.run("-- reviewed\r\nINSERT INTO small\r\nVALUES (1);\r\n", direct=True)
    assert db.query("TABLE small") == [(1,)]


async def test_applied_file_is_skipped_while_another_is_unfinished(db: Database) -> None:
    files = {"1.sql": "INSERT INTO small VALUES (1)", "2.sql": f"TABLE small; {CONTRACT} DROP TABLE t"}
    for first in (MigrationState.FINISHED, MigrationState.ALREADY_APPLIED):
        results = [await db.call(methodcaller("run", *file, direct=True)) for file in files.items()]
        assert [result.state for result in results] == [first, MigrationState.AWAITING_CONTRACT]
    assert db.query("TABLE small") == [(1,)]
