"""The transactions that frameworks generate run online with the result of psql, fail like psql, or are refused."""

from collections.abc import Mapping
from functools import partial
from typing import Any
from unittest import mock

import psycopg
import pytest

from holdfast.features.migrate.keys import TableKey
from holdfast.features.migrate.types import Method, MigrationError, MigrationRefusedError
from tests.support.features.migrate.database import Database, db, scratch, server
from tests.support.proxy.fixtures import bin_dir, template, with_oldest_and_newest

__all__ = ["bin_dir", "db", "scratch", "server", "template"]
pytestmark = [pytest.mark.live, with_oldest_and_newest]

TABLES = """
CREATE TYPE state AS ENUM ('new', 'old');
CREATE TABLE p (id serial PRIMARY KEY, name varchar(9) UNIQUE);
CREATE TABLE c (id serial PRIMARY KEY, p int REFERENCES p, loose int, n int CHECK (n >= 0), note text, state state);
CREATE TABLE small (id int);
CREATE VIEW notes AS SELECT id, note FROM c;
GRANT SELECT ON c TO other;
INSERT INTO p (name) SELECT generate_series(1, 30);
INSERT INTO c (p, loose, n, note, state) SELECT 1, i, i % 5, i, 'new' FROM generate_series(1, 20) i;
"""
WRITES = """
INSERT INTO c (p, loose, n, note) VALUES (2, 2, 2, 'x'); DELETE FROM c WHERE id = 7; DELETE FROM p WHERE id = 30;
UPDATE c SET n = 0 WHERE id = 1; UPDATE c SET n = 3, id = 50 WHERE id = 5
"""
CASCADE = "ALTER TABLE c ADD FOREIGN KEY (loose) REFERENCES p ON DELETE CASCADE ON UPDATE CASCADE"
INDEXED = "ALTER TABLE c ADD x int; CREATE INDEX ON c (x)"
NEW = "CREATE TABLE k (id serial PRIMARY KEY, v int)"
TEXT_KEY = "DROP VIEW notes; ALTER TABLE c ALTER id DROP DEFAULT, ALTER id TYPE text"
SHADOWED = {
    "prisma": f"""
        CREATE TYPE "Role" AS ENUM ('a', 'b'); ALTER TYPE state ADD VALUE 'gone';
        ALTER TABLE c DROP CONSTRAINT c_p_fkey;
        ALTER TABLE c ADD team int, ADD role public."Role" NOT NULL DEFAULT 'a';
        ALTER TABLE p ADD roles "Role"[] DEFAULT ARRAY['b']::"Role"[], ADD url text;
        UPDATE c SET role = 'b' WHERE n > 2;
        CREATE TABLE team (id serial PRIMARY KEY, owner int, role "Role");
        ALTER TABLE team ADD FOREIGN KEY (owner) REFERENCES p ON DELETE CASCADE;
        CREATE INDEX ON c (team, role); {CASCADE}; CREATE UNIQUE INDEX ON p (url);
        ALTER TABLE c ADD FOREIGN KEY (team) REFERENCES team ON DELETE SET NULL;
        ALTER TABLE c ADD FOREIGN KEY (p) REFERENCES p ON DELETE CASCADE""",
    "rails": """
        ALTER TABLE c ADD q bigint; COMMENT ON COLUMN c.q IS 'q'; REVOKE SELECT ON c FROM other; CREATE INDEX ON c (q);
        ALTER TABLE c ADD CONSTRAINT fk_rails FOREIGN KEY (q) REFERENCES p (id); INSERT INTO small VALUES (1)""",
    "django": """
        ALTER TABLE c ADD q int NULL CONSTRAINT f REFERENCES p (id) DEFERRABLE INITIALLY DEFERRED;
        SET CONSTRAINTS f IMMEDIATE; ALTER TABLE c ADD k int DEFAULT 1 NOT NULL CHECK (k >= 0), ADD u text UNIQUE;
        ALTER TABLE c ALTER k DROP DEFAULT; CREATE INDEX ON c (q)""",
    "renames": """
        ALTER TABLE c RENAME id TO key; ALTER TABLE c RENAME note TO id; ALTER TABLE c RENAME TO d;
        ALTER INDEX c_pkey RENAME TO d_pkey; ALTER TABLE d RENAME CONSTRAINT c_p_fkey TO d_p_fkey;
        ALTER TABLE d RENAME loose TO l; ALTER TABLE p RENAME id TO k; ALTER TABLE d ADD FOREIGN KEY (l) REFERENCES p;
        ALTER TABLE d DROP n, DROP p, ADD n int DEFAULT 4, ADD note text; CREATE INDEX ON d (id, n, note)""",
    "rows": """
        DELETE FROM c WHERE n = 0; ALTER TABLE c ADD x numeric(4, 1), ADD y varchar(9), ADD z char(3) DEFAULT 'a';
        UPDATE c AS a SET x = 10.0 / a.n, loose = n, n = loose; UPDATE c SET y = x * 3 || z WHERE x < 6;
        UPDATE c SET y = 'none' WHERE y IS NULL; ALTER TABLE c ALTER y SET NOT NULL, ALTER x TYPE int""",
    "enum": """
        CREATE TYPE new AS ENUM ('new'); ALTER TABLE c ALTER state TYPE new USING state::text::new;
        ALTER TYPE state RENAME TO old; ALTER TYPE new RENAME TO state; DROP TYPE old""",
    "deferrable": "ALTER TABLE c ADD UNIQUE (note) DEFERRABLE",
    "text-key": TEXT_KEY,
    "insert-new": f"""
        {NEW}; INSERT INTO k (v) VALUES (1), (2); INSERT INTO k (v) SELECT id FROM p WHERE name = '30';
        INSERT INTO k (v) SELECT id FROM p WHERE name = '29'; {INDEXED}; ALTER TABLE c ADD k int REFERENCES k""",
}
PREBUILT = {
    "action": CASCADE,
    "other-action": "ALTER TABLE c DROP CONSTRAINT c_p_fkey, ADD FOREIGN KEY (p) REFERENCES p ON DELETE SET NULL",
    "null-column": "ALTER TABLE c ADD q int; ALTER TABLE c ADD FOREIGN KEY (q) REFERENCES p ON DELETE CASCADE",
    "write-first": "UPDATE c SET n = (SELECT max(id) FROM p); CREATE INDEX ON c (n)",
}
FAILING = {
    "overwritten": ("", "ALTER TABLE c ADD x varchar(1); UPDATE c SET x = note; UPDATE c SET x = 'a'", "too long"),
    "deleted": ("", "ALTER TABLE c ADD x int; UPDATE c SET x = 1 / n; DELETE FROM c WHERE n = 0", "by zero"),
    "unique": ("", "ALTER TABLE c ADD x int DEFAULT 1 UNIQUE", "duplicated"),
    "orphan": ("UPDATE c SET loose = 99", f"{INDEXED}; {CASCADE}", "violates"),
    "loaded-orphan": ("SET session_replication_role = replica; DELETE FROM p", PREBUILT["other-action"], "violates"),
    "orphan-of-kept-key": (
        "SET session_replication_role = replica; DELETE FROM p",
        "ALTER TABLE p ALTER id TYPE bigint",
        "violates",
    ),
    "pending-events": (
        "ALTER TABLE c ALTER CONSTRAINT c_p_fkey INITIALLY DEFERRED",
        "UPDATE c SET p = 2; CREATE INDEX ON c (n)",
        "pending trigger events",
    ),
}
FILL = "ALTER TABLE c ADD x int; UPDATE c SET x = n"
TRIGGER = "CREATE TRIGGER t BEFORE UPDATE ON c FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()"
WRITER = "CREATE FUNCTION w() RETURNS int LANGUAGE sql AS 'DELETE FROM c RETURNING 1'"
INSERT = f"INSERT INTO k (v) VALUES (1); {INDEXED}"
REFUSED = {
    "trigger": (TRIGGER, FILL, "trigger t would not fire"),
    "new-trigger": ("", f"{TRIGGER}; {FILL}", "may affect the result"),
    "publication": ("CREATE PUBLICATION b FOR TABLE c", FILL, "would not publish"),
    "not-valid": ("ALTER TABLE c ADD CONSTRAINT k CHECK (n > 1) NOT VALID", FILL, "constraint k applies"),
    "join": ("", f"{FILL} FROM p", "FROM"),
    "referencing": ("", f"{FILL}, p = 99", "c_p_fkey applies"),
    "referenced": ("", "ALTER TABLE p ADD x int; DELETE FROM p", "c_p_fkey applies"),
    "unique": ("", "ALTER TABLE p ADD x int; UPDATE p SET name = id + 1", "order of the rows"),
    "transient-violation": ("", f"{FILL}, n = -1; UPDATE c SET n = 1", "an earlier line checks"),
    "random": ("", f"{FILL} * random(); UPDATE c SET loose = x", "cannot be computed again"),
    "default-key": ("", "ALTER TABLE c ADD x int DEFAULT 99 REFERENCES p", "changes the values"),
    "converted-key": ("", f"{CASCADE}; ALTER TABLE c ALTER loose TYPE int8 USING -loose", "converts the values"),
    "clock": ("", "ALTER TABLE c ADD x date CHECK (x < current_date)", "not immutable"),
    "insert": ("", f"INSERT INTO small VALUES (1); {INDEXED}", "may affect the result"),
    "insert-reads": ("", f"{NEW}; INSERT INTO k SELECT n FROM c WHERE id = 1; {INDEXED}", "being replaced"),
    "insert-view": ("", f"{NEW}; INSERT INTO k SELECT id FROM notes WHERE id = 1; {INDEXED}", "may affect"),
    "insert-call": (WRITER, f"{NEW}; INSERT INTO k SELECT w() FROM small; {INDEXED}", "may affect"),
    "insert-default": (WRITER, f"CREATE TABLE k (v int DEFAULT w()); {INSERT}", "may affect"),
    "insert-domain": ("CREATE DOMAIN d int", f"CREATE TABLE k (v d); {INSERT}", "may affect"),
    "insert-key": ("", f"CREATE TABLE k (v int, c int REFERENCES c); {INSERT}", "may affect"),
    "insert-later-key": (
        "",
        f"{NEW}; INSERT INTO k SELECT id FROM small; ALTER TABLE k ADD FOREIGN KEY (id) REFERENCES c; {INDEXED}",
        "inserts rows",
    ),
    "text-key-truncated": ("", f"{TEXT_KEY} USING id::varchar(1)", "no unique index"),
    "delete-trigger": (TRIGGER.replace("UPDATE", "DELETE"), f"DELETE FROM c; {INDEXED}", "trigger t would not fire"),
}


class KilledError(Exception):
    """The end of the command."""


def list_cases(cases: Mapping[str, object]) -> list[Any]:
    """Return the names as parameters. Only the first is in the default tier."""
    return [pytest.param(name, marks=pytest.mark.extended if number else ()) for number, name in enumerate(cases)]


@pytest.fixture(autouse=True)
def _create_tables(db: Database) -> None:
    db.query(TABLES)


@pytest.mark.parametrize("name", list_cases(SHADOWED))
async def test_shadow_table_gives_the_result_of_psql_with_concurrent_writes(db: Database, name: str) -> None:
    direct = db.copy()
    direct.psql(f"{WRITES}; BEGIN; {SHADOWED[name]}; COMMIT")
    db.hooks["verifying"] = partial(db.query, WRITES)
    result = await db.run(SHADOWED[name], single_transaction=True)
    assert [step.method for step in result.steps] == [Method.SHADOW]
    assert db.dump() == direct.dump()


@pytest.mark.parametrize("name", list_cases(PREBUILT))
async def test_table_is_not_copied_without_need(db: Database, name: str) -> None:
    direct = db.copy()
    direct.psql(PREBUILT[name])
    result = await db.run(PREBUILT[name], single_transaction=True)
    assert [step.method for step in result.steps] == [Method.PREBUILT]
    assert db.dump() == direct.dump()


@pytest.mark.parametrize("name", list_cases(FAILING))
async def test_file_that_fails_in_psql_changes_nothing(db: Database, name: str) -> None:
    setup, script, message = FAILING[name]
    db.query(setup, "postgres")
    before = db.dump()
    with pytest.raises(psycopg.Error, match=message):
        db.query(script)
    with pytest.raises(MigrationError, match=f"{message}.*Nothing has changed"):
        await db.run(script, single_transaction=True)
    assert db.dump() == before


@pytest.mark.parametrize("name", list_cases(REFUSED))
async def test_file_that_may_differ_is_refused(db: Database, name: str) -> None:
    setup, script, message = REFUSED[name]
    db.query(setup)
    with pytest.raises(MigrationRefusedError, match=message):
        await db.run(script, single_transaction=True)


@pytest.mark.extended
async def test_preparations_take_no_action_and_can_be_aborted_or_resumed(db: Database) -> None:
    direct = db.copy()
    run = partial(db.run, SHADOWED["prisma"], single_transaction=True)
    for is_aborted in (True, False):
        db.hooks["verifying"] = mock.Mock(side_effect=KilledError)
        with pytest.raises(KilledError):
            await run()
        db.query("DELETE FROM p WHERE id = 9")
        db.query("INSERT INTO p VALUES (9, '9')")
        if is_aborted:
            await db.abort()
            assert db.dump() == direct.dump()
    writes = "DELETE FROM p WHERE id = 9; DELETE FROM c WHERE loose = 9"
    db.query(writes)
    copy = db.query("SELECT oid FROM pg_class WHERE relname = 'c' AND oid <> 'c'::regclass")
    await run()
    direct.psql(f"{writes}; {SHADOWED['prisma']}")
    assert db.dump() == direct.dump()
    assert db.query("SELECT 'c'::regclass::oid") == copy


@pytest.mark.extended
async def test_update_trigger_does_not_prevent_a_deletion(db: Database) -> None:
    db.query(TRIGGER)
    script = "ALTER TABLE c ADD x int; DELETE FROM c WHERE n = 0"
    direct = db.copy()
    direct.psql(script)
    result = await db.run(script, single_transaction=True)
    assert [step.method for step in result.steps] == [Method.SHADOW]
    assert db.dump() == direct.dump()


@pytest.mark.extended
async def test_copy_with_a_text_key_resumes_in_the_order_of_the_integers(db: Database) -> None:
    direct = db.copy()
    with mock.patch.object(TableKey, "find_end", side_effect=["'12'", KilledError]), pytest.raises(KilledError):
        await db.run(TEXT_KEY, single_transaction=True)
    db.query(WRITES)
    await db.run(TEXT_KEY, single_transaction=True)
    direct.psql(f"{WRITES}; {TEXT_KEY}")
    assert db.dump() == direct.dump()


async def test_function_never_gets_a_result_from_the_empty_table(db: Database) -> None:
    db.query("CREATE FUNCTION f() RETURNS int8 LANGUAGE sql AS 'SELECT count(*) FROM c'")
    db.hooks["verifying"] = partial(db.query, "INSERT INTO small VALUES (1)")
    with pytest.raises(MigrationError, match=r"being replaced.*Nothing has changed"):
        await db.run(f"ALTER TABLE small ADD total int8 DEFAULT f(); {INDEXED}", single_transaction=True)


@pytest.mark.extended
async def test_each_row_gets_its_own_random_value(db: Database) -> None:
    await db.run(
        """BEGIN; ALTER TABLE c ADD u text; UPDATE c SET u = gen_random_uuid()::text WHERE u IS NULL;
        ALTER TABLE c ALTER u SET NOT NULL; CREATE UNIQUE INDEX ON c (u); COMMIT"""
    )
    assert db.query("SELECT count(DISTINCT u) FROM c") == [(20,)]
