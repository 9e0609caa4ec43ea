"""A rewrite gives the schema and the rows that psql gives, or changes nothing."""

from functools import partial
from unittest import mock

import psycopg
import pytest

from holdfast.api.procedure.runner import list_procedures
from holdfast.core.model.node_health import DiskSpace
from holdfast.features.migrate.pacing import Batches
from holdfast.features.migrate.types import Method, MigrationError, MigrationRefusedError
from tests.support.features.migrate.database import Database, db, scratch, server
from tests.support.proxy.fixtures import bin_dir, template, with_oldest_and_newest

__all__ = ["bin_dir", "db", "scratch", "server", "template"]
pytestmark = [pytest.mark.live, with_oldest_and_newest]

TABLE = '"Shop Floor"."Order %s"'
EVERY_FEATURE = f"""
CREATE SCHEMA "Shop Floor";
CREATE TABLE regions (id int PRIMARY KEY);
INSERT INTO regions VALUES (1), (2);
CREATE TABLE audit (at serial UNIQUE, what text);
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO public.audit (what) VALUES (TG_NAME); RETURN NEW; END';
CREATE TABLE {TABLE} (
    id serial PRIMARY KEY WITH (fillfactor = 80), dropped int, parent int REFERENCES {TABLE},
    number int GENERATED ALWAYS AS IDENTITY (START 10 INCREMENT 3 CACHE 2), region int DEFAULT 1,
    "Name é" text COLLATE "C" NOT NULL DEFAULT 'it''s 5%', state varchar(9) CHECK (state IN ('new', 'paid')),
    price int CONSTRAINT sane CHECK (price BETWEEN 0 AND 9999 AND price <> 13), code text, period int4range,
    twice int GENERATED ALWAYS AS (length(code) * 2) STORED, details json,
    CONSTRAINT one_code UNIQUE (code) DEFERRABLE INITIALLY DEFERRED, EXCLUDE USING gist (period WITH &&)
) WITH (fillfactor = 70, toast.autovacuum_enabled = off);
ALTER TABLE {TABLE} DROP dropped;
INSERT INTO {TABLE} (parent, state, price, code, period, details)
    SELECT nullif(n / 2, 0), 'new', n + 20, 'c' || n, int4range(n, n + 1), '{{}}' FROM generate_series(1, 300) n;
ALTER TABLE {TABLE} ADD FOREIGN KEY (region) REFERENCES regions ON DELETE SET NULL DEFERRABLE,
    ADD CONSTRAINT violated CHECK (price > 100) NOT VALID, ALTER code SET STATISTICS 7, ALTER code SET STORAGE MAIN,
    ALTER code SET (n_distinct = -1), ALTER "Name é" SET COMPRESSION pglz;
CREATE TABLE items (id int PRIMARY KEY, owner int REFERENCES {TABLE} ON DELETE CASCADE, loose int);
INSERT INTO items SELECT n, n, -n FROM generate_series(1, 50) n;
ALTER TABLE items ADD CONSTRAINT unchecked FOREIGN KEY (loose) REFERENCES {TABLE} NOT VALID;
CREATE UNIQUE INDEX by_number ON {TABLE} (number) INCLUDE (price);
CREATE INDEX by_code ON {TABLE} (lower(code) text_pattern_ops DESC) WHERE state IN ('new', 'paid');
ALTER INDEX "Shop Floor".by_code ALTER 1 SET STATISTICS 9;
ALTER TABLE {TABLE} CLUSTER ON by_number, REPLICA IDENTITY USING INDEX by_number;
CREATE STATISTICS public.correlated (ndistinct) ON state, region FROM {TABLE};
ALTER STATISTICS correlated SET STATISTICS 11;
CREATE TRIGGER before_write BEFORE INSERT OR UPDATE OF code ON {TABLE} FOR EACH ROW EXECUTE FUNCTION audit();
CREATE TRIGGER always AFTER UPDATE ON {TABLE} FOR EACH ROW WHEN (OLD.state <> NEW.state) EXECUTE FUNCTION audit();
CREATE CONSTRAINT TRIGGER disabled AFTER INSERT ON {TABLE} DEFERRABLE FOR EACH ROW EXECUTE FUNCTION audit();
ALTER TABLE {TABLE} ENABLE ALWAYS TRIGGER always, DISABLE TRIGGER disabled;
CREATE RULE announce AS ON DELETE TO {TABLE} DO ALSO NOTIFY deleted;
CREATE RULE touch AS ON DELETE TO audit DO ALSO UPDATE {TABLE} SET state = 'paid' WHERE code = OLD.what;
CREATE VIEW codes WITH (security_barrier) AS SELECT code, state FROM {TABLE} WHERE state IN ('new', 'paid')
    WITH LOCAL CHECK OPTION;
CREATE VIEW nested AS SELECT count(*) FROM codes;
CREATE PUBLICATION changes FOR TABLE {TABLE};
ALTER TABLE {TABLE} ENABLE ROW LEVEL SECURITY;
CREATE POLICY visible ON {TABLE} USING (code < 'c2') WITH CHECK (true);
CREATE POLICY narrow ON {TABLE} AS RESTRICTIVE FOR UPDATE TO other USING (region = 1);
GRANT SELECT, UPDATE ON {TABLE} TO other WITH GRANT OPTION;
GRANT INSERT (code, price), REFERENCES (id) ON {TABLE} TO PUBLIC;
GRANT USAGE ON ALL SEQUENCES IN SCHEMA "Shop Floor" TO other;
ALTER DEFAULT PRIVILEGES GRANT DELETE ON TABLES TO other;
ALTER DEFAULT PRIVILEGES IN SCHEMA "Shop Floor" GRANT SELECT ON SEQUENCES TO other;
COMMENT ON TABLE {TABLE} IS 'a'; COMMENT ON COLUMN {TABLE}.price IS 'b'; COMMENT ON INDEX "Shop Floor".by_code IS 'c';
COMMENT ON CONSTRAINT sane ON {TABLE} IS 'd'; COMMENT ON CONSTRAINT one_code ON {TABLE} IS 'e';
COMMENT ON CONSTRAINT unchecked ON items IS 'f'; COMMENT ON TRIGGER always ON {TABLE} IS 'g';
COMMENT ON RULE announce ON {TABLE} IS 'h'; COMMENT ON POLICY visible ON {TABLE} IS 'i';
COMMENT ON STATISTICS correlated IS 'j'; COMMENT ON SEQUENCE "Shop Floor"."Order %s_number_seq" IS 'k';
"""
SINCE_15 = f"CREATE PUBLICATION filtered FOR TABLE {TABLE} (code, state) WHERE (code <> '') WITH (publish = 'insert')"
REWRITES = f"""
BEGIN;
ALTER TABLE {TABLE} ALTER id TYPE bigint, ALTER COLUMN number SET DATA TYPE bigint,
    ALTER price TYPE numeric(9, 2) USING round(price, 0) /* , */, ADD half int GENERATED ALWAYS AS (region / 2) STORED;
ALTER TABLE items ADD tags jsonb DEFAULT '[]';
ALTER TABLE items ALTER owner TYPE bigint USING owner::bigint, ALTER tags DROP DEFAULT;
INSERT INTO {TABLE} (code, price) VALUES ('next', 500);
COMMIT;
"""
WRITES = f"""
INSERT INTO {TABLE} (code, price) VALUES ('c1x', 500); UPDATE {TABLE} SET id = -1, state = 'paid' WHERE id = 299;
DELETE FROM items WHERE id < 5; UPDATE items SET owner = 7 WHERE id = 9
"""
SIMPLE = """
CREATE TABLE t (id int PRIMARY KEY, v int UNIQUE, note text);
INSERT INTO t SELECT n, n, n FROM generate_series(1, 500) n;
"""
WIDEN = "ALTER TABLE t ALTER id TYPE bigint"


class KilledError(Exception):
    """The end of the command."""


async def test_every_feature_and_every_concurrent_write_is_preserved(db: Database) -> None:
    db.query(EVERY_FEATURE)
    if db.query("SELECT current_setting('server_version_num')::int >= 150000") == [(True,)]:
        db.query(SINCE_15)
    direct = db.copy()
    direct.psql(f"{WRITES}; {REWRITES}")
    db.hooks["verifying the copy of public.items"] = partial(db.query, WRITES)
    assert [step.method for step in (await db.run(REWRITES)).steps] == [Method.SHADOW]
    assert db.dump() == direct.dump()


async def test_foreign_key_is_enforced_while_its_columns_are_widened(db: Database) -> None:
    db.query(f"{SIMPLE} CREATE TABLE c (id int PRIMARY KEY, t int CONSTRAINT f REFERENCES t ON DELETE CASCADE)")
    db.query("INSERT INTO c SELECT id, id FROM t")
    script = f"""BEGIN; SET CONSTRAINTS f IMMEDIATE; ALTER TABLE c DROP CONSTRAINT f; {WIDEN};
        ALTER TABLE c ALTER t TYPE bigint;
        ALTER TABLE c ADD CONSTRAINT f FOREIGN KEY (t) REFERENCES t ON DELETE CASCADE; COMMIT"""
    direct = db.copy()
    direct.psql(f"DELETE FROM t WHERE id <= 3; {script}")
    for key, message in enumerate(("building index", "verifying", "ALTER TABLE public.c VALIDATE"), 1):
        db.hooks[message] = partial(db.query, f"DELETE FROM t WHERE id = {key}")
    assert [step.method for step in (await db.run(script)).steps] == [Method.SHADOW]
    assert db.dump() == direct.dump()


async def test_interrupted_copy_continues_with_the_writes_made_meanwhile(db: Database) -> None:
    db.query(SIMPLE)
    direct = db.copy()
    writes = (
        "UPDATE t SET v = -v WHERE id IN (1, 400); UPDATE t SET id = 1000 - id WHERE id < 9; DELETE FROM t WHERE v = 50"
    )
    with mock.patch.object(Batches, "finish", side_effect=KilledError), pytest.raises(KilledError):
        await db.run(WIDEN)
    copy = db.query("SELECT oid FROM pg_class WHERE relname = 't' AND oid <> 't'::regclass")
    db.query(writes)
    db.hooks["verifying"] = mock.Mock(side_effect=KilledError)
    with pytest.raises(KilledError):
        await db.run(WIDEN)
    db.query("UPDATE t SET v = 1 WHERE id = 20")
    await db.run(WIDEN)
    direct.psql(f"{writes}; UPDATE t SET v = 1 WHERE id = 20; {WIDEN}")
    assert db.dump() == direct.dump()
    assert db.query("SELECT 't'::regclass::oid") == copy


async def test_abort_removes_the_shadow_table_which_no_other_role_can_use(db: Database) -> None:
    db.query(SIMPLE)
    before = db.dump()
    db.hooks["verifying"] = mock.Mock(side_effect=KilledError)
    with pytest.raises(KilledError):
        await db.run(WIDEN)
    db.query("CREATE ROLE loader LOGIN IN ROLE pg_read_all_data, pg_write_all_data", "postgres")
    ((schema,),) = db.query("SELECT nspname FROM pg_namespace WHERE nspname ~ 'holdfast(?!_subscriptions)'")
    assert db.query(f"DELETE FROM {schema}.t RETURNING id", "loader") == []
    for command in ("TABLE", "EXPLAIN TABLE"):  # planning alone could reveal statistics
        with pytest.raises(psycopg.errors.InsufficientPrivilege, match="view holdfast_rows"):
            db.query(f"{command} {schema}.holdfast_rows", "loader")
    await db.abort()
    assert db.dump() == before


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("TRUNCATE t", "truncated"),
        ("ALTER TABLE t ADD extra int DEFAULT 7", "altered during the copy: columns"),
        ("ALTER TABLE t DISABLE TRIGGER USER; UPDATE t SET note = 'x'; ALTER TABLE t ENABLE TRIGGER USER", "disabled"),
        ("UPDATE t SET note = 'too long' WHERE id = 1", "value too long"),
    ],
)
async def test_change_that_the_copy_cannot_follow_is_kept(db: Database, change: str, message: str) -> None:
    db.query(SIMPLE)
    direct = db.copy()
    direct.query(change)
    db.hooks["verifying"] = partial(db.query, change)
    with pytest.raises(MigrationError, match=f"{message}.*Nothing has changed"):
        await db.run("ALTER TABLE t ALTER note TYPE varchar(3)")
    assert db.dump() == direct.dump()


async def test_swap_waits_for_an_older_snapshot(db: Database) -> None:
    db.query(SIMPLE)
    with psycopg.connect(db.dsn, autocommit=True) as reader:
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        seen = []
        db.hooks[f"waiting: process {reader.info.backend_pid}"] = lambda: seen.append(
            reader.execute("SELECT count(*) FROM t; COMMIT").fetchone()
        )
        await db.run(WIDEN)
    assert seen == [(500,)]


@pytest.mark.parametrize(
    ("setup", "script", "message"),
    [
        ("CREATE MATERIALIZED VIEW m AS SELECT v FROM t", WIDEN, '"m" is not a view'),
        ("CREATE FUNCTION f(t) RETURNS int RETURN 1", WIDEN, "function public.f.* depends on"),
        ("CREATE TABLE child () INHERITS (t)", WIDEN, "public.child inherits from it"),
        ("CREATE PUBLICATION everything FOR ALL TABLES", WIDEN, "is FOR ALL TABLES"),
        ("ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY", WIDEN, "row-level security"),
        ("", f"{WIDEN} USING id + 1", "no unique index"),
        ("", f"{WIDEN}, ADD n serial", "physical order"),
        ("", f"{WIDEN}, ADD at timestamptz DEFAULT now()", "more than the row"),
        (
            "CREATE FUNCTION f(int) RETURNS int IMMUTABLE RETURN 1",
            "ALTER TABLE t ALTER v TYPE int8 USING f(v)",
            "function f",
        ),
        ("", f"BEGIN; ALTER TABLE t ADD CHECK (note IS NULL); {WIDEN}, DROP note; COMMIT", "an earlier line checks"),
        ("", f"BEGIN; ALTER INDEX t_pkey SET (fillfactor = 50); {WIDEN}; COMMIT", "would differ from it in: t_pkey"),
    ],
)
async def test_rewrite_that_may_differ_is_refused(db: Database, setup: str, script: str, message: str) -> None:
    db.query(SIMPLE)
    db.query(
        f"{setup}; GRANT ALL ON ALL TABLES IN SCHEMA public TO PUBLIC", "postgres" if "PUBLICATION" in setup else None
    )
    with pytest.raises(MigrationRefusedError, match=f"{message}.*holdfast: direct"):
        await db.run(script)
    assert await list_procedures(db.cluster) == []


async def test_node_without_space_is_named(db: Database) -> None:
    db.query(SIMPLE)
    reports = {"n1": None, "n2": mock.Mock(health=mock.Mock(data_space=DiskSpace(1000, 2**30, "disk")))}
    with (
        mock.patch.object(db.cluster, "fetch_reports", return_value=reports),
        pytest.raises(MigrationRefusedError, match="node n2 has 0 MB free"),
    ):
        await db.run(WIDEN)


async def test_foreign_keys_keep_the_order_of_their_actions(db: Database) -> None:
    db.query(f"{SIMPLE} CREATE TABLE c (x int CONSTRAINT z REFERENCES t ON DELETE CASCADE, y int)")
    db.query("ALTER TABLE c ADD CONSTRAINT a FOREIGN KEY (y) REFERENCES t; INSERT INTO c VALUES (1, 1)")
    await db.run("ALTER TABLE t ALTER v TYPE bigint")
    assert db.query("DELETE FROM t WHERE id = 1 RETURNING id") == [(1,)]
