"""A rewrite gives the schema and the rows that the statement gives, or is refused before it changes anything."""

from __future__ import annotations

from unittest import mock

import psycopg
import pytest

from holdfast.migrate.types import MigrationRefusedError
from holdfast.model.node_health import DiskSpace
from tests.integration.migrate.rewrite.conftest import Database, DatabaseMaker
from tests.support.proxy.fixtures import with_oldest_and_newest

pytestmark = [pytest.mark.live, with_oldest_and_newest]

TABLE = '"Shop Floor"."Order %s"'
EVERY_FEATURE = f"""
CREATE SCHEMA "Shop Floor";
CREATE TABLE regions (id int PRIMARY KEY);
INSERT INTO regions VALUES (1), (2);
ALTER TABLE regions ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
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
ALTER TABLE regions NO FORCE ROW LEVEL SECURITY;
ALTER TABLE {TABLE} ADD FOREIGN KEY (region) REFERENCES regions ON DELETE SET NULL DEFERRABLE,
    ADD CONSTRAINT violated CHECK (price > 100) NOT VALID, ALTER code SET STATISTICS 7, ALTER code SET STORAGE MAIN,
    ALTER code SET (n_distinct = -1), ALTER "Name é" SET COMPRESSION pglz;
ALTER TABLE regions FORCE ROW LEVEL SECURITY;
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
ALTER TABLE {TABLE} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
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
STATEMENTS = (
    (
        TABLE,
        "ALTER id TYPE bigint, ALTER COLUMN number SET DATA TYPE bigint, ALTER price TYPE numeric(9, 2) USING "
        "round(price, 0) /* , */, ADD extra serial UNIQUE, ADD half int GENERATED ALWAYS AS (region / 2) STORED",
    ),
    (TABLE, "ALTER parent TYPE bigint USING parent::bigint, ALTER details TYPE jsonb"),
    ("public.items", "ALTER owner TYPE bigint"),
    ("public.audit", "SET UNLOGGED, ADD token uuid DEFAULT gen_random_uuid(), ADD n int GENERATED ALWAYS AS IDENTITY"),
)
WRITE = f"INSERT INTO {TABLE} (code, price) VALUES ('c1x', 500); UPDATE {TABLE} SET state = 'paid' WHERE id = 150"


async def make_tables(make_database: DatabaseMaker) -> Database:
    database = await make_database()
    database.execute(EVERY_FEATURE)
    if database.owner.info.server_version >= 150000:
        database.execute(SINCE_15)
    return database


def read_rows(database: Database) -> list[list[tuple[object, ...]]]:
    columns = 'id, parent, number, region, "Name é", state, price, code, period, twice, details::text'
    queries = (f"SELECT {columns} FROM {TABLE}", "TABLE items", "SELECT at, what FROM audit", "TABLE nested")
    return [database.query(f"{query} ORDER BY 1") for query in queries]


async def test_every_feature_is_preserved_by_undo_and_by_contract(make_database: DatabaseMaker) -> None:
    online, direct = await make_tables(make_database), await make_tables(make_database)
    original = direct.dump()
    rewrites = [online.rewrite(actions, table, str(n)) for n, (table, actions) in enumerate(STATEMENTS)]

    assert await rewrites[0].check(is_first=True) > 0
    for rewrite in rewrites:
        await rewrite.run()
    assert "holdfast" not in str(online.owner.execute(f"EXPLAIN TABLE {TABLE}".encode()).fetchall())
    for database in (online, direct):
        database.execute(WRITE)
    for rewrite in reversed(rewrites):
        await rewrite.undo()
    assert online.dump() == original
    assert read_rows(online) == read_rows(direct)

    for rewrite in rewrites:
        await rewrite.run()
    for rewrite in rewrites:
        await rewrite.contract()
        await rewrite.run()
    direct.superuser.execute(";".join(f"ALTER TABLE {table} {actions}" for table, actions in STATEMENTS).encode())
    assert online.dump() == direct.dump()
    assert read_rows(online) == read_rows(direct)
    assert online.query(f"SELECT count(DISTINCT extra) FROM {TABLE}") == [(301,)]
    assert online.query("SELECT count(*) > 0 FROM pg_stats_ext WHERE statistics_name = 'correlated'") == [(True,)]
    online.execute(f"INSERT INTO {TABLE} (code, price) VALUES ('next', 500)")


WIDEN = "ALTER id TYPE bigint"
REFUSALS = (
    ("CREATE MATERIALIZED VIEW m AS SELECT v FROM t", WIDEN, "materialized view public.m depends on table public.t"),
    ("CREATE TABLE holder (c t[])", WIDEN, "column c of table public.holder depends on type public.t"),
    ("CREATE FUNCTION f(t) RETURNS int RETURN 1", WIDEN, r"function public.f\(public.t\) depends on type"),
    ("CREATE FUNCTION f() RETURNS int RETURN (SELECT max(v) FROM t)", WIDEN, r"function public.f\(\) depends on"),
    ("CREATE TABLE child () INHERITS (t)", WIDEN, "table public.child depends on table public.t"),
    ("CREATE TABLE parent (); ALTER TABLE t INHERIT parent", WIDEN, "inherits from public.parent"),
    ("CREATE TABLE p (c int REFERENCES t) PARTITION BY HASH (c)", WIDEN, "public.p is partitioned"),
    ("CREATE TABLE o (); CREATE POLICY p ON o USING (EXISTS (TABLE t))", WIDEN, "policy p on table public.o"),
    ("ALTER TABLE t ADD c regclass DEFAULT 't'", WIDEN, "default value for column c of table public.t depends"),
    ("CREATE VIEW ids AS SELECT id FROM t", WIDEN, "view public.ids uses column id"),
    ("ALTER TABLE t DROP CONSTRAINT t_pkey", WIDEN, "no primary key or unique index"),
    ("REVOKE DELETE ON t FROM CURRENT_USER", WIDEN, "lacks DELETE"),
    (
        "ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; "
        "CREATE POLICY p ON t AS RESTRICTIVE USING (false)",
        WIDEN,
        "restrictive policy p on public.t hides rows",
    ),
    ("CREATE TABLE o (c int REFERENCES t)", "ALTER id TYPE text", 'constraint "o_c_fkey" cannot be implemented'),
    ("CREATE TABLE t_v_key ()", f"{WIDEN}, ADD UNIQUE (v)", "relation t_v_key is already used"),
    ("", f"{WIDEN} USING id + 1", "is not a reversible cast"),
    ("", f"{WIDEN}, DROP v", "drops column v"),
    ("", "ADD c float DEFAULT random(), ALTER c SET DEFAULT 0", "adds and alters column c"),
    ("", "ALTER v TYPE date", "cannot be cast automatically"),
)


async def test_preflight_names_the_object_that_cannot_be_preserved(database: Database) -> None:
    for setup, actions, message in REFUSALS:
        database.superuser.execute(
            "DROP SCHEMA public CASCADE; CREATE SCHEMA public; GRANT ALL ON SCHEMA public TO PUBLIC"
        )
        database.execute(f"CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1); {setup}")
        with pytest.raises(MigrationRefusedError, match=message):
            await database.rewrite(actions).check(is_first=True)
    database.superuser.execute("CREATE PUBLICATION everything FOR ALL TABLES")
    with pytest.raises(MigrationRefusedError, match="publication everything is FOR ALL TABLES"):
        await database.rewrite(WIDEN).run()
    assert database.query("SELECT nspname FROM pg_namespace WHERE nspname LIKE 'holdfast_migrate_%'") == []


async def test_preflight_blocks_no_writer_and_tolerates_effects_of_earlier_statements(database: Database) -> None:
    database.execute("CREATE TABLE p (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY REFERENCES p)")
    with database.owner.transaction():
        database.execute("LOCK p, t IN EXCLUSIVE MODE")
        await database.rewrite(WIDEN).check(is_first=True)
        await database.rewrite("ALTER added_earlier TYPE bigint").check()


async def test_triggers_follow_a_renamed_key_and_prevent_its_removal(database: Database) -> None:
    database.execute("CREATE TABLE t (id int PRIMARY KEY, v int); CREATE SEQUENCE s")
    rewrite = database.rewrite(WIDEN)
    await rewrite.run()
    database.execute("ALTER TABLE t RENAME id TO pk; INSERT INTO t VALUES (nextval('s') + 6)")
    assert database.owner.execute("SELECT lastval()").fetchall() == [(1,)]
    with pytest.raises(psycopg.errors.DependentObjectsStillExist):
        database.execute("ALTER TABLE t DROP pk")
    database.execute("ALTER TABLE t RENAME pk TO id; GRANT SELECT ON t TO other; REVOKE SELECT ON t FROM other")
    await rewrite.undo()
    assert database.query("SELECT id, pg_typeof(id)::text FROM t") == [(7, "integer")]


async def test_preflight_names_the_node_that_lacks_space_for_all_rewrites(database: Database) -> None:
    database.execute("CREATE TABLE t (id int PRIMARY KEY)")
    reports = {"n1": None, "n2": mock.Mock(health=mock.Mock(data_space=DiskSpace(2**20, 2**30, "disk")))}
    database.context.cluster = mock.Mock(fetch_reports=mock.AsyncMock(return_value=reports))
    await database.rewrite(WIDEN).check()
    with pytest.raises(MigrationRefusedError, match="node n2 has 1 MB free, but needs 5 MB"):
        await database.rewrite(WIDEN).check(reserved_bytes=5 * 2**20)
