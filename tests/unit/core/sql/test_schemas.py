"""The schemas that a text names, and the statements that a superuser's session may run."""

import pytest

from holdfast.core.sql.schemas import find_foreign_code, list_schemas
from holdfast.postgres.exemption import exempt
from holdfast.postgres.schema import BOOTSTRAP_SQL


@pytest.mark.parametrize(
    ("sql", "schemas"),
    [
        ('SELECT "t"."id", u.*, 1.5 FROM "t" JOIN users AS u ON u.a IS DISTINCT FROM t.b', set()),
        ("SELECT extract(epoch FROM t.at), 'a.b()' FROM t -- c.d()", set()),
        ("INSERT INTO t VALUES (1) ON CONFLICT (a) DO UPDATE SET a = excluded.a", set()),
        ('SELECT orders.id FROM "The ""Shop""".orders', {'The "Shop"'}),
        ("SELECT sales FROM ONLY Sales.t", {"sales"}),
        ("SELECT t.f(1) FROM t", {"t"}),
        ("SELECT s FROM (SELECT 1 ORDER BY 1) a JOIN b ON f(a.x, b.y) AND a.x = ARRAY[1, a.y], s.t", {"s"}),
        ("SELECT s FROM (s.t JOIN u USING (id))", {"s"}),
        ("DELETE FROM s USING a, s.t", {"s"}),
        ("SELECT CAST(s AS s.t), 1 OPERATOR(o.+) o", {"s", "o"}),
        ("SELECT extract(year FROM t.at), trim(BOTH FROM t.a) FROM t GROUP BY t.a, t.b ORDER BY t.a, t.b", set()),
        ("SELECT t.a FROM t, LATERAL (SELECT t.a, t.b) u, (VALUES (t.a), (t.b)) v FOR UPDATE", set()),
        ("WITH w AS (SELECT t.a, t.b FROM t) UPDATE t SET a = w.a, b = w.b FROM w RETURNING t.a, w.b", set()),
        ("SELECT * FROM a, b.c", {"b"}),
        ('SELECT U&"\\0061" /* */ . f ()', {"a"}),
    ],
)
def test_qualifier_is_a_schema_unless_it_can_only_be_an_alias(sql: str, schemas: set[str]) -> None:
    assert list_schemas(sql.encode()) == schemas


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT tools.f(1)",
        "SELECT tools.f(1) FROM pg_class AS tools",
        'SELECT 1; SELECT * FROM "tools" . "f" (1)',
        "SELECT 1 OPERATOR(tools.+) 1",
        "SELECT '1'::tools.checked",
        "SELECT CAST('1' AS tools.checked)",
        "SELECT tools.checked '1'",
        "TABLE public.pg_stat_statements",
        "CALL tools.p()",
        "COPY (SELECT * FROM tools.t) TO STDOUT",
        "REFRESH MATERIALIZED VIEW tools.v",
        "ALTER TABLE tools.t VALIDATE CONSTRAINT c",
        'ALTER TABLE tools."enable trigger" OWNER TO a, ADD CHECK (f())',
        "CREATE INDEX ON tools.t (a)",
        "DO $$ BEGIN PERFORM tools.f(); END $$",
        "DO LANGUAGE plpgsql 'BEGIN EXECUTE ''SELECT 1''; END'",
        "SELECT query_to_xml('SELECT 1', true, true, '')",
        "SET LOCAL search_path = tools",
        "SET SCHEMA 'tools'",
        "SELECT set_config('search_path', 'tools', false)",
    ],
)
def test_statement_that_can_reach_users_code_needs_an_exemption(sql: str) -> None:
    assert find_foreign_code(sql.encode()) is not None
    assert find_foreign_code(exempt(sql).encode()) is None
    assert find_foreign_code(f"SELECT '; {exempt('')}'; {sql}".encode()) is not None


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT c.oid, pg_catalog.count(*) FROM pg_class c WHERE relname = %(name)s::pg_catalog.name GROUP BY 1",
        "SELECT to_regclass('tools.t')",
        "GRANT SELECT ON tools.t TO reader; LOCK tools.t; DROP FUNCTION tools.f(int)",
        "DO $$ BEGIN GRANT EXECUTE ON FUNCTION pg_ls_dir(text) TO reader; END $$",
        'ALTER TABLE U&"a\\000a".U&"b, c" DROP CONSTRAINT d CASCADE',
        "SET LOCAL pgaudit.log = none; SHOW pgaudit.log; ALTER SYSTEM RESET pgaudit.log",
        "ROLLBACK PREPARED 'set_config search_path'",
        'ALTER SUBSCRIPTION "execute" SET (synchronous_commit = on)',
        'ALTER SUBSCRIPTION "set_config search_path" SET (synchronous_commit = on)',
        'CREATE SCHEMA "to execute or set search_path"',
        pytest.param(BOOTSTRAP_SQL, id="bootstrap"),
    ],
)
def test_catalog_query_and_statement_that_evaluates_nothing_are_allowed(sql: str) -> None:
    assert find_foreign_code(sql.encode()) is None
